//! The state machine: a committed entry goes in; a reply, effects and an engine batch come out.
//!
//! [`StateMachine::apply`] takes the entries in index order, and skips the entries that the engine
//! already holds. A conf change is applied here, and a request in `execute.rs`. Both change the
//! state in memory, and add the changed rows to the next engine batch. The result is an [`Outcome`]
//! for the caller, and [`Effects`] for the other parts of the member.
//!
//! [`StateMachine::cut`] returns the batch, which includes the applied index, so a crash can
//! neither repeat nor lose a change. At the next start, [`StateMachine::restore`] reads the state
//! from the engine.
//!
//! **Invariant**: everything here depends only on the raft log, and not on the clock, the disk's
//! size or the member. There are three exceptions. `has_waiter` decides whether a reply is built at
//! all. [`StateMachine::now`] is the time from which replies of the v2 API compute remaining TTLs.
//! And beside an older etcd, [`EtcdMembers`] decides which checks an entry has to pass.

mod admission;
mod etcd_members;
mod execute;
pub mod membership_recovery;
mod outcome;
mod stored;

use bytes::Bytes;
use engine_api::{Batch, Table};
use quorate_proto::raftpb;

use crate::alarm::Alarms;
use crate::auth::AuthStore;
use crate::cluster::membership::{Membership, MembershipChange, MembershipError, Version};
use crate::command::{CommandError, LoggedCommand};
use crate::etcd_changes::Rule;
use crate::lease::LeaseTable;
use crate::meta::{CONF_STATE, CONSISTENT_INDEX, TERM, conf_state_json};
use crate::mvcc::saved_index::{Encoder, Mark};
use crate::mvcc::{Store, ValueReader};
use crate::space::quota::{self, Quota, Sizes};
use crate::types::{Index, MemberId, Term};
use crate::v2;

pub use etcd_members::{Doubt, EtcdMembers, Peers};
pub use outcome::{ApplyError, Effects, Fatal, Kind, LeaseChange, Outcome, Reply, TokenChange};
pub use stored::{RestoredMachine, StoredState};

/// All replicated state of a member.
pub struct StateMachine {
    pub store: Store,
    pub leases: LeaseTable,
    pub alarms: Alarms,
    pub auth: AuthStore,
    pub members: Membership,
    /// The state of the v2 API, which is not stored in the engine. The caller of `restore` must set
    /// it to the state as of the last applied entry.
    pub v2: v2::Store,
    /// This member's wall-clock time for the entries that are applied next.
    pub now: v2::Timestamp,
    etcds: EtcdMembers,
    applied: Index,
    term: Term,
    /// The changes since the last cut, except changes to the `key` table.
    ops: Batch,
    /// Whether the next batch has anything to record.
    dirty: bool,
    /// The number of live keys that referred to a missing lease when this machine was restored.
    orphans: usize,
    /// The version of this server. The cluster's version must not be higher.
    server: Version,
}

impl StateMachine {
    /// Creates the state machine for an empty engine.
    pub fn new(members: Membership, ttl_min_s: i64, server: Version) -> Self {
        StateMachine {
            store: Store::default(),
            leases: LeaseTable::new(ttl_min_s),
            alarms: Alarms::default(),
            auth: AuthStore::default(),
            members,
            v2: v2::Store::new(),
            now: v2::Timestamp(0),
            etcds: EtcdMembers::default(),
            applied: Index(0),
            term: Term(0),
            ops: Batch::default(),
            dirty: false,
            orphans: 0,
            server,
        }
    }

    /// The last applied entry.
    pub fn applied(&self) -> Index {
        self.applied
    }

    /// The term of the last applied entry.
    pub fn term(&self) -> Term {
        self.term
    }

    /// The older etcds in the cluster.
    pub fn etcds(&self) -> &EtcdMembers {
        &self.etcds
    }

    /// Notes which servers the peers are, before the next entries are applied.
    pub fn hear(&mut self, peers: &Peers, effects: &mut Effects) {
        if !self.etcds.has_heard(peers) {
            self.change_etcds(effects, |etcds, _| etcds.hear(peers));
        }
    }

    /// Changes what is known of the older etcds, and adds that to the next batch.
    pub fn change_etcds(
        &mut self,
        effects: &mut Effects,
        change: impl FnOnce(&mut EtcdMembers, &Self),
    ) {
        let mut changed = self.etcds.clone();
        change(&mut changed, self);
        if changed != self.etcds {
            if !(changed.is_empty() && self.etcds.is_empty()) {
                changed.store(&mut self.ops);
                self.dirty = true;
            }
            (self.etcds, effects.etcds) = (changed, true);
        }
    }

    /// Returns the number of changes since the last cut, and whether the next batch has anything to
    /// record.
    pub fn waiting(&self) -> (usize, bool) {
        (self.store.pending() + self.ops.len(), self.dirty)
    }

    /// Returns all changes since the last cut as an engine batch, and the applied index that the
    /// batch records.
    pub fn cut(&mut self) -> (Batch, Index) {
        // Reserve space for the meta rows below, and for the row that identifies a saved index
        // file.
        let room = self.store.pending() + self.ops.len() + 4;
        let mut batch = Batch { ops: Vec::with_capacity(room) };
        self.store.take_batch(&mut batch);
        // These operations go after the key changes, because a compaction may delete rows that this
        // same batch puts.
        batch.ops.append(&mut self.ops.ops);
        let number = |n: u64| Bytes::copy_from_slice(&n.to_be_bytes());
        if self.applied.0 > 0 {
            batch.put(Table::Meta, CONSISTENT_INDEX, number(self.applied.0));
            batch.put(Table::Meta, TERM, number(self.term.0));
            let conf_state = conf_state_json(&self.members.conf_state());
            batch.put(Table::Meta, CONF_STATE, conf_state);
        }
        self.dirty = false;
        (batch, self.applied)
    }

    /// Returns an encoder that saves the store's index to a file. Adds a `Mark` to `batch`, which
    /// must have just been cut. The mark is an ID that ties the file to this state of the engine.
    /// `before` is the mark of the last complete file.
    ///
    /// Returns `None` if any keys refer to a missing lease. That lease may be granted later, and a
    /// restart would then attach the keys to it, but the file would lack these attachments.
    pub fn save_index(&self, id: u64, before: Option<Mark>, batch: &mut Batch) -> Option<Encoder> {
        if self.orphans > 0 {
            return None;
        }
        let mark = Mark::new(id, self.applied);
        mark.put(before, batch);
        Some(Encoder::new(mark, self.store.now(), &self.leases))
    }

    /// Returns the store and the next batch for background compaction, which drops revisions
    /// without a raft log entry.
    pub fn maintenance(&mut self) -> (&mut Store, &mut Batch) {
        self.dirty = true;
        (&mut self.store, &mut self.ops)
    }

    /// Applies the next entry. Returns `None` if the engine already holds the entry.
    ///
    /// `values` reads the values that the store has handed to the engine, so this reader must be
    /// opened after the last call of [`Store::committed`]. `has_waiter` returns whether a caller on
    /// this member is waiting for a given request ID. The engine's `sizes` are checked against
    /// `quota` only for such requests.
    ///
    /// # Errors
    /// Every error is fatal: the member must stop.
    pub fn apply(
        &mut self,
        values: &ValueReader<'_>,
        entry: &raftpb::Entry,
        has_waiter: impl Fn(u64) -> bool,
        quota: Quota,
        sizes: impl Fn() -> Sizes,
        effects: &mut Effects,
    ) -> Result<Option<Outcome>, Fatal> {
        let index = Index(entry.index);
        if index <= self.applied {
            return Ok(None);
        }
        if index.0 != self.applied.0 + 1 {
            return Err(Fatal::Gap { index, applied: self.applied });
        }
        let outcome = if entry.r#type == raftpb::EntryType::EntryNormal as i32 {
            if entry.data.is_empty() {
                Outcome { id: 0, result: Ok(Reply::Done), over_quota: None, kind: Kind::Empty }
            } else {
                let logged = LoggedCommand::decode(entry.data.clone())
                    .map_err(|source| Fatal::Entry { index, source })?;
                let id = logged.id;
                let has_waiter = has_waiter(id);
                let kind = Kind::Command(logged.command.name());
                let cost = if has_waiter { quota::cost(&logged.command) } else { 0 };
                let result = self.admit(values, index, logged, has_waiter, effects)?;
                let over_quota =
                    (cost > 0 && result.is_ok()).then(|| quota.exceeded(sizes(), cost)).flatten();
                Outcome { id, result, over_quota, kind }
            }
        } else {
            self.conf_change(index, entry, effects)?
        };
        self.applied = index;
        self.term = Term(entry.term);
        self.dirty = true;
        Ok(Some(outcome))
    }

    fn conf_change(
        &mut self,
        index: Index,
        entry: &raftpb::Entry,
        effects: &mut Effects,
    ) -> Result<Outcome, Fatal> {
        if entry.r#type != raftpb::EntryType::EntryConfChange as i32 {
            return Err(Fatal::JointChange(index));
        }
        let change: raftpb::ConfChange = prost::Message::decode(entry.data.clone())
            .map_err(|error| Fatal::Entry { index, source: CommandError::Malformed(error) })?;
        let id = change.id;
        let own_max = self.members.learners_max;
        if self.etcds.releases(&self.members).any(|(_, it)| !Rule::SeveralLearners.is_in(it)) {
            self.members.learners_max = 1;
        }
        let done = self.members.apply(&change);
        self.members.learners_max = own_max;
        effects.followed_etcd |=
            matches!(done, Err(MembershipError::TooManyLearners(n)) if n < own_max);
        // The v2 store does not enforce the learner limit, so it must not see a change refused for
        // that reason.
        if !matches!(done, Err(MembershipError::TooManyLearners(_))) {
            self.v2.follow_change(&change);
            effects.v2 = true;
        }
        Ok(match done {
            Ok(done) => {
                effects.members = true;
                match done {
                    MembershipChange::Stored(member) => self.store_member(member),
                    MembershipChange::Removed(member) => {
                        self.ops.delete(Table::Members, member.to_string());
                        self.ops.put(Table::MembersRemoved, member.to_string(), "removed");
                    }
                }
                let kind = Kind::ConfChange(Some(change));
                Outcome { id, result: Ok(Reply::Done), over_quota: None, kind }
            }
            Err(error) => {
                let kind = Kind::ConfChange(None);
                Outcome { id, result: Err(error.into()), over_quota: None, kind }
            }
        })
    }

    fn store_member(&mut self, id: MemberId) {
        let member = self.members.get(id).expect("the member was just changed");
        let json = serde_json::to_vec(member).expect("a member is always JSON");
        self.ops.put(Table::Members, id.to_string(), json);
    }
}
