//! Starts actors, tasks and blocking work on the right threads.
//!
//! A member gets its threads from [`Threads`]: actix arbiters in production, and simulated threads
//! in the simulator.
//!
//! Actors that message each other need each other's addresses to be constructed. A [`Mailbox`]
//! breaks that cycle by providing an address before its actor exists.
//!
//! Work that may block goes through this module, so that the simulator can run it
//! deterministically.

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
    /// `capacity` applies to `send` and `try_send`, but not to `do_send`.
    pub fn new(capacity: usize) -> Self {
        let (sender, receiver) = channel(capacity);
        Mailbox { addr: Addr::new(sender), receiver }
    }

    pub fn addr(&self) -> Addr<A> {
        self.addr.clone()
    }

    /// Starts `actor` on this thread.
    pub fn start(self, actor: A) {
        task(Context::with_receiver(self.receiver).into_future(actor));
    }

    /// Builds and starts the actor on `thread`, so the actor itself need not be `Send`.
    pub fn start_in(self, thread: &dyn Thread, build: impl FnOnce() -> A + Send + 'static) {
        thread.run(Box::new(move || self.start(build())));
    }
}

/// A thread with an event loop for local tasks.
pub trait Thread {
    /// Runs `start` on that thread.
    fn run(&self, start: Box<dyn FnOnce() + Send>);
}

impl Thread for ArbiterHandle {
    fn run(&self, start: Box<dyn FnOnce() + Send>) {
        assert!(self.spawn_fn(start), "an arbiter outlives its start-up");
    }
}

/// A thread for work that must not take the caller's time. By default there is none, and the work
/// runs on the caller's thread.
#[derive(Clone, Default)]
pub struct Aside(pub Option<ArbiterHandle>);

impl Aside {
    /// Runs the future that `make` returns, until the returned one is dropped. The result is `None`
    /// if the thread has stopped.
    pub fn run<T, F, M>(&self, make: M) -> impl Future<Output = Option<T>> + use<T, F, M>
    where
        T: Send + 'static,
        F: Future<Output = T> + 'static,
        M: FnOnce() -> F + Send + 'static,
    {
        let (mut reply, result) = tokio::sync::oneshot::channel();
        let start = move || {
            task(async move {
                tokio::select! {
                    biased;
                    done = make() => drop(reply.send(done)),
                    () = reply.closed() => {}
                }
            });
        };
        match &self.0 {
            Some(thread) => drop(thread.spawn_fn(start)),
            None => start(),
        }
        async { result.await.ok() }
    }
}

/// The source of a member's threads.
pub trait Threads {
    /// Starts a new, dedicated thread.
    fn thread(&mut self, name: &'static str) -> Box<dyn Thread>;

    /// Like [`Threads::thread`], but at most `pool_max` threads run its [`blocking`] work, and
    /// further work waits for them. The default suits threads that have no pool of their own.
    fn thread_with_pool(&mut self, name: &'static str, _pool_max: usize) -> Box<dyn Thread> {
        self.thread(name)
    }
}

/// Arbiters, kept so that they can be stopped together.
#[derive(Default)]
pub struct Arbiters(pub Vec<Arbiter>);

impl Arbiters {
    pub fn start(&mut self, name: &'static str) -> ArbiterHandle {
        self.keep(arbiter(name))
    }

    fn keep(&mut self, arbiter: Arbiter) -> ArbiterHandle {
        let handle = arbiter.handle();
        self.0.push(arbiter);
        handle
    }
}

impl Threads for Arbiters {
    fn thread(&mut self, name: &'static str) -> Box<dyn Thread> {
        Box::new(self.start(name))
    }

    fn thread_with_pool(&mut self, name: &'static str, pool_max: usize) -> Box<dyn Thread> {
        let arbiter = Arbiter::with_tokio_rt(move || {
            tokio::runtime::Builder::new_current_thread()
                .enable_all()
                .max_blocking_threads(pool_max)
                .build()
                .expect("the process has file descriptors for an event loop")
        });
        Box::new(self.keep(set_up(arbiter, name)))
    }
}

thread_local! {
    static BLOCKS_HERE: Cell<bool> = const { Cell::new(false) };
    /// Lowers the priority of a blocking-pool thread on first use.
    static LOW_PRIORITY: () = quorate_priority::lower_priority(5);
}

/// Makes [`blocking`] run its work on this thread from now on, so that a simulation is
/// deterministic.
pub fn block_here() {
    BLOCKS_HERE.set(true);
}

/// Whether this thread has called [`block_here`]. If so, real elapsed time is meaningless.
pub fn blocks_here() -> bool {
    BLOCKS_HERE.get()
}

/// Spawns `work` on this thread. It is boxed, so that tokio's task code is compiled once, not for
/// each caller.
pub fn task(work: impl Future<Output = ()> + 'static) -> JoinHandle<()> {
    task_boxed(Box::pin(work))
}

fn task_boxed(work: Pin<Box<dyn Future<Output = ()>>>) -> JoinHandle<()> {
    actix::spawn(work)
}

/// Runs slow or blocking `work` on a low-priority pool thread. It starts without being polled, and
/// continues if the future is dropped.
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

/// Runs `aside` on a new thread, in parallel with `here` on this one. After [`block_here`], they
/// run in sequence.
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

/// A two-stage pipeline: `make` produces items on this thread, and `take` consumes them in order on
/// another. `make` gets a send function, which returns false once `take` has returned false. After
/// [`block_here`], both run on this thread.
pub fn hand_over<T: Send>(
    make: &mut dyn FnMut(&mut dyn FnMut(T) -> bool),
    take: &mut (dyn FnMut(T) -> bool + Send),
) {
    if BLOCKS_HERE.get() {
        return make(take);
    }
    // An unbuffered channel, so at most two items are in memory.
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

/// Starts an arbiter thread, with a name that `top -H` shows.
pub fn arbiter(name: &'static str) -> Arbiter {
    set_up(Arbiter::new(), name)
}

fn set_up(arbiter: Arbiter, name: &'static str) -> Arbiter {
    arbiter.spawn_fn(move || {
        quorate_priority::prompt();
        quorate_telemetry::logging::never_block_here();
        // The name only helps debugging, so a failure is ignored.
        let name = std::ffi::CString::new(name).expect("names have no zero byte");
        nix::sys::prctl::set_name(&name).ok();
    });
    arbiter
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::time::Duration;

    use super::*;

    #[test]
    fn a_burst_of_blocking_work_waits_for_a_limited_pool() {
        actix::System::new().block_on(async {
            let mut arbiters = Arbiters::default();
            let (reply, counts) = tokio::sync::oneshot::channel();
            let burst = move || {
                let running = Arc::new(());
                let jobs = (0..10).map(|_| {
                    let running = Arc::downgrade(&running);
                    blocking(move || {
                        let this = running.upgrade().expect("the burst waits for its jobs");
                        // The pause only makes the jobs overlap if the pool lets them.
                        std::thread::sleep(Duration::from_millis(10));
                        Arc::strong_count(&this) - 1
                    })
                });
                let jobs: Vec<_> = jobs.collect();
                task(async move {
                    let counts = futures_util::future::try_join_all(jobs).await;
                    drop(running);
                    reply.send(counts.unwrap()).unwrap();
                });
            };
            arbiters.thread_with_pool("limited", 2).run(Box::new(burst));
            let counts: Vec<usize> = counts.await.unwrap();
            assert!(counts.iter().all(|count| *count <= 2), "jobs at once: {counts:?}");
            assert!(arbiters.0[0].stop());
        });
    }

    /// Pipes 1, 2, 3, ... until `until` is consumed. Returns the consumed numbers, and how many
    /// were produced.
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
