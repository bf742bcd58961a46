//! The replicated state, as readers see it.

use std::sync::Arc;

use engine_api::Engine;
use quorate_core::alarm::Alarms;
use quorate_core::apply::{Effects, EtcdMembers, StateMachine};
use quorate_core::auth::AuthStore;
use quorate_core::cluster::membership::Membership;
use quorate_core::lease::LeaseTable;
use quorate_core::mvcc::Snapshot;
use quorate_core::mvcc::hash::CompactionHashes;
use quorate_core::types::{Index, Term};
use quorate_core::v2;
use tokio::sync::mpsc;

use crate::state::value_cache::ValueCache;

/// An immutable snapshot of all replicated state, with the engine that holds its values. Readers
/// load both atomically, so they match even while a leader's snapshot replaces the engine.
#[derive(Clone)]
pub struct PublishedState {
    pub engine: Arc<dyn Engine>,
    /// Recently written or read values of `store`.
    pub value_cache: Arc<ValueCache>,
    pub store: Snapshot,
    pub leases: LeaseTable,
    pub alarms: Arc<Alarms>,
    pub auth: Arc<AuthStore>,
    pub members: Arc<Membership>,
    pub etcds: Arc<EtcdMembers>,
    /// The state of the v2 API, which no engine holds.
    pub v2: Arc<v2::PublishedTree>,
    pub applied: Index,
    /// The term of the last applied entry.
    pub term: Term,
    pub local: Arc<LocalState>,
}

impl PublishedState {
    /// Whether a client has left anything in the store: a revision, a lease, a user or a role.
    pub fn has_client_data(&self) -> bool {
        self.store.revision() > 1
            || !self.leases.is_empty()
            || self.auth.revision() > 1
            || self.v2.is_used()
    }
}

/// What is known about this member's copy of the state. It is not replicated.
#[derive(Clone, Default)]
pub struct LocalState {
    /// Set if this member's data differs from the majority's, although its checksums are valid.
    pub divergence: Option<Divergence>,
    /// The hashes of recent compactions, for `HashKV` and the corruption check.
    pub compaction_hashes: CompactionHashes,
    /// The index of the entry that lowered the cluster version. Cleared once a raft snapshot
    /// contains that entry.
    pub downgrade_snapshot: Option<Index>,
    /// The v2 tree as of the last two engine batches. The engine is always at one of them, so a
    /// snapshot export finds the tree that matches its engine view.
    pub(super) v2_batches: [Option<(Index, v2::StoreSnapshot)>; 2],
}

impl LocalState {
    /// Records the v2 tree at `index`, the last entry of the batch that is committed next.
    pub fn push_v2(&mut self, index: Index, tree: v2::StoreSnapshot) {
        self.v2_batches.rotate_left(1);
        self.v2_batches[1] = Some((index, tree));
    }
}

/// Marks a member whose data has diverged, and which therefore must not send snapshots.
#[derive(Clone)]
pub struct Divergence {
    /// Notifies `peer/compare` that a snapshot was refused, so that it transfers the leadership.
    pub snapshot_refused: mpsc::Sender<()>,
}

impl PublishedState {
    /// Captures the state of `machine`. `previous` is the last published state, with the effects of
    /// the entries since then; unchanged parts are shared with it.
    pub fn of(
        machine: &StateMachine,
        engine: Arc<dyn Engine>,
        previous: Option<(&PublishedState, &Effects)>,
    ) -> Self {
        let kept = |changed: fn(&Effects) -> bool| {
            previous.and_then(|(previous, effects)| (!changed(effects)).then_some(previous))
        };
        let alarms = kept(|effects| effects.alarms).map(|previous| previous.alarms.clone());
        let auth = kept(|effects| effects.auth).map(|previous| previous.auth.clone());
        let v2 = kept(|effects| effects.v2).map(|previous| previous.v2.clone());
        let etcds = kept(|effects| effects.etcds).map(|previous| previous.etcds.clone());
        let members =
            kept(|effects| effects.members || effects.cluster_version || effects.downgrade)
                .map(|previous| previous.members.clone());
        PublishedState {
            engine,
            value_cache: previous
                .map(|(previous, _)| previous.value_cache.clone())
                .unwrap_or_default(),
            store: machine.store.now().clone(),
            leases: machine.leases.clone(),
            alarms: alarms.unwrap_or_else(|| Arc::new(machine.alarms.clone())),
            auth: auth.unwrap_or_else(|| Arc::new(machine.auth.clone())),
            members: members.unwrap_or_else(|| Arc::new(machine.members.clone())),
            etcds: etcds.unwrap_or_else(|| Arc::new(machine.etcds().clone())),
            v2: v2.unwrap_or_else(|| Arc::new(machine.v2.shown())),
            applied: machine.applied(),
            term: machine.term(),
            local: previous.map(|(previous, _)| previous.local.clone()).unwrap_or_default(),
        }
    }

    /// Whether this member may differ from an etcd, and therefore serves no keys.
    pub fn is_in_doubt(&self) -> bool {
        self.etcds.doubt().is_some()
    }

    /// Whether this member's data must not be copied, because it may differ from that of its peers.
    pub fn is_diverged(&self) -> bool {
        self.local.divergence.is_some() || self.is_in_doubt()
    }

    /// The number of keys, directories, users and roles of the v2 API.
    pub fn v2_keys(&self) -> usize {
        self.v2.tree().used()
    }
}
