//! Tests fast failover elections, and leadership transfers away from a slow disk.

use quorate_core::raft::failover::{Announcement, MoveCause};

use super::*;

const FAST: Announcement = Announcement {
    stamped_proposals: true,
    fast_elections: true,
    leader_priority: 0,
    holds_version: false,
};

/// Returns a cluster whose members have announced fast elections, its leader, and the followers.
fn announced(n: u64, seed: u64) -> (Cluster, u64, Vec<u64>) {
    let mut cluster = Cluster::new(n, seed);
    for id in 1..=n {
        (1..=n).for_each(|peer| cluster.node(id).set_announcement(MemberId(peer), FAST));
    }
    let leader = cluster.elect();
    (cluster, leader, (1..=n).filter(|id| *id != leader).collect())
}

fn report(cluster: &mut Cluster, followers: &[u64], leader: u64) {
    followers.iter().for_each(|id| cluster.node(*id).report_link_down(MemberId(leader)));
}

#[test]
fn a_dead_leader_is_replaced_in_two_ticks_and_one_term() {
    for (n, seed) in [3, 5, 7].into_iter().cycle().zip(0..30) {
        let (mut cluster, old, followers) = announced(n, seed);
        let term = cluster.node(old).term().0;
        cluster.crash(old, 0);
        report(&mut cluster, &followers, old);
        cluster.tick(2);
        let new = cluster.leader().expect("a leader");
        assert_eq!(cluster.node(new).term().0, term + 1);
        let moved = cluster.node(new).take_move().expect("a cause");
        assert_eq!((moved.cause, moved.from.0), (MoveCause::LinkDown, old));
    }
}

#[test]
fn a_leader_that_still_sends_survives_false_reports() {
    let (mut cluster, leader, followers) = announced(3, 1);
    for _ in 0..50 {
        report(&mut cluster, &followers, leader);
        for id in &followers {
            cluster.node(*id).tick();
        }
        cluster.quiet();
        cluster.node(leader).tick();
        cluster.quiet();
        assert_eq!(cluster.leader(), Some(leader), "deposed by a false report");
    }
}

/// The follower that has lost the leader still reaches the other follower.
#[test]
fn one_broken_link_deposes_no_leader() {
    let (mut cluster, leader, followers) = announced(3, 1);
    let (term, apart) = (cluster.node(leader).term(), followers[0]);
    report(&mut cluster, &[apart], leader);
    for _ in 0..50 {
        cluster.cut = [apart].into();
        cluster.node(leader).tick();
        cluster.quiet();
        cluster.cut = [leader].into();
        followers.iter().for_each(|id| cluster.node(*id).tick());
        cluster.quiet();
    }
    assert!(cluster.node(apart).is_isolated());
    cluster.cut.clear();
    cluster.tick(2);
    assert_eq!((cluster.leader(), cluster.node(apart).term()), (Some(leader), term));
    assert!(!cluster.node(apart).is_isolated());
}

#[test]
fn without_pre_votes_a_report_raises_no_term() {
    let conf_state = ConfState { voters: vec![1, 2, 3], ..Default::default() };
    let restored = RestoredState { conf_state, ..Default::default() };
    let mut node = Node::new(&Config { pre_vote: false, ..config(1, 0) }, restored).unwrap();
    (2..=3).for_each(|peer| node.set_announcement(MemberId(peer), FAST));
    node.step(Message { r#type: HEARTBEAT, from: 2, to: 1, term: 1, ..Default::default() })
        .unwrap();
    node.report_link_down(MemberId(2));
    (0..9).for_each(|_| node.tick());
    assert_eq!(node.term(), Term(1), "campaigned without a pre-vote");
}

/// That voter might lead next, and would not extend the leases.
#[test]
fn one_voter_without_fast_elections_turns_them_off() {
    let (mut cluster, old, followers) = announced(5, 1);
    for id in &followers[1..] {
        cluster.node(*id).set_announcement(MemberId(followers[0]), Announcement::default());
    }
    cluster.crash(old, 0);
    report(&mut cluster, &followers[1..], old);
    cluster.tick(9);
    assert_eq!(cluster.leader(), None, "elected before the timeout");
    cluster.elect();
}

#[test]
fn transfers_do_not_prolong_a_leader_that_is_cut_off() {
    let (mut cluster, leader, followers) = announced(3, 1);
    cluster.cut.insert(leader);
    for to in followers.iter().cycle().take(4) {
        cluster.node(leader).transfer_leader(MemberId(*to));
        cluster.tick(5);
    }
    assert!(!cluster.node(leader).is_leader(), "leads after two election timeouts");
}

/// Whichever member leads syncs only at every third tick.
#[test]
fn moves_that_do_not_help_become_rarer() {
    let (mut cluster, mut leader, _) = announced(3, WAITS_FOR_DISK);
    let mut moves = Vec::new();
    for tick in 1..2000 {
        for id in cluster.ids() {
            cluster.member(id).hangs = id == leader && tick % 3 != 0;
        }
        cluster.put(leader, "a");
        cluster.tick(1);
        cluster.ids().into_iter().for_each(|id| cluster.node(id).place_leader());
        cluster.quiet();
        if let Some(moved) = cluster.node(leader).take_move() {
            assert_eq!((moved.cause, Some(moved.to.0)), (MoveCause::SlowDisk, cluster.leader()));
            leader = moved.to.0;
            moves.push(tick);
        }
    }
    assert_eq!(moves, [30, 630, 1830]);
}
