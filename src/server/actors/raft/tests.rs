//! Tests of the raft actor on a follower. The test plays the leader.

use std::collections::VecDeque;

use prost::Message as _;
use quorate_core::cluster::membership::{ChangeContext, MemberRecord};
use quorate_core::raft::{MSG_APP, MSG_APP_RESP, MSG_PROP};
use quorate_core::types::{Index, MemberId};
use quorate_proto::raftpb;
use quorate_storage::disk::OsDisk;
use quorate_storage::wal;
use tokio::sync::oneshot;

use super::apply_queue::take_part;
use tokio::time::Instant;

use super::*;
use crate::actors::applier::{Flush, SetDiverged};
use crate::actors::request::{Proposal, ProposalResult};
use crate::actors::test_support::{LEADER, LOCAL, Rig, TIMEOUT, hang};
use crate::actors::wal_writer::Release;
use crate::runtime::exit::Reason;

/// etcd's message types `MsgReadIndex` and `MsgReadIndexResp`.
const MSG_READ_INDEX: u32 = 15;
const MSG_READ_INDEX_RESP: u32 = 16;

async fn follower(dir: &std::path::Path) -> Rig {
    let mut rig = Rig::start(dir, false);
    rig.found();
    rig.applied().await;
    rig
}

pub(super) fn proposal(id: u64) -> (Proposal, oneshot::Receiver<ProposalResult>) {
    let (reply, answer) = oneshot::channel();
    (Proposal { id, data: id.to_string().into(), reply: reply.into() }, answer)
}

/// Returns the entries of the next proposal that the follower forwards.
async fn handed_on(rig: &mut Rig) -> Vec<raftpb::Entry> {
    loop {
        let sent = tokio::time::timeout(TIMEOUT, rig.sent.recv()).await;
        let message = sent.expect("a message in time").expect("a network");
        if message.r#type == MSG_PROP {
            return message.entries;
        }
    }
}

fn committed(rig: &mut Rig, change: &raftpb::ConfChange) {
    let entry = raftpb::Entry {
        r#type: raftpb::EntryType::EntryConfChange as i32,
        term: 1,
        index: rig.last().0 + 1,
        data: change.encode_to_vec().into(),
    };
    rig.append(vec![entry]);
}

/// Returns a `MsgApp` with the entries that follow `index`.
fn append(index: u64, entries: Vec<raftpb::Entry>, commit: u64) -> raftpb::Message {
    raftpb::Message { r#type: MSG_APP, index, log_term: 1, entries, commit, ..Default::default() }
}

/// An fsync can block the WAL writer indefinitely.
#[test]
fn what_is_not_in_the_log_is_applied_but_neither_acknowledged_nor_written() {
    actix::System::new().block_on(async {
        let dir = tempfile::tempdir().unwrap();
        let mut rig = follower(dir.path()).await;
        rig.acted().await;
        let resume = hang(&rig.wal);
        let (before, index) = (rig.last(), rig.last().0 + 1);
        let entry = raftpb::Entry { term: 1, index, ..Default::default() };
        rig.step(append(before.0, vec![entry], before.0));
        let mut sent = rig.acted().await;
        // Only the commit index advances, which needs no fsync.
        rig.step(append(index, Vec::new(), index));
        sent.extend(rig.acted().await);
        assert_eq!(sent, [], "sent while the log hangs");
        let (waiter, released) = oneshot::channel();
        rig.raft.do_send(AwaitApplied(waiter));
        let released = tokio::time::timeout(TIMEOUT, released).await.expect("told in time");
        released.expect("an answer");
        assert_eq!(rig.shared.published.load().applied, Index(index));
        let (reply, mut flushed) = oneshot::channel();
        rig.applier.do_send(Flush(reply));
        // Use a no-op message as a barrier: once it is handled, the applier has processed the
        // flush, and would have sent its batch to the committer.
        rig.applier.send(SetDiverged(None)).await.unwrap();
        assert_eq!(rig.acted().await, []);
        assert_eq!(rig.shared.settled().index, before);
        assert!(flushed.try_recv().is_err(), "written while the log hangs");

        drop(resume);
        assert_eq!(flushed.await, Ok(Index(index)));
        let answer = |sent: &raftpb::Message| (sent.r#type, sent.index);
        assert!(rig.acted().await.iter().any(|sent| answer(sent) == (MSG_APP_RESP, index)));
    });
}

/// The rig never ticks, so only the applier's acknowledgement can release the waiter.
#[test]
fn a_wait_that_begins_during_an_unacknowledged_apply_ends_with_it() {
    actix::System::new().block_on(async {
        let dir = tempfile::tempdir().unwrap();
        let mut rig = follower(dir.path()).await;
        for applies in 1..=3 {
            rig.acted().await;
            let resume = hang(&rig.applier);
            for _ in 0..applies {
                let index = rig.last().0 + 1;
                rig.append(vec![raftpb::Entry { term: 1, index, ..Default::default() }]);
                rig.acted().await;
            }
            let (waiter, mut released) = oneshot::channel();
            rig.raft.do_send(AwaitApplied(waiter));
            rig.acted().await;
            assert!(released.try_recv().is_err(), "released before the entry was applied");
            drop(resume);
            tokio::time::timeout(TIMEOUT, released).await.expect("released in time").unwrap();
            assert_eq!(rig.shared.published.load().applied, rig.last());
        }
        rig.stop().await;
    });
}

/// The leader has committed an entry that this member has not received yet.
#[test]
fn a_read_waits_until_the_index_that_it_was_told_is_applied() {
    actix::System::new().block_on(async {
        let dir = tempfile::tempdir().unwrap();
        let mut rig = follower(dir.path()).await;
        rig.acted().await;
        let (waiter, mut released) = oneshot::channel();
        rig.raft.do_send(Requests { proposals: Vec::new(), reads: vec![waiter] });
        let asked = rig.acted().await.pop().expect("a question for the leader");
        assert_eq!(asked.r#type, MSG_READ_INDEX);
        let index = rig.last().0 + 1;
        rig.step(raftpb::Message {
            r#type: MSG_READ_INDEX_RESP,
            index,
            entries: asked.entries,
            ..Default::default()
        });
        rig.acted().await;
        assert!(released.try_recv().is_err(), "answered before entry {index} was there");
        rig.append(vec![raftpb::Entry { term: 1, index, ..Default::default() }]);
        let released = tokio::time::timeout(TIMEOUT, released).await.expect("told in time");
        released.expect("an answer");
        assert_eq!(rig.shared.published.load().applied, Index(index));
        rig.stop().await;
    });
}

/// A new leader has extended the leases, so the old leader's revokes are stale.
#[test]
fn what_only_a_leader_may_propose_is_not_handed_on() {
    actix::System::new().block_on(async {
        let dir = tempfile::tempdir().unwrap();
        let mut rig = follower(dir.path()).await;
        let (revoke, refused) = proposal(100);
        let (put, _answer) = proposal(101);
        rig.raft.do_send(LeaderProposals(rig.shared.term(), <_>::default(), vec![revoke]));
        rig.raft.do_send(Requests { proposals: vec![put], reads: Vec::new() });
        let entries = handed_on(&mut rig).await;
        assert_eq!(entries.iter().map(|e| &e.data[..]).collect::<Vec<_>>(), [b"101"]);
        assert!(refused.await.is_err());
        rig.stop().await;
    });
}

#[test]
fn whoever_waits_for_the_applier_is_told() {
    actix::System::new().block_on(async {
        let dir = tempfile::tempdir().unwrap();
        let mut rig = follower(dir.path()).await;
        for _ in 0..200 {
            let entry = raftpb::Entry { term: 1, index: rig.last().0 + 1, ..Default::default() };
            rig.append(vec![entry]);
            let committed = rig.last();
            let (waiter, released) = oneshot::channel();
            // This follows the append in the mailbox, so raft knows that the entry is committed.
            rig.raft.do_send(AwaitApplied(waiter));
            let released = tokio::time::timeout(TIMEOUT, released).await.expect("told in time");
            released.expect("an answer");
            assert!(rig.shared.published.load().applied >= committed);
        }
        let status = rig.raft.send(GetStatus).await.unwrap();
        assert_eq!(status.applied, rig.last());
        rig.stop().await;
    });
}

#[test]
fn an_apply_has_a_bounded_number_of_entries_and_bytes() {
    let large = bytes::Bytes::from(vec![0; 6 << 20]);
    let entry = |index| raftpb::Entry {
        index,
        data: if index < 5 { large.clone() } else { Default::default() },
        ..Default::default()
    };
    let mut committed: VecDeque<_> = (0..40_000).map(entry).collect();
    let mut counts = Vec::new();
    while !committed.is_empty() {
        let (next, part) = (committed[0].index, take_part(&mut committed));
        assert!(part.iter().map(|entry| entry.index).eq(next..next + part.len() as u64));
        counts.push(part.len());
    }
    // Two large entries, two more, one large with many small ones, then only small ones.
    assert_eq!(counts, [2, 2, 10_241, 16_384, 13_371]);
}

/// The entries need more `Apply` messages than may be in flight, so raft has to send the rest when
/// `Applied` arrives.
#[test]
fn a_member_that_is_far_behind_applies_all_entries() {
    actix::System::new().block_on(async {
        let dir = tempfile::tempdir().unwrap();
        let mut rig = follower(dir.path()).await;
        let next = rig.last().0 + 1;
        let entry = |index| raftpb::Entry { term: 1, index, ..Default::default() };
        rig.append((next..next + 70_000).map(entry).collect());
        rig.applied().await;
        rig.stop().await;
    });
}

#[test]
fn much_is_handed_on_in_several_messages() {
    actix::System::new().block_on(async {
        let dir = tempfile::tempdir().unwrap();
        let mut rig = follower(dir.path()).await;
        let (mut proposals, mut answers) = (Vec::new(), Vec::new());
        for (id, bytes) in [(100, 600), (101, 400), (102, 400), (103, 1500), (104, 1)] {
            let (reply, answer) = oneshot::channel();
            let data = vec![0; bytes << 10].into();
            proposals.push(Proposal { id, data, reply: reply.into() });
            answers.push(answer);
        }
        rig.raft.do_send(Requests { proposals, reads: Vec::new() });
        let mut sizes = Vec::new();
        while sizes.len() < 4 {
            let entries = handed_on(&mut rig).await;
            sizes.push(entries.iter().map(|e| e.data.len() >> 10).collect::<Vec<_>>());
        }
        assert_eq!(sizes, [vec![600, 400], vec![400], vec![1500], vec![1]]);
        rig.stop().await;
    });
}

#[test]
fn a_proposer_of_a_change_finds_it_made() {
    actix::System::new().block_on(async {
        let dir = tempfile::tempdir().unwrap();
        let mut rig = follower(dir.path()).await;
        let member =
            MemberRecord { id: 3, peer_urls: vec!["http://h:3".into()], ..MemberRecord::default() };
        let context = ChangeContext { member, is_promote: false };
        let change = raftpb::ConfChange {
            id: 100,
            r#type: raftpb::ConfChangeType::AddLearnerNode as i32,
            node_id: 3,
            context: serde_json::to_vec(&context).unwrap().into(),
        };
        for refused in [false, true] {
            let (reply, answer) = oneshot::channel();
            let allowed: ConfChangeCheck = Box::new(|| Ok(()));
            rig.raft.do_send(ChangeConf { change: change.clone(), allowed, reply });
            let entries = handed_on(&mut rig).await;
            assert_eq!(entries[0].data[..], change.encode_to_vec());
            committed(&mut rig, &change);
            assert_eq!(answer.await.unwrap().is_err(), refused);
            let status = rig.raft.send(GetStatus).await.unwrap();
            assert_eq!(status.conf_state.learners, [3]);
            assert!(rig.shared.published.load().members.get(MemberId(3)).is_some());
        }
        rig.stop().await;
    });
}

/// The commit index must reach the WAL. Otherwise, after a crash, the remaining member would wait
/// for the removed member's vote.
#[test]
fn the_log_says_that_a_change_of_the_members_is_committed() {
    actix::System::new().block_on(async {
        let dir = tempfile::tempdir().unwrap();
        let mut rig = follower(dir.path()).await;
        let (before, index) = (rig.last().0, rig.last().0 + 1);
        let leave = raftpb::ConfChange {
            r#type: raftpb::ConfChangeType::RemoveNode as i32,
            node_id: LEADER,
            ..Default::default()
        };
        let entry = raftpb::Entry {
            r#type: raftpb::EntryType::EntryConfChange as i32,
            term: 1,
            index,
            data: leave.encode_to_vec().into(),
        };
        rig.step(append(before, vec![entry], before));
        loop {
            // The acknowledgement means that the entry is on disk.
            let sent = tokio::time::timeout(TIMEOUT, rig.sent.recv()).await;
            if sent.expect("an answer in time").expect("a network").index == index {
                break;
            }
        }
        // Only the commit index moves.
        rig.step(append(index, Vec::new(), index));
        let (waiter, released) = oneshot::channel();
        rig.raft.do_send(AwaitApplied(waiter));
        let released = tokio::time::timeout(TIMEOUT, released).await.expect("told in time");
        released.expect("an answer");
        // A barrier: the WAL writer handles its messages in order.
        rig.wal.send(Release(Index(0))).await.unwrap();
        let log = wal::read(&OsDisk, &dir.path().join("wal"), |_| Default::default());
        assert_eq!(log.unwrap().hard_state.commit, index);
        rig.stop().await;
    });
}

#[test]
fn a_removed_member_stops_after_a_while_and_answers_those_who_wait() {
    actix::System::new().block_on(async {
        let dir = tempfile::tempdir().unwrap();
        let mut rig = follower(dir.path()).await;
        let (put, waiting) = proposal(100);
        rig.raft.do_send(Requests { proposals: vec![put], reads: Vec::new() });
        handed_on(&mut rig).await;
        let change = raftpb::ConfChange {
            r#type: raftpb::ConfChangeType::RemoveNode as i32,
            node_id: LOCAL,
            ..Default::default()
        };
        let removed = Instant::now();
        committed(&mut rig, &change);
        let reason = tokio::time::timeout(TIMEOUT, rig.exits.recv()).await;
        assert_eq!(reason.expect("a reason in time"), Some(Reason::Removed));
        assert!(removed.elapsed() >= Duration::from_secs(1));
        rig.raft.do_send(DropWaiters);
        assert!(waiting.await.is_err());
        let (late, refused) = proposal(101);
        rig.raft.do_send(Requests { proposals: vec![late], reads: Vec::new() });
        assert!(refused.await.is_err());
        rig.stop().await;
    });
}
