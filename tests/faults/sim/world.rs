//! The components of a simulation run, and the loop that drives them.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::future::{Future, poll_fn};
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use quorate_core::repair::Finding;
use quorate_core::repair::lineage::Lineage;
use quorate_server::access::Access;
use tokio::sync::{Notify, oneshot};
use tokio::task::LocalSet;
use tokio::time::Instant;
use tonic::Status;

use crate::damage::{judge, limits};
use crate::engine::without_faults;
use crate::history::History;
use crate::machine::{Event, Machine, Process, Standing, StartError};
use crate::network::Network;
use crate::panics;
use crate::report::Counts;

/// The outcome of a failed call.
#[derive(Debug)]
pub enum Failure {
    /// The member answered with an error.
    Status(Status),
    /// There is no member, or it has gone. The outcome of the call is unknown.
    Lost,
}

impl Failure {
    /// Whether the call has certainly changed nothing, and never will.
    pub fn is_refusal(&self) -> bool {
        use tonic::Code;
        let codes = [
            Code::InvalidArgument,
            Code::NotFound,
            Code::OutOfRange,
            Code::FailedPrecondition,
            Code::PermissionDenied,
        ];
        let texts = ["database space exceeded", "there is no connection available"];
        matches!(self, Failure::Status(status) if codes.contains(&status.code()) || texts.iter().any(|text| status.message().ends_with(text)))
    }
}

/// The name of the prefix counter's thread.
pub const COUNTER: &str = "prefixes";

/// The longest that a client waits.
const TIMEOUT: Duration = Duration::from_secs(12);

/// All machines, the network between them, and the known history.
pub struct World {
    pub machines: RefCell<Vec<Machine>>,
    pub network: Arc<Network>,
    pub history: RefCell<History>,
    /// That of the first member which has started with this history.
    pub lineage: Cell<Option<Lineage>>,
    pub counts: RefCell<Counts>,
    random: RefCell<fastrand::Rng>,
    /// The first violation.
    violation: RefCell<Option<String>>,
    /// There are threads that were never polled.
    has_new_threads: Cell<bool>,
    /// The machines that a change of the members is about, until all members have applied it.
    pub replacing: RefCell<BTreeSet<usize>>,
    /// The number of such changes that were begun.
    pub replacements: Cell<usize>,
    /// Wakes those who aim faults at a repair.
    pub repair_begun: Notify,
    /// Authentication is on.
    pub users: Cell<bool>,
    /// The machines whose members come or go. No other task touches them.
    pub changing: RefCell<BTreeSet<usize>>,
    /// No fault strikes.
    pub calm: Cell<bool>,
    /// The power fails at the first step with this name, as [`World::count`] gets it.
    pub strikes_at: Cell<Option<&'static str>>,
    /// That step was made.
    strikes: Cell<bool>,
    /// A hash of what clients were answered.
    trace: Cell<u64>,
}

impl World {
    pub fn new(machines: Vec<Machine>, seed: u64) -> Rc<World> {
        Rc::new(World {
            machines: RefCell::new(machines),
            network: Network::new(seed ^ 1),
            history: RefCell::default(),
            lineage: Cell::new(None),
            counts: RefCell::default(),
            random: RefCell::new(fastrand::Rng::with_seed(seed)),
            violation: RefCell::default(),
            has_new_threads: Cell::new(false),
            replacing: RefCell::default(),
            replacements: Cell::new(0),
            repair_begun: Notify::new(),
            users: Cell::new(false),
            changing: RefCell::default(),
            calm: Cell::new(false),
            strikes_at: Cell::new(None),
            strikes: Cell::new(false),
            trace: Cell::new(0),
        })
    }

    /// A separate source of random numbers for a task.
    pub fn fork(&self) -> fastrand::Rng {
        self.random.borrow_mut().fork()
    }

    pub fn count(&self, what: &'static str) {
        self.counts.borrow_mut().add(what, 1);
        if self.strikes_at.get() == Some(what) {
            self.strikes_at.set(None);
            self.strikes.set(true);
        }
    }

    /// The power of a machine or of all machines fails if the step for that was made. It waits for
    /// the end of a calm.
    fn strike(&self) {
        if self.calm.get() || !self.strikes.take() {
            return;
        }
        self.count("fault: power lost at a step");
        let count = self.machines.borrow().len();
        let mut random = self.fork();
        let (all, one) = (random.bool(), random.usize(0..count));
        for at in (0..count).filter(|at| all || *at == one) {
            self.crash(at, true);
        }
    }

    /// Records a violation, which ends the run.
    pub fn violate(&self, what: impl Into<String>) {
        self.violation.borrow_mut().get_or_insert(what.into());
    }

    /// Makes `what` part of the run's trace.
    pub fn note(&self, what: u64) {
        self.trace
            .set((self.trace.get().rotate_left(5) ^ what).wrapping_mul(0x517c_c1b7_2722_0a95));
    }

    pub fn trace(&self) -> u64 {
        self.trace.get() ^ self.network.summary().1
    }

    /// The member on a machine, if one runs.
    pub fn process(&self, at: usize) -> Option<Rc<Process>> {
        self.machines.borrow()[at].process.clone()
    }

    /// Whether a member may be started on this machine, because no other task needs it stopped.
    pub fn is_down(&self, at: usize) -> bool {
        let machines = self.machines.borrow();
        let machine = &machines[at];
        machine.is_idle() && !machine.removed && !self.changing.borrow().contains(&at)
    }

    /// Whether the directory of a machine belongs to the history that is checked.
    pub fn is_current(&self, at: usize) -> bool {
        self.machines.borrow()[at].standing == Standing::Current
    }

    /// Places of machines on which a member runs, other than a former member.
    pub fn running(&self) -> Vec<usize> {
        let machines = self.machines.borrow();
        (0..machines.len())
            .filter(|at| machines[*at].process.is_some() && self.is_current(*at))
            .collect()
    }

    /// The machine whose member leads, as far as it knows itself.
    pub fn leader(&self) -> Option<usize> {
        self.running().into_iter().find(|at| {
            let process = self.process(*at).expect("it runs");
            process.access.member.is_leading()
        })
    }

    /// Lets the member on a machine work on a call, on its own thread.
    pub async fn call<T, F>(
        &self,
        at: usize,
        work: impl FnOnce(Arc<Access>) -> F,
    ) -> Result<T, Failure>
    where
        T: 'static,
        F: Future<Output = Result<T, Status>> + 'static,
    {
        let answer = {
            let process = self.process(at).filter(|_| self.is_current(at)).ok_or(Failure::Lost)?;
            let (reply, answer) = oneshot::channel();
            let working = work(process.access.clone());
            process.transport.tasks.spawn_local(async move {
                // The client may have given up.
                reply.send(working.await).ok();
            });
            answer
        };
        match tokio::time::timeout(TIMEOUT, answer).await {
            Ok(Ok(answer)) => answer.map_err(Failure::Status),
            Ok(Err(_)) | Err(_) => Err(Failure::Lost),
        }
    }

    /// Stops a thread of a member for some time; all of them without a name.
    pub fn stop(self: &Rc<Self>, at: usize, name: Option<&str>, time: Duration) {
        let machines = self.machines.borrow();
        let until = Instant::now() + time;
        for thread in machines[at].threads().filter(|t| name.is_none_or(|name| t.name == name)) {
            thread.stopped_until.set(thread.stopped_until.get().max(Some(until)));
        }
        // Wakes the run when the time is over.
        tokio::task::spawn_local(tokio::time::sleep_until(until));
    }

    /// A machine's disk is slow for some time: each turn of what writes to it takes up to `delay`.
    pub fn slow_disk(self: &Rc<Self>, at: usize, delay: Duration, time: Duration) {
        let (world, end, mut random) = (self.clone(), Instant::now() + time, self.fork());
        tokio::task::spawn_local(async move {
            while Instant::now() < end {
                let turn = delay.mul_f64(random.f64());
                for name in ["wal", "committer"] {
                    world.stop(at, Some(name), turn);
                }
                tokio::time::sleep(turn).await;
            }
        });
    }

    /// The member on a machine ends without a word.
    pub fn crash(&self, at: usize, power: bool) {
        let mut random = self.fork();
        let mut machines = self.machines.borrow_mut();
        if let Err(error) = machines[at].crash(&self.network, &mut random, power) {
            self.violate(format!("a crash cannot be simulated: {error}"));
        }
    }

    /// Cuts a machine off from all others.
    pub fn isolate(&self, at: usize) {
        for other in (0..self.machines.borrow().len()).filter(|other| *other != at) {
            self.network.cut(at, other);
            self.network.cut(other, at);
        }
    }

    /// Begins the start of a member, unless its machine has a process. A start that fails without a
    /// reason is a violation.
    pub fn start(&self, at: usize) {
        if self.machines.borrow()[at].is_idle() {
            self.execute(at, None);
        }
    }

    fn execute(&self, at: usize, finding: Option<Finding>) {
        let seed = self.random.borrow_mut().u64(..);
        self.machines.borrow_mut()[at].start(at, &self.network, seed, finding);
        self.has_new_threads.set(true);
    }

    /// Follows the process of a machine.
    fn take(&self, at: usize, event: Event) -> Result<(), String> {
        let disk_has_failed = self.machines.borrow()[at].disk.has_failed();
        let has_moved = self.machines.borrow()[at].mounts.has_moved;
        match event {
            Event::Started(process) => {
                if process.has_resumed {
                    self.count("start from a saved index");
                }
                let machine = &mut self.machines.borrow_mut()[at];
                machine.id = Some(process.shared.member_id);
                (machine.starting, machine.process) = (None, Some(process.clone()));
                self.has_new_threads.set(true);
                judge::lineage(self, machine, &process)?;
                if machine.standing == Standing::Current {
                    self.network.audit(at);
                    judge::start(self, machine, &process)?;
                }
            }
            // Such a finding is not about the files that the next process opens.
            Event::Found(_) if has_moved => {}
            Event::Withdrawn(_) | Event::Restarts | Event::Ended(_) if has_moved => {
                self.count("member ended by a mount");
                self.crash(at, false);
            }
            Event::Found(finding) if !self.is_current(at) => {
                self.machines.borrow_mut()[at].damage.finding = Some(finding.cause);
            }
            Event::Repaired(_) if !self.is_current(at) => self.count("former member repaired"),
            Event::MarkLifted => self.count("mark lifted"),
            Event::Found(finding) => judge::finding(self, at, &finding)?,
            Event::Withdrawn(finding) => {
                self.count("damage found while running");
                self.crash(at, false);
                self.execute(at, Some(finding));
            }
            Event::Restarts => {
                self.count("restart for a snapshot");
                self.crash(at, false);
                self.execute(at, None);
            }
            Event::RepairBegun => self.repair_begun.notify_waiters(),
            Event::Repaired(kind) => judge::repair(self, at, kind)?,
            Event::Ended(StartError::Removed) => {
                self.count("member ended as removed");
                self.crash(at, false);
                self.machines.borrow_mut()[at].removed = true;
            }
            Event::Ended(_) if disk_has_failed => {
                let torn = self.machines.borrow()[at].tear.take();
                torn.into_iter().for_each(|what| self.count(what));
                self.count(match &self.machines.borrow()[at] {
                    Machine { id: None, .. } => "fault: power lost at the first start",
                    Machine { process: None, .. } => "fault: power lost in a repair",
                    _ => "member ended by its disk",
                });
                let power = self.random.borrow_mut().u32(0..4) > 0;
                self.crash(at, power);
            }
            Event::Ended(error) => {
                self.crash(at, false);
                let is_expected = |text: &mut &str| error.to_string().contains(*text);
                let expected =
                    self.machines.borrow_mut()[at].damage.expected_error.take_if(is_expected);
                let standing = self.machines.borrow()[at].standing;
                match error {
                    _ if expected.is_some() => {}
                    _ if standing == Standing::Former => self.count("former member ended"),
                    _ if standing == Standing::Apart => {
                        self.machines.borrow_mut()[at].damage.last_error = Some(error.to_string());
                    }
                    StartError::CannotJoin(_) => self.count("joining has to wait"),
                    StartError::Refused(error) => judge::refusal(self, at, &error)?,
                    error => return Err(error.to_string()),
                }
            }
        }
        Ok(())
    }

    /// Compares the state of a member with the history, if it is new.
    fn compare(&self, at: usize) -> Result<(), String> {
        let Some(process) = self.process(at).filter(|_| self.is_current(at)) else { return Ok(()) };
        // No fault makes rows that are wrong and yet match their checksums.
        if process.shared.published.load().is_diverged() {
            return Err("the comparison of members blames this one".into());
        }
        let settled = self.machines.borrow()[at].settled.max(process.shared.settled());
        self.machines.borrow_mut()[at].settled = settled;
        let now = process.access.member.now();
        if process.looked_at.replace(Some(now.clone())).is_some_and(|old| Arc::ptr_eq(&old, &now)) {
            return Ok(());
        }
        let look = || self.history.borrow_mut().look(&process.shared, &now, process.seen.get());
        process.seen.set(without_faults(look)?);
        let newest = &mut self.machines.borrow_mut()[at].newest;
        if newest.as_ref().is_none_or(|newest| newest.applied < now.applied) {
            *newest = Some(now);
        }
        Ok(())
    }

    /// Looks at every member that has something new to show.
    fn look(&self) {
        let count = self.machines.borrow().len();
        for at in 0..count {
            let events = self.machines.borrow()[at].events.take();
            let take = |()| events.into_iter().try_for_each(|event| self.take(at, event));
            if let Err(what) = self.compare(at).and_then(take) {
                self.violate(format!("machine {at}: {what}"));
            }
            limits::follow_loss(self, at);
        }
        if let Some(what) = self.network.violation() {
            self.violate(what);
        }
        if let Some(what) = panics::taken() {
            self.violate(format!("panic: {what}"));
        }
    }

    /// Runs all machines until `scenario` ends or a violation is found.
    pub async fn run(self: &Rc<Self>, scenario: impl Future<Output = ()>) -> Result<(), String> {
        let outside = LocalSet::new();
        outside.spawn_local(self.network.clone().run());
        let mut scenario = pin!(outside.run_until(scenario));
        let mut order = self.fork();
        poll_fn(|context| {
            self.let_members_go_on(context, &mut order);
            self.look();
            let ended = scenario.as_mut().poll(context);
            self.strike();
            if self.has_new_threads.take() {
                context.waker().wake_by_ref();
            }
            match self.violation.borrow_mut().take() {
                Some(what) => Poll::Ready(Err(what)),
                None => ended.map(Ok),
            }
        })
        .await
    }

    fn let_members_go_on(&self, context: &mut Context<'_>, order: &mut fastrand::Rng) {
        let now = Instant::now();
        let (counters, mut threads): (Vec<_>, Vec<_>) = {
            let machines = self.machines.borrow();
            machines.iter().flat_map(Machine::threads).cloned().partition(|it| it.name == COUNTER)
        };
        order.shuffle(&mut threads);
        // The prefix counters get their places from a copy of the random numbers. So they do not
        // change the lives without storage limits, in which the mutants are known to be caught.
        let mut own = order.clone();
        for counter in counters {
            threads.insert(own.usize(0..=threads.len()), counter);
        }
        for thread in threads {
            thread.poll(context, now);
        }
    }
}
