//! The replicated state, as readers see it.

use std::sync::Arc;

use engine_api::Engine;

use crate::actors::value_cache::ValueCache;
use crate::core::alarm::Alarms;
use crate::core::apply::{Effects, StateMachine};
use crate::core::auth::AuthStore;
use crate::core::lease::LeaseTable;
use crate::core::membership::Membership;
use crate::core::mvcc::Snapshot;
use crate::core::types::{Index, Term};
use crate::core::v2;

/// All replicated state after a batch of entries, with the engine that has the older values. A reader loads both
/// together. So they always fit, even while a snapshot of the leader replaces them.
#[derive(Clone)]
pub struct PublishedState {
    pub engine: Arc<dyn Engine>,
    /// Values of `store` that were written or read lately.
    pub value_cache: Arc<ValueCache>,
    pub store: Snapshot,
    pub leases: LeaseTable,
    pub alarms: Arc<Alarms>,
    pub auth: Arc<AuthStore>,
    pub members: Arc<Membership>,
    /// The state of the v2 API, which no engine holds.
    pub v2: Arc<v2::PublishedTree>,
    pub applied: Index,
    /// The term of the last applied entry.
    pub term: Term,
}

impl PublishedState {
    /// The state of `machine` over `engine`. `previous` is the last publication, with the effects of the entries since
    /// then. Parts without a change are shared with it.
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
            v2: v2.unwrap_or_else(|| Arc::new(machine.v2.shown())),
            applied: machine.applied(),
            term: machine.term(),
        }
    }

    /// The number of keys, directories, users and roles of the v2 API.
    pub fn v2_keys(&self) -> usize {
        self.v2.tree().used()
    }
}
