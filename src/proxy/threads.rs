//! The threads that serve connections.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::{io, thread};

use tokio::runtime::{Builder, Handle};

/// More threads do not help, because the members behind a proxy saturate first.
const THREADS_MAX: usize = 8;

/// A pool of threads, each with its own runtime. A connection stays on one thread, so that its
/// messages wake no other thread.
#[derive(Clone)]
pub(crate) struct Threads(Arc<Inner>);

struct Inner {
    runtimes: Vec<Handle>,
    next: AtomicUsize,
}

impl Threads {
    /// Starts a thread for each CPU. They run until the process ends.
    pub(crate) fn start() -> io::Result<Threads> {
        let count = thread::available_parallelism().map_or(1, usize::from).min(THREADS_MAX);
        let runtimes = (0..count)
            .map(|number| {
                let runtime = Builder::new_current_thread().enable_all().build()?;
                let handle = runtime.handle().clone();
                thread::Builder::new().name(format!("proxy-{number}")).spawn(move || {
                    // Members and clients on the same machine make the same scheduling request, and
                    // would otherwise always run first.
                    quorate_priority::prompt();
                    runtime.block_on(std::future::pending::<()>());
                })?;
                Ok(handle)
            })
            .collect::<io::Result<Vec<_>>>()?;
        Ok(Threads(Arc::new(Inner { runtimes, next: AtomicUsize::new(0) })))
    }

    /// Returns the index and runtime of the next thread, round-robin.
    pub(crate) fn next(&self) -> (usize, &Handle) {
        let Inner { runtimes, next } = &*self.0;
        let at = next.fetch_add(1, Ordering::Relaxed) % runtimes.len();
        (at, &runtimes[at])
    }

    pub(crate) fn count(&self) -> usize {
        self.0.runtimes.len()
    }
}

/// Raises the soft limit on open files to the hard limit, and returns the resulting limit.
pub(crate) fn allow_many_files() -> u64 {
    use nix::sys::resource::{Resource, getrlimit, setrlimit};
    let raised = getrlimit(Resource::RLIMIT_NOFILE).and_then(|(soft, hard)| {
        if soft < hard { setrlimit(Resource::RLIMIT_NOFILE, hard, hard) } else { Ok(()) }
    });
    if let Err(error) = raised {
        tracing::warn!(%error, "cannot raise the limit of open files");
    }
    getrlimit(Resource::RLIMIT_NOFILE).map_or(u64::MAX, |(limit, _)| limit)
}
