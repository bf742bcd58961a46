//! Tests a real kube-apiserver on a three-member cluster with mTLS.

use std::process::Command;

use nix::sys::signal::Signal;
use pki::Leaf;
use serde_json::{Value, json};

use crate::kit::apiserver::{ApiServer, Watch, version};
use crate::kit::deadlines::ctl_timeouts;
use crate::kit::deck::{Deck, shows};
use crate::kit::manual;
use crate::kit::process::binary;
use crate::kit::rig::cluster::{Cluster, Options};
use crate::kit::rig::program::Program;
use crate::kit::rig::{self, wait_for};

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
            let mut command = Command::new(binary());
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

/// The collections that [`fill_namespace`] fills, itself or through the controllers.
const NAMESPACED: [(&str, &str); 7] = [
    ("/api/v1", "configmaps"),
    ("/api/v1", "secrets"),
    ("/api/v1", "services"),
    ("/api/v1", "serviceaccounts"),
    ("/apis/apps/v1", "deployments"),
    ("/apis/apps/v1", "replicasets"),
    ("/api/v1", "pods"),
];

/// Waits until a namespace has `pods` pods. Returns the identity and the content of its objects.
async fn objects_of(api: &ApiServer, namespace: &str, pods: usize) -> Vec<Value> {
    wait_for("the pods of the namespace", || async {
        let mut objects = Vec::new();
        for (group, resource) in NAMESPACED {
            let path = format!("{group}/namespaces/{namespace}/{resource}");
            let items = api.pages(&path, 100).await.concat();
            if items.len() != if resource == "pods" { pods } else { 1 } {
                return Err(format!("{path} has {} objects", items.len()));
            }
            objects.extend(items.iter().map(|it| {
                let metadata = &it["metadata"];
                json!([metadata["uid"], metadata["deletionTimestamp"], it["spec"], it["data"]])
            }));
        }
        Ok(objects)
    })
    .await
}

async fn fill_namespace(api: &ApiServer, namespace: &str) -> Vec<Value> {
    api.ok("POST", "/api/v1/namespaces", Some(&json!({"metadata": {"name": namespace}}))).await;
    let labels = json!({"app": "web"});
    let pod = json!({"containers": [{"name": "web", "image": "web:1"}]});
    let template = json!({"metadata": {"labels": labels}, "spec": pod});
    let deployment =
        json!({"replicas": 2, "selector": {"matchLabels": labels}, "template": template});
    for ((group, resource), mut object) in [
        (NAMESPACED[0], json!({"data": {"color": "red"}})),
        (NAMESPACED[1], json!({"stringData": {"password": "hush"}})),
        (NAMESPACED[2], json!({"spec": {"ports": [{"port": 80}]}})),
        (NAMESPACED[4], json!({"spec": deployment})),
    ] {
        object["metadata"] = json!({"name": "web"});
        api.ok("POST", &format!("{group}/namespaces/{namespace}/{resource}"), Some(&object)).await;
    }
    objects_of(api, namespace, 2).await
}

/// Waits until the garbage collector deletes an object whose owner does not exist.
async fn wait_for_garbage_collector(api: &ApiServer) {
    let maps = "/api/v1/namespaces/default/configmaps";
    let owner = json!({"apiVersion": "v1", "kind": "ConfigMap", "name": "gone", "uid": "gone"});
    let orphan = json!({"metadata": {"name": "orphan", "ownerReferences": [owner]}});
    api.ok("POST", maps, Some(&orphan)).await;
    api.wait_for_status(&format!("{maps}/orphan"), 404).await;
}

/// Follows the steps of docs/inspect.md, in one revision and in many.
#[test]
fn a_deleted_namespace_comes_back_with_its_objects() {
    needs::require!(KubeApiserver, Program("kube-controller-manager"));
    rig::run(async {
        let deck = Deck::new();
        let options = Options { is_direct: true, ..deck.options() };
        let cluster = Cluster::start(Program::from_env(), 1, options).await;
        let api = ApiServer::start(&cluster, &deck, &["--etcd-compaction-interval=0"]).await;
        let wanted = "namespace,garbagecollector,serviceaccount,deployment,replicaset";
        let controllers = api.start_controllers(&deck, wanted);
        let files = deck.write(&deck.signer.issue(&Leaf::client("root")), "root");
        let port = cluster.client_ports()[0];
        let flags = [shows(&deck.ca, &files), ctl_timeouts().into()].concat().join(" ");
        let ctl = format!("{} ctl --endpoints=https://127.0.0.1:{port} {flags}", binary());
        let shell = |line: &str| {
            let mut command = Command::new("sh");
            command.env_clear().env("PATH", std::env::var_os("PATH").unwrap());
            command.current_dir(deck.path()).arg("-c").arg(line.replace("quorate ctl", &ctl));
            let output = crate::kit::ctl::run(command, "y\n");
            assert!(output.status.success(), "{line}: {output:?}");
            String::from_utf8([output.stdout, output.stderr].concat()).unwrap()
        };

        // Each name begins with the one before, so a filter that is too wide would show.
        let names = ["team", "team-b", "team-b-kept"];
        let mut before = Vec::new();
        for name in names {
            before.push(fill_namespace(&api, name).await);
        }
        for name in &names[..2] {
            api.ok("DELETE", &format!("/api/v1/namespaces/{name}"), None).await;
        }
        let kept = "/api/v1/namespaces/team-b-kept/configmaps/web";
        let changed = json!({"metadata": {"name": "web"}, "data": {"color": "blue"}});
        let changed = api.ok("PUT", kept, Some(&changed)).await;
        for name in &names[..2] {
            api.wait_for_status(&format!("/api/v1/namespaces/{name}"), 404).await;
        }
        drop(controllers);
        let controllers = api.start_controllers(&deck, wanted);
        wait_for_garbage_collector(&api).await;

        for (name, before) in names[..2].iter().zip(before) {
            let path = format!("/api/v1/namespaces/{name}");
            let step = |words: &str, changes: &[(&str, &str)]| {
                let line = manual::command("Bring back a Kubernetes namespace", words, changes);
                line.replace("team-billing", name)
            };
            let history = shell(&step("history", &[]));
            let revisions = |text: &str| -> Vec<i64> {
                text.lines().filter_map(|it| it.split_whitespace().next()?.parse().ok()).collect()
            };
            let (until_mark, _) =
                history.split_once("+metadata.deletionTimestamp").expect(&history);
            let intact = revisions(until_mark).last().unwrap() - 1;
            let undo = shell(&format!("quorate ctl undo {} --dry-run", revisions(&history)[0]));
            assert!(undo.contains("1 Kubernetes namespace empty"), "{undo}");
            assert!(undo.contains(&format!("revision {intact} has its objects")), "{undo}");

            shell(&step("export", &[("1276", &intact.to_string())]));
            shell(&step("grep", &[]));
            if *name == "team" {
                // The controllers may replace the pods, so they wait until those are compared.
                controllers.pause();
                let report = shell(&step("--atomic", &[]));
                assert!(report.contains("9 created, 0 updated"), "{report}");
                assert_eq!(objects_of(&api, name, 2).await, before);
                controllers.signal(Signal::SIGCONT);
            } else {
                let in_parts = step("--exclude", &[]) + " --max-request-bytes=4096";
                wait_for("nothing to write", || async {
                    let report = shell(&in_parts);
                    report.contains("0 to create, 0 to update").then_some(()).ok_or(report)
                })
                .await;
                shell(&step("import --only-missing", &[]));
            }
            // A controller may have replaced a pod, but nothing else.
            let owners = NAMESPACED.len() - 1;
            assert_eq!(objects_of(&api, name, 2).await[..owners], before[..owners]);
            assert_eq!(api.ok("GET", &path, None).await["status"]["phase"], "Active");

            // The controllers take up the restored objects.
            let scale = format!("/apis/apps/v1/namespaces/{name}/deployments/web/scale");
            let three = json!({"metadata": {"name": "web"}, "spec": {"replicas": 3}});
            api.ok("PUT", &scale, Some(&three)).await;
            let uids = |objects: &[Value]| Vec::from_iter(objects.iter().map(|it| it[0].clone()));
            assert_eq!(uids(&objects_of(&api, name, 3).await[..owners]), uids(&before[..owners]));
            let key = format!("/registry/deployments/{name}/web");
            let diff = shell(&format!("quorate ctl diff {key} --rev {intact}"));
            assert!(diff.contains("Deployment)\n    ~spec.replicas: 2 -> 3\n"), "{diff}");
        }
        assert_eq!(api.ok("GET", kept, None).await, changed);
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
