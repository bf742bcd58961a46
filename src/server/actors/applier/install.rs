//! Installs a snapshot from the leader.

use std::sync::Arc;
use std::time::Duration;

use engine_api::EngineExt;
use failpoint::failpoint;
use quorate_core::policy::durability::DurabilityPolicy;
use quorate_core::types::Index;
use quorate_core::v2::Store;
use quorate_proto::raftpb;
use quorate_storage::install::{self, InstallError};

use super::Applier;
use crate::actors::compactor::StoreReplaced;
use crate::actors::lease::LeasesReplaced;
use crate::actors::peer_messages::Members;
use crate::actors::snapshotter::Installed;
use crate::actors::watch::Events;
use crate::state::shared::PublishedState;

/// How often to retry cancelling a defragmentation of the old engine, until it has stopped.
const RECLAIM_ENDS: Duration = Duration::from_millis(10);

impl Applier {
    /// Replaces the engine, store, leases, alarms, users and members with those of `snapshot`.
    /// Running reads keep the old state until they finish.
    ///
    /// Callers whose entry is covered by the snapshot get no reply, because its result is unknown.
    pub(super) fn install(&mut self, snapshot: &raftpb::Snapshot) -> Result<(), InstallError> {
        let metadata = snapshot.metadata.clone().unwrap_or_default();
        self.applier_metrics.installing(&metadata, self.machine.applied(), self.snapshots.last());
        let shared = self.deps.shared.clone();
        // Cancel any defragmentation, because it uses the file names that the new engine is about
        // to take. Nothing is lost, since the old engine is discarded anyway.
        let reclaiming = loop {
            if let Some(alone) = shared.reclaiming.try_lock_for(RECLAIM_ENDS) {
                break alone;
            }
            shared.published.load().engine.cancel_reclaim();
        };
        // Parse the v2 store before replacing the engine, in case the snapshot is corrupt.
        let mut v2 = Store::of_snapshot(snapshot)?;
        failpoint!("applyBeforeOpenSnapshot");
        let install::Installed { engine, store } = self.deps.installer.install(snapshot)?;
        tracing::info!("applySnapshot: opened snapshot backend");
        failpoint!("applyAfterOpenSnapshot");
        let mut restored = self.machine.replaced_with(&*engine.view()?, store)?;
        v2.correct_members(&restored.machine.members);
        restored.machine.v2 = v2;
        self.v2.end();
        let before = self.machine.store.now().compact_revision();
        // Recheck the auth tokens: the entries that the snapshot skips may have deleted a user, or
        // changed a password.
        let (old, new) = (&self.machine.auth, &restored.machine.auth);
        if old.revision() != new.revision() {
            self.deps.tokens.replaced(&|user| old.tokens_last(user, new));
        }
        self.machine = restored.machine;
        let now = self.machine.store.now();
        let (revision, compacted) = (now.revision(), now.compact_revision());
        self.applier_metrics.store(now, 0);
        self.applier_metrics.compacted(compacted);
        self.compaction = None;
        self.batches.deletes = 0;
        self.batches.wants_durable |= !self.machine.etcds().is_empty();
        self.batches.last_cut = self.machine.applied();
        self.compaction_floor = restored.unfinished.unwrap_or(compacted + 1);
        self.snapshots.installed(self.machine.applied());
        self.saving.replaced();
        if let Some(backup) = &self.deps.backup {
            backup.replaced(&self.machine, shared.unix_ms());
        }
        self.batches.durability = DurabilityPolicy::new(shared.now());
        shared.measure_at(&*engine, self.machine.applied());
        Arc::make_mut(&mut self.local).push_v2(self.machine.applied(), self.machine.v2.freeze());
        // Sent before publishing, like `LeaseChanges` in `prepare_readers`.
        self.deps.leases_replaced.do_send(LeasesReplaced(self.machine.leases.clone()));
        let mut published = PublishedState::of(&self.machine, engine, None);
        published.local = self.local.clone();
        published.value_cache.set_budget(shared.scheduler.plan().value_cache);
        shared.pins.lose_below(compacted);
        shared.published.store(Arc::new(published));
        drop(reclaiming);
        // Send no events: the watch hub reads the skipped changes from the new store.
        self.deps.watch.do_send(Events {
            revision,
            events: None,
            compacted: (compacted > before).then(|| (compacted, shared.pins.pin())),
            bytes: 0,
        });
        let unfinished = restored.unfinished;
        self.deps.store_replaced.do_send(StoreReplaced { compacted, unfinished });
        self.deps.installed.do_send(Installed(Index(metadata.index)));
        self.deps.peers.do_send(Members(shared.published.load().members.clone()));
        self.alarms_changed();
        self.applier_metrics.auth(self.machine.auth.revision());
        self.applier_metrics.cluster_version(self.machine.members.cluster_version);
        self.applier_metrics.installed(&metadata, self.machine.applied(), self.snapshots.last());
        Ok(())
    }
}
