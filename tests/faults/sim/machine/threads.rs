//! Simulates each thread of a member as a [`LocalSet`]. The simulator polls the threads in an order
//! derived from the seed. Not polling a thread for a while simulates a hung thread, and polling
//! none simulates a hung process.

use std::cell::Cell;
use std::future::pending;
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Wake};

use futures_util::task::AtomicWaker;
use quorate_server::runtime::spawn::{Thread, Threads};
use tokio::task::LocalSet;
use tokio::time::Instant;

/// Whether a thread has work.
#[derive(Default)]
struct Ready {
    now: AtomicBool,
    world: AtomicWaker,
}

impl Wake for Ready {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        self.now.store(true, Ordering::Relaxed);
        self.world.wake();
    }
}

/// A thread of a member.
pub struct Loop {
    pub name: &'static str,
    pub tasks: LocalSet,
    ready: Arc<Ready>,
    /// The thread does no work before this time.
    pub stopped_until: Cell<Option<Instant>>,
    /// How often the thread has run out of work. A real thread would sleep then, and need a
    /// wake-up.
    pub sleeps: Cell<u64>,
}

impl Loop {
    pub(super) fn new(name: &'static str) -> Self {
        // The thread starts as ready, because a set that was never polled wakes no task.
        let ready = Arc::new(Ready { now: AtomicBool::new(true), ..Ready::default() });
        Loop {
            name,
            tasks: LocalSet::new(),
            ready,
            stopped_until: Cell::new(None),
            sleeps: Cell::new(0),
        }
    }

    /// Polls the ready tasks of this thread. Most threads are idle most of the time.
    pub fn poll(&self, context: &mut Context<'_>, now: Instant) {
        self.ready.world.register(context.waker());
        let stopped = self.stopped_until.get().is_some_and(|until| until > now);
        if stopped || !self.ready.now.swap(false, Ordering::Relaxed) {
            return;
        }
        // The set runs its tasks when something in it is polled, which here never ends.
        let nothing = pin!(self.tasks.run_until(pending::<()>()));
        let _ = nothing.poll(&mut Context::from_waker(&self.ready.clone().into()));
        self.sleeps.update(|sleeps| sleeps + u64::from(!self.ready.now.load(Ordering::Relaxed)));
    }
}

#[derive(Clone)]
struct Handle(Rc<Loop>);

impl Thread for Handle {
    fn run(&self, start: Box<dyn FnOnce() + Send>) {
        self.0.tasks.spawn_local(async move { start() });
    }
}

/// The threads of a member.
#[derive(Default)]
pub(super) struct Loops(pub(super) Vec<Rc<Loop>>);

impl Loops {
    pub(super) fn start(&mut self, name: &'static str) -> Rc<Loop> {
        self.0.push(Rc::new(Loop::new(name)));
        self.0.last().expect("one was added").clone()
    }
}

impl Threads for Loops {
    fn thread(&mut self, name: &'static str) -> Box<dyn Thread> {
        Box::new(Handle(self.start(name)))
    }
}
