//! Checks the TLS files for changes when a client connects, and rebuilds the state that is derived
//! from them.
//!
//! A check calls `stat` on each file and reads the files that changed. The next check is due one
//! second later. The first connection after that time starts the check on a blocking thread, and
//! concurrent connections wait for the same check.
//!
//! So no connection is accepted with files that are more than a second out of date, an idle member
//! does no work, and a connection storm costs one check per second. A hung disk delays a handshake
//! only for a limited time, after which the old state is used.
//!
//! A revocation also concerns open connections, so a server with a revocation list checks once a
//! second while it has any.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use arc_swap::ArcSwapOption;
use parking_lot::Mutex;
use tokio::sync::watch;

use super::files::FileChange;
use super::own::OwnCertificate;

/// The interval between two checks of the files.
const INTERVAL: Duration = Duration::from_secs(1);
/// How long a connection waits for a check.
const TIMEOUT: Duration = Duration::from_secs(2);

/// A set of files, and the state that is built from them.
pub(super) trait Files: Send + 'static {
    type State: Send + Sync + 'static;

    /// Reloads the files that have changed, and returns whether any had.
    fn look(&mut self) -> bool;

    /// Builds the state from the most recently loaded contents.
    fn build(&self) -> Result<Self::State, String>;
}

/// Is notified of each reload, for logs and metrics.
pub trait Observer: Send + Sync + 'static {
    /// Called when the kind of file named by `file` was reloaded or failed to load. After a failure
    /// the old content stays in use, except that a server that cannot open its revocation lists
    /// refuses every client. Every failure is followed by a success once the file is usable again,
    /// even if its content is the old one.
    fn reloaded(&self, file: &'static str, result: Result<(), String>);

    /// Called when a certificate starts being presented, in the role `server` or `client`.
    /// `not_after_s` is its expiry in Unix seconds. An expired certificate is presented too, and
    /// the peer decides whether to accept it.
    fn shows(&self, role: &'static str, not_after_s: i64);

    /// Called when a certificate or its CAs were loaded, so that the observer can verify it.
    /// Returns whether the certificate has a problem. If so, the call is repeated at each check of
    /// the files, because a certificate can become valid as time passes.
    fn examine(&self, _own: &OwnCertificate<'_>) -> bool {
        false
    }
}

/// An observer that ignores all reloads.
impl Observer for () {
    fn reloaded(&self, _: &'static str, _: Result<(), String>) {}

    fn shows(&self, _: &'static str, _: i64) {}
}

/// Collects the results of one check, and reports them to the observer.
pub(super) struct ReloadReport<'a> {
    observer: &'a dyn Observer,
    pub(super) changed: bool,
}

impl<'a> ReloadReport<'a> {
    pub(super) fn new(observer: &'a dyn Observer) -> Self {
        ReloadReport { observer, changed: false }
    }

    /// Adds the result for a kind of file.
    pub(super) fn add(&mut self, file: &'static str, seen: FileChange) {
        match seen {
            FileChange::Same => {}
            FileChange::Changed => {
                self.changed = true;
                self.observer.reloaded(file, Ok(()));
            }
            FileChange::Bad(error) => self.observer.reloaded(file, Err(error)),
        }
    }
}

/// Holds the last state that was successfully built from the files.
pub(super) struct Reloader<S: Send + Sync + 'static>(Arc<Inner<S>>);

struct Inner<S: Send + Sync + 'static> {
    state: ArcSwapOption<S>,
    files: Mutex<Box<dyn Files<State = S>>>,
    /// When the last check finished, relative to `born`.
    looked: watch::Sender<Duration>,
    looking: AtomicBool,
    born: Instant,
}

impl<S: Send + Sync + 'static> Reloader<S> {
    /// Starts with `state`. If that is `None`, the first connection triggers the build.
    pub(super) fn new(files: impl Files<State = S>, state: Option<S>) -> Self {
        Reloader(Arc::new(Inner {
            state: ArcSwapOption::new(state.map(Arc::new)),
            files: Mutex::new(Box::new(files)),
            looked: watch::Sender::new(Duration::ZERO),
            looking: AtomicBool::new(false),
            born: Instant::now(),
        }))
    }

    /// Starts a thread that checks the files once a second, whenever `is_needed`. It ends after the
    /// reloader.
    pub(super) fn look_while(
        &self,
        is_needed: impl Fn() -> bool + Send + 'static,
    ) -> io::Result<()> {
        let inner = Arc::downgrade(&self.0);
        let run = move || {
            loop {
                std::thread::sleep(INTERVAL);
                let Some(inner) = inner.upgrade() else { return };
                if is_needed() && !inner.looking.swap(true, Ordering::AcqRel) {
                    inner.look();
                }
            }
        };
        std::thread::Builder::new().name("revocations".to_owned()).spawn(run).map(drop)
    }

    /// Returns the state, first checking the files if the last check is more than a second old.
    ///
    /// # Errors
    /// If no state has ever been built from the files.
    pub(super) async fn now(&self) -> io::Result<Arc<S>> {
        let inner = &self.0;
        let now = inner.born.elapsed();
        let state = inner.state.load();
        if let Some(state) = &*state
            && now < *inner.looked.borrow() + INTERVAL
        {
            return Ok(state.clone());
        }
        drop(state);
        let mut looked = inner.looked.subscribe();
        if !inner.looking.swap(true, Ordering::AcqRel) {
            let inner = inner.clone();
            tokio::task::spawn_blocking(move || inner.look());
        }
        let fresh = looked.wait_for(|looked| *looked >= now);
        if tokio::time::timeout(TIMEOUT, fresh).await.is_err() {
            tracing::warn!("looking at the TLS files takes long; going on with what was read");
        }
        inner.state.load_full().ok_or_else(|| io::Error::other("TLS could not be set up"))
    }
}

impl<S: Send + Sync + 'static> Inner<S> {
    fn look(&self) {
        let mut files = self.files.lock();
        let changed = files.look();
        if changed || self.state.load().is_none() {
            match files.build() {
                Ok(state) => self.state.store(Some(Arc::new(state))),
                Err(error) => {
                    tracing::warn!(error, "cannot set up TLS with what was read");
                }
            }
        }
        drop(files);
        // Clear `looking` before notifying, so that a connection that misses the notification
        // starts a new check.
        self.looking.store(false, Ordering::Release);
        self.looked.send_replace(self.born.elapsed());
    }
}
