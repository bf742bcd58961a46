//! Decides on which thread an actor runs.
//!
//! A member asks [`Threads`] for the threads of its actors. A process gives it arbiters, and a simulator gives it its
//! own threads.
//!
//! Actors that send to each other need addresses before they exist. A [`Mailbox`] is an address without an actor, so no
//! actor needs a link that is set after its construction.
//!
//! Work that may block goes through this module, so that the simulator can run it
//! deterministically. Tasks are boxed, so that their generic code is compiled once.

use std::any::Any;
use std::cell::Cell;
use std::pin::Pin;
use std::sync::mpsc::sync_channel;

use actix::dev::channel::{AddressReceiver, channel};
use actix::prelude::*;
use futures_util::TryFutureExt;
use tokio::task::{JoinError, JoinHandle};

/// An actor's address before the actor runs. Messages to the actor wait in its mailbox.
pub struct Mailbox<A: Actor> {
    addr: Addr<A>,
    receiver: AddressReceiver<A>,
}

impl<A: Actor<Context = Context<A>>> Mailbox<A> {
    /// A mailbox that holds `capacity` messages for senders that respect the bound.
    pub fn new(capacity: usize) -> Self {
        let (sender, receiver) = channel(capacity);
        Mailbox { addr: Addr::new(sender), receiver }
    }

    /// The address.
    pub fn addr(&self) -> Addr<A> {
        self.addr.clone()
    }

    /// Starts `actor` on this thread.
    pub fn start(self, actor: A) {
        task(Context::with_receiver(self.receiver).into_future(actor));
    }

    /// Starts the actor on `thread`, built there: an actor need not be `Send`, only its parts.
    pub fn start_in(self, thread: &dyn Thread, build: impl FnOnce() -> A + Send + 'static) {
        thread.run(Box::new(move || self.start(build())));
    }
}

/// A thread with a loop that runs local tasks.
pub trait Thread {
    /// Runs `start` there.
    fn run(&self, start: Box<dyn FnOnce() + Send>);
}

impl Thread for ArbiterHandle {
    fn run(&self, start: Box<dyn FnOnce() + Send>) {
        assert!(self.spawn_fn(start), "an arbiter outlives its start-up");
    }
}

/// The source of a member's threads.
pub trait Threads {
    /// A new thread, for the caller alone.
    fn thread(&mut self, name: &'static str) -> Box<dyn Thread>;
}

/// Arbiters, kept so that they can be stopped together.
#[derive(Default)]
pub struct Arbiters(pub Vec<Arbiter>);

impl Arbiters {
    /// Starts an arbiter, and keeps it.
    pub fn start(&mut self, name: &'static str) -> ArbiterHandle {
        let arbiter = arbiter(name);
        let handle = arbiter.handle();
        self.0.push(arbiter);
        handle
    }
}

impl Threads for Arbiters {
    fn thread(&mut self, name: &'static str) -> Box<dyn Thread> {
        Box::new(self.start(name))
    }
}

thread_local! {
    static BLOCKS_HERE: Cell<bool> = const { Cell::new(false) };
    /// Initialised once for each thread that does such work.
    static LOW_PRIORITY: () = quorate_sched::lower_priority(5);
}

/// From now on, [`blocking`] runs its work on this thread. Then nothing else runs at the same time, and a run can be
/// repeated.
pub fn block_here() {
    BLOCKS_HERE.set(true);
}

/// Whether this thread has called [`block_here`]. Then the time that it takes says nothing about this process.
pub fn blocks_here() -> bool {
    BLOCKS_HERE.get()
}

/// Runs `work` in a task of its own on this thread. It is boxed, so that the runtime's code for tasks is compiled once and
/// not for each caller.
pub fn task(work: impl Future<Output = ()> + 'static) -> JoinHandle<()> {
    task_boxed(Box::pin(work))
}

fn task_boxed(work: Pin<Box<dyn Future<Output = ()>>>) -> JoinHandle<()> {
    actix::spawn(work)
}

/// Does `work`, which may take long or wait for a disk, on a thread for such work. The thread gives way to others. The
/// work begins at once, and goes on if its result is dropped.
pub fn blocking<T: Send + 'static, W: FnOnce() -> T + Send + 'static>(
    work: W,
) -> impl Future<Output = Result<T, JoinError>> + Unpin + use<T, W> {
    // Boxed, as in `task`.
    let done = blocking_boxed(Box::new(|| Box::new(work())));
    done.map_ok(|result| *result.downcast().expect("a result keeps its type"))
}

type AnyOutput = Box<dyn Any + Send>;

fn blocking_boxed(work: Box<dyn FnOnce() -> AnyOutput + Send>) -> JoinHandle<AnyOutput> {
    match BLOCKS_HERE.get() {
        true => tokio::task::spawn_local(async move { work() }),
        false => tokio::task::spawn_blocking(move || {
            LOW_PRIORITY.with(|_| ());
            work()
        }),
    }
}

/// Does two pieces of work at the same time: `aside` on a thread of its own, and `here` on this thread. After
/// [`block_here`], one follows the other.
pub fn together<A: Send, H>(aside: impl FnOnce() -> A + Send, here: impl FnOnce() -> H) -> (A, H) {
    if BLOCKS_HERE.get() {
        let done = aside();
        return (done, here());
    }
    std::thread::scope(|scope| {
        let aside = scope.spawn(aside);
        let here = here();
        match aside.join() {
            Ok(done) => (done, here),
            Err(panic) => std::panic::resume_unwind(panic),
        }
    })
}

/// Makes parts on this thread, and takes them on another thread at the same time, in order. `make` gets a function that
/// hands over a part. It answers false once `take` has answered false. After [`block_here`], this thread does both.
pub fn hand_over<T: Send>(
    make: &mut dyn FnMut(&mut dyn FnMut(T) -> bool),
    take: &mut (dyn FnMut(T) -> bool + Send),
) {
    if BLOCKS_HERE.get() {
        return make(take);
    }
    // Without room for a part on its way, there are never more than two parts in memory.
    let (sender, parts) = sync_channel(0);
    std::thread::scope(|scope| {
        let taken = scope.spawn(move || parts.into_iter().all(take));
        make(&mut |part| sender.send(part).is_ok());
        drop(sender);
        if let Err(panic) = taken.join() {
            std::panic::resume_unwind(panic);
        }
    });
}

/// A thread of its own with a name that `top -H` shows.
pub fn arbiter(name: &'static str) -> Arbiter {
    let arbiter = Arbiter::new();
    arbiter.spawn_fn(move || {
        quorate_sched::prompt();
        // Only a debugging aid: a kernel that refuses it changes nothing.
        let name = std::ffi::CString::new(name).expect("names have no zero byte");
        nix::sys::prctl::set_name(&name).ok();
    });
    arbiter
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Hands over the numbers from 1 on. Answers the numbers that were taken, and how many were made.
    fn numbers(until: u32) -> (Vec<u32>, u32) {
        let (mut taken, mut made) = (Vec::new(), 0);
        hand_over(
            &mut |pass_on| {
                while made < 1000 {
                    made += 1;
                    if !pass_on(made) {
                        break;
                    }
                }
            },
            &mut |number| {
                taken.push(number);
                number < until
            },
        );
        (taken, made)
    }

    #[test]
    fn each_part_is_taken_once_and_in_order_until_one_is_the_last() {
        for blocks_here in [false, true] {
            let thread = std::thread::spawn(move || {
                if blocks_here {
                    block_here();
                }
                (numbers(u32::MAX), numbers(3))
            });
            let ((all, _), (some, made)) = thread.join().unwrap();
            assert_eq!(all, (1..=1000).collect::<Vec<_>>());
            assert_eq!(some, [1, 2, 3]);
            assert!(made <= 4, "{made} parts were made for nobody");
        }
    }
}
