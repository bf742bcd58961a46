//! Tests the storage limits `max-bytes`, `max-keys` and `max-history-bytes`.

use std::collections::BTreeMap;
use std::time::Instant;

use futures_util::future::join_all;
use quorate_proto::etcdserverpb as pb;
use quorate_proto::quoratepb::ListLimitsRequest;
use quorate_proto::quoratepb::limits_client::LimitsClient;
use quorate_proto::v3lockpb::LockRequest;
use quorate_proto::v3lockpb::lock_client::LockClient;
use seeded::Random;
use tonic::transport::{Channel, Endpoint};

use super::{Ctl, Rules, assert_refused, example};
use crate::kit::deadlines::TIMEOUT;
use crate::kit::login::Session;
use crate::kit::peers;
use crate::kit::rig::cluster::{Cluster, Options};
use crate::kit::rig::program::Program;
use crate::kit::rig::{self, wait_for};
use crate::kit::scenario::{fill, metric, put_expiring};
use crate::kit::server::{Kind, Member, kv, op, said, span};

/// Returns what the member has counted for each name under its first rule.
pub async fn counted(channel: Channel) -> Result<BTreeMap<Vec<u8>, f64>, String> {
    let listed = LimitsClient::new(channel).list_limits(ListLimitsRequest {}).await;
    let used = listed.map_err(|it| it.to_string())?.into_inner().rules.remove(0).uses.remove(0);
    if used.counting {
        return Err("it is still counting".to_owned());
    }
    Ok(used.names.iter().map(|it| (it.name.to_vec(), it.used)).collect())
}

/// Waits until the count of `name` is `wanted`. A write waits only 250 ms for a current count, and
/// is then judged by an old one.
async fn wait_counted(member: &Member, name: &str, wanted: usize) {
    wait_for("a current count", async || {
        let counts = counted(member.channel()).await?;
        let count = counts.get(name.as_bytes()).copied().unwrap_or_default();
        if count == wanted as f64 { Ok(()) } else { Err(format!("{counts:?}")) }
    })
    .await;
}

/// The simulator checks that a write waits for the count by itself, in
/// `limits::a_delete_makes_room_at_once` and `limits::a_write_near_a_limit_waits_for_a_late_count`.
#[tokio::test]
async fn a_full_directory_refuses_creations_and_nothing_else() {
    let rules = Rules::new(
        "- {name: all, prefix: /r/, each: directory, max-bytes: 10kB}\n\
         - {name: big, prefix: /r/big/, max-bytes: 1Mi}",
    );
    let member = rules.member(&[]).await;
    let (mut api, anyone) = (member.api(), Session::nobody(member.api()));
    let value = |bytes: usize| "v".repeat(bytes - "/r/a/0".len());
    for n in 0..10 {
        anyone.put(&format!("/r/a/{n}"), &value(1000)).await.unwrap();
        wait_counted(&member, "/r/a/", (n + 1) * 1000).await;
    }
    let status = async || member.api().maintenance.status(pb::StatusRequest {}).await.unwrap();
    let before = status().await.into_inner().raft_index;
    assert_refused(anyone.put("/r/a/x", "").await, "all");
    let failure = vec![op::txn(vec![op::put("/r/a/x", "")])];
    let nested = pb::TxnRequest { success: vec![op::put("/other", "")], failure, compare: vec![] };
    assert_refused(api.kv.txn(nested).await.map_err(said), "all");
    assert_eq!(status().await.into_inner().raft_index, before, "nothing was proposed");
    let lock = LockRequest { name: "/r/a/lock".into(), lease: 0 };
    assert_refused(LockClient::new(member.channel()).lock(lock).await.map_err(said), "all");

    anyone.put("/r/b/0", &value(10_000)).await.unwrap();
    anyone.put("/r/big/0", &value(20_000)).await.unwrap();
    anyone.put("/r/a/0", &value(3500)).await.unwrap();
    wait_counted(&member, "/r/a/", 12_500).await;
    assert_refused(anyone.put("/r/a/0", &value(3501)).await, "all");
    anyone.put("/r/a/1", &value(1000)).await.unwrap();
    api.delete("/r/a/0").await;
    wait_counted(&member, "/r/a/", 9000).await;
    anyone.put("/r/a/x", &value(1000)).await.unwrap();
    assert!(status().await.into_inner().errors.is_empty(), "no alarm");
}

/// How many creations succeed depends on how soon they are counted. So the simulator has the upper
/// bound, in `limits::concurrent_writes_fill_a_limit_exactly`.
#[tokio::test]
async fn concurrent_creations_count_while_they_are_in_flight() {
    let rules = Rules::new("- {name: few, prefix: /a/, max-keys: 20}");
    let member = rules.member(&[]).await;
    let anyone = Session::nobody(member.api());
    let keys = Vec::from_iter((0..200).map(|n| format!("/a/{n}")));
    let results = join_all(keys.iter().map(|key| anyone.put(key, ""))).await;
    let created = results.iter().filter(|result| result.is_ok()).count();
    assert!(created >= 10, "{created}");
    results.into_iter().filter(Result::is_err).for_each(|result| assert_refused(result, "few"));
    // No reservation is left over: the limit is reached exactly, unless it is exceeded already.
    for count in created..20 {
        wait_counted(&member, "/a/", count).await;
        anyone.put(&format!("/a/more/{count}"), "").await.unwrap();
    }
    wait_counted(&member, "/a/", created.max(20)).await;
    assert_refused(anyone.put("/a/last", "").await, "few");
}

/// Waits until each member reports the sums that a range over its own data gives.
async fn assert_counted(cluster: &Cluster, step: &str) {
    for node in 0..3 {
        let client = cluster.client(node);
        let channel = Endpoint::from_shared(cluster.client_url(node)).unwrap();
        let channel = channel.connect_lazy();
        wait_for(&format!("equal sums on member {node} after {step}"), || async {
            let mut scanned = BTreeMap::<Vec<u8>, f64>::new();
            let found = client.range(span("/r/", "/r0")).await.map_err(|it| it.to_string())?;
            for pair in found.kvs.iter().map(kv) {
                *scanned.entry(pair.key[..5].to_vec()).or_default() +=
                    (pair.key.len() + pair.value.len()) as f64;
            }
            let counted = counted(channel.clone()).await?;
            let is_equal = !scanned.is_empty() && counted == scanned;
            if is_equal { Ok(()) } else { Err(format!("{counted:?} for {scanned:?}")) }
        })
        .await;
    }
}

#[test]
fn the_counted_bytes_equal_a_scan_after_expiry_compaction_snapshot_and_restart() {
    needs::require!(Slow);
    rig::run(async {
        let rules = Rules::new("- {name: all, prefix: /r/, each: directory, max-bytes: 25%}");
        let flags = [&*rules.flag(), "--snapshot-count=100", "--snapshot-catchup-entries=20"];
        let mut cluster =
            Cluster::start(Program::Quorate, 3, Options::default().with(&flags)).await;
        let (leader, away) = (cluster.leader().await, cluster.follower().await);
        let (client, mut random) =
            (cluster.client(leader), Random::new(seeded::seed("LIMITS_SEED")));
        put_expiring(&client, "/r/z/leased", 1).await;
        let mut write = async || {
            for _ in 0..150 {
                let key = format!("/r/{}/{}", random.pick(&["a", "b", "c"]), random.below(30));
                if random.one_in(8) {
                    let (range_end, key) = (format!("{key}~").into(), key.into());
                    let delete = pb::DeleteRangeRequest { key, range_end, ..Default::default() };
                    client.delete_range(delete).await.unwrap();
                } else {
                    client.put(&key, vec![0; random.index(5000)]).await.unwrap();
                }
            }
        };
        write().await;
        assert_counted(&cluster, "random writes").await;

        // The member runs on, so its counter loses the history that it follows.
        cluster.net.part(&[away], &crate::kit::scenario::others(away));
        write().await;
        fill(&client, 200, 10).await;
        client.compact(client.revision().await.unwrap()).await.unwrap();
        fill(&client, 200, 10).await;
        cluster.heal();
        wait_for("a snapshot", || async {
            let received = metric(&cluster, away, "etcd_network_snapshot_receive_success").await;
            (received > 0.0).then_some(()).ok_or_else(String::new)
        })
        .await;
        wait_for("the lease to expire", || async {
            let found = client.get("/r/z/leased").await.map_err(|it| it.to_string())?;
            found.is_none().then_some(()).ok_or_else(String::new)
        })
        .await;
        assert_counted(&cluster, "a compaction, a snapshot and an expiry").await;

        cluster.kill(away);
        write().await;
        cluster.run(away);
        cluster.wait_serving(away).await;
        write().await;
        assert_counted(&cluster, "a restart").await;
    });
}

#[test]
fn members_with_different_rules_and_an_etcd_have_equal_hashes() {
    needs::require!(Slow);
    let Some(etcd) = peers::followed() else { return };
    rig::run(async {
        let few = Rules::new("- {name: few, prefix: /a/, max-keys: 5}");
        let small = Rules::new("- {name: small, prefix: /b/, max-bytes: 200}");
        let mut cluster = Cluster::prepare(Program::Quorate, 3, Options::default());
        cluster.members[0].args.push(few.flag());
        cluster.members[1].args.push(small.flag());
        cluster.members[2].binary = Some(etcd.join("etcd"));
        (0..3).for_each(|node| cluster.run(node));
        cluster.wait_ready().await;
        let (mut refused, mut revision) = ([0; 3], 0);
        let (began, mut n) = (Instant::now(), 0);
        // A member refuses only once its count has caught up.
        while n < 90 || refused[..2].contains(&0) {
            assert!(began.elapsed() < TIMEOUT, "{refused:?}");
            let key = format!("/{}/{n}", ["a", "b"][n % 2]);
            match cluster.client(n % 3).put(&key, "value").await {
                Ok(at) => revision = at,
                Err(status) => {
                    assert_refused::<()>(Err(said(status)), ["few", "small"][n % 3]);
                    refused[n % 3] += 1;
                }
            }
            n += 1;
        }
        assert_eq!(
            revision,
            1 + n as i64 - refused.iter().sum::<i64>(),
            "a refused write has changed nothing"
        );
        cluster.equal_hashes(&[0, 1, 2], revision).await;

        let ctl = Ctl::at(cluster.members[0].client_port);
        let list = ctl.ok("limit list").await;
        assert!(
            list.contains("m2: it is etcd or an older Quorate, and enforces no limits"),
            "{list}"
        );
        ctl.fails("doctor", "different limits: none on m2; some rules on m0; other rules on m1")
            .await;
        ctl.fails("limit add --client app --block --for 1h", "m2 has not made the change").await;
    });
}

#[tokio::test]
async fn the_examples_stop_a_program_that_fills_the_store_with_history() {
    for (file, hot, rule) in [
        ("kubernetes.yml", "/registry/configmaps/a/hot", "resources"),
        ("shared-configuration.yml", "/config/a/hot", "teams"),
        ("shared-configuration.yml", "hot", "history-without-slash"),
    ] {
        let limits = format!("--limits-file={}", example(file).display());
        let flags = [&limits, "--quota-backend-bytes=16777216"];
        let member = Member::with_flags(Kind::Redb, &flags).await;
        let (anyone, value) = (Session::nobody(member.api()), "v".repeat(200_000));
        let mut puts = 0;
        let refusal = loop {
            match anyone.put(hot, &value).await {
                Ok(()) => puts += 1,
                refusal => break refusal,
            }
        };
        assert!(puts >= 15, "{puts}");
        assert_refused(refusal, rule);
        let revision = member.api().put("/registry/leases/node", "").await;
        member.api().put("/config/b/key", "").await;
        member.api().compact(revision).await.unwrap();
        wait_for("room after the compaction", async || {
            anyone.put(hot, &value).await.map_err(|it| it.1)
        })
        .await;
    }
}

#[tokio::test]
async fn the_list_says_where_history_is_unbounded() {
    let rules = Rules::new("- {name: team, prefix: /t/, max-bytes: 1Mi}");
    let member = rules.member(&[]).await;
    let ctl = Ctl::at(member.client_port);
    assert!(ctl.ok("limit list").await.contains("can still fill the store under team"));
    ctl.ok("limit add --prefix / --max-history-bytes 10% --for 1h").await;
    assert!(!ctl.ok("limit list").await.contains("can still fill"));
}
