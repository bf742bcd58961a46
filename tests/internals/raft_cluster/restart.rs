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
