//! Tests `quorate ctl top`: the load on each API is attributed to its user, address and prefix, and
//! only root can see it.

use std::process::{Command, Output};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use pki::Leaf;
use quorate_proto::etcdserverpb as pb;
use serde_json::{Value, json};

use crate::features::proxy::Front;
use crate::kit::deadlines::{ATTEMPT, TIMEOUT, ctl_timeouts};
use crate::kit::deck::{Deck, shows};
use crate::kit::ports::free_address;
use crate::kit::process::{binary, wait_for};
use crate::kit::rig;
use crate::kit::rig::cluster::{Cluster, Options};
use crate::kit::rig::program::Program;

/// `quorate ctl` with its global flags.
struct Ctl(Vec<String>);

impl Ctl {
    fn at(port: u16) -> Ctl {
        Ctl(vec![format!("--endpoints=127.0.0.1:{port}")])
    }

    fn with_certificate(port: u16, deck: &Deck, name: &str) -> Ctl {
        let mut flags = shows(&deck.ca, &deck.write(&deck.signer.issue(&Leaf::client(name)), name));
        flags.push(format!("--endpoints=https://127.0.0.1:{port}"));
        Ctl(flags)
    }

    fn run(&self, line: &str) -> Output {
        let mut command = Command::new(binary());
        command.env_clear().arg("ctl").args(ctl_timeouts());
        command.args(&self.0).args(line.split(' ')).output().unwrap()
    }

    fn ok(&self, line: &str) -> String {
        let output = self.run(line);
        assert!(output.status.success(), "{line}: {output:?}");
        String::from_utf8(output.stdout).unwrap()
    }

    fn fails(&self, line: &str, words: &str) {
        let output = self.run(line);
        assert_eq!(output.status.code(), Some(1), "{line}: {output:?}");
        assert!(String::from_utf8_lossy(&output.stderr).contains(words), "{line}: {output:?}");
    }

    /// The requests, keys and bytes of a row.
    fn usage(&self, list: &str, name: &str) -> [u64; 3] {
        let top: Value = serde_json::from_str(&self.ok("top --limit=0 -w json")).unwrap();
        let row = top[0][list].as_array().unwrap().iter().find(|row| row["name"] == name);
        let row = row.unwrap_or_else(|| panic!("no {name:?} in {top}"));
        ["requests", "keys", "bytes"].map(|field| row[field].as_u64().unwrap())
    }
}

/// Without proxies between the members, which would stand still while a command runs.
async fn start(members: usize, options: Options) -> Cluster {
    Cluster::start(Program::Quorate, members, Options { is_direct: true, ..options }).await
}

#[test]
fn writes_lists_streams_and_events_count_for_their_prefix() {
    needs::require!(Slow);
    rig::run(async {
        let cluster = start(1, Options::default()).await;
        let (mut client, ctl) = (cluster.client(0), Ctl::at(cluster.members[0].client_port));
        let mut before = [0; 3];
        // Each step moves the same ten values once.
        let mut assert_step = |step: &str, requests: u64| {
            let now = ctl.usage("prefixes", "/registry/pods/");
            let added = [0, 1, 2].map(|field| now[field] - before[field]);
            assert_eq!((added[0], added[2] / 100_000), (requests, 10), "{step}: {added:?}");
            assert!((10..=40).contains(&added[1]), "{step}: {added:?}");
            before = now;
        };
        for n in 0..10 {
            client.put(&format!("/registry/pods/{n}/web"), vec![7; 100_000]).await.unwrap();
        }
        assert_step("puts", 10);
        let (key, range_end) = ("/registry/pods/".into(), "/registry/pods0".into());
        let pods = pb::RangeRequest { key, range_end, ..Default::default() };
        client.range(pods.clone()).await.unwrap();
        assert_step("range", 1);
        let op =
            pb::RequestOp { request: Some(pb::request_op::Request::RequestRange(pods.clone())) };
        client.txn(pb::TxnRequest { success: vec![op], ..Default::default() }).await.unwrap();
        assert_step("transaction", 1);
        let mut chunks = client.kv.range_stream(pods).await.unwrap().into_inner();
        while chunks.message().await.unwrap().is_some() {}
        assert_step("range stream", 1);
        let (mut watching, mut events) = (client.watch_all(1).await.unwrap(), 0);
        while events < 10 {
            events += watching.responses.message().await.unwrap().unwrap().events.len();
        }
        assert_step("events", 0);

        client.put("/gone/k", "").await.unwrap();
        let delete = pb::DeleteRangeRequest { key: "/gone/k".into(), ..Default::default() };
        client.delete_range(delete).await.unwrap();
        while events < 12 {
            events += watching.responses.message().await.unwrap().unwrap().events.len();
        }
        assert_eq!(ctl.usage("prefixes", "/gone/")[..2], [2, 4], "two writes and their events");

        let text = ctl.ok("top --limit=1");
        let rows: Vec<_> = text.lines().filter(|line| line.contains('%')).collect();
        let names: Vec<_> = rows.iter().map(|row| row.split('│').nth(1).unwrap().trim()).collect();
        assert_eq!(names, ["(none)", "127.0.0.1", "/registry/pods/"], "{text}");

        ctl.ok(&format!("snapshot save {}", cluster.path().join("backup").display()));
        assert!(ctl.usage("prefixes", "")[2] > 1_000_000);
        assert!(ctl.ok("top").contains("(no key: snapshots, "));
        assert!(ctl.usage("addresses", "127.0.0.1")[2] > 6_000_000);

        let key = b"\x1b[2J\n\xff".to_vec().into();
        client.put_request(pb::PutRequest { key, ..Default::default() }).await.unwrap();
        assert_eq!(ctl.usage("prefixes", r"\x1b[2J\n\xff")[0], 1);
        assert!(ctl.ok("top -w table").contains(r"\x1b[2J\n\xff"));
    });
}

#[test]
fn certificates_name_users_and_only_root_may_ask() {
    needs::require!(Slow, Curl);
    rig::run(async {
        // The other port then serves only gRPC.
        let (deck, web) = (Deck::new(), format!("https://{}", free_address()));
        let flags = [&format!("--listen-client-http-urls={web}"), "--enable-v2", "--bcrypt-cost=4"];
        let cluster = start(1, deck.options().with(&flags)).await;
        let [root, alice] = ["root", "alice"]
            .map(|name| Ctl::with_certificate(cluster.members[0].client_port, &deck, name));
        let curl = |path: &str, body: &str| {
            let mut curl = Command::new("curl");
            curl.current_dir(deck.path()).args(["-sSf", "--noproxy", "*", "--cacert", "ca.crt"]);
            curl.args(["--cert", "alice.crt", "--key", "alice.key", "-d", body]);
            let output = curl.arg(format!("{web}{path}")).output().unwrap();
            assert!(output.status.success(), "{output:?}");
        };
        alice.ok("put /grpc/k v");
        curl("/v3/kv/put", &json!({"key": STANDARD.encode("/json/k")}).to_string());
        curl("/v2/keys/old/k", "value=v");
        assert_eq!(root.usage("users", "alice")[..2], [3, 3]);
        for prefix in ["/grpc/", "/json/", "/old/"] {
            assert_eq!(alice.usage("prefixes", prefix)[..2], [1, 1], "{prefix}");
        }

        for line in ["user add root:r", "user add alice:a", "user add bob:b", "auth enable"] {
            root.ok(line);
        }
        alice.fails("top", "needs the role root");
        root.fails("top --user=bob:b", "needs the role root");
        alice.ok("top --user=root:r");
        alice.fails("get k --user=bob:b", "permission denied");
        assert_eq!(root.usage("users", "bob")[0], 1);
    });
}

#[test]
fn v2_counts_its_own_users_and_its_events() {
    needs::require!(Slow);
    rig::run(async {
        let cluster = start(1, Options::default().with(&["--enable-v2"])).await;
        let port = cluster.members[0].client_port;
        for line in [
            "user add root:r",
            "auth enable",
            &format!("-u root:r set /dir/k {}", "v".repeat(5000)),
            "-u root:r ls /dir",
            "-u root:r watch --after-index=1 /dir/k",
        ] {
            let mut command = Command::new(binary());
            command.env_clear().env("ETCDCTL_API", "2").arg("ctl");
            // On a busy machine, a password's hash takes longer than the default of 2 s.
            command.args(["timeout", "total-timeout"].map(|flag| format!("--{flag}={TIMEOUT:?}")));
            command.arg(format!("--endpoints=http://127.0.0.1:{port}")).args(line.split(' '));
            let output = command.output().unwrap();
            assert!(output.status.success(), "{output:?}");
        }
        let [requests, _, bytes] = Ctl::at(port).usage("users", "root");
        // The reply to the put repeats the value.
        assert_eq!((requests, bytes / 5000), (3, 4));
    });
}

#[test]
fn each_member_answers_also_through_proxies() {
    needs::require!(Slow);
    rig::run(async {
        let mut cluster = start(3, Options::default()).await;
        let ports = cluster.client_ports();
        let members = |json: &[u8]| {
            let reports: Vec<Value> = serde_json::from_slice(json).unwrap();
            let id = |report: &Value| report["header"]["member_id"].as_u64().unwrap();
            let mut ids: Vec<_> = reports.iter().map(id).collect();
            ids.sort_unstable();
            ids
        };
        let first = cluster.id(0).await;
        let mut all = [first, cluster.id(1).await, cluster.id(2).await];
        all.sort_unstable();
        assert_eq!(members(Ctl::at(ports[0]).ok("top --cluster -w json").as_bytes()), all);

        let (endpoints, address) = (format!("--endpoints=127.0.0.1:{}", ports[0]), free_address());
        let peers = format!("--initial-cluster={}", cluster.members[0].initial_cluster);
        let listen = format!("--listen-client-urls=http://{address}");
        for front in [
            Front::start(&["gateway", "start", &endpoints]).await,
            Front::start(&["grpc-proxy", "start", &endpoints]).await,
            Front::at(address, &["--proxy=readonly", &peers, &listen], &[]).await,
        ] {
            let answered = members(Ctl::at(front.address.port()).ok("top -w json").as_bytes());
            assert!(all.contains(&answered[0]), "{}", front.log());
        }

        // It needs no quorum, and a dead member does not hide the others.
        (1..3).for_each(|node| cluster.kill(node));
        let two = Ctl(vec![format!("--endpoints=127.0.0.1:{},127.0.0.1:{}", ports[1], ports[0])]);
        let line = format!("top -w json --dial-timeout={ATTEMPT:?} --command-timeout={ATTEMPT:?}");
        let output = wait_for("the report of the living member", || {
            let output = two.run(&line);
            let has_report = String::from_utf8_lossy(&output.stdout).contains("member_id");
            if has_report { Ok(output) } else { Err(format!("{output:?}")) }
        });
        assert_eq!((output.status.code(), members(&output.stdout)), (Some(1), vec![first]));
    });
}

#[test]
fn against_etcd_the_error_says_why() {
    needs::require!(Slow, Etcd34);
    rig::run(async {
        let cluster = Cluster::start(Program::Etcd, 1, Options::default()).await;
        Ctl::at(cluster.members[0].client_port).fails("top", "top is an extension of Quorate");
    });
}
