//! Tests of the entries that the log passes to the applier.

use tokio::sync::oneshot;

use super::alone::{Tick, add_member, command, go_on_alone, push, with_member, written};
use super::*;
use crate::actors::rig::{LOCAL, PATIENCE, Rig, hang};
use crate::core::raft::MSG_HEARTBEAT;

/// Looks into raft. Its own messages would empty the relay.
struct Look<T>(fn(&RaftActor) -> T);

impl<T: 'static> Message for Look<T> {
    type Result = T;
}

impl<T: 'static> Handler<Look<T>> for RaftActor {
    type Result = MessageResult<Look<T>>;

    fn handle(&mut self, Look(at): Look<T>, _: &mut Self::Context) -> Self::Result {
        MessageResult(at(self))
    }
}

/// Whether raft has filled the relay, and has neither taken it back nor caught up since.
async fn foresees(rig: &Rig) -> bool {
    // The first look may find work half done.
    rig.raft.send(Look(|_| ())).await.unwrap();
    rig.raft.send(Look(|raft| raft.foreseen.is_some())).await.unwrap()
}

/// Runs a test of a member without others.
fn alone(test: impl AsyncFnOnce(&Rig)) {
    with_member(async |rig| {
        rig.found();
        rig.applied().await;
        go_on_alone(rig).await;
        test(rig).await;
    });
}

/// Lets raft propose a put. The log hangs until the first value is dropped.
async fn propose(rig: &Rig, id: u64) -> (oneshot::Sender<()>, oneshot::Receiver<Answer>) {
    written(rig).await;
    let log = hang(&rig.wal);
    let (_, answer) = push(rig, id);
    rig.raft.do_send(Requests::default());
    (log, answer)
}

/// As [`propose`], and the put is in the relay.
async fn fill(rig: &Rig, id: u64) -> (oneshot::Sender<()>, oneshot::Receiver<Answer>) {
    let proposed = propose(rig, id).await;
    assert!(foresees(rig).await);
    proposed
}

async fn answered(answer: oneshot::Receiver<Answer>) {
    let answer = tokio::time::timeout(PATIENCE, answer).await.expect("an answer in time");
    assert!(answer.expect("the caller is not forgotten").is_ok());
}

/// A message of a member that claims to lead in a later term.
fn later_leader(rig: &Rig) -> Step {
    let term = rig.shared.term().0 + 1;
    let r#type = MSG_HEARTBEAT;
    Step(vec![raftpb::Message { r#type, from: 9, to: LOCAL, term, ..Default::default() }])
}

fn put_as_leader(rig: &Rig) -> oneshot::Receiver<Answer> {
    let (proposal, answer) = command(200);
    rig.raft.do_send(AsLeader(vec![proposal]));
    answer
}

#[test]
fn a_put_waits_for_the_log_and_not_for_raft() {
    alone(async |rig| {
        let before = rig.shared.published.load_full();
        for count in 1..=10 {
            let (log, mut answer) = fill(rig, 100 + count).await;
            rig.applier_caught_up().await;
            assert!(answer.try_recv().is_err(), "answered while the log hangs");
            let _raft = hang(&rig.raft);
            drop(log);
            answered(answer).await;
            assert_eq!(rig.shared.raft.committed.load(Ordering::Acquire), before.applied.0 + count);
        }
        assert_eq!(rig.shared.published.load().store.revision(), before.store.revision() + 10);
    });
}

#[test]
fn the_log_leaves_raft_asleep_and_the_next_put_wakes_it() {
    alone(async |rig| {
        for id in 100..110 {
            let (log, answer) = fill(rig, id).await;
            drop(log);
            answered(answer).await;
            written(rig).await;
            assert!(foresees(rig).await, "raft was woken");
        }
        let (wakes, answer) = push(rig, 110);
        assert!(wakes, "raft would never look");
        rig.raft.do_send(Requests::default());
        answered(answer).await;
    });
}

/// No tick comes to their aid here.
#[test]
fn the_log_wakes_raft_for_requests_that_have_gathered() {
    alone(async |rig| {
        let (log, first) = fill(rig, 100).await;
        let (wakes, in_queue) = push(rig, 101);
        assert!(!wakes);
        drop(log);
        answered(first).await;
        answered(in_queue).await;

        let (log, first) = fill(rig, 102).await;
        let (proposal, in_raft) = command(103);
        rig.raft.do_send(Requests { proposals: vec![proposal], reads: Vec::new() });
        assert!(foresees(rig).await);
        drop(log);
        answered(first).await;
        answered(in_raft).await;
    });
}

#[test]
fn a_read_behind_a_relayed_put_needs_no_tick() {
    alone(async |rig| {
        let (log, put) = fill(rig, 100).await;
        let applier = hang(&rig.applier);
        drop(log);
        written(rig).await;
        let (log, next) = fill(rig, 101).await;
        let (waiter, mut read) = oneshot::channel();
        rig.raft.do_send(Requests { proposals: Vec::new(), reads: vec![waiter] });
        assert!(foresees(rig).await);
        drop(log);
        written(rig).await;
        assert!(read.try_recv().is_err(), "answered before the put is applied");
        drop(applier);
        let read = tokio::time::timeout(PATIENCE, read).await.expect("an answer in time");
        assert!(read.expect("the caller is not forgotten").is_ok());
        answered(put).await;
        answered(next).await;
    });
}

#[test]
fn a_put_that_raft_has_taken_back_is_answered() {
    alone(async |rig| {
        let (log, answer) = fill(rig, 100).await;
        rig.raft.send(Tick { is_late: false }).await.unwrap();
        rig.raft.send(GetStatus).await.unwrap();
        assert!(!foresees(rig).await);
        drop(log);
        answered(answer).await;
    });
}

/// The applier has the entry, and raft gets another message before it knows of the sync.
#[test]
fn raft_commits_what_the_log_has_sent_before_it_does_anything_else() {
    let messages: [fn(&Rig, Index); 9] = [
        |rig, _| rig.raft.do_send(GetStatus),
        |rig, _| rig.raft.do_send(AwaitApplied(oneshot::channel().0)),
        |rig, _| drop(put_as_leader(rig)),
        |rig, _| drop(add_member(rig)),
        |rig, _| rig.raft.do_send(Tick { is_late: false }),
        |rig, last| rig.raft.do_send(Applied(last)),
        |rig, _| rig.raft.do_send(SaveCommit),
        |rig, _| rig.raft.do_send(Abandon),
        |rig, _| rig.raft.do_send(later_leader(rig)),
    ];
    for send in messages {
        alone(async |rig| {
            let last = Index(rig.shared.published.load().applied.0 + 1);
            let (log, answer) = fill(rig, 100).await;
            let raft = hang(&rig.raft);
            send(rig, last);
            let committed = rig.raft.send(Look(|raft| raft.node.committed()));
            drop(log);
            answered(answer).await;
            drop(raft);
            assert_eq!(committed.await.unwrap(), last);
        });
    }
}

#[test]
fn a_proposal_behind_the_relay_is_answered_too() {
    for send in [put_as_leader, add_member] {
        alone(async |rig| {
            let (log, first) = fill(rig, 100).await;
            let second = send(rig);
            assert!(!foresees(rig).await);
            drop(log);
            answered(first).await;
            answered(second).await;
        });
        alone(async |rig| {
            let (log, first) = fill(rig, 100).await;
            let raft = hang(&rig.raft);
            let second = send(rig);
            drop(log);
            answered(first).await;
            drop(raft);
            answered(second).await;
        });
    }
}

/// A probe of the disk has the number of the last output, so its answer may come while the next one is written.
#[test]
fn the_answer_to_an_earlier_output_changes_nothing() {
    alone(async |rig| {
        let (log, answer) = fill(rig, 100).await;
        let look = Look(|raft| (raft.relay.clone(), raft.persisted));
        let (relay, earlier) = rig.raft.send(look).await.unwrap();
        let committed = || rig.shared.raft.committed.load(Ordering::Acquire);
        let before = committed();
        assert!(relay.persisted(earlier), "raft waits for the answer to its probe");
        assert_eq!(committed(), before, "sent while the log hangs");

        let raft = hang(&rig.raft);
        rig.raft.do_send(Persisted(earlier));
        let persisted = rig.raft.send(Look(|raft| raft.persisted));
        drop(log);
        answered(answer).await;
        drop(raft);
        assert!(persisted.await.unwrap() > earlier);
    });
}

#[test]
fn no_entry_overtakes_those_that_wait_for_a_slow_applier() {
    alone(async |rig| {
        let applier = hang(&rig.applier);
        let mut answers = Vec::new();
        for before in 0..APPLIES_IN_FLIGHT + 2 {
            let (_log, answer) = propose(rig, 100 + before as u64).await;
            assert_eq!(foresees(rig).await, before < APPLIES_IN_FLIGHT, "after {before} puts");
            answers.push(answer);
        }
        drop(applier);
        for answer in answers {
            answered(answer).await;
        }
    });
}

#[test]
fn a_member_that_has_stopped_leading_relays_nothing() {
    alone(async |rig| {
        let before = rig.shared.published.load().applied;
        let (log, _answer) = fill(rig, 100).await;
        rig.raft.send(later_leader(rig)).await.unwrap();
        drop(log);
        written(rig).await;
        assert_eq!(rig.raft.send(GetStatus).await.unwrap().commit, before);
        assert_eq!(rig.shared.published.load().applied, before);
    });
}

#[test]
fn a_member_that_stops_lets_the_callers_in_the_relay_go() {
    alone(async |rig| {
        let (_log, mut answer) = fill(rig, 100).await;
        rig.raft.send(Abandon).await.unwrap();
        assert!(matches!(answer.try_recv(), Err(oneshot::error::TryRecvError::Closed)));
    });
}
