//! Tests that a client which depends on an older etcd is named by the log and by `doctor`, and that
//! the advice cures it.

use std::io::{Read, Write};
use std::net::TcpStream;

use quorate_proto::etcdserverpb as pb;
use quorate_proto::etcdserverpb::request_op::Request as Op;
use serde_json::json;

use super::doctor::doctor;
use super::{ROOT, ctl, enable_auth, etcd, flowed, must, start};
use crate::features::auth::cluster::session;
use crate::kit::rig;
use crate::kit::rig::cluster::Cluster;
use crate::kit::server::op;

const OPEN_LIST: &str = "--member-list-without-login";
const OPEN_STATUS: &str = "--status-without-login";

/// Asks for the members as an old Patroni does, before any login.
fn lists_members(port: u16) -> bool {
    is_served(port, "cluster/member/list", "Patroni/3.0.2")
}

/// Asks for the status before any login, as RabbitMQ does.
fn gets_status(port: u16) -> bool {
    is_served(port, "maintenance/status", "eetcd")
}

fn is_served(port: u16, path: &str, agent: &str) -> bool {
    let mut stream = TcpStream::connect(("127.0.0.1", port)).unwrap();
    let request = format!(
        "POST /v3/{path} HTTP/1.1\r\nHost: localhost\r\nUser-Agent: {agent}\r\n\
         Connection: close\r\nContent-Length: 2\r\n\r\n{{}}"
    );
    stream.write_all(request.as_bytes()).unwrap();
    let mut answer = String::new();
    stream.read_to_string(&mut answer).unwrap();
    answer.starts_with("HTTP/1.1 200")
}

#[test]
fn the_first_swapped_member_names_the_client_and_the_advice_cures_it() {
    needs::require!(Slow);
    let Some(etcd) = etcd("3.4") else { return };
    rig::run(async {
        let mut cluster = start(Some(&etcd), 3, &[]).await;
        let ports = cluster.client_ports();
        must(&ports, "user add app:secret");
        enable_auth(&ports[..1]);
        let compacts = |user: &str, revision: u8| {
            ctl(&ports[..1], &format!("--user={user}:secret compaction {revision}"), "")
                .status
                .success()
        };
        (0..3).for_each(|_| drop(must(&ports, &format!("{ROOT} put k v"))));
        assert!(lists_members(ports[0]) && gets_status(ports[0]) && compacts("app", 2));

        cluster.terminate(0).await;
        cluster.members[0].binary = None;
        cluster.members[0].args.push("--hold-cluster-version".to_owned());
        cluster.run(0);
        let serves = || {
            launcher::wait_for("the member", || {
                let output = ctl(&ports[..1], &format!("{ROOT} get k"), "");
                output.status.success().then_some(()).ok_or(format!("{output:?}"))
            })
        };
        serves();
        assert!((0..50).all(|_| !lists_members(ports[0])) && !compacts("app", 3));
        assert!(!gets_status(ports[0]));
        let text = flowed(&ctl(&ports, &format!("{ROOT} doctor"), ""));
        for wanted in [
            OPEN_STATUS,
            r#"refused MemberList from 127.0.0.1, program "Patroni/3.0.2", for no login (50 times"#,
            OPEN_LIST,
            r#"refused Compact from 127.0.0.1, user "app", for a missing permission (once"#,
            "give that user the role root",
        ] {
            assert!(text.contains(wanted), "{wanted}: {text}");
        }
        assert!(doctor(&ports, ROOT)["problems"].to_string().contains(OPEN_LIST));
        let unchecked = doctor(&ports, "--user=app:secret")["unchecked"].to_string();
        assert!(unchecked.contains("what an older etcd allows"), "{unchecked}");
        let log = cluster.members[0].log_text();
        let lines = Vec::from_iter(log.lines().filter(|line| line.contains("\"Patroni/3.0.2\"")));
        assert!((1..10).contains(&lines.len()) && lines[0].contains("\"warn\""), "{lines:?}");

        must(&ports, &format!("{ROOT} user grant-role app root"));
        cluster.terminate(0).await;
        cluster.members[0].args.extend([OPEN_LIST, OPEN_STATUS].map(str::to_owned));
        cluster.run(0);
        serves();
        assert!(lists_members(ports[0]) && gets_status(ports[0]) && compacts("app", 3));
        assert!(!doctor(&ports, ROOT).to_string().contains("has refused"));
    });
}

#[test]
fn a_stranger_does_not_make_a_new_cluster_unhealthy() {
    rig::run(async {
        let cluster = start(None, 1, &[]).await;
        let ports = cluster.client_ports();
        enable_auth(&ports);
        assert!(!lists_members(ports[0]));
        let report = doctor(&ports, &format!("{ROOT} --strict"));
        assert_eq!(report["problems"], json!([]));
        assert!(report["notes"].to_string().contains("If a client of yours fails"), "{report:#}");
        let log = cluster.members[0].log_text();
        let line = log.lines().find(|line| line.contains("Patroni/3.0.2")).expect("a line");
        assert!(line.contains("\"info\""), "{line}");
    });
}

/// A put with `prev_kv` by a user who may not read, and a grant of an inverted range.
async fn ask_what_only_etcd_admits(cluster: &Cluster, node: usize) -> [bool; 2] {
    let put = pb::PutRequest { key: "w".into(), prev_kv: true, ..Default::default() };
    let mut app = session(cluster, node, "app").await;
    let txn = pb::TxnRequest { success: vec![op::any(Op::RequestPut(put))], ..Default::default() };
    let txn = app.ask(txn);
    let is_put = app.api.kv.txn(txn).await.is_ok();
    let grant = format!("{ROOT} role grant-permission app read z a");
    [is_put, ctl(&cluster.client_ports()[node..=node], &grant, "").status.success()]
}

#[test]
fn writes_that_only_an_older_etcd_admits_are_not_proposed_but_applied() {
    needs::require!(Slow);
    let Some(etcd) = etcd("3.4") else { return };
    rig::run(async {
        let mut cluster = start(Some(&etcd), 3, &[]).await;
        let ports = cluster.client_ports();
        for line in ["user add app:app-secret", "role add app", "role grant-permission app write w"]
        {
            must(&ports, line);
        }
        must(&ports, "user grant-role app app");
        enable_auth(&ports[..1]);
        cluster.terminate(0).await;
        cluster.members[0].binary = None;
        cluster.members[0].args.push("--hold-cluster-version".to_owned());
        cluster.run(0);
        let read_at = |node: usize, key: &str| {
            launcher::wait_for("a read", || {
                let output = ctl(&ports[node..=node], &format!("{ROOT} get {key}"), "");
                output.status.success().then_some(output.stdout).ok_or("refused".to_owned())
            })
        };
        read_at(0, "w");

        assert_eq!(ask_what_only_etcd_admits(&cluster, 0).await, [false; 2]);
        must(&ports[..1], &format!("{ROOT} put k v"));
        assert_eq!([read_at(1, "w"), read_at(1, "k")], [&b""[..], b"k\nv\n"]);

        assert_eq!(ask_what_only_etcd_admits(&cluster, 1).await, [true; 2]);
        assert_eq!(read_at(0, "w"), b"w\n\n");
        must(&ports[..1], &format!("{ROOT} put k after"));
        assert_eq!([read_at(1, "k"), read_at(2, "k")], [b"k\nafter\n"; 2]);
        assert!(cluster.members[0].log_text().contains("by the rules of an older etcd"));
    });
}
