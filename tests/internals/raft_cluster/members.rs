//! Tests membership changes.

use super::*;

#[test]
fn a_learner_catches_up_is_promoted_and_removed() {
    let mut cluster = Cluster::new(3, 7);
    let leader = cluster.elect();
    cluster.put(leader, "a");
    cluster.add(4, Disk::default());
    cluster.change(ConfChangeType::AddLearnerNode, 4);
    cluster.tick(3);
    let state = cluster.node(4).conf_state();
    assert_eq!((state.voters, state.learners), (vec![1, 2, 3], vec![4]));
    let status = cluster.node(leader).status();
    assert_eq!(
        status.progress.iter().map(|peer| peer.learner).collect::<Vec<_>>(),
        [false, false, false, true]
    );
    assert_eq!(status.progress[3].state, ProgressState::Replicate);
    assert_eq!(cluster.members[&4].applied, cluster.members[&leader].applied);
    // A learner forwards proposals and reads, but does not stand in elections.
    cluster.put(4, "b");
    let read = cluster.read(4);
    cluster.quiet();
    assert!(cluster.answered(4, read));
    cluster.node(4).campaign();
    assert_eq!(cluster.node(4).role(), Role::Follower);

    cluster.change(ConfChangeType::AddNode, 4);
    assert_eq!(cluster.node(4).conf_state().voters, [1, 2, 3, 4]);
    let before = cluster.node(leader).conf_state();
    cluster.change(ConfChangeType::UpdateNode, 4);
    assert_eq!(cluster.node(leader).conf_state(), before);
    cluster.change(ConfChangeType::RemoveNode, 4);
    assert_eq!(cluster.node(leader).conf_state().voters, [1, 2, 3]);
    let kinds: Vec<_> = cluster
        .log
        .values()
        .filter(|entry| entry.r#type == 1)
        .skip(3)
        .map(|entry| confchange::decode(&entry.data).expect("sound"))
        .collect();
    let expected = [
        ConfChangeType::AddLearnerNode,
        ConfChangeType::AddNode,
        ConfChangeType::UpdateNode,
        ConfChangeType::RemoveNode,
    ];
    assert_eq!(kinds, expected.map(|kind| conf_change(kind, 4)), "etcd's numbers in the log");
    assert_eq!(cluster.applied_data(), ["a", "b"]);
}

#[test]
fn a_removed_leader_steps_down_and_the_others_elect() {
    let mut cluster = Cluster::new(3, 8);
    let old = cluster.elect();
    cluster.change(ConfChangeType::RemoveNode, old);
    assert_eq!(cluster.node(old).role(), Role::Follower);
    assert_eq!(cluster.node(old).propose(Bytes::new()), Err(ProposeError::Stopped));
    let new = cluster.elect();
    assert_ne!(new, old);
    cluster.put(new, "a");
    assert_eq!(cluster.node(new).conf_state().voters.len(), 2);
}

#[test]
fn a_second_conf_change_waits_for_the_first() {
    let mut cluster = Cluster::new(1, 9);
    let leader = cluster.elect();
    let change = conf_change(ConfChangeType::AddLearnerNode, 2);
    cluster.node(leader).propose_conf_change(&change).expect("leads");
    assert_eq!(
        cluster.node(leader).propose_conf_change(&change),
        Err(ProposeError::ConfChangePending)
    );
    cluster.quiet();
    assert_eq!(cluster.node(leader).propose_conf_change(&change), Ok(()));
}

/// A follower of etcd's forwards its server's conf change with etcd's numbers; the bytes must reach
/// the raft log as they are.
#[test]
fn a_forwarded_conf_change_keeps_its_bytes() {
    // Zero fields written out, as etcd up to 3.6 does: type UpdateNode, then AddLearnerNode with an
    // unknown field 9.
    for data in [&b"\x08\x00\x10\x02\x18\x02\x22\x02{}"[..], b"\x08\x05\x10\x03\x18\x07\x48\x01"] {
        let mut cluster = Cluster::new(3, 10);
        let leader = cluster.elect();
        let from = if leader == 1 { 2 } else { 1 };
        let entry = Entry {
            r#type: EntryType::EntryConfChange as i32,
            data: Bytes::copy_from_slice(data),
            ..Default::default()
        };
        let message =
            Message { r#type: 2, from, to: leader, entries: vec![entry], ..Default::default() };
        cluster.node(leader).step(message).expect("in order");
        cluster.quiet();
        assert_eq!(cluster.log.values().next_back().map(|entry| &entry.data[..]), Some(data));
        for id in cluster.ids() {
            assert_eq!(
                cluster.members[&id].disk.entries.last().map(|entry| &entry.data[..]),
                Some(data)
            );
        }
    }
}
