//! Digests that are equal on all healthy members, whatever their engine, flags and history.
//!
//! Members of different releases compare them, and backups record them. So a change of any digest
//! needs a new path on the peer port, and a new version of the backup format.

use std::collections::BTreeSet;
use std::ops::ControlFlow;

use engine_api::View;
use serde::{Deserialize, Serialize};

use super::{Digests, Part};
use crate::alarm::Alarms;
use crate::apply::StateMachine;
use crate::auth::AuthStore;
use crate::cluster::membership::Membership;
use crate::lease::LeaseTable;
use crate::mvcc::encoding::peek;
use crate::mvcc::{ReadError, Snapshot};

/// Each member raises short TTLs to a minimum that follows from its own election timeout, and
/// stores the result. This is that minimum for the longest election timeout, 50 s.
const TTL_MIN_MAX: i64 = 75;
/// The fixed cost that each row adds to a slice's budget, on top of its bytes.
const ROW_COST: usize = 256;

/// A CRC-32C over length-prefixed fields, so that field boundaries affect the result.
#[derive(Default)]
pub(crate) struct Hasher(pub u32);

impl Hasher {
    pub fn number(&mut self, number: u64) -> &mut Self {
        self.0 = crc32c::crc32c_append(self.0, &number.to_be_bytes());
        self
    }

    pub fn bytes(&mut self, bytes: &[u8]) -> &mut Self {
        self.number(bytes.len() as u64);
        self.0 = crc32c::crc32c_append(self.0, bytes);
        self
    }

    fn set(&mut self, texts: &[String]) {
        let texts: BTreeSet<_> = texts.iter().collect();
        self.number(texts.len() as u64);
        for text in texts {
            self.bytes(text.as_bytes());
        }
    }
}

/// The replicated state other than the MVCC history, at one applied index. It shares memory with
/// the state machine.
pub struct State {
    pub revision: i64,
    pub leases: LeaseTable,
    pub auth: AuthStore,
    pub members: Membership,
    pub alarms: Alarms,
}

impl State {
    pub fn of(machine: &StateMachine) -> Self {
        State {
            revision: machine.store.now().revision(),
            leases: machine.leases.clone(),
            auth: machine.auth.clone(),
            members: machine.members.clone(),
            alarms: machine.alarms.clone(),
        }
    }

    /// The digests of [`Part::OF_STATE`].
    pub fn digests(&self) -> Digests {
        // The auth revision has no effect while authentication is off.
        let auth = if self.auth.enabled() { self.auth.revision() } else { 0 };
        let [mut leases, mut users, mut roles, mut members, mut alarms]: [Hasher; 5] =
            Default::default();
        // Checkpoints are left out, because a restart loses them below cluster version 3.6.
        for (id, lease) in self.leases.iter() {
            leases.number(id.0 as u64).number(lease.ttl.max(TTL_MIN_MAX) as u64);
        }
        // Passwords are left out, because before 3.5 each etcd member hashed them with its own
        // salt, and such hashes persist.
        for name in self.auth.user_names() {
            users.bytes(name.as_bytes()).set(&self.auth.user_roles(&name).unwrap_or_default());
        }
        for name in self.auth.role_names() {
            // etcd leaves permissions with the same key in any order.
            let held = self.auth.role_permissions(&name).unwrap_or_default();
            let held: BTreeSet<_> =
                held.iter().map(|it| (&it.key, &it.range_end, it.perm_type)).collect();
            roles.bytes(name.as_bytes()).number(held.len() as u64);
            for (key, end, kind) in held {
                roles.bytes(key).bytes(end).number(kind as u64);
            }
        }
        // Names, client URLs and removed members are left out, because a restore or an older etcd
        // may leave them stale.
        for member in self.members.members() {
            members.number(member.id).number(member.is_learner.into()).set(&member.peer_urls);
        }
        for alarm in self.alarms.list(None) {
            alarms.number(alarm.member_id).number(alarm.alarm as u64);
        }
        Digests::from([
            (Part::Revision, Hasher::default().number(self.revision as u64).0),
            (Part::Leases, leases.0),
            (Part::Auth, Hasher::default().number(auth).0),
            (Part::Users, users.0),
            (Part::Roles, roles.0),
            (Part::Members, members.0),
            (Part::Alarms, alarms.0),
        ])
    }
}

/// The changes of main revisions `from..=to` that a reader at `floor` or later can see. They depend
/// neither on later writes nor on the progress of a compaction up to `floor`, so no engine view has
/// to stay open between two slices.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Slice {
    pub from: i64,
    pub to: i64,
    pub floor: i64,
}

impl Slice {
    /// Hashes complete transactions until it has read about `budget` bytes. Returns the digest and
    /// the last revision that it covers. No compaction above `floor` may have touched `store` or
    /// `view`.
    pub fn digest(
        self,
        store: &Snapshot,
        view: &dyn View,
        budget: usize,
    ) -> Result<(u32, i64), ReadError> {
        let (mut hasher, mut read, mut main, mut to) = (Hasher::default(), 0, self.from, self.to);
        store.changes(view, self.from, self.to, &mut |revision, tombstone, value| {
            if read >= budget && revision.main > main {
                to = revision.main - 1;
                return ControlFlow::Break(());
            }
            main = revision.main;
            read += value.len() + ROW_COST;
            let is_visible = main > self.floor
                || peek(value)
                    .and_then(|row| store.find(row.key, self.floor))
                    .is_some_and(|found| found.modified == revision);
            if is_visible {
                hasher
                    .number(main as u64)
                    .number(revision.sub as u64)
                    .number(tombstone.into())
                    .bytes(value);
            }
            ControlFlow::Continue(())
        })?;
        Ok((hasher.0, to))
    }
}
