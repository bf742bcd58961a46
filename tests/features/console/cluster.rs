//! The overview of whole clusters, healthy or not.

use quorate_proto::etcdserverpb as pb;
use serde_json::{Value, json};

use super::browser::column;
use super::{Browser, all_ways};
use crate::kit::deck::Deck;
use crate::kit::rig::cluster::{Cluster, Options};
use crate::kit::rig::program::Program;
use crate::kit::rig::run;
use crate::kit::server::Kind;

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
    run(async {
        let mut cluster = Cluster::start(Program::Quorate, 3, Options::brisk()).await;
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
