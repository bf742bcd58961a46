//! Runs the scripts in tests/fixtures/scripts/watch, and checks random calls against a simple model
//! that keeps the entire history.

#[path = "../../../tests/internals/script_runner.rs"]
mod runner;

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::path::Path;

use bytes::Bytes;
use prost::Message;
use quorate_proto::etcdserverpb::watch_request::RequestUnion;
use quorate_proto::etcdserverpb::{
    ResponseHeader, WatchCancelRequest, WatchCreateRequest, WatchProgressRequest, WatchRequest,
    WatchResponse,
};
use quorate_proto::mvccpb::event::EventType;
use quorate_proto::{KeyValue, KeyValueBytes, mvccpb};

use super::encoder::{Format, Payloads};
use super::index::End;
use super::*;
use crate::event::EventBatch;
use crate::types::Revision;

/// A store's complete history. Compaction only forbids reading old revisions.
#[derive(Default)]
struct Past {
    revision: i64,
    compacted: i64,
    events: Vec<Event>,
    values: BTreeMap<Bytes, Vec<(i64, Option<KeyValue>)>>,
}

/// An operation of a transaction.
#[derive(Clone)]
enum Op {
    Put(Bytes, Bytes),
    Delete(Bytes),
}

impl Past {
    fn new() -> Self {
        Past { revision: 1, compacted: -1, ..Default::default() }
    }

    fn value(&self, key: &[u8], at: i64) -> Option<&KeyValue> {
        let versions = self.values.get(key)?;
        let end = versions.partition_point(|(main, _)| *main <= at);
        versions[..end].last()?.1.as_ref()
    }

    /// Applies a transaction; returns its changes, which are empty if it changed nothing.
    fn apply(&mut self, ops: &[Op]) -> Vec<Event> {
        let main = self.revision + 1;
        let mut changes = Vec::new();
        for op in ops {
            let (Op::Put(key, _) | Op::Delete(key)) = op;
            let old = self.value(key, main).cloned();
            let (kind, stored, wire) = match op {
                Op::Put(key, value) => {
                    let kv = KeyValue {
                        key: key.clone(),
                        create_revision: old.as_ref().map_or(main, |old| old.create_revision),
                        mod_revision: main,
                        version: old.as_ref().map_or(1, |old| old.version + 1),
                        value: value.clone(),
                        lease: 0,
                    };
                    let creation = kv.create_revision == main;
                    (EventKind::Put { creation }, Some(kv.clone()), kv)
                }
                Op::Delete(_) if old.is_none() => continue,
                Op::Delete(key) => {
                    let kv =
                        KeyValue { key: key.clone(), mod_revision: main, ..Default::default() };
                    (EventKind::Delete, None, kv)
                }
            };
            self.values.entry(key.clone()).or_default().push((main, stored));
            changes.push(Event {
                key: key.clone(),
                revision: Revision { main, sub: changes.len() as i64 },
                kind,
                kv: KeyValueBytes::from(&wire),
            });
        }
        if !changes.is_empty() {
            self.revision = main;
            self.events.extend(changes.iter().cloned());
        }
        changes
    }

    fn since(&self, main: i64) -> &[Event] {
        &self.events[self.events.partition_point(|event| event.revision.main < main)..]
    }
}

impl History for Past {
    fn revision(&self) -> i64 {
        self.revision
    }

    fn compact_revision(&self) -> i64 {
        self.compacted
    }

    fn changes(
        &self,
        from: i64,
        to: i64,
        visit: &mut dyn FnMut(Event) -> bool,
    ) -> Result<(), HistoryError> {
        if from < self.compacted {
            return Err(HistoryError::Compacted { asked: from, compacted: self.compacted });
        }
        for event in self.since(from) {
            if event.revision.main > to || !visit(event.clone()) {
                break;
            }
        }
        Ok(())
    }

    fn value_at(&self, key: &[u8], at: i64) -> Result<Option<KeyValueBytes>, HistoryError> {
        if at < self.compacted {
            return Ok(None);
        }
        Ok(self.value(key, at).map(KeyValueBytes::from))
    }
}

fn union(request_union: RequestUnion) -> WatchRequest {
    WatchRequest { request_union: Some(request_union) }
}

fn cancel(watch_id: i64) -> WatchRequest {
    union(RequestUnion::CancelRequest(WatchCancelRequest { watch_id }))
}

fn progress() -> WatchRequest {
    union(RequestUnion::ProgressRequest(WatchProgressRequest {}))
}

/// The message to each watcher of a response.
fn messages(response: &Response) -> Vec<WatchResponse> {
    let ids = [response.head.watch_id].into_iter().chain(response.others.iter().copied());
    ids.map(|watch_id| WatchResponse { watch_id, ..response.message() }).collect()
}

/// The encoded messages, each after its length.
fn encoded(response: &Response) -> Vec<u8> {
    let mut bytes = Vec::new();
    response.encode(&mut bytes, |length, out| out.extend_from_slice(&length.to_be_bytes()));
    bytes
}

/// Checks that the response's encoding equals its messages, each encoded separately.
fn check_encoding(response: &Response) {
    let messages = messages(response);
    let mut expected = Vec::new();
    for message in &messages {
        expected.extend_from_slice(&message.encoded_len().to_be_bytes());
        message.encode(&mut expected).unwrap();
        assert_eq!(response.events.count(), message.events.len());
    }
    assert!(encoded(response) == expected);
    let lengths = messages.len() * size_of::<usize>();
    assert_eq!(response.encoded_len(), expected.len() - lengths);
}

/// Runs the remaining slices of a job, with little more memory than it requests.
fn complete(job: &mut dyn Job, history: &dyn History) {
    let mut bytes_max = job.bytes();
    while let Step::Needs(bytes) = job.step(history, bytes_max).unwrap() {
        assert!(job.bytes() <= bytes_max);
        bytes_max = bytes + 300;
    }
}

/// Runs scans until no watcher is ready, or only one scan if `budget` is small. Returns whether
/// more work is possible.
fn catch_up(hub: &mut Hub, history: &dyn History, budget: usize) -> Result<bool, HistoryError> {
    while let Some(mut scan) = hub.begin_scan(history, budget) {
        if scan.step(history, hub.scan_bytes())? != Step::Done {
            hub.set_aside(&scan);
            complete(&mut scan, history);
        }
        hub.end_scan(scan, history);
        if budget < 1000 {
            break;
        }
    }
    Ok(hub.has_backlog())
}

/// The fragments of a response.
fn encode(response: Response<Payload>, past: &Past) -> Vec<Response> {
    let fragments = match &response.events {
        Payload::Encoded(events) => vec![events.clone()],
        Payload::Unencoded(selection) => {
            let mut encoder = Encoder::new(selection.clone());
            complete(&mut encoder, past);
            encoder.finish()
        }
    };
    response.with_events(&fragments).inspect(check_encoding).collect()
}

/// The responses that were queued since the last call, each with the messages to its watchers.
fn responses(hub: &mut Hub, past: &Past) -> Vec<(StreamId, Vec<WatchResponse>)> {
    let parsed = |response| encode(response, past).iter().flat_map(messages).collect();
    hub.drain().map(|(stream, response)| (stream, parsed(response))).collect()
}

/// The in-memory history that the hub sees: it has no changes, and lacks the values of every third
/// revision.
struct InMemory<'a>(&'a Past);

impl History for InMemory<'_> {
    fn revision(&self) -> i64 {
        self.0.revision
    }

    fn compact_revision(&self) -> i64 {
        self.0.compacted
    }

    fn changes(
        &self,
        _: i64,
        _: i64,
        _: &mut dyn FnMut(Event) -> bool,
    ) -> Result<(), HistoryError> {
        panic!("the hub reads no history")
    }

    fn value_at(&self, key: &[u8], at: i64) -> Result<Option<KeyValueBytes>, HistoryError> {
        if at % 3 == 0 { Err(HistoryError::NotInMemory) } else { self.0.value_at(key, at) }
    }
}

/// The messages that were queued since the last call.
fn drain(hub: &mut Hub, past: &Past) -> Vec<(StreamId, WatchResponse)> {
    let each = |(stream, messages): (StreamId, Vec<WatchResponse>)| {
        messages.into_iter().map(move |message| (stream, message))
    };
    responses(hub, past).into_iter().flat_map(each).collect()
}

fn show(response: &WatchResponse) -> String {
    let text = |value: &Bytes| match value.len() {
        0..100 => String::from_utf8_lossy(value).into_owned(),
        long => format!("({long} bytes)"),
    };
    let mut line = format!("id={}", response.watch_id);
    let revision = response.header.as_ref().expect("every response has a header").revision;
    let mut flag = |set: bool, name: &str| {
        if set {
            write!(line, " {name}").unwrap();
        }
    };
    flag(response.created, "created");
    flag(response.canceled, "canceled");
    flag(response.fragment, "fragment");
    write!(line, " rev={revision}").unwrap();
    if response.compact_revision != 0 {
        write!(line, " compact={}", response.compact_revision).unwrap();
    }
    if !response.cancel_reason.is_empty() {
        write!(line, " reason={:?}", response.cancel_reason).unwrap();
    }
    for event in &response.events {
        let kv = event.kv.as_ref().unwrap().parse().unwrap();
        let key = String::from_utf8_lossy(&kv.key).into_owned();
        match event.r#type() {
            EventType::Put => {
                write!(line, " put {key}={}@{}", text(&kv.value), kv.mod_revision).unwrap();
                assert_eq!(kv.version == 1, kv.create_revision == kv.mod_revision);
            }
            EventType::Delete => {
                let expect = KeyValue {
                    key: kv.key.clone(),
                    mod_revision: kv.mod_revision,
                    ..Default::default()
                };
                assert_eq!(kv, expect, "a delete carries key and mod_revision only");
                write!(line, " del {key}@{}", kv.mod_revision).unwrap();
            }
        }
        if let Some(prev) = &event.prev_kv {
            let prev = prev.parse().unwrap();
            assert_eq!(prev.key, kv.key);
            write!(line, "[{}@{}]", text(&prev.value), prev.mod_revision).unwrap();
        }
    }
    line
}

/// Runs a script. The answer to a line `> command` follows this line; all other text is kept.
struct Script {
    past: Past,
    hub: Hub,
    now: Uptime,
    /// Applied changes that the hub has not received yet, while `hold` is on.
    held: Option<Vec<Event>>,
    /// Streams whose client reads only on command.
    slow: Vec<u64>,
}

impl Script {
    fn new() -> Self {
        let options = HubOptions {
            stream_capacity: 2,
            stream_bytes: 1_000_000,
            max_request_bytes: 512,
            ..Default::default()
        };
        Script {
            past: Past::new(),
            hub: Hub::new(options, 1, 1),
            now: Uptime(0),
            held: None,
            slow: Vec::new(),
        }
    }

    fn apply(&mut self, ops: &[Op]) {
        let changes = self.past.apply(ops);
        match &mut self.held {
            Some(held) => held.extend(changes),
            None => self.hub.events(self.past.revision, &EventBatch::new(changes), &self.past),
        }
    }

    fn ops(words: &[&str]) -> Vec<Op> {
        let key = |k: &str| Bytes::copy_from_slice(k.as_bytes());
        words
            .split(|word| *word == ";")
            .map(|op| match op {
                ["put", k, v] => {
                    let value = match v.strip_prefix('*') {
                        Some(len) => Bytes::from(vec![b'v'; len.parse().unwrap()]),
                        None => key(v),
                    };
                    Op::Put(key(k), value)
                }
                ["del", k] => Op::Delete(key(k)),
                other => panic!("no operation {other:?}"),
            })
            .collect()
    }

    fn create(&mut self, stream: u64, words: &[&str]) {
        let mut create = WatchCreateRequest::default();
        let mut permission = Ok(());
        let bytes = |text: &str| match text {
            "\\0" => Bytes::from_static(b"\0"),
            text => Bytes::copy_from_slice(text.as_bytes()),
        };
        for word in words {
            match word.split_once('=') {
                Some(("key", key)) => create.key = bytes(key),
                Some(("end", end)) => create.range_end = bytes(end),
                Some(("start", start)) => create.start_revision = start.parse().unwrap(),
                Some(("id", id)) => create.watch_id = id.parse().unwrap(),
                Some(("filter", n)) => create.filters.push(n.parse().unwrap()),
                Some(("deny", why)) => permission = Err(CancelReason(why.replace('_', " "))),
                None if *word == "prev" => create.prev_kv = true,
                None if *word == "fragment" => create.fragment = true,
                None if *word == "progress" => create.progress_notify = true,
                _ => panic!("no option {word}"),
            }
        }
        let request = union(RequestUnion::CreateRequest(create));
        self.hub.request(StreamId(stream), request, permission, &self.past, self.now);
    }

    fn command(&mut self, line: &str) -> String {
        let words: Vec<&str> = line.split_whitespace().collect();
        let number = |at: usize| words[at].parse::<u64>().unwrap();
        let mut answer = String::new();
        match words[0] {
            "open" => self.hub.open(StreamId(number(1)), self.now),
            "close" => self.hub.close(StreamId(number(1))),
            "slow" => self.slow.push(number(1)),
            "put" | "del" => self.apply(&Self::ops(&words)),
            "txn" => self.apply(&Self::ops(&words[1..])),
            "hold" => self.held = Some(Vec::new()),
            "tell" => {
                let held = self.held.take().unwrap();
                self.hub.events(self.past.revision, &EventBatch::new(held), &self.past);
            }
            "compact" => {
                self.past.compacted = number(1) as i64;
                self.hub.compacted(self.past.compacted);
            }
            "restored" => {
                self.held = None;
                self.hub.restored(self.past.revision);
            }
            "watch" => self.create(number(1), &words[2..]),
            "cancel" => {
                let id = words[2].parse().unwrap();
                self.hub.request(StreamId(number(1)), cancel(id), Ok(()), &self.past, self.now);
            }
            "progress" => {
                self.hub.request(StreamId(number(1)), progress(), Ok(()), &self.past, self.now);
            }
            "delivered" => {
                let stream = StreamId(number(1));
                let count = match words[2] {
                    "all" => self.hub.streams[&stream].in_flight.len(),
                    count => count.parse().unwrap(),
                };
                self.hub.delivered(stream, count);
            }
            "catchup" => {
                let budget = words.get(1).map_or(10_000, |budget| budget.parse().unwrap());
                if catch_up(&mut self.hub, &self.past, budget).unwrap() {
                    answer.push_str("more\n");
                }
            }
            "tick" => {
                self.now = self.now.plus_ms(number(1) * 1000);
                self.hub.tick(self.now);
            }
            "timer" => {
                let at = self.hub.next_deadline().map(|at| at.since_ms(self.now) / 60_000);
                writeln!(answer, "minutes {at:?}").unwrap();
            }
            "stats" => {
                let HubStats { streams, watchers, slow_watchers, events_sent, pending_events } =
                    self.hub.stats();
                writeln!(
                    answer,
                    "streams={streams} watchers={watchers} slow={slow_watchers} \
                     sent={events_sent} pending={pending_events}"
                )
                .unwrap();
            }
            other => panic!("no command {other}"),
        }
        for (StreamId(stream), messages) in responses(&mut self.hub, &self.past) {
            for message in messages {
                writeln!(answer, "{stream}: {}", show(&message)).unwrap();
            }
            if !self.slow.contains(&stream) {
                self.hub.delivered(StreamId(stream), 1);
            }
        }
        answer
    }
}

#[test]
fn scripts() {
    let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/fixtures/scripts/watch");
    runner::check(&dir, Script::new, Script::command);
}

#[test]
fn a_catch_up_response_holds_at_most_a_thousand_revisions() {
    let mut past = Past::new();
    for n in 0..2500 {
        let op =
            |key: &'static str| Op::Put(Bytes::from_static(key.as_bytes()), n.to_string().into());
        past.apply(&[op("a"), op("b")]);
    }
    let mut hub = Hub::new(HubOptions::default(), past.revision, 7);
    hub.open(StreamId(1), Uptime(0));
    for (key, start) in [("a", 1), ("b", 2400), ("c", 1)] {
        let create = WatchCreateRequest {
            key: key.into(),
            range_end: "c".into(),
            start_revision: start,
            ..Default::default()
        };
        let create = if key == "c" {
            WatchCreateRequest { range_end: Bytes::new(), ..create }
        } else {
            create
        };
        hub.request(
            StreamId(1),
            union(RequestUnion::CreateRequest(create)),
            Ok(()),
            &past,
            Uptime(0),
        );
    }
    assert_eq!(hub.stats().slow_watchers, 3);
    while catch_up(&mut hub, &past, 100).unwrap() {}
    assert_eq!(hub.stats().slow_watchers, 0);
    let mut batches: Vec<(i64, usize, i64)> = Vec::new();
    let sent = drain(&mut hub, &past).into_iter();
    for (_, response) in sent.filter(|(_, response)| !response.created) {
        let last = response.events.last().unwrap().kv.as_ref().unwrap().parse().unwrap();
        assert_eq!(response.header.unwrap().revision, 2501);
        batches.push((response.watch_id, response.events.len(), last.mod_revision));
    }
    // Small budgets make small responses: no response of the first watcher has more than 2 x 1000
    // events.
    assert_eq!(batches.iter().filter(|b| b.0 == 0).map(|b| b.1).sum::<usize>(), 5000);
    assert_eq!(batches.iter().filter(|b| b.0 == 1).map(|b| b.1).sum::<usize>(), 102);

    let create = WatchCreateRequest { key: "a".into(), start_revision: 2, ..Default::default() };
    hub.request(StreamId(1), union(RequestUnion::CreateRequest(create)), Ok(()), &past, Uptime(0));
    let in_flight = hub.streams[&StreamId(1)].in_flight.len();
    hub.delivered(StreamId(1), in_flight);
    assert!(!catch_up(&mut hub, &past, 1_000_000).unwrap());
    let sizes: Vec<(usize, i64)> = drain(&mut hub, &past)
        .into_iter()
        .filter(|(_, response)| !response.created)
        .map(|(_, response)| {
            let last = response.events.last().unwrap().kv.as_ref().unwrap().parse().unwrap();
            (response.events.len(), last.mod_revision)
        })
        .collect();
    assert_eq!(sizes, [(1000, 1001), (1000, 2001), (500, 2501)]);
}

#[test]
fn a_pass_over_the_history_reads_fewer_changes_if_they_are_large() {
    let mut past = Past::new();
    for _ in 0..40 {
        past.apply(&[Op::Put("big".into(), vec![b'v'; 64 << 10].into())]);
    }
    let mut hub = Hub::new(HubOptions::default(), past.revision, 7);
    hub.open(StreamId(1), Uptime(0));
    let create = WatchCreateRequest { key: "big".into(), start_revision: 1, ..Default::default() };
    hub.request(StreamId(1), union(RequestUnion::CreateRequest(create)), Ok(()), &past, Uptime(0));
    // Each change costs as much as 17 small changes.
    assert!(catch_up(&mut hub, &past, 170).unwrap());
    let sent = drain(&mut hub, &past);
    assert_eq!(sent.iter().map(|(_, response)| response.events.len()).sum::<usize>(), 10);
}

/// A history that is compacted while it is read, and so fails after some changes.
struct Shrinking {
    past: Past,
    after: usize,
    compacted: i64,
}

impl History for Shrinking {
    fn revision(&self) -> i64 {
        self.past.revision
    }

    fn compact_revision(&self) -> i64 {
        -1 // Report the state from before the compaction.
    }

    fn changes(
        &self,
        from: i64,
        to: i64,
        visit: &mut dyn FnMut(Event) -> bool,
    ) -> Result<(), HistoryError> {
        let mut left = if from < self.compacted { self.after } else { usize::MAX };
        self.past.changes(from, to, &mut |event| {
            left = left.saturating_sub(1);
            left > 0 && visit(event)
        })?;
        if left > 0 {
            return Ok(());
        }
        Err(HistoryError::Compacted { asked: from, compacted: self.compacted })
    }

    fn value_at(&self, key: &[u8], at: i64) -> Result<Option<KeyValueBytes>, HistoryError> {
        self.past.value_at(key, at)
    }
}

#[test]
fn a_compaction_during_the_scan_ends_only_who_needed_what_is_gone() {
    let mut past = Past::new();
    for n in 0..9 {
        past.apply(&[Op::Put("a".into(), n.to_string().into())]);
    }
    let history = Shrinking { past, after: 6, compacted: 5 };
    let mut hub = Hub::new(HubOptions::default(), history.revision(), 1);
    hub.open(StreamId(1), Uptime(0));
    for start in [2, 4, 5, 9] {
        let create =
            WatchCreateRequest { key: "a".into(), start_revision: start, ..Default::default() };
        let request = union(RequestUnion::CreateRequest(create));
        hub.request(StreamId(1), request, Ok(()), &history, Uptime(0));
    }
    assert!(!catch_up(&mut hub, &history, 1000).unwrap());
    let sent = drain(&mut hub, &history.past).into_iter().filter(|(_, response)| !response.created);
    let sent: Vec<String> = sent.map(|(_, response)| show(&response)).collect();
    assert_eq!(
        sent,
        [
            "id=0 canceled rev=0 compact=5",
            "id=1 canceled rev=0 compact=5",
            "id=2 rev=10 put a=3@5 put a=4@6 put a=5@7 put a=6@8 put a=7@9 put a=8@10",
            "id=3 rev=10 put a=7@9 put a=8@10",
        ]
    );
}

#[test]
fn a_history_that_contradicts_itself_is_an_error_and_no_endless_loop() {
    struct Broken(Past);
    impl History for Broken {
        fn revision(&self) -> i64 {
            self.0.revision
        }
        fn compact_revision(&self) -> i64 {
            -1
        }
        fn changes(
            &self,
            from: i64,
            _: i64,
            _: &mut dyn FnMut(Event) -> bool,
        ) -> Result<(), HistoryError> {
            Err(HistoryError::Compacted { asked: from, compacted: from })
        }
        fn value_at(&self, key: &[u8], at: i64) -> Result<Option<KeyValueBytes>, HistoryError> {
            self.0.value_at(key, at)
        }
    }
    let mut past = Past::new();
    past.apply(&[Op::Put("a".into(), "1".into())]);
    let history = Broken(past);
    let mut hub = Hub::new(HubOptions::default(), history.revision(), 1);
    hub.open(StreamId(1), Uptime(0));
    let create = WatchCreateRequest { key: "a".into(), start_revision: 2, ..Default::default() };
    let request = union(RequestUnion::CreateRequest(create));
    hub.request(StreamId(1), request, Ok(()), &history, Uptime(0));
    let error = catch_up(&mut hub, &history, 1000).unwrap_err();
    assert_eq!(error.to_string(), "revision 2 is compacted, history begins at 2");
}

#[test]
fn a_seed_repeats() {
    let transcript =
        || {
            let mut model = Model::new(3);
            let mut lines = Vec::new();
            for step in 0..2000 {
                model.step();
                lines.extend(model.hub.out.iter().map(|(stream, r)| {
                    format!("{stream:?} {} {}", show(&r.head), r.events.size())
                }));
                model.receive(step);
            }
            lines
        };
    let (first, second) = (transcript(), transcript());
    assert!(first.len() > 100);
    assert_eq!(first, second);
}

#[test]
fn fragments_stay_below_the_limit_and_hold_every_event_in_order() {
    let event = |n: usize| mvccpb::Event {
        r#type: 0,
        kv: Some(KeyValueBytes::from(&KeyValue {
            value: vec![n as u8; n].into(),
            ..Default::default()
        })),
        prev_kv: None,
    };
    // The largest possible header and watch ID.
    let [cluster_id, member_id, raft_term, leader_id] = [u64::MAX; 4];
    let header = Some(ResponseHeader { cluster_id, member_id, revision: -1, raft_term, leader_id });
    let head = WatchResponse { header, watch_id: -3, ..Default::default() };
    let mut random = Rng::with_seed(5);
    for limit in 100..400 {
        let sizes: Vec<usize> = (0..random.u64(..12)).map(|_| random.usize(..250)).collect();
        let whole =
            WatchResponse { events: sizes.iter().map(|n| event(*n)).collect(), ..head.clone() };
        let change = |n: &usize| Event {
            key: Bytes::new(),
            revision: Revision::main(2),
            kind: EventKind::Put { creation: true },
            kv: event(*n).kv.unwrap(),
        };
        let batch = EventBatch::new(sizes.iter().map(change).collect());
        let mut all = Positions::default();
        all.push(0..sizes.len());
        let format = Format { prev_kv: false, fragment_bytes: limit };
        let events = Payload::Unencoded(Payloads::new(&batch, false).select(all, format).into());
        let parts = encode(Response { events, ..head.clone().into() }, &Past::new());
        let parts: Vec<WatchResponse> = parts.iter().map(Response::message).collect();
        let joined: Vec<mvccpb::Event> =
            parts.iter().flat_map(|part| part.events.clone()).collect();
        assert_eq!(joined, whole.events);
        for (at, part) in parts.iter().enumerate() {
            assert_eq!(part.fragment, at + 1 < parts.len(), "all but the last are marked");
            assert_eq!((part.header, part.watch_id), (whole.header, -3));
            let small = part.encoded_len() < limit;
            assert!(small || part.events.len() <= 1, "{} bytes of {limit}", part.encoded_len());
        }
        for pair in parts.windows(2) {
            let mut both = pair[0].clone();
            both.events.push(pair[1].events[0].clone());
            assert!(both.encoded_len() >= limit, "no part is cut early");
        }
    }
}

#[test]
fn a_shared_response_is_cut_between_its_messages() {
    let mut past = Past::new();
    let mut hub = Hub::new(HubOptions::default(), 1, 7);
    hub.open(StreamId(1), Uptime(0));
    for watch_id in 1..=7 {
        let create = WatchCreateRequest { key: "a".into(), watch_id, ..Default::default() };
        let request = union(RequestUnion::CreateRequest(create));
        hub.request(StreamId(1), request, Ok(()), &past, Uptime(0));
    }
    hub.drain().for_each(drop);
    let changes = past.apply(&[Op::Put("a".into(), "1".into())]);
    hub.events(2, &EventBatch::new(changes), &past);
    let sent: Vec<Response> =
        hub.drain().flat_map(|(_, response)| encode(response, &past)).collect();
    let [whole] = &sent[..] else { panic!("{} responses", sent.len()) };
    let length = whole.message().encoded_len();
    let cases = [(0, vec![1; 7]), (4 * length - 1, vec![3, 3, 1]), (7 * length, vec![7])];
    for (bytes_max, expected) in cases {
        let (mut counts, mut ids) = (Vec::new(), Vec::new());
        let mut rest = Some(whole.clone());
        while let Some(response) = rest {
            let (first, others) = response.split(bytes_max);
            counts.push(first.watchers());
            ids.extend(messages(&first).iter().map(|message| message.watch_id));
            rest = others;
        }
        assert_eq!(counts, expected, "{bytes_max} bytes");
        assert_eq!(ids, [1, 2, 3, 4, 5, 6, 7], "{bytes_max} bytes");
    }
    // Mix IDs of every encoded length.
    let others = [0, 5, 6, 200, 300, -1, -2, 0, 0, 7, 1 << 40].into();
    check_encoding(&Response { others, ..whole.clone() });
}

#[test]
fn ten_thousand_watchers_of_one_key_share_the_value() {
    let mut past = Past::new();
    let mut hub = Hub::new(HubOptions::default(), 1, 7);
    for n in 0..10_000u64 {
        let stream = StreamId(n);
        hub.open(stream, Uptime(0));
        let create = WatchCreateRequest { key: "hot".into(), ..Default::default() };
        hub.request(stream, union(RequestUnion::CreateRequest(create)), Ok(()), &past, Uptime(0));
    }
    hub.drain().for_each(drop);
    let changes = past.apply(&[Op::Put("hot".into(), "x".into())]);
    hub.events(2, &EventBatch::new(changes), &past);
    let mut count = 0;
    let mut first = None;
    for (_, response) in hub.drain() {
        count += 1;
        let bytes = response.events.id();
        assert_eq!(*first.get_or_insert(bytes), bytes, "not a copy");
    }
    assert_eq!(count, 10_000);
}

#[test]
fn watchers_of_the_same_keys_get_what_each_would_get_alone() {
    let plain = WatchCreateRequest { key: "k".into(), ..Default::default() };
    let kinds = [
        plain.clone(),
        WatchCreateRequest { prev_kv: true, ..plain.clone() },
        WatchCreateRequest { filters: vec![0], ..plain.clone() },
        WatchCreateRequest { filters: vec![1], ..plain.clone() },
        WatchCreateRequest { start_revision: 3, ..plain.clone() },
        WatchCreateRequest { progress_notify: true, ..plain.clone() },
    ];
    let responses_for = |watchers: &[(i64, &WatchCreateRequest)]| {
        let (mut past, mut hub) = (Past::new(), Hub::new(HubOptions::default(), 1, 7));
        hub.open(StreamId(1), Uptime(0));
        for &(watch_id, kind) in watchers {
            let create =
                RequestUnion::CreateRequest(WatchCreateRequest { watch_id, ..kind.clone() });
            hub.request(StreamId(1), union(create), Ok(()), &past, Uptime(0));
        }
        let put = || Op::Put("k".into(), "v".into());
        for op in [put(), put(), Op::Delete("k".into())] {
            let changes = past.apply(&[op]);
            hub.events(past.revision, &EventBatch::new(changes), &past);
            hub.tick(hub.next_deadline().unwrap_or(Uptime(0)));
        }
        let mut messages = drain(&mut hub, &past);
        let events: usize = messages.iter().map(|(_, message)| message.events.len()).sum();
        assert_eq!(hub.stats().events_sent, events as u64);
        messages.sort_by_key(|(_, message)| message.watch_id);
        messages
    };
    for (a, b) in kinds.iter().flat_map(|a| kinds.iter().map(move |b| (a, b))) {
        let all = [(1, a), (2, a), (3, b), (4, b)];
        assert_eq!(
            responses_for(&all),
            all.map(|watcher| responses_for(&[watcher])).concat(),
            "{a:?} and {b:?}"
        );
    }
}

/// Opens a stream with a watcher, and delivers the create response.
fn watch(hub: &mut Hub, past: &Past, stream: u64, create: WatchCreateRequest) {
    hub.open(StreamId(stream), Uptime(0));
    hub.request(
        StreamId(stream),
        union(RequestUnion::CreateRequest(create)),
        Ok(()),
        past,
        Uptime(0),
    );
    assert_eq!(hub.drain().count(), 1);
    hub.delivered(StreamId(stream), 1);
}

fn of_key(key: &'static str, start_revision: i64) -> WatchCreateRequest {
    WatchCreateRequest { key: key.into(), start_revision, ..Default::default() }
}

/// The number of events in each new response, with its stream.
fn counts(hub: &mut Hub) -> Vec<(u64, usize)> {
    hub.drain().map(|(stream, response)| (stream.0, response.events.count())).collect()
}

#[test]
fn a_watcher_gets_synced_although_the_store_moves_on_during_its_scan() {
    let put = [Op::Put("a".into(), "v".into())];
    let mut past = Past::new();
    past.apply(&put);
    let mut hub = Hub::new(HubOptions::default(), 2, 7);
    watch(&mut hub, &past, 1, of_key("a", 2));
    watch(&mut hub, &past, 2, of_key("a", 0));
    let mut scan = hub.begin_scan(&past, 100).unwrap();
    complete(&mut scan, &past);
    hub.events(3, &EventBatch::new(past.apply(&put)), &past);
    hub.end_scan(scan, &past);
    assert_eq!(counts(&mut hub), [(2, 1), (1, 1), (1, 1)]);
    assert_eq!((hub.stats().slow_watchers, hub.tail.bytes), (0, 0));
}

#[test]
fn a_watcher_far_behind_does_not_delay_one_that_is_near() {
    let mut past = Past::new();
    for _ in 0..100 {
        past.apply(&[Op::Put("a".into(), "v".into())]);
    }
    let mut hub = Hub::new(HubOptions::default(), past.revision, 7);
    watch(&mut hub, &past, 1, of_key("a", 2));
    watch(&mut hub, &past, 2, of_key("a", past.revision));
    for _ in 0..3 {
        assert!(catch_up(&mut hub, &past, 10).unwrap());
    }
    assert_eq!(counts(&mut hub), [(1, 10), (2, 1), (1, 10)]);
}

#[test]
fn a_large_revision_concerns_only_the_watchers_of_its_keys() {
    let keys = || (0..5000).map(|n| Bytes::from(format!("k{n:04}")));
    for spare in [usize::MAX, 0] {
        let mut past = Past::new();
        past.apply(&keys().map(|key| Op::Put(key, "v".into())).collect::<Vec<_>>());
        let mut hub = Hub::new(HubOptions::default(), 2, 7);
        hub.set_spare(spare);
        watch(&mut hub, &past, 1, WatchCreateRequest { range_end: "l".into(), ..of_key("k", 0) });
        watch(&mut hub, &past, 2, of_key("k0700", 0));
        watch(&mut hub, &past, 3, of_key("other", 0));
        let deleted = past.apply(&keys().map(Op::Delete).collect::<Vec<_>>());
        hub.events(3, &EventBatch::new(deleted), &past);
        assert_eq!(hub.stats().slow_watchers, usize::from(spare == 0));
        assert!(!catch_up(&mut hub, &past, 1000).unwrap());
        assert!(matches!(hub.out[1].1.events, Payload::Unencoded(_)));
        let sent = drain(&mut hub, &past);
        assert!(show(&sent[0].1).ends_with("rev=3 del k0700@3"));
        assert_eq!((sent.len(), sent[1].1.events.len()), (2, 5000));
    }
}

#[test]
fn a_burst_of_revisions_leaves_a_watcher_synced() {
    let (mut past, mut hub) = (Past::new(), Hub::new(HubOptions::default(), 1, 7));
    watch(&mut hub, &past, 1, of_key("a", 0));
    let burst = (0..5000).flat_map(|_| past.apply(&[Op::Put("a".into(), "v".into())])).collect();
    hub.events(past.revision, &EventBatch::new(burst), &past);
    assert_eq!(counts(&mut hub), [(1, 1); 5000]);
}

/// The events that a client may still expect from a watcher.
struct Expect {
    keys: Keys,
    put: bool,
    delete: bool,
    prev: bool,
    /// The first revision from which the client has not received any event yet.
    next: i64,
    start: i64,
    /// Events of a response of which fragments are still to come.
    partial: Vec<mvccpb::Event>,
}

impl Expect {
    fn wants(&self, event: &Event) -> bool {
        let follows = match &self.keys {
            Keys::One(key) => *key == event.key,
            Keys::Range(from, End::Open) => *from <= event.key,
            Keys::Range(from, End::Before(end)) => *from <= event.key && event.key < *end,
        };
        follows && if event.kind == EventKind::Delete { self.delete } else { self.put }
    }

    fn missing<'a>(&'a self, past: &'a Past, to: i64) -> impl Iterator<Item = &'a Event> {
        past.since(self.next)
            .iter()
            .take_while(move |event| event.revision.main <= to)
            .filter(|event| self.wants(event))
    }
}

struct Model {
    seed: u64,
    random: Rng,
    past: Past,
    hub: Hub,
    now: Uptime,
    held: Vec<Event>,
    /// The scans under way, each with the result of its last step.
    scans: Vec<(Scan, Option<Step>)>,
    /// The header revision of the most recently finished scan.
    scanned: i64,
    streams: BTreeMap<StreamId, BTreeMap<i64, Expect>>,
    /// A create request whose reply must come next on its stream.
    asked: Option<(StreamId, i64, Expect)>,
    /// The fragmented response that is being received. No other response may come on its stream.
    in_fragment: Option<(StreamId, i64)>,
    unread: BTreeMap<StreamId, usize>,
    opened: u64,
    received: u64,
    compacted: u64,
    fragmented: u64,
    notices: u64,
    /// The number of messages that shared a response with another watcher.
    shared: u64,
}

impl Model {
    fn new(seed: u64) -> Self {
        let mut random = Rng::with_seed(seed);
        let options = HubOptions {
            progress_interval_ms: 1000,
            // With the overhead of 512 KiB, a response of two large values is split.
            max_request_bytes: 0,
            stream_capacity: 1 + random.usize(..6),
            stream_bytes: 500 << 10,
        };
        let mut model = Model {
            seed,
            past: Past::new(),
            hub: Hub::new(options, 1, seed),
            random,
            now: Uptime(0),
            held: Vec::new(),
            scans: Vec::new(),
            scanned: 0,
            streams: BTreeMap::new(),
            asked: None,
            in_fragment: None,
            unread: BTreeMap::new(),
            opened: 0,
            received: 0,
            compacted: 0,
            fragmented: 0,
            notices: 0,
            shared: 0,
        };
        for _ in 0..3 {
            model.open();
        }
        model
    }

    fn key(&mut self) -> Bytes {
        Bytes::from(format!("{}{}", ["a", "b", "b/"][self.random.usize(..3)], self.random.u64(..4)))
    }

    fn keys(&mut self) -> (Bytes, Bytes, Keys) {
        let key = self.key();
        match self.random.u64(..5) {
            0 | 1 => (key.clone(), Bytes::new(), Keys::One(key)),
            2 => (key.clone(), Bytes::from_static(b"\0"), Keys::Range(key, End::Open)),
            3 => {
                let (from, end) = (Bytes::from_static(b"b/"), Bytes::from_static(b"b0"));
                (from.clone(), end.clone(), Keys::Range(from, End::Before(end)))
            }
            _ => {
                let end = Bytes::from([&key[..], b"~"].concat());
                (key.clone(), end.clone(), Keys::Range(key, End::Before(end)))
            }
        }
    }

    fn stream(&mut self) -> Option<StreamId> {
        let at = self.random.usize(..self.streams.len().max(1));
        self.streams.keys().nth(at).copied()
    }

    fn txn(&mut self) {
        let large = self.random.u64(..40) == 0;
        let mut ops: BTreeMap<Bytes, Op> = BTreeMap::new();
        for _ in 0..[1, 1, 1, 2, 5][self.random.usize(..5)] {
            let key = self.key();
            let op = if self.random.u64(..3) == 0 {
                Op::Delete(key.clone())
            } else {
                let len = if large { 300 << 10 } else { 1 + self.random.usize(..5) };
                Op::Put(key.clone(), vec![b'v'; len].into())
            };
            ops.insert(key, op);
        }
        let ops: Vec<Op> = ops.into_values().collect();
        let changes = self.past.apply(&ops);
        self.held.extend(changes);
    }

    fn create(&mut self) {
        let Some(stream) = self.stream() else { return };
        // Half of the runs have many watchers of the same keys, which the hub puts into groups.
        let (key, range_end, keys) = match self.seed / 25 % 2 {
            0 => self.keys(),
            _ => ("b".into(), "\0".into(), Keys::Range("b".into(), End::Open)),
        };
        let current = self.past.revision;
        let start = match self.random.u64(..6) {
            0 => self.random.u64(..current as u64 + 5) as i64,
            1 | 2 => current - self.random.u64(..current.min(30) as u64) as i64,
            _ => 0,
        };
        let taken = &self.hub.streams[&stream];
        let id = 1 + self.random.i64(0..30);
        let id = if self.random.u64(..2) == 0 || taken.is_taken(id) { 0 } else { id };
        let filters: Vec<i32> = match self.random.u64(..6) {
            0 => vec![0],
            1 => vec![1],
            _ => vec![7],
        };
        let prev_kv = self.random.u64(..2) == 0;
        let expect = Expect {
            keys,
            put: !filters.contains(&0),
            delete: !filters.contains(&1),
            prev: prev_kv,
            next: if start == 0 { current + 1 } else { start },
            start,
            partial: Vec::new(),
        };
        let request = WatchCreateRequest {
            key,
            range_end,
            start_revision: start,
            watch_id: id,
            filters,
            prev_kv,
            fragment: self.random.u64(..2) == 0,
            progress_notify: self.random.u64(..2) == 0,
        };
        let request = union(RequestUnion::CreateRequest(request));
        self.asked = Some((stream, id, expect));
        self.hub.request(stream, request, Ok(()), &self.past, self.now);
    }

    fn step(&mut self) {
        match self.random.u64(..100) {
            0..45 => self.txn(),
            45..60 => {
                // The hub learns of changes late, and of several revisions at once.
                let held = std::mem::take(&mut self.held);
                self.hub.events(self.past.revision, &EventBatch::new(held), &InMemory(&self.past));
            }
            60..66 => self.create(),
            66..69 => {
                let Some(stream) = self.stream() else { return };
                let ids: Vec<i64> = self.streams[&stream].keys().copied().collect();
                let at = self.random.usize(..=ids.len());
                let id = ids.get(at).copied().unwrap_or(999);
                let before = self.hub.stats().watchers;
                self.hub.request(stream, cancel(id), Ok(()), &self.past, self.now);
                let gone = usize::from(id != 999);
                assert_eq!(self.hub.stats().watchers, before - gone, "seed {}", self.seed);
            }
            69..72 => {
                if let Some(stream) = self.stream() {
                    self.hub.request(stream, progress(), Ok(()), &self.past, self.now);
                }
            }
            72..83 => {
                if let Some(stream) = self.stream() {
                    let unread = self.unread.get_mut(&stream).unwrap();
                    let count = self.random.usize(..=*unread);
                    *unread -= count;
                    self.hub.delivered(stream, count);
                }
            }
            83..94 => {
                for _ in 0..self.random.u64(1..6) {
                    if self.advance_scan() {
                        break;
                    }
                }
            }
            94 => {
                let span = (self.past.revision - self.past.compacted) as u64;
                let revision = self.past.compacted + self.random.u64(..=span) as i64;
                if revision > self.past.compacted && self.random.u64(..3) == 0 {
                    self.past.compacted = revision;
                    if self.random.u64(..2) == 0 {
                        self.hub.compacted(revision);
                    }
                }
            }
            95 => {
                self.now = self.now.plus_ms(self.random.u64(..3000));
                self.hub.tick(self.now);
                assert!(self.hub.next_deadline().is_none_or(|at| at > self.now));
            }
            96 if self.random.u64(..4) == 0 => {
                self.held.clear();
                self.hub.restored(self.past.revision);
            }
            97 if self.random.u64(..10) == 0 => {
                if let Some(stream) = self.stream() {
                    self.hub.close(stream);
                    self.streams.remove(&stream);
                    self.unread.remove(&stream);
                }
            }
            98 if self.streams.len() < 5 => self.open(),
            99 => self.hub.set_spare([0, 1 << 20, usize::MAX][self.random.usize(..3)]),
            _ => {}
        }
    }

    /// Begins, continues or ends a scan. Returns whether one has ended.
    fn advance_scan(&mut self) -> bool {
        let at = self.random.usize(..=self.scans.len());
        match self.scans.get_mut(at) {
            None => {
                let budget = [1, 3, 20, 100_000][self.random.usize(..4)];
                let scan = self.hub.begin_scan(&InMemory(&self.past), budget);
                self.scans.extend(scan.map(|scan| (scan, None)));
            }
            Some((scan, step @ None)) => {
                let bytes = if self.random.u64(..4) == 0 { 300 } else { self.hub.scan_bytes() };
                if *step.insert(scan.step(&self.past, bytes).unwrap()) != Step::Done {
                    self.hub.set_aside(scan);
                }
            }
            Some((scan, Some(step))) => match *step {
                Step::Needs(bytes) => *step = scan.step(&self.past, bytes).unwrap(),
                Step::Done => {
                    let (scan, _) = self.scans.remove(at);
                    self.scanned = scan.current;
                    self.hub.end_scan(scan, &InMemory(&self.past));
                    return true;
                }
            },
        }
        false
    }

    fn open(&mut self) {
        self.opened += 1;
        let stream = StreamId(self.opened);
        self.hub.open(stream, self.now);
        self.streams.insert(stream, BTreeMap::new());
        self.unread.insert(stream, 0);
    }

    fn receive(&mut self, at: u64) {
        for (stream, messages) in responses(&mut self.hub, &self.past) {
            *self.unread.get_mut(&stream).unwrap() += 1;
            self.shared += messages.iter().filter(|message| !message.fragment).count() as u64 - 1;
            let place = format!("seed {} step {at}, stream {}", self.seed, stream.0);
            for message in messages {
                let what = format!("{place}: {}", show(&message));
                self.check(stream, message, &what);
            }
        }
        assert!(self.asked.is_none(), "seed {} step {at}: no reply to a create", self.seed);
        assert!(self.in_fragment.is_none(), "seed {} step {at}: a response is cut off", self.seed);
    }

    fn check(&mut self, stream: StreamId, response: WatchResponse, what: &str) {
        let revision = response.header.unwrap().revision;
        let id = response.watch_id;
        if let Some(open) = self.in_fragment {
            assert_eq!(open, (stream, id), "{what}: fragments are contiguous");
        }
        let watchers = self.streams.get_mut(&stream).expect("a response to an open stream");
        if response.created {
            let (to, asked, expect) =
                self.asked.take().unwrap_or_else(|| panic!("{what}: not asked"));
            assert!(!response.canceled && response.events.is_empty(), "{what}");
            assert_eq!((to, revision), (stream, self.past.revision), "{what}");
            assert!(asked == 0 || asked == id, "{what}");
            assert!(watchers.insert(id, expect).is_none(), "{what}: the id is in use");
            return;
        }
        if response.canceled {
            let expect = watchers.remove(&id).unwrap_or_else(|| panic!("{what}: no such watcher"));
            if response.compact_revision != 0 {
                assert_eq!(revision, 0, "{what}");
                assert!(response.compact_revision <= self.past.compacted, "{what}");
                assert!(expect.next < response.compact_revision, "{what}: it needed nothing lost");
                self.compacted += 1;
            }
            return;
        }
        if response.events.is_empty() {
            self.notices += 1;
            let all: Vec<&mut Expect> = if id == NO_WATCH {
                assert!(!watchers.is_empty(), "{what}: nobody to notify");
                watchers.values_mut().collect()
            } else {
                vec![watchers.get_mut(&id).unwrap_or_else(|| panic!("{what}: no such watcher"))]
            };
            for expect in all {
                assert!(expect.start <= revision, "{what}: it begins at {}", expect.start);
                let missed = expect.missing(&self.past, revision).next();
                assert!(missed.is_none(), "{what}: progress ahead of {missed:?}");
                expect.next = expect.next.max(revision + 1);
            }
            return;
        }

        let expect = watchers.get_mut(&id).unwrap_or_else(|| panic!("{what}: no such watcher"));
        expect.partial.extend(response.events);
        if response.fragment {
            self.in_fragment = Some((stream, id));
            self.fragmented += 1;
            return;
        }
        self.in_fragment = None;
        let events = std::mem::take(&mut expect.partial);
        self.received += events.len() as u64;
        let revision_of =
            |event: &mvccpb::Event| event.kv.as_ref().unwrap().parse().unwrap().mod_revision;
        let (first, last) = (revision_of(&events[0]), revision_of(&events[events.len() - 1]));
        // Only responses from the history have several revisions, and their header has the revision
        // at the scan's start.
        assert!(
            first == last && revision == last || revision == self.scanned && last <= revision,
            "{what}"
        );
        // All changes up to the last revision must arrive: none may be missing, repeated or out of
        // order.
        let due: Vec<&Event> = expect.missing(&self.past, last).collect();
        assert_eq!(
            events.len(),
            due.len(),
            "{what}: gap, repetition or torn revision; due {due:?}"
        );
        for (event, due) in events.iter().zip(due) {
            assert_eq!(event.kv.as_ref(), Some(&due.kv), "{what}");
            assert_eq!(
                event.r#type() == EventType::Delete,
                due.kind == EventKind::Delete,
                "{what}"
            );
            let before = match due.kind {
                EventKind::Put { creation: true } => None,
                _ => self.past.value_at(&due.key, due.revision.main - 1).unwrap(),
            };
            assert_eq!(event.prev_kv, before.filter(|_| expect.prev), "{what}");
        }
        expect.next = last + 1;
    }

    /// Checks at the end that every live watcher has received all events.
    fn settle(&mut self) {
        let held = std::mem::take(&mut self.held);
        self.hub.events(self.past.revision, &EventBatch::new(held), &self.past);
        loop {
            self.receive(u64::MAX);
            self.advance_scan();
            let more = !self.scans.is_empty();
            let mut read = 0;
            // Deliver only to streams with unread responses: progress must not depend on an empty
            // delivery.
            for (stream, unread) in self.unread.iter_mut().filter(|(_, unread)| **unread > 0) {
                read += *unread;
                self.hub.delivered(*stream, std::mem::take(unread));
            }
            if !more && read == 0 && self.hub.out.is_empty() && !self.hub.has_backlog() {
                break;
            }
        }
        let stats = self.hub.stats();
        assert_eq!((stats.slow_watchers, stats.pending_events), (0, 0), "seed {}", self.seed);
        assert_eq!(self.hub.overhead, 0, "seed {}", self.seed);
        assert_eq!(stats.watchers, self.streams.values().map(BTreeMap::len).sum::<usize>());
        for (stream, watchers) in &self.streams {
            for (id, expect) in watchers {
                let missed = expect.missing(&self.past, i64::MAX).next();
                assert!(missed.is_none(), "seed {}: {stream:?} {id} misses {missed:?}", self.seed);
            }
        }
    }
}

#[test]
fn every_watcher_is_sent_what_the_whole_history_holds_for_it() {
    needs::require!(Slow);
    let seeds = match std::env::var("WATCH_SEED") {
        Ok(seed) => vec![seed.parse().expect("WATCH_SEED is a number")],
        Err(_) => (0..50).collect(),
    };
    let many = seeds.len() > 1;
    let mut reached = [0; 6];
    for seed in seeds {
        println!("WATCH_SEED={seed} runs this again");
        let mut model = Model::new(seed);
        for step in 0..2000 {
            model.step();
            model.receive(step);
        }
        model.settle();
        let Model { received, compacted, fragmented, notices, shared, .. } = model;
        let new = [received, compacted, fragmented, notices, shared, 1];
        for (sum, new) in reached.iter_mut().zip(new) {
            *sum += new;
        }
    }
    assert!(!many || reached.iter().all(|n| *n >= 25), "the model reaches all cases: {reached:?}");
}
