//! Tests that a real kube-apiserver keeps running while its cluster is restored to the moment
//! before a mistake, or is recovered from a member that lacks writes.

use std::collections::BTreeMap;
use std::time::Instant;

use serde_json::{Value, json};

use super::{Store, destroy, moment, start};
use crate::kit::apiserver::{ApiServer, Watch, version};
use crate::kit::deck::Deck;
use crate::kit::rig::cluster::Options;
use crate::kit::rig::{self, TIMEOUT};

const MAPS: &str = "/api/v1/namespaces/test/configmaps";

/// A cache as client-go keeps it: it resumes a watch that has ended, and lists again only if it is
/// told to.
struct Informer {
    /// The data of each map, by name.
    cache: BTreeMap<String, Value>,
    version: String,
    watch: Option<Watch>,
}

fn entry(map: &Value) -> (String, Value) {
    (map["metadata"]["name"].as_str().unwrap().to_owned(), map["data"].clone())
}

impl Informer {
    async fn list(api: &ApiServer) -> Informer {
        let list = api.wait_for_status(MAPS, 200).await;
        let cache = list["items"].as_array().unwrap().iter().map(entry).collect();
        Informer { cache, version: version(&list).to_owned(), watch: None }
    }

    /// Follows the changes until the map `name` is there.
    async fn follow_until(&mut self, api: &ApiServer, name: &str) {
        let deadline = Instant::now() + TIMEOUT;
        while !self.cache.contains_key(name) {
            assert!(Instant::now() < deadline, "no {name} in {:?}", self.cache);
            let Some(watch) = &mut self.watch else {
                self.watch = api.try_watch(MAPS, &self.version).await.ok();
                tokio::time::sleep(std::time::Duration::from_millis(50)).await;
                continue;
            };
            match watch.event().await {
                Some(event) if event["object"]["code"] == 410 => *self = Informer::list(api).await,
                Some(event) if event["type"] != "ERROR" => {
                    let (name, data) = entry(&event["object"]);
                    match event["type"] == "DELETED" {
                        true => self.cache.remove(&name),
                        false => self.cache.insert(name, data),
                    };
                    version(&event["object"]).clone_into(&mut self.version);
                }
                _ => self.watch = None,
            }
        }
    }
}

fn map(name: &str, color: &str) -> Value {
    json!({"metadata": {"name": name}, "data": {"color": color}})
}

#[test]
fn a_deleted_config_map_is_back_and_a_running_watcher_keeps_nothing_stale() {
    needs::require!(Slow, KubeApiserver);
    rig::run(async {
        let (deck, store) = (Deck::new(), Store::directory());
        let Options { args, secure, .. } = deck.options();
        let mut cluster = store.prepare(3, Options { args, secure, ..Options::default() });
        start(&mut cluster).await;
        let api = ApiServer::start(&cluster, &deck, &[]).await;
        api.ok("POST", "/api/v1/namespaces", Some(&json!({"metadata": {"name": "test"}}))).await;
        let mut informer = Informer::list(&api).await;
        let precious = api.ok("POST", MAPS, Some(&map("precious", "gold"))).await;
        let changed = api.ok("POST", MAPS, Some(&map("changed", "blue"))).await;
        // A write has the time at which the leader applies it, and a follower may answer earlier.
        store.wait_for(version(&changed).parse().unwrap()).await;

        let before = moment().await;
        api.ok("DELETE", &format!("{MAPS}/precious"), None).await;
        api.ok("PUT", &format!("{MAPS}/changed"), Some(&map("changed", "red"))).await;
        let later = api.ok("POST", MAPS, Some(&map("later", "red"))).await;
        informer.follow_until(&api, "later").await;
        let expected = [map("changed", "red"), map("later", "red")];
        assert_eq!(informer.cache, expected.iter().map(entry).collect());
        store.wait_for(version(&later).parse().unwrap()).await;
        let changes =
            store.ok("diff", &["--since", &before, "--keys-only", "/registry/configmaps/"]);
        super::assert_has(&changes, &["deleted /registry/configmaps/test/precious"]);

        destroy(&mut cluster);
        store.restore(&cluster, &["--at", &before]);
        start(&mut cluster).await;
        assert_eq!(api.wait_for_status(&format!("{MAPS}/precious"), 200).await, precious);
        api.wait_for_status("/readyz", 200).await;
        api.ok("POST", MAPS, Some(&map("afterwards", "green"))).await;
        informer.follow_until(&api, "afterwards").await;
        let expected =
            [map("afterwards", "green"), map("changed", "blue"), map("precious", "gold")];
        assert_eq!(informer.cache, expected.iter().map(entry).collect());
        // This list comes from the API server's own cache.
        let cached = api.wait_for_status(&format!("{MAPS}?resourceVersion=0"), 200).await;
        let cached: Vec<_> = cached["items"].as_array().unwrap().iter().map(entry).collect();
        assert!(expected[1..].iter().all(|map| cached.contains(&entry(map))), "{cached:?}");
        assert!(cached.iter().all(|(name, _)| name != "later"), "{cached:?}");
    });
}

#[test]
fn after_a_lost_quorum_a_running_api_server_shows_the_surviving_data() {
    needs::require!(Slow, KubeApiserver);
    rig::run(async {
        let (deck, store) = (Deck::new(), Store::directory());
        let Options { args, secure, .. } = deck.options();
        let mut cluster = store.prepare(3, Options { args, secure, ..Options::default() });
        start(&mut cluster).await;
        cluster.let_lead(1).await;
        let api = ApiServer::start(&cluster, &deck, &[]).await;
        api.ok("POST", "/api/v1/namespaces", Some(&json!({"metadata": {"name": "test"}}))).await;
        let mut informer = Informer::list(&api).await;
        api.ok("POST", MAPS, Some(&map("changed", "blue"))).await;
        cluster.client(0).revision().await.unwrap();
        cluster.terminate(0).await;
        api.ok("PUT", &format!("{MAPS}/changed"), Some(&map("changed", "lost"))).await;
        api.ok("POST", MAPS, Some(&map("lost", "lost"))).await;
        informer.follow_until(&api, "lost").await;
        [1, 2].into_iter().for_each(|node| cluster.kill(node));

        cluster.members[0].args.extend(crate::kit::manual::forcing_flags());
        cluster.run(0);
        cluster.wait_serving(0).await;
        api.wait_for_status(&format!("{MAPS}/lost"), 404).await;
        api.ok("POST", MAPS, Some(&map("afterwards", "green"))).await;
        informer.follow_until(&api, "afterwards").await;
        let expected = [map("afterwards", "green"), map("changed", "blue")];
        assert_eq!(informer.cache, expected.iter().map(entry).collect());
        let cached = api.wait_for_status(&format!("{MAPS}?resourceVersion=0"), 200).await;
        assert!(!cached.to_string().contains("lost"), "{cached}");
    });
}
