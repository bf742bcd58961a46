//! Tests compression in running members: what stays the same above the engine, and that a directory
//! keeps its setting.

use quorate_proto::etcdserverpb as pb;

use super::{quorate, written};
use crate::kit::process::{Daemon, Setup, runtime, wait_for};
use crate::kit::rig::cluster::{Cluster, Options};
use crate::kit::rig::program::Program;
use crate::kit::scenario::metric;
use crate::kit::{page, rig};

const ZSTD: &str = "--engine-options=compression=zstd";

/// About 8 KB, which shrink a lot with a dictionary and less without one.
fn object(n: usize) -> String {
    let mut random = seeded::Random::new(1);
    let fields = (0..200).map(|field| format!("\"field-{field}\":\"{:024x}\",", random.draw()));
    format!("{}\"number\":{n}", String::from_iter(fields))
}

/// Waits until the gauges show compressed rows, or none.
fn wait_compressed(daemon: &Daemon, is_compressed: bool) {
    wait_for("the gauges", || {
        let page = page::parse(&daemon.http("/metrics").body);
        let gauge = |name: &str| page[name].samples[""];
        let (live, stored) = (gauge("quorate_db_live_bytes"), gauge("quorate_db_stored_bytes"));
        let size = gauge("etcd_mvcc_db_total_size_in_bytes");
        let agrees = match is_compressed {
            true => size < live / 4.0 && gauge("quorate_db_dictionaries") > 0.0,
            false => stored == live && gauge("quorate_db_dictionaries") == 0.0,
        };
        let is_in_use = gauge("etcd_mvcc_db_total_size_in_use_in_bytes") <= size;
        let is_right = live > 2e6 && stored <= size && is_in_use && agrees;
        is_right.then_some(()).ok_or(format!("{live} live, {stored} stored, {size} in all"))
    });
}

#[test]
fn a_defragmentation_and_a_conversion_rewrite_in_both_directions() {
    needs::require!(Slow);
    let (mut setup, runtime) = (Setup::new(&[]), runtime());
    let hash = |daemon: &Daemon| runtime.block_on(async { daemon.client().hash_kv(0).await });
    setup.args.push("--engine-options=compression=none".to_owned());
    let daemon = setup.start();
    runtime.block_on(async {
        let client = daemon.client();
        for n in 0..300 {
            client.put(&format!("k{n}"), object(n)).await.unwrap();
        }
    });
    let expected = hash(&daemon).unwrap().hash;
    daemon.stop();
    for (word, is_compressed) in [("zstd", true), ("auto", true), ("none", false)] {
        *setup.args.last_mut().unwrap() = format!("--engine-options=compression={word}");
        let daemon = setup.start();
        let defragment =
            async { daemon.client().maintenance.defragment(pb::DefragmentRequest {}).await };
        runtime.block_on(defragment).unwrap();
        wait_compressed(&daemon, is_compressed);
        assert_eq!(hash(&daemon).unwrap().hash, expected, "{word}");
        daemon.kill();
    }
    let mut from = setup.data.clone();
    for (engine, word) in [("lmdb", "zstd"), ("redb", "none")] {
        let to = setup.temp.path().join(engine);
        let option = format!("--engine-options=compression={word}");
        let mut convert = quorate(&["utl", "engine", "convert", "--engine", engine, &option]);
        written(&convert.arg("--from-dir").arg(from).arg("--to-dir").arg(&to).output().unwrap());
        let converted = Setup::on(to.clone(), &[]);
        let daemon = converted.start();
        wait_compressed(&daemon, word == "zstd");
        assert_eq!(hash(&daemon).unwrap().hash, expected, "{engine}");
        daemon.stop();
        from = to;
    }
}

#[test]
fn a_defragmentation_waits_for_the_compaction_before_it_learns_a_dictionary() {
    needs::require!(Slow);
    const SECRET: &str = "3f9a1c-never-to-be-found-again-77d0e2b4";
    // The compaction takes about two seconds.
    let setup =
        Setup::new(&[ZSTD, "--compaction-batch-limit=10", "--compaction-sleep-interval=50ms"]);
    let daemon = setup.start();
    runtime().block_on(async {
        let mut client = daemon.client();
        let mut revision = 0;
        for text in [SECRET, "public"] {
            for n in 0..400 {
                revision = client.put(&format!("k{n}"), object(n) + text).await.unwrap();
            }
        }
        client.kv.compact(pb::CompactionRequest { revision, physical: false }).await.unwrap();
        client.maintenance.defragment(pb::DefragmentRequest {}).await.unwrap();
    });
    wait_compressed(&daemon, true);
    daemon.stop();
    for file in std::fs::read_dir(setup.data.join("member/engine-redb")).unwrap() {
        let path = file.unwrap().path();
        let bytes = std::fs::read(&path).unwrap();
        assert!(!bytes.windows(SECRET.len()).any(|it| it == SECRET.as_bytes()), "{path:?}");
    }
}

#[test]
fn the_quota_counts_uncompressed_bytes_and_etcds_alert_comes_first() {
    needs::require!(Slow);
    let setup = Setup::new(&[ZSTD, "--quota-backend-bytes=2000000"]);
    let daemon = setup.start();
    let refusal = runtime().block_on(async {
        let client = daemon.client();
        for n in 0..1000 {
            client.put(&format!("k{n}"), object(n)).await?;
            // The quota sees only what the engine has, and `Hash` waits for a commit.
            if n % 50 == 49 {
                client.maintenance.clone().hash(pb::HashRequest {}).await.unwrap();
            }
        }
        Ok::<(), tonic::Status>(())
    });
    assert!(refusal.unwrap_err().message().contains("database space exceeded"));
    wait_for("the share of etcd's alert", || {
        let page = page::parse(&daemon.http("/metrics").body);
        let gauge = |name: &str| page[name].samples[""];
        let share =
            gauge("etcd_mvcc_db_total_size_in_bytes") / gauge("etcd_server_quota_backend_bytes");
        let stored = gauge("quorate_db_stored_bytes");
        (share > 0.95 && stored < 1.5e6).then_some(()).ok_or(format!("{share}, {stored} stored"))
    });
    daemon.stop();
}

#[test]
fn members_keep_their_own_setting_through_a_snapshot_and_a_repair() {
    needs::require!(Slow);
    for word in ["zstd", "none"] {
        rig::run(keeps_its_setting(word));
    }
}

/// The leader compresses, and member 1 begins with the option `word`.
async fn keeps_its_setting(word: &str) {
    let node = 1;
    let flags = ["--snapshot-count=10", "--snapshot-catchup-entries=5"];
    let own_args =
        ["zstd", word, "none"].map(|it| vec![format!("--engine-options=compression={it}")]);
    let options = Options { own_args: own_args.into(), ..Options::default() }.with(&flags);
    let mut cluster = Cluster::start(Program::Quorate, 3, options).await;
    cluster.let_lead(0).await;
    for is_damaged in [false, true] {
        cluster.terminate(node).await;
        cluster.members[node].args.retain(|arg| !arg.contains("compression"));
        if is_damaged {
            let file = cluster.members[node].data.join("member/engine-redb/data.redb");
            std::fs::write(file, vec![7; 1 << 16]).unwrap();
        }
        let mut revision = 0;
        for n in 0..150 {
            revision = cluster.client(0).put(&format!("k{n}"), object(n)).await.unwrap();
        }
        let logged = cluster.members[node].log_text().len();
        cluster.run(node);
        let event = if is_damaged { "member is damaged" } else { "received and saved database" };
        cluster.wait_logged(node, logged, event).await;
        cluster.wait_serving(node).await;
        cluster.equal_hashes(&[0, 1, 2], revision).await;
        rig::wait_for("the gauges", async || {
            let live = metric(&cluster, node, "quorate_db_live_bytes").await;
            let stored = metric(&cluster, node, "quorate_db_stored_bytes").await;
            let is_right =
                live > 1e6 && if word == "zstd" { stored < live * 0.7 } else { stored == live };
            is_right.then_some(()).ok_or(format!("member {node}: {live} live, {stored} stored"))
        })
        .await;
    }
}
