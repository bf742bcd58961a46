//! The way from a finding in a running member to the start that repairs it.

use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Mutex, Weak, mpsc};
use std::time::Duration;

use engine_built_in::BuiltIn;
use quorate_core::repair::Finding;
use quorate_server::runtime::exit::Exit;
use quorate_storage::disk::PinnedDisk;
use quorate_storage::repair::Marks;

use super::ports::Socket;
use super::reexec;

/// The most execs in a row without a ready member in between. The limits of a repair do not count a crash before it.
const EXECS_MAX: u32 = 5;
/// A bad disk may never answer.
const MARK_TIMEOUT: Duration = Duration::from_secs(2);

/// Shared by the main thread and the thread that handles a crash of the engine.
pub(super) struct Restart {
    disk: Arc<PinnedDisk>,
    marks: Arc<Marks>,
    engine: &'static BuiltIn,
    /// Weak, because a member that stops closes its ports.
    sockets: Weak<[Socket]>,
    execs: AtomicU32,
    /// Set once the main thread listens to it.
    exit: Mutex<Option<Exit>>,
}

impl Restart {
    pub(super) fn new(
        disk: Arc<PinnedDisk>,
        marks: Marks,
        engine: &'static BuiltIn,
        sockets: &Arc<[Socket]>,
        execs: u32,
    ) -> Arc<Self> {
        let (marks, sockets) = (Arc::new(marks), Arc::downgrade(sockets));
        Arc::new(Restart {
            disk,
            marks,
            engine,
            sockets,
            execs: execs.into(),
            exit: Mutex::default(),
        })
    }

    /// From now on, the main thread acts on what `exit` is told.
    pub(super) fn member_runs(&self, exit: Exit) {
        *self.exit.lock().expect("a panic aborts") = Some(exit);
    }

    pub(super) fn running_member(&self) -> Option<Exit> {
        self.exit.lock().expect("a panic aborts").clone()
    }

    pub(super) fn member_is_ready(&self) {
        self.execs.store(0, Ordering::Relaxed);
    }

    /// Writes the mark, if the disk takes it in time.
    pub(super) fn record(&self, finding: &Finding) {
        let (marks, finding, (done, recorded)) =
            (self.marks.clone(), finding.clone(), mpsc::channel());
        // If the thread does not start, the channel is closed.
        drop(std::thread::Builder::new().spawn(move || drop(done.send(marks.record(&finding)))));
        let error = match recorded.recv_timeout(MARK_TIMEOUT) {
            Ok(Ok(())) => return,
            Ok(Err(error)) => error.to_string(),
            Err(error) => error.to_string(),
        };
        tracing::warn!(error, "cannot record the damage on disk");
    }

    /// Executes this program again. If it returns, the process has to end with exit code 1.
    pub(super) fn exec(&self, finding: &Finding) {
        // The finding is not about the files that the next process would open.
        if let Some(error) = self.disk.moved() {
            quorate_telemetry::fatal!(%error, "member stopped");
            return;
        }
        let execs = self.execs.load(Ordering::Relaxed);
        let reason = match self.sockets.upgrade() {
            None => "the member was stopping".to_owned(),
            Some(_) if execs >= EXECS_MAX => format!("{execs} restarts in a row have not helped"),
            Some(sockets) => {
                tracing::info!("restarting to repair this member");
                reexec::exec(finding, self.engine, &sockets, execs + 1).to_string()
            }
        };
        let hint = "the next start tries to repair it; `quorate utl check DIR` says more";
        quorate_telemetry::fatal!(
            error = finding.cause,
            reason,
            hint,
            "damaged member cannot restart by itself"
        );
    }
}
