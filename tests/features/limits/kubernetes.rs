//! Tests the example rules against a client that floods a custom resource through a real
//! kube-apiserver.

use futures_util::future::join_all;
use serde_json::json;
use tonic::transport::Endpoint;

use super::storage::counted;
use super::{Ctl, example};
use crate::kit::apiserver::{ApiServer, version};
use crate::kit::deck::Deck;
use crate::kit::rig::cluster::{Cluster, Options};
use crate::kit::rig::program::Program;
use crate::kit::rig::{self, wait_for};

const REPORTS: &str = "/apis/example.com/v1/reports";
const PODS: &str = "/api/v1/namespaces/test/pods";
const LEASES: &str = "/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases";
const QUOTA: usize = 16 << 20;
const REPORT_BYTES: usize = 200_000;

async fn define_reports(api: &ApiServer) {
    let schema = json!({"type": "object", "x-kubernetes-preserve-unknown-fields": true});
    let definition = json!({
        "metadata": {"name": "reports.example.com"},
        "spec": {
            "group": "example.com",
            "scope": "Cluster",
            "names": {"plural": "reports", "kind": "Report"},
            "versions": [{"name": "v1", "served": true, "storage": true, "schema": {"openAPIV3Schema": schema}}],
        },
    });
    let definitions = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions";
    api.ok("POST", definitions, Some(&definition)).await;
    api.wait_for_status(REPORTS, 200).await;
}

/// The error is the message of the API server.
async fn create_report(api: &ApiServer, number: usize) -> Result<String, String> {
    let name = format!("r{number}");
    let metadata = json!({"name": name, "finalizers": ["example.com/keep"]});
    let report = json!({
        "apiVersion": "example.com/v1", "kind": "Report", "metadata": metadata,
        "text": "x".repeat(REPORT_BYTES),
    });
    match api.request("POST", REPORTS, Some(&report)).await {
        (201, _) => Ok(name),
        (_, refusal) => Err(refusal["message"].to_string()),
    }
}

/// Waits until all members have counted about `reports`. A write waits only 250 ms for that.
async fn wait_counted(cluster: &Cluster, deck: &Deck, reports: usize) {
    for port in cluster.client_ports() {
        let endpoint = Endpoint::from_shared(format!("http://127.0.0.1:{port}")).unwrap();
        let channel = endpoint.connect_with_connector_lazy(deck.connector());
        wait_for("a current count", async || {
            let counts = counted(channel.clone()).await?;
            let bytes = counts.get(&b"/registry/example.com/"[..]).copied().unwrap_or_default();
            let is_current = bytes as usize / REPORT_BYTES == reports;
            if is_current { Ok(()) } else { Err(format!("{bytes} bytes for {reports} reports")) }
        })
        .await;
    }
}

/// Repeats a write for as long as `max-history-bytes` refuses it. Marking the reports for deletion
/// puts each again, which reaches that limit if no compaction comes in between.
async fn once_compacted<T>(write: impl AsyncFn() -> Result<T, String>) -> T {
    wait_for("a compaction", async || {
        write().await.inspect_err(|why| assert!(why.contains("max-history-bytes"), "{why}"))
    })
    .await
}

#[test]
fn a_flood_of_one_resource_stops_nothing_else_and_can_be_deleted() {
    needs::require!(KubeApiserver);
    rig::run(async {
        let deck = Deck::new();
        let Options { args, secure, .. } = deck.options();
        let options = Options { args, secure, is_direct: true, ..Options::default() }.with(&[
            &format!("--quota-backend-bytes={QUOTA}"),
            "--quota-physical-bytes=1000000000",
            &format!("--limits-file={}", example("kubernetes.yml").display()),
        ]);
        let cluster = Cluster::start(Program::Quorate, 3, options).await;
        let flags = ["--etcd-compaction-interval=1s", "--disable-admission-plugins=ServiceAccount"];
        let api = ApiServer::start(&cluster, &deck, &flags).await;
        api.ok("POST", "/api/v1/namespaces", Some(&json!({"metadata": {"name": "test"}}))).await;
        define_reports(&api).await;

        // Together they are larger than the quota.
        let mut results = Vec::new();
        for batch in 0..25 {
            results.extend(join_all((0..4).map(|n| create_report(&api, 4 * batch + n))).await);
            wait_counted(&cluster, &deck, results.iter().flatten().count()).await;
        }
        let (created, refused): (Vec<_>, Vec<_>) = results.into_iter().partition(Result::is_ok);
        assert!(
            created.len().abs_diff(QUOTA / 4 / REPORT_BYTES) <= 4,
            "{} were created",
            created.len()
        );
        for message in refused.into_iter().map(Result::unwrap_err) {
            assert!(message.contains("refused by limit resources"), "{message}");
        }

        let pod = json!({"metadata": {"name": "web"}, "spec": {"containers": [{"name": "c", "image": "i"}]}});
        let pod = api.ok("POST", PODS, Some(&pod)).await;
        api.wait_for_status("/api/v1/namespaces/kube-node-lease", 200).await;
        let mut lease = api.ok("POST", LEASES, Some(&json!({"metadata": {"name": "node"}}))).await;
        lease["spec"] = json!({"holderIdentity": "node"});
        api.ok("PUT", &format!("{LEASES}/node"), Some(&lease)).await;
        let past = format!("{PODS}?resourceVersion={}&resourceVersionMatch=Exact", version(&pod));
        assert_eq!(api.wait_for_status(&past, 410).await["reason"], "Expired", "it is compacted");
        assert!(create_report(&api, 1000).await.is_err());

        for name in created.into_iter().map(Result::unwrap) {
            let path = format!("{REPORTS}/{name}");
            let mut marked =
                once_compacted(async || match api.request("DELETE", &path, None).await {
                    (200..300, marked) => Ok(marked),
                    (_, refusal) => Err(refusal.to_string()),
                })
                .await;
            assert!(marked["metadata"]["deletionTimestamp"].is_string());
            marked["metadata"]["finalizers"] = json!([]);
            api.ok("PUT", &path, Some(&marked)).await;
        }
        wait_counted(&cluster, &deck, 0).await;
        once_compacted(async || create_report(&api, 1000).await).await;
        assert_eq!(cluster.client(0).alarms().await.unwrap(), []);
    });
}

#[test]
fn an_api_server_with_its_own_prefix_outlives_a_block_and_the_advised_rule() {
    needs::require!(KubeApiserver);
    rig::run(async {
        const MAPS: &str = "/api/v1/namespaces/default/configmaps";
        let deck = Deck::new();
        let cluster = Cluster::start(Program::Quorate, 1, Options::default()).await;
        let (ctl, flags) = (Ctl::at(cluster.members[0].client_port), ["--etcd-prefix=/tenant-a"]);
        let api = ApiServer::start(&cluster, &deck, &flags).await;
        api.wait_for_status("/api/v1/namespaces/default", 200).await;
        api.wait_for_status("/api/v1/namespaces/kube-system", 200).await;
        let create = async |api: &ApiServer, name: &str| {
            api.request("POST", MAPS, Some(&json!({"metadata": {"name": name}}))).await
        };
        let flood = Vec::from_iter((0..20).map(|number| format!("flood-{number}")));
        for name in &flood {
            assert_eq!(create(&api, name).await.0, 201);
        }

        for target in ["--prefix /tenant-a/", "--address 127.0.0.1"] {
            let (code, _, said) =
                ctl.run(&format!("limit add --name stop {target} --block --force --for 1h")).await;
            assert!(code == 0 && said.contains("this hits kube-apiserver"), "{target}: {said}");
            assert_eq!(create(&api, "blocked").await.0, 500);
            api.ok("GET", "/livez", None).await;
            ctl.ok("limit remove stop").await;
        }

        ctl.ok(
            "limit add --name stop --prefix /tenant-a/configmaps/default/ --max-keys 0 --for 1h",
        )
        .await;
        let (status, refusal) = create(&api, "more").await;
        assert!(status == 500 && refusal.to_string().contains("limit stop"), "{status} {refusal}");
        drop(api);
        let api = ApiServer::start(&cluster, &deck, &flags).await;
        for name in &flood {
            api.ok("DELETE", &format!("{MAPS}/{name}"), None).await;
        }
        assert_eq!(api.ok("GET", MAPS, None).await["items"], json!([]));
        assert_eq!(create(&api, "more").await.0, 500);
    });
}
