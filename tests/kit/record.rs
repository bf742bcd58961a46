//! Clients that write and read on all members concurrently, and record every response with
//! timestamps from a single clock.

// Two test binaries share this module, and each uses a part of it.
#![allow(dead_code)]

use std::cell::RefCell;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use quorate_proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use quorate_proto::etcdserverpb::request_op::Request;
use quorate_proto::etcdserverpb::response_op::Response;
use quorate_proto::{KeyValueBytes, etcdserverpb as pb};
use seeded::Random;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tonic::{Code, Status};

use crate::kit::check::watch::{Log, Told};
use crate::kit::check::{
    self, Answer, Call, Change, Guard, Key, Kv, Operation, Outcome, Reply, Revision, Step, Summary,
    Time, Value, Violation,
};
use crate::kit::deadlines::ATTEMPT;
use crate::kit::rig::client::{Client, certainly_failed, revision};
use crate::kit::rig::cluster::Cluster;
use crate::kit::rig::net::Node;
use crate::kit::rig::{TIMEOUT, wait_for};

/// The work of the clients.
#[derive(Clone, Debug)]
pub struct Load {
    pub seed: u64,
    pub clients_per_member: usize,
    /// The longest pause of a client between two calls.
    pub pause_max: Duration,
    /// The time that a client waits for an answer.
    pub deadline: Duration,
    /// Bytes that a value is filled up to.
    pub value_bytes: usize,
    /// Where clients find the members by number, if proxies stand before them.
    pub ports: Vec<u16>,
    /// Whether these proxies answer reads from memory.
    pub are_leasing: bool,
    /// A leasing proxy of etcd. It returns old values to reads, so its reads are not judged. It
    /// executes a put or a delete of a key that it does not own twice, so its clients write in
    /// transactions, which it executes once.
    pub leasing_of_etcd: Option<Node>,
    /// Lets all plain reads be serializable, but judges them as linearizable. The judges must find
    /// the old answers.
    pub trust_serializable: bool,
}

impl Default for Load {
    fn default() -> Self {
        Load {
            seed: seeded::seed("LOAD_SEED"),
            clients_per_member: 3,
            pause_max: Duration::from_millis(40),
            deadline: ATTEMPT,
            value_bytes: 0,
            ports: Vec::new(),
            are_leasing: false,
            leasing_of_etcd: None,
            trust_serializable: false,
        }
    }
}

/// Keys come in groups; a transaction on several keys stays within one, so that each group can be
/// judged by itself.
const GROUPS: u64 = 3;
const GROUP: u64 = 3;

fn key_name(key: Key) -> String {
    format!("k/{key}")
}

/// The number of a key of the workload; `None` for other keys.
fn key_number(name: &[u8]) -> Option<Key> {
    std::str::from_utf8(name).ok()?.strip_prefix("k/")?.parse().ok()
}

/// A value begins with its number; the filling follows a colon.
fn value_bytes(value: Value, length: usize) -> Vec<u8> {
    let mut bytes = format!("{value}:").into_bytes();
    bytes.resize(bytes.len().max(length), b'.');
    bytes
}

/// # Panics
/// If no client has written these bytes, so the store has invented them.
fn value_number(bytes: &[u8]) -> Value {
    let digits = bytes.iter().position(|byte| *byte == b':').map(|colon| &bytes[..colon]);
    digits
        .and_then(|digits| std::str::from_utf8(digits).ok()?.parse().ok())
        .unwrap_or_else(|| panic!("nobody wrote the value {:?}", String::from_utf8_lossy(bytes)))
}

fn pair(raw: &KeyValueBytes) -> (Option<Key>, Kv) {
    let kv = raw.parse().expect("a key is a message");
    let key = key_number(&kv.key);
    let kv = Kv {
        // Of a key that is not ours the value does not matter.
        value: if key.is_some() && kv.version > 0 { value_number(&kv.value) } else { 0 },
        created: kv.create_revision,
        modified: kv.mod_revision,
        version: kv.version,
    };
    (key, kv)
}

/// The records of all clients and watchers.
#[derive(Default)]
struct Record {
    operations: Vec<Operation>,
    watches: Vec<Log>,
}

/// Clients at work, and watchers of every member.
pub struct Recorder {
    started: Instant,
    record: Rc<RefCell<Record>>,
    /// Clients end when this becomes true.
    stop: watch::Sender<bool>,
    /// Watchers end with the last revision, once it is known.
    last: watch::Sender<Option<Revision>>,
    clients: Vec<JoinHandle<()>>,
    watchers: Vec<(Node, JoinHandle<()>)>,
    load: Load,
}

impl Recorder {
    /// Starts clients and a watcher on each of `nodes`; the store must be empty. Must be called
    /// within a local task set: clients and watchers share what they record.
    pub fn start(cluster: &Cluster, nodes: &[Node], load: Load) -> Recorder {
        let mut recorder = Recorder {
            started: Instant::now(),
            record: Rc::default(),
            stop: watch::Sender::new(false),
            last: watch::Sender::new(None),
            clients: Vec::new(),
            watchers: Vec::new(),
            load,
        };
        for node in nodes {
            recorder.watch(cluster, *node);
            recorder.work(cluster, *node);
        }
        recorder
    }

    fn client(&self, cluster: &Cluster, node: Node) -> Client {
        match self.load.ports.get(node) {
            Some(port) => Client::new(*port, self.load.deadline, None),
            None => cluster.client_within(node, self.load.deadline),
        }
    }

    /// Adds clients of member `node`.
    pub fn work(&mut self, cluster: &Cluster, node: Node) {
        for _ in 0..self.load.clients_per_member {
            let number = self.clients.len();
            let seed = self.load.seed.wrapping_add(number as u64 * 1_000_003);
            let worker = Worker {
                number,
                member: node,
                client: self.client(cluster, node),
                random: Random::new(seed),
                serial: 0,
                known: Vec::new(),
                started: self.started,
                record: self.record.clone(),
                load: self.load.clone(),
            };
            let stopped = self.stop.subscribe();
            self.clients.push(tokio::task::spawn_local(worker.run(stopped)));
        }
    }

    /// Adds a watcher of member `node`: of everything, from the first revision on.
    pub fn watch(&mut self, cluster: &Cluster, node: Node) {
        let log = self.record.borrow().watches.len();
        self.record.borrow_mut().watches.push(Log { member: node, told: Vec::new() });
        let watcher = Watcher {
            log,
            client: self.client(cluster, node),
            is_etcd: cluster.members[node].is_etcd.clone(),
            random: Random::new(self.load.seed ^ (log as u64 + 1)),
            started: self.started,
            record: self.record.clone(),
            end: self.last.subscribe(),
        };
        self.watchers.push((node, tokio::task::spawn_local(watcher.run())));
    }

    /// Counts the answered calls of which this is true.
    fn count(&self, of: impl Fn(&Operation) -> bool) -> usize {
        let record = self.record.borrow();
        let answered = record.operations.iter().filter(|operation| operation.reply().is_some());
        answered.filter(|operation| of(operation)).count()
    }

    /// The revision up to which every watcher has seen all there was.
    pub fn watched(&self) -> Revision {
        let record = self.record.borrow();
        record.watches.iter().map(Log::last).min().expect("there are watchers")
    }

    /// Waits until member `node` has answered `more` further plain reads.
    pub async fn reads_by(&self, node: Node, more: usize) {
        let read = |operation: &Operation| {
            matches!(operation.call.then[..], [Step::Get(_)]) && operation.member == node
        };
        self.reach(more, "reads to be answered", || self.count(read)).await;
    }

    /// Waits until `more` further writes through member `node` are acknowledged.
    pub async fn writes_by(&self, node: Node, more: usize) {
        let wrote = |operation: &Operation| {
            operation.member == node && operation.reply().is_some_and(Reply::wrote)
        };
        self.reach(more, "writes to be acknowledged", || self.count(wrote)).await;
    }

    /// Waits until `more` further calls are answered: the cluster is at work.
    pub async fn progress(&self, more: usize) {
        self.reach(more, "clients to be answered", || self.count(|_| true)).await;
    }

    async fn reach(&self, more: usize, what: &str, count: impl Fn() -> usize) {
        let goal = count() + more;
        wait_for(what, || async {
            let answered = count();
            if answered >= goal { Ok(()) } else { Err(format!("{answered} of {goal} are")) }
        })
        .await;
    }

    /// Ends the clients, waits until every watcher has all events, and judges the records. `nodes`
    /// are the current members, which all run and reach each other.
    ///
    /// # Panics
    /// With the violations and the seed.
    pub async fn verify(self, cluster: &Cluster, nodes: &[Node]) -> Summary {
        let seed = self.load.seed;
        let violations = match self.judge(cluster, nodes).await {
            Ok(summary) => return summary,
            Err(violations) => violations,
        };
        // The summary of a run quotes few printed lines, so the violations are part of the panic.
        let shown: Vec<_> =
            violations.iter().take(VIOLATIONS_SHOWN).map(ToString::to_string).collect();
        panic!("{} violations, seed {seed}:\n{}", violations.len(), shown.join("\n"));
    }

    /// Like [`Recorder::verify`], but returns the violations.
    pub async fn judge(self, cluster: &Cluster, nodes: &[Node]) -> Result<Summary, Vec<Violation>> {
        self.stop.send_replace(true);
        for client in self.clients {
            client.await.expect("a client does not panic");
        }
        // Later effects of unanswered calls, behind this revision, are ignored.
        let last =
            cluster.by_any("a last write", |c| async move { c.put("!last", "").await }).await;
        let hash = cluster.equal_hashes(nodes, last).await;
        self.last.send_replace(Some(last));
        for (node, watcher) in self.watchers {
            if !nodes.contains(&node) {
                // A removed member sends no more events.
                watcher.abort();
                continue;
            }
            let told = tokio::time::timeout(TIMEOUT, watcher).await;
            let told = told.unwrap_or_else(|_| panic!("the watch of member {node} ends early"));
            told.expect("a watcher does not panic");
        }
        let record = self.record.take();
        // The watch of a removed member counts as well, but it is incomplete.
        let (whole, parts): (Vec<Log>, Vec<Log>) =
            record.watches.into_iter().partition(|log| nodes.contains(&log.member));
        let began = Instant::now();
        let summary = check::check(&record.operations, &whole, &parts, last)?;
        println!("{summary:?}, hash {hash:08x}, judged in {:?}", began.elapsed());
        assert!(summary.acknowledged > 0 && summary.revisions > 1, "nothing was done");
        Ok(summary)
    }
}

/// The largest number of violations to print, because more rarely help.
const VIOLATIONS_SHOWN: usize = 20;

fn now(started: Instant) -> Time {
    started.elapsed().as_nanos() as Time
}

/// A client, which makes one call at a time.
struct Worker {
    number: usize,
    member: Node,
    client: Client,
    random: Random,
    serial: u64,
    /// The last known pairs of keys, for comparisons.
    known: Vec<(Key, Option<Kv>)>,
    started: Instant,
    record: Rc<RefCell<Record>>,
    load: Load,
}

impl Worker {
    async fn run(mut self, mut stopped: watch::Receiver<bool>) {
        while !*stopped.borrow() {
            let call = self.draw();
            let invoked = now(self.started);
            let result = self.send(&call).await;
            let returned = now(self.started);
            let failed = result.is_err();
            let (returned, outcome) = match result {
                Ok(reply) => {
                    self.learn(&call, &reply);
                    match self.is_limited() && !reply.wrote() {
                        // What it has answered from memory it has not executed.
                        true => (Time::MAX, Outcome::Failed),
                        false => (returned, Outcome::Done(reply)),
                    }
                }
                Err(status) if certainly_failed(&status) => (Time::MAX, Outcome::Failed),
                Err(status) => {
                    assert!(plausible(&status), "{status:?} of {call:?}");
                    (Time::MAX, Outcome::Unknown)
                }
            };
            let mut call = call;
            call.serializable &= !self.load.trust_serializable;
            call.is_leased = self.load.are_leasing;
            let (client, member) = (self.number, self.member);
            let operation = Operation { client, member, invoked, returned, call, outcome };
            self.record.borrow_mut().operations.push(operation);
            // A member that is down refuses at once: no need to ask it all the time.
            let longest = if failed { 5 * self.load.pause_max } else { self.load.pause_max };
            let pause = longest.mul_f64(self.random.below(1000) as f64 / 1000.0);
            tokio::select! {
                () = tokio::time::sleep(pause) => {}
                _ = stopped.changed() => {}
            }
        }
    }

    fn value(&mut self) -> Value {
        self.serial += 1;
        (self.number as Value + 1) * 1_000_000 + self.serial
    }

    fn draw(&mut self) -> Call {
        let group = self.random.below(GROUPS) as Key * GROUP as Key;
        let key = group + self.random.below(GROUP) as Key;
        match self.random.below(100) {
            0..30 => Call::plain(Step::Put(key, self.value())),
            roll @ 30..60 => {
                let serializable = roll >= 55 || self.load.trust_serializable;
                Call { serializable, ..Call::plain(Step::Get(key)) }
            }
            60..68 => Call::plain(Step::Delete(key)),
            68..88 => {
                // The known pair may be old. Then the comparison fails, and the client learns the
                // new pair.
                let known = self.known.iter().find(|(known, _)| *known == key);
                let kv = known.and_then(|(_, kv)| *kv);
                let guard = match kv {
                    Some(kv) if self.random.percent(50) => Guard::Value(key, kv.value),
                    _ => Guard::Revision {
                        key,
                        revision: kv.map_or(0, |kv| kv.modified),
                        value: kv.map(|kv| kv.value),
                    },
                };
                let then = match self.random.percent(80) {
                    true => Step::Put(key, self.value()),
                    false => Step::Delete(key),
                };
                let otherwise = vec![Step::Get(key)];
                Call { when: vec![guard], then: vec![then], otherwise, ..Call::default() }
            }
            88..95 => {
                let (one, two) = (self.value(), self.value());
                let steps =
                    [Step::Put(group, one), Step::Delete(group + 1), Step::Put(group + 2, two)];
                // The keys take turns in the three steps.
                let turn = self.random.below(GROUP) as Key;
                let then = steps.map(|step| {
                    let key = group + (step.key() - group + turn) % GROUP as Key;
                    match step {
                        Step::Put(_, value) => Step::Put(key, value),
                        Step::Delete(_) | Step::Get(_) => Step::Delete(key),
                    }
                });
                Call { then: then.to_vec(), ..Call::default() }
            }
            _ => {
                let then = (0..GROUP as Key).map(|n| Step::Get(group + n)).collect();
                Call { then, ..Call::default() }
            }
        }
    }

    fn learn(&mut self, call: &Call, reply: &Reply) {
        for (step, answer) in call.branch(reply.succeeded).iter().zip(&reply.answers) {
            let key = step.key();
            self.known.retain(|(known, _)| *known != key);
            if let Answer::Got(kv) = answer {
                self.known.push((key, *kv));
            }
        }
    }

    /// Whether this client asks the leasing proxy of etcd.
    fn is_limited(&self) -> bool {
        self.load.leasing_of_etcd == Some(self.member)
    }

    /// A plain step by its own method, the rest as a transaction.
    async fn send(&self, call: &Call) -> Result<Reply, Status> {
        let is_plain = |step: Step| {
            call.when.is_empty() && (matches!(step, Step::Get(_)) || !self.is_limited())
        };
        let (revision, succeeded, answers) = match call.then[..] {
            [step] if is_plain(step) => match self.request(step, call.serializable) {
                Request::RequestPut(request) => {
                    let response = self.client.put_request(request).await?;
                    (revision(&response.header), true, vec![Answer::Put])
                }
                Request::RequestDeleteRange(request) => {
                    let response = self.client.delete_range(request).await?;
                    (revision(&response.header), true, vec![Answer::Deleted(response.deleted)])
                }
                Request::RequestRange(request) => {
                    let response = self.client.range(request).await?;
                    (revision(&response.header), true, vec![got(step.key(), &response)])
                }
                Request::RequestTxn(_) => unreachable!("a step is no transaction"),
            },
            _ => {
                let op = |step: &Step| pb::RequestOp { request: Some(self.request(*step, false)) };
                let request = pb::TxnRequest {
                    compare: call.when.iter().map(|guard| compare(*guard, &self.load)).collect(),
                    success: call.then.iter().map(op).collect(),
                    failure: call.otherwise.iter().map(op).collect(),
                };
                let response = self.client.txn(request).await?;
                let steps = call.branch(response.succeeded);
                assert_eq!(steps.len(), response.responses.len(), "{call:?}: {response:?}");
                let answers = steps.iter().zip(&response.responses).map(|(step, answer)| {
                    match answer.response.as_ref().expect("an answer to each step") {
                        Response::ResponsePut(_) => Answer::Put,
                        Response::ResponseDeleteRange(deleted) => Answer::Deleted(deleted.deleted),
                        Response::ResponseRange(range) => got(step.key(), range),
                        Response::ResponseTxn(_) => panic!("{step:?} is no transaction"),
                    }
                });
                let answers = answers.collect();
                (revision(&response.header), response.succeeded, answers)
            }
        };
        Ok(Reply { revision, succeeded, answers })
    }

    fn request(&self, step: Step, serializable: bool) -> Request {
        let key = key_name(step.key()).into();
        match step {
            Step::Put(_, value) => {
                let value = value_bytes(value, self.load.value_bytes).into();
                Request::RequestPut(pb::PutRequest { key, value, ..Default::default() })
            }
            Step::Delete(_) => {
                Request::RequestDeleteRange(pb::DeleteRangeRequest { key, ..Default::default() })
            }
            Step::Get(_) => {
                Request::RequestRange(pb::RangeRequest { key, serializable, ..Default::default() })
            }
        }
    }
}

fn got(asked: Key, response: &pb::RangeResponse) -> Answer {
    Answer::Got(match &response.kvs[..] {
        [] => None,
        [raw] => {
            let (key, kv) = pair(raw);
            assert_eq!(key, Some(asked), "an answer about another key");
            Some(kv)
        }
        more => panic!("{} answers about key {asked}", more.len()),
    })
}

fn compare(guard: Guard, load: &Load) -> pb::Compare {
    let (target, union) = match guard {
        Guard::Value(_, value) => {
            let bytes = value_bytes(value, load.value_bytes);
            (CompareTarget::Value, TargetUnion::Value(bytes.into()))
        }
        Guard::Revision { revision, .. } => {
            (CompareTarget::Mod, TargetUnion::ModRevision(revision))
        }
    };
    pb::Compare {
        result: CompareResult::Equal as i32,
        target: target as i32,
        key: key_name(guard.key()).into(),
        target_union: Some(union),
        ..Default::default()
    }
}

/// Whether a member under faults may give this answer. Any other answer is a bug.
fn plausible(status: &Status) -> bool {
    match status.code() {
        Code::Unavailable | Code::DeadlineExceeded | Code::Cancelled => true,
        // The member's connection broke in the middle of a call; or, in etcd's words, a proposal
        // was dropped while leadership went to another member, or the member was stopping.
        Code::Unknown | Code::Internal => true,
        _ => false,
    }
}

/// Whether an event changes or deletes a key, but does not have the key's previous version.
fn lacks_prev_kv(response: &pb::WatchResponse) -> bool {
    response.events.iter().any(|event| {
        let (_, kv) = pair(event.kv.as_ref().expect("an event has a key"));
        kv.version != 1 && event.prev_kv.is_none()
    })
}

/// Follows one member's changes, over broken connections and some that it breaks itself.
struct Watcher {
    log: usize,
    client: Client,
    is_etcd: Arc<AtomicBool>,
    random: Random,
    started: Instant,
    record: Rc<RefCell<Record>>,
    end: watch::Receiver<Option<Revision>>,
}

impl Watcher {
    async fn run(mut self) {
        while !self.done() {
            self.follow().await;
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }

    fn last(&self) -> Revision {
        self.record.borrow().watches[self.log].last()
    }

    fn done(&self) -> bool {
        self.end.borrow().is_some_and(|last| self.last() >= last)
    }

    /// Follows a single connection, until it breaks, has lasted long enough, or has sent all
    /// events.
    async fn follow(&mut self) {
        let Ok(mut watching) = self.client.watch_all(self.last() + 1).await else { return };
        let is_etcd = self.is_etcd.load(Ordering::Relaxed);
        let long_enough = Duration::from_millis(500 + self.random.below(6000));
        // After this time, a new connection continues at the same revision.
        let over = tokio::time::sleep(long_enough);
        tokio::pin!(over);
        while !self.done() {
            tokio::select! {
                () = &mut over => return,
                // The watcher may have got all events already.
                _ = self.end.changed() => {}
                response = watching.responses.message() => match response {
                    // etcd starts a watcher before it notes that `prev_kv` is wanted, so the first
                    // events can lack it. The next connection gets them again, and is judged.
                    Ok(Some(response)) if is_etcd && lacks_prev_kv(&response) => return,
                    Ok(Some(response)) if !response.canceled => self.take(&response),
                    _ => return,
                },
            }
        }
    }

    fn take(&self, response: &pb::WatchResponse) {
        let change = |event: &quorate_proto::mvccpb::Event| {
            let (key, kv) = pair(event.kv.as_ref().expect("an event has a key"));
            let before = event.prev_kv.as_ref().map(|raw| pair(raw).1);
            // The pair of a delete has only a key and its revision.
            let now = (kv.version > 0).then_some(kv);
            (kv.modified, Change { key, now, before })
        };
        if !response.events.is_empty() {
            let events = response.events.iter().map(change).collect();
            let told = Told { received: now(self.started), events };
            self.record.borrow_mut().watches[self.log].told.push(told);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::AtomicUsize;

    use quorate_proto::KeyValue;
    use quorate_proto::mvccpb::Event;
    use tonic::transport::server::{Server, TcpIncoming};

    use super::*;
    use crate::kit::rig;

    /// Sends one change of a key on each stream. On the first stream, it lacks `prev_kv`.
    struct LatePrevKv {
        streams: AtomicUsize,
    }

    #[tonic::async_trait]
    impl pb::watch_server::Watch for LatePrevKv {
        type WatchStream =
            tokio_stream::Iter<std::array::IntoIter<Result<pb::WatchResponse, Status>, 2>>;

        async fn watch(
            &self,
            _: tonic::Request<tonic::Streaming<pb::WatchRequest>>,
        ) -> Result<tonic::Response<Self::WatchStream>, Status> {
            let version = |version| {
                let pair =
                    KeyValue { key: "a".into(), version, mod_revision: 2, ..Default::default() };
                Some((&pair).into())
            };
            let is_first = self.streams.fetch_add(1, Ordering::Relaxed) == 0;
            let prev_kv = version(1).filter(|_| !is_first);
            let events = vec![Event { kv: version(2), prev_kv, ..Default::default() }];
            let created = pb::WatchResponse { created: true, ..Default::default() };
            let changed = pb::WatchResponse { events, ..Default::default() };
            Ok(tonic::Response::new(tokio_stream::iter([Ok(created), Ok(changed)])))
        }
    }

    /// The changes that a watcher of [`LatePrevKv`] records.
    async fn recorded(is_etcd: bool) -> Vec<Change> {
        let incoming = TcpIncoming::bind(([127, 0, 0, 1], 0).into()).unwrap();
        let port = incoming.local_addr().unwrap().port();
        let service = pb::watch_server::WatchServer::new(LatePrevKv { streams: 0.into() });
        tokio::spawn(Server::builder().serve_with_incoming(service, incoming));
        let watches = vec![Log::default()];
        let record = Rc::new(RefCell::new(Record { watches, ..Record::default() }));
        let (_last, end) = watch::channel(Some(2));
        let watcher = Watcher {
            log: 0,
            client: Client::new(port, TIMEOUT, None),
            is_etcd: Arc::new(is_etcd.into()),
            random: Random::new(1),
            started: Instant::now(),
            record: record.clone(),
            end,
        };
        tokio::time::timeout(TIMEOUT, watcher.run()).await.expect("the watcher gets revision 2");
        let told = record.take().watches.remove(0).told;
        told.into_iter().flat_map(|told| told.events).map(|(_, change)| change).collect()
    }

    #[test]
    fn only_etcd_is_asked_again_for_an_event_without_prev_kv() {
        rig::run(async {
            assert!(matches!(recorded(true).await[..], [Change { before: Some(_), .. }]));
            assert!(matches!(recorded(false).await[..], [Change { before: None, .. }]));
        });
    }
}
