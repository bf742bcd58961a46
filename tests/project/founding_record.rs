//! Tests `--founding-record` against a real kube-apiserver, with the rights that the chart grants.

use std::fs;
use std::os::unix::fs::PermissionsExt;

use serde_json::json;

use super::chart::Release;
use crate::kit::apiserver::ApiServer;
use crate::kit::deck::Deck;
use crate::kit::process::{Setup, binary};
use crate::kit::rig::cluster::Cluster;
use crate::kit::rig::program::Program;
use crate::kit::rig::{self, wait_for};

const NAME: &str = "prod-quorate-founding";
const CORE: &str = "/api/v1/namespaces/default";
const RBAC: &str = "/apis/rbac.authorization.k8s.io/v1/namespaces/default";
const FOUNDED: &str = "the cluster has been founded, so this member can only join it";
const NO_API: &str = "cannot use the founding record";

/// A member that has the files and variables of a pod.
fn pod(api: &ApiServer, deck: &Deck, token: &str) -> Setup {
    let mut setup = Setup::new(&[&format!("--founding-record={NAME}")]);
    let account = setup.temp.path().join("serviceaccount");
    fs::create_dir(&account).unwrap();
    fs::copy(&deck.ca, account.join("ca.crt")).unwrap();
    fs::write(account.join("token"), token).unwrap();
    fs::write(account.join("namespace"), "default").unwrap();
    let mount = "mount -t tmpfs tmpfs /run && mkdir -p /run/secrets/kubernetes.io && \
                 cp -r serviceaccount /run/secrets/kubernetes.io && exec \"$0\" \"$@\"";
    let text = format!("#!/bin/sh\nexec unshare --mount sh -c '{mount}' '{}' \"$@\"\n", binary());
    setup.program = setup.temp.path().join("program");
    fs::write(&setup.program, text).unwrap();
    fs::set_permissions(&setup.program, fs::Permissions::from_mode(0o755)).unwrap();
    setup.env.insert("KUBERNETES_SERVICE_HOST".to_owned(), "127.0.0.1".into());
    setup.env.insert("KUBERNETES_SERVICE_PORT".to_owned(), api.port().to_string().into());
    setup
}

async fn recorded(api: &ApiServer) -> String {
    let map = api.wait_for_status(&format!("{CORE}/configmaps/{NAME}"), 200).await;
    map["data"]["cluster-id"].as_str().unwrap().to_owned()
}

#[test]
fn a_cluster_is_founded_once() {
    needs::require!(Slow, KubeApiserver, Program("helm"), Namespaces("--mount"));
    rig::run(async {
        let deck = Deck::new();
        let store = Cluster::start(Program::Quorate, 1, deck.options()).await;
        let api = ApiServer::start(&store, &deck, &[]).await;
        let release = Release::render(&json!({}), &[]).unwrap();
        let create =
            async |path: String, kind| api.ok("POST", &path, Some(release.object(kind))).await;
        api.wait_for_status(CORE, 200).await;
        create(format!("{CORE}/serviceaccounts"), "ServiceAccount").await;
        let path = format!("{CORE}/serviceaccounts/{NAME}/token");
        let token = api.ok("POST", &path, Some(&json!({"spec": {}}))).await;
        let token = token["status"]["token"].as_str().unwrap();
        let record = format!("{CORE}/configmaps/{NAME}");

        // Without the right to read the record, it cannot know that there is none.
        let first = pod(&api, &deck, token);
        let mut member = first.spawn();
        assert!(member.wait_logged(NO_API)["error"].as_str().unwrap().contains("403"));
        assert!(first.wal_dir().read_dir().is_err());
        create(format!("{RBAC}/roles"), "Role").await;
        create(format!("{RBAC}/rolebindings"), "RoleBinding").await;
        member.wait_ready();
        let id = member.client().status().await.unwrap().header.unwrap().cluster_id;
        assert_eq!(api.ok("GET", &record, None).await["data"]["cluster-id"], format!("{id:x}"));

        // The record of a member of an earlier release is written by the pod that meets it.
        api.ok("DELETE", &record, None).await;
        let mut second = pod(&api, &deck, token);
        second.initial_cluster = Some(format!("a={},m={}", first.peer_url(), second.peer_url()));
        assert!(second.refused().ends_with("member count is unequal"));
        assert_eq!(recorded(&api).await, format!("{id:x}"));

        member.stop();
        let mut alone = second.spawn();
        alone.wait_logged(FOUNDED);
        assert_eq!(alone.wait().code(), Some(1));
        assert!(second.wal_dir().read_dir().is_err());

        // Another cluster serves only if it has data, as after a restore.
        let mut other = pod(&api, &deck, token);
        let flag = std::mem::take(&mut other.args);
        other.start().stop();
        other.args.clone_from(&flag);
        let mut empty = other.spawn();
        assert_eq!(empty.wait().code(), Some(1));
        assert!(empty.log_text().contains("records another one"), "{}", empty.log_text());
        other.args.clear();
        let member = other.start();
        member.client().put("key", "value").await.unwrap();
        member.stop();
        other.args = flag;
        let member = other.start();
        wait_for("the new record", || async {
            let now = recorded(&api).await;
            if now == format!("{id:x}") { Err(now) } else { Ok(()) }
        })
        .await;
        member.stop();

        // A member with data does not depend on Kubernetes, nor on its token.
        let file = other.temp.path().join("serviceaccount/token");
        for (text, error) in [(Some("stale"), "401"), (Some(""), "is empty"), (None, "cannot read")]
        {
            text.map_or_else(|| fs::remove_file(&file), |text| fs::write(&file, text)).unwrap();
            let mut member = other.start();
            member.client().put("key", error).await.unwrap();
            let line = member.wait_logged(NO_API);
            assert!(line["error"].as_str().unwrap().contains(error), "{line}");
            assert!(line["hint"].as_str().unwrap().contains("delete the Secret"), "{line}");
            member.stop();
        }
        fs::write(&file, token).unwrap();
        drop(api);
        other.start().wait_logged(NO_API);
    });
}
