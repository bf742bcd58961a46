//! Records damage found in a running member, and restarts the process so that startup repairs it.
//! A member also restarts to install a snapshot for which its old engine has to make room.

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

/// The maximum number of consecutive execs without the member becoming ready. The repair's own
/// limits do not count crashes that happen before the repair starts.
const EXECS_MAX: u32 = 5;
/// The timeout for writing the damage mark, because a failing disk may hang forever.
const MARK_TIMEOUT: Duration = Duration::from_secs(2);

/// Shared by the main thread and the thread that handles a crash of the engine.
pub(super) struct Restart {
    disk: Arc<PinnedDisk>,
    marks: Arc<Marks>,
    engine: &'static BuiltIn,
    /// Weak, so that a stopping member can close its ports.
    sockets: Weak<[Socket]>,
    execs: AtomicU32,
    /// The running member's exit handle, set once the main thread is listening to it.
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

    /// Registers the member's exit handle. From this call on, the main thread acts on reports to
    /// `exit`.
    pub(super) fn member_runs(&self, exit: Exit) {
        *self.exit.lock().expect("a panic aborts") = Some(exit);
    }

    pub(super) fn running_member(&self) -> Option<Exit> {
        self.exit.lock().expect("a panic aborts").clone()
    }

    pub(super) fn member_is_ready(&self) {
        self.execs.store(0, Ordering::Relaxed);
    }

    /// Writes the damage mark to disk. A failure or a timeout is only logged.
    pub(super) fn record(&self, finding: &Finding) {
        let (marks, finding, (done, recorded)) =
            (self.marks.clone(), finding.clone(), mpsc::channel());
        // If the thread cannot be spawned, the channel closes and the receive below fails.
        drop(std::thread::Builder::new().spawn(move || drop(done.send(marks.record(&finding)))));
        let error = match recorded.recv_timeout(MARK_TIMEOUT) {
            Ok(Ok(())) => return,
            Ok(Err(error)) => error.to_string(),
            Err(error) => error.to_string(),
        };
        tracing::warn!(error, "cannot record the damage on disk");
    }

    /// Re-executes this program. If this function returns, the process must exit with code 1.
    pub(super) fn exec(&self, finding: Option<&Finding>) {
        // If the data directory has moved, the finding does not apply to the files that the new
        // process would open.
        if let Some(error) = self.disk.moved() {
            quorate_telemetry::fatal!(%error, "member stopped");
            return;
        }
        let execs = self.execs.load(Ordering::Relaxed);
        let reason = match self.sockets.upgrade() {
            None => "the member was stopping".to_owned(),
            Some(_) if execs >= EXECS_MAX => format!("{execs} restarts in a row have not helped"),
            Some(sockets) => {
                match finding {
                    Some(_) => tracing::info!("restarting to repair this member"),
                    None => tracing::info!("restarting to make room for the snapshot"),
                }
                reexec::exec(finding, self.engine, &sockets, execs + 1).to_string()
            }
        };
        let Some(finding) = finding else {
            let hint = "the next start makes room for the snapshot";
            quorate_telemetry::fatal!(reason, hint, "member cannot restart by itself");
            return;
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
