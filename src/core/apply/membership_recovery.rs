//! Rebuilds the membership from the snapshot and the raft log, and finds where an engine differs
//! from it.
//!
//! The voters are stored in two places: in the engine's tables, and in the raft log (the snapshot's
//! configuration plus the conf changes after it). Raft and the other members rely on the raft log,
//! so the tables are checked against the log at each start.
//!
//! Older etcd releases leave wrong tables. 3.5.1 to 3.5.19 still list a promoted member as a
//! learner, and 3.5 keeps client URLs only in its v2 store. A database restored by etcdctl 3.4
//! lists the members of the cluster that it was saved from.
//!
//! Treating a voter as a non-voter because of such tables can lose acknowledged writes.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use engine_api::{Batch, Table};
use quorate_proto::raftpb;

use crate::apply::StoredState;
use crate::cluster::membership::{MemberRecord, Membership};
use crate::command::{Command, LoggedCommand};
use crate::meta::TERM;
use crate::raft::confchange::{self, ConfChangeError};
use crate::snap::V2Membership;
use crate::types::{Index, MemberId};

/// Why an engine's membership cannot be repaired from the snapshot and the raft log.
#[derive(thiserror::Error, Clone, PartialEq, Eq, Debug)]
pub enum FromLogError {
    #[error("log entry {index}: {source}")]
    BadChange {
        index: Index,
        #[source]
        source: ConfChangeError,
    },
    #[error(
        "by the snapshot at entry {index} the cluster has member {id}, but neither the snapshot's file nor the \
         engine says where that is"
    )]
    Unknown { index: Index, id: MemberId },
    #[error(
        "at entry {index} the engine has {engine}, but snapshot and WAL give {log}, and nothing explains the difference"
    )]
    Unexplained { index: Index, engine: Votes, log: Votes },
}

/// The IDs of voters and learners, formatted for messages.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Votes {
    voters: Box<[u64]>,
    learners: Box<[u64]>,
}

impl Votes {
    /// The sorted IDs of `members`.
    pub fn of(members: &Membership) -> Self {
        let raftpb::ConfState { voters, learners, .. } = members.conf_state();
        Votes { voters: voters.into(), learners: learners.into() }
    }
}

impl fmt::Display for Votes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Votes { voters, learners } = self;
        write!(f, "voters {voters:x?} and learners {learners:x?}")
    }
}

/// The changes that an engine needs.
#[derive(Default, Debug)]
pub struct MembershipRepair {
    /// The batch to commit; empty if the engine is correct.
    pub batch: Batch,
    /// The membership after `batch`, if it differs from the engine's.
    pub members: Option<Membership>,
}

/// Compares the members in an engine with the raft log, and returns the changes that the engine
/// needs. The raft log's members come from `snapshot` and the `entries` after it, up to the
/// engine's applied index. `snapshot` is where the raft log starts; it has no metadata if the log
/// starts at the first entry. `keeps_members` is true if the tables were written by a release that
/// reads its members from them (3.6 or later).
///
/// Adds the term of the applied entry too, which releases before 3.5 do not store.
pub fn repair(
    stored: &StoredState,
    keeps_members: bool,
    snapshot: &raftpb::Snapshot,
    entries: &[raftpb::Entry],
) -> Result<MembershipRepair, FromLogError> {
    let applied = stored.applied;
    let done = &entries[..entries.partition_point(|entry| entry.index <= applied.0)];
    let begin = snapshot.metadata.clone().unwrap_or_default();
    let term = done.last().map_or(begin.term, |entry| entry.term);
    // A restore by etcdctl 3.4 writes a new log that only adds the founding members. It leaves the
    // term, storage version and members of the source cluster in the database.
    let founders = begin.conf_state.as_ref().map_or(0, |state| state.voters.len() as u64);
    let restored = founders > 0 && (begin.term, begin.index, applied.0) == (1, founders, founders);
    let mut membership_repair = MembershipRepair::default();
    if stored.term.0 == 0 || restored && stored.term.0 != term {
        membership_repair.batch.put(Table::Meta, TERM, term.to_be_bytes().to_vec());
    }
    let Some(mut members) = members_after(&stored.members, snapshot, done)? else {
        return Ok(membership_repair);
    };
    let is_whole = done.last().map_or(begin.index, |entry| entry.index) == applied.0;
    settle_attributes(&mut members, &stored.members, done, is_whole && !keeps_members);
    // Stale client URLs would make the other founding members conclude that they have already run
    // in this cluster.
    let is_stale = |member: &&MemberRecord| restored && !member.client_urls.is_empty();
    let stale: Vec<MemberRecord> = members.members().filter(is_stale).cloned().collect();
    for member in &stale {
        members.set_attributes(MemberId(member.id), &member.name, &[]);
    }
    if stale.is_empty() && agree(&stored.members, &members) {
        let urls = stored.members.members().map(|member| &member.client_urls);
        if !urls.eq(members.members().map(|member| &member.client_urls)) {
            replace(&stored.members, &members, &mut membership_repair.batch);
        }
        return Ok(membership_repair);
    }
    let ids = |members: &Membership| members.members().map(|member| member.id).collect::<Vec<_>>();
    let same_ids = ids(&stored.members) == ids(&members);
    // A database that belongs to another raft log has a different term at the applied index.
    let same_log = stored.term.0 == 0 || stored.term.0 == term;
    if !restored && (!same_log || keeps_members && !same_ids) {
        let (engine, log) = (Votes::of(&stored.members), Votes::of(&members));
        return Err(FromLogError::Unexplained { index: applied, engine, log });
    }
    replace(&stored.members, &members, &mut membership_repair.batch);
    membership_repair.members = Some(members);
    Ok(membership_repair)
}

/// Whether an engine has the members of the raft log. Names and client URLs are not compared,
/// because the raft log does not decide them.
fn agree(stored: &Membership, made: &Membership) -> bool {
    fn of_raft(member: &MemberRecord) -> (u64, bool, &[String]) {
        (member.id, member.is_learner, &member.peer_urls)
    }
    stored.members().map(of_raft).eq(made.members().map(of_raft))
        && stored.removed().eq(made.removed())
}

/// Returns the membership after `done`, the applied entries that follow `snapshot`, or `None` if
/// the membership at the snapshot is unknown.
fn members_after(
    stored: &Membership,
    snapshot: &raftpb::Snapshot,
    done: &[raftpb::Entry],
) -> Result<Option<Membership>, FromLogError> {
    let begin = snapshot.metadata.clone().unwrap_or_default();
    let v2_membership = V2Membership::from_v2_store(&snapshot.data).ok();
    // Raft's configuration decides who votes. The member records in the snapshot's v2 store supply
    // the URLs.
    let learners: BTreeMap<u64, bool> = match (&begin.conf_state, &v2_membership) {
        (Some(conf_state), _) => {
            let voters = conf_state.voters.iter().map(|id| (*id, false));
            voters.chain(conf_state.learners.iter().map(|id| (*id, true))).collect()
        }
        (None, Some(v2_membership)) => {
            v2_membership.members.iter().map(|m| (m.id, m.is_learner)).collect()
        }
        (None, None) if begin.index == 0 => BTreeMap::new(),
        (None, None) => return Ok(None),
    };
    let gone: BTreeSet<MemberId> = match &v2_membership {
        Some(v2_membership) => v2_membership.removed.iter().copied().map(MemberId).collect(),
        None if begin.index == 0 => BTreeSet::new(),
        None => stored.removed().filter(|id| !learners.contains_key(&id.0)).collect(),
    };
    let mut v2_records: BTreeMap<u64, MemberRecord> = v2_membership
        .into_iter()
        .flat_map(|it| it.members)
        .map(|member| (member.id, member.into()))
        .collect();
    let mut unknown = BTreeSet::new();
    let first: Vec<MemberRecord> = learners
        .into_iter()
        .map(|(id, is_learner)| {
            let known = v2_records.remove(&id).or_else(|| stored.get(MemberId(id)).cloned());
            let member = known.unwrap_or_else(|| {
                unknown.insert(MemberId(id));
                MemberRecord { id, ..MemberRecord::default() }
            });
            MemberRecord { is_learner, ..member }
        })
        .collect();
    let mut members = Membership::new(stored.cluster_id, stored.local, usize::MAX);
    members.cluster_version = stored.cluster_version;
    members.downgrade = stored.downgrade;
    members.restore(first, gone);

    for entry in done {
        if entry.r#type != raftpb::EntryType::EntryConfChange as i32 {
            continue;
        }
        let bad = |source| FromLogError::BadChange { index: Index(entry.index), source };
        let change = confchange::decode(&entry.data).map_err(bad)?;
        let id = MemberId(change.node_id);
        // The learner limit in force at the time is unknown, so the engine's tables decide whether
        // this learner was accepted.
        let learner = change.r#type == raftpb::ConfChangeType::AddLearnerNode as i32;
        if learner && stored.get(id).is_none() && stored.removed().all(|gone| gone != id) {
            continue;
        }
        // A change that was refused originally is refused again here, so the error is ignored.
        let _ = members.apply(&change);
    }
    if let Some(id) = unknown.into_iter().find(|id| members.get(*id).is_some()) {
        return Err(FromLogError::Unknown { index: Index(begin.index), id });
    }

    // Keep the removals that predate the snapshot but are missing from its file.
    let older = stored.removed().filter(|id| members.get(*id).is_none());
    let gone: BTreeSet<MemberId> = members.removed().chain(older).collect();
    let all: Vec<MemberRecord> = members.members().cloned().collect();
    members.restore(all, gone);
    members.learners_max = stored.learners_max;
    Ok(Some(members))
}

/// Updates `members`, which start with the snapshot's names and client URLs, to the most recently
/// published ones. The engine's values win over the log's, unless they are empty or `prefers_log`
/// is set.
fn settle_attributes(
    members: &mut Membership,
    stored: &Membership,
    done: &[raftpb::Entry],
    prefers_log: bool,
) {
    if prefers_log || stored.members().any(|member| member.client_urls.is_empty()) {
        let requests = done.iter().filter(|it| it.r#type == raftpb::EntryType::EntryNormal as i32);
        for logged in requests.filter_map(|entry| LoggedCommand::decode(entry.data.clone()).ok()) {
            if let Command::ClusterMemberAttrSet(set) = logged.command {
                let published = set.member_attributes.unwrap_or_default();
                members.set_attributes(
                    MemberId(set.member_id),
                    &published.name,
                    &published.client_urls,
                );
            }
        }
    }
    for member in stored.members().filter(|member| !member.name.is_empty()) {
        let id = MemberId(member.id);
        let is_logged = members.get(id).is_some_and(|it| !it.client_urls.is_empty());
        if !(is_logged && (prefers_log || member.client_urls.is_empty())) {
            members.set_attributes(id, &member.name, &member.client_urls);
        }
    }
}

/// Replaces the records of `stored` with those of `members`.
fn replace(stored: &Membership, members: &Membership, batch: &mut Batch) {
    for member in stored.members() {
        batch.delete(Table::Members, MemberId(member.id).to_string());
    }
    for id in stored.removed() {
        batch.delete(Table::MembersRemoved, id.to_string());
    }
    for member in members.members() {
        let json = serde_json::to_vec(member).expect("a member is always JSON");
        batch.put(Table::Members, MemberId(member.id).to_string(), json);
    }
    for id in members.removed() {
        batch.put(Table::MembersRemoved, id.to_string(), "removed");
    }
}

#[cfg(test)]
mod tests {
    use quorate_proto::membershippb;
    use raftpb::ConfChangeType as Type;

    use super::*;
    use crate::cluster::membership::ChangeContext;
    use crate::snap::V2Member;
    use crate::types::{ClusterId, Term};

    fn member(id: u64, is_learner: bool, name: &str) -> MemberRecord {
        let peer_urls = vec![format!("http://h:{id}")];
        MemberRecord { id, peer_urls, is_learner, name: name.to_owned(), ..MemberRecord::default() }
    }

    fn stored(applied: u64, term: u64, members: &[MemberRecord], removed: &[u64]) -> StoredState {
        let mut membership = Membership::new(ClusterId(1), MemberId(1), 1);
        membership.restore(members.to_vec(), removed.iter().copied().map(MemberId));
        StoredState { applied: Index(applied), term: Term(term), members: membership }
    }

    fn change(term: u64, index: u64, kind: Type, id: u64, is_promote: bool) -> raftpb::Entry {
        let context = ChangeContext { member: member(id, false, ""), is_promote };
        let context = serde_json::to_vec(&context).unwrap().into();
        let change = raftpb::ConfChange { id: 0, r#type: kind as i32, node_id: id, context };
        let r#type = raftpb::EntryType::EntryConfChange as i32;
        raftpb::Entry { r#type, term, index, data: confchange::encode(&change) }
    }

    /// A log that adds two founding members, promotes a learner and removes a founder. No test
    /// applies the last entry.
    fn entries() -> Vec<raftpb::Entry> {
        vec![
            change(1, 1, Type::AddNode, 1, false),
            change(1, 2, Type::AddNode, 2, false),
            raftpb::Entry { r#type: 0, term: 2, index: 3, data: "".into() },
            change(2, 4, Type::AddLearnerNode, 3, false),
            change(3, 5, Type::AddNode, 3, true),
            change(3, 6, Type::RemoveNode, 2, false),
            change(4, 7, Type::RemoveNode, 1, false),
        ]
    }

    /// A snapshot at entry 4 of term 2 with these voters and learners. `v2_members` lists the
    /// members in its v2 store.
    fn snapshot(voters: &[u64], learners: &[u64], v2_members: &[MemberRecord]) -> raftpb::Snapshot {
        let members = v2_members.iter().cloned().map(|member| V2Member {
            id: member.id,
            peer_urls: member.peer_urls,
            is_learner: member.is_learner,
            name: member.name,
            client_urls: member.client_urls,
        });
        let v2_membership =
            V2Membership { members: members.collect(), removed: vec![9], cluster_version: None };
        let (voters, learners) = (voters.to_vec(), learners.to_vec());
        let conf_state = raftpb::ConfState { voters, learners, ..Default::default() };
        let metadata = raftpb::SnapshotMetadata { index: 4, term: 2, conf_state: Some(conf_state) };
        raftpb::Snapshot { data: v2_membership.to_v2_store().into(), metadata: Some(metadata) }
    }

    /// Returns the members and removed members after the repair, and checks that the batch writes
    /// them.
    fn repaired(membership_repair: &MembershipRepair) -> (Vec<MemberRecord>, Vec<u64>) {
        let members = membership_repair.members.as_ref().expect("the engine had others");
        let mut batch = Batch::default();
        replace(members, members, &mut batch);
        let written = |op: &engine_api::Op| membership_repair.batch.ops.contains(op);
        assert!(
            batch.ops.iter().filter(|op| matches!(op, engine_api::Op::Put { .. })).all(written)
        );
        (members.members().cloned().collect(), members.removed().map(|id| id.0).collect())
    }

    #[test]
    fn what_is_right_stays() {
        let (one, two) = (member(1, false, "one"), member(2, false, "two"));
        let right = stored(3, 2, &[one.clone(), two.clone()], &[]);
        let membership_repair =
            repair(&right, true, &raftpb::Snapshot::default(), &entries()).unwrap();
        assert!(membership_repair.batch.is_empty() && membership_repair.members.is_none());
        // Before 3.5 the term was not stored.
        let old = stored(3, 0, &[one, two], &[]);
        let membership_repair =
            repair(&old, false, &raftpb::Snapshot::default(), &entries()).unwrap();
        assert_eq!((membership_repair.batch.len(), membership_repair.members), (1, None));
    }

    #[test]
    fn client_urls_come_from_snapshot_and_log_where_etcd_3_5_has_left_them() {
        let at = |id, urls: &[&str]| MemberRecord {
            client_urls: urls.iter().map(ToString::to_string).collect(),
            ..member(id, false, "m")
        };
        let attributes =
            membershippb::Attributes { name: "m".into(), client_urls: vec!["log".into()] };
        let set = membershippb::ClusterMemberAttrSetRequest {
            member_id: 2,
            member_attributes: Some(attributes),
        };
        let data = LoggedCommand::new(1, Command::ClusterMemberAttrSet(set)).encode_v2().unwrap();
        let entries = [raftpb::Entry { r#type: 0, term: 2, index: 5, data }];
        let snapshot = snapshot(&[1, 2], &[], &[at(1, &["snapshot"]), at(2, &["older"])]);
        let written = |urls, keeps_members| {
            let stored = stored(5, 2, &[at(1, urls), at(2, urls)], &[9]);
            let found = repair(&stored, keeps_members, &snapshot, &entries).unwrap();
            assert_eq!(found.members, None, "the votes are the same");
            let records = found.batch.ops.iter().filter_map(|op| match op {
                engine_api::Op::Put { value, .. } => serde_json::from_slice(value).ok(),
                _ => None,
            });
            Vec::from_iter(records.flat_map(|member: MemberRecord| member.client_urls))
        };
        assert_eq!(written(&[], false), ["snapshot", "log"]);
        assert_eq!(written(&[], true), ["snapshot", "log"]);
        assert_eq!(written(&["stale"], false), ["snapshot", "log"]);
        assert!(written(&["current"], true).is_empty());
    }

    #[test]
    fn a_promoted_member_votes_whatever_the_engine_calls_it() {
        let stale = [member(1, false, "one"), member(2, false, "two"), member(3, true, "three")];
        let right = [member(1, false, "one"), member(2, false, "two"), member(3, false, "three")];
        for keeps_members in [false, true] {
            let stale = stored(5, 3, &stale, &[]);
            let begin = raftpb::Snapshot::default();
            let membership_repair = repair(&stale, keeps_members, &begin, &entries()).unwrap();
            assert_eq!(repaired(&membership_repair), (right.to_vec(), vec![]));
        }
        // The promotion precedes the newest snapshot, whose v2 store may lack the members or be
        // wrong too.
        let behind = [raftpb::Entry { r#type: 0, term: 3, index: 5, data: "".into() }];
        for v2_members in [&right[..], &stale, &[]] {
            let snapshot = snapshot(&[3, 2, 1], &[], v2_members);
            for applied in [4, 5] {
                let stale = stored(applied, applied - 2, &stale, &[9]);
                let membership_repair = repair(&stale, true, &snapshot, &behind).unwrap();
                assert_eq!(repaired(&membership_repair), (right.to_vec(), vec![9]));
            }
        }
        // Conversely, a learner in raft's configuration does not vote. Up to 3.5.30, updating a
        // learner's URLs cleared its learner flag in the tables.
        let snapshot = snapshot(&[1, 2], &[3], &right);
        let membership_repair = repair(&stored(4, 2, &right, &[9]), true, &snapshot, &[]).unwrap();
        assert_eq!(repaired(&membership_repair).0, stale);
    }

    #[test]
    fn a_founder_that_was_replaced_is_gone() {
        let three = member(3, false, "three");
        let right = (vec![member(1, false, "one"), three.clone()], vec![2]);
        let stale = [member(1, false, "one"), member(2, false, "two"), member(3, true, "three")];
        let begin = raftpb::Snapshot::default();
        let membership_repair =
            repair(&stored(6, 3, &stale, &[]), false, &begin, &entries()).unwrap();
        assert_eq!(repaired(&membership_repair), right);
        // A backup restored by etcdctl 3.4 lists the old cluster's members, and one of its removed
        // IDs is a member again.
        let old = stored(6, 0, &[member(7, false, "seven"), member(2, false, "two")], &[3, 8]);
        let membership_repair = repair(&old, false, &begin, &entries()).unwrap();
        let unnamed = vec![member(1, false, ""), member(3, false, "")];
        assert_eq!(repaired(&membership_repair), (unnamed, vec![2, 8]));
    }

    #[test]
    fn a_learner_too_many_was_refused_if_the_engine_does_not_know_it() {
        let mut entries = entries();
        entries.insert(4, change(2, 5, Type::AddLearnerNode, 4, false));
        let right = [member(1, false, "one"), member(2, false, "two"), member(3, true, "three")];
        let begin = raftpb::Snapshot::default();
        let membership_repair =
            repair(&stored(5, 2, &right, &[]), true, &begin, &entries[..5]).unwrap();
        assert_eq!(membership_repair.members, None);
        let more = [&right[..], &[member(4, true, "four")]].concat();
        let membership_repair =
            repair(&stored(5, 2, &more, &[]), true, &begin, &entries[..5]).unwrap();
        assert_eq!(membership_repair.members, None);
    }

    #[test]
    fn a_backup_that_etcdctl_3_4_restored_has_the_founders_of_its_new_log() {
        let founders = [member(1, false, "one"), member(2, false, "two")];
        let mut begin = snapshot(&[1, 2], &[], &founders);
        begin.metadata.as_mut().unwrap().term = 1;
        begin.metadata.as_mut().unwrap().index = 2;
        // The database still describes the cluster that it was saved from, including its term and
        // storage version.
        let old = stored(2, 5, &[member(7, false, "seven")], &[]);
        let membership_repair = repair(&old, true, &begin, &[]).unwrap();
        assert_eq!(repaired(&membership_repair), (founders.to_vec(), vec![9]));
        let term = engine_api::Op::Put {
            table: Table::Meta,
            key: TERM.into(),
            value: 1_u64.to_be_bytes().to_vec().into(),
        };
        assert!(membership_repair.batch.ops.contains(&term));

        // If the restore reuses the cluster token, the founding members keep their old IDs.
        let published = founders
            .clone()
            .map(|member| MemberRecord { client_urls: vec!["http://c:1".into()], ..member });
        let membership_repair = repair(&stored(2, 5, &published, &[9]), true, &begin, &[]).unwrap();
        assert_eq!(repaired(&membership_repair), (founders.to_vec(), vec![9]));
    }

    #[test]
    fn what_nothing_explains_is_refused() {
        let begin = raftpb::Snapshot::default();
        let error_text = |stored: &StoredState, keeps_members, snapshot: &raftpb::Snapshot| {
            repair(stored, keeps_members, snapshot, &entries()).unwrap_err().to_string()
        };
        let one = [member(1, false, "one")];
        // A database that belongs to another raft log has a different term.
        for (term, keeps_members) in [(2, true), (7, false)] {
            let other = stored(3, term, &one, &[]);
            assert_eq!(
                error_text(&other, keeps_members, &begin),
                "at entry 3 the engine has voters [1] and learners [], but snapshot and WAL give voters [1, 2] \
                 and learners [], and nothing explains the difference"
            );
        }
        let snapshot = snapshot(&[1, 0xab], &[], &one);
        assert_eq!(
            error_text(&stored(4, 2, &one, &[]), false, &snapshot),
            "by the snapshot at entry 4 the cluster has member ab, but neither the snapshot's file nor the \
             engine says where that is"
        );
        // If the snapshot has neither a v2 store nor a configuration, the engine's members are
        // kept.
        let metadata = raftpb::SnapshotMetadata { index: 4, term: 2, conf_state: None };
        let nothing = raftpb::Snapshot { data: "".into(), metadata: Some(metadata) };
        let membership_repair =
            repair(&stored(5, 0, &one, &[]), false, &nothing, &entries()[4..]).unwrap();
        assert_eq!((membership_repair.batch.len(), membership_repair.members), (1, None));
    }
}
