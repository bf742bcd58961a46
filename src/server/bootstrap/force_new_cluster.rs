//! `--force-new-cluster`: makes this member the only member of a cluster that has permanently lost
//! its quorum.

use quorate_core::apply::StateMachine;
use quorate_core::cluster::membership::{ChangeContext, MemberRecord, Membership};
use quorate_core::raft::confchange;
use quorate_core::raft::restart::{self, Origin};
use quorate_core::repair::bump::PendingBump;
use quorate_core::types::{Index, MemberId, Term};
use quorate_proto::raftpb;
use quorate_storage::lineage_file::LineageFile;
use quorate_storage::wal::{RecoveredWal, Wal};

use super::BootstrapError;

/// The fallback peer URL for a member that is missing from its own log.
const UNKNOWN_PEER_URL: &str = "http://localhost:2380";

/// Drops what an interrupted `--force-new-cluster` has left at the end of the recovered entries, so
/// that it never commits. The WAL keeps these entries until the next append overwrites them.
pub(crate) fn drop_unfinished(recovered: &mut RecoveredWal, applied: Index) {
    let commit = recovered.hard_state.commit.max(applied.0);
    let uncommitted = recovered.entries.iter().filter(|entry| entry.index > commit);
    let count = restart::unfinished_changes(uncommitted.map(Origin::of));
    if count > 0 {
        recovered.entries.truncate(recovered.entries.len() - count);
        recovered.last_index -= count as u64;
        tracing::warn!(
            "first-index" = recovered.last_index + 1,
            count,
            "dropped membership changes that a crash had cut short. If they are those of \
             --force-new-cluster, start this member with that flag again"
        );
    }
}

/// Returns the membership at the end of the log: `membership`, the state at `applied`, plus the
/// later conf changes in `entries`.
pub(crate) fn at_end(
    membership: &Membership,
    applied: Index,
    entries: &[raftpb::Entry],
) -> Result<Membership, BootstrapError> {
    let mut members = membership.clone();
    for entry in entries {
        if entry.index <= applied.0 || entry.r#type != raftpb::EntryType::EntryConfChange as i32 {
            continue;
        }
        let error = |source| BootstrapError::BadChange { index: Index(entry.index), source };
        // The error is ignored, because a conf change that is rejected at apply has no effect.
        let _ = members.apply(&confchange::decode(&entry.data).map_err(error)?);
    }
    Ok(members)
}

/// Whether `own` is the only voter at the commit index and after each later entry. No other member
/// can then have committed a write that this log lacks.
pub(crate) fn votes_alone(
    recovered: &RecoveredWal,
    membership: &Membership,
    applied: Index,
    own: MemberId,
) -> Result<bool, BootstrapError> {
    let commit = recovered.hard_state.commit.max(applied.0);
    let entries = &recovered.entries;
    let (committed, rest) = entries.split_at(entries.partition_point(|it| it.index <= commit));
    let mut members = at_end(membership, applied, committed)?;
    let mut changes = rest.iter().filter(|entry| Origin::of(entry).is_some());
    while members.voters() == [own] {
        let Some(change) = changes.next() else { return Ok(true) };
        members = at_end(&members, applied, std::slice::from_ref(change))?;
    }
    Ok(false)
}

/// Replaces each removal of `own` after `commit` with an empty entry, because a removed member can
/// never come back. Such a removal may or may not have been committed. Returns the position in
/// `entries` of the first replaced entry.
pub(crate) fn drop_removals(
    entries: &mut [raftpb::Entry],
    commit: u64,
    own: MemberId,
) -> Result<Option<usize>, BootstrapError> {
    let mut first = None;
    for (at, entry) in entries.iter_mut().enumerate() {
        if entry.index <= commit || entry.r#type != raftpb::EntryType::EntryConfChange as i32 {
            continue;
        }
        let error = |source| BootstrapError::BadChange { index: Index(entry.index), source };
        let change = confchange::decode(&entry.data).map_err(error)?;
        if change.r#type == raftpb::ConfChangeType::RemoveNode as i32 && change.node_id == own.0 {
            tracing::warn!(
                "entry-index" = entry.index,
                "dropped an unfinished removal of this member"
            );
            entry.r#type = raftpb::EntryType::EntryNormal as i32;
            entry.data.clear();
            first = first.or(Some(at));
        }
    }
    Ok(first)
}

/// Rewrites the recovered entries so that `own` is the only member at the end of the raft log. All
/// entries count as committed, because the commit index is persisted later than the entries, so
/// clients may already have their responses. New entries remove all other members. `membership` is
/// the state at `applied`. Returns the entries from the first new or changed one on, for the caller
/// to append to the WAL.
///
/// # Errors
/// Fails with `RemovedForGood` or `Learner` if no conf change can make this member a voter, and
/// with `BadChange` if a conf change does not decode.
pub fn rewrite(
    recovered: &mut RecoveredWal,
    membership: &Membership,
    applied: Index,
    own: MemberId,
) -> Result<Vec<raftpb::Entry>, BootstrapError> {
    let start = recovered.start.index();
    let commit = recovered.hard_state.commit.max(applied.0);
    let changed = drop_removals(&mut recovered.entries, commit, own)?;
    let kept = changed.unwrap_or(recovered.entries.len());
    let members = at_end(membership, applied, &recovered.entries)?;
    if members.removed().any(|id| id == own) {
        return Err(BootstrapError::RemovedForGood(own));
    }
    if members.get(own).is_some_and(|member| member.is_learner) {
        return Err(BootstrapError::Learner(own));
    }
    let last = recovered.entries.last();
    let at = last.map_or(start, |entry| entry.index);
    let term = last.map_or(recovered.start.term(), |entry| entry.term);
    // A member that has never heard from its cluster is in term 0, which is not a valid term for an
    // entry.
    let term = term.max(recovered.hard_state.term).max(1);

    let mut changes = Vec::new();
    if members.get(own).is_none() {
        let member = MemberRecord {
            id: own.0,
            peer_urls: vec![UNKNOWN_PEER_URL.to_owned()],
            ..MemberRecord::default()
        };
        let context = ChangeContext { member, is_promote: false };
        let context = serde_json::to_vec(&context).expect("a member is always JSON");
        changes.push((raftpb::ConfChangeType::AddNode, own.0, context));
    }
    for id in members.members().map(|member| member.id).filter(|id| *id != own.0) {
        changes.push((raftpb::ConfChangeType::RemoveNode, id, Vec::new()));
    }
    let entries: Vec<raftpb::Entry> = (at + 1..)
        .zip(changes)
        .map(|(index, (kind, node_id, context))| raftpb::Entry {
            r#type: raftpb::EntryType::EntryConfChange as i32,
            term,
            index,
            data: confchange::encode(&raftpb::ConfChange {
                id: 0,
                r#type: kind as i32,
                node_id,
                context: context.into(),
            }),
        })
        .collect();
    recovered.last_index = at + entries.len() as u64;
    recovered.entries.extend(entries);
    recovered.hard_state.term = term;
    recovered.hard_state.commit = recovered.last_index;
    Ok(recovered.entries[kept..].to_vec())
}

/// [`rewrite`]s both the recovered entries and the WAL itself, so that a later start without the
/// flag sees the same log. The revision bump by `amount` is recorded first, so that a crash cannot
/// leave a rewritten WAL without it.
pub fn force(
    log: &mut Wal,
    recovered: &mut RecoveredWal,
    machine: &StateMachine,
    file: &LineageFile,
    amount: u64,
) -> Result<(), BootstrapError> {
    let (membership, applied) = (&machine.members, machine.applied());
    let own = MemberId(recovered.metadata.node_id());
    let before = recovered.hard_state.commit;
    let entries = rewrite(recovered, membership, applied, own)?;
    file.update(|saved| {
        saved.bump = PendingBump::new(amount, recovered.end());
        // The operator wants this WAL, which does not descend from the accepted copy. Otherwise the
        // next start would take it for a rollback.
        if saved.lineage.is_newer_than_wal(Term(recovered.hard_state.term)) {
            saved.lineage.rollback = None;
        }
    })?;
    log.append(&entries, Some(&recovered.hard_state))?;
    log.sync()?;
    tracing::info!(
        "cluster-id" = %membership.cluster_id,
        "local-member-id" = %own,
        "wal-commit-index" = before,
        "commit-index" = recovered.hard_state.commit,
        "forcing restart member"
    );
    Ok(())
}

#[cfg(test)]
mod tests {
    use quorate_core::types::ClusterId;
    use quorate_proto::walpb;
    use raftpb::ConfChangeType as Type;

    use super::*;

    /// The type of the change, the member's ID, and whether the change is a promotion.
    type Change = (Type, u64, bool);

    fn change(kind: Type, node_id: u64) -> Change {
        (kind, node_id, false)
    }

    fn entry(term: u64, index: u64, data: Option<Change>) -> raftpb::Entry {
        let Some((kind, node_id, is_promote)) = data else {
            return raftpb::Entry { r#type: 0, term, index, data: "put".into() };
        };
        let peer_urls = vec![format!("http://h:{node_id}")];
        let member = MemberRecord { id: node_id, peer_urls, ..MemberRecord::default() };
        let context = ChangeContext { member, is_promote };
        let context = serde_json::to_vec(&context).unwrap().into();
        let change = raftpb::ConfChange { id: 0, r#type: kind as i32, node_id, context };
        raftpb::Entry {
            r#type: raftpb::EntryType::EntryConfChange as i32,
            term,
            index,
            data: confchange::encode(&change),
        }
    }

    /// Returns a recovered WAL that starts after index `start`. Its entries have term 2, and its
    /// hard state has term 3.
    fn log(start: u64, commit: u64, entries: &[Option<Change>]) -> RecoveredWal {
        let entries: Vec<raftpb::Entry> =
            (start + 1..).zip(entries).map(|(index, data)| entry(2, index, *data)).collect();
        RecoveredWal {
            start_entry: None,
            metadata: walpb::Metadata { node_id: Some(1), cluster_id: Some(9) },
            hard_state: raftpb::HardState { term: 3, vote: 2, commit },
            last_index: start + entries.len() as u64,
            entries,
            snapshots: Vec::new(),
            start: walpb::Snapshot {
                index: Some(start),
                term: Some(if start == 0 { 0 } else { 2 }),
                conf_state: None,
            },
            torn: None,
        }
    }

    fn membership(ids: &[(u64, bool)], removed: &[u64]) -> Membership {
        let mut membership = Membership::new(ClusterId(9), MemberId(1), 1);
        let member = |(id, is_learner): &(u64, bool)| MemberRecord {
            id: *id,
            is_learner: *is_learner,
            ..MemberRecord::default()
        };
        membership.restore(ids.iter().map(member), removed.iter().map(|id| MemberId(*id)));
        membership
    }

    fn forced(
        recovered: &mut RecoveredWal,
        membership: &Membership,
        applied: u64,
    ) -> Result<Vec<(u64, u64, Type, u64)>, String> {
        let added = rewrite(recovered, membership, Index(applied), MemberId(1));
        let added = added.map_err(|error| error.to_string())?;
        assert_eq!(recovered.entries[recovered.entries.len() - added.len()..], added);
        let last = recovered.entries.last().map_or(recovered.start.index(), |entry| entry.index);
        assert_eq!((recovered.last_index, recovered.hard_state.commit), (last, last));
        Ok(added
            .iter()
            .map(|entry| {
                let change = confchange::decode(&entry.data).unwrap();
                let kind = confchange::kind(&change).unwrap();
                (entry.term, entry.index, kind, change.node_id)
            })
            .collect())
    }

    #[test]
    fn all_others_are_removed_in_the_order_of_their_ids() {
        let mut read = log(
            0,
            4,
            &[
                Some(change(Type::AddNode, 1)),
                Some(change(Type::AddNode, 7)),
                Some(change(Type::AddNode, 3)),
                None,
                None,
                Some(change(Type::AddNode, 8)),
            ],
        );
        // It is unknown whether a majority has entries 5 and 6. They are kept, and the member that
        // entry 6 adds is removed like the others.
        let before = read.entries.clone();
        let added = forced(&mut read, &membership(&[], &[]), 0).unwrap();
        let removed = [(3, 7, Type::RemoveNode, 3), (3, 8, Type::RemoveNode, 7)];
        assert_eq!(added, [&removed[..], &[(3, 9, Type::RemoveNode, 8)]].concat());
        assert_eq!(read.entries[..6], before);
        assert_eq!(read.hard_state, raftpb::HardState { term: 3, vote: 2, commit: 9 });
        // A second call changes nothing.
        let again = forced(&mut read, &membership(&[], &[]), 0).unwrap();
        assert_eq!((again, read.last_index), (vec![], 9));
    }

    #[test]
    fn what_is_applied_is_committed_whatever_the_log_says() {
        let mut read = log(10, 11, &[None, None, Some(change(Type::RemoveNode, 7)), None]);
        let members = membership(&[(1, false), (3, true), (5, false)], &[7]);
        let added = forced(&mut read, &members, 13).unwrap();
        assert_eq!(added, [(3, 15, Type::RemoveNode, 3), (3, 16, Type::RemoveNode, 5)]);
        let mut read = log(10, 11, &[None, Some(change(Type::RemoveNode, 1))]);
        assert!(forced(&mut read, &membership(&[(5, false)], &[1]), 12).is_err());
        // This log has no entries after its snapshot.
        let mut read = log(10, 4, &[]);
        let added = forced(&mut read, &members, 10).unwrap();
        assert_eq!(added, [(3, 11, Type::RemoveNode, 3), (3, 12, Type::RemoveNode, 5)]);
    }

    #[test]
    fn a_member_that_votes_alone_stays_as_it_is() {
        let own = Some(change(Type::AddNode, 1));
        let mut read = log(0, 1, &[own, None, None]);
        let added = forced(&mut read, &membership(&[], &[]), 0).unwrap();
        assert_eq!((added, read.last_index), (vec![], 3));
        let mut read = log(0, 1, &[own, None, Some(change(Type::AddNode, 7))]);
        let added = forced(&mut read, &membership(&[], &[]), 0).unwrap();
        assert_eq!(added, [(3, 4, Type::RemoveNode, 7)]);
    }

    #[test]
    fn a_member_votes_alone_only_if_no_uncommitted_entry_decides_that() {
        let [own, other] = [1, 7].map(|id| Some(change(Type::AddNode, id)));
        let learner = Some(change(Type::AddLearnerNode, 7));
        let removal = Some(change(Type::RemoveNode, 7));
        let cases: [(u64, &[Option<Change>], bool); 8] = [
            (1, &[own, None], true),
            (1, &[own, learner], true),
            (3, &[own, other, removal], true),
            (2, &[own, other], false),
            (1, &[own, other], false),
            (2, &[own, other, removal], false),
            (1, &[own, other, removal], false),
            (1, &[other], false),
        ];
        for (commit, entries, expected) in cases {
            let read = log(0, commit, entries);
            let found = votes_alone(&read, &membership(&[], &[]), Index(0), MemberId(1));
            assert_eq!(found.unwrap(), expected, "{commit}, {entries:?}");
        }
    }

    #[test]
    fn an_unfinished_removal_of_the_member_goes_and_the_writes_behind_it_stay() {
        let removal = Some(change(Type::RemoveNode, 1));
        let mut read = log(10, 11, &[None, None, removal, None, removal]);
        let before = read.entries.clone();
        let both = membership(&[(1, false), (7, false)], &[]);
        let written = rewrite(&mut read, &both, Index(11), MemberId(1)).unwrap();
        let empty = |index| raftpb::Entry { term: 2, index, ..raftpb::Entry::default() };
        assert_eq!(read.entries[..2], before[..2]);
        assert_eq!(written[..3], [empty(13), before[3].clone(), empty(15)]);
        assert_eq!(confchange::decode(&written[3].data).unwrap().node_id, 7);
        assert_eq!((written.len(), read.last_index, read.hard_state.commit), (4, 16, 16));
        assert_eq!(read.entries[2..], written);
    }

    #[test]
    fn a_member_that_its_log_does_not_know_is_added_first() {
        let mut read = log(0, 1, &[Some(change(Type::AddNode, 7))]);
        let added = forced(&mut read, &membership(&[], &[]), 0).unwrap();
        assert_eq!(added, [(3, 2, Type::AddNode, 1), (3, 3, Type::RemoveNode, 7)]);
        let change = confchange::decode(&read.entries[1].data).unwrap();
        assert_eq!(&change.context[..], br#"{"id":1,"peerURLs":["http://localhost:2380"]}"#);
        // A member that has never heard from its cluster has an empty log.
        let mut read = log(0, 0, &[]);
        read.hard_state = raftpb::HardState::default();
        let added = forced(&mut read, &membership(&[], &[]), 0).unwrap();
        assert_eq!(added, [(1, 1, Type::AddNode, 1)]);
    }

    #[test]
    fn who_cannot_vote_is_refused() {
        let error = forced(&mut log(0, 0, &[]), &membership(&[(7, false)], &[1]), 0).unwrap_err();
        assert_eq!(
            error,
            "member 1 was removed from the cluster: --force-new-cluster cannot bring it back. If no \
             member is left, found a new cluster from this directory: quorate utl snapshot restore \
             DIR --data-dir NEW"
        );
        let removal = Some(change(Type::RemoveNode, 1));
        let both = membership(&[(1, false), (7, false)], &[]);
        assert!(forced(&mut log(0, 1, &[removal]), &both, 0).is_err());

        let learner = membership(&[(1, true), (7, false)], &[]);
        assert_eq!(
            forced(&mut log(0, 0, &[]), &learner, 0).unwrap_err(),
            "member 1 is a learner and holds no vote: --force-new-cluster needs a member that votes. If none is left, \
             found a new cluster from this directory: quorate utl snapshot restore DIR --data-dir NEW"
        );
        let promotion = Some((Type::AddNode, 1, true));
        for commit in [0, 1] {
            let added = forced(&mut log(0, commit, &[promotion]), &learner, 0).unwrap();
            assert_eq!(added, [(3, 2, Type::RemoveNode, 7)]);
        }
    }

    #[test]
    fn a_change_that_does_not_decode_is_told_by_its_index() {
        let mut read = log(0, 1, &[Some(change(Type::AddNode, 1))]);
        read.entries[0].data = vec![0xff].into();
        assert_eq!(
            forced(&mut read, &membership(&[], &[]), 0).unwrap_err(),
            "log entry 1: conf change does not decode"
        );
    }
}
