//! Tests log replication, and which messages a member may send before it has persisted the entries.

use super::*;

#[test]
fn a_sole_voter_commits_what_it_persisted_and_nothing_sooner() {
    let mut cluster = Cluster::new(1, 1);
    cluster.node(1).campaign();
    assert!(cluster.node(1).is_leader());
    cluster.node(1).propose(Bytes::from_static(b"a")).expect("leads");
    cluster.drain(1);
    assert_eq!(cluster.node(1).committed(), Index(1), "nothing is on disk yet");
    cluster.persist(1, usize::MAX);
    assert_eq!(cluster.node(1).committed(), Index(3));
    cluster.quiet();
    assert_eq!(cluster.applied_data(), ["a"]);
    assert_eq!(cluster.node(1).in_flight(), 0);
}

#[test]
fn a_follower_answers_only_after_its_disk() {
    let mut cluster = Cluster::new(3, 2);
    let leader = cluster.elect();
    let follower = if leader == 1 { 2 } else { 1 };
    cluster.node(leader).propose(Bytes::from_static(b"a")).expect("leads");
    cluster.drain(leader);
    let sent = std::mem::take(&mut cluster.network);
    assert_eq!(sent.len(), 2, "the leader's own disk need not be waited for");
    let append = sent.into_iter().find(|message| message.to == follower).expect("sent");
    cluster.node(follower).step(append).expect("in order");
    cluster.drain(follower);
    assert!(cluster.network.is_empty());
    // Questions and proposals to the leader do not depend on the follower's disk, so they do not
    // wait for it.
    cluster.node(follower).propose(Bytes::from_static(b"b")).expect("knows the leader");
    cluster.node(follower).read_index(7);
    cluster.drain(follower);
    let asked: Vec<u32> = cluster.network.drain(..).map(|message| message.r#type).collect();
    assert_eq!(asked, [PROP, READ_INDEX]);
    cluster.persist(follower, 1);
    cluster.drain(follower);
    assert_eq!(cluster.network.len(), 1);
    assert_eq!((cluster.network[0].r#type, cluster.network[0].index), (APP_RESP, 5));
}

#[test]
fn an_entry_reaches_all_and_survives_a_restart_of_all() {
    let mut cluster = Cluster::new(3, 3);
    let leader = cluster.elect();
    cluster.put(leader, "a");
    let follower = cluster.ids().into_iter().find(|id| *id != leader).expect("three members");
    cluster.put(follower, "b");
    for id in cluster.ids() {
        assert_eq!(cluster.node(id).last_applied(), Index(6));
        cluster.crash(id, 0);
    }
    for id in cluster.ids() {
        cluster.start(id);
    }
    cluster.quiet();
    let leader = cluster.elect();
    cluster.put(leader, "c");
    assert_eq!(cluster.applied_data(), ["a", "b", "c"]);
    assert!(cluster.ids().into_iter().all(|id| cluster.members[&id].applied == 8));
}

#[test]
fn a_write_takes_three_messages_for_each_follower() {
    let mut cluster = Cluster::new(3, 1);
    let leader = cluster.elect();
    for data in ["1", "2", "3"] {
        let before = cluster.sent;
        cluster.put(leader, data);
        assert_eq!(cluster.sent - before, 6, "append, answer, commit index: to and from two");
        let committed = cluster.node(leader).committed();
        for id in cluster.running() {
            assert_eq!(cluster.node(id).last_applied(), committed);
        }
    }
}

/// Otherwise each commit would wake the WAL's thread, and fill the driver's queue while the disk is
/// busy.
#[test]
fn a_new_commit_index_alone_is_no_write() {
    let mut cluster = Cluster::new(3, 1);
    let leader = cluster.elect();
    cluster.member(leader).hangs = true;
    cluster.put(leader, "a");
    assert_eq!(cluster.node(leader).committed(), cluster.node(leader).last_index());
    assert_eq!(cluster.node(leader).in_flight(), 1, "the entry alone");
    cluster.member(leader).hangs = false;
    cluster.quiet();
    assert_eq!(cluster.node(leader).in_flight(), 0);
    assert_eq!(cluster.node(leader).last_applied(), cluster.node(leader).committed());
}

#[test]
fn proposals_wait_for_each_other_only_while_all_disks_are_busy() {
    let mut cluster = Cluster::new(3, 1);
    let leader = cluster.elect();
    let follower = if leader == 1 { 2 } else { 1 };
    let propose = |cluster: &mut Cluster, id| {
        cluster.node(id).propose(Bytes::from_static(b"a")).expect("a leader");
        cluster.drain(id);
        cluster.node(id).may_gather()
    };
    assert!(!cluster.node(leader).may_gather(), "nothing is on its way");
    assert!(!propose(&mut cluster, follower), "the leader gathers");
    cluster.quiet();
    assert!(propose(&mut cluster, leader));
    cluster.persist(leader, 1);
    assert!(!cluster.node(leader).may_gather(), "its own disk takes more");
    cluster.quiet();
    cluster.member(leader).hangs = true;
    assert!(propose(&mut cluster, leader));
    cluster.quiet();
    assert!(!cluster.node(leader).may_gather(), "the others take more");
    assert!(propose(&mut cluster, leader));
    cluster.node(leader).tick();
    cluster.node(leader).tick();
    assert!(!cluster.node(leader).may_gather(), "its disk lags");

    let mut alone = Cluster::new(1, 1);
    let leader = alone.elect();
    assert!(!propose(&mut alone, leader), "no message is spared");
}

#[test]
fn a_lost_acknowledgement_is_asked_for_with_the_next_heartbeat() {
    let mut cluster = Cluster::new(3, 1);
    let leader = cluster.elect();
    let deaf = cluster.running().into_iter().find(|id| *id != leader).expect("a follower");
    let matched = |cluster: &mut Cluster| {
        let status = cluster.node(leader).status();
        let of = |id| status.progress.iter().find(|peer| peer.id.0 == id).expect("a peer").matched;
        (of(deaf), of(leader))
    };
    cluster.node(leader).propose(Bytes::from_static(b"1")).expect("a leader");
    cluster.drain(leader);
    while !cluster.network.is_empty() {
        cluster.deliver(0);
        for id in cluster.running() {
            cluster.persist(id, usize::MAX);
            cluster.drain(id);
        }
        cluster.network.retain(|message| message.from != deaf);
    }
    cluster.quiet();
    // The follower has the entry and knows that it is committed, but the leader has no
    // acknowledgement.
    assert_eq!(cluster.node(deaf).last_applied(), cluster.node(leader).committed());
    let (told, last) = matched(&mut cluster);
    assert!(told < last);
    cluster.tick(1);
    let (told, last) = matched(&mut cluster);
    assert_eq!(told, last);
}

/// The sole voter elects itself at once; a learner must not hear of it before term and vote are on
/// disk.
#[test]
fn a_sole_voter_is_silent_until_its_vote_is_on_disk() {
    let mut cluster = Cluster::new(1, 16);
    cluster.add(2, Disk::default());
    cluster.change(ConfChangeType::AddLearnerNode, 2);
    cluster.tick(3);
    cluster.crash(1, 0);
    cluster.start(1);
    cluster.quiet();
    cluster.node(1).campaign();
    assert!(cluster.node(1).is_leader());
    cluster.node(1).propose(Bytes::from_static(b"a")).expect("leads");
    cluster.drain(1);
    assert!(cluster.network.is_empty());
    cluster.persist(1, usize::MAX);
    cluster.drain(1);
    assert!(!cluster.network.is_empty());
}

/// A rejection overtaken by an acknowledgement must not take the leader's next index back below it.
#[test]
fn a_late_rejection_is_ignored() {
    let mut cluster = Cluster::new(3, 17);
    let leader = cluster.elect();
    cluster.put(leader, "a");
    cluster.put(leader, "b");
    let follower = cluster.ids().into_iter().find(|id| *id != leader).expect("three members");
    cluster.node(leader).report_unreachable(MemberId(follower));
    let progress = |cluster: &mut Cluster| {
        let status = cluster.node(leader).status();
        status.progress.into_iter().find(|peer| peer.id.0 == follower).expect("a peer")
    };
    let before = progress(&mut cluster);
    assert_eq!(before.state, ProgressState::Probe);
    let term = cluster.node(leader).term().0;
    for (index, reject_hint) in [(before.matched.0, 2), (before.matched.0 + 1, 2), (3, 2)] {
        let late = Message {
            r#type: APP_RESP,
            from: follower,
            to: leader,
            term,
            index,
            reject: true,
            reject_hint,
            log_term: 1,
            ..Default::default()
        };
        cluster.node(leader).step(late).expect("in order");
        assert_eq!(progress(&mut cluster), before);
    }
    assert!(!cluster.node(leader).has_output());
}

/// Proposals a second through one voter whose disk answers at once. Run with
/// `--release -- --ignored --nocapture`.
#[test]
#[ignore = "a measurement"]
fn bench_sole_voter() {
    for batch in [1usize, 64] {
        let conf_state = ConfState { voters: vec![1], ..Default::default() };
        let restored = RestoredState { conf_state, ..Default::default() };
        let mut node = Node::new(&Config::new(MemberId(1), 0), restored).expect("sound");
        node.campaign();
        let data = Bytes::from(vec![0u8; 128]);
        let total = 1_000_000;
        let mut done = 0;
        let started = std::time::Instant::now();
        while done < total {
            for _ in 0..batch {
                node.propose(data.clone()).expect("leads");
            }
            while node.has_output() {
                let output = node.output();
                if let Some(number) = output.number {
                    node.persisted(number);
                }
                if let Some(last) = output.committed.last() {
                    done += output.committed.len();
                    node.applied(Index(last.index));
                }
            }
            if node.log_len() > 10_000 {
                node.compact(Index(node.last_applied().0 - 5000));
            }
        }
        let seconds = started.elapsed().as_secs_f64();
        println!("batch {batch}: {:.0} proposals/s", done as f64 / seconds);
    }
}

#[test]
fn a_leader_keeps_the_entries_that_a_member_lacks() {
    let mut cluster = Cluster::new(3, 12);
    let leader = cluster.elect();
    cluster.cut.insert(leader % 3 + 1);
    cluster.put(leader, "a");
    cluster.put(leader, "b");
    cluster.node(leader).compact_replicated(0);
    assert_eq!(cluster.node(leader).log_len(), 2);
    cluster.cut.clear();
    cluster.tick(2);
    for id in cluster.ids() {
        cluster.node(id).compact_replicated(0);
        assert_eq!(cluster.node(id).log_len(), 0);
    }
}
