use std::time::Duration;

use super::{Answer, Claim, Goal, Verdict, Window};
use crate::Id;
use crate::process::Sameness;
use crate::test_support::{agree, healthy};
use crate::{Cluster, GivenEndpoint, Metrics, Progress, Silence, State, Status, View};

fn judged(size: u64, change: impl FnOnce(&mut Cluster)) -> Cluster {
    let mut cluster = healthy(size, "");
    change(&mut cluster);
    cluster.judge();
    cluster
}

fn status(cluster: &mut Cluster, nth: usize) -> &mut Status {
    cluster.members[nth].status.as_mut().unwrap()
}

fn metrics(cluster: &mut Cluster, nth: usize) -> &mut Metrics {
    cluster.members[nth].metrics.as_mut().unwrap()
}

fn silence(cluster: &mut Cluster, nth: usize, state: State) {
    let member = &mut cluster.members[nth];
    (member.state, member.status, member.metrics, member.view) = (state, None, None, None);
}

fn alone(cluster: u64, member: u64) -> View {
    View { cluster: Id(cluster), members: Some([(Id(member), false)].into()) }
}

fn endpoint(member: Option<Id>, answer: Result<View, Silence>) -> GivenEndpoint {
    GivenEndpoint { address: "x:1".to_owned(), member, answer, name: None, sameness: None }
}

fn second_address(cluster: &mut Cluster, sameness: Sameness) {
    let given = endpoint(Some(Id(3)), Ok(cluster.view()));
    cluster.members[2].endpoint = "y:1".parse().ok();
    cluster.endpoints.push(GivenEndpoint { sameness: Some(sameness), ..given });
}

fn titles(cluster: &Cluster) -> Vec<&str> {
    cluster.problems.iter().map(|problem| &*problem.title).collect()
}

fn claims(cluster: &Cluster, verdict: Verdict) -> Vec<Claim> {
    let proofs = cluster.health.proofs.iter();
    proofs.filter(|proof| proof.verdict == verdict).map(|proof| proof.claim).collect()
}

#[test]
fn a_healthy_cluster_is_proved_and_says_how_many_may_stop() {
    for (size, may_stop) in [(1, 0), (2, 0), (3, 1), (4, 1), (5, 2)] {
        let cluster = judged(size, |_| ());
        assert_eq!((cluster.health.verdict, cluster.health.may_stop), (Verdict::Proved, may_stop));
        assert!(cluster.problems.is_empty());
    }
}

/// Each case has the claim that it refutes, the title of its problem, and how many of five members
/// may stop.
#[test]
fn each_fault_refutes_its_claim() {
    type Case = (Claim, &'static str, usize, fn(&mut Cluster));
    let split = "The servers are split into separate clusters: [m1, m2, m4, m5] and [m3]";
    let cases: [Case; 28] = [
        (Claim::Identity, "Separate servers answer as member 3: y:1, x:1", 0, |it| {
            second_address(it, Sameness::Differ("start times"));
        }),
        (Claim::Identity, "Another process than that at y:1 acts as m3", 0, |it| {
            it.members[2].endpoint = "y:1".parse().ok();
            metrics(it, 2).signs.identity.own = Some(Id(0xb3));
        }),
        (Claim::Identity, "Another process than that at y:1 acts as m3", 0, |it| {
            it.members[2].endpoint = "y:1".parse().ok();
            metrics(it, 0).signs.identity.peers.get_mut(&Id(3)).unwrap().push(None);
        }),
        (Claim::Identity, "m3 and m5 are in separate clusters with the same IDs", 0, |it| {
            status(it, 2).stays_at = Some(9);
        }),
        (Claim::Identity, "m3 and m5 are in separate clusters with the same IDs", 0, |it| {
            status(it, 2).peer_urls = Some(["http://a:1".to_owned()].into());
            status(it, 4).peer_urls = Some(["http://b:1".to_owned()].into());
        }),
        (
            Claim::Progress,
            "m3 took 2.5s to answer, longer than the election timeout of 2s",
            1,
            |it| {
                metrics(it, 0).signs.election = Some(Duration::from_secs(2));
                it.members[1].slowest = Duration::from_secs(2);
                it.members[2].slowest = Duration::from_millis(2500);
            },
        ),
        (Claim::Settings, "Several members are named m2: 2, 3", 2, |it| {
            it.members[2].name = "m2".to_owned();
        }),
        (
            Claim::Settings,
            "The stored peer URL of m3 is https://m3:2380, not the configured https://x:1",
            2,
            |it| metrics(it, 2).signs.configured_peer_urls = vec!["https://x:1".to_owned()],
        ),
        (Claim::Answers, "m3 is down", 1, |it| silence(it, 2, State::Down)),
        (Claim::Answers, "The endpoint x:1 does not answer", 2, |it| {
            let answer = Err(Silence::Failure("refused".to_owned()));
            it.endpoints.push(endpoint(None, answer));
        }),
        (Claim::Agreement, split, 0, |it| it.members[2].view = Some(alone(8, 3))),
        (Claim::Agreement, split, 0, |it| {
            it.members[2].view = Some(alone(9, 3));
            (status(it, 2).leader, status(it, 2).term) = (Some(Id(3)), 99);
        }),
        (
            Claim::Agreement,
            "The servers are split into separate clusters: [m1, m2, m3, m4, m5] and [x:1]",
            0,
            |it| {
                it.endpoints.push(endpoint(Some(Id(7)), Ok(alone(8, 7))));
            },
        ),
        (Claim::Agreement, "m3 names m3 as the leader, unlike m1, m2, m4, m5", 1, |it| {
            status(it, 2).leader = Some(Id(3));
        }),
        (Claim::Agreement, "m3 has no leader", 1, |it| status(it, 2).leader = None),
        (Claim::Agreement, "m3 is still in term 1, and the others are in term 2", 1, |it| {
            status(it, 2).term = 1;
        }),
        (Claim::Progress, "m3 is 4 entries behind", 1, |it| {
            (status(it, 2).applied_index, status(it, 2).progress) =
                (6, Progress::Behind("".into()));
        }),
        (Claim::Revisions, "Members hold different data: m3", 0, |it| status(it, 2).revision = 4),
        (Claim::Connections, "m3 has no connection to m1", 0, |it| {
            metrics(it, 2).signs.connected.retain(|peer| *peer != Id(1));
        }),
        (Claim::Certificates, "m1 could not connect to m3 again", 0, |it| {
            metrics(it, 0).signs.reconnectable.insert(Id(3), false);
        }),
        (Claim::Certificates, "m1 could not connect to m3 again", 0, |it| {
            it.members[2].peer_urls = vec!["http://elsewhere:2380".to_owned()];
            metrics(it, 2).signs.configured_peer_urls.clear();
            metrics(it, 0).signs.reconnectable.insert(Id(3), false);
        }),
        (Claim::Starts, "m3 cannot read a changed TLS file", 0, |it| {
            metrics(it, 2).signs.tls_files_unusable = true;
        }),
        (Claim::Starts, "m3 still runs with --force-new-cluster", 2, |it| {
            metrics(it, 2).signs.is_forced = true;
        }),
        (Claim::Starts, "m3 would remove all other members at its next start", 0, |it| {
            metrics(it, 2).signs.would_force = true;
        }),
        (Claim::Starts, "m3 cannot use its changed limits file", 0, |it| {
            metrics(it, 2).signs.limits.file_unusable = true;
        }),
        (Claim::Alarms, "The data of member 0 differs from that of the others", 0, |it| {
            status(it, 0).errors = vec!["etcdserver: no leader".into(), "alarm:CORRUPT".into()];
        }),
        (Claim::Alarms, "The cluster refuses writes: m2 has no space", 2, |it| {
            status(it, 0).errors = vec!["memberID:2 alarm:NOSPACE ".into()];
        }),
        (Claim::Space, "m3 uses 90 % of its space quota", 2, |it| {
            metrics(it, 2).gauges.insert("quotaUsedBytes", 90.0);
        }),
    ];
    for (claim, title, may_stop, change) in cases {
        let cluster = judged(5, change);
        assert_eq!(titles(&cluster), [title]);
        assert_eq!(claims(&cluster, Verdict::Refuted), [claim], "{title}");
        assert_eq!((cluster.health.may_stop, cluster.leader), (may_stop, Some(Id(1))), "{title}");
    }
}

#[test]
fn what_cannot_be_seen_is_unknown_and_no_problem() {
    let unseen = judged(3, |it| silence(it, 2, State::Unknown));
    assert_eq!(claims(&unseen, Verdict::Proved), [Claim::Alarms]);
    let etcd = judged(3, |it| metrics(it, 1).signs.reconnectable.clear());
    assert_eq!(claims(&etcd, Verdict::Unknown), [Claim::Certificates]);
    let blind = judged(3, |it| (it.members[1].metrics, status(it, 1).quota) = (None, None));
    assert_eq!(
        claims(&blind, Verdict::Unknown),
        [Claim::Identity, Claim::Connections, Claim::Certificates, Claim::Starts, Claim::Space]
    );
    for (cluster, may_stop) in [(unseen, 0), (etcd, 1), (blind, 0)] {
        assert_eq!((cluster.health.verdict, cluster.health.may_stop), (Verdict::Unknown, may_stop));
        assert!(cluster.problems.is_empty());
    }
}

#[test]
fn an_identity_is_proved_only_by_the_peers_or_by_having_none() {
    let unknown = |size, change: fn(&mut Cluster)| {
        let cluster = judged(size, change);
        assert!(cluster.problems.is_empty(), "{:?}", titles(&cluster));
        claims(&cluster, Verdict::Unknown)
    };
    fn as_etcd(cluster: &mut Cluster) {
        for nth in 0..cluster.members.len() {
            metrics(cluster, nth).signs.identity = Default::default();
            metrics(cluster, nth).signs.configured_peer_urls.clear();
        }
    }
    assert_eq!(unknown(3, |it| second_address(it, Sameness::Same)), []);
    assert_eq!(unknown(3, |it| second_address(it, Sameness::Unknown(""))), [Claim::Identity]);
    assert_eq!(unknown(3, as_etcd), [Claim::Identity]);
    assert_eq!(unknown(1, as_etcd), [Claim::Settings]);
    let dialled = |it: &mut Cluster| {
        as_etcd(it);
        it.members[0].is_at_peer_url = true;
    };
    assert_eq!(unknown(1, dialled), []);
}

#[test]
fn a_member_that_has_started_alone_is_a_problem_until_another_joins() {
    let alone = |size| judged(size, |it| metrics(it, 0).signs.started_alone = true);
    let title = "m1 is a cluster of its own, although its --initial-cluster names others";
    assert_eq!((titles(&alone(1)), titles(&alone(2))), (vec![title], Vec::new()));
}

#[test]
fn a_slow_answer_is_named_for_a_whole_window() {
    let mut window = Window::new(Duration::from_secs(3));
    let named = |second: u64| {
        let slowest = Duration::from_millis(if second == 1 { 1200 } else { 900 });
        window.add(Duration::from_secs(second), &judged(3, |it| it.members[2].slowest = slowest));
        let is_named = window.lapses().iter().any(|it| it.starts_with("m3 took 1.2s to answer"));
        (is_named, window.answer(&Goal::QuorumWithout(vec![Id(2)])) == Answer::Yes)
    };
    let seen = Vec::from_iter((0..6).map(named));
    assert_eq!(seen[2..], [(true, false), (true, false), (true, false), (false, true)]);
}

#[test]
fn a_stall_is_named_beside_what_it_has_caused() {
    let stall = "m3 took 4.0s to answer, longer than the default election timeout of 1s";
    let survey = |seconds, leader| {
        judged(3, |it| {
            it.members[2].slowest = Duration::from_secs(seconds);
            status(it, 2).leader = status(it, 2).leader.filter(|_| leader);
        })
    };
    let flaws = |window: &mut Window, cluster| {
        window.add(Duration::ZERO, &cluster);
        match window.answer(&Goal::QuorumWithout(vec![Id(2)])) {
            Answer::No(reasons) => reasons[1..].to_vec(),
            other => panic!("{other:?}"),
        }
    };
    let mut window = Window::new(Duration::from_secs(3));
    window.note_stalls(&survey(4, true));
    assert_eq!(flaws(&mut window, survey(0, false)), [stall, "m3 has no leader"]);
    assert_eq!(flaws(&mut window, survey(0, false)), ["m3 has no leader"]);
    assert_eq!(flaws(&mut window, survey(4, false)), [stall, "m3 has no leader"]);
    assert_eq!(flaws(&mut window, survey(4, true)), [stall]);
}

#[test]
fn only_voters_that_are_known_to_be_down_count_against_the_quorum() {
    let learner = judged(3, |it| {
        it.members[2].learner = true;
        silence(it, 2, State::Down);
        agree(it);
    });
    assert_eq!(titles(&learner), ["m3 is down"]);
    let one = judged(3, |it| silence(it, 2, State::Down));
    assert_eq!(titles(&one), ["One more failure stops the cluster", "m3 is down"]);
    let two = judged(3, |it| (1..3).for_each(|nth| silence(it, nth, State::Down)));
    assert_eq!(titles(&two)[0], "The cluster has no quorum, or no leader");
}

#[test]
fn the_voter_with_the_highest_index_is_the_one_to_recover_from() {
    let cluster = judged(3, |it| {
        it.members[2].learner = true;
        agree(it);
        for (nth, index) in [8, 7, 9].into_iter().enumerate() {
            (status(it, nth).raft_index, status(it, nth).leader) = (index, None);
        }
    });
    assert!(cluster.problems[0].advice.contains("recover from m1, "));
}

#[test]
fn revisions_are_compared_while_members_apply_writes() {
    let with = |revision, within| {
        let change = |it: &mut Cluster| {
            (status(it, 2).revision, status(it, 2).revision_within) = (revision, within);
        };
        judged(3, change).health.verdict
    };
    // The others have revision 5 at index 10.
    for (revision, within) in
        [(5, (30, 30)), (25, (30, 30)), (2, (7, 7)), (5, (7, 7)), (7, (9, 12))]
    {
        assert_eq!(with(revision, within), Verdict::Proved, "{revision} {within:?}");
    }
    for (revision, within) in
        [(4, (30, 30)), (26, (30, 30)), (1, (7, 7)), (6, (7, 7)), (8, (9, 12))]
    {
        assert_eq!(with(revision, within), Verdict::Refuted, "{revision} {within:?}");
    }
}

#[test]
fn the_remedy_fits_what_takes_the_space() {
    let commands = |file: i64, in_use: i64, keys: f64, is_alarmed: bool| {
        let cluster = judged(1, |it| {
            let page = format!(
                "etcd_mvcc_db_total_size_in_bytes {file}\netcd_debugging_mvcc_keys_total {keys}\n\
                 etcd_debugging_mvcc_compact_revision 0"
            );
            it.members[0].metrics = Some(Metrics::read(&page));
            let status = status(it, 0);
            (status.db_size, status.db_size_in_use, status.revision) = (file, in_use, 101);
            status.errors.extend(is_alarmed.then(|| "memberID:1 alarm:NOSPACE".to_owned()));
        });
        Vec::from_iter(cluster.problems[0].commands.iter().map(|words| words[0].clone())).join(" ")
    };
    assert_eq!(commands(88, 2, 100.0, false), "defrag");
    assert_eq!(commands(101, 2, 100.0, true), "defrag alarm");
    assert_eq!(commands(101, 99, 1.0, true), "du compaction defrag alarm");
    assert_eq!(commands(101, 99, 100.0, true), "du", "a disarmed alarm would come back");
    assert_eq!(commands(5, 5, 100.0, true), "alarm");
}

/// The data disk has 400 MiB. `volumes` has the free MiB of it, and the size and the free MiB of
/// the WAL's disk.
fn disk_remedy(volumes: [u64; 3], [file, in_use]: [i64; 2], more: &str) -> (String, String) {
    let [free, wal_size, wal_free] = volumes.map(|mib| mib << 20);
    let cluster = judged(1, |it| {
        let page = format!(
            "quorate_db_live_bytes 0\nquorate_disk_room_bytes 0\nquorate_disk_short 1\n\
             quorate_disk_size_bytes{{dir=\"data\"}} {}\nquorate_disk_free_bytes{{dir=\"data\"}} {free}\n\
             quorate_disk_size_bytes{{dir=\"wal\"}} {wal_size}\nquorate_disk_free_bytes{{dir=\"wal\"}} {wal_free}\n\
             etcd_debugging_mvcc_keys_total 1000\n{more}",
            400 << 20
        );
        it.members[0].metrics = Some(Metrics::read(&page));
        let status = status(it, 0);
        (status.db_size, status.db_size_in_use) = (file << 20, in_use << 20);
        status.errors.push("memberID:1 alarm:NOSPACE".to_owned());
    });
    let problem = cluster.problems.iter().find(|it| it.title.contains("no space")).unwrap();
    let commands = Vec::from_iter(problem.commands.iter().map(|words| words[0].clone()));
    (commands.join(" "), problem.advice.clone())
}

#[test]
fn a_snapshot_needs_less_room_if_both_members_compress() {
    let sizes = |live: u64, stored: u64| {
        format!("quorate_db_live_bytes {}\nquorate_db_stored_bytes {}\n", live << 20, stored << 20)
    };
    for (sender, receiver, is_warned) in [(900, 900, false), (900, 9000, true), (9000, 900, true)] {
        let mut cluster = healthy(3, &sizes(9000, sender));
        let (size, free) = (9000_u64 << 20, 2000_u64 << 20);
        let page = format!(
            "{}quorate_disk_room_bytes {free}\nquorate_disk_size_bytes{{dir=\"data\"}} {size}\n\
             quorate_disk_free_bytes{{dir=\"data\"}} {free}",
            sizes(9000, receiver) + &own_figures("redb", [1984, 0, 0])
        );
        cluster.members[1].metrics = Some(Metrics::read(&page));
        cluster.judge();
        let title = "m2 has little room to receive a snapshot";
        assert_eq!(cluster.problems.iter().any(|it| it.title == title), is_warned);
    }
}

#[test]
fn a_transfer_is_known_from_its_sender_or_its_receiver() {
    let lines = |labels: &str, bytes: u64, size: u64| {
        format!(
            "quorate_snapshot_transfer_bytes{{{labels}}} {bytes}\nquorate_snapshot_transfer_size_bytes{{{labels}}} {size}\n"
        )
    };
    let page = lines("direction=\"send\",peer=\"2\"", 0, 0)
        + &lines("direction=\"send\",peer=\"3\"", 50 << 20, 200 << 20)
        + &lines("direction=\"receive\",peer=\"2\"", 8 << 20, 8 << 20);
    let expected = ["m1 has 99 % of a snapshot of 8 MiB", "m3 has 25 % of a snapshot of 200 MiB"];
    assert_eq!(healthy(3, &page).transfers(), expected);
}

#[test]
fn the_remedy_for_a_full_disk_names_that_disk_and_only_commands_that_work() {
    let inodes = "quorate_disk_free_inodes{dir=\"data\"} 3";
    let compacted = "etcd_debugging_mvcc_compact_revision 5";
    let earlier = "etcd_debugging_mvcc_compact_revision 4";
    for (volumes, sizes, returnable, more, commands, advice) in [
        ([300, 100, 20], [50, 50], 0, "", "", "WAL (--wal-dir) has 20 MiB of 100 MiB"),
        ([300, 400, 300], [50, 50], 0, inodes, "", "data has 3 free inodes"),
        ([60, 400, 60], [40, 40], 0, "", "", "not the database that fills"),
        ([60, 400, 60], [300, 300], -1, earlier, "du compaction", "how many keys fit"),
        ([60, 400, 60], [300, 300], -1, compacted, "du", "Current keys"),
        ([60, 400, 60], [300, 20], 280, compacted, "defrag alarm", "free pages: defragment"),
        ([28, 400, 28], [300, 59], -1, compacted, "du", "no room to defragment"),
        ([0, 400, 0], [300, 300], -1, "quorate_disk_waiting 1", "", "wait too"),
    ] {
        let figures = own_figures("bbolt", [0, returnable, 0]).replace(compacted, more);
        let found = disk_remedy(volumes, sizes, &figures);
        assert!(found.0 == commands && found.1.contains(advice), "{advice}: {found:?}");
    }
}

/// The gauges in which a member of `engine` reports its own figures, given in MiB.
fn own_figures(engine: &str, [snapshot_room, returnable, missing]: [i64; 3]) -> String {
    format!(
        "quorate_engine_info{{engine=\"{engine}\"}} 1\netcd_debugging_mvcc_compact_revision 5\n\
         quorate_disk_snapshot_room_bytes {}\nquorate_disk_returnable_bytes {}\n\
         quorate_disk_missing_bytes {}\n",
        snapshot_room << 20,
        returnable << 20,
        missing << 20
    )
}

#[test]
fn the_remedy_for_a_full_disk_follows_the_members_own_figures() {
    for (engine, in_use, [returnable, missing], commands, advice) in [
        ("bbolt", 200, [100, 20], "defrag alarm", "free pages: defragment"),
        ("bbolt", 290, [10, 20], "du defrag", "Writes need 20 MiB more"),
        ("redb", 200, [0, 20], "", "quorate utl defrag"),
        ("lmdb", 290, [-1, 20], "du", "Current keys"),
        ("bbolt", 300, [0, 310], "", "not the database that fills"),
    ] {
        let figures = own_figures(engine, [0, returnable, missing]);
        let found = disk_remedy([60, 400, 60], [300, in_use], &figures);
        assert!(found.0 == commands && found.1.contains(advice), "{advice}: {found:?}");
    }
}

#[test]
fn the_room_for_a_snapshot_is_the_members_own_figure() {
    let mut cluster = healthy(3, &format!("quorate_db_live_bytes {}", 100 << 20));
    let page = format!(
        "quorate_db_live_bytes 0\nquorate_disk_room_bytes 1e9\n{}\
         quorate_disk_size_bytes{{dir=\"data\"}} 2e9\nquorate_disk_free_bytes{{dir=\"data\"}} 1e9",
        own_figures("redb", [77, 0, 0])
    );
    cluster.members[1].metrics = Some(Metrics::read(&page));
    cluster.judge();
    let figures = "takes 100 MiB, and its disk has room for about 77 MiB";
    assert!(cluster.problems.iter().any(|it| it.advice.contains(figures)));
}

#[test]
fn a_probe_proves_the_disks_only_of_members_that_report_it() {
    let probed = |page: &str, error: Option<&str>| {
        let cluster = judged(1, |it| {
            it.is_probed = true;
            it.members[0].metrics = Some(Metrics::read(page));
            let error = error.map(|why| format!("{}{why}", quorate_proto::PROBE_FAILED));
            status(it, 0).errors.extend(error);
        });
        let proof = cluster.health.proofs.last().unwrap();
        assert_eq!(proof.claim, Claim::Disks);
        (proof.verdict, cluster.health.unhealthy.values().any(|why| why.contains("does not write")))
    };
    assert_eq!(probed("quorate_disk_probes_total 1", None), (Verdict::Proved, false));
    assert_eq!(probed("", None), (Verdict::Unknown, false));
    assert_eq!(probed("quorate_disk_probes_total 1", Some("late")), (Verdict::Refuted, true));
}

/// Runs one survey per second, passing its number to `change`, and returns a character for each
/// answer.
fn answers(size: u64, goal: &Goal, change: impl Fn(u64, &mut Cluster)) -> String {
    let mut window = Window::new(Duration::from_secs(3));
    let answer = |second| {
        window.add(Duration::from_secs(second), &judged(size, |it| change(second, it)));
        match window.answer(goal) {
            Answer::Yes => 'Y',
            Answer::NotYet { .. } => '.',
            Answer::No(_) => 'n',
        }
    };
    (0..8).map(answer).collect()
}

#[test]
fn a_member_is_healthy_only_after_a_whole_window() {
    let stop_m2 = Goal::QuorumWithout(vec![Id(2)]);
    let once = |size, goal: &Goal, change: fn(&mut Cluster)| {
        answers(size, goal, |second, it| {
            if second == 2 {
                change(it)
            }
        })
    };
    assert_eq!(once(3, &stop_m2, |_| ()), "...YYYYY");
    assert_eq!(once(2, &stop_m2, |_| ()), "nnnnnnnn");
    assert_eq!(once(3, &stop_m2, |it| silence(it, 2, State::Down)), "..n...YY");
    assert_eq!(once(3, &stop_m2, |it| silence(it, 1, State::Down)), "...YYYYY");
    assert_eq!(once(5, &stop_m2, |it| silence(it, 2, State::Down)), "...YYYYY");
    assert_eq!(once(5, &Goal::AllBut(Vec::new()), |it| silence(it, 2, State::Down)), "..n...YY");
    assert_eq!(once(3, &stop_m2, |it| it.members[2].metrics = None), "..n...YY");
    assert_eq!(once(3, &stop_m2, |it| status(it, 2).applied_index = 9), "..n...YY");
    assert_eq!(once(5, &stop_m2, |it| status(it, 1).revision = 4), "..n...YY");

    let elected = |second, it: &mut Cluster| {
        (0..3).for_each(|nth| status(it, nth).term = 2 + u64::from(second >= 2));
    };
    assert_eq!(answers(3, &stop_m2, elected), ".....YYY");
    let restarted = |second, it: &mut Cluster| {
        metrics(it, 2).gauges.insert("startTime", if second >= 2 { 900.0 } else { 100.0 });
    };
    assert_eq!(answers(3, &stop_m2, restarted), ".....YYY");
}
