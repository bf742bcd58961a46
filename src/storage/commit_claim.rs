//! Keeps the WAL from taking the disk space that a running engine commit counts on.
//!
//! The WAL can repeat a write that finds the disk full, but an engine cannot. The committer
//! therefore measures the disk first, and that holds only if the WAL leaves the space alone.

use parking_lot::{Condvar, Mutex, MutexGuard};

/// The bytes that the running commit may still take. There is one committer, and one WAL writer.
#[derive(Default, Debug)]
pub struct CommitClaim {
    bytes: Mutex<u64>,
    released: Condvar,
}

/// Releases the claim when it is dropped.
#[must_use]
#[derive(Debug)]
pub struct Claimed<'a>(&'a CommitClaim);

impl CommitClaim {
    /// Claims `bytes`, once the WAL's current write has ended. Measure the disk only afterwards.
    pub fn claim(&self, bytes: u64) -> Claimed<'_> {
        *self.bytes.lock() = bytes;
        Claimed(self)
    }

    /// Waits for the end of the commit, unless `bytes` fit into the `free` space beside its claim.
    /// No claim begins while the guard is held. Without a claim, the disk is not measured.
    pub(crate) fn make_way(&self, bytes: u64, free: impl Fn() -> u64) -> MutexGuard<'_, u64> {
        let mut claimed = self.bytes.lock();
        self.released.wait_while(&mut claimed, |claimed| {
            *claimed > 0 && free() < claimed.saturating_add(bytes)
        });
        claimed
    }
}

impl Drop for Claimed<'_> {
    fn drop(&mut self) {
        *self.0.bytes.lock() = 0;
        self.0.released.notify_all();
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicBool, Ordering};
    use std::sync::mpsc;

    use super::*;

    #[test]
    fn a_write_goes_on_if_it_fits_beside_the_claim() {
        let claim = CommitClaim::default();
        drop(claim.make_way(40, || panic!("nothing is claimed")));
        let _claimed = claim.claim(60);
        drop(claim.make_way(40, || 100));
    }

    #[test]
    fn a_write_that_needs_claimed_space_waits_for_the_commit() {
        let (claim, has_committed) = (CommitClaim::default(), AtomicBool::new(false));
        let (measures, measured) = mpsc::channel();
        let claimed = claim.claim(60);
        std::thread::scope(|scope| {
            scope.spawn(|| {
                let _way = claim.make_way(41, || measures.send(()).map(|()| 100).unwrap());
                assert!(has_committed.load(Ordering::SeqCst));
            });
            measured.recv().unwrap();
            // The writer gives up the lock only by waiting, or after its assertion.
            drop(claim.bytes.lock());
            has_committed.store(true, Ordering::SeqCst);
            drop(claimed);
        });
    }
}
