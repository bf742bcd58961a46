//! Tests of the hub actor, together with its reader threads and outboxes.

use std::task::Poll;

use futures_util::{FutureExt, StreamExt};
use quorate_core::admission::{Lane, MemoryPlan};
use quorate_core::command::Command;
use quorate_core::event::Event;
use quorate_core::limits::Client;
use quorate_core::watch::{HubOptions, WINDOW_MIN};
use quorate_proto::etcdserverpb::watch_request::RequestUnion;
use quorate_proto::etcdserverpb::{
    CompactionRequest, DeleteRangeRequest, PutRequest, WatchCreateRequest,
};
use quorate_proto::mvccpb;

use super::*;
use crate::scheduler::Scheduler;
use crate::state::limiter::{Arrival, Holder};
use crate::state::proof::{NewLogins, Proof};
use crate::state::shared::tests::Bench;

/// The memory budget for watches.
const SHARE: usize = 4 << 20;

/// A hub whose store the test changes.
pub struct Rig {
    bench: Bench,
    hub: Addr<WatchHub>,
}

impl Rig {
    pub fn new(options: HubOptions) -> Self {
        let mut bench = Bench::new();
        let plan = MemoryPlan { watch: SHARE, ..MemoryPlan::default() };
        Arc::get_mut(&mut bench.shared).unwrap().scheduler = Scheduler::new(plan, true);
        let hub = Hub::new(options, bench.revision(), 1);
        Rig { hub: WatchHub::new(hub, bench.shared.clone(), Exit::new().0).start(), bench }
    }

    pub fn open(&self, stream: u64) -> Outbox {
        Outbox::open(&self.hub, &self.bench.shared, StreamId(stream))
    }

    /// Requests a watcher. The receiver completes when the stream has capacity.
    fn ask(&self, stream: u64, create: WatchCreateRequest) -> oneshot::Receiver<()> {
        let request = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
        let (room, has_capacity) = oneshot::channel();
        let (flow, stream) = (Some(Flow { user: 0, connection: stream }), StreamId(stream));
        self.hub.do_send(StreamRequest {
            stream,
            request,
            permission: Ok(()),
            permit: None,
            flow,
            room,
        });
        has_capacity
    }

    pub async fn create(&self, stream: u64, responses: &mut Outbox, create: WatchCreateRequest) {
        self.ask(stream, create).await.expect("there is room");
        assert!(events(responses).await.is_empty(), "created");
    }

    async fn watch(&self, stream: u64, create: WatchCreateRequest) -> Outbox {
        let mut responses = self.open(stream);
        self.create(stream, &mut responses, create).await;
        responses
    }

    fn pack(&self, events: Vec<Event>) -> Events {
        let shared = &self.bench.shared;
        shared.hub_backlog.pack(shared.scheduler.plan(), self.bench.revision(), events, None)
    }

    async fn apply(&mut self, command: Command) {
        let events = self.bench.apply(command).events;
        self.hub.send(self.pack(events)).await.unwrap();
    }

    /// Compacts at the current revision, and returns it.
    async fn compact(&mut self) -> i64 {
        let revision = self.bench.revision();
        self.bench.apply(Command::Compaction(CompactionRequest { revision, physical: false }));
        let compacted = Some((revision, self.bench.shared.pins.pin()));
        self.hub.send(Events { compacted, ..self.pack(Vec::new()) }).await.unwrap();
        revision
    }

    pub async fn put(&mut self, key: &str, bytes: usize) {
        let (key, value) = (key.to_owned().into(), vec![b'v'; bytes].into());
        self.apply(Command::Put(PutRequest { key, value, ..Default::default() })).await;
    }
}

pub fn prefix(key: &str) -> WatchCreateRequest {
    let (key, range_end) = (key.to_owned().into(), format!("{key}~").into());
    WatchCreateRequest { key, range_end, prev_kv: true, ..Default::default() }
}

async fn events(responses: &mut Outbox) -> Vec<mvccpb::Event> {
    let response = tokio::time::timeout(launcher::TIMEOUT, responses.next()).await;
    response.expect("an answer in time").expect("the stream is open").0.message().events
}

/// Reads responses until `count` events have arrived, and returns their keys.
async fn keys(responses: &mut Outbox, count: usize) -> Vec<String> {
    let mut keys = Vec::new();
    while keys.len() < count {
        let pairs = events(responses).await.into_iter().map(|event| event.kv.unwrap().parse());
        keys.extend(pairs.map(|pair| pair.unwrap().key.escape_ascii().to_string()));
    }
    keys
}

impl Rig {
    /// Turns authentication on, with a user `app` that may read everything.
    async fn add_reader(&mut self) {
        use quorate_proto::etcdserverpb as pb;
        for name in ["root", "app"].map(str::to_owned) {
            let options = Some(quorate_proto::authpb::UserAddOptions { no_password: true });
            let add = pb::AuthUserAddRequest { name: name.clone(), options, ..Default::default() };
            self.apply(Command::AuthUserAdd(add)).await;
            let grant = pb::AuthUserGrantRoleRequest { user: name, role: "root".to_owned() };
            self.apply(Command::AuthUserGrantRole(grant)).await;
        }
        self.apply(Command::AuthEnable(pb::AuthEnableRequest {})).await;
    }

    async fn watch_as_app(&self, stream: u64) -> Outbox {
        self.watch_with(stream, Login::new(Proof::Name("app".into()), AfterLogin::End)).await
    }

    async fn watch_with(&self, stream: u64, login: Login) -> Outbox {
        let mut responses = self.open(stream);
        let holder = Holder::new(Client { user: "app", address: None });
        let ticket =
            self.bench.shared.limiter.open_watch(holder.clone(), "k".into(), Arrival::New).unwrap();
        let request =
            WatchRequest { request_union: Some(RequestUnion::CreateRequest(prefix("k"))) };
        let (permit, room) =
            (Some(Permit::new(holder, Some(login), true, 0, None, ticket)), oneshot::channel().0);
        let stream = StreamId(stream);
        self.hub.do_send(StreamRequest {
            stream,
            request,
            permission: Ok(()),
            permit,
            flow: None,
            room,
        });
        assert!(events(&mut responses).await.is_empty(), "created");
        responses
    }
}

#[test]
fn a_name_from_before_auth_enable_holds_only_if_it_is_a_users() {
    System::new().block_on(async {
        let mut rig = Rig::new(HubOptions::default());
        rig.add_reader().await;
        let auth = &rig.bench.shared.published.load().auth;
        let holds = ["app", "host-7"].map(|name| Proof::EarlyName(name.into()).holds(auth));
        assert_eq!(holds, [true, false]);
    });
}

#[test]
fn a_watcher_without_its_right_keeps_its_history_and_is_cancelled_after_the_grace_period() {
    System::new().block_on(async {
        tokio::time::pause();
        let mut rig = Rig::new(HubOptions::default());
        rig.add_reader().await;
        let mut before = rig.watch_as_app(1).await;
        let (seen, began) = (rig.bench.revision(), tokio::time::Instant::now());
        let name = "app".to_owned();
        rig.apply(Command::AuthUserDelete(quorate_proto::etcdserverpb::AuthUserDeleteRequest {
            name,
        }))
        .await;
        // This watcher was authorized just before its user was deleted.
        let mut racing = rig.watch_as_app(2).await;
        rig.put("k1", 1).await;
        rig.put("k2", 1).await;
        let compacted = rig.compact().await;
        assert!(!rig.bench.shared.pins.try_release_below(compacted, false));

        for responses in [&mut before, &mut racing] {
            let end = responses.next().await.unwrap().0.message();
            assert!(end.canceled && end.events.is_empty(), "{end:?}");
            assert_eq!(
                end.cancel_reason,
                "rpc error: code = PermissionDenied desc = etcdserver: permission denied"
            );
            assert_eq!(end.header.unwrap().revision, seen);
            assert!(responses.next().await.is_none());
            assert_eq!(responses.take_error().unwrap().code(), tonic::Code::PermissionDenied);
        }
        assert!((GRACE..GRACE + Duration::from_secs(2)).contains(&began.elapsed()));
        rig.bench.shared.limiter.visit_watches(|client, _| panic!("{client:?} is still counted"));
    });
}

#[test]
fn a_stream_whose_password_has_changed_waits_as_long_as_its_client_needs() {
    use quorate_proto::etcdserverpb as pb;
    System::new().block_on(async {
        tokio::time::pause();
        let mut rig = Rig::new(HubOptions::default());
        rig.add_reader().await;
        let (name, hashed_password) = ("user".to_owned(), "b2xk".to_owned());
        let add = pb::AuthUserAddRequest { name: name.clone(), hashed_password, ..<_>::default() };
        rig.apply(Command::AuthUserAdd(add)).await;
        let grant = pb::AuthUserGrantRoleRequest { user: name.clone(), role: "root".to_owned() };
        rig.apply(Command::AuthUserGrantRole(grant)).await;
        let shared = rig.bench.shared.clone();
        let proof = || Proof::of_token("user".into(), &shared.published.load().auth);
        let (silent, renewing) = (Arc::<NewLogins>::default(), Arc::<NewLogins>::default());
        let mut ending = Vec::new();
        let cases = [
            (AfterLogin::End, Duration::ZERO),
            (AfterLogin::Reopen(renewing.clone()), Duration::ZERO),
            (AfterLogin::Reopen(silent.clone()), logins::REOPEN_AFTER),
            (AfterLogin::Resume(silent), GRACE),
        ];
        for (stream, (after, wait)) in (1..).zip(cases) {
            ending.push((rig.watch_with(stream, Login::new(proof(), after)).await, wait));
        }
        let mut resumed =
            rig.watch_with(0, Login::new(proof(), AfterLogin::Resume(renewing.clone()))).await;

        let (hashed_password, began) = ("bmV3".to_owned(), tokio::time::Instant::now());
        let change = pb::AuthUserChangePasswordRequest { name, hashed_password, ..<_>::default() };
        rig.apply(Command::AuthUserChangePassword(change)).await;
        rig.put("k1", 1).await;
        assert!(resumed.next().now_or_never().is_none() && renewing.is_awaited());
        renewing.show(proof());
        for (mut responses, wait) in ending {
            assert!(responses.next().await.is_none(), "{wait:?}");
            assert_eq!(responses.take_error().unwrap().code(), tonic::Code::Unavailable);
            assert!((wait..wait + Duration::from_secs(3)).contains(&began.elapsed()), "{wait:?}");
        }
        tokio::time::resume();
        assert_eq!(keys(&mut resumed, 1).await, ["k1"]);
        assert!(!renewing.is_awaited());
    });
}

#[test]
fn the_next_request_is_read_once_there_is_room_for_its_response() {
    System::new().block_on(async {
        tokio::time::pause();
        let rig = Rig::new(HubOptions { stream_capacity: 1, ..HubOptions::default() });
        let mut responses = rig.open(1);
        let mut room = rig.ask(1, prefix("k"));
        assert!(events(&mut responses).await.is_empty(), "created");
        assert!(room.try_recv().is_err(), "the connection has taken nothing yet");
        assert!(responses.next().now_or_never().is_none());
        let room = tokio::time::timeout(COLLECT_INTERVAL / 2, room).await;
        room.expect("the stream wakes the hub").expect("there is room");
        rig.ask(2, prefix("k")).await.expect_err("there is no such stream");
    });
}

#[test]
fn what_the_hub_had_no_room_for_is_read_from_history() {
    System::new().block_on(async {
        let mut rig = Rig::new(HubOptions::default());
        let mut responses = rig.watch(1, prefix("k")).await;
        let huge = vec![rig.bench.put("other").remove(0); SHARE / size_of::<Event>()];
        let first = rig.pack(huge.clone());
        assert!(rig.pack(Vec::new()).events.is_some(), "one huge revision leaves room");
        let second = rig.pack(huge);
        assert!(rig.pack(Vec::new()).events.is_none());
        rig.put("k1", 1).await;
        rig.put("k2", 1).await;
        rig.bench.shared.hub_backlog.taken(&first);
        rig.bench.shared.hub_backlog.taken(&second);
        rig.put("k3", 1).await;
        assert_eq!(keys(&mut responses, 3).await, ["k1", "k2", "k3"], "in order, each once");
        rig.put("k4", 1).await;
        assert_eq!(keys(&mut responses, 1).await, ["k4"]);
        assert_eq!(rig.bench.shared.hub_backlog.bytes(), 0);
    });
}

#[test]
fn a_late_message_does_not_set_the_hub_back() {
    System::new().block_on(async {
        let mut rig = Rig::new(HubOptions::default());
        rig.bench.put("k1");
        let revision = rig.bench.revision();
        rig.bench.put("k2");
        let _first = rig.watch(1, prefix("k")).await;
        rig.hub.do_send(Events { revision, events: None, compacted: None, bytes: 0 });
        let mut second = rig.watch(2, prefix("k")).await;
        rig.put("k3", 1).await;
        assert_eq!(keys(&mut second, 1).await, ["k3"]);
    });
}

#[test]
fn the_first_stream_begins_at_the_published_revision() {
    System::new().block_on(async {
        let mut rig = Rig::new(HubOptions::default());
        let shared = rig.bench.shared.clone();
        rig.bench.put("k1");
        // A stream opens after the applier has published, but before it checks for streams.
        let events = rig.bench.put("k2");
        let late = rig.pack(events);
        let mut responses = rig.watch(1, prefix("k")).await;
        rig.hub.do_send(late);
        rig.put("k3", 1).await;
        assert_eq!(keys(&mut responses, 1).await, ["k3"]);

        rig.hub.send(Close(StreamId(1))).await.unwrap();
        rig.bench.put("k4");
        let start_revision = rig.bench.revision() - 1;
        let mut responses =
            rig.watch(2, WatchCreateRequest { start_revision, ..prefix("k") }).await;
        assert_eq!(keys(&mut responses, 2).await, ["k3", "k4"]);
        assert_eq!(shared.hub_backlog.bytes(), 0);
    });
}

#[test]
fn a_previous_value_from_the_engine_keeps_its_place_in_the_stream() {
    System::new().block_on(async {
        let mut rig = Rig::new(HubOptions::default());
        // The second value is too large for eager encoding.
        let lengths = [("k1", 100), ("k2", 500_000)];
        for (key, length) in lengths {
            rig.put(key, length).await;
        }
        rig.bench.commit();
        let mut responses = rig.watch(1, prefix("k")).await;
        for key in ["k1", "k2", "k2"] {
            rig.put(key, 7).await;
        }
        for length in [100, 500_000, 7] {
            let [event] = events(&mut responses).await.try_into().unwrap();
            assert_eq!(event.prev_kv.unwrap().parse().unwrap().value.len(), length);
        }
    });
}

#[test]
fn a_compaction_leaves_the_previous_value_of_a_queued_event() {
    System::new().block_on(async {
        let mut rig = Rig::new(HubOptions::default());
        for key in 0..=Cost::SMALL.keys {
            rig.put(&format!("k{key}"), 1).await;
        }
        let mut synced = rig.watch(1, prefix("k")).await;
        let _stalled = rig.watch(2, prefix("k")).await;
        // The delete has too many events for eager encoding, so they are encoded only when the
        // stream is polled.
        let all = DeleteRangeRequest { key: "k".into(), range_end: "l".into(), prev_kv: false };
        rig.apply(Command::DeleteRange(all)).await;
        let (revision, pins) = (rig.bench.revision(), rig.bench.shared.pins.clone());
        rig.compact().await;
        let since = tokio::time::Instant::now();
        assert!(pins.release_below(revision, since).now_or_never().is_none());
        assert!(events(&mut synced).await[0].prev_kv.is_some());
        drop(synced);

        let mut late =
            rig.watch(3, WatchCreateRequest { start_revision: revision, ..prefix("k") }).await;
        assert!(events(&mut late).await[0].prev_kv.is_none(), "as in etcd");
        tokio::time::pause();
        let released =
            tokio::time::timeout(Duration::from_secs(12), pins.release_below(revision, since));
        released.await.expect("the stalled stream loses its pin");
    });
}

#[test]
fn a_compaction_waits_for_a_watcher_that_the_server_has_set_back() {
    const KEYS: usize = 1500;
    System::new().block_on(async {
        let mut rig = Rig::new(HubOptions::default());
        let shared = rig.bench.shared.clone();
        for n in 0..KEYS {
            rig.put(&format!("k{n:0100}"), 1).await;
        }
        let mut responses = rig.watch(1, prefix("k")).await;
        // Exhaust the memory, so that the delete's events can be neither sent directly nor scanned.
        let pools = [&shared.scheduler.watch, &shared.scheduler.oversize_scans];
        let taken = pools.map(|pool| pool.force(NO_FLOW, SHARE));
        let all = DeleteRangeRequest { key: "k".into(), range_end: "l".into(), prev_kv: false };
        rig.apply(Command::DeleteRange(all)).await;
        rig.put("k", 1).await;
        let at = rig.compact().await;
        let since = tokio::time::Instant::now();
        let released =
            || tokio::time::timeout(Duration::from_secs(60), shared.pins.release_below(at, since));
        tokio::time::pause();
        released().await.expect_err("a wait for the server is no idle time");
        tokio::time::resume();

        let mut late =
            rig.watch(2, WatchCreateRequest { start_revision: at - 1, ..prefix("k") }).await;
        assert_eq!(late.next().await.unwrap().0.message().compact_revision, at);
        drop(taken);
        let deleted = events(&mut responses).await;
        assert_eq!(deleted.iter().filter(|event| event.prev_kv.is_some()).count(), KEYS);
        assert_eq!(keys(&mut responses, 1).await, ["k"]);
        released().await.expect("it has caught up");
    });
}

#[test]
fn a_watcher_whose_client_does_not_read_loses_its_history() {
    System::new().block_on(async {
        let mut rig = Rig::new(HubOptions { stream_capacity: 2, ..HubOptions::default() });
        let mut responses = rig.watch(1, prefix("k")).await;
        for key in ["k1", "k2", "k3", "k4"] {
            rig.put(key, 1).await;
        }
        let at = rig.compact().await;
        tokio::time::pause();
        let released = rig.bench.shared.pins.release_below(at, tokio::time::Instant::now());
        tokio::time::timeout(Duration::from_secs(12), released).await.expect("it is idle");
        assert_eq!(keys(&mut responses, 1).await, ["k1"]);
        let cancel = responses.next().await.unwrap().0.message();
        assert_eq!((cancel.canceled, cancel.compact_revision), (true, at));
    });
}

#[test]
fn shared_work_does_not_queue_behind_the_reads_of_a_client() {
    const READS: usize = 5000;
    System::new().block_on(async {
        let mut rig = Rig::new(HubOptions::default());
        rig.put("k", WINDOW_MIN).await;
        let (scheduler, flow) = (&rig.bench.shared.scheduler, Flow { user: 0, connection: 1 });
        let slow_read = || std::thread::sleep(Duration::from_millis(50));
        let mut reads: Vec<_> =
            (0..READS).map(|_| scheduler.read(Lane::Small, flow, slow_read)).collect();
        let mut late = rig.watch(1, WatchCreateRequest { start_revision: 1, ..prefix("k") }).await;
        assert_eq!(keys(&mut late, 1).await, ["k"]);
        assert!(reads.swap_remove(READS / 2).now_or_never().is_none());
    });
}

#[test]
fn stalled_streams_stay_within_the_share_and_lose_nothing() {
    const STREAMS: u64 = 12;
    const PUTS: usize = 60;
    System::new().block_on(async {
        let mut rig = Rig::new(HubOptions::default());
        let pool = rig.bench.shared.scheduler.watch.clone();
        let names = |stream| (0..PUTS).map(move |n| format!("k{stream}/{n}"));
        let mut reader = rig.watch(0, prefix("k")).await;
        let mut stalled = Vec::new();
        for stream in 1..=STREAMS {
            stalled.push(rig.watch(stream, prefix(&format!("k{stream}/"))).await);
            for key in names(stream) {
                rig.put(&key, 20_000).await;
                let live = keys(&mut reader, 1).now_or_never();
                assert_eq!(live, Some(vec![key]), "the stream that reads stays synced");
                assert!(pool.used() < pool.capacity(), "{} bytes", pool.used());
            }
        }
        for (stream, responses) in (1..).zip(&mut stalled) {
            assert_eq!(keys(responses, PUTS).await, names(stream).collect::<Vec<_>>());
        }
    });
}

#[test]
fn stalled_streams_that_overdraw_the_pool_count_as_blocking_it() {
    System::new().block_on(async {
        let mut rig = Rig::new(HubOptions::default());
        let pool = rig.bench.shared.scheduler.watch.clone();
        let mut stalled = Vec::new();
        for stream in (1..).take_while(|_| pool.used() <= pool.capacity()) {
            assert!(!pool.is_blocked_by(1));
            let key = format!("k{stream}/");
            stalled.push(rig.watch(stream, prefix(&key)).await);
            rig.put(&key, 30_000).await;
        }
        rig.hub.send(Delivered).await.unwrap();
        assert!(pool.is_blocked_by(1));
        for (stream, _responses) in (1..).zip(stalled) {
            rig.hub.send(Close(StreamId(stream))).await.unwrap();
        }
        assert!(!pool.has_waiters());
    });
}

#[test]
fn a_revision_above_the_share_runs_alone_and_delays_no_other_watcher() {
    const KEYS: usize = 6000;
    System::new().block_on(async {
        let mut rig = Rig::new(HubOptions::default());
        let scheduler = rig.bench.shared.scheduler.clone();
        for n in 0..KEYS {
            rig.put(&format!("k{n:0100}"), 1000).await;
        }
        rig.bench.commit();
        let mut first = rig.watch(1, prefix("k")).await;
        let mut second = rig.watch(2, prefix("k")).await;
        let mut other = rig.watch(3, prefix("other")).await;
        let all = DeleteRangeRequest { key: "k".into(), range_end: "l".into(), prev_kv: false };
        rig.apply(Command::DeleteRange(all)).await;
        assert_eq!(events(&mut first).await.len(), KEYS);
        assert!(scheduler.oversize_responses.used() > SHARE);
        std::future::poll_fn(|cx| {
            assert!(second.poll_next_unpin(cx).is_pending(), "the first has not sent its own");
            if scheduler.oversize_responses.has_waiters() { Poll::Ready(()) } else { Poll::Pending }
        })
        .await;

        rig.put("other", 1).await;
        assert_eq!(keys(&mut other, 1).now_or_never().expect("it is synced"), ["other"]);
        let start_revision = rig.bench.revision();
        let mut late = rig.watch(4, WatchCreateRequest { start_revision, ..prefix("other") }).await;
        assert_eq!(keys(&mut late, 1).await, ["other"]);

        assert!(first.next().now_or_never().is_none());
        let deleted = events(&mut second).await;
        assert_eq!(deleted.iter().filter(|event| event.prev_kv.is_some()).count(), KEYS);
        drop(second);
        assert_eq!(scheduler.oversize_responses.used() + scheduler.oversize_scans.used(), 0);
    });
}
