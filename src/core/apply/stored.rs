//! Reads the state of a member from its engine.

use std::ops::{Bound, ControlFlow};

use engine_api::{EngineError, Table, View};

use super::{Effects, EtcdMembers, StateMachine};
use crate::auth::{self, AuthStore};
use crate::cluster::cluster_version::CLUSTER_VERSION;
use crate::cluster::downgrade::{self, DOWNGRADE};
use crate::cluster::membership::{MemberRecord, Membership, Version};
use crate::meta::{CONSISTENT_INDEX, ETCD_MEMBERS, TERM};
use crate::mvcc::{self, Store};
use crate::types::{Index, MemberId, Term};

/// An engine's applied index and term, and the membership as of that entry.
pub struct StoredState {
    pub applied: Index,
    /// The term of the last applied entry; 0 in a file of a release before 3.5.
    pub term: Term,
    pub members: Membership,
}

impl StoredState {
    /// Reads the applied index, term and members from `view`. `blank` is a membership without
    /// members.
    ///
    /// # Errors
    /// `Corrupt`, which names table and key.
    pub fn read(view: &dyn View, blank: Membership) -> Result<Self, EngineError> {
        let mut members = blank;
        let mut stored: Vec<MemberRecord> = Vec::new();
        each(view, Table::Members, |_, value| {
            stored.push(serde_json::from_slice(value).map_err(|error| error.to_string())?);
            Ok(())
        })?;
        let mut removed = Vec::new();
        each(view, Table::MembersRemoved, |key, _| {
            let text = std::str::from_utf8(key).map_err(|error| error.to_string())?;
            let id = u64::from_str_radix(text, 16).map_err(|error| error.to_string())?;
            removed.push(MemberId(id));
            Ok(())
        })?;
        members.restore(stored, removed);
        if let Some(text) = view.get(Table::Cluster, CLUSTER_VERSION)? {
            let version = std::str::from_utf8(&text).ok().and_then(Version::parse);
            if version.is_none() {
                return Err(corrupt(Table::Cluster, CLUSTER_VERSION, "not a version"));
            }
            members.cluster_version = version;
        }
        if let Some(row) = view.get(Table::Cluster, DOWNGRADE)? {
            members.downgrade = downgrade::from_record(&row)
                .map_err(|what| corrupt(Table::Cluster, DOWNGRADE, what))?;
        }
        let applied = Index(counter(view, Table::Meta, CONSISTENT_INDEX)?);
        let term = Term(counter(view, Table::Meta, TERM)?);
        Ok(StoredState { applied, term, members })
    }
}

/// The result of [`StateMachine::restore`].
pub struct RestoredMachine {
    pub machine: StateMachine,
    /// A compaction that has to be resumed.
    pub unfinished: Option<i64>,
    /// The number of live keys that refer to a missing lease. Quorate leaves no such keys, but a
    /// file written by another server may hold some. As in etcd, they stay without a lease.
    pub orphans: usize,
}

impl StateMachine {
    /// Reads all state that an engine holds. Only [`StateMachine::v2`] is not in the engine.
    ///
    /// # Errors
    /// `Corrupt`, which names table and key.
    pub fn restore(
        view: &dyn View,
        members: Membership,
        ttl_min_s: i64,
        server: Version,
    ) -> Result<RestoredMachine, EngineError> {
        StateMachine::with_store(view, Store::restore(view)?, members, ttl_min_s, server)
    }

    /// Like [`StateMachine::restore`], but takes a store that has already been read from `view`.
    pub fn with_store(
        view: &dyn View,
        restored: mvcc::restore::RestoredStore,
        members: Membership,
        ttl_min_s: i64,
        server: Version,
    ) -> Result<RestoredMachine, EngineError> {
        let StoredState { applied, term, members } = StoredState::read(view, members)?;
        let mut machine = StateMachine::new(members, ttl_min_s, server);
        machine.applied = applied;
        machine.term = term;
        each(view, Table::Lease, |key, value| {
            machine.leases.restore(key, value).map(|_| ()).map_err(|error| error.to_string())
        })?;
        each(view, Table::Alarm, |key, _| {
            machine.alarms.restore(key).map_err(|error| error.to_string())
        })?;
        machine.auth = restore_auth(view)?;
        if let Some(row) = view.get(Table::Meta, ETCD_MEMBERS)? {
            let etcds = EtcdMembers::restore(&row);
            machine.etcds = etcds.map_err(|error| corrupt(Table::Meta, ETCD_MEMBERS, error))?;
        }
        machine.store = restored.store;
        for (key, lease) in restored.attached {
            let attached = machine.leases.attach(&key, lease);
            machine.orphans += usize::from(attached.is_err());
        }
        let orphans = machine.orphans;
        Ok(RestoredMachine { machine, unfinished: restored.unfinished, orphans })
    }

    /// Restores a replacement for this machine from `view`, keeping this member's identity and
    /// settings.
    pub fn replaced_by(&self, view: &dyn View) -> Result<RestoredMachine, EngineError> {
        self.replaced_with(view, None)
    }

    /// Like [`StateMachine::replaced_by`], but uses `store` if that of `view` is known already.
    pub fn replaced_with(
        &self,
        view: &dyn View,
        store: Option<mvcc::restore::RestoredStore>,
    ) -> Result<RestoredMachine, EngineError> {
        let store = store.map_or_else(|| Store::restore(view), Ok)?;
        let Membership { cluster_id, local, learners_max, .. } = self.members;
        let blank = Membership::new(cluster_id, local, learners_max);
        let mut restored =
            Self::with_store(view, store, blank, self.leases.ttl_min(), self.server)?;
        restored.machine.change_etcds(&mut Effects::default(), |etcds, _| {
            etcds.clone_from(&self.etcds);
            etcds.state_replaced();
        });
        Ok(restored)
    }
}

/// Reads users and roles.
fn restore_auth(view: &dyn View) -> Result<AuthStore, EngineError> {
    let mut store = AuthStore::default();
    let enabled = match view.get(Table::Auth, auth::ENABLED)?.as_deref() {
        None | Some([0]) => false,
        Some([1]) => true,
        Some(_) => return Err(corrupt(Table::Auth, auth::ENABLED, "neither 0 nor 1")),
    };
    each(view, Table::AuthUsers, |_, value| store.restore_user(value))?;
    each(view, Table::AuthRoles, |_, value| store.restore_role(value))?;
    store.restore_state(enabled, counter(view, Table::Auth, auth::REVISION)?);
    Ok(store)
}

/// Reads the number at `key`, which must have 8 bytes. A missing number is 0.
fn counter(view: &dyn View, table: Table, key: &[u8]) -> Result<u64, EngineError> {
    match view.get(table, key)? {
        None => Ok(0),
        Some(value) => match <[u8; 8]>::try_from(&value[..]) {
            Ok(bytes) => Ok(u64::from_be_bytes(bytes)),
            Err(_) => Err(corrupt(table, key, "not 8 bytes")),
        },
    }
}

fn corrupt(table: Table, key: &[u8], what: impl ToString) -> EngineError {
    EngineError::Corrupt {
        at: format!("table {table}, key {}", key.escape_ascii()),
        what: what.to_string(),
    }
}

/// Calls `add` with every row of a table. If `add` fails, the error names the row's key.
fn each(
    view: &dyn View,
    table: Table,
    mut add: impl FnMut(&[u8], &[u8]) -> Result<(), String>,
) -> Result<(), EngineError> {
    let mut bad = None;
    view.scan(
        table,
        Bound::Unbounded,
        Bound::Unbounded,
        &mut |key, value| match add(key, value) {
            Ok(()) => ControlFlow::Continue(()),
            Err(what) => {
                bad = Some(corrupt(table, key, what));
                ControlFlow::Break(())
            }
        },
    )?;
    bad.map_or(Ok(()), Err)
}
