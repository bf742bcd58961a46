//! Uses the audit log to investigate a prefix that was deleted by mistake, on a cluster with mTLS
//! and users.

use std::process::Command;

use pki::Leaf;
use quorate_proto::authpb::permission::Type;
use serde_json::json;
use tonic::transport::Endpoint;

use super::Log;
use crate::features::tls::etcdctl::etcdctl;
use crate::kit::deadlines::ctl_timeouts;
use crate::kit::deck::{Deck, shows};
use crate::kit::login::{CHEAP, password, secure};
use crate::kit::process::binary;
use crate::kit::rig::cluster::Cluster;
use crate::kit::rig::program::Program;
use crate::kit::rig::run;
use crate::kit::server::{Api, op};

const KEYS: usize = 10_000;

#[test]
fn the_log_says_who_deleted_a_prefix_and_which_revision_brings_it_back() {
    needs::require!(Slow, Etcd34);
    run(async {
        let (deck, logs) = (Deck::new(), [(); 3].map(|()| Log::new()));
        let mut cluster = Cluster::prepare(Program::Quorate, 3, deck.options().with(&CHEAP));
        for (node, log) in logs.iter().enumerate() {
            cluster.members[node].args.push(log.flag());
            cluster.run(node);
        }
        cluster.wait_ready().await;
        let address = format!("127.0.0.1:{}", cluster.client_ports()[1]);
        let endpoint = Endpoint::from_shared(format!("http://{address}")).unwrap();
        let mut api = Api::new(endpoint.connect_with_connector_lazy(deck.connector()));
        for first in (0..KEYS).step_by(125) {
            let puts = (first..first + 125).map(|n| op::put(&format!("/app/{n:05}"), "precious"));
            api.txn(vec![], puts.collect(), vec![]).await.unwrap();
        }
        secure(api, &[("alice", &[(Type::Readwrite, "/app/", "/app0")]), ("bob", &[])]).await;

        let url = format!("https://{address}");
        let laptop = deck.write(&deck.signer.issue(&Leaf::client("laptop-7")), "laptop");
        let as_user = |user: &str| {
            [shows(&deck.ca, &laptop), vec![format!("--user={user}:{}", password(user))]].concat()
        };
        let delete = ["del", "--prefix", "/app/"];
        assert_eq!(etcdctl(&url, &as_user("bob"), &delete).code, 1);
        let deleted = etcdctl(&url, &as_user("alice"), &delete);
        assert_eq!(deleted.out, format!("{KEYS}\n"), "{deleted:?}");

        let log = &logs[1];
        let line = log.expect(json!({
            "op": "KV.DeleteRange", "result": "ok", "user": "alice", "certificate": "laptop-7",
            "keys": [{"op": "delete", "key": "/app/", "range_end": "/app0", "deleted": KEYS}],
        }));
        assert!(line["address"].as_str().unwrap().starts_with("127.0.0.1:"), "{line}");
        log.expect(json!({"op": "KV.DeleteRange", "result": "denied", "user": "bob"}));
        log.expect(json!({"op": "Auth.Authenticate", "result": "ok", "user": "alice"}));
        assert!(!log.text().contains("precious") && !log.text().contains("-secret"));
        for other in [&logs[0], &logs[2]] {
            assert_eq!(other.count(json!({"op": "KV.DeleteRange"})), 0);
        }

        let before = format!("--rev={}", line["revision"].as_i64().unwrap() - 1);
        let revert = |user: &str| {
            let mut ctl = Command::new(binary());
            ctl.env_clear()
                .args(["ctl", "--endpoints", &url])
                .args(ctl_timeouts())
                .args(as_user(user));
            ctl.args(["revert", "/app/", "--prefix", &before, "--yes"]).output().unwrap()
        };
        assert_eq!(revert("bob").status.code(), Some(1));
        log.expect(json!({"op": "Inspect.Scope", "result": "denied", "user": "bob"}));
        let reverted = revert("alice");
        assert!(reverted.status.success(), "{}", String::from_utf8_lossy(&reverted.stderr));
        let get = ["get", "--prefix", "/app/"];
        assert_eq!(etcdctl(&url, &as_user("alice"), &get).out.matches("precious").count(), KEYS);
        log.expect(json!({"op": "KV.Txn", "result": "ok", "user": "alice"}));
    });
}
