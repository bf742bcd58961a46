//! What the caller provides to an offline job: progress reporting, cancellation and a lock timeout.

use std::time::{Duration, Instant};

use crate::offline::error::OfflineError;

/// Receives the progress of a job.
pub trait Progress: Sync {
    /// Starts a step that will process `bytes` bytes.
    fn step(&self, name: &'static str, bytes: u64);
    /// Reports that `bytes` more bytes of the current step are done.
    fn add(&self, bytes: u64);
    /// Reports a non-fatal problem that the operator should know about.
    fn warn(&self, warning: String);
}

/// The caller's context for a job.
#[derive(Clone, Copy)]
pub struct Job<'a> {
    pub progress: &'a dyn Progress,
    /// The job aborts soon after this returns true.
    pub interrupted: &'a (dyn Fn() -> bool + Sync),
    /// How long to wait for another process to release the files. Zero waits forever.
    pub lock_timeout: Duration,
}

impl Job<'_> {
    pub fn check(&self) -> Result<(), OfflineError> {
        if (self.interrupted)() { Err(OfflineError::Interrupted) } else { Ok(()) }
    }

    /// Retries `attempt` until it gets the lock. Returns `None` on timeout.
    pub fn wait_for_lock<T>(
        &self,
        mut attempt: impl FnMut() -> Result<Option<T>, OfflineError>,
    ) -> Result<Option<T>, OfflineError> {
        let begun = Instant::now();
        loop {
            let taken = attempt()?;
            if taken.is_some()
                || (!self.lock_timeout.is_zero() && begun.elapsed() >= self.lock_timeout)
            {
                return Ok(taken);
            }
            self.check()?;
            std::thread::sleep(Duration::from_millis(50));
        }
    }

    /// Returns a job that reports no progress, is never interrupted, and has a short lock timeout.
    #[cfg(test)]
    pub(crate) fn silent() -> Self {
        struct Silent;
        impl Progress for Silent {
            fn step(&self, _: &'static str, _: u64) {}
            fn add(&self, _: u64) {}
            fn warn(&self, _: String) {}
        }
        Job { progress: &Silent, interrupted: &|| false, lock_timeout: Duration::from_millis(200) }
    }
}
