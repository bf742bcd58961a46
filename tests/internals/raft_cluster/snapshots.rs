//! Tests followers that need a snapshot.

use super::*;

#[test]
fn a_follower_too_far_behind_gets_a_snapshot() {
    let mut cluster = Cluster::new(3, 14);
    let leader = cluster.elect();
    let follower = cluster.ids().into_iter().find(|id| *id != leader).expect("three members");
    cluster.cut.insert(follower);
    for _ in 0..20 {
        cluster.put(leader, "a");
    }
    let applied = cluster.node(leader).last_applied();
    cluster.node(leader).compact(applied);
    assert_eq!((cluster.node(leader).log_len(), cluster.node(leader).log_bytes()), (0, 0));
    cluster.cut.clear();
    cluster.tick(10);
    assert_eq!(cluster.members[&follower].snapshots, 1);
    assert_eq!(cluster.node(follower).first_index(), Index(applied.0 + 1));
    cluster.put(leader, "b");
    assert_eq!(cluster.members[&follower].applied, cluster.members[&leader].applied);
    assert_eq!(cluster.node(follower).conf_state().voters, [1, 2, 3]);
    cluster.crash(follower, 0);
    cluster.start(follower);
    cluster.put(leader, "c");
    cluster.tick(2);
    assert_eq!(cluster.members[&follower].applied, cluster.members[&leader].applied);
}

/// The sent snapshot is newer than the one that raft was offered, so the follower acknowledges more
/// than raft expects.
#[test]
fn a_snapshot_may_be_newer_than_the_one_on_offer() {
    let mut cluster = Cluster::new(3, 21);
    cluster.made_late = true;
    let leader = cluster.elect();
    let follower = cluster.ids().into_iter().find(|id| *id != leader).expect("three members");
    cluster.cut.insert(follower);
    for _ in 0..10 {
        cluster.put(leader, "a");
    }
    cluster.offer(leader);
    let offered = cluster.node(leader).last_applied();
    cluster.node(leader).compact(offered);
    for _ in 0..10 {
        cluster.put(leader, "b");
    }
    let applied = cluster.node(leader).last_applied();
    cluster.cut.clear();
    cluster.tick(10);
    assert_eq!(cluster.members[&follower].snapshots, 1);
    assert_eq!(cluster.node(follower).first_index(), Index(applied.0 + 1));
    cluster.put(leader, "c");
    assert_eq!(cluster.members[&follower].applied, cluster.members[&leader].applied);
    let status = cluster.node(leader).status();
    let progress = status.progress.iter().find(|peer| peer.id.0 == follower).expect("a peer");
    assert_eq!(progress.state, ProgressState::Replicate);
    assert_eq!(progress.matched, status.last_index);
    // The leader's log holds only entries that it has sent, so the next snapshot is enough too.
    cluster.cut.insert(follower);
    cluster.put(leader, "d");
    let applied = cluster.node(leader).last_applied();
    cluster.node(leader).compact_to_bytes(0);
    assert_eq!(cluster.node(leader).first_index(), Index(applied.0 + 1));
    cluster.cut.clear();
    cluster.tick(10);
    assert_eq!(cluster.members[&follower].snapshots, 2);
    cluster.put(leader, "e");
    assert_eq!(cluster.members[&follower].applied, cluster.members[&leader].applied);
}

/// While a snapshot is being installed no election begins here, however long it takes.
#[test]
fn a_member_with_half_a_snapshot_does_not_campaign() {
    let mut cluster = Cluster::new(3, 15);
    cluster.elect();
    let conf_state = cluster.node(1).conf_state();
    let term = cluster.node(1).term().0 + 1;
    let metadata = SnapshotMetadata { conf_state: Some(conf_state), index: 50, term };
    let snapshot = Some(Snapshot { metadata: Some(metadata), data: Bytes::new() });
    let message = Message { r#type: SNAP, from: 2, to: 1, term, snapshot, ..Default::default() };
    cluster.node(1).step(message).expect("in order");
    for stage in 0..3 {
        cluster.node(1).advance_ticks(100);
        cluster.node(1).campaign();
        assert_eq!(cluster.node(1).role(), Role::Follower, "stage {stage}");
        let timeout = Message { r#type: 14, from: 2, to: 1, term, ..Default::default() };
        cluster.node(1).step(timeout).expect("in order");
        assert_eq!(cluster.node(1).role(), Role::Follower, "stage {stage}");
        match stage {
            0 => cluster.drain(1),
            _ => {
                let numbers: Vec<_> =
                    cluster.member(1).writes.iter().map(|write| write.number).collect();
                numbers.into_iter().for_each(|number| cluster.node(1).persisted(number));
            }
        }
    }
    // A conf change from before the snapshot comes too late to be applied: its members know of it
    // already.
    let remove = conf_change(ConfChangeType::RemoveNode, 3);
    let state = cluster.node(1).apply_conf_change(Index(49), Some(&remove)).expect("sound");
    assert_eq!(state.voters, [1, 2, 3]);
    cluster.node(1).applied(Index(50));
    cluster.node(1).advance_ticks(1);
    assert_eq!(cluster.node(1).role(), Role::PreCandidate, "its time is long up");
}
