//! The parts of a run, and the loop that drives it.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::future::{Future, poll_fn};
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use quorate::access::Access;
use quorate::actors::exit::Reason;
use tokio::sync::oneshot;
use tokio::task::LocalSet;
use tokio::time::Instant;
use tonic::Status;

use crate::history::History;
use crate::machine::{Machine, Process, StartError};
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
    /// Whether the call has certainly changed nothing, and never will. The answer that there is no space does not count
    /// as a refusal. As in etcd, a write that exceeds the quota only at apply is applied and still gets this answer.
    pub fn is_refusal(&self) -> bool {
        use tonic::Code;
        let codes = [
            Code::InvalidArgument,
            Code::NotFound,
            Code::OutOfRange,
            Code::FailedPrecondition,
            Code::PermissionDenied,
        ];
        matches!(self, Failure::Status(status) if codes.contains(&status.code()))
    }
}

/// The longest that a client waits.
const PATIENCE: Duration = Duration::from_secs(12);

/// All machines, the network between them, and the known history.
pub struct World {
    pub machines: RefCell<Vec<Machine>>,
    pub network: Arc<Network>,
    pub history: RefCell<History>,
    pub counts: RefCell<Counts>,
    random: RefCell<fastrand::Rng>,
    /// The first violation.
    violation: RefCell<Option<String>>,
    /// Machines whose disk fails, by their place.
    pub failing: RefCell<Vec<usize>>,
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
            counts: RefCell::default(),
            random: RefCell::new(fastrand::Rng::with_seed(seed)),
            violation: RefCell::default(),
            failing: RefCell::default(),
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

    /// The power of a machine or of all machines fails if the step for that was made. It waits for the end of a calm.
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
        machine.process.is_none() && !machine.removed && !self.changing.borrow().contains(&at)
    }

    /// Places of machines on which a member runs.
    pub fn running(&self) -> Vec<usize> {
        let machines = self.machines.borrow();
        (0..machines.len()).filter(|at| machines[*at].process.is_some()).collect()
    }

    /// The machine whose member leads, as far as it knows itself.
    pub fn leader(&self) -> Option<usize> {
        self.running().into_iter().find(|at| {
            let process = self.process(*at).expect("it runs");
            process.access.member.is_leading()
        })
    }

    /// Lets the member on a machine work on a call, on its own thread.
    ///
    /// # Errors
    /// The member's errors; `Lost`.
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
            let process = self.process(at).ok_or(Failure::Lost)?;
            let (reply, answer) = oneshot::channel();
            let working = work(process.access.clone());
            process.transport.tasks.spawn_local(async move {
                // The client may have given up.
                reply.send(working.await).ok();
            });
            answer
        };
        match tokio::time::timeout(PATIENCE, answer).await {
            Ok(Ok(answer)) => answer.map_err(Failure::Status),
            Ok(Err(_)) | Err(_) => Err(Failure::Lost),
        }
    }

    /// Stops a thread of a member for some time; all of them without a name.
    pub fn stop(self: &Rc<Self>, at: usize, name: Option<&str>, time: Duration) {
        let Some(process) = self.process(at) else { return };
        let until = Instant::now() + time;
        for thread in process.threads.iter().filter(|t| name.is_none_or(|name| t.name == name)) {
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

    /// Starts the member of a machine. A failed start is a violation.
    pub async fn start(&self, at: usize) -> bool {
        let started = self.try_to_start(at).await;
        if let Err(error) = &started {
            self.violate(format!("machine {at} does not start: {error}"));
        }
        started.is_ok()
    }

    /// Starts a member that first has to ask the others, which may not answer.
    pub async fn join(&self, at: usize) {
        if self.try_to_start(at).await.is_err() {
            self.count("joining has to wait");
        }
    }

    /// Starts the member of a machine, if it can start.
    ///
    /// # Errors
    /// The errors of the member's start.
    pub async fn try_to_start(&self, at: usize) -> Result<(), StartError> {
        // The machine is away meanwhile: starting may wait for others.
        let placeholder = Machine::new("away", &[], true);
        let mut machine = std::mem::replace(&mut self.machines.borrow_mut()[at], placeholder);
        let seed = self.random.borrow_mut().u64(..);
        let started = machine.start(&self.network, seed).await;
        if machine.process.as_ref().is_some_and(|process| process.has_resumed) {
            self.count("start from a saved index");
        }
        self.machines.borrow_mut()[at] = machine;
        started
    }

    /// Looks at every member that has something new to show.
    fn look(&self) {
        let count = self.machines.borrow().len();
        for at in 0..count {
            let Some(process) = self.process(at) else { continue };
            let now = process.access.member.now();
            let same =
                process.looked_at.borrow().as_ref().is_some_and(|old| Arc::ptr_eq(old, &now));
            if !same {
                let seen =
                    self.history.borrow_mut().look(&process.shared, &now, process.seen.get());
                match seen {
                    Ok(seen) => process.seen.set(seen),
                    Err(what) => self.violate(format!("machine {at}: {what}")),
                }
                *process.looked_at.borrow_mut() = Some(now);
            }
            match process.wants_to_end() {
                Some(Reason::Failed { .. }) if self.failing.borrow().contains(&at) => {
                    self.count("member ended by its disk");
                    let power = self.random.borrow_mut().bool();
                    self.crash(at, power);
                }
                Some(Reason::Failed { part, error }) => {
                    self.violate(format!("machine {at}: {part} failed: {error}"));
                }
                Some(Reason::Removed) => {
                    self.count("member ended as removed");
                    self.crash(at, false);
                    self.machines.borrow_mut()[at].removed = true;
                }
                None => {}
            }
        }
        if let Some(what) = self.network.violation() {
            self.violate(what);
        }
        if let Some(what) = panics::taken() {
            self.violate(format!("panic: {what}"));
        }
    }

    /// Runs all machines until `scenario` ends or a violation is found.
    ///
    /// # Errors
    /// The violation.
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
            match self.violation.borrow_mut().take() {
                Some(what) => Poll::Ready(Err(what)),
                None => ended.map(Ok),
            }
        })
        .await
    }

    fn let_members_go_on(&self, context: &mut Context<'_>, order: &mut fastrand::Rng) {
        let now = Instant::now();
        let processes: Vec<_> =
            self.machines.borrow().iter().filter_map(|machine| machine.process.clone()).collect();
        let mut threads: Vec<_> = processes.iter().flat_map(|process| &process.threads).collect();
        order.shuffle(&mut threads);
        for thread in threads {
            thread.poll(context, now);
        }
    }
}
