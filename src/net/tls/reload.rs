//! Checks files again when a client connects, and rebuilds the state that is made of them.
//!
//! A check is a `stat` of each file, and a read of the changed files. It is due a second after the last check. The
//! first connection after that starts it on a thread for blocking work, and connections that come meanwhile wait for
//! the same check.
//!
//! So no connection is accepted by files that changed more than a second before, an idle member does nothing, and a
//! storm of connections costs a single check a second. A disk that hangs delays a handshake only for a limited time:
//! then the old state serves.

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
const PATIENCE: Duration = Duration::from_secs(2);

/// The files, and the state that is made of them.
pub(super) trait Files: Send + 'static {
    type State: Send + Sync + 'static;

    /// Reads the files that have changed; returns whether there was any.
    fn look(&mut self) -> bool;

    /// Makes the state from the files as they were read last.
    fn build(&self) -> Result<Self::State, String>;
}

/// Gets a call for each reload, to log and count it.
pub trait Observer: Send + Sync + 'static {
    /// A kind of file was read again, or cannot be used, and why. The old content then stays in use, except that a
    /// server that cannot open its revocation lists refuses every client. Each failure is followed by a success once
    /// the file can be used, also if it is the old file.
    fn reloaded(&self, file: &'static str, result: Result<(), String>);

    /// A certificate is shown to other programs from now on, in the role of a `server` or a `client`. `not_after_s` is
    /// its end in seconds of Unix time. An expired certificate is shown, too: the other side decides about it.
    fn shows(&self, role: &'static str, not_after_s: i64);

    /// May verify a certificate that was loaded, or whose CAs were. Returns whether it has a fault. It is then offered
    /// again at each check of the files, because time alone can mend its dates.
    fn examine(&self, _own: &OwnCertificate<'_>) -> bool {
        false
    }
}

/// Reloads are not reported.
impl Observer for () {
    fn reloaded(&self, _: &'static str, _: Result<(), String>) {}

    fn shows(&self, _: &'static str, _: i64) {}
}

/// The result of a look so far.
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

/// The state that the files were last good for.
pub(super) struct Reloader<S: Send + Sync + 'static>(Arc<Inner<S>>);

struct Inner<S: Send + Sync + 'static> {
    state: ArcSwapOption<S>,
    files: Mutex<Box<dyn Files<State = S>>>,
    /// The end of the last check, as the time since `born`.
    looked: watch::Sender<Duration>,
    looking: AtomicBool,
    born: Instant,
}

impl<S: Send + Sync + 'static> Reloader<S> {
    /// Begins with `state`. Without a state, the first connection has it made.
    pub(super) fn new(files: impl Files<State = S>, state: Option<S>) -> Self {
        Reloader(Arc::new(Inner {
            state: ArcSwapOption::new(state.map(Arc::new)),
            files: Mutex::new(Box::new(files)),
            looked: watch::Sender::new(Duration::ZERO),
            looking: AtomicBool::new(false),
            born: Instant::now(),
        }))
    }

    /// The state, made of files that were checked within the last second.
    ///
    /// # Errors
    /// If the files could never be used.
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
        if tokio::time::timeout(PATIENCE, fresh).await.is_err() {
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
        // `looking` is cleared first: a connection that finds no check under way starts one.
        self.looking.store(false, Ordering::Release);
        self.looked.send_replace(self.born.elapsed());
    }
}
