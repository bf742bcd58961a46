//! Publishes the state for readers. Only the applier writes the published state, so other actors
//! send their updates to it as messages.

use std::sync::Arc;

use actix::prelude::*;
use failpoint::failpoint;
use quorate_core::apply::Effects;
use quorate_core::mvcc::hash::CompactionHashes;
use quorate_core::types::Index;

use super::Applier;
use crate::actors::lease::LeaseChanges;
use crate::state::shared::{Divergence, LocalState, PublishedState};

/// Publishes the result of comparing this member's data with its peers' data. `None` clears an
/// earlier divergence.
#[derive(Message)]
#[rtype(result = "()")]
pub struct SetDiverged(pub Option<Divergence>);

/// The compactor's hashes have changed.
#[derive(Message)]
#[rtype(result = "()")]
pub struct SetCompactionHashes(pub CompactionHashes);

/// The WAL has synced its record of the raft snapshot at this index.
#[derive(Message)]
#[rtype(result = "()")]
pub struct SnapshotRecorded(pub Index);

impl Applier {
    /// Sets up what readers will rely on as soon as the next state is published:
    ///
    /// - the token of each login
    /// - each lease grant and revoke, queued in the lease manager's mailbox
    /// - the raised quota that follows a disarmed NOSPACE alarm
    /// - the pending snapshot that follows a lowered cluster version
    pub(super) fn prepare_readers(&mut self, effects: &mut Effects) {
        for change in &effects.tokens {
            self.deps.tokens.changed(change);
        }
        if !effects.leases.is_empty() {
            self.deps.leases.do_send(LeaseChanges(std::mem::take(&mut effects.leases)));
        }
        if effects.alarms {
            self.alarms_changed();
        }
        if effects.cluster_version_lowered {
            self.force_snapshot();
        }
    }

    /// Publishes the state machine, and returns the previous state. `effects` must cover all
    /// entries that were applied since that state.
    pub(super) fn publish(&mut self, effects: &Effects) -> Arc<PublishedState> {
        if effects.etcds {
            self.etcds_changed();
        }
        let shared = &self.deps.shared;
        let previous = shared.published.load_full();
        let engine = previous.engine.clone();
        let mut published = PublishedState::of(&self.machine, engine, Some((&*previous, effects)));
        published.local = self.local.clone();
        failpoint!("beforeWritebackBuf");
        shared.published.store(Arc::new(published));
        failpoint!("afterWritebackBuf");
        previous
    }

    /// Changes the [`LocalState`], and publishes it with the replicated state unchanged.
    pub(super) fn publish_local(&mut self, change: impl FnOnce(&mut LocalState)) {
        change(Arc::make_mut(&mut self.local));
        let mut published = PublishedState::clone(&self.deps.shared.published.load());
        published.local = self.local.clone();
        self.deps.shared.published.store(Arc::new(published));
    }
}

impl Handler<SetDiverged> for Applier {
    type Result = ();

    fn handle(&mut self, SetDiverged(divergence): SetDiverged, _: &mut Self::Context) {
        self.publish_local(|local| local.divergence = divergence);
    }
}

impl Handler<SetCompactionHashes> for Applier {
    type Result = ();

    fn handle(&mut self, SetCompactionHashes(hashes): SetCompactionHashes, _: &mut Self::Context) {
        self.publish_local(|local| local.compaction_hashes = hashes);
    }
}

impl Handler<SnapshotRecorded> for Applier {
    type Result = ();

    fn handle(&mut self, SnapshotRecorded(index): SnapshotRecorded, _: &mut Self::Context) {
        if self.local.downgrade_snapshot.is_some_and(|needed| needed <= index) {
            self.publish_local(|local| local.downgrade_snapshot = None);
        }
    }
}
