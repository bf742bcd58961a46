//! Tests elections and leadership transfers.

use super::*;

#[test]
fn pre_vote_keeps_the_term_of_an_isolated_member() {
    let mut cluster = Cluster::new(3, 4);
    let leader = cluster.elect();
    let term = cluster.node(leader).term();
    let follower = cluster.ids().into_iter().find(|id| *id != leader).expect("three members");
    cluster.cut.insert(follower);
    cluster.tick(50);
    assert_eq!(cluster.node(follower).term(), term);
    assert_eq!(cluster.node(follower).role(), Role::PreCandidate);
    cluster.cut.clear();
    cluster.tick(30);
    assert_eq!((cluster.elect(), cluster.node(leader).term()), (leader, term), "undisturbed");
}

#[test]
fn an_isolated_leader_steps_down_and_the_others_go_on() {
    let mut cluster = Cluster::new(3, 5);
    let old = cluster.elect();
    cluster.cut.insert(old);
    cluster.tick(45);
    assert_eq!(cluster.member(old).leader.role, Role::PreCandidate, "it lost its quorum");
    assert_eq!(cluster.node(old).propose(Bytes::new()), Err(ProposeError::NoLeader));
    let new = cluster.elect();
    assert_ne!(new, old);
    cluster.put(new, "a");
    cluster.cut.clear();
    cluster.tick(30);
    assert_eq!(cluster.applied_data(), ["a"]);
    assert_eq!(cluster.members[&old].applied, cluster.members[&new].applied);
}

#[test]
fn leadership_moves_to_whom_it_is_given() {
    let mut cluster = Cluster::new(3, 6);
    let old = cluster.elect();
    let new = cluster.ids().into_iter().find(|id| *id != old).expect("three members");
    cluster.node(old).transfer_leader(MemberId(new));
    assert_eq!(cluster.node(old).transferee(), MemberId(new));
    assert_eq!(cluster.node(old).propose(Bytes::new()), Err(ProposeError::Transferring));
    cluster.quiet();
    assert_eq!(cluster.elect(), new);
    // A transfer to an absent member is given up after an election timeout.
    cluster.cut.insert(old);
    cluster.node(new).transfer_leader(MemberId(old));
    cluster.tick(11);
    assert_eq!(cluster.node(new).transferee(), MemberId(0));
    cluster.put(new, "a");
}

#[test]
fn a_member_in_quarantine_neither_votes_nor_campaigns_nor_appends() {
    let mut cluster = Cluster::new(3, 4);
    cluster.node(1).set_quarantined(true);
    cluster.cut.insert(3);
    cluster.node(1).campaign();
    cluster.tick(100);
    assert_eq!(cluster.leader(), None);
    cluster.cut.clear();
    cluster.tick(100);
    let leader = cluster.leader().expect("the others are a quorum");
    cluster.put(leader, "a");
    let node = cluster.node(1);
    assert_eq!((node.role(), node.term().0, node.committed().0), (Role::Follower, 1, 3));
    node.set_quarantined(false);
    cluster.tick(30);
    assert_eq!(cluster.node(1).committed(), cluster.node(leader).committed());
}
