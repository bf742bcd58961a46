//! Tests followers whose log has been rolled back, and so differs from what the leader has
//! recorded.

use super::*;

/// Member 1 in `term`. Its raft log ends in the entries 4 to 6 of term 2, which are not known as
/// committed.
fn follower(term: u64) -> Node {
    let mut entries = bootstrapped(3).entries;
    entries.extend((4..=6).map(|index| Entry { term: 2, index, ..Default::default() }));
    let restored = RestoredState {
        hard_state: HardState { term, vote: 0, commit: 3 },
        conf_state: ConfState { voters: vec![1, 2, 3], ..Default::default() },
        entries,
        applied: Index(3),
        ..Default::default()
    };
    Node::new(&config(1, 0), restored).expect("sound")
}

fn heartbeat(term: u64, commit: u64) -> Message {
    Message { r#type: HEARTBEAT, from: 2, to: 1, term, commit, ..Default::default() }
}

#[test]
fn an_acknowledgement_in_an_unknown_term_proves_a_loss() {
    let mut node = follower(2);
    assert!(node.step(heartbeat(3, 5)).expect_err("lost").proves_loss());
    assert_eq!((node.term(), node.committed()), (Term(2), Index(3)));
    assert!(node.output().messages.is_empty());
    assert_eq!(node.step(heartbeat(3, 0)), Ok(()), "the first heartbeat of a new leader");
}

#[test]
fn a_heartbeat_commits_only_in_a_log_that_ends_in_its_term() {
    let mut node = follower(2);
    node.step(heartbeat(2, 5)).expect("sound");
    assert_eq!(node.committed(), Index(5));

    for (log_term, committed) in [(2, 5), (3, 3)] {
        let mut node = follower(3);
        node.step(heartbeat(3, 5)).expect("may be sound");
        assert_eq!(node.committed(), Index(3));
        let stepped = node.step(Message { r#type: APP, index: 5, log_term, ..heartbeat(3, 5) });
        assert_eq!(stepped.is_err_and(|error| error.proves_loss()), log_term == 3);
        assert_eq!(node.committed(), Index(committed));
    }
}

#[test]
fn a_member_that_starts_from_a_copy_is_sent_no_snapshot() {
    for lost_answers in 0..3 {
        let mut cluster = Cluster::new(3, 14);
        let leader = cluster.elect();
        let repaired = if leader == 1 { 2 } else { 1 };
        cluster.crash(repaired, 0);
        // Long enough that the leader knows that the member is down.
        cluster.tick(25);
        (0..20).for_each(|_| cluster.put(leader, "a"));
        let SnapshotMetadata { index, term, .. } = cluster.position(leader);
        cluster.offer(leader);
        cluster.node(leader).compact(Index(index));
        cluster.put(leader, "b");
        let hard_state = HardState { term, vote: repaired, commit: index };
        cluster.member(repaired).disk =
            Disk { hard_state, front: (index, term), entries: Vec::new(), applied: index };
        cluster.start(repaired);
        for round in 0..4 {
            cluster.node(leader).tick();
            cluster.node(repaired).tick();
            cluster.drain(leader);
            while let Some(message) = cluster.network.first() {
                assert_ne!(message.r#type, SNAP);
                let to = message.to;
                if message.r#type == APP_RESP && round < lost_answers {
                    cluster.network.remove(0);
                } else {
                    cluster.deliver(0);
                    cluster.drain(to);
                }
            }
        }
        cluster.quiet();
        assert_eq!(cluster.members[&repaired].applied, index + 1);
    }
}

/// A new leader may know less of the commit index than its follower, and needs its responses to
/// send appends again.
#[test]
fn heartbeats_below_the_snapshot_are_answered_within_an_election_timeout() {
    let restored = RestoredState {
        hard_state: HardState { term: 3, vote: 0, commit: 9 },
        conf_state: ConfState { voters: vec![1, 2, 3], ..Default::default() },
        snapshot: (Index(9), Term(2)),
        applied: Index(9),
        ..Default::default()
    };
    let mut node = Node::new(&config(1, 0), restored).expect("sound");
    let mut answers = Vec::new();
    for _ in 0..9 {
        node.step(heartbeat(3, 5)).expect("sound");
        answers.extend(node.output().messages.iter().map(|answer| (answer.r#type, answer.index)));
        node.tick();
    }
    answers.dedup();
    assert_eq!(answers, [(APP_RESP, 9), (HEARTBEAT_RESP, 0)]);
}
