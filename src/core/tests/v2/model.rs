//! Checks random requests against a naive model, `Twin`, which keeps its nodes in a flat map by
//! path and scans all of them.

use std::collections::{BTreeMap, BTreeSet};

use quorate_core::command::V2Request;
use quorate_core::v2::{Event, Path, Reply, Store, Timestamp, Watch, WatchStart, WatcherId};
use serde_json::Value as Json;

use crate::form::{Random, request};

const START: i64 = 1_800_000_000_000_000_000;
const SECOND: i64 = 1_000_000_000;

#[derive(Clone, PartialEq, Debug)]
struct Node {
    value: Option<String>,
    created: u64,
    modified: u64,
    deadline: i64,
}

/// The outcome of a call: the action, path, event indexes and previous value, or an error code and
/// cause.
type Outcome = Result<(&'static str, String, u64, u64, Option<String>), (u16, String)>;

struct Twin {
    nodes: BTreeMap<String, Node>,
    index: u64,
    /// The paths that the last call removed.
    removed: Vec<String>,
}

fn is_below(path: &str, directory: &str) -> bool {
    path.strip_prefix(directory.trim_end_matches('/'))
        .is_some_and(|rest| rest.starts_with('/') && rest != "/")
}

impl Twin {
    fn new() -> Self {
        let directory = || Node { value: None, created: 0, modified: 0, deadline: 0 };
        let nodes = ["/", "/0", "/1"].map(|path| (path.to_owned(), directory())).into();
        Twin { nodes, index: 0, removed: Vec::new() }
    }

    /// Returns the error for a `path` that does not exist: its first missing component, or an
    /// ancestor that is a file.
    fn fault(&self, path: &str) -> (u16, String) {
        let mut level = String::new();
        for part in path.split('/').skip(1) {
            if self.nodes.get(&level).is_some_and(|node| node.value.is_some()) {
                return (104, level);
            }
            level = format!("{level}/{part}");
            if !self.nodes.contains_key(&level) {
                return (100, level);
            }
        }
        unreachable!("{path} is a node")
    }

    fn apply(&mut self, call: &V2Request) -> Outcome {
        self.removed.clear();
        let text = |bytes: &[u8]| String::from_utf8(bytes.to_vec()).unwrap();
        let (mut path, value) = (text(&call.path), text(&call.value));
        let (prev_value, refresh) = (text(&call.prev_value), call.refresh == Some(true));
        path.truncate(path.trim_end_matches('/').len());
        if call.method == "POST" {
            path = format!("{path}/{:020}", self.index + 1);
        }
        let compares = !prev_value.is_empty() || call.prev_index > 0;
        let action = match (&*call.method, call.prev_exist) {
            ("POST", _) | ("PUT", Some(false)) => "create",
            ("PUT", _) if compares => "compareAndSwap",
            ("PUT", Some(true)) => "update",
            ("PUT", None) => "set",
            ("DELETE", _) if compares => "compareAndDelete",
            _ => "delete",
        };
        if path == "/1" && action != "compareAndDelete" && !(refresh && action == "set") {
            return Err((107, "/".to_owned()));
        }
        let old = self.nodes.get(&path).cloned();
        let makes = action == "create" || action == "set" && !refresh;
        let Some(node) = old else {
            return match self.fault(&path) {
                (100, _) if makes => Ok(self.make(action, path, value, call, None)),
                fault => Err(fault),
            };
        };
        let is_dir = node.value.is_none();
        let has = node.value.clone().unwrap_or_default();
        match action {
            "create" => return Err((105, path)),
            "set" if path == "/1" => return Err((107, "/".to_owned())),
            "set" if is_dir => return Err((102, path)),
            "set" => {
                let value = if refresh { has } else { value };
                return Ok(self.make(action, path, value, call, node.value));
            }
            "update" if is_dir && !value.is_empty() => return Err((102, path)),
            "compareAndSwap" | "compareAndDelete" if is_dir => return Err((102, path)),
            "compareAndSwap" | "compareAndDelete" => {
                let value_differs = !prev_value.is_empty() && prev_value != has;
                let index_differs = call.prev_index > 0 && call.prev_index != node.modified;
                let value = format!("[{prev_value} != {has}]");
                let index = format!("[{} != {}]", call.prev_index, node.modified);
                match (value_differs, index_differs) {
                    (true, true) => return Err((101, format!("{value} {index}"))),
                    (true, false) => return Err((101, value)),
                    (false, true) => return Err((101, index)),
                    (false, false) => {}
                }
            }
            "delete" if is_dir && !call.dir && !call.recursive => return Err((102, path)),
            "delete"
                if !call.recursive && self.nodes.keys().any(|other| is_below(other, &path)) =>
            {
                return Err((108, path));
            }
            _ => {}
        }
        if action.ends_with("elete") {
            return Ok(self.remove(action, &path));
        }
        self.index += 1;
        let changed = self.nodes.get_mut(&path).unwrap();
        changed.deadline = call.expiration;
        if !is_dir {
            changed.modified = self.index;
            changed.value = Some(if refresh { has } else { value });
        }
        Ok((action, path, self.index, node.created, node.value))
    }

    fn make(
        &mut self,
        action: &'static str,
        path: String,
        value: String,
        call: &V2Request,
        old: Option<String>,
    ) -> (&'static str, String, u64, u64, Option<String>) {
        self.index += 1;
        let (created, modified) = (self.index, self.index);
        for (at, _) in path.match_indices('/').skip(1) {
            let directory = Node { value: None, created, modified, deadline: 0 };
            self.nodes.entry(path[..at].to_owned()).or_insert(directory);
        }
        let deadline = if call.expiration < 946_684_800 * SECOND { 0 } else { call.expiration };
        let value = (!call.dir).then_some(value);
        self.nodes.insert(path.clone(), Node { value, created, modified, deadline });
        (action, path, self.index, self.index, old)
    }

    fn remove(
        &mut self,
        action: &'static str,
        path: &str,
    ) -> (&'static str, String, u64, u64, Option<String>) {
        self.index += 1;
        let node = self.nodes[path].clone();
        self.removed = self
            .nodes
            .keys()
            .filter(|other| *other == path || is_below(other, path))
            .cloned()
            .collect();
        for gone in &self.removed {
            self.nodes.remove(gone);
        }
        (action, path.to_owned(), self.index, node.created, node.value)
    }

    /// Expires the next node that is due, if there is any.
    fn expire(&mut self, until: i64) -> Option<(&'static str, String, u64, u64, Option<String>)> {
        let due =
            self.nodes.iter().filter(|(_, node)| node.deadline != 0 && node.deadline <= until);
        let (path, _) =
            due.min_by_key(|(path, node)| (node.deadline, path.split('/').collect::<Vec<_>>()))?;
        let path = path.clone();
        Some(self.remove("expire", &path))
    }
}

/// A watcher registered in the store, with the parameters of its request.
struct Watcher {
    id: WatcherId,
    path: String,
    recursive: bool,
    stream: bool,
    /// The first index whose events the watcher receives.
    since: u64,
}

impl Watcher {
    /// Returns how many times the watcher should receive the given event.
    fn expects(&self, index: u64, changed: &str, removed: &[String]) -> usize {
        if index < self.since {
            return 0;
        }
        let below = is_below(changed, &self.path);
        let is_hidden = below && changed[self.path.trim_end_matches('/').len()..].contains("/_");
        let live = changed == self.path || self.recursive && below && !is_hidden;
        let times = usize::from(live) + usize::from(removed.contains(&self.path));
        if self.stream { times } else { times.min(1) }
    }
}

fn summary_of(event: &Event) -> (&'static str, String, u64, u64, Option<String>) {
    let value = event.prev_node.as_ref().and_then(|node| node.value.as_deref());
    let value = value.map(|value| String::from_utf8(value.to_vec()).unwrap());
    (event.action.name(), event.node.path.text(), event.index(), event.node.created, value)
}

/// Collects all nodes of a snapshot into `nodes`, by path.
fn flat(node: &Json, nodes: &mut BTreeMap<String, Node>) {
    let value = node["Children"].is_null().then(|| node["Value"].as_str().unwrap().to_owned());
    let number = |field: &str| node[field].as_u64().unwrap();
    let (created, modified) = (number("CreatedIndex"), number("ModifiedIndex"));
    nodes.insert(
        node["Path"].as_str().unwrap().to_owned(),
        Node { value, created, modified, deadline: 0 },
    );
    for child in node["Children"].as_object().into_iter().flat_map(|children| children.values()) {
        flat(child, nodes);
    }
}

fn check_snapshot(store: &Store, twin: &Twin) {
    let saved = store.freeze().to_json();
    let recovered = Store::recover(&saved).unwrap();
    assert!(
        recovered.freeze().to_json() == saved,
        "a snapshot changes when it is read and written"
    );
    assert_eq!(recovered.has_deadlines(), twin.nodes.values().any(|node| node.deadline != 0));
    let mut nodes = BTreeMap::new();
    flat(&serde_json::from_slice::<Json>(&saved).unwrap()["Root"], &mut nodes);
    let twins =
        twin.nodes.iter().map(|(path, node)| (path.clone(), Node { deadline: 0, ..node.clone() }));
    assert_eq!(nodes, twins.collect());
}

fn run(seed: u64) {
    let mut random = Random::new(seed);
    let (mut store, mut twin) = (Store::new(), Twin::new());
    let mut watchers: Vec<Watcher> = Vec::new();
    for step in 0..600 {
        let at = format!("V2_SEED={seed}, step {step}");
        let now = START + step * SECOND;
        if random.below(4) == 0 {
            let key = random.key();
            let path = random.of(&["/", "/1", "", "", "", ""]).to_owned();
            let path = if path.is_empty() { format!("/1{key}") } else { path };
            let (recursive, stream) = (random.below(2) == 0, random.below(2) == 0);
            let later = random.of(&[0, 0, 1, 2, 5, 20]);
            let since = if later == 0 { 0 } else { twin.index + later };
            let watch = Watch { path: Path::new(&path), recursive, stream, since };
            let Ok(WatchStart::Live(id)) = store.watch(watch) else {
                panic!("{at}: the next event is no past")
            };
            let since = since.max(twin.index + 1);
            watchers.push(Watcher { id, path, recursive, stream, since });
        }
        // Each event with its index, its path and the removed nodes.
        let mut events: Vec<(u64, String, Vec<String>)> = Vec::new();
        if random.below(20) == 0 {
            let time = now + 1_000_000 * SECOND * random.below(2) as i64;
            let sync = V2Request { method: "SYNC".to_owned(), time, ..V2Request::default() };
            let before = twin.index;
            assert!(matches!(store.apply(&sync, Timestamp(now)), Ok(Reply::Nothing)), "{at}");
            while let Some((_, path, index, ..)) = twin.expire(time) {
                events.push((index, path, twin.removed.clone()));
            }
            assert_eq!(store.tree().index(), before + events.len() as u64, "{at}");
        } else {
            let (method, parameters) = random.call(twin.index);
            let key = if random.below(30) == 0 { "/".to_owned() } else { random.key() };
            let call = request(method, &key, &parameters, Timestamp(now));
            let reply = store.apply(&call, Timestamp(now));
            if let Ok(Reply::Listing(listing)) = &reply {
                let top = format!("/1{}", key.trim_end_matches('/'));
                let listed = |path: &&String| {
                    let rest = path.strip_prefix(&top).filter(|rest| rest.starts_with('/'));
                    rest.is_some_and(|rest| {
                        !rest.contains("/_") && (call.recursive || rest.matches('/').count() == 1)
                    })
                };
                let expected: BTreeSet<&String> = twin.nodes.keys().filter(listed).collect();
                let nodes: Vec<String> = listing.nodes().map(|node| node.path.text()).collect();
                assert_eq!(nodes.iter().collect::<BTreeSet<_>>(), expected, "{at}: {key}");
                assert_eq!(nodes.len(), expected.len(), "{at}: {key}");
                continue;
            }
            let outcome = match reply {
                Ok(Reply::Event(event)) => Ok(summary_of(&event)),
                Ok(_) => panic!("{at}: {method} has an event"),
                Err(error) => Err((error.code as u16, error.cause)),
            };
            let expected = if method == "GET" {
                Err(twin.fault(&format!("/1{key}")))
            } else {
                twin.apply(&call)
            };
            assert_eq!(outcome, expected, "{at}: {method} {key} {parameters}");
            if let (Ok((_, path, index, ..)), None | Some(false)) = (expected, call.refresh) {
                events.push((index, path, twin.removed.clone()));
            }
        }
        let mut expected = Vec::new();
        for (index, path, removed) in &events {
            watchers.retain(|watcher| {
                let times = watcher.expects(*index, path, removed);
                expected.extend(std::iter::repeat_n((watcher.id, path.clone()), times));
                times == 0 || watcher.stream
            });
        }
        let delivered = store.take_deliveries().into_iter();
        let mut delivered: Vec<_> =
            delivered.map(|to| (to.watcher, to.event.node.path.text())).collect();
        delivered.sort();
        expected.sort();
        assert_eq!(delivered, expected, "{at}");
        assert_eq!(store.stats().watchers, watchers.len() as u64, "{at}");
        if step % 60 == 0 {
            check_snapshot(&store, &twin);
        }
    }
    check_snapshot(&store, &twin);
}

#[test]
fn random_calls_do_what_the_twin_does() {
    needs::require!(Slow);
    let seeds = match std::env::var("V2_SEED") {
        Ok(seed) => vec![seed.parse().expect("V2_SEED is a number")],
        Err(_) => (0..40).collect(),
    };
    for seed in seeds {
        run(seed);
    }
}
