//! A model test with several proxies in front of a simple store, which executes the protocol's real
//! requests in random order, late, or without a response. A value in a proxy's cache must always
//! equal the store's value.

use std::collections::BTreeMap;
use std::time::Instant;

use bytes::Bytes;
use quorate_proto::etcdserverpb::compare::TargetUnion;
use quorate_proto::etcdserverpb::request_op::Request;
use quorate_proto::etcdserverpb::response_op::Response;
use quorate_proto::etcdserverpb::{
    Compare, DeleteRangeResponse, PutRequest, PutResponse, RangeResponse, RequestOp,
    ResponseHeader, ResponseOp, TxnRequest, TxnResponse,
};
use quorate_proto::{KeyValue, KeyValueBytes};

use super::answer::holds;
use super::names::Names;
use super::requests;
use super::table::{AcquireResult, Outcome, Release, Session, Table};
use crate::grpc::cache::Keys;

const KEYS: [&str; 3] = ["a", "b", "c"];
const PROXIES: usize = 3;

/// A model of a member, with only what the protocol needs.
#[derive(Default)]
struct Store {
    kvs: BTreeMap<Bytes, KeyValue>,
    revision: i64,
    /// The watch events, each as the key's new state. Version 0 marks a deletion.
    events: Vec<KeyValue>,
    ended_leases: Vec<i64>,
}

impl Store {
    fn execute(&mut self, txn: &TxnRequest) -> TxnResponse {
        self.revision += 1;
        let is_late = txn.success.iter().any(|operation| match &operation.request {
            Some(Request::RequestPut(put)) => self.ended_leases.contains(&put.lease),
            _ => false,
        });
        // A member refuses a put whose lease has expired.
        let mut reply = if is_late { TxnResponse::default() } else { self.run(txn) };
        reply.header = Some(ResponseHeader { revision: self.revision, ..Default::default() });
        reply
    }

    fn range(&self, key: &Bytes, end: &Bytes) -> Vec<KeyValue> {
        let is_in = |other: &Bytes| match &end[..] {
            [] => other == key,
            _ => other >= key && other < end,
        };
        self.kvs.values().filter(|kv| is_in(&kv.key)).cloned().collect()
    }

    fn is_true(&self, compare: &Compare) -> bool {
        let single = Compare { range_end: Bytes::new(), ..compare.clone() };
        match &self.range(&compare.key, &compare.range_end)[..] {
            [] => holds(&single, None).unwrap(),
            all => all.iter().all(|kv| holds(&single, Some(kv)).unwrap()),
        }
    }

    fn run(&mut self, txn: &TxnRequest) -> TxnResponse {
        let succeeded = txn.compare.iter().all(|compare| self.is_true(compare));
        let branch = if succeeded { &txn.success } else { &txn.failure };
        let responses = branch.iter().map(|operation| {
            let response = match operation.request.as_ref().unwrap() {
                Request::RequestRange(range) => {
                    let found = self.range(&range.key, &range.range_end);
                    let kvs = found.iter().map(KeyValueBytes::from).collect();
                    Response::ResponseRange(RangeResponse { kvs, ..Default::default() })
                }
                Request::RequestPut(put) => {
                    self.put(put);
                    Response::ResponsePut(PutResponse::default())
                }
                Request::RequestDeleteRange(delete) => {
                    for kv in self.range(&delete.key, &delete.range_end) {
                        self.delete(&kv.key);
                    }
                    Response::ResponseDeleteRange(DeleteRangeResponse::default())
                }
                Request::RequestTxn(nested) => Response::ResponseTxn(self.run(nested)),
            };
            ResponseOp { response: Some(response) }
        });
        TxnResponse { header: None, succeeded, responses: responses.collect() }
    }

    fn put(&mut self, put: &PutRequest) {
        let new = || KeyValue { create_revision: self.revision, ..Default::default() };
        let old = self.kvs.get(&put.key).cloned().unwrap_or_else(new);
        let kv = KeyValue {
            key: put.key.clone(),
            value: put.value.clone(),
            mod_revision: self.revision,
            version: old.version + 1,
            lease: if put.ignore_lease { old.lease } else { put.lease },
            ..old
        };
        self.events.push(kv.clone());
        self.kvs.insert(put.key.clone(), kv);
    }

    fn delete(&mut self, key: &Bytes) {
        if self.kvs.remove(key).is_some() {
            let (key, mod_revision) = (key.clone(), self.revision);
            self.events.push(KeyValue { key, mod_revision, ..Default::default() });
        }
    }

    fn end_lease(&mut self, lease: i64) {
        self.revision += 1;
        self.ended_leases.push(lease);
        let keys: Vec<Bytes> =
            self.kvs.values().filter(|kv| kv.lease == lease).map(|kv| kv.key.clone()).collect();
        keys.iter().for_each(|key| self.delete(key));
    }
}

/// A request of a proxy.
struct SentRequest {
    proxy: usize,
    txn: TxnRequest,
    why: Purpose,
    reply: Option<TxnResponse>,
}

enum Purpose {
    Ask {
        key: Bytes,
        lease: i64,
    },
    Write {
        own: TxnRequest,
        keys: Vec<(Bytes, i64)>,
    },
    /// A request whose response is ignored.
    Chore,
}

struct World {
    names: Names,
    store: Store,
    tables: Vec<Table>,
    /// Each proxy's lease. `heard` counts the events that each proxy has processed.
    leases: Vec<i64>,
    heard: Vec<usize>,
    sent: Vec<SentRequest>,
    now: Instant,
    random: fastrand::Rng,
    value: u32,
    /// The number of cache hits. `revoked` counts the keys that were released for a writer.
    hits: usize,
    revoked: usize,
}

impl World {
    fn new(seed: u64) -> World {
        let mut world = World {
            names: Names::new(b"", b"lease/", b""),
            store: Store { revision: 1, ..Default::default() },
            tables: (0..PROXIES).map(|_| Table::default()).collect(),
            leases: vec![0; PROXIES],
            heard: vec![0; PROXIES],
            sent: Vec::new(),
            now: Instant::now(),
            random: fastrand::Rng::with_seed(seed),
            value: 0,
            hits: 0,
            revoked: 0,
        };
        (0..PROXIES).for_each(|proxy| world.begin_session(proxy));
        world
    }

    fn begin_session(&mut self, proxy: usize) {
        self.leases[proxy] = self.leases.iter().max().unwrap() + 1;
        self.heard[proxy] = self.store.events.len();
        let until = self.now + std::time::Duration::from_secs(1 << 30);
        self.tables[proxy].begin_session(Session { lease: self.leases[proxy], until });
    }

    fn send(&mut self, proxy: usize, txn: TxnRequest, why: Purpose) {
        self.sent.push(SentRequest { proxy, txn, why, reply: None });
    }

    fn release(&mut self, proxy: usize, released: impl IntoIterator<Item = Release>) {
        for Release { key, since } in released {
            let operation = requests::release(&self.names.leasing_key(&key), since);
            self.send(
                proxy,
                TxnRequest { success: vec![operation], ..Default::default() },
                Purpose::Chore,
            );
        }
    }

    fn read(&mut self, proxy: usize, key: Bytes) {
        if self.tables[proxy].known(&key, self.now).is_some() {
            self.hits += 1;
        } else if let Some(lease) = self.tables[proxy].ask(&key, self.now) {
            let txn = requests::acquisition(&key, &self.names.leasing_key(&key), lease);
            self.send(proxy, txn, Purpose::Ask { key, lease });
        }
    }

    fn write(&mut self, proxy: usize, written: Vec<Keys>) {
        let mut own = TxnRequest::default();
        for Keys { key, end } in &written {
            self.value += 1;
            let (key, range_end, value) = (key.clone(), end.clone(), self.value.to_string().into());
            let request = match range_end.is_empty() && self.random.u8(..4) > 0 {
                true => Request::RequestPut(PutRequest { key, value, ..Default::default() }),
                false => {
                    Request::RequestDeleteRange(quorate_proto::etcdserverpb::DeleteRangeRequest {
                        key,
                        range_end,
                        ..Default::default()
                    })
                }
            };
            own.success.push(RequestOp { request: Some(request) });
        }
        if self.random.bool() {
            // Add a random condition, so that only some transactions change anything.
            own.compare.push(Compare {
                key: written[0].key.clone(),
                target_union: Some(TargetUnion::Version(self.random.i64(0..4))),
                ..Default::default()
            });
        }
        let (mut keys, mut guards) = (Vec::new(), Vec::new());
        for one in &written {
            let since = match one.end.is_empty() {
                true => self.tables[proxy].begin_write(&one.key),
                false => 0,
            };
            guards.push(self.names.guard(one, since));
            if one.end.is_empty() {
                keys.push((one.key.clone(), since));
            }
        }
        self.send(proxy, requests::guarded(&guards, own.clone()), Purpose::Write { own, keys });
    }

    /// Delivers a response to its proxy. `None` means that the response was lost.
    fn settle(&mut self, proxy: usize, why: &Purpose, reply: Option<&TxnResponse>) {
        let now = self.now;
        let mut released = Vec::new();
        match why {
            Purpose::Chore => {}
            Purpose::Ask { key, lease } => {
                let answer =
                    reply.map_or(AcquireResult::Unknown, |reply| requests::acquired(reply, *lease));
                released.extend(self.tables[proxy].answered(key, *lease, answer, now));
            }
            Purpose::Write { own, keys } => {
                let mut changes = Vec::new();
                if let Some(reply) = reply.filter(|reply| reply.succeeded) {
                    let own_reply = requests::own_reply(own, reply.clone()).unwrap();
                    requests::add_changes(own, &own_reply, &mut changes);
                }
                for (key, since) in keys {
                    let change = changes.iter().find(|(changed, _)| *changed == key);
                    let outcome = match reply {
                        None => Outcome::Unknown,
                        Some(reply) if !reply.succeeded => Outcome::Refused,
                        Some(reply) => Outcome::Done {
                            revision: reply.header.unwrap().revision,
                            change: change.map(|(_, change)| *change),
                        },
                    };
                    released.extend(self.tables[proxy].end_write(key, *since, outcome, now));
                }
                if let Some(reply) = reply.filter(|reply| !reply.succeeded) {
                    let found = requests::found(reply);
                    let success =
                        found.iter().map(|kv| requests::revocation(&kv.key, kv.create_revision));
                    let success = success.collect();
                    self.send(proxy, TxnRequest { success, ..Default::default() }, Purpose::Chore);
                }
            }
        }
        self.release(proxy, released);
    }

    /// Delivers the next watch event to a proxy.
    fn hear(&mut self, proxy: usize) {
        let Some(event) = self.store.events.get(self.heard[proxy]).cloned() else { return };
        self.heard[proxy] += 1;
        let Some(key) = self.names.owned_key(&event.key) else { return };
        let is_revoked = requests::is_revoked(&event);
        if event.version == 0 || is_revoked {
            self.tables[proxy].lost(&key, event.mod_revision, self.now);
        }
        if is_revoked && event.lease == self.leases[proxy] {
            self.revoked += 1;
            self.release(proxy, [Release { key, since: event.create_revision }]);
        }
    }

    fn step(&mut self) {
        // Use small time steps, because a key's cooldown lasts seconds and a proxy does many things
        // per second.
        self.now += std::time::Duration::from_millis(100);
        let proxy = self.random.usize(..PROXIES);
        let key = Bytes::from(*self.random.choice(KEYS.iter()).unwrap());
        let one = |key: Bytes| Keys { key, end: Bytes::new() };
        match self.random.u8(..100) {
            0..35 => self.read(proxy, key),
            35..43 => self.write(proxy, vec![one(key)]),
            43..45 => self.write(proxy, vec![one("a".into()), one("c".into())]),
            45..46 => self.write(proxy, vec![Keys { key, end: "d".into() }]),
            46..70 => self.hear(proxy),
            70..95 if !self.sent.is_empty() => {
                let at = self.random.usize(..self.sent.len());
                if self.sent[at].reply.is_none() {
                    let reply = self.store.execute(&self.sent[at].txn);
                    self.sent[at].reply = Some(reply);
                } else {
                    let SentRequest { proxy, why, reply, .. } = self.sent.swap_remove(at);
                    self.settle(proxy, &why, reply.as_ref());
                }
            }
            95..=98 if !self.sent.is_empty() => {
                // The response is lost, but the request may still be executed.
                let at = self.random.usize(..self.sent.len());
                let proxy = self.sent[at].proxy;
                let why = std::mem::replace(&mut self.sent[at].why, Purpose::Chore);
                self.settle(proxy, &why, None);
            }
            99 if self.random.u8(..4) == 0 => {
                let lease = self.tables[proxy].end_session().unwrap();
                self.store.end_lease(lease);
                self.begin_session(proxy);
            }
            _ => {}
        }
    }

    fn check(&mut self) {
        for table in &mut self.tables {
            for key in KEYS.map(Bytes::from) {
                let Some(known) = table.known(&key, self.now) else { continue };
                let known = known.map(|kv| kv.parse().unwrap());
                assert_eq!(known.as_ref(), self.store.kvs.get(&key));
            }
        }
    }
}

#[test]
fn what_a_proxy_knows_is_the_value_of_the_store() {
    needs::require!(Slow);
    let (mut hits, mut revoked) = (0, 0);
    for seed in 0..200 {
        println!("seed {seed}");
        let mut world = World::new(seed);
        for _ in 0..1500 {
            world.step();
            world.check();
        }
        hits += world.hits;
        revoked += world.revoked;
    }
    assert!(hits > 1000 && revoked > 1000, "{hits} {revoked}");
}
