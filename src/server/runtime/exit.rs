//! Lets any component report that the member has to stop.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;
use quorate_core::repair::{DamageKind, Finding};
use quorate_telemetry::logging::with_causes;
use tokio::sync::mpsc;

use crate::runtime::damage::EngineFailure;

/// Why the member stops by itself.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Reason {
    /// The component `part` has failed with `error`. The exit code is 1.
    Failed { part: &'static str, error: String },
    /// Its files are damaged. The next start repairs them.
    Damaged(Finding),
    /// A received snapshot fits on the disk only without the old engine, which a start deletes.
    NoRoomForSnapshot,
    /// This member was removed from the cluster. Exit code 0.
    Removed,
}

/// Stops the member when a component fails. Each actor that can fail holds a clone.
#[derive(Clone)]
pub struct Exit {
    state: Arc<State>,
    reasons: mpsc::UnboundedSender<Reason>,
}

#[derive(Default)]
struct State {
    failed: AtomicBool,
    halted: AtomicBool,
    finding: Mutex<Option<Finding>>,
}

impl Exit {
    /// Returns the handle, and the channel on which the daemon waits for the first reason to stop.
    pub fn new() -> (Self, mpsc::UnboundedReceiver<Reason>) {
        let (reasons, receiver) = mpsc::unbounded_channel();
        (Exit { state: Arc::default(), reasons }, receiver)
    }

    /// Reports a failure. From here on nothing may be acknowledged that needs the failed part.
    pub fn fail(&self, part: &'static str, error: &dyn std::error::Error) {
        let text = with_causes(error);
        self.halt();
        if !self.state.failed.swap(true, Ordering::AcqRel) {
            tracing::error!(part, error = %text, "member cannot go on and stops");
        }
        // The send fails only if the daemon is already gone, in which case the process is exiting
        // anyway.
        drop(self.reasons.send(Reason::Failed { part, error: text }));
    }

    /// Reports damage. The member stops serving and applying. If its WAL is intact, raft keeps
    /// running until [`Exit::halt`], so that it can transfer leadership.
    pub fn damaged(&self, finding: Finding) {
        if finding.kind == DamageKind::Wal {
            self.halt();
        }
        let mut worst = self.state.finding.lock();
        if worst.as_ref().is_some_and(|worst| worst.kind >= finding.kind) {
            return;
        }
        *worst = Some(finding.clone());
        self.state.failed.store(true, Ordering::Release);
        drop(worst);
        tracing::error!(
            kind = finding.kind.name(),
            error = finding.cause,
            "found damage; member stops serving"
        );
        drop(self.reasons.send(Reason::Damaged(finding)));
    }

    /// Reports `error` if it indicates damage, and returns whether it does. Every engine error
    /// passes through here.
    pub fn report_if_damage(&self, error: &dyn EngineFailure) -> bool {
        let is_damage = error.is_damage();
        if is_damage {
            self.damaged(Finding::new(DamageKind::Engine, with_causes(error)));
        }
        is_damage
    }

    /// Reports an engine error that is fatal for `part`, either as damage or as a failure.
    pub fn engine_failed(&self, part: &'static str, error: &dyn EngineFailure) {
        // A damaged engine may fail all further calls. That must not abort the leadership transfer.
        if !self.report_if_damage(error) && !self.is_damaged() {
            self.fail(part, error);
        }
    }

    /// Reports that the member has to restart, to make room for the snapshot in its WAL.
    pub fn lacks_room_for_snapshot(&self) {
        self.halt();
        self.state.failed.store(true, Ordering::Release);
        tracing::warn!("restarting, because the snapshot fits only without the old engine");
        drop(self.reasons.send(Reason::NoRoomForSnapshot));
    }

    /// The first report of the most severe kind of damage.
    pub fn finding(&self) -> Option<Finding> {
        self.state.finding.lock().clone()
    }

    /// Whether damage was reported. On a healthy member, this takes no lock.
    pub fn is_damaged(&self) -> bool {
        self.failed() && self.state.finding.lock().is_some()
    }

    /// Stops raft and the WAL.
    pub fn halt(&self) {
        self.state.halted.store(true, Ordering::Release);
    }

    /// Whether raft must stop sending, and the WAL writer must stop writing.
    pub fn halted(&self) -> bool {
        self.state.halted.load(Ordering::Acquire)
    }

    /// Reports that this member was removed from the cluster, which stops it cleanly.
    pub fn removed(&self) {
        drop(self.reasons.send(Reason::Removed));
    }

    /// Whether some part has failed or is damaged.
    pub fn failed(&self) -> bool {
        self.state.failed.load(Ordering::Acquire)
    }
}

#[cfg(test)]
mod tests {
    use engine_api::EngineError;

    use super::*;

    #[test]
    fn raft_outlasts_a_damaged_engine_but_not_a_damaged_wal() {
        let (exit, _reasons) = Exit::new();
        let corrupt = EngineError::Corrupt { at: "db".into(), what: "checksum".into() };
        exit.engine_failed("reader", &corrupt);
        exit.engine_failed("committer", &EngineError::Poisoned("an earlier error".into()));
        assert!(exit.failed() && exit.is_damaged() && !exit.halted());
        let wal = Finding::new(DamageKind::Wal, "a hole");
        exit.damaged(wal.clone());
        exit.engine_failed("reader", &corrupt);
        assert!(exit.halted());
        assert_eq!(exit.finding(), Some(wal));
    }

    #[test]
    fn another_failure_halts_at_once() {
        let (exit, _reasons) = Exit::new();
        exit.engine_failed("committer", &EngineError::Poisoned("a full disk".into()));
        assert!(exit.failed() && exit.halted() && !exit.is_damaged());
    }
}
