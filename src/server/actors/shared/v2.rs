//! The parts of the v2 API that are not in [`PublishedState`](super::PublishedState).

use std::sync::atomic::{AtomicU64, Ordering};

use super::Shared;
use crate::actors::peer_messages::V2Support;
use crate::core::types::{Index, MemberId};
use crate::core::v2;

/// Counts the gets of the v2 API that were answered without the applier.
#[derive(Default)]
pub struct V2Gets([AtomicU64; 2]);

impl V2Gets {
    /// Counts a get, done or failed.
    pub fn count(&self, is_done: bool) {
        self.0[usize::from(is_done)].fetch_add(1, Ordering::Relaxed);
    }

    /// The numbers of done and of failed gets since the last call.
    pub fn take(&self) -> (u64, u64) {
        let [failed, done] = self.0.each_ref().map(|gets| gets.swap(0, Ordering::Relaxed));
        (done, failed)
    }
}

impl Shared {
    /// Notes the state of the v2 API at `index`, the entry up to which a new engine batch goes.
    pub fn note_v2(&self, index: Index, state: v2::StoreSnapshot) {
        let mut batches = self.v2_batches.lock();
        batches.rotate_left(1);
        batches[1] = Some((index, state));
    }

    /// The state of the v2 API at `index`. `None` if the engine already holds later entries.
    pub fn v2_at(&self, index: Index) -> Option<v2::StoreSnapshot> {
        let batches = self.v2_batches.lock();
        let found = batches.iter().flatten().find(|(at, _)| *at == index);
        found.map(|(_, state)| state.clone())
    }

    /// The answers of the other members about requests of the v2 API.
    pub fn v2_support(&self) -> V2Support {
        let now = self.published.load();
        let ids = now.members.members().map(|member| MemberId(member.id));
        self.reachable.v2_support(ids.filter(|id| *id != self.member_id))
    }
}
