//! Tests leaders whose disk hangs.

use super::*;

/// The election timeout of all members, and the tick in which a stall is noticed.
const STALLED: usize = 11;

#[test]
fn a_leader_whose_disk_hangs_hands_over_and_comes_back() {
    for n in [3, 5] {
        let mut cluster = Cluster::new(n, 6);
        let old = cluster.elect();
        let term = cluster.node(old).term();
        cluster.member(old).hangs = true;
        // An idle disk is never stalled.
        cluster.tick(2 * STALLED);
        assert!(!cluster.node(old).is_disk_stalled());
        cluster.put(old, "a");
        assert_eq!(cluster.applied_data(), ["a"], "the others are enough for that");
        cluster.tick(STALLED - 1);
        assert!(cluster.node(old).is_leader() && !cluster.node(old).is_disk_stalled());
        cluster.tick(1);
        let new = cluster.leader().expect("a leader within the same tick");
        assert!(new != old && cluster.node(new).term() == Term(term.0 + 1));
        assert!(cluster.node(old).is_fenced() && !cluster.node(new).is_fenced());
        cluster.put(new, "b");
        // The old leader stands in no election, not even on request, and its silence does not
        // disturb the others.
        cluster.node(old).campaign();
        cluster.tick(50);
        assert_eq!(cluster.node(old).role(), Role::Follower);
        assert_eq!((cluster.leader(), cluster.node(new).term()), (Some(new), Term(term.0 + 1)));
        assert!(cluster.node(old).last_settled().0 < cluster.members[&new].applied);

        cluster.member(old).hangs = false;
        cluster.quiet();
        cluster.tick(1);
        assert!(!cluster.node(old).is_disk_stalled() && !cluster.node(old).is_fenced());
        assert_eq!(cluster.members[&old].applied, cluster.members[&new].applied);
        // The old leader may lead again.
        cluster.node(new).transfer_leader(MemberId(old));
        cluster.quiet();
        assert_eq!(cluster.elect(), old);
        assert_eq!(cluster.applied_data(), ["a", "b"]);
    }
}

#[test]
fn a_leader_whose_disk_hangs_steps_down_if_nobody_takes_over() {
    let mut cluster = Cluster::new(3, 7);
    let old = cluster.elect();
    cluster.member(old).hangs = true;
    cluster.put(old, "a");
    cluster.tick(STALLED - 1);
    // From here on the leader hears the others, but they do not hear it.
    for _ in 0..6 {
        assert!(cluster.node(old).is_leader());
        for id in cluster.ids() {
            cluster.node(id).tick();
            cluster.drain(id);
        }
        cluster.network.retain(|message| message.from != old);
        cluster.quiet();
    }
    cluster.node(old).tick();
    assert!(!cluster.node(old).is_leader() && cluster.node(old).is_fenced());
    cluster.quiet();
    let new = cluster.elect();
    assert_ne!(new, old);
    cluster.put(new, "b");
    assert_eq!(cluster.applied_data(), ["a", "b"]);
}

#[test]
fn a_leader_that_nobody_could_replace_goes_on_without_its_disk() {
    let mut cluster = Cluster::new(1, 8);
    let leader = cluster.elect();
    cluster.member(leader).hangs = true;
    cluster.put(leader, "a");
    cluster.tick(5 * STALLED);
    assert!(cluster.node(leader).is_leader() && cluster.node(leader).is_disk_stalled());
    assert!(!cluster.node(leader).is_fenced() && cluster.applied_data().is_empty());
    cluster.member(leader).hangs = false;
    cluster.quiet();
    assert_eq!(cluster.applied_data(), ["a"]);

    // All disks hang. Reads go on, and writes go on as soon as one other disk answers.
    let mut cluster = Cluster::new(3, 8);
    let leader = cluster.elect();
    for id in cluster.ids() {
        cluster.member(id).hangs = true;
    }
    cluster.put(leader, "a");
    cluster.tick(5 * STALLED);
    assert_eq!(cluster.leader(), Some(leader));
    let read = cluster.read(leader);
    cluster.quiet();
    assert!(cluster.answered(leader, read) && cluster.applied_data().is_empty());
    for id in cluster.ids() {
        cluster.member(id).hangs = id == leader;
    }
    cluster.quiet();
    cluster.tick(2);
    assert_ne!(cluster.elect(), leader);
    assert_eq!(cluster.applied_data(), ["a"]);
}

/// A driver whose disk has enough pending writes takes no whole output. Messages that need no disk
/// must not wait for it.
#[test]
fn what_needs_no_disk_does_not_wait_for_a_whole_output() {
    let mut cluster = Cluster::new(3, 9);
    let leader = cluster.elect();
    cluster.node(leader).propose(Bytes::from_static(b"a")).expect("leads");
    cluster.drain(leader);
    cluster.network.clear();
    cluster.node(leader).tick();
    cluster.node(leader).propose(Bytes::from_static(b"b")).expect("leads");
    let output = cluster.node(leader).output_beside_disk().expect("heartbeats");
    let kinds: BTreeSet<u32> = output.messages.iter().map(|message| message.r#type).collect();
    assert_eq!(kinds, [APP, HEARTBEAT].into());
    assert!(output.number.is_none() && output.entries.is_empty() && output.leader.is_none());
    assert!(cluster.node(leader).output_beside_disk().is_none());

    // The old leader learns of the new leader. It sends nothing in the new term, which is not on
    // its disk yet.
    let (from, term) = (leader % 3 + 1, cluster.node(leader).term().0 + 1);
    let heartbeat =
        Message { r#type: HEARTBEAT, from, to: leader, term, commit: 1, ..Default::default() };
    cluster.node(leader).step(heartbeat).expect("in order");
    let output = cluster.node(leader).output_beside_disk().expect("news");
    let now = LeaderChange { leader: MemberId(from), term: Term(term), role: Role::Follower };
    assert_eq!((output.leader, output.messages.len()), (Some(now), 0));
    // The held-back messages come with the next whole output, once it is on disk.
    cluster.drain(leader);
    assert!(cluster.network.is_empty());
    cluster.persist(leader, usize::MAX);
    cluster.drain(leader);
    assert!(cluster.network.iter().any(|message| message.r#type == HEARTBEAT_RESP));
}

#[test]
fn what_waits_for_a_disk_is_bounded() {
    // Shared by all entries, so that this test needs no such memory.
    let large = Bytes::from(vec![0; 32 << 20]);
    let mut cluster = Cluster::new(1, 10);
    let leader = cluster.elect();
    let node = cluster.node(leader);
    let (mut taken, mut last) = (0, None);
    while node.propose(large.clone()).is_ok() {
        taken += 1;
        last = node.output().number;
    }
    assert_eq!(taken, 16);
    assert_eq!(node.propose(Bytes::new()), Err(ProposeError::DiskBehind));
    node.persisted(last.expect("entries are written"));
    node.output();
    node.applied(node.committed());
    assert_eq!(node.propose(Bytes::new()), Ok(()));
}

/// The engine may be on another disk than the WAL. If that disk hangs, the WAL goes on.
#[test]
fn what_waits_for_the_applier_is_bounded() {
    let large = Bytes::from(vec![0; 32 << 20]);
    let mut cluster = Cluster::new(1, 11);
    let leader = cluster.elect();
    let node = cluster.node(leader);
    let mut taken = 0;
    while node.propose(large.clone()).is_ok() {
        taken += 1;
        let written = node.output().number;
        node.persisted(written.expect("an entry is written"));
    }
    assert_eq!(taken, 16);
    let given_out = node.output().committed.last().map(|entry| Index(entry.index));
    node.applied(given_out.expect("the last entry is committed"));
    assert_eq!(node.propose(Bytes::new()), Ok(()));
}

/// Followers whose disks hang still answer heartbeats, so their leader stays.
#[test]
fn what_waits_for_a_quorum_is_bounded() {
    let mut cluster = Cluster::new(3, 12);
    let leader = cluster.elect();
    (1..=3).for_each(|id| cluster.node(id).limit_backlog(4000));
    for _ in 0..4 {
        cluster.node(leader).propose(vec![0; 1000].into()).expect("room");
        cluster.drain(leader);
        cluster.persist(leader, usize::MAX);
    }
    assert_eq!(cluster.node(leader).propose(Bytes::new()), Err(ProposeError::DiskBehind));
    cluster.quiet();
    cluster.put(leader, "a");
    assert_eq!(cluster.applied_data().len(), 5);
}
