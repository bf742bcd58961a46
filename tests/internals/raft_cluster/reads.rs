//! Tests linearizable reads.

use super::*;

#[test]
fn reads_wait_for_the_first_commit_of_a_term_and_share_a_round() {
    let mut cluster = Cluster::new(3, 11);
    let old = cluster.elect();
    cluster.put(old, "a");
    let new = cluster.ids().into_iter().find(|id| *id != old).expect("three members");
    cluster.node(old).transfer_leader(MemberId(new));
    // Step by step until the new leader leads, before anything of its term commits.
    while !cluster.node(new).is_leader() {
        for id in cluster.ids() {
            cluster.drain(id);
            cluster.persist(id, usize::MAX);
            cluster.drain(id);
        }
        if !cluster.network.is_empty() && !cluster.node(new).is_leader() {
            cluster.deliver(0);
        }
    }
    let local = cluster.read(new);
    let third = 6 - old - new;
    let entry = Entry { data: Bytes::copy_from_slice(&77u64.to_be_bytes()), ..Default::default() };
    let forwarded = Message {
        r#type: READ_INDEX,
        from: third,
        to: new,
        entries: vec![entry],
        ..Default::default()
    };
    cluster.node(new).step(forwarded).expect("in order");
    cluster.drain(new);
    assert!(cluster.network.iter().all(|message| message.r#type != HEARTBEAT), "not asked yet");
    let mut answers = 0;
    while !cluster.network.is_empty()
        || cluster.ids().iter().any(|id| !cluster.members[id].writes.is_empty())
    {
        for id in cluster.ids() {
            cluster.drain(id);
            cluster.persist(id, usize::MAX);
            cluster.drain(id);
        }
        answers +=
            cluster.network.iter().filter(|message| message.r#type == READ_INDEX_RESP).count();
        if !cluster.network.is_empty() {
            cluster.deliver(0);
        }
    }
    assert!(cluster.answered(new, local));
    assert!(answers > 0, "the other member's read was kept and answered");

    // A single round for several reads: the answer to the last read confirms them all.
    let reads: Vec<_> = (0..3).map(|_| cluster.read(new)).collect();
    cluster.drain(new);
    let last = reads[2].to_be_bytes();
    cluster.network.retain(|message| message.context.starts_with(&last));
    assert!(!cluster.network.is_empty());
    cluster.quiet();
    assert!(reads.iter().all(|read| cluster.answered(new, *read)));
}

#[test]
fn a_lost_read_is_answered_when_asked_again() {
    let mut cluster = Cluster::new(3, 12);
    let leader = cluster.elect();
    let follower = cluster.ids().into_iter().find(|id| *id != leader).expect("three members");
    for id in [leader, follower] {
        let read = cluster.read(id);
        cluster.drain(id);
        cluster.network.clear();
        cluster.quiet();
        assert!(!cluster.answered(id, read));
        assert_eq!(cluster.node(id).reads_waiting(), 1);
        cluster.node(id).retry_reads();
        cluster.quiet();
        assert!(cluster.answered(id, read));
        assert_eq!(cluster.node(id).reads_waiting(), 0);
    }
    let read = cluster.read(follower);
    cluster.node(follower).forget_read(read);
    cluster.quiet();
    assert!(!cluster.answered(follower, read));
}

/// The read went to a leader that is gone. It goes to the next leader without a timer.
#[test]
fn a_read_follows_the_leader() {
    let mut cluster = Cluster::new(3, 13);
    let old = cluster.elect();
    let follower = cluster.ids().into_iter().find(|id| *id != old).expect("three members");
    cluster.cut.insert(old);
    let read = cluster.read(follower);
    cluster.quiet();
    assert!(!cluster.answered(follower, read));
    for _ in 0..100 {
        cluster.tick(1);
        if cluster.leader().is_some() {
            break;
        }
    }
    assert!(cluster.answered(follower, read));
}

/// The answer to a heartbeat comes so late that another member leads: it confirms the reads from
/// that time, but no later read, whatever the context.
#[test]
fn a_late_answer_confirms_no_later_read() {
    // Members of etcd up to 3.6 ask again under the same context.
    for same_context in [false, true] {
        // Among three, a follower's read takes no heartbeats.
        let mut cluster = Cluster::new(5, 22);
        let old = cluster.elect();
        let others: Vec<u64> = cluster.ids().into_iter().filter(|id| *id != old).collect();
        let read = cluster.read(others[0]);
        cluster.drain(others[0]);
        let asked = cluster.network[0].clone();
        cluster.node(others[0]).retry_reads();
        cluster.drain(others[0]);
        let again = cluster.network.pop().expect("the second question");
        assert_eq!(
            (asked.r#type, again.r#type, cluster.network.len()),
            (READ_INDEX, READ_INDEX, 1)
        );
        let again = if same_context { asked } else { again };

        cluster.deliver(0);
        cluster.drain(old);
        while !cluster.network.is_empty() {
            assert_eq!(cluster.network[0].r#type, HEARTBEAT);
            cluster.deliver(0);
            if cluster.network.iter().all(|message| message.r#type != HEARTBEAT) {
                break;
            }
        }
        others.iter().for_each(|id| cluster.drain(*id));
        let late = cluster.network.split_off(2);
        assert!(late.iter().map(|message| message.r#type).eq([HEARTBEAT_RESP; 2]));
        cluster.quiet();
        assert!(cluster.answered(others[0], read), "two answers make a majority");

        // The leader's process is paused, and the others go on without it.
        cluster.cut.insert(old);
        while cluster.leader().is_none() {
            others.iter().for_each(|id| cluster.node(*id).tick());
            cluster.quiet();
        }
        let new = cluster.elect();
        cluster.put(new, "a");
        cluster.cut.clear();

        assert!(cluster.node(old).is_leader(), "it has heard nothing yet");
        let read = cluster.read(old);
        cluster.node(old).step(again).expect("in order");
        for answer in late {
            cluster.node(old).step(answer).expect("in order");
        }
        // Asserts that no read is answered with an index of before.
        cluster.drain(old);
        assert!(!cluster.answered(old, read), "a leader that was replaced has answered");
        cluster.tick(3);
        assert!(cluster.answered(old, read), "the new one has told the index");
    }
}

/// The leader is cut off and gets no ticks, as in a stopped process. Meanwhile, its successor
/// commits a put.
#[test]
fn a_paused_leader_that_was_replaced_answers_no_read() {
    let mut cluster = Cluster::new(3, 11);
    let old = cluster.elect();
    cluster.put(old, "a");
    cluster.cut.insert(old);
    for _ in 0..200 {
        for id in cluster.ids().into_iter().filter(|id| *id != old) {
            cluster.node(id).tick();
        }
        cluster.quiet();
    }
    let new = cluster.leader().expect("the others elect");
    cluster.put(new, "b");
    assert_eq!(cluster.applied_data(), ["a", "b"]);

    assert!(cluster.node(old).is_leader(), "nobody has told it");
    let read = cluster.read(old);
    cluster.quiet();
    assert!(!cluster.answered(old, read));
}

/// Begins a read at `asker`. Returns it, and the types of the messages that the leader then sends.
fn forward_read(cluster: &mut Cluster, asker: u64, leader: u64) -> (u64, BTreeSet<u32>) {
    let read = cluster.read(asker);
    cluster.drain(asker);
    cluster.deliver(0);
    cluster.drain(leader);
    (read, cluster.network.iter().map(|message| message.r#type).collect())
}

#[test]
fn only_a_voter_that_is_a_quorum_with_the_leader_reads_without_heartbeats() {
    for voters in 2..=5 {
        let mut cluster = Cluster::new(voters, 23);
        let leader = cluster.elect();
        cluster.add(9, Disk::default());
        cluster.change(ConfChangeType::AddLearnerNode, 9);
        cluster.tick(3);
        let for_voter = if voters <= 3 { READ_INDEX_RESP } else { HEARTBEAT };
        for (asker, expected) in [(leader % voters + 1, for_voter), (9, HEARTBEAT)] {
            let (read, sent) = forward_read(&mut cluster, asker, leader);
            assert_eq!(sent, BTreeSet::from([expected]), "member {asker}, {voters} voters");
            cluster.quiet();
            assert!(cluster.answered(asker, read));
        }
    }
}

#[test]
fn the_read_index_of_a_replaced_leader_confirms_no_read() {
    let mut cluster = Cluster::new(3, 24);
    let old = cluster.elect();
    cluster.cut.insert(old);
    while cluster.leader().is_none() {
        (1..=3).filter(|id| *id != old).for_each(|id| cluster.node(id).tick());
        cluster.quiet();
    }
    let new = cluster.elect();
    cluster.put(new, "a");
    let follower = 6 - old - new;
    let (own, forwarded) = (cluster.read(old), cluster.read(follower));
    cluster.drain(follower);
    let request = cluster.network.pop().expect("a request for the index");
    cluster.node(old).step(Message { to: old, ..request }).expect("in order");
    cluster.drain(old);
    cluster.network.retain(|message| message.r#type == READ_INDEX_RESP);
    assert_eq!(cluster.network.len(), 1);
    cluster.cut.clear();
    cluster.quiet();
    assert!(!cluster.answered(old, own) && !cluster.answered(follower, forwarded));
}
