//! Runs raft, the log and the applier on three threads, between which they move.
//!
//! To wake another thread costs more than a put. On a member that is its own quorum, the three actors therefore follow each other
//! on one thread, as long as none has to wait for another. `places.rs` has the rules.
//!
//! An actor takes turns, and only one at a time. It keeps its mailbox and its state, and cannot tell on which thread it is.
//! So a move changes when an actor runs, but never what it does.

mod context;
mod places;
#[cfg(test)]
mod tests;

use std::cell::Cell;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Poll, Wake};

use actix::Actor;
use futures_util::task::AtomicWaker;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::Instant;

use crate::actors::shared::Shared;
use crate::actors::spawn::{Seat, Thread, task};

use context::{Moving, TakesTurns, Wakers, keep_time};
use places::{Cause, Places};

pub use context::{MovingContext, Timer};
pub use places::Role;

thread_local! {
    /// The actor whose turn this thread is in.
    static IN_TURN: Cell<Option<Role>> = const { Cell::new(None) };
}

/// The three actors of a member, and their threads.
pub struct Team {
    places: Mutex<Places>,
    /// Each is there from its start until it stops or its home ends. `places` lets only one thread at a time ask for it.
    actors: [Mutex<Option<Box<dyn TakesTurns>>>; 3],
    threads: [AtomicWaker; 3],
    /// The time of each actor's first timer.
    timers: [watch::Sender<Option<Instant>>; 3],
    follow: Box<dyn Fn() -> bool + Send + Sync>,
}

impl Team {
    /// A team whose actors follow each other while `follow` answers true. They then need all three threads.
    pub fn new(raft: &dyn Thread, follow: impl Fn() -> bool + Send + Sync + 'static) -> Arc<Self> {
        let team = Arc::new(Team {
            places: Mutex::default(),
            actors: Default::default(),
            threads: Default::default(),
            timers: Default::default(),
            follow: Box::new(follow),
        });
        // Raft's thread keeps all timers, because either of the others may be waiting for the disk.
        for role in Role::ALL {
            let (team, first) = (team.clone(), team.timers[role as usize].subscribe());
            let kept = keep_time(first, move || team.wake(role, Cause::Timer));
            raft.run(Box::new(|| drop(task(kept))));
        }
        team
    }

    /// The team of a member. Beside other voters, raft stays on the thread of the peer network, and the others stay at home.
    pub fn of(raft: &dyn Thread, member: Arc<Shared>) -> Arc<Self> {
        Team::new(raft, move || member.raft.decides_alone.load(Ordering::Relaxed))
    }

    /// Builds and starts an actor on `home`. The actor ends with this thread.
    pub fn start<A: Actor<Context = MovingContext<A>> + Send>(
        self: &Arc<Self>,
        role: Role,
        seat: Seat<A>,
        home: &dyn Thread,
        build: impl FnOnce() -> A + Send + 'static,
    ) {
        let team = self.clone();
        home.run(Box::new(move || {
            let wakers = Wakers {
                message: Arc::new(Bell { team: team.clone(), role }).into(),
                timer: team.timers[role as usize].clone(),
            };
            let actor = Moving::start(build(), seat.into_mailbox(), wakers);
            *team.actors[role as usize].lock() = Some(Box::new(actor));
            team.wake(role, Cause::Timer);
            let home = Home { team, role };
            // A single turn at a time, so that other tasks of the thread run in between.
            task(std::future::poll_fn(move |cx| {
                let Home { team, role } = &home;
                team.threads[*role as usize].register(cx.waker());
                team.turn(*role);
                Poll::Pending
            }));
        }));
    }

    fn wake(&self, actor: Role, cause: Cause) {
        let follow = (self.follow)();
        let thread = self.places.lock().wake(actor, cause, follow);
        self.wake_threads([thread]);
    }

    /// Gives the next actor that waits for `thread` its turn. To be called on this thread.
    fn turn(&self, thread: Role) {
        let Some((role, others)) = self.places.lock().begin(thread) else { return };
        self.wake_threads(others);
        IN_TURN.set(Some(role));
        self.actors[role as usize].lock().take_if(|actor| !actor.turn());
        IN_TURN.set(None);
        let follow = (self.follow)();
        let next = self.places.lock().end(role, follow);
        self.wake_threads(next);
    }

    /// Never under the lock of `places`: a thread that is woken may take this one's processor.
    fn wake_threads(&self, threads: impl IntoIterator<Item = Option<Role>>) {
        threads.into_iter().flatten().for_each(|thread| self.threads[thread as usize].wake());
    }
}

/// Ends an actor together with its home thread.
struct Home {
    team: Arc<Team>,
    role: Role,
}

impl Drop for Home {
    fn drop(&mut self) {
        self.team.actors[self.role as usize].lock().take();
    }
}

/// Asks for a turn of an actor.
struct Bell {
    team: Arc<Team>,
    role: Role,
}

impl Wake for Bell {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        self.team.wake(self.role, Cause::Message { from: IN_TURN.get() });
    }
}
