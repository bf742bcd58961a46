//! Tests of the raft actor on a leader, which starts as the sole voter.

use quorate_core::cluster::membership::{ChangeContext, MemberRecord};
use quorate_core::cluster::reconfig::ReconfigError;
use quorate_core::command::{Command, LoggedCommand};
use quorate_core::raft::{MSG_HEARTBEAT, MSG_HEARTBEAT_RESP, MSG_PROP};
use quorate_core::types::{MemberId, Term, Uptime};
use quorate_proto::{etcdserverpb as pb, raftpb};
use tokio::sync::oneshot;

use super::tests::proposal;
use tokio::time::Instant;

use super::*;
use crate::actors::request::{Proposal, ProposalResult, RequestError};
use crate::actors::test_support::{self, LOCAL, Rig, TIMEOUT, hang};

fn with_member(test: impl AsyncFnOnce(&mut Rig)) {
    actix::System::new().block_on(async {
        let dir = tempfile::tempdir().unwrap();
        let mut rig = Rig::start(dir.path(), false);
        test(&mut rig).await;
        rig.stop().await;
    });
}

/// Removes the other member, and waits until this one is the leader.
async fn go_on_alone(rig: &mut Rig) {
    rig.remove_leader();
    rig.applied().await;
    assert!(!rig.shared.is_current(), "nobody has voted for it");
    rig.stand();
    let began = Instant::now();
    while !rig.shared.is_current() {
        assert!(began.elapsed() < TIMEOUT, "it decides alone, and still asks");
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
}

/// Returns the conf change that adds voter `id`.
fn join(id: u64) -> raftpb::ConfChange {
    let peer_urls = vec![format!("http://h:{id}")];
    let member = MemberRecord { id, peer_urls, ..MemberRecord::default() };
    let context = ChangeContext { member, is_promote: false };
    raftpb::ConfChange {
        id: 100 + id,
        r#type: raftpb::ConfChangeType::AddNode as i32,
        node_id: id,
        context: serde_json::to_vec(&context).unwrap().into(),
    }
}

/// Proposes to add member 3.
fn add_member(rig: &Rig) -> oneshot::Receiver<ProposalResult> {
    let (reply, joined) = oneshot::channel();
    rig.raft.do_send(ChangeConf { change: join(3), allowed: Box::new(|| Ok(())), reply });
    joined
}

/// Adds member 3, and waits until that is applied.
async fn let_join(rig: &Rig) {
    assert!(add_member(rig).await.unwrap().is_ok());
}

#[test]
fn only_its_own_quorum_is_up_to_date_without_a_question() {
    with_member(async |rig| {
        rig.found();
        rig.applied().await;
        let shared = rig.shared.clone();
        assert!(!shared.is_current(), "another member leads");
        go_on_alone(rig).await;
        let_join(rig).await;
        assert!(!shared.is_current(), "the quorum has two members");
    });
}

/// Triggers a tick.
#[derive(Message)]
#[rtype(result = "()")]
struct Tick;

impl Handler<Tick> for RaftActor {
    type Result = ();

    fn handle(&mut self, _: Tick, ctx: &mut Self::Context) {
        self.tick(ctx);
    }
}

/// A leader that was paused, or whose answers are late, could otherwise renew leases that its
/// successor is expiring.
#[test]
fn a_confirmation_is_as_old_as_the_heartbeat_that_a_quorum_has_answered() {
    with_member(async |rig| {
        rig.found();
        rig.applied().await;
        go_on_alone(rig).await;
        let (shared, raft) = (rig.shared.clone(), rig.raft.clone());
        let confirmed = async |since| {
            let confirmed =
                shared.confirmation_that(|it| it.term == shared.term() && it.began >= since);
            tokio::time::timeout(TIMEOUT, confirmed).await.expect("a confirmation in time");
        };
        // Nobody leads without the vote of a sole voter.
        confirmed(Uptime(0)).await;
        let_join(rig).await;
        last_index(&raft).await;

        let later = Duration::from_millis(2);
        tokio::time::sleep(later).await;
        let before = shared.now();
        while rig.sent.try_recv().is_ok() {}
        raft.send(Tick).await.unwrap();
        let asked = loop {
            let sent = tokio::time::timeout(TIMEOUT, rig.sent.recv()).await;
            let sent = sent.expect("a heartbeat in time").expect("a network");
            if sent.r#type == MSG_HEARTBEAT && !sent.context.is_empty() {
                break sent;
            }
        };
        let after = shared.now();
        assert!(shared.confirmation().began < before, "nobody has answered");

        tokio::time::sleep(later).await;
        raft.do_send(Step(vec![raftpb::Message {
            r#type: MSG_HEARTBEAT_RESP,
            from: asked.to,
            to: LOCAL,
            term: asked.term,
            context: asked.context,
            ..Default::default()
        }]));
        confirmed(before).await;
        assert!(shared.confirmation().began <= after, "dated by the answer");
    });
}

/// Another leader may have renewed the lease between the two terms of this member.
#[test]
fn a_revoke_of_an_earlier_term_is_not_proposed() {
    with_member(async |rig| {
        rig.found();
        rig.applied().await;
        go_on_alone(rig).await;
        let (term, before) = (rig.shared.term(), last_index(&rig.raft).await);
        for (decided, entries) in [(Term(term.0 - 1), 0), (term, 1)] {
            let (mut revoke, _revoked) = proposal(100 + entries);
            let command = Command::LeaseRevoke(pb::LeaseRevokeRequest { id: 5 });
            revoke.data = LoggedCommand::new(revoke.id, command).encode();
            rig.raft.do_send(LeaderProposals(decided, <_>::default(), vec![revoke]));
            assert_eq!(last_index(&rig.raft).await, before + entries, "decided in term {decided}");
        }
    });
}

/// Makes this member the leader of member 3, which never responds.
async fn lead_a_silent_member(rig: &mut Rig) {
    rig.found();
    rig.applied().await;
    go_on_alone(rig).await;
    let_join(rig).await;
}

/// No entry commits here, so the lessor still knows the lease that the client has revoked.
#[test]
fn an_expiry_is_not_proposed_behind_a_grant_of_its_id() {
    with_member(async |rig| {
        lead_a_silent_member(rig).await;
        let of = |id, command| {
            let (proposal, result) = proposal(id);
            (Proposal { data: LoggedCommand::new(id, command).encode(), ..proposal }, result)
        };
        let revoke = |id| Command::LeaseRevoke(pb::LeaseRevokeRequest { id });
        let grant = |id| Command::LeaseGrant(pb::LeaseGrantRequest { id, ttl: 60 });
        let before = last_index(&rig.raft).await;
        // The first grant is on its way to the WAL, and the second may still be queued.
        let ((logged, _logged), (queued, _queued)) = (of(200, grant(7)), of(201, grant(8)));
        rig.raft.do_send(Requests { proposals: vec![logged], reads: Vec::new() });
        last_index(&rig.raft).await;
        rig.raft.do_send(Requests { proposals: vec![queued], reads: Vec::new() });
        let (expiries, mut results): (Vec<_>, Vec<_>) =
            [7, 8, 9].into_iter().map(|id| of(id as u64, revoke(id))).unzip();
        rig.raft.do_send(LeaderProposals(rig.shared.term(), <_>::default(), expiries));
        assert_eq!(last_index(&rig.raft).await, before + 3, "two grants and the expiry of 9");
        for result in results.drain(..2) {
            assert!(matches!(result.await, Ok(Err(RequestError::Outdated))));
        }
    });
}

async fn last_index(raft: &Addr<RaftActor>) -> u64 {
    // Query twice, because the first query may be handled before a pending `drive`.
    raft.send(GetStatus).await.unwrap();
    raft.send(GetStatus).await.unwrap().last_index.0
}

/// Proposes a local write. Keep the receiver, since raft drops cancelled proposals.
fn put(raft: &Addr<RaftActor>, id: u64) -> oneshot::Receiver<ProposalResult> {
    let (put, answer) = proposal(id);
    raft.do_send(Requests { proposals: vec![put], reads: Vec::new() });
    answer
}

/// Simulates a proposal that member 3 forwards.
fn pass_on(raft: &Addr<RaftActor>) {
    raft.do_send(Step(vec![raftpb::Message {
        r#type: MSG_PROP,
        from: 3,
        to: LOCAL,
        entries: vec![raftpb::Entry { data: "put".into(), ..Default::default() }],
        ..Default::default()
    }]));
}

/// Batching matters because each append costs every follower an fsync.
#[test]
fn a_leader_proposes_together_what_comes_while_its_log_writes() {
    with_member(async |rig| {
        lead_a_silent_member(rig).await;
        let raft = rig.raft.clone();
        let before = last_index(&raft).await;
        let resume = hang(&rig.wal);
        let _first = put(&raft, 100);
        assert_eq!(last_index(&raft).await, before + 1, "nothing is on its way to the log");
        let _second = put(&raft, 101);
        pass_on(&raft);
        assert_eq!(last_index(&raft).await, before + 1, "proposed while the log writes");
        drop(resume);
        proposed(&raft, before + 3).await;
    });
}

/// Returns a proposal that the applier can decode.
fn command(id: u64) -> (Proposal, oneshot::Receiver<ProposalResult>) {
    let (request, answer) = proposal(id);
    (
        Proposal { data: LoggedCommand::new(id, test_support::put("k", "v")).encode(), ..request },
        answer,
    )
}

/// Sends a request as a transport actor does.
fn submit(rig: &Rig, id: u64) -> oneshot::Receiver<ProposalResult> {
    let (put, answer) = command(id);
    rig.raft.do_send(Requests { proposals: vec![put], reads: Vec::new() });
    answer
}

/// Waits until the raft log has entry `index`.
async fn proposed(raft: &Addr<RaftActor>, index: u64) {
    let began = Instant::now();
    while last_index(raft).await < index {
        assert!(began.elapsed() < TIMEOUT, "never proposed");
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
}

async fn gathers_while_the_log_writes(rig: &Rig) {
    let raft = rig.raft.clone();
    let before = last_index(&raft).await;
    let resume = hang(&rig.wal);
    let _first = submit(rig, 100);
    assert_eq!(last_index(&raft).await, before + 1);
    let _second = submit(rig, 101);
    assert_eq!(last_index(&raft).await, before + 1);
    drop(resume);
    proposed(&raft, before + 2).await;
}

/// Waits until all WAL writes have finished. It never sleeps, so a paused clock does not advance.
async fn written(rig: &Rig) {
    let (view, began) = (&rig.shared.raft, std::time::Instant::now());
    while view.persisted.load(Ordering::Acquire) < view.appended.load(Ordering::Acquire) {
        assert!(began.elapsed() < TIMEOUT, "the log does not answer");
        tokio::task::yield_now().await;
    }
}

#[test]
fn a_single_node_cluster_gathers_what_comes_while_its_log_writes() {
    with_member(async |rig| {
        rig.found();
        rig.applied().await;
        go_on_alone(rig).await;
        gathers_while_the_log_writes(rig).await;
    });
}

#[test]
fn only_a_member_with_others_keeps_many_entries_in_memory() {
    with_member(async |rig| {
        let held = async |rig: &Rig| {
            let last = last_index(&rig.raft).await;
            last + 1 - rig.raft.send(GetStatus).await.unwrap().first_index.0
        };
        rig.found();
        rig.requests(vec![test_support::put("k", &"v".repeat(16 << 10)); 20]);
        rig.applied().await;
        rig.acted().await;
        assert!(held(rig).await > 20);
        go_on_alone(rig).await;
        assert!(held(rig).await < 10);
    });
}

/// Returns whether the latest commit index has yet to be sent to the WAL writer.
#[derive(Message)]
#[rtype(result = "bool")]
struct CommitWaits;

impl Handler<CommitWaits> for RaftActor {
    type Result = bool;

    fn handle(&mut self, _: CommitWaits, _: &mut Self::Context) -> bool {
        self.wal.unsaved_state.is_some()
    }
}

#[test]
fn the_commit_index_is_written_after_a_tick_without_entries_or_at_a_stop() {
    for stops in [false, true] {
        with_member(async |rig| {
            rig.found();
            rig.applied().await;
            go_on_alone(rig).await;
            tokio::time::pause();
            let _answer = submit(rig, 100);
            last_index(&rig.raft).await;
            written(rig).await;
            last_index(&rig.raft).await;
            rig.raft.send(Tick).await.unwrap();
            assert!(rig.raft.send(CommitWaits).await.unwrap());
            match stops {
                true => rig.raft.do_send(SaveCommit),
                false => rig.raft.do_send(Tick),
            }
            assert!(!rig.raft.send(CommitWaits).await.unwrap());
            tokio::time::resume();
        });
    }
}

/// Stops the actor.
#[derive(Message)]
#[rtype(result = "()")]
struct End;

impl Handler<End> for RaftActor {
    type Result = ();

    fn handle(&mut self, _: End, ctx: &mut Self::Context) {
        ctx.stop();
    }
}

#[test]
fn requests_that_raft_has_not_taken_end_with_it() {
    actix::System::new().block_on(async {
        let dir = tempfile::tempdir().unwrap();
        let mut rig = Rig::start(dir.path(), false);
        rig.found();
        rig.applied().await;
        rig.acted().await;
        rig.raft.do_send(End);
        let early = submit(&rig, 100);
        let early = tokio::time::timeout(TIMEOUT, early).await;
        assert!(early.expect("told in time").is_err());
        let late = submit(&rig, 101);
        assert!(late.await.is_err());
    });
}

/// Queued writes must not be left behind. A stream of lease revokes would keep the WAL busy and
/// starve them, and during a leadership transfer the node would refuse them.
#[test]
fn what_waits_is_proposed_with_a_revoke_and_before_a_transfer() {
    with_member(async |rig| {
        lead_a_silent_member(rig).await;
        let raft = rig.raft.clone();
        let before = last_index(&raft).await;
        let resume = hang(&rig.wal);
        let _first = put(&raft, 100);
        assert_eq!(last_index(&raft).await, before + 1);
        let _second = put(&raft, 101);
        pass_on(&raft);
        assert_eq!(last_index(&raft).await, before + 1);
        let (revoke, _revoked) = proposal(102);
        raft.do_send(LeaderProposals(rig.shared.term(), <_>::default(), vec![revoke]));
        assert_eq!(last_index(&raft).await, before + 4, "left behind by a revoke");
        let _third = put(&raft, 103);
        pass_on(&raft);
        assert_eq!(last_index(&raft).await, before + 4);
        raft.do_send(TransferLeader(MemberId(3)));
        assert_eq!(last_index(&raft).await, before + 6, "refused by a transfer");
        drop(resume);
    });
}

/// Two callers add a member concurrently, and both pass the first check.
#[test]
fn a_change_that_has_waited_for_another_is_checked_again() {
    with_member(async |rig| {
        rig.found();
        rig.applied().await;
        go_on_alone(rig).await;
        let mut answers = Vec::new();
        for id in [3, 4] {
            let shared = rig.shared.clone();
            let allowed = move || match shared.published.load().members.members().len() {
                1 => Ok(()),
                _ => Err(ReconfigError::NotEnoughStarted),
            };
            assert_eq!(allowed(), Ok(()));
            let (reply, answer) = oneshot::channel();
            rig.raft.do_send(ChangeConf { change: join(id), allowed: Box::new(allowed), reply });
            answers.push(tokio::time::timeout(TIMEOUT, answer));
        }
        let refused = answers.pop().unwrap().await.expect("an answer in time").unwrap();
        let too_few = ReconfigError::NotEnoughStarted;
        assert!(matches!(refused, Err(RequestError::Reconfig(error)) if error == too_few));
        assert!(answers.pop().unwrap().await.expect("an answer in time").unwrap().is_ok());
    });
}

/// Sets how many entries and bytes are kept for slow followers.
#[derive(Message)]
#[rtype(result = "()")]
struct Keep(u64, usize);

impl Handler<Keep> for RaftActor {
    type Result = ();

    fn handle(&mut self, Keep(entries, bytes): Keep, _: &mut Self::Context) {
        (self.options.catch_up_entries, self.retention.bytes_max) = (entries, bytes);
    }
}

/// Trims the raft log, and returns the number of entries left.
#[derive(Message)]
#[rtype(result = "usize")]
struct Trim;

impl Handler<Trim> for RaftActor {
    type Result = usize;

    fn handle(&mut self, _: Trim, _: &mut Self::Context) -> usize {
        self.trim_log();
        self.node.log_len()
    }
}

/// Pretends that member 3 received a snapshot 40 s ago.
#[derive(Message)]
#[rtype(result = "()")]
struct SnapshotArrivedEarlier;

impl Handler<SnapshotArrivedEarlier> for RaftActor {
    type Result = ();

    fn handle(&mut self, _: SnapshotArrivedEarlier, _: &mut Self::Context) {
        self.deps.shared.reachable.up(MemberId(3));
        self.retention
            .snapshots
            .insert(MemberId(3), Some(Instant::now() - Duration::from_secs(40)));
    }
}

#[test]
fn the_log_is_held_until_a_repaired_member_has_caught_up() {
    is_held_until_caught_up(|rig| {
        rig.raft.do_send(HoldLog { member: MemberId(3), transfer_ended: true })
    });
}

#[test]
fn the_log_is_held_until_the_receiver_of_a_snapshot_has_caught_up() {
    is_held_until_caught_up(|rig| rig.raft.do_send(SnapshotArrivedEarlier));
}

#[test]
fn the_log_is_not_held_for_a_receiver_that_is_gone() {
    with_member(async |rig| {
        rig.found();
        rig.applied().await;
        go_on_alone(rig).await;
        assert!(add_learner(rig, 3).await);
        rig.raft.send(SnapshotArrivedEarlier).await.unwrap();
        rig.raft.do_send(Keep(0, usize::MAX));
        assert!(rig.raft.send(Trim).await.unwrap() > 1);
        rig.shared.reachable.down(MemberId(3));
        assert!(rig.raft.send(Trim).await.unwrap() <= 1);
    });
}

async fn add_learner(rig: &Rig, id: u64) -> bool {
    let r#type = raftpb::ConfChangeType::AddLearnerNode as i32;
    let change = raftpb::ConfChange { r#type, ..join(id) };
    let (reply, added) = oneshot::channel();
    rig.raft.do_send(ChangeConf { change, allowed: Box::new(|| Ok(())), reply });
    added.await.unwrap().is_ok()
}

fn is_held_until_caught_up(hold: fn(&Rig)) {
    is_held_beyond(Keep(0, usize::MAX), hold);
    is_held_beyond(Keep(u64::MAX, 0), hold);
}

fn is_held_beyond(keep: Keep, hold: fn(&Rig)) {
    with_member(async |rig| {
        rig.found();
        rig.applied().await;
        go_on_alone(rig).await;
        assert!(add_learner(rig, 3).await);
        hold(rig);
        rig.raft.do_send(keep);
        // Append one more entry: a refused conf change also enters the raft log.
        assert!(!add_learner(rig, 3).await);
        let status = rig.raft.send(GetStatus).await.unwrap();
        let (term, index) = (status.term.0, status.last_index.0);
        assert_eq!(rig.raft.send(Trim).await.unwrap() as u64, index);

        let r#type = quorate_core::raft::MSG_APP_RESP;
        let ack = raftpb::Message { r#type, from: 3, to: LOCAL, term, index, ..Default::default() };
        rig.raft.do_send(Step(vec![ack]));
        assert!(rig.raft.send(Trim).await.unwrap() <= 1);
    });
}

/// Sets the backlog at which proposals are delayed.
#[derive(Message)]
#[rtype(result = "()")]
struct LimitBacklog(usize);

impl Handler<LimitBacklog> for RaftActor {
    type Result = ();

    fn handle(&mut self, LimitBacklog(bytes): LimitBacklog, _: &mut Self::Context) {
        self.proposals.backlog_bytes_max = bytes;
    }
}

#[test]
fn a_leader_with_a_backlog_delays_proposals_until_it_is_applied() {
    with_member(async |rig| {
        lead_a_silent_member(rig).await;
        let before = last_index(&rig.raft).await;
        rig.raft.do_send(LimitBacklog(1));
        let propose_empty = |id| {
            let (request, answer) = proposal(id);
            let proposals = vec![Proposal { data: Default::default(), ..request }];
            rig.raft.do_send(Requests { proposals, reads: Vec::new() });
            answer
        };
        let reach = async |index| {
            let began = Instant::now();
            while last_index(&rig.raft).await < index {
                assert!(began.elapsed() < TIMEOUT, "entry {index} is not proposed");
            }
        };
        let _first = propose_empty(200);
        let index = before + 1;
        reach(index).await;
        // Let the WAL finish, so that only the backlog can delay the next proposal.
        let view = &rig.shared.raft;
        while view.persisted.load(Ordering::Acquire) < view.appended.load(Ordering::Acquire) {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        let _second = propose_empty(201);
        // `LeaderProposals` must not flush the delayed client writes.
        rig.raft.do_send(LeaderProposals(rig.shared.term(), <_>::default(), Vec::new()));
        assert_eq!(last_index(&rig.raft).await, index);

        let (r#type, term) = (quorate_core::raft::MSG_APP_RESP, view.term.load(Ordering::Acquire));
        let ack = raftpb::Message { r#type, from: 3, to: LOCAL, term, index, ..Default::default() };
        rig.raft.do_send(Step(vec![ack]));
        reach(index + 1).await;
    });
}
