//! Lets a part of the member report that the member cannot go on.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use tokio::sync::mpsc;

use crate::core::repair::Finding;
use crate::logging::with_causes;

/// Why the member stops by itself.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Reason {
    /// A part failed: `part` and its error. Exit code 1.
    Failed { part: &'static str, error: String },
    /// Its files are damaged. The next start repairs them.
    Damaged(Finding),
    /// This member was removed from the cluster. Exit code 0.
    Removed,
}

/// Stops the member when a part of it fails. Each actor that owns such a part has a copy.
#[derive(Clone)]
pub struct Exit {
    failed: Arc<AtomicBool>,
    reasons: mpsc::UnboundedSender<Reason>,
}

impl Exit {
    /// The handle, and where the daemon waits for the first reason.
    pub fn new() -> (Self, mpsc::UnboundedReceiver<Reason>) {
        let (reasons, receiver) = mpsc::unbounded_channel();
        (Exit { failed: Arc::default(), reasons }, receiver)
    }

    /// Reports a failure. From here on nothing may be acknowledged that needs the failed part.
    pub fn fail(&self, part: &'static str, error: &dyn std::error::Error) {
        let text = with_causes(error);
        if !self.failed.swap(true, Ordering::AcqRel) {
            tracing::error!(part, error = %text, "member cannot go on and stops");
        }
        // The daemon that would receive it may be gone already: then the process is ending anyway.
        drop(self.reasons.send(Reason::Failed { part, error: text }));
    }

    /// Reports damage. From here on the member serves nothing.
    pub fn damaged(&self, finding: Finding) {
        self.failed.store(true, Ordering::Release);
        drop(self.reasons.send(Reason::Damaged(finding)));
    }

    /// This member was removed from the cluster. It stops, and the stop is no failure.
    pub fn removed(&self) {
        drop(self.reasons.send(Reason::Removed));
    }

    /// Whether some part has failed.
    pub fn failed(&self) -> bool {
        self.failed.load(Ordering::Acquire)
    }
}
