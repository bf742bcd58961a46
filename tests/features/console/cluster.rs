//! Tests the console's overview of healthy and unhealthy clusters.

use quorate_proto::etcdserverpb as pb;
use serde_json::{Value, json};

use super::{Browser, all_ways};
use crate::kit::browser::{b64, column, texts};
use crate::kit::deadlines::ctl_timeouts;
use crate::kit::deck::Deck;
use crate::kit::login::{CHEAP, password};
use crate::kit::rig::cluster::{Cluster, Options};
use crate::kit::rig::program::Program;
use crate::kit::rig::run;
use crate::kit::server::{Kind, Member};

fn titles(cluster: &Value) -> Vec<Value> {
    column(&cluster["problems"], "title")
}

#[tokio::test]
async fn figures_and_alarms_come_from_quorate_and_from_etcd() {
    for (member, page) in all_ways(&[]).await {
        let revision = page.create("k", "v").await;
        let has_put = |it: &Value| it["members"][0]["metrics"]["counters"]["puts"] == 1.0;
        let cluster = page.until("cluster", has_put).await;
        let (only, is_etcd) = (&cluster["members"][0], member.kind == Kind::Etcd);
        assert_eq!([&cluster["leader"], &cluster["revision"]], [&only["id"], &json!(revision)]);
        assert_eq!(only["status"]["quota"], 2_u64 << 30);
        let metrics = &only["metrics"];
        assert_eq!(metrics["product"], if is_etcd { "etcd" } else { "quorate" });
        assert_eq!([metrics["repair"].is_null(), metrics["backup"].is_null()], [is_etcd; 2]);
        assert_eq!(metrics["counters"].as_object().unwrap().len(), 11, "{metrics}");
        assert_eq!(metrics["gauges"]["keys"], 1.0);
        assert!(metrics["histograms"]["walFsync"]["count"].as_f64().unwrap() > 0.0);
        match is_etcd {
            true => assert_eq!(page.refused("top", json!({})).await, "501 unsupported"),
            false => {
                assert_eq!(page.until("top", |_| true).await["members"][0]["member"], only["id"])
            }
        }

        let later = page.until("cluster", has_put).await;
        let index = |it: &Value| it["members"][0]["status"]["raftIndex"].clone();
        assert_eq!(index(&later), index(&cluster), "a poll writes nothing to the log");

        let member_id = u64::from_str_radix(only["id"].as_str().unwrap(), 16).unwrap();
        let (action, alarm) =
            (pb::alarm_request::AlarmAction::Activate.into(), pb::AlarmType::Nospace.into());
        member
            .api()
            .maintenance
            .alarm(pb::AlarmRequest { action, member_id, alarm })
            .await
            .unwrap();
        let cluster = page.until("cluster", has_put).await;
        assert_eq!(cluster["alarms"], json!([{ "member": only["id"], "alarm": "NOSPACE" }]));
        assert_eq!(titles(&cluster)[0], "The cluster refuses writes: default has no space");
    }
}

#[test]
fn the_overview_outlasts_the_quorum() {
    needs::require!(Slow);
    run(async {
        let mut cluster = Cluster::start(Program::Quorate, 3, Options::default()).await;
        let port = cluster.members[0].client_port;
        let command = Browser::on_command(&[format!("--endpoints=127.0.0.1:{port}")]);
        let pages = [Browser::on_member(port), command];
        let has = |it: &Value, states: [&str; 3]| column(&it["members"], "state") == states;
        for page in &pages {
            let is_whole =
                |it: &Value| column(&it["members"], "metrics").iter().all(Value::is_object);
            let all = page.until("cluster", |it| is_whole(it) && titles(it).is_empty()).await;
            assert!(has(&all, ["up"; 3]) && column(&all["members"], "id").contains(&all["leader"]));
            page.until("top", |top| column(&top["members"], "name").len() == 3).await;
        }
        pages[0].create("/a/k", "v").await;
        cluster.kill(2);
        let down = format!("{} is down", cluster.members[2].name);
        for page in &pages {
            let wanted = ["One more failure stops the cluster", &down];
            page.until("cluster", |it| has(it, ["up", "up", "down"]) && titles(it) == wanted).await;
        }
        cluster.kill(1);
        for page in &pages {
            let lost = page
                .until("cluster", |it| it["leader"].is_null() && has(it, ["up", "down", "down"]))
                .await;
            assert_eq!(titles(&lost)[0], "The cluster has no quorum, or no leader");
            assert_eq!(page.ok("session", json!({})).await["needsLogin"], false);
            let tree = page.ok("local/ls", json!({ "prefix": b64("/") })).await;
            assert_eq!(texts(&tree["children"], "key"), ["/a/"]);
            let found = page.ok("local/search", json!({ "prefix": "", "text": b64("k") })).await;
            assert_eq!(texts(&found["matches"], "key"), ["/a/k"]);
            let read = page.ok("local/get", json!({ "key": b64("/a/k") })).await;
            assert_eq!(read["entry"]["value"], b64("v"));
            assert_eq!(page.refused("local/put", json!({})).await, "404 not_found");
        }
    });
}

#[test]
fn a_member_does_not_lend_its_certificate_to_reach_the_others() {
    run(async {
        let deck = Deck::new();
        let mut cluster = Cluster::start(Program::Quorate, 3, deck.options()).await;
        let config = crate::kit::deck::client_config(&deck.root.pem, Some(&deck.user));
        let page = Browser::on_member(cluster.members[0].client_port).over_tls(config);
        let has = |it: &Value, states: [&str; 3]| column(&it["members"], "state") == states;
        let seen = page.until("cluster", |it| has(it, ["up", "unknown", "unknown"])).await;
        let other = &seen["members"][1];
        assert!(other["status"].is_null() && other["metrics"].is_null());
        assert!(other["note"].as_str().unwrap().contains("quorate console"), "{other}");
        cluster.kill(2);
        page.until("cluster", |it| has(it, ["up", "unknown", "down"])).await;
    });
}

#[test]
fn a_login_without_a_quorum_names_the_cause() {
    needs::require!(Slow);
    run(async {
        let mut cluster =
            Cluster::start(Program::Quorate, 2, Options::default().with(&CHEAP)).await;
        let port = cluster.members[0].client_port;
        let (endpoints, root) =
            (format!("--endpoints=127.0.0.1:{port}"), format!("root:{}", password("root")));
        for words in [&["user", "add", &root][..], &["auth", "enable"]] {
            let mut ctl = std::process::Command::new(crate::kit::process::binary());
            ctl.env_clear().args(["ctl", &endpoints]).args(ctl_timeouts()).args(words);
            let output = ctl.output().unwrap();
            assert!(output.status.success(), "{output:?}");
        }
        let page = Browser::on_member(port);
        page.until("session", |it| it["needsLogin"] == true && it["loginBlocked"] == false).await;

        cluster.kill(1);
        page.until("session", |it| it["loginBlocked"] == true).await;
        let command = Browser::on_command(&[endpoints, format!("--user={root}")]);
        let login = page.call("login", json!({ "user": "root", "password": password("root") }));
        let replies = tokio::join!(login, command.call("session", json!({})));
        for (status, error) in [replies.0, replies.1] {
            assert_eq!((status, &error["message"]), (503, &json!("the cluster has no leader")));
        }
    });
}

#[tokio::test]
async fn an_audit_log_on_a_full_disk_is_critical() {
    needs::require!(Slow);
    let flags = ["--audit-log=/dev/full", "--audit-log-strict"];
    let member = Member::with_flags(Kind::Memory, &flags).await;
    let page = Browser::on_member(member.client_port);
    // The log gets a line to write. If it has one already, this put is refused.
    page.call("put", json!({ "key": b64("k"), "value": "", "modRevision": 0 })).await;
    let cluster = page.until("cluster", |it| it["problems"][0]["severity"] == "critical").await;
    assert_eq!(titles(&cluster)[0], "default cannot write its audit log");
}
