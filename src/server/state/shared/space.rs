//! The engine's size, and the space quota.

use std::sync::atomic::Ordering;

use engine_api::{Compression, Engine, Space};
use quorate_core::space::quota::{Quota, Sizes};
use quorate_core::types::Index;

use super::Shared;

impl Shared {
    /// Updates [`Shared::sizes`]. Call this after a commit, a defragmentation or a snapshot
    /// install. Returns false if the engine has failed.
    pub fn measure(&self, engine: &dyn Engine) -> bool {
        let Space { in_use: live, size: physical, compression, .. } = match engine.space() {
            Ok(space) => space,
            Err(error) => {
                // The next write to the engine reports any other failure.
                self.exit.report_if_damage(&error);
                return false;
            }
        };
        self.sizes[0].store(live, Ordering::Relaxed);
        if self.disk.notice().is_defragmenting && compression.is_some() {
            // The rewritten values grow the files until the copy replaces them. Like the copy,
            // they must not raise NOSPACE.
            self.sizes[1].fetch_min(physical, Ordering::Relaxed);
        } else {
            self.sizes[1].store(physical, Ordering::Relaxed);
        }
        true
    }

    /// Like [`Shared::measure`], and records that the engine holds all entries up to `index`.
    pub fn measure_at(&self, engine: &dyn Engine, index: Index) {
        if self.measure(engine) {
            self.measured.store(index.0, Ordering::Release);
        }
    }

    /// Returns the last raft index that [`Shared::sizes`] includes. Later entries, such as those
    /// replayed at startup, may be applied but were not in the engine when it was measured.
    pub fn measured(&self) -> Index {
        Index(self.measured.load(Ordering::Acquire))
    }

    /// The sizes of the engine, as they were last measured.
    pub fn sizes(&self) -> Sizes {
        let [live, physical] = self.sizes.each_ref().map(|size| size.load(Ordering::Relaxed));
        Sizes { live, physical }
    }

    /// What the live bytes take in the engine, if it holds compressed values.
    pub fn stored_bytes(&self) -> Option<u64> {
        // The last measurement may be from before the commit that has changed the saving.
        let space = self.published.load().engine.space().ok()?;
        Some(space.in_use.saturating_sub(space.compression?.saved_bytes))
    }

    /// The disk space that a defragmentation needs besides its copy, to rewrite compressed values.
    pub fn rewrite_bytes(&self) -> u64 {
        let space = self.published.load().engine.space().unwrap_or_default();
        space.compression.map_or(0, Compression::extra_reclaim_bytes)
    }

    /// Returns the effective quota. It exceeds the configured one after a NOSPACE alarm was
    /// disarmed: see [`Quota::disarmed`].
    pub fn quota(&self, configured: Quota) -> Quota {
        match self.disarmed_live.load(Ordering::Relaxed) {
            0 => configured,
            live => Quota { live: Some(live), ..configured },
        }
    }

    /// Overrides the limit on live bytes. `None` restores the configured limit.
    pub fn set_disarmed(&self, live: Option<u64>) {
        self.disarmed_live.store(live.unwrap_or(0), Ordering::Relaxed);
    }
}
