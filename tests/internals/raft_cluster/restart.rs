//! Tests restarts from intact and from damaged raft storage.

use super::*;

#[test]
fn a_disk_that_does_not_fit_together_is_refused() {
    let refused = |restored: RestoredState| {
        Node::new(&config(1, 0), restored).err().expect("refused").to_string()
    };
    let entries = bootstrapped(3).entries;
    let sound = RestoredState {
        hard_state: HardState { term: 1, vote: 0, commit: 3 },
        entries: entries.clone(),
        ..Default::default()
    };
    assert!(Node::new(&config(1, 0), sound.clone()).is_ok());
    assert_eq!(
        refused(RestoredState { applied: Index(4), ..sound.clone() }),
        "applied index 4 is beyond the last log entry 3: entries are missing from the log"
    );
    assert_eq!(
        refused(RestoredState {
            hard_state: HardState { commit: 5, ..sound.hard_state },
            ..sound.clone()
        }),
        "commit index 5 is beyond the last log entry 3: entries are missing from the log"
    );
    assert_eq!(
        refused(RestoredState { snapshot: (Index(7), Term(1)), entries: vec![], ..sound.clone() }),
        "applied index 0 is below the snapshot at 7: entries between are gone"
    );
    assert_eq!(
        refused(RestoredState { entries: entries[1..].to_vec(), ..sound.clone() }),
        "the log is broken"
    );
    let conf_state = ConfState { voters: vec![1, 2], learners: vec![2], ..Default::default() };
    assert_eq!(
        refused(RestoredState { conf_state, ..sound.clone() }),
        "conf state: a member twice in its conf state"
    );
    let none = Config { heartbeat_ticks: 0, ..config(1, 0) };
    assert_eq!(
        Node::new(&none, sound).err().expect("refused").to_string(),
        "raft configuration: heartbeat ticks are 0"
    );
}

/// The crash came after the entries were written but before the hard state, or after the engine had
/// passed the hard state.
#[test]
fn commit_and_term_are_raised_to_what_the_disk_shows() {
    let restored = RestoredState {
        hard_state: HardState::default(),
        entries: bootstrapped(3).entries,
        conf_state: ConfState { voters: vec![1, 2, 3], ..Default::default() },
        applied: Index(3),
        ..Default::default()
    };
    let node = Node::new(&config(1, 0), restored).expect("sound");
    assert_eq!((node.term(), node.committed(), node.last_applied()), (Term(1), Index(3), Index(3)));
}

/// Member 1 is down while two learners are promoted, and then crashes in the append that has both
/// promotions. With the three voters from before them, it would win with the vote of member 2
/// alone, and overwrite a write that the other three have acknowledged.
#[test]
fn a_torn_append_of_two_conf_changes_elects_nobody_with_the_old_voters() {
    let mut cluster = Cluster::new(3, 11);
    cluster.node(3).campaign();
    cluster.quiet();
    for learner in [4, 5] {
        cluster.add(learner, Disk::default());
        cluster.change(ConfChangeType::AddLearnerNode, learner);
        cluster.tick(3);
    }
    cluster.crash(1, 0);
    cluster.change(ConfChangeType::AddNode, 4);
    cluster.change(ConfChangeType::AddNode, 5);
    cluster.crash(2, 0);

    cluster.start(1);
    cluster.quiet();
    while cluster.member(1).writes.iter().all(|write| write.entries.is_empty()) {
        if cluster.network.is_empty() {
            cluster.node(3).tick();
        } else {
            cluster.deliver(0);
        }
        cluster.running().into_iter().for_each(|id| cluster.drain(id));
    }
    cluster.tear(1);
    let disk = &cluster.member(1).disk;
    assert_eq!(disk.entries.len() as u64, disk.hard_state.commit + 2, "both promotions are kept");

    cluster.put(3, "acknowledged");
    assert_eq!(cluster.applied_data(), ["acknowledged"]);
    (3..=5).for_each(|id| cluster.crash(id, 0));
    (1..=2).for_each(|id| cluster.start(id));
    cluster.quiet();
    cluster.node(1).campaign();
    cluster.quiet();
    assert_eq!(cluster.leader(), None, "two of five voters have elected a leader");

    (3..=5).for_each(|id| cluster.start(id));
    let leader = cluster.elect();
    cluster.put(leader, "later");
    cluster.tick(3);
    assert_eq!(cluster.applied_data(), ["acknowledged", "later"]);
    assert_eq!(cluster.members[&1].applied, cluster.members[&leader].applied);
}
