//! Tests a real kube-apiserver on a three-member cluster with mTLS.

use std::process::Command;

use pki::Leaf;
use serde_json::{Value, json};

use crate::kit::apiserver::{ApiServer, Watch, version};
use crate::kit::deadlines::ctl_timeouts;
use crate::kit::deck::{Deck, shows};
use crate::kit::manual;
use crate::kit::process::BINARY;
use crate::kit::rig;
use crate::kit::rig::cluster::{Cluster, Options};
use crate::kit::rig::program::Program;

const MAPS: &str = "/api/v1/namespaces/test/configmaps";
const FIRST: &str = "/api/v1/namespaces/test/configmaps/m000";
const CRDS: &str = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions";
const WIDGETS: &str = "/apis/example.com/v1/widgets";

/// Defines a custom resource, and returns its first object.
async fn create_widget(api: &ApiServer) -> Value {
    let schema = json!({"openAPIV3Schema": {"type": "object"}});
    let crd = json!({"metadata": {"name": "widgets.example.com"}, "spec": {
        "group": "example.com",
        "scope": "Cluster",
        "names": {"plural": "widgets", "kind": "Widget"},
        "versions": [{"name": "v1", "served": true, "storage": true, "schema": schema}],
    }});
    api.ok("POST", CRDS, Some(&crd)).await;
    api.wait_for_status(WIDGETS, 200).await;
    let widget =
        json!({"apiVersion": "example.com/v1", "kind": "Widget", "metadata": {"name": "w"}});
    api.ok("POST", WIDGETS, Some(&widget)).await
}

/// Changes the first map, and expects exactly this change as the next event.
async fn update(api: &ApiServer, map: &mut Value, watch: &mut Watch, step: &str) {
    map["data"]["step"] = step.into();
    *map = api.ok("PUT", FIRST, Some(map)).await;
    assert_eq!(watch.event().await, Some(json!({"type": "MODIFIED", "object": map})), "{step}");
}

async fn assert_listed(api: &ApiServer, maps: &[Value]) {
    // The items of a list lack `kind` and `apiVersion`.
    let content = |map: &Value| (map["metadata"].clone(), map["data"].clone());
    for limit in [30, 500] {
        let pages = api.pages(MAPS, limit).await;
        assert_eq!(pages.len(), maps.len().div_ceil(limit));
        assert!(pages.iter().flatten().map(content).eq(maps.iter().map(content)), "limit {limit}");
    }
}

async fn serves_kubernetes(watch_cache: &str) {
    let deck = Deck::new();
    let Options { args, secure, .. } = deck.options();
    let options = Options { args, secure, is_direct: true, ..Options::default() };
    let mut cluster = Cluster::start(Program::from_env(), 3, options).await;
    // A compaction would end the paged lists and the watch at random, so it comes last.
    let api =
        ApiServer::start(&cluster, &deck, &[watch_cache, "--etcd-compaction-interval=0"]).await;

    api.ok("POST", "/api/v1/namespaces", Some(&json!({"metadata": {"name": "test"}}))).await;
    let mut maps = Vec::new();
    for n in 0..200 {
        let (name, payload) = (format!("m{n:03}"), format!("{n:04}").repeat(1000));
        let map = json!({"metadata": {"name": name}, "data": {"payload": payload}});
        maps.push(api.ok("POST", MAPS, Some(&map)).await);
    }
    assert_listed(&api, &maps).await;

    let mut watch = api.watch(MAPS, version(&maps[198])).await;
    assert_eq!(watch.event().await, Some(json!({"type": "ADDED", "object": maps[199]})));
    let stale = maps[0].clone();
    update(&api, &mut maps[0], &mut watch, "healthy").await;
    let (status, refusal) = api.request("PUT", FIRST, Some(&stale)).await;
    assert_eq!((status, refusal["reason"].as_str()), (409, Some("Conflict")), "{refusal}");

    let leader = cluster.leader().await;
    cluster.kill(leader);
    cluster.wait_ready().await;
    api.wait_for_status("/readyz", 200).await;
    update(&api, &mut maps[0], &mut watch, "without the old leader").await;
    assert_listed(&api, &maps).await;
    cluster.run(leader);
    cluster.wait_serving(leader).await;
    api.ok("DELETE", &format!("{MAPS}/m199"), None).await;
    let (event, deleted) = (watch.event().await.unwrap(), maps.pop().unwrap());
    assert_eq!((&event["type"], &event["object"]["data"]), (&json!("DELETED"), &deleted["data"]));

    (0..3).for_each(|node| cluster.kill(node));
    cluster.heal();
    cluster.wait_ready().await;
    api.wait_for_status("/readyz", 200).await;
    api.wait_for_status(MAPS, 200).await;
    assert_listed(&api, &maps).await;
    let revision = cluster.client(0).revision().await.unwrap();
    cluster.equal_hashes(&[0, 1, 2], revision).await;

    let past = format!("{MAPS}?resourceVersion={}&resourceVersionMatch=Exact", version(&stale));
    assert_eq!(api.ok("GET", &past, None).await["items"][0]["data"], stale["data"]);
    drop(api);
    let api =
        ApiServer::start(&cluster, &deck, &[watch_cache, "--etcd-compaction-interval=1s"]).await;
    assert_eq!(api.wait_for_status(&past, 410).await["reason"], "Expired");
    assert_eq!(api.ok("GET", FIRST, None).await, maps[0]);
}

#[test]
fn an_api_server_with_its_watch_cache_outlives_the_leader() {
    needs::require!(KubeApiserver);
    rig::run(serves_kubernetes("--watch-cache=true"));
}

/// Every list and watch reaches the members.
#[test]
fn an_api_server_without_a_watch_cache_outlives_the_leader() {
    needs::require!(KubeApiserver);
    rig::run(serves_kubernetes("--watch-cache=false"));
}

/// Follows the steps of docs/inspect.md.
#[test]
fn a_deleted_crd_comes_back_with_its_objects() {
    const KEY: &str =
        "/registry/apiextensions.k8s.io/customresourcedefinitions/widgets.example.com";
    needs::require!(KubeApiserver);
    rig::run(async {
        let deck = Deck::new();
        let options = Options { is_direct: true, ..deck.options() };
        let cluster = Cluster::start(Program::from_env(), 1, options).await;
        let api = ApiServer::start(&cluster, &deck, &["--etcd-compaction-interval=0"]).await;
        let files = deck.write(&deck.signer.issue(&Leaf::client("root")), "root");
        let ctl = |line: String| -> Value {
            let mut command = Command::new(BINARY);
            command.env_clear().args(["ctl", "-wjson"]).args(ctl_timeouts());
            command.arg(format!("--endpoints=https://127.0.0.1:{}", cluster.client_ports()[0]));
            let output =
                command.args(shows(&deck.ca, &files)).args(line.split(' ')).output().unwrap();
            assert!(output.status.success(), "{line}: {output:?}");
            serde_json::from_slice(&output.stdout).unwrap()
        };
        let widget = create_widget(&api).await;
        let path = format!("{CRDS}/widgets.example.com");
        api.ok("DELETE", &path, None).await;
        api.wait_for_status(&path, 404).await;
        api.wait_for_status(WIDGETS, 404).await;

        let history = ctl(format!("history {KEY} --limit 1"));
        let deleted = history["revisions"][0]["revision"].as_str().unwrap();
        let report = ctl(format!("undo {deleted} --dry-run"));
        assert_eq!(report["complete"], false);
        let unmarked = report["plan"]["warnings"][0]["unmarked_revision"].as_str().unwrap();
        ctl(format!("undo {deleted} --unmarked -y"));
        let objects = "/registry/example.com/widgets/ --prefix";
        ctl(format!("revert {objects} --rev {unmarked} --only-missing --strict -y"));

        let restored = api.wait_for_status(&format!("{WIDGETS}/w"), 200).await;
        assert_eq!(restored["metadata"]["uid"], widget["metadata"]["uid"]);
        assert_eq!(api.ok("GET", &path, None).await["metadata"]["deletionTimestamp"], Value::Null);
    });
}

/// Follows docs/operations/scaling.md.
#[test]
fn events_and_leases_move_to_a_second_cluster_and_custom_resources_do_not() {
    needs::require!(KubeApiserver);
    rig::run(async {
        let deck = Deck::new();
        let start = || {
            let Options { args, secure, .. } = deck.options();
            let options = Options { args, secure, is_direct: true, ..Options::default() };
            Cluster::start(Program::from_env(), 1, options)
        };
        let (first, second) = tokio::join!(start(), start());
        let example = "https://10.0.1.1:2379;https://10.0.1.2:2379;https://10.0.1.3:2379";
        let url = second.client_url(0);
        let changes = [(example, url.as_str()), ("'", "")];
        let flag = manual::command("Kubernetes on two clusters", "overrides", &changes);
        let flag = format!("{flag},example.com/widgets#{url}");
        let api = ApiServer::start(&first, &deck, &[&flag]).await;

        api.ok("POST", "/api/v1/namespaces", Some(&json!({"metadata": {"name": "test"}}))).await;
        let named = json!({"metadata": {"name": "a"}});
        api.ok("POST", MAPS, Some(&named)).await;
        let leases = "/apis/coordination.k8s.io/v1/namespaces/test/leases";
        let lease = api.ok("POST", leases, Some(&named)).await;
        let event = json!({"metadata": {"name": "a"}, "involvedObject": {"namespace": "test"}});
        api.ok("POST", "/api/v1/namespaces/test/events", Some(&event)).await;
        create_widget(&api).await;
        for (key, is_moved) in [
            ("/registry/configmaps/test/a", false),
            ("/registry/leases/test/a", true),
            ("/registry/events/test/a", true),
            ("/registry/example.com/widgets/w", false),
        ] {
            assert_eq!(first.client(0).get(key).await.unwrap().is_some(), !is_moved, "{key}");
            assert_eq!(second.client(0).get(key).await.unwrap().is_some(), is_moved, "{key}");
        }

        let mut watch = api.watch(leases, version(&lease)).await;
        api.ok("DELETE", &format!("{leases}/a"), None).await;
        assert_eq!(watch.event().await.unwrap()["type"], "DELETED");
    });
}
