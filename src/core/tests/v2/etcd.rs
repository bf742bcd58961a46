//! Sends the same seeded random requests to a running etcd 3.4 and to the v2 store, and checks that
//! responses, watch events and snapshots are equal.
#![allow(clippy::disallowed_types, reason = "only the core itself must not use files and sockets")]

use std::fs;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::path::PathBuf;
use std::process::Command;
use std::thread::{self, JoinHandle};

use launcher::ports::free_address;
use launcher::{Process, sole_member_flags};
use quorate_core::command::V2Request;
use quorate_core::snap::decode;
use quorate_core::types::MemberId;
use quorate_core::v2::{Path, Reply, Store, Timestamp, Watch, WatchStart, WatcherId};
use serde_json::{Deserializer, Value as Json, json};

use crate::form::{Random, request};

/// The number of requests, chosen to overflow the event history.
const STEPS: usize = 1600;
const START: i64 = 1_800_000_000_000_000_000;
const MILLISECOND: i64 = 1_000_000;

/// A running etcd, which is killed on drop.
struct Etcd {
    process: Process,
    client: String,
    peer: String,
    folder: PathBuf,
}

impl Etcd {
    /// Starts etcd 3.4. Returns `None`, and records a skip, if the machine does not have it.
    fn start() -> Option<Self> {
        if !needs::Need::Etcd34.is_met() {
            return None;
        }
        let [client, peer] = [(); 2].map(|()| free_address().to_string());
        let folder = std::env::temp_dir().join(format!("quorate-v2-{peer}"));
        let _ = fs::remove_dir_all(&folder);
        let [client_url, peer_url] = [&client, &peer].map(|address| format!("http://{address}"));
        let mut command = Command::new("etcd");
        command
            .env("TZ", "UTC")
            // The test does not need durability. Older etcd releases ignore the variable.
            .env("ETCD_UNSAFE_NO_FSYNC", "true")
            .args(sole_member_flags("m", &folder, &client_url, &peer_url))
            .args(["--enable-v2=true", "--snapshot-count=40", "--log-level=error"]);
        let process = Process::capture(&mut command);
        let etcd = Etcd { process, client, peer, folder };
        launcher::wait_for("etcd to serve", || {
            TcpStream::connect(&etcd.client).map_err(|error| error.to_string())?;
            let version = etcd.call("GET", "/version");
            if version["etcdcluster"] == "3.4.0" { Ok(()) } else { Err(version.to_string()) }
        });
        Some(etcd)
    }

    /// Sends a request. It uses HTTP/1.0, so that the response body is not chunked and ends when
    /// the connection closes.
    fn send(&self, method: &str, target: &str) -> TcpStream {
        let mut stream = TcpStream::connect(&self.client).expect("etcd accepts");
        write!(stream, "{method} {target} HTTP/1.0\r\nContent-Length: 0\r\n\r\n")
            .expect("etcd reads");
        stream
    }

    fn call(&self, method: &str, target: &str) -> Json {
        let body = body(self.send(method, target));
        serde_json::from_slice(&body).unwrap_or_else(|error| {
            panic!("{method} {target}: {error} in {}", String::from_utf8_lossy(&body))
        })
    }

    /// Returns the serialised v2 store from etcd's newest snapshot, once that store has reached
    /// `index`.
    fn snapshot(&self, index: u64) -> Vec<u8> {
        for _ in 0..100 {
            // Quorum reads go through the raft log, so they trigger a snapshot without changing
            // data.
            for _ in 0..45 {
                self.call("GET", "/v2/keys/?quorum=true");
            }
            let files =
                fs::read_dir(self.folder.join("member/snap")).expect("etcd has a folder for them");
            let files = files.map(|entry| entry.expect("an entry").path());
            let snapshots = files.filter(|path| path.extension().is_some_and(|end| end == "snap"));
            let newest = snapshots.max().and_then(|path| decode(fs::read(path).ok()?.into()).ok());
            let data = newest.map(|snapshot| snapshot.data.to_vec()).unwrap_or_default();
            if Store::recover(&data).is_ok_and(|store| store.tree().index() == index) {
                return data;
            }
        }
        panic!("etcd has no snapshot at index {index}");
    }
}

impl Drop for Etcd {
    fn drop(&mut self) {
        self.process.kill();
        let _ = fs::remove_dir_all(&self.folder);
    }
}

/// Reads a response until the connection closes, and returns its body.
fn body(mut stream: TcpStream) -> Vec<u8> {
    let mut response = Vec::new();
    // A killed etcd resets its connections.
    let _ = stream.read_to_end(&mut response);
    let head =
        response.windows(4).position(|end| end == b"\r\n\r\n").expect("a response has a head");
    response.split_off(head + 4)
}

/// Strips the values that depend on the clock. An expiry time is reduced to whether it is present.
fn timeless(mut value: Json) -> Json {
    match &mut value {
        Json::Object(fields) => {
            fields.remove("ttl");
            for (name, field) in fields.iter_mut() {
                *field = match &**name {
                    "expiration" => json!(true),
                    "ExpireTime" => json!(*field != "0001-01-01T00:00:00Z"),
                    _ => timeless(field.take()),
                };
            }
        }
        Json::Array(items) => items.iter_mut().for_each(|item| *item = timeless(item.take())),
        _ => {}
    }
    value
}

fn parse(body: &[u8]) -> Json {
    timeless(serde_json::from_slice(body).expect("a body is JSON"))
}

fn strings(list: &Json) -> Vec<String> {
    list.as_array()
        .into_iter()
        .flatten()
        .map(|item| item.as_str().expect("a text").to_owned())
        .collect()
}

/// A streaming watch on both sides: etcd's response body, and the events from our store.
struct Stream {
    etcd: JoinHandle<Vec<u8>>,
    id: WatcherId,
    ours: Vec<Json>,
}

struct Pair {
    etcd: Etcd,
    store: Store,
    streams: Vec<Stream>,
    now: Timestamp,
}

impl Pair {
    fn new(etcd: Etcd) -> Self {
        let mut store = Store::new();
        let member = &etcd.call("GET", "/v2/members")["members"][0];
        let id =
            u64::from_str_radix(member["id"].as_str().expect("an ID"), 16).expect("in hexadecimal");
        assert_eq!(strings(&member["peerURLs"]), [format!("http://{}", etcd.peer)]);
        store.add_member(MemberId(id), &strings(&member["peerURLs"]), false);
        store.publish_member(MemberId(id), "m", &strings(&member["clientURLs"]));
        store.set_cluster_version("3.4.0");
        Pair { etcd, store, streams: Vec::new(), now: Timestamp(START) }
    }

    fn watch(&mut self, key: &str, recursive: bool) {
        let target = format!("/v2/keys{key}?wait=true&stream=true&recursive={recursive}");
        let stream = self.etcd.send("GET", &target);
        // etcd sends the first bytes once it has registered the watcher.
        stream.peek(&mut [0]).expect("etcd answers");
        let path = Path::new(format!("/1{key}"));
        let watching = self.store.watch(Watch { path, recursive, stream: true, since: 0 });
        let Ok(WatchStart::Live(id)) = watching else { panic!("the next event is no past") };
        self.streams.push(Stream { etcd: thread::spawn(|| body(stream)), id, ours: Vec::new() });
    }

    fn call(&mut self, method: &str, key: &str, parameters: &str) {
        self.now.0 += MILLISECOND;
        let sorted = if method == "GET" { "&sorted=true&quorum=true" } else { "" };
        let theirs = self.etcd.call(method, &format!("/v2/keys{key}?{parameters}{sorted}"));
        let ours = match self.store.apply(&request(method, key, parameters, self.now), self.now) {
            Ok(Reply::Event(event)) => event.to_json(),
            Ok(Reply::Listing(listing)) => listing.to_json(),
            Ok(Reply::Nothing) => panic!("{method} {key} has a reply"),
            Err(error) => error.to_json(),
        };
        assert_eq!(parse(&ours), timeless(theirs), "{method} {key} {parameters}");
        self.deliver();
    }

    fn deliver(&mut self) {
        for delivery in self.store.take_deliveries() {
            let stream = self.streams.iter_mut().find(|stream| stream.id == delivery.watcher);
            stream.expect("all watchers are streams").ours.push(parse(&delivery.event.to_json()));
        }
    }

    /// Watches from the past index `since` on both sides, and compares the responses.
    fn look_back(&mut self, key: &str, recursive: bool, since: u64) {
        let watch = Watch { path: Path::new(format!("/1{key}")), recursive, stream: false, since };
        let ours = match self.store.watch(watch) {
            Ok(WatchStart::Live(id)) => return self.store.cancel(id),
            Ok(WatchStart::Past(event)) => event.to_json(),
            Err(error) => error.to_json(),
        };
        let target = format!("/v2/keys{key}?wait=true&waitIndex={since}&recursive={recursive}");
        assert_eq!(parse(&ours), timeless(self.etcd.call("GET", &target)), "{target}");
    }
}

#[test]
fn etcd_does_the_same() {
    let Some(etcd) = Etcd::start() else { return };
    let seed =
        std::env::var("V2_SEED").map_or(1, |seed| seed.parse().expect("V2_SEED is a number"));
    println!("V2_SEED={seed} runs this again");
    let mut random = Random::new(seed);
    let mut pair = Pair::new(etcd);
    for (key, recursive) in
        [("/", true), ("/a", false), ("/a", true), ("/a/b", false), ("/_h", true)]
    {
        pair.watch(key, recursive);
    }
    for step in 0..STEPS {
        let (method, parameters) = random.call(pair.store.tree().index());
        let key = if random.below(40) == 0 { "/".to_owned() } else { random.key() };
        pair.call(method, &key, &parameters);
        if step % 10 == 0 {
            let since = pair.store.tree().index().saturating_sub(random.below(1100) as u64).max(1);
            pair.look_back(&random.key(), random.below(2) == 0, since);
        }
    }

    // Creates an expiring file, an expiring directory with a longer-lived file in it, and a file
    // that does not expire during the test. The first TTL must outlast these requests, even on a
    // slow disk.
    for (key, parameters) in [
        ("/x/f", "value=1&ttl=3"),
        ("/x/d", "dir=true&ttl=4"),
        ("/x/d/f", "ttl=900"),
        ("/x/g", "ttl=900"),
    ] {
        pair.call("PUT", key, parameters);
    }
    for key in ["/x/f", "/x/d"] {
        launcher::wait_for("the key to expire", || {
            let answer = pair.etcd.call("GET", &format!("/v2/keys{key}"));
            if answer["errorCode"] == 100 { Ok(()) } else { Err(answer.to_string()) }
        });
    }
    let time = pair.now.0 + 6500 * MILLISECOND;
    let sync = V2Request { method: "SYNC".to_owned(), time, ..V2Request::default() };
    assert!(pair.store.apply(&sync, pair.now).is_ok());
    pair.deliver();
    pair.call("GET", "/x", "recursive=true");

    let data = pair.etcd.snapshot(pair.store.tree().index());
    assert!(
        Store::recover(&data).unwrap().freeze().to_json() == data,
        "a snapshot comes back changed"
    );
    let [mut ours, mut theirs] = [pair.store.freeze().to_json(), data].map(|data| parse(&data));
    for saved in [&mut ours, &mut theirs] {
        // etcd looks up users on every request, so its counters differ. It also stores the member
        // name and the cluster version in either order, so their indexes vary.
        for counter in ["getsSuccess", "getsFail", "watchers"] {
            saved["Stats"][counter].take();
        }
        forget_indexes(&mut saved["Root"]["Children"]["0"]);
    }
    for part in ["Root", "CurrentIndex", "Stats", "WatcherHub", "CurrentVersion"] {
        assert!(ours[part] == theirs[part], "{part} differs:\n{}\n{}", ours[part], theirs[part]);
    }

    let Pair { etcd, streams, .. } = pair;
    drop(etcd);
    for (at, Stream { etcd, ours, .. }) in streams.into_iter().enumerate() {
        let body = etcd.join().expect("the reader ends");
        let events = Deserializer::from_slice(&body).into_iter::<Json>();
        let theirs: Vec<Json> = events.map(|event| timeless(event.expect("an event"))).collect();
        assert!(!theirs.is_empty(), "stream {at} has no events");
        let differs = theirs.iter().zip(&ours).find(|(theirs, ours)| theirs != ours);
        assert_eq!((differs, theirs.len()), (None, ours.len()), "stream {at}");
    }
}

fn forget_indexes(node: &mut Json) {
    node["CreatedIndex"].take();
    node["ModifiedIndex"].take();
    for child in
        node["Children"].as_object_mut().into_iter().flat_map(|children| children.values_mut())
    {
        forget_indexes(child);
    }
}
