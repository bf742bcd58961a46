//! The simulated clients. Each sends requests one at a time, or watches, and records the responses.

pub mod crowd;
mod leases;
mod ranges;

use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::{StreamExt, stream};
use quorate_proto::etcdserverpb as pb;
use quorate_proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use quorate_proto::etcdserverpb::kv_server::Kv as _;
use quorate_proto::etcdserverpb::request_op::Request as Op;
use quorate_proto::etcdserverpb::watch_request::RequestUnion;
use quorate_server::api::grpc::kv::Kv;
use quorate_server::api::grpc::watch::Watch;
use tokio::time::Instant;

use crate::history::{Read, Watched, Write};
use crate::users::{Access, MARK, User, is_denied};
use crate::world::{Failure, World};

/// Keys that all clients share.
const KEYS: usize = 8;
/// The name of the client that checks the cluster in the end.
pub const SUPERVISOR: usize = 1000;
/// The name of the client that replaces whole ranges of keys.
pub const RANGES: usize = 2000;

/// A client, which makes random calls.
pub struct Client {
    pub world: Rc<World>,
    pub random: fastrand::Rng,
    pub name: usize,
    /// Whether it marks its puts. If not, a member that cannot serve holds them.
    pub moves_on: bool,
    user: User,
    written: usize,
    /// The leases of this client, with their TTLs.
    leases: Vec<(i64, i64)>,
}

fn revision(header: Option<&pb::ResponseHeader>) -> i64 {
    header.map_or(0, |header| header.revision)
}

impl Client {
    pub fn new(world: &Rc<World>, name: usize) -> Client {
        let mut random = world.fork();
        let user = match world.users.get() {
            false => User::Anyone,
            true if name < SUPERVISOR && random.u32(0..3) == 0 => User::Alice,
            true => User::Root,
        };
        Client {
            world: world.clone(),
            random,
            name,
            moves_on: true,
            user,
            written: 0,
            leases: Vec::new(),
        }
    }

    /// Compares an answer with the user's permissions.
    fn judge<T>(&self, what: &str, may: bool, answer: &Result<T, Failure>) {
        match answer {
            Ok(_) if !may => self.world.violate(format!("{:?} was let {what}", self.user)),
            Err(failure) if may && is_denied(failure) => {
                self.world.violate(format!("{:?} was not let {what}", self.user));
            }
            Err(failure) if is_denied(failure) => self.world.count("permission denied"),
            _ => {}
        }
    }

    fn key(&mut self) -> Bytes {
        format!("k{}", self.random.usize(0..KEYS)).into()
    }

    /// A value that no other call ever writes.
    fn value(&mut self) -> Bytes {
        self.written += 1;
        format!("{}.{}", self.name, self.written).into()
    }

    fn machine(&mut self) -> usize {
        let count = self.world.machines.borrow().len();
        self.random.usize(0..count)
    }

    /// Takes note of an answer: it may be neither of the past, nor of no revision at all.
    fn answered(&self, what: &'static str, before: i64, now: i64, linearizable: bool) {
        self.world.count(what);
        self.world.note(now as u64);
        let mut history = self.world.history.borrow_mut();
        if linearizable && now < before {
            self.world.violate(format!(
                "{what}: answered at revision {now}, after revision {before} had been told to someone"
            ));
        }
        history.answered = history.answered.max(now);
    }

    fn before(&self) -> i64 {
        self.world.history.borrow().answered
    }

    /// Values of a write that was refused must never be seen.
    fn failed(&self, what: &'static str, failure: &Failure, values: &[Bytes]) {
        self.world.count(what);
        if matches!(failure, Failure::Status(status) if status.message().contains("database space exceeded"))
        {
            self.world.count("refused for lack of space");
        }
        if failure.is_refusal() {
            self.world.history.borrow_mut().refused.extend(values.iter().cloned());
        }
    }

    /// Calls until `end`.
    pub async fn run(mut self, end: Instant) {
        self.moves_on = self.name.is_multiple_of(2);
        while Instant::now() < end {
            self.call().await;
            let pause = self.random.u64(0..60);
            tokio::time::sleep(Duration::from_millis(pause)).await;
        }
    }

    /// Makes a random call.
    async fn call(&mut self) {
        match self.random.u32(0..100) {
            0..30 => self.put().await,
            30..45 => self.range(true).await,
            45..52 => self.range(false).await,
            52..67 => self.swap().await,
            67..75 => self.delete().await,
            75..80 => self.transaction().await,
            80..84 => self.compact().await,
            84..88 => self.grant().await,
            88..97 => self.keep_alive().await,
            _ => self.revoke().await,
        }
    }

    /// Puts a new value; returns whether that is acknowledged.
    pub async fn put_at(&mut self, at: usize) -> bool {
        let (key, value, before) = (self.key(), self.value(), self.before());
        let user = self.user;
        let may = user.may(Access::Write, &key, b"");
        let lease = match self.leases.last() {
            // A lease would want permissions for all of its keys.
            Some((id, _)) if user != User::Alice && self.random.u32(0..3) == 0 => *id,
            _ => 0,
        };
        let request =
            pb::PutRequest { key: key.clone(), value: value.clone(), lease, ..Default::default() };
        let mut request = user.asks(request);
        if !self.moves_on {
            request.metadata_mut().remove(MARK);
        }
        let put = self.world.call(at, |access| async move {
            Kv(access).put(request).await.map(tonic::Response::into_inner)
        });
        let put = put.await;
        self.judge("write", may, &put);
        match put {
            Ok(response) => {
                let revision = revision(response.header.as_ref());
                self.answered("put", before + 1, revision, true);
                let changes = vec![(key, Some(value))];
                self.world.history.borrow_mut().writes.push(Write { revision, changes });
                true
            }
            Err(failure) => {
                self.failed("put failed", &failure, &[value]);
                false
            }
        }
    }

    async fn put(&mut self) {
        let at = self.machine();
        self.put_at(at).await;
    }

    async fn range(&mut self, linearizable: bool) {
        let (at, before) = (self.machine(), self.before());
        let (key, range_end) = match self.random.u32(0..3) {
            0 => (Bytes::from("k"), Bytes::from("l")),
            _ => (self.key(), Bytes::new()),
        };
        // Now and then from the past, which may be compacted.
        let past =
            if self.random.u32(0..4) == 0 { (before - self.random.i64(0..30)).max(0) } else { 0 };
        let request = pb::RangeRequest {
            key,
            range_end,
            revision: past,
            serializable: !linearizable,
            ..Default::default()
        };
        self.read(at, request).await;
    }

    /// Reads from a certain machine.
    pub async fn read(&mut self, at: usize, request: pb::RangeRequest) {
        let pb::RangeRequest { key, range_end, revision: past, .. } = request.clone();
        let (user, before, linearizable) = (self.user, self.before(), !request.serializable);
        let may = user.may(Access::Read, &key, &range_end);
        let range = self.world.call(at, |access| async move {
            Kv(access).range(user.asks(request)).await.map(tonic::Response::into_inner)
        });
        let range = range.await;
        // Without a read index, a member that is behind may not know of users yet.
        if linearizable || may {
            self.judge("read", may, &range);
        }
        match range {
            Ok(response) => {
                let what = if linearizable { "range" } else { "serializable range" };
                self.answered(what, before, revision(response.header.as_ref()), linearizable);
                self.world.history.borrow_mut().reads.push(Read {
                    key,
                    range_end,
                    at: past,
                    response,
                });
            }
            Err(failure) => self.failed("range failed", &failure, &[]),
        }
    }

    async fn txn(&mut self, request: pb::TxnRequest) -> Result<pb::TxnResponse, Failure> {
        let (at, user) = (self.machine(), self.user);
        let txn = self.world.call(at, |access| async move {
            Kv(access).txn(user.asks(request)).await.map(tonic::Response::into_inner)
        });
        txn.await
    }

    /// Replaces a value, unless another client has changed it since the read.
    async fn swap(&mut self) {
        let (key, value, before) = (self.key(), self.value(), self.before());
        let read = pb::RangeRequest { key: key.clone(), ..Default::default() };
        let (at, user) = (self.machine(), self.user);
        let may = user.may(Access::Write, &key, b"");
        let found = self.world.call(at, |access| async move {
            Kv(access).range(user.asks(read)).await.map(tonic::Response::into_inner)
        });
        let Ok(found) = found.await else { return self.world.count("swap failed") };
        let found = found.kvs.first().and_then(|kv| kv.parse().ok());
        let mod_revision = found.map_or(0, |kv| kv.mod_revision);
        let put = pb::PutRequest { key: key.clone(), value: value.clone(), ..Default::default() };
        let request = pb::TxnRequest {
            compare: vec![pb::Compare {
                result: CompareResult::Equal as i32,
                target: CompareTarget::Mod as i32,
                key: key.clone(),
                target_union: Some(TargetUnion::ModRevision(mod_revision)),
                ..Default::default()
            }],
            success: vec![pb::RequestOp { request: Some(Op::RequestPut(put)) }],
            failure: Vec::new(),
        };
        let swapped = self.txn(request).await;
        self.judge("swap", may, &swapped);
        match swapped {
            Ok(response) if response.succeeded => {
                let revision = revision(response.header.as_ref());
                self.answered("swap", before + 1, revision, true);
                let changes = vec![(key, Some(value))];
                self.world.history.borrow_mut().writes.push(Write { revision, changes });
            }
            Ok(response) => {
                self.answered("swap overtaken", before, revision(response.header.as_ref()), true);
                self.world.history.borrow_mut().refused.insert(value);
            }
            Err(failure) => self.failed("swap failed", &failure, &[value]),
        }
    }

    /// Changes several keys in one revision.
    async fn transaction(&mut self) {
        let before = self.before();
        let first = self.random.usize(0..KEYS - 2);
        let mut changes = Vec::new();
        let mut success = Vec::new();
        for at in first..first + 3 {
            let (key, value) = (Bytes::from(format!("k{at}")), self.value());
            let put =
                pb::PutRequest { key: key.clone(), value: value.clone(), ..Default::default() };
            success.push(pb::RequestOp { request: Some(Op::RequestPut(put)) });
            changes.push((key, Some(value)));
        }
        let may = changes.iter().all(|(key, _)| self.user.may(Access::Write, key, b""));
        let changed = self.txn(pb::TxnRequest { success, ..Default::default() }).await;
        self.judge("change several keys", may, &changed);
        match changed {
            Ok(response) => {
                let revision = revision(response.header.as_ref());
                self.answered("transaction", before + 1, revision, true);
                self.world.history.borrow_mut().writes.push(Write { revision, changes });
            }
            Err(failure) => {
                let values: Vec<_> = changes.into_iter().filter_map(|(_, value)| value).collect();
                self.failed("transaction failed", &failure, &values);
            }
        }
    }

    async fn delete(&mut self) {
        let (at, key, before) = (self.machine(), self.key(), self.before());
        let request = pb::DeleteRangeRequest { key: key.clone(), ..Default::default() };
        let user = self.user;
        let may = user.may(Access::Write, &key, b"");
        let delete = self.world.call(at, |access| async move {
            Kv(access).delete_range(user.asks(request)).await.map(tonic::Response::into_inner)
        });
        let delete = delete.await;
        self.judge("delete", may, &delete);
        match delete {
            Ok(response) => {
                let (revision, deleted) = (revision(response.header.as_ref()), response.deleted);
                self.answered("delete", before + deleted, revision, true);
                if deleted > 0 {
                    let changes = vec![(key, None)];
                    self.world.history.borrow_mut().writes.push(Write { revision, changes });
                }
            }
            Err(failure) => self.failed("delete failed", &failure, &[]),
        }
    }

    async fn compact(&mut self) {
        let at = self.machine();
        let revision = (self.before() - self.random.i64(5..40)).max(1);
        let physical = self.random.bool();
        let request = pb::CompactionRequest { revision, physical };
        let user = self.user;
        let compact = self.world.call(at, |access| async move {
            Kv(access).compact(user.asks(request)).await.map(tonic::Response::into_inner)
        });
        let compact = compact.await;
        // Not judged, because only the asked member checks the permission, and a member that is
        // behind may not know of users yet (as in etcd).
        match compact {
            Ok(_) => self.world.count("compaction"),
            Err(failure) => self.failed("compaction failed", &failure, &[]),
        }
    }
}

/// Watches on one member after the other, and goes on where the last one ended. Ends once it has
/// all events up to the revision in `until`.
pub async fn watch(world: Rc<World>, mut random: fastrand::Rng, until: Rc<std::cell::Cell<i64>>) {
    let (key, range_end) = match random.u32(0..4) {
        0 => (Bytes::from("k1"), Bytes::new()),
        1 => (Bytes::from("k2"), Bytes::from("k5")),
        _ => (Bytes::from("k"), Bytes::from("l")),
    };
    let mut next = 2;
    loop {
        let count = world.machines.borrow().len();
        let at = random.usize(0..count);
        let mut watched = Watched {
            key: key.clone(),
            range_end: range_end.clone(),
            from: next,
            prev_kv: random.bool(),
            fragment: random.bool(),
            responses: Vec::new(),
        };
        let create = RequestUnion::CreateRequest(pb::WatchCreateRequest {
            key: key.clone(),
            range_end: range_end.clone(),
            start_revision: next,
            prev_kv: watched.prev_kv,
            fragment: watched.fragment,
            progress_notify: true,
            ..Default::default()
        });
        let create = pb::WatchRequest { request_union: Some(create) };
        let ask = || pb::WatchRequest {
            request_union: Some(RequestUnion::ProgressRequest(pb::WatchProgressRequest {})),
        };
        // Now and then the client asks how far it is.
        let asks = stream::unfold((), move |()| async move {
            tokio::time::sleep(Duration::from_millis(700)).await;
            Some((Ok(ask()), ()))
        });
        let requests = Box::pin(stream::iter([Ok(create)]).chain(asks));
        let user = if world.users.get() { User::Root } else { User::Anyone };
        let opened =
            world.call(at, |access| async move { Watch(access).open(user.asks(requests)) }).await;
        let Ok(mut responses) = opened else {
            tokio::time::sleep(Duration::from_millis(200)).await;
            continue;
        };
        world.count("watch opened");
        // Some watchers read slowly, and some leave for another member.
        let slow = random.u32(0..4) == 0;
        let leave = Instant::now() + Duration::from_millis(random.u64(500..8000));
        loop {
            let response = tokio::time::timeout_at(leave, responses.next()).await;
            let Ok(Some(Ok(response))) = response else { break };
            let revision = revision(response.header.as_ref());
            world.note(revision as u64);
            if response.compact_revision > 0 {
                next = response.compact_revision;
                world.count("watch found its past compacted");
                break;
            }
            if response.canceled {
                world.violate(format!("a watcher was cancelled: {}", response.cancel_reason));
                return;
            }
            let last = response.events.last().and_then(|event| event.kv.as_ref()?.parse().ok());
            if let Some(last) = last
                && !response.fragment
            {
                next = last.mod_revision + 1;
            }
            let is_progress = response.events.is_empty() && !response.created;
            if is_progress {
                world.count("progress told");
                next = next.max(revision + 1);
            }
            watched.responses.push(response);
            if next > until.get() {
                break;
            }
            if slow {
                tokio::time::sleep(Duration::from_millis(random.u64(0..400))).await;
            }
        }
        drop(responses);
        world.history.borrow_mut().watched.push(watched);
        if next > until.get() {
            return;
        }
    }
}
