//! Queries of the v2 API's state.

use quorate_core::types::{Index, MemberId};
use quorate_core::v2;

use super::Shared;
use crate::state::liveness::V2Support;

impl Shared {
    /// Returns the v2 tree at `index`, if that is the index of one of the last two engine batches.
    pub fn v2_at(&self, index: Index) -> Option<v2::StoreSnapshot> {
        let now = self.published.load();
        let found = now.local.v2_batches.iter().flatten().find(|(at, _)| *at == index);
        found.map(|(_, state)| state.clone())
    }

    /// Returns what the peers have reported about their support for v2 requests.
    pub fn v2_support(&self) -> V2Support {
        let now = self.published.load();
        let ids = now.members.members().map(|member| MemberId(member.id));
        self.reachable.v2_support(ids.filter(|id| *id != self.member_id))
    }
}
