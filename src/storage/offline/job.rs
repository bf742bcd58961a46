//! What an offline job needs from its caller: a place for its progress, and the rules for giving up.

use std::time::{Duration, Instant};

use crate::offline::error::OfflineError;

/// Hears how a job goes.
pub trait Progress: Sync {
    /// A step over this many bytes begins.
    fn step(&self, name: &'static str, bytes: u64);
    /// This many more bytes of the step are done.
    fn add(&self, bytes: u64);
    /// The job goes on, but the operator should know this.
    fn warn(&self, warning: String);
}

/// The caller's side of a job.
#[derive(Clone, Copy)]
pub struct Job<'a> {
    pub progress: &'a dyn Progress,
    /// The job gives up soon after this returns true.
    pub interrupted: &'a (dyn Fn() -> bool + Sync),
    /// How long to wait for a process that uses the files; zero waits for ever.
    pub lock_timeout: Duration,
}

impl Job<'_> {
    pub fn check(&self) -> Result<(), OfflineError> {
        if (self.interrupted)() { Err(OfflineError::Interrupted) } else { Ok(()) }
    }

    /// Repeats `attempt` until it has the lock. `None` after the timeout.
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

    /// A job that shows nothing, is never interrupted, and waits briefly.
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
