//! Tests that the default consistency check between members identifies a diverged member, and never
//! a healthy one.

use std::time::Duration;

use engine_api::{Batch, Durability, Table};
use prost::Message as _;
use quorate_proto::{authpb, etcdserverpb as pb, leasepb};
use serde_json::json;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::corrupt::{
    WRONG, busy, engine_of, filled, local_value, logged, logs_again, on_redb, restart_with,
};
use crate::kit::deadlines::ATTEMPT;
use crate::kit::rig::client::Client;
use crate::kit::rig::cluster::{Cluster, Options};
use crate::kit::rig::net::Node;
use crate::kit::rig::program::Program;
use crate::kit::rig::wait_for;
use crate::kit::scenario::{fill, metric};

const OFTEN: &str = "--compare-interval=200ms";
const ROUND: &str = "compared this member with its peers";
const EQUAL: &str = r#""result":"equal""#;
const DIFFERENT: &str = r#""result":"different""#;
const OUTVOTED: &str = "this member differs from the majority";
const DIVERGED: &str = "quorate_member_diverged";

/// The status with which the peer port of `node` answers `request`, which is a method and a path.
pub async fn peer_status(cluster: &Cluster, node: Node, request: &str, body: &str) -> u16 {
    let port = cluster.members[node].peer_port;
    let mut stream = tokio::net::TcpStream::connect(("127.0.0.1", port)).await.unwrap();
    let text = format!(
        "{request} HTTP/1.1\r\nHost: localhost\r\nContent-Length: {}\r\n\r\n{body}",
        body.len()
    );
    stream.write_all(text.as_bytes()).await.unwrap();
    let mut start = *b"HTTP/1.1 000";
    stream.read_exact(&mut start).await.unwrap();
    String::from_utf8_lossy(&start[9..]).parse().unwrap()
}

#[test]
fn an_outvoted_leader_reports_itself_and_is_replaced_on_request() {
    needs::require!(Slow);
    on_redb(async {
        let mut cluster = filled(3, &[OFTEN]).await;
        // The changed value lies behind the first slice.
        fill(&cluster.client(0), 30, 50_000).await;
        let revision = cluster.client(0).put("k3", "newest").await.unwrap();
        cluster.equal_hashes(&[0, 1, 2], revision).await;
        let right = restart_with(&mut cluster, 1, WRONG).await;
        cluster.let_lead(1).await;
        for node in 0..3 {
            logs_again(&cluster, node, DIFFERENT, 2).await;
            assert_eq!(metric(&cluster, node, DIVERGED).await, f64::from(node == 1));
            assert_eq!(logged(&cluster, node, OUTVOTED) > 0, node == 1);
            assert_eq!(metric(&cluster, node, "quorate_members_differ").await, 1.0);
            assert!(metric(&cluster, node, "quorate_comparisons_total").await > 0.0);
        }
        cluster.client(0).put("k5", "more").await.unwrap();
        assert_eq!(cluster.client(0).alarms().await.unwrap(), []);
        assert_eq!(local_value(&cluster.client(1)).await, WRONG);

        // One against one blames nobody, and clears nobody.
        cluster.terminate(2).await;
        for node in 0..2 {
            logs_again(&cluster, node, "members differ, and no majority", 1).await;
            assert_eq!(metric(&cluster, node, DIVERGED).await, f64::from(node == 1));
        }
        cluster.run(2);
        cluster.wait_serving(2).await;

        let log = cluster.members[1].log_text();
        let mark = log.split_once("`touch ").unwrap().1.split_once('`').unwrap().0;
        cluster.terminate(1).await;
        std::fs::write(mark, "").unwrap();
        cluster.run_until(1, EQUAL).await;
        assert_eq!(local_value(&cluster.client(1)).await, right);
    });
}

#[test]
fn an_outvoted_leader_lets_another_member_send_the_snapshot() {
    needs::require!(Slow);
    on_redb(async {
        let flags = [OFTEN, "--snapshot-count=20", "--snapshot-catchup-entries=5"];
        let mut cluster = filled(3, &flags).await;
        let right = restart_with(&mut cluster, 1, WRONG).await;
        cluster.wait_logged(1, 0, OUTVOTED).await;
        cluster.let_lead(1).await;
        cluster.terminate(2).await;
        for _ in 0..3 {
            fill(&cluster.client(1), 50, 10).await;
            logs_again(&cluster, 1, ROUND, 1).await;
        }
        cluster.run(2);
        cluster.wait_logged(1, 0, "another member has to send the snapshot").await;
        cluster.wait_logged(0, 0, "sent database snapshot").await;
        cluster.wait_serving(2).await;
        assert_eq!(local_value(&cluster.client(2)).await, right);
    });
}

#[test]
fn leases_and_users_are_compared_after_a_start_without_any_flag() {
    needs::require!(Slow);
    on_redb(async {
        let mut cluster = filled(3, &[]).await;
        cluster
            .client(1)
            .lease
            .lease_grant(pb::LeaseGrantRequest { id: 7, ttl: 4098 })
            .await
            .unwrap();
        cluster.terminate(1).await;
        let mut batch = Batch::default();
        let lease = leasepb::Lease { id: 7, ttl: 2050, remaining_ttl: 0 };
        batch.put(Table::Lease, 7_i64.to_be_bytes().to_vec(), lease.encode_to_vec());
        let user = authpb::User { name: "u".into(), ..Default::default() };
        batch.put(Table::AuthUsers, "u", user.encode_to_vec());
        engine_of(&cluster, 1).commit(&batch, Durability::Durable).unwrap();
        cluster.run_until(1, OUTVOTED).await;
        assert_eq!(logged(&cluster, 1, r#""parts":"leases,users""#), 1);
    });
}

/// Grants leases that are below every member's minimal TTL, and lets them expire.
async fn grant_leases(mut client: Client) {
    loop {
        client.lease.lease_grant(pb::LeaseGrantRequest { id: 0, ttl: 1 }).await.ok();
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

#[test]
fn sound_members_are_equal_under_writes_and_compactions() {
    needs::require!(Slow);
    on_redb(async {
        let own_args = [
            ["--engine=redb", "--election-timeout=4000"],
            ["--engine=bbolt", "--compaction-batch-limit=1"],
            ["--engine=lmdb", "--feature-gates=LeaseCheckpoint=true"],
        ];
        let own_args = own_args.map(|args| args.map(String::from).into()).into();
        let options = Options { own_args, ..Options::default() }.with(&[OFTEN]);
        let mut cluster = Cluster::start(Program::Quorate, 3, options).await;
        fill(&cluster.client(0), 30, 50_000).await;
        let mut load = tokio::task::JoinSet::new();
        for node in 0..3 {
            load.spawn(busy(cluster.client_within(node, ATTEMPT), node));
            load.spawn(grant_leases(cluster.client(node)));
        }
        wait_for("a lease", || async {
            let granted = metric(&cluster, 0, "etcd_debugging_lease_granted_total").await;
            (granted > 0.0).then_some(()).ok_or_else(|| "none was granted".to_owned())
        })
        .await;
        for node in 0..3 {
            logs_again(&cluster, node, EQUAL, 3).await;
        }
        let follower = cluster.follower().await;
        cluster.kill(follower);
        cluster.run_until(follower, EQUAL).await;
        for node in 0..3 {
            assert_eq!(logged(&cluster, node, DIFFERENT), 0, "member {node}");
        }
    });
}

#[test]
fn keys_are_compared_with_members_of_etcd() {
    needs::require!(Slow, Etcd34);
    on_redb(async {
        let own_programs = vec![Program::Quorate, Program::Etcd, Program::Etcd];
        let own_args = vec![vec![OFTEN.to_owned()], vec![], vec![]];
        let options = Options { own_programs, own_args, ..Options::default() };
        let mut cluster = Cluster::start(Program::Quorate, 3, options).await;
        let load = tokio::spawn(busy(cluster.client(1), 0));
        logs_again(&cluster, 0, ROUND, 5).await;
        load.abort();
        for _ in 0..2 {
            cluster.client(0).put("k3", "right").await.unwrap();
        }
        // The list would begin with the keys.
        logs_again(&cluster, 0, r#""unconfirmed":"revision,"#, 1).await;
        assert_eq!(logged(&cluster, 0, DIFFERENT), 0);
        restart_with(&mut cluster, 0, WRONG).await;
        cluster.wait_logged(0, 0, OUTVOTED).await;
    });
}

#[test]
fn bad_questions_do_no_harm() {
    needs::require!(Slow);
    on_redb(async {
        let cluster = filled(1, &[]).await;
        let header = cluster.client(0).status().await.unwrap().header.unwrap();
        let question = |member: u64, [from, to, floor]: [i64; 3]| {
            let keys = json!({"from": from, "to": to, "floor": floor});
            json!({"cluster": header.cluster_id, "member": member, "index": 0, "keys": keys})
                .to_string()
        };
        let id = header.member_id;
        for (body, status) in [
            ("{".to_owned(), 400),
            (" ".repeat(2000), 413),
            (question(id ^ 1, [0, 5, 0]), 412),
            (question(id, [5, 0, 0]), 400),
            (question(id, [i64::MIN; 3]), 400),
            (question(id, [i64::MAX; 3]), 200),
            (question(id, [0, i64::MAX, i64::MAX]), 200),
            (question(id, [0, 5, i64::MIN]), 200),
        ] {
            assert_eq!(
                peer_status(&cluster, 0, "POST /quorate/digest", &body).await,
                status,
                "{body}"
            );
        }
        cluster.client(0).put("k", "v").await.unwrap();
    });
}
