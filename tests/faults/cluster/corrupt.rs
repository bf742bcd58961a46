//! Tests that the cluster detects and reports a member with corrupt data, and keeps the corruption
//! from spreading.

use std::future::Future;
use std::ops::{Bound, ControlFlow};
use std::sync::Arc;
use std::time::Duration;

use engine_api::{Batch, Durability, Engine, Table};
use prost::Message as _;
use quorate_core::mvcc::encoding::revision_key;
use quorate_core::types::Revision;
use quorate_proto::{KeyValue, etcdserverpb as pb};
use tonic::{Code, Status};

use crate::kit::deadlines::ATTEMPT;
use crate::kit::rig::client::{Client, revision};
use crate::kit::rig::cluster::{Cluster, Options};
use crate::kit::rig::net::Node;
use crate::kit::rig::program::Program;
use crate::kit::rig::{self, wait_for};
use crate::kit::scenario::{metric, others, page};

/// Whose newest value is damaged.
const KEY: &str = "k3";
pub const WRONG: &[u8] = b"what nobody has put";
const ALARMS: &str = "etcd_debugging_server_alarms";
const PERIODIC: &str = "--corrupt-check-time=1s";
const PERIODIC_ROUND: &str = "finished peer corruption check";
const COMPACTIONS: [&str; 2] =
    ["--feature-gates=CompactHashCheck=true", "--compact-hash-check-time=300ms"];
const COMPACTION_AGREED: &str = "successfully checked hash on whole cluster";

/// Runs a test that opens the engine of a member.
pub fn on_redb(test: impl Future<Output = ()>) {
    if Program::from_env() == Program::Etcd {
        needs::missing("the store of etcd is not opened here");
        return;
    }
    rig::run(test);
}

/// A cluster with ten keys, each put twice, that all members have applied.
pub async fn filled(members: usize, args: &[&str]) -> Cluster {
    // Elections are rare: the tests follow the log of the leader.
    let options = Options::default().with(args);
    let cluster = Cluster::start(Program::from_env(), members, options).await;
    let client = cluster.client(0);
    let mut revision = 0;
    for n in 0..20 {
        revision = client.put(&format!("k{}", n % 10), format!("right {n}")).await.unwrap();
    }
    cluster.equal_hashes(&cluster.running(), revision).await;
    cluster
}

/// The engine of a member that does not run. Its commits have valid checksums, so only a comparison
/// finds them.
pub fn engine_of(cluster: &Cluster, node: Node) -> Arc<dyn Engine> {
    let redb = engine_built_in::find("redb").unwrap();
    let dir = redb.dir(&cluster.members[node].data).unwrap();
    redb.open(&dir, &engine_api::Options::defaults(redb.about)).unwrap()
}

/// Changes the newest value of [`KEY`] in the engine of a member that does not run to `value`, and
/// nothing else. Returns the previous value.
fn store(cluster: &Cluster, node: Node, value: &[u8]) -> Vec<u8> {
    let engine = engine_of(cluster, node);
    let mut newest = None;
    let view = engine.view().unwrap();
    view.scan(Table::Key, Bound::Unbounded, Bound::Unbounded, &mut |revision, stored| {
        let stored = KeyValue::decode(stored).unwrap();
        if stored.key == KEY {
            newest = Some((revision.to_vec(), stored));
        }
        ControlFlow::Continue(())
    })
    .unwrap();
    drop(view);
    let (revision, stored) = newest.expect("the key is stored");
    let changed = KeyValue { value: value.to_vec().into(), ..stored.clone() };
    let mut batch = Batch::default();
    batch.put(Table::Key, revision, changed.encode_to_vec());
    engine.commit(&batch, Durability::Durable).unwrap();
    stored.value.to_vec()
}

/// Restarts a member with another value stored; returns the value that was there.
pub async fn restart_with(cluster: &mut Cluster, node: Node, value: &[u8]) -> Vec<u8> {
    cluster.terminate(node).await;
    let before = store(cluster, node, value);
    cluster.run(node);
    cluster.wait_serving(node).await;
    before
}

/// Restarts `damaged` with a wrong value. The others compact while it is down, because a member
/// that is still hashing has no vote.
async fn damage_and_compact(cluster: &mut Cluster, damaged: Node) {
    cluster.terminate(damaged).await;
    store(cluster, damaged, WRONG);
    let client = cluster.client(others(damaged)[0]);
    let revision = client.put("k5", "more").await.unwrap();
    client.compact(revision).await.unwrap();
    let finished = format!(r#""scheduled-compact-revision":{revision},"took""#);
    for node in others(damaged) {
        cluster.wait_logged(node, 0, &finished).await;
    }
    cluster.run(damaged);
    cluster.wait_serving(damaged).await;
}

fn corrupt(member_id: u64) -> pb::AlarmMember {
    pb::AlarmMember { member_id, alarm: pb::AlarmType::Corrupt as i32 }
}

/// Waits for an alarm; it must be of `member` alone.
async fn wait_alarmed(cluster: &Cluster, member: u64) {
    let client = cluster.client(0);
    let alarms = wait_for("an alarm", || async {
        let alarms = client.alarms().await.map_err(|error| error.to_string())?;
        if alarms.is_empty() { Err("there is none".to_string()) } else { Ok(alarms) }
    })
    .await;
    assert_eq!(alarms, [corrupt(member)]);
}

fn is_corrupt<T: std::fmt::Debug>(answer: Result<T, Status>) {
    let status = answer.expect_err("a cluster that is corrupt takes no writes");
    let expected = (Code::DataLoss, "etcdserver: corrupt cluster");
    assert_eq!((status.code(), status.message()), expected);
}

/// The value of [`KEY`] in this member's own engine.
pub async fn local_value(client: &Client) -> Vec<u8> {
    let request =
        pb::RangeRequest { key: KEY.into(), serializable: true, ..pb::RangeRequest::default() };
    let response = client.range(request).await.unwrap();
    response.kvs[0].parse().unwrap().value.to_vec()
}

/// Every member tells of the alarm of `member`, takes no writes, and answers reads.
async fn all_are_alarmed(cluster: &Cluster, member: u64) {
    for node in cluster.running() {
        let client = cluster.client(node);
        // The page changes once the member has applied the alarm.
        let health = wait_for("an unhealthy member", || async {
            let (status, body) = page(cluster, node, "/health").await;
            if status == 503 { Ok(body) } else { Err(format!("member {node}: {status} {body}")) }
        })
        .await;
        assert_eq!(health, "{\"health\":\"false\",\"reason\":\"ALARM CORRUPT\"}\n");
        let (status, _) = page(cluster, node, "/health?exclude=CORRUPT").await;
        assert_eq!(status, 200);
        let failed = "[-]data_corruption failed: alarm activated: CORRUPT\n";
        for path in ["/readyz", "/readyz/data_corruption"] {
            let (status, body) = page(cluster, node, path).await;
            assert_eq!(status, 503, "{path}: {body}");
            assert!(body.starts_with(failed), "{path}: {body}");
        }
        assert_eq!(page(cluster, node, "/livez").await.0, 200);

        // The gauge follows what the other pages show.
        let series = format!("{ALARMS}{{alarm_type=\"CORRUPT\",server_id=\"{member:x}\"}} 1");
        wait_for("the gauge", || async {
            let (_, metrics) = page(cluster, node, "/metrics").await;
            let shown: Vec<_> = metrics.lines().filter(|line| line.starts_with(ALARMS)).collect();
            if shown == [&series] { Ok(()) } else { Err(format!("member {node}: {shown:?}")) }
        })
        .await;

        is_corrupt(client.put(KEY, "more").await);
        is_corrupt(client.compact(5).await);
        // Linearizable and not.
        assert!(client.get("k5").await.unwrap().is_some());
        assert!(!local_value(&client).await.is_empty());
    }
}

pub fn logged(cluster: &Cluster, node: Node, text: &str) -> usize {
    cluster.members[node].log_text().matches(text).count()
}

/// Waits until `node` has logged `text` this many times more.
pub async fn logs_again(cluster: &Cluster, node: Node, text: &str, times: usize) {
    let enough = logged(cluster, node, text) + times;
    wait_for(text, || async {
        let now = logged(cluster, node, text);
        if now >= enough { Ok(()) } else { Err(format!("{now} of {enough}")) }
    })
    .await;
}

#[test]
fn a_changed_value_is_found_by_comparing_all_data() {
    needs::require!(Slow);
    on_redb(async {
        let mut cluster = filled(3, &[PERIODIC]).await;
        let leader = cluster.leader().await;
        logs_again(&cluster, leader, PERIODIC_ROUND, 1).await;
        assert_eq!(cluster.client(0).alarms().await.unwrap(), []);

        let damaged = cluster.follower().await;
        let id = cluster.id(damaged).await;
        let right = restart_with(&mut cluster, damaged, WRONG).await;
        wait_alarmed(&cluster, id).await;
        all_are_alarmed(&cluster, id).await;
        for node in 0..3 {
            let expected = if node == damaged { WRONG } else { &right };
            assert_eq!(local_value(&cluster.client(node)).await, expected, "member {node}");
        }

        // Alarms survive a restart, and so do the pages about them.
        let sound = others(damaged).into_iter().find(|node| *node != leader).unwrap();
        cluster.terminate(sound).await;
        // Rounds without a majority add no alarm for the cluster.
        logs_again(&cluster, leader, PERIODIC_ROUND, 2).await;
        cluster.run(sound);
        cluster.wait_serving(sound).await;
        all_are_alarmed(&cluster, id).await;

        // The damage is still there, so a cleared alarm comes back.
        let client = cluster.client(leader);
        assert_eq!(client.disarm(corrupt(id)).await.unwrap(), [corrupt(id)]);
        wait_alarmed(&cluster, id).await;

        // Without the damage it can be cleared.
        restart_with(&mut cluster, damaged, &right).await;
        assert_eq!(client.disarm(corrupt(id)).await.unwrap(), [corrupt(id)]);
        logs_again(&cluster, leader, PERIODIC_ROUND, 2).await;
        assert_eq!(client.alarms().await.unwrap(), []);
        let revision = client.put(KEY, "more").await.unwrap();
        cluster.equal_hashes(&[0, 1, 2], revision).await;
        for node in 0..3 {
            assert_eq!(metric(&cluster, node, ALARMS).await, 0.0);
            assert_eq!(page(&cluster, node, "/health").await.0, 200);
        }
    });
}

#[test]
fn a_changed_value_is_found_by_comparing_compactions() {
    needs::require!(Slow);
    on_redb(async {
        let mut cluster = filled(3, &COMPACTIONS).await;
        let leader = cluster.leader().await;
        let client = cluster.client(leader);
        client.compact(12).await.unwrap();
        // A compaction is reported only once, perhaps before the reply has arrived.
        cluster.wait_logged(leader, 0, COMPACTION_AGREED).await;

        let damaged = cluster.follower().await;
        let id = cluster.id(damaged).await;
        damage_and_compact(&mut cluster, damaged).await;
        wait_alarmed(&cluster, id).await;
        all_are_alarmed(&cluster, id).await;

        // The majority is right even if the damaged member itself compares the hashes.
        cluster.let_lead(damaged).await;
        logs_again(&cluster, damaged, "detected compaction hash mismatch", 1).await;
        assert_eq!(client.disarm(corrupt(id)).await.unwrap(), [corrupt(id)]);
        wait_alarmed(&cluster, id).await;
    });
}

#[test]
fn the_cluster_is_alarmed_if_nobody_has_a_majority() {
    needs::require!(Slow);
    on_redb(async {
        let mut cluster = filled(2, &COMPACTIONS).await;
        let leader = cluster.leader().await;
        restart_with(&mut cluster, 1 - leader, WRONG).await;
        let client = cluster.client(0);
        client.compact(client.revision().await.unwrap()).await.unwrap();
        wait_alarmed(&cluster, 0).await;
        all_are_alarmed(&cluster, 0).await;
    });
}

#[test]
fn a_member_that_compares_first_does_not_start_with_other_data() {
    needs::require!(Slow);
    on_redb(async {
        let mut cluster = filled(3, &[]).await;
        for member in &mut cluster.members {
            member.args.push("--feature-gates=InitialCorruptCheck=true".to_string());
        }
        let sound = cluster.leader().await;
        cluster.terminate(sound).await;
        cluster.run(sound);
        cluster.wait_serving(sound).await;
        let passed = "initial corruption checking passed; no corruption";
        assert_eq!(logged(&cluster, sound, passed), 1);

        let damaged = others(sound)[0];
        let id = cluster.id(damaged).await;
        cluster.terminate(damaged).await;
        let right = store(&cluster, damaged, WRONG);
        let (status, log) = cluster.refused(damaged).await;
        assert_eq!(status.code(), Some(1), "{status}: {log}");
        assert!(log.contains(&format!("{id:x} found data inconsistency with peers")), "{log}");
        assert!(log.contains("found different hash values from remote peer"), "{log}");

        // The other members go on, and the damaged member returns once its data is repaired.
        cluster.client(sound).put("k5", "more").await.unwrap();
        store(&cluster, damaged, &right);
        cluster.run(damaged);
        cluster.wait_serving(damaged).await;
        assert_eq!(logged(&cluster, damaged, passed), 1);
        assert_eq!(cluster.client(sound).alarms().await.unwrap(), []);
    });
}

#[test]
fn a_damaged_leader_blames_itself_and_its_alarm_ends_after_its_removal() {
    needs::require!(Slow);
    for (flags, compacts) in [(&[PERIODIC][..], false), (&COMPACTIONS[..], true)] {
        on_redb(async {
            let mut cluster = filled(3, flags).await;
            let damaged = cluster.follower().await;
            let (id, sound) = (cluster.id(damaged).await, others(damaged)[0]);
            let client = cluster.client(sound);
            if compacts {
                damage_and_compact(&mut cluster, damaged).await;
            } else {
                restart_with(&mut cluster, damaged, WRONG).await;
            }
            wait_alarmed(&cluster, id).await;
            cluster.let_lead(damaged).await;
            client.disarm(corrupt(id)).await.unwrap();
            wait_alarmed(&cluster, id).await;

            cluster.let_lead(sound).await;
            wait_for("the removal", async || {
                client.member_remove(id).await.map_err(|error| error.to_string())
            })
            .await;
            wait_for("a put", async || {
                client.put(KEY, "more").await.map_err(|error| error.to_string())
            })
            .await;
            assert_eq!(client.alarms().await.unwrap(), []);
        });
    }
}

#[test]
fn a_sound_member_starts_while_a_damaged_one_runs() {
    needs::require!(Slow);
    on_redb(async {
        let mut cluster = filled(3, &[]).await;
        restart_with(&mut cluster, 1, WRONG).await;
        cluster.members[2].args.push("--feature-gates=InitialCorruptCheck=true".to_string());
        cluster.terminate(2).await;
        cluster.run(2);
        cluster.wait_serving(2).await;
        assert_eq!(logged(&cluster, 2, "the majority has this member's data"), 1);
    });
}

#[test]
fn a_failed_checksum_is_repaired_without_an_alarm_and_the_copy_is_checked() {
    needs::require!(Slow);
    on_redb(async {
        let mut cluster = filled(3, &[PERIODIC, "--feature-gates=InitialCorruptCheck=true"]).await;
        let (leader, damaged) = (cluster.leader().await, cluster.follower().await);
        cluster.terminate(damaged).await;
        // Below the checksums.
        let dir = cluster.members[damaged].data.join("member/engine-redb");
        let raw =
            engine_redb::Redb::open(&dir, &engine_api::Options::defaults(&engine_redb::ABOUT))
                .unwrap();
        let key = revision_key(Revision::main(15), false);
        let mut row = raw.view().unwrap().get(Table::Key, &key).unwrap().unwrap().to_vec();
        let at = row.windows(8).position(|bytes| bytes == b"right 13").unwrap();
        row[at] ^= 1;
        let mut batch = Batch::default();
        batch.put(Table::Key, key, row);
        raw.commit(&batch, Durability::Durable).unwrap();
        drop(raw);

        cluster.run_until(damaged, "initial corruption checking passed").await;
        assert_eq!(logged(&cluster, damaged, "repaired this member from a peer"), 1);
        cluster.wait_serving(damaged).await;
        assert_eq!(local_value(&cluster.client(damaged)).await, b"right 13");
        logs_again(&cluster, leader, PERIODIC_ROUND, 2).await;
        assert_eq!(cluster.client(leader).alarms().await.unwrap(), []);
    });
}

/// Puts, deletes and compacts until the task is dropped.
pub async fn busy(client: Client, writer: usize) {
    for n in 0..usize::MAX {
        let key = format!("k{}", n * (writer + 1) % 40);
        let done = if n % 7 == writer {
            let request = pb::DeleteRangeRequest { key: key.into(), ..Default::default() };
            client.delete_range(request).await.map(|deleted| revision(&deleted.header))
        } else {
            client.put(&key, format!("{writer} {n}")).await
        };
        match done {
            // Another writer may have compacted more already.
            Ok(revision) if n % 50 == 0 => drop(client.compact(revision).await),
            Ok(_) => {}
            // The member is down, or there is no leader.
            Err(_) => tokio::time::sleep(Duration::from_millis(50)).await,
        }
    }
}

#[test]
fn members_over_different_engines_are_found_equal() {
    needs::require!(Slow);
    on_redb(async {
        let engines = ["redb", "memory", "redb"];
        let own_args = engines.iter().map(|engine| vec![format!("--engine={engine}")]).collect();
        let options = Options { own_args, ..Options::default() };
        let options = options.with(&COMPACTIONS).with(&["--corrupt-check-time=200ms"]);
        let mut cluster = Cluster::start(Program::from_env(), 3, options).await;
        let mut load = tokio::task::JoinSet::new();
        for node in 0..3 {
            load.spawn(busy(cluster.client_within(node, ATTEMPT), node));
        }
        // Each member leads for a while, and each restarts from its engine and its WAL.
        for next in 0..3 {
            let id = cluster.id(next).await;
            wait_for("the lead", || async {
                let leader = cluster.leader().await;
                if leader == next {
                    return Ok(());
                }
                let moved = cluster.client(leader).move_leader(id).await;
                Err(format!("member {leader} leads, not {next}: {moved:?}"))
            })
            .await;
            for text in [COMPACTION_AGREED, "\"number-of-peers-checked\":2"] {
                logs_again(&cluster, next, text, 2).await;
            }
            cluster.kill(next);
            cluster.leader().await;
            cluster.run(next);
            cluster.wait_serving(next).await;
        }
        load.shutdown().await;
        let client = cluster.client(0);
        let revision = client.put("last", "").await.unwrap();
        cluster.equal_hashes(&[0, 1, 2], revision).await;
        let leader = cluster.leader().await;
        logs_again(&cluster, leader, PERIODIC_ROUND, 2).await;
        assert_eq!(client.alarms().await.unwrap(), []);
    });
}
