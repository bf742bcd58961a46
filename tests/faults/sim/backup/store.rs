//! The simulated object store. It lives outside the members, so a request can outlive the member
//! that sent it.

use std::cell::{Cell, RefCell};
use std::hash::BuildHasher;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use fastrand::Rng;
use quorate_backup::keys::PrivateKey;
use quorate_backup::store::{MemoryStore, Store};
use rustc_hash::FxBuildHasher;
use tokio::sync::mpsc;
use tokio::task::spawn_local;
use tokio::time::{Instant, sleep};

use super::ledger::{self, Ledger};
use super::script::{self, Kill};
use super::{SMALL_BACKLOG, Settings};
use crate::machine::connection::{Answer, Call, Caller, Request, Target};
use crate::scenario::{age, crash};
use crate::world::World;

#[derive(Clone, Copy)]
pub(super) enum Faults {
    /// This many of the requests before `end` meet a fault.
    Random {
        percent: u32,
        end: Instant,
    },
    /// This many of the requests lose their reply.
    Replies {
        percent: u32,
    },
    Scripted(Option<Kill>),
}

/// The store of a life.
pub struct Bucket {
    pub(super) world: Rc<World>,
    pub(crate) objects: Arc<MemoryStore>,
    pub(super) ledger: RefCell<Ledger>,
    pub(super) key: Cell<Option<PrivateKey>>,
    pub(super) faults: Cell<Faults>,
    pub(super) random: RefCell<Rng>,
    /// For each machine, the end of its outage.
    away_until: RefCell<Vec<Instant>>,
    pub(crate) is_away: Cell<bool>,
    /// Whether it answers half of the reads as if the object did not exist.
    pub(crate) hides_objects: Cell<bool>,
    requests: Cell<u64>,
}

impl Bucket {
    /// Makes an empty store, and gives it to all machines.
    pub(super) fn open(world: &Rc<World>, with: Settings, faults: Faults, random: Rng) -> Rc<Self> {
        let (requests, mut received) = mpsc::unbounded_channel();
        let key = with.key.as_ref().map(|key| key.public.clone());
        let target = Target { requests, key, thresholds: with.thresholds };
        for machine in &mut *world.machines.borrow_mut() {
            let given = &mut machine.config.backup;
            given.to = "s3://simulated".to_owned();
            (given.interval, given.retention) = (with.interval, with.retention);
            given.backlog_bytes = with.backlog_bytes;
            machine.config.backup_check_interval = with.check_interval;
            machine.backup = Some(target.clone());
        }
        let bucket = Rc::new(Bucket {
            world: world.clone(),
            objects: Arc::default(),
            ledger: RefCell::new(Ledger::new(with.backlog_bytes == SMALL_BACKLOG)),
            key: Cell::new(with.key),
            faults: Cell::new(faults),
            random: RefCell::new(random),
            away_until: RefCell::new(vec![Instant::now(); world.machines.borrow().len()]),
            is_away: Cell::new(false),
            hides_objects: Cell::new(false),
            requests: Cell::new(0),
        });
        let serving = bucket.clone();
        spawn_local(async move {
            while let Some(request) = received.recv().await {
                spawn_local(serving.clone().serve(request));
            }
        });
        bucket
    }

    /// The names of all objects, for a report.
    pub(crate) fn names(&self) -> String {
        self.objects.0.lock().keys().flat_map(|name| ["\n  ", name]).collect()
    }

    /// Fails the requests of a machine, or of all, for some time.
    pub(super) fn go_away(&self, only: Option<usize>, time: Duration) {
        for (at, until) in self.away_until.borrow_mut().iter_mut().enumerate() {
            if only.is_none_or(|only| only == at) {
                *until = (*until).max(Instant::now() + time);
            }
        }
    }

    async fn serve(self: Rc<Self>, request: Request) {
        let Request { from, call, object, reply } = request;
        let (world, mut random) = (&self.world, self.random.borrow_mut().fork());
        let number = self.requests.replace(self.requests.get() + 1);
        world.note(FxBuildHasher.hash_one((from.at, &call, age())));
        sleep(Duration::from_millis(random.u64(1..10))).await;
        if self.is_away.get() || Instant::now() < self.away_until.borrow()[from.at] {
            return;
        }
        if self.hides_objects.get() && matches!(call, Call::Get(_)) && random.bool() {
            return drop(reply.send(Answer::default()));
        }
        let is_faulty = match self.faults.get() {
            Faults::Random { percent, end } => {
                Instant::now() < end && !world.calm.get() && random.u32(0..100) < percent
            }
            Faults::Replies { percent } if random.u32(0..100) < percent => {
                return drop(self.execute(from, &call, object).await);
            }
            Faults::Replies { .. } => false,
            Faults::Scripted(kill) => {
                world.count(script::REQUEST);
                if let Some(kill) = kill.filter(|kill| kill.request == number) {
                    world.count(script::step(&call));
                    if kill.takes_effect {
                        self.execute(from, &call, object).await;
                    }
                    return world.crash(from.at, random.bool());
                }
                false
            }
        };
        let (is_write, delay) = (
            matches!(call, Call::Create(_) | Call::Delete(_)),
            Duration::from_millis(random.u64(10..2500)),
        );
        let mut reply = Some(reply);
        // Most requests are reads, so the faults that only a write can have count more.
        match is_faulty.then(|| random.u32(0..if is_write { 20 } else { 10 })) {
            Some(0..3) => return world.count("fault: store fails a request"),
            Some(3..6) => {
                world.count("fault: store loses a reply");
                // A deletion of several objects is not atomic.
                let call = match call {
                    Call::Delete(mut names) => {
                        names.retain(|_| random.bool());
                        Call::Delete(names)
                    }
                    call => call,
                };
                self.execute(from, &call, object).await;
                return;
            }
            Some(6 | 10..15) if is_write => {
                world.count("fault: store takes a request that has failed");
                reply = None;
                sleep(delay).await;
            }
            Some(7 | 15..)
                if is_write && reply.as_ref().is_some_and(|reply| !reply.is_closed()) =>
            {
                let power = random.bool();
                crash(world, &mut random, from.at, power);
                sleep(delay).await;
                world.count("fault: store takes a request of the dead");
            }
            Some(6 | 7) if matches!(call, Call::Get(_)) => {
                world.count("fault: store calls an object missing");
                return drop(reply.map(|reply| reply.send(Answer::default())));
            }
            Some(8) => {
                world.count("fault: store slow");
                sleep(delay).await;
            }
            Some(9) => {
                let answer = self.execute(from, &call, object).await;
                world.count("fault: store slow");
                sleep(delay).await;
                return drop(reply.map(|reply| reply.send(answer)));
            }
            _ => {}
        }
        let answer = self.execute(from, &call, object).await;
        drop(reply.map(|reply| reply.send(answer)));
    }

    /// Lets a request take effect, and checks the effect.
    async fn execute(&self, from: Caller, call: &Call, object: Bytes) -> Answer {
        const SOUND: &str = "a store in memory does not fail";
        let (world, objects, mut answer) = (&self.world, &*self.objects, Answer::default());
        let checked = match call {
            Call::Create(name) => {
                answer.is_created = objects.create(name, object).await.expect(SOUND);
                self.ledger.borrow_mut().put(world, objects, from, name, answer.is_created)
            }
            Call::Get(name) => {
                answer.object = objects.get(name).await.expect(SOUND);
                Ok(())
            }
            Call::List(folder) => {
                answer.listing = objects.list(folder).await.expect(SOUND);
                Ok(())
            }
            Call::Delete(names) => {
                let before = ledger::restorable(objects);
                objects.delete(names).await.expect(SOUND);
                self.ledger.borrow().deleted(world, objects, names, &before)
            }
        };
        if let Err(what) = checked {
            world.violate(format!("backup: machine {}: {what}", from.at));
        }
        answer
    }
}
