//! Runs kube-apiserver in the parity suite, with an API client that updates, reads and watches
//! ConfigMaps.

use std::rc::Rc;
use std::time::Duration;

use serde_json::json;
use tokio::task::JoinSet;

use super::journal::Journal;
use super::markers::Markers;
use crate::kit::apiserver::{ApiServer, version};
use crate::kit::deck::Deck;
use crate::kit::rig::cluster::Cluster;

const MAPS: &str = "/api/v1/namespaces/test/configmaps";

pub struct Kubernetes {
    /// They are written through the API server, which knows nothing of other keys.
    pub markers: Markers,
    _tasks: JoinSet<()>,
    _deck: Rc<Deck>,
}

/// Updates a map if there is a `value`, and reads it otherwise.
async fn request(api: &ApiServer, name: &str, value: Option<u64>) -> Result<(), String> {
    let map =
        value.map(|value| json!({"metadata": {"name": name}, "data": {"n": value.to_string()}}));
    let method = if map.is_some() { "PUT" } else { "GET" };
    match api.request(method, &format!("{MAPS}/{name}"), map.as_ref()).await {
        (200, _) => Ok(()),
        (status, body) => Err(format!("{status} {}", body["message"])),
    }
}

async fn make_calls(api: Rc<ApiServer>, journal: Journal) {
    let mut calls = JoinSet::new();
    for number in 0..u64::MAX {
        let api = api.clone();
        let journal = journal.clone();
        let value = number.is_multiple_of(2).then_some(number);
        calls.spawn_local(async move { journal.call(number, request(&api, "key", value)).await });
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
}

impl Kubernetes {
    pub async fn start(cluster: &Cluster, deck: Rc<Deck>, journal: Journal) -> Kubernetes {
        let api = Rc::new(ApiServer::start(cluster, &deck, &[]).await);
        for (path, name) in [("/api/v1/namespaces", "test"), (MAPS, "key"), (MAPS, "marker")] {
            let object = json!({"metadata": {"name": name}});
            let (status, body) = api.request("POST", path, Some(&object)).await;
            // After a restart, the object exists.
            assert!(matches!(status, 201 | 409), "{name}: {status} {body}");
        }
        let marker = api.ok("GET", &format!("{MAPS}/marker"), None).await;
        let mut watch = api.watch(MAPS, version(&marker)).await;
        journal.say("holds watch");

        let mut tasks = JoinSet::new();
        tasks.spawn_local(make_calls(api.clone(), journal.clone()));
        tasks.spawn_local(async move {
            while let Some(event) = watch.event().await {
                let map = &event["object"];
                if map["metadata"]["name"] == "marker" {
                    journal
                        .say(&format!("event {}", map["data"]["n"].as_str().unwrap_or_default()));
                }
            }
            journal.say("lost watch it has ended");
        });
        let markers =
            Markers::start(async move |number| request(&api, "marker", Some(number)).await.is_ok());
        Kubernetes { markers, _tasks: tasks, _deck: deck }
    }
}
