use std::path::Path;
use std::pin::Pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Wake, Waker};

use engine_api::{Engine, Table};
use futures_util::StreamExt as _;
use quorate_core::cluster::membership::Version;
use quorate_core::command::{Command, LoggedCommand};
use quorate_core::meta::CONSISTENT_INDEX;
use quorate_core::mvcc::ValueReader;
use quorate_core::raft::MSG_APP_RESP;
use quorate_core::types::{LeaseId, MemberId};
use quorate_core::watch::StreamId;
use quorate_proto::etcdserverpb as pb;
use quorate_proto::etcdserverpb::watch_request::RequestUnion;
use quorate_proto::etcdserverpb::{WatchCreateRequest, WatchRequest, WatchResponse};
use quorate_proto::membershippb::ClusterVersionSetRequest;
use quorate_storage::disk::OsDisk;
use quorate_storage::test_support::{installer, open_redb};
use quorate_storage::wal;
use tokio::sync::oneshot;
use tokio::time::Instant;

use super::*;
use crate::actors::lease::{GetTimeToLive, ListLeases};
use crate::actors::test_support::{
    LEADER, LOCAL, Rig, TIMEOUT, checkpoint, compact, db_path, grant, hang, put, transfer,
};
use crate::actors::watch::{Outbox, StreamRequest};
use crate::state::shared::PublishedState;

/// Starts two members with a common raft log prefix. The first one is further ahead.
async fn apart(dirs: [&Path; 2], persistent: bool) -> (Rig, Rig) {
    let mut rigs = dirs.map(|dir| Rig::start(dir, persistent));
    for rig in &mut rigs {
        rig.found();
        rig.requests(vec![grant(5), put("k0", "0"), put("other", "0")]);
        rig.applied().await;
    }
    let [mut ahead, behind] = rigs;
    let puts = (1..300).map(|n| put(&format!("k{}", n % 7), &n.to_string()));
    ahead.requests(puts.collect());
    ahead.requests(vec![grant(6), compact(100), put("k9", "last")]);
    let role = pb::AuthRoleAddRequest { name: "role".into() };
    ahead.requests(vec![Command::AuthRoleAdd(role)]);
    ahead.applied().await;
    (ahead, behind)
}

async fn watch(rig: &Rig, start: i64) -> Outbox {
    let stream = StreamId(start as u64 + 1);
    let responses = Outbox::open(&rig.watch, &rig.shared, stream);
    let create = WatchCreateRequest {
        key: "k".into(),
        range_end: "l".into(),
        start_revision: start,
        ..Default::default()
    };
    let request = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
    let (room, has_capacity) = oneshot::channel();
    rig.watch.do_send(StreamRequest {
        stream,
        request,
        permission: Ok(()),
        permit: None,
        flow: None,
        room,
    });
    has_capacity.await.expect("there is room");
    responses
}

async fn next(responses: &mut Outbox) -> WatchResponse {
    let response = tokio::time::timeout(TIMEOUT, responses.next()).await;
    response.expect("a response in time").expect("the stream is open").0.message()
}

fn hashes(rig: &Rig) -> (u32, i64, i64) {
    let (hash, revision, _) = rig.shared.hash_kv(0).expect("a hash");
    (hash.hash, hash.compact_revision, revision)
}

fn takes_over_a_snapshot(persistent: bool) {
    actix::System::new().block_on(async {
        let dirs = [tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap()];
        let (mut ahead, mut behind) = apart([dirs[0].path(), dirs[1].path()], persistent).await;
        let old = behind.shared.published.load_full();
        let mut responses = watch(&behind, 0).await;
        assert!(next(&mut responses).await.created);

        let received = transfer(&ahead, &behind.snapshots, dirs[0].path()).await;
        let index = received.metadata.as_ref().unwrap().index;
        assert_eq!(index, ahead.last().0);
        behind.send_snapshot(received);
        // More entries arrive before the snapshot is installed.
        for rig in [&mut ahead, &mut behind] {
            rig.requests(vec![put("k1", "after")]);
        }
        ahead.applied().await;
        behind.applied().await;
        assert_eq!(hashes(&behind), hashes(&ahead));

        // A reader that holds the old state can still use it.
        let found = old.store.find(b"k0", old.store.revision()).expect("the key was there");
        let value = old.store.value(&ValueReader::new(&*old.engine), found.modified).unwrap();
        assert_eq!(&value.parse().unwrap().value[..], b"0");
        let now = behind.shared.published.load_full();
        assert!(!Arc::ptr_eq(&now.engine, &old.engine));
        assert_eq!(now.members.conf_state().voters, [LOCAL, LEADER]);
        assert_eq!(now.members.local, MemberId(LOCAL));
        assert_eq!(now.auth.role_names(), ["role"]);
        assert_eq!(now.auth, ahead.shared.published.load().auth);
        assert_eq!(now.leases.get(LeaseId(6)).map(|lease| lease.ttl), Some(100));
        let mut leases = behind.leases.send(ListLeases).await.unwrap();
        leases.sort();
        assert_eq!(leases, [LeaseId(5), LeaseId(6)]);

        // The watcher was at a revision that is compacted now.
        let lost = next(&mut responses).await;
        assert!(lost.canceled, "{lost:?}");
        assert_eq!(lost.compact_revision, 100);

        // This member acknowledges the snapshot and the entry after it.
        let acknowledged = async {
            while let Some(message) = behind.sent.recv().await {
                if (message.r#type, message.index) == (MSG_APP_RESP, index + 1) {
                    return;
                }
            }
        };
        tokio::time::timeout(TIMEOUT, acknowledged).await.expect("an acknowledgement");

        // After the install, recovery reads the WAL from the snapshot onwards.
        let disk = OsDisk;
        let wal = dirs[1].path().join("wal");
        let mut valid = Vec::new();
        let log = wal::read(&disk, &wal, |found| {
            valid = found.to_vec();
            found.last().cloned().unwrap_or_default()
        });
        let log = log.unwrap();
        assert_eq!((log.start.index(), log.last_index), (index, index + 1));
        let loaded = behind.snapshots.load_newest(&valid).unwrap().snapshot.unwrap();
        assert_eq!(loaded.metadata.unwrap().index, index);
        behind.stop().await;
        // Only an in-memory engine needs the received database after a restart.
        assert_eq!(db_path(dirs[1].path(), index).exists(), !persistent);
    });
}

#[test]
fn a_snapshot_takes_the_place_of_all_state_on_disk() {
    takes_over_a_snapshot(true);
}

#[test]
fn a_snapshot_takes_the_place_of_all_state_in_memory() {
    takes_over_a_snapshot(false);
}

#[test]
fn a_watcher_that_is_not_compacted_sees_each_missed_event_once() {
    actix::System::new().block_on(async {
        let dirs = [tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap()];
        let mut ahead = Rig::start(dirs[0].path(), false);
        let mut behind = Rig::start(dirs[1].path(), false);
        for rig in [&mut ahead, &mut behind] {
            rig.found();
            rig.requests((0..20).map(|n| put("k", &n.to_string())).collect());
            rig.applied().await;
        }
        let mut responses = watch(&behind, 0).await;
        assert!(next(&mut responses).await.created);
        ahead.requests((20..500).map(|n| put("k", &n.to_string())).collect());
        ahead.applied().await;
        let received = transfer(&ahead, &behind.snapshots, dirs[0].path()).await;
        behind.send_snapshot(received);
        behind.requests((500..520).map(|n| put("k", &n.to_string())).collect());
        let mut seen = Vec::new();
        while seen.len() < 500 {
            for event in next(&mut responses).await.events {
                let pair = event.kv.expect("a pair").parse().expect("a pair");
                seen.push(String::from_utf8_lossy(&pair.value).into_owned());
            }
        }
        let expected: Vec<_> = (20..520).map(|n: i32| n.to_string()).collect();
        assert_eq!(seen, expected);
    });
}

#[test]
fn an_engine_that_was_installed_goes_on_after_a_restart() {
    let dirs = [tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap()];
    let last = actix::System::new().block_on(async {
        let (ahead, mut behind) = apart([dirs[0].path(), dirs[1].path()], true).await;
        let received = transfer(&ahead, &behind.snapshots, dirs[0].path()).await;
        behind.send_snapshot(received);
        behind.requests(vec![put("k1", "after")]);
        behind.applied().await;
        let last = behind.last();
        // Defragmentation must work although the new engine's directory was renamed.
        behind.shared.published.load_full().engine.reclaim().unwrap();
        behind.stop().await;
        last
    });
    let engine = installer(Arc::new(OsDisk), dirs[1].path(), true);
    engine.clean().unwrap();
    let dir = dirs[1].path().join("engine-redb");
    let engine = open_redb()(&dir).unwrap();
    let view = engine.view().unwrap();
    let index = view.get(Table::Meta, CONSISTENT_INDEX).unwrap().unwrap();
    assert_eq!(index[..], last.0.to_be_bytes());
}

/// The second snapshot arrives while the first waits for the WAL, or for an engine commit.
async fn takes_over_two_snapshots_in_a_row(log_hangs: bool) {
    let dirs = [tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap()];
    let [mut ahead, mut behind] = dirs.each_ref().map(|dir| Rig::start(dir.path(), true));
    for rig in [&mut ahead, &mut behind] {
        rig.found();
        rig.applied().await;
    }
    let resume = if log_hangs { hang(&behind.wal) } else { hang(&behind.committer) };
    // The engine cannot be replaced while this batch is in flight.
    behind.applier.do_send(Flush(oneshot::channel().0));
    for value in ["1", "2"] {
        ahead.requests((0..50).map(|n| put(&n.to_string(), value)).collect());
        ahead.applied().await;
        let snapshot = transfer(&ahead, &behind.snapshots, dirs[0].path()).await;
        let index = ahead.last().0;
        behind.send_snapshot(snapshot);
        let logged = |sent: Vec<raftpb::Message>| {
            sent.iter().any(|sent| (sent.r#type, sent.index) == (MSG_APP_RESP, index))
        };
        while !logged(behind.acted().await) && !log_hangs {}
    }
    drop(resume);
    for rig in [&mut ahead, &mut behind] {
        rig.requests(vec![put("k", "after")]);
        rig.applied().await;
    }
    assert_eq!(hashes(&behind), hashes(&ahead));
    behind.stop().await;
}

#[test]
fn two_snapshots_in_a_row_are_taken_over() {
    actix::System::new().block_on(async {
        takes_over_two_snapshots_in_a_row(true).await;
        takes_over_two_snapshots_in_a_row(false).await;
    });
}

/// The reply may wake a caller on another thread, which may read immediately.
#[test]
fn an_answer_comes_when_its_write_can_be_read() {
    struct Look(Arc<Shared>, AtomicU64);
    impl Wake for Look {
        fn wake(self: Arc<Self>) {
            self.1.store(self.0.published.load().applied.0, Ordering::Release);
        }
    }
    actix::System::new().block_on(async {
        let dir = tempfile::tempdir().unwrap();
        let mut rig = Rig::start(dir.path(), false);
        rig.found();
        rig.applied().await;
        let index = rig.last().0 + 1;
        let data = LoggedCommand::new(100, put("k", "v")).encode();
        let entries = vec![raftpb::Entry { r#type: 0, term: 1, index, data }];
        let (reply, mut answered) = oneshot::channel();
        let look = Arc::new(Look(rig.shared.clone(), AtomicU64::new(0)));
        let waker = Waker::from(look.clone());
        let mut context = std::task::Context::from_waker(&waker);
        assert!(Pin::new(&mut answered).poll(&mut context).is_pending());
        let waiters = vec![(100, reply.into(), None)];
        rig.applier.do_send(Apply { snapshot: None, entries, waiters, wants_ack: true });
        let started = Instant::now();
        while look.1.load(Ordering::Acquire) == 0 {
            assert!(started.elapsed() < TIMEOUT, "no answer");
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        assert_eq!(look.1.load(Ordering::Acquire), index, "published when it was answered");
    });
}

/// One `Apply` may hold both the old leader's last entries and the new leader's first.
#[test]
fn a_new_leader_lets_leases_run_as_the_entries_before_have_left_them() {
    actix::System::new().block_on(async {
        let dir = tempfile::tempdir().unwrap();
        let mut rig = Rig::start(dir.path(), false);
        rig.found();
        rig.requests(vec![grant(5), checkpoint(5, 10)]);
        rig.applied().await;
        rig.shared.set_leader(MemberId(LOCAL));
        let (term, index) = (1, rig.last().0 + 1);
        // A keep-alive has cleared the lease's checkpoint.
        let data = LoggedCommand::new(100, checkpoint(5, 0)).encode();
        let entries = vec![
            raftpb::Entry { r#type: 0, term, index, data },
            raftpb::Entry { term, index: index + 1, ..Default::default() },
        ];
        rig.applier.do_send(Apply { snapshot: None, entries, waiters: vec![], wants_ack: true });
        // Use a no-op message as a barrier after the `Apply`. A flush would hang, because the WAL
        // lacks these entries.
        rig.applier.send(super::SetDiverged(None)).await.unwrap();
        assert_eq!(rig.shared.published.load().applied, Index(index + 1));
        let left = rig.leases.send(GetTimeToLive(LeaseId(5))).await.unwrap();
        assert!(left.is_ok_and(|left| left > 50), "of 100 s are left: {left:?}");
    });
}

#[test]
fn a_snapshot_does_not_wait_for_space_that_is_given_back() {
    needs::require!(Slow);
    actix::System::new().block_on(async {
        let dirs = [tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap()];
        let mut rigs = dirs.each_ref().map(|dir| Rig::start(dir.path(), true));
        let large = "v".repeat(1 << 20);
        for rig in &mut rigs {
            rig.found();
            rig.requests((0..20).map(|n| put(&n.to_string(), &large)).collect());
            rig.applied().await;
        }
        let [mut ahead, mut behind] = rigs;
        ahead.requests((0..100).map(|n| put("k", &n.to_string())).collect());
        ahead.applied().await;
        let (reply, flushed) = oneshot::channel();
        behind.applier.do_send(Flush(reply));
        flushed.await.unwrap();

        // An undisturbed reclaim takes about 20 seconds.
        let shared = behind.shared.clone();
        let reclaim = std::thread::spawn(move || {
            let _alone = shared.reclaiming.lock();
            shared.published.load_full().engine.reclaim()
        });
        let started = Instant::now();
        while !dirs[1].path().join("engine-redb/data.redb.new").exists() {
            assert!(started.elapsed() < TIMEOUT, "no copy is made");
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        let received = transfer(&ahead, &behind.snapshots, dirs[0].path()).await;
        behind.send_snapshot(received);
        behind.applied().await;
        let result = reclaim.join().unwrap();
        assert!(matches!(result, Err(engine_api::EngineError::Cancelled)), "{result:?}");
        assert_eq!(hashes(&behind), hashes(&ahead));
        behind.requests(vec![put("k", "after")]);
        behind.applied().await;
        behind.stop().await;
    });
}

#[test]
fn a_gauge_shows_every_alarm_whoever_it_is_of() {
    use pb::alarm_request::AlarmAction::{self, Activate, Deactivate};
    const STRANGER: u64 = 0xa1a;
    let request = |action: AlarmAction, member_id| {
        let (action, alarm) = (action as i32, pb::AlarmType::Corrupt as i32);
        Command::Alarm(pb::AlarmRequest { action, member_id, alarm })
    };
    let gauge = |member: &str| {
        let series = format!(
            "etcd_debugging_server_alarms{{alarm_type=\"CORRUPT\",server_id=\"{member}\"}} "
        );
        let page = Metrics::global().render();
        page.lines().find_map(|line| line.strip_prefix(&series).map(str::to_string))
    };
    let applier_metrics = |value: &str| {
        for member in ["0", "1", "a1a"] {
            assert_eq!(gauge(member).as_deref(), Some(value), "of member {member}");
        }
    };
    actix::System::new().block_on(async {
        let dir = tempfile::tempdir().unwrap();
        let mut rig = Rig::start(dir.path(), false);
        rig.found();
        for (action, value) in [(Activate, "1"), (Deactivate, "0")] {
            let members = [0, LOCAL, STRANGER];
            rig.requests(members.map(|id| request(action, id)).into());
            rig.applied().await;
            // The flush is a barrier: the applier replies only after it has finished the `Apply`.
            let (reply, flushed) = oneshot::channel();
            rig.applier.do_send(Flush(reply));
            flushed.await.unwrap();
            applier_metrics(value);
        }
    });
}

/// A server of the older release can start only from a snapshot taken after the version was
/// lowered.
#[test]
fn a_lower_cluster_version_waits_for_its_snapshot() {
    actix::System::new().block_on(async {
        let dir = tempfile::tempdir().unwrap();
        let mut rig = Rig::start(dir.path(), true);
        rig.found();
        rig.applied().await;
        let version = |text| Version::parse(text);
        assert_eq!(rig.shared.storage_version(), version("3.7.0"));

        let busy = hang(&rig.committer);
        let set = ClusterVersionSetRequest { ver: "3.6.0".into() };
        rig.requests(vec![put("k", "1"), Command::ClusterVersionSet(set)]);
        rig.applied().await;
        let now = rig.shared.published.load_full();
        assert_eq!(now.members.cluster_version, version("3.6.0"));
        assert_eq!(rig.shared.storage_version(), version("3.7.0"));

        drop(busy);
        let started = Instant::now();
        while rig.shared.storage_version() != version("3.6.0") {
            assert!(started.elapsed() < TIMEOUT, "there is no snapshot");
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        let file = format!("{:016x}-{:016x}.snap", 1, rig.last().0);
        assert!(dir.path().join("snap").join(&file).is_file(), "{file}");
    });
}

/// If the partial writes reached the engine, a restart would apply them a second time.
#[test]
fn an_entry_that_fails_halfway_leaves_nothing_in_the_engine() {
    actix::System::new().block_on(async {
        let dir = tempfile::tempdir().unwrap();
        let mut rig = Rig::start(dir.path(), false);
        rig.found();
        rig.requests(vec![put("k", "1")]);
        rig.applied().await;
        let (reply, flushed) = oneshot::channel();
        rig.applier.do_send(Flush(reply));
        flushed.await.unwrap();
        // Swap in an engine that lacks the value of `k`, so that reading `prev_kv` fails.
        let engine: Arc<dyn Engine> = Arc::new(engine_memory::Memory::new());
        let now = PublishedState::clone(&rig.shared.published.load_full());
        rig.shared.published.store(Arc::new(PublishedState {
            engine: engine.clone(),
            value_cache: Arc::default(),
            ..now
        }));

        let put = |key: &'static str| {
            let put = pb::PutRequest { key: key.into(), prev_kv: true, ..Default::default() };
            pb::RequestOp { request: Some(pb::request_op::Request::RequestPut(put)) }
        };
        let txn = pb::TxnRequest { success: vec![put("a"), put("k")], ..Default::default() };
        let index = rig.last().0 + 1;
        let data = LoggedCommand::new(100, Command::Txn(txn)).encode();
        let entries = vec![raftpb::Entry { r#type: 0, term: 1, index, data }];
        // `prev_kv` is read only if a local caller waits.
        let (reply, answered) = oneshot::channel();
        let waiters = vec![(100, reply.into(), None)];
        rig.applier.do_send(Apply { snapshot: None, entries, waiters, wants_ack: true });
        let (reply, flushed) = oneshot::channel();
        rig.applier.do_send(Flush(reply));
        assert!(answered.await.is_err() && flushed.await.is_err());
        assert!(rig.exits.recv().await.is_some(), "the member stops");
        assert_eq!(engine.view().unwrap().last(Table::Key).unwrap(), None);
    });
}

/// The key index drops revisions faster than an engine deletes them. Without a bound, one batch
/// would hold all deletes of a large compaction, and writes would stall behind it.
#[test]
fn a_compaction_does_not_run_ahead_of_the_engine() {
    async fn next_slice(rig: &Rig, at: i64, first: bool) -> Slice {
        let slice = CompactSlice { at, first, limit: 500, time: Duration::MAX };
        rig.applier.send(slice).await.expect("the applier runs")
    }
    actix::System::new().block_on(async {
        let dir = tempfile::tempdir().unwrap();
        let mut rig = Rig::start(dir.path(), false);
        rig.found();
        for _ in 0..10 {
            rig.requests((0..500).map(|n| put("k", &n.to_string())).collect());
            rig.applied().await;
        }
        let (reply, flushed) = oneshot::channel();
        rig.applier.do_send(Flush(reply));
        flushed.await.unwrap();
        let busy = hang(&rig.committer);
        // This batch stays in flight.
        rig.applier.do_send(Flush(oneshot::channel().0));
        let at = rig.shared.published.load().store.revision();
        let mut dropped = 0;
        for n in 0..100 {
            let slice = next_slice(&rig, at, n == 0).await;
            dropped += slice.dropped;
            assert!(!slice.done && dropped < 2000, "{dropped} deletes wait for the engine");
        }
        assert_eq!(next_slice(&rig, at, false).await.dropped, 0);
        // Each write allows one more delete in the batch, so that writes cannot outrun the
        // compaction.
        rig.requests((0..600).map(|n| put("other", &n.to_string())).collect());
        rig.applied().await;
        for _ in 0..10 {
            dropped += next_slice(&rig, at, false).await.dropped;
        }
        assert!((700..2000).contains(&dropped), "{dropped} deletes for 600 writes");
        drop(busy);
        let started = Instant::now();
        loop {
            let slice = next_slice(&rig, at, false).await;
            dropped += slice.dropped;
            if slice.done {
                break;
            }
            assert!(started.elapsed() < TIMEOUT, "{dropped} are dropped");
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        assert_eq!(dropped, 4999);
    });
}

/// Batches must stay small, because writes may have to wait for an entire engine commit.
#[test]
fn batches_stay_short_while_the_engine_is_busy() {
    actix::System::new().block_on(async {
        let dir = tempfile::tempdir().unwrap();
        let mut rig = Rig::start(dir.path(), false);
        rig.found();
        rig.applied().await;
        let (reply, flushed) = oneshot::channel();
        rig.applier.do_send(Flush(reply));
        flushed.await.unwrap();
        let mut busy = hang(&rig.committer);
        let large = "v".repeat(1 << 20);
        for n in 0..20 {
            rig.requests(vec![put(&n.to_string(), &large)]);
            rig.applied().await;
        }
        let uncommitted = || rig.shared.published.load().store.uncommitted();
        // The last few writes are not in a batch yet.
        while uncommitted() > 4 {
            let before = uncommitted();
            // Lets the committer take a single batch.
            let next = hang(&rig.committer);
            drop(std::mem::replace(&mut busy, next));
            let started = Instant::now();
            while uncommitted() == before {
                assert!(started.elapsed() < TIMEOUT, "no batch is committed");
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
            let committed = before - uncommitted();
            assert!(committed <= 4, "{committed} values of a MiB are in a batch");
        }
    });
}

#[test]
fn entries_pause_while_the_engine_is_far_behind_and_go_on_without_it() {
    const COMMIT: Duration = Duration::from_secs(400);
    actix::System::new().block_on(async {
        let dir = tempfile::tempdir().unwrap();
        let mut rig = Rig::start(dir.path(), false);
        rig.found();
        rig.applied().await;
        let (applier, large) = (rig.applier.clone(), "v".repeat(4 << 20));
        let flush = async || {
            let (reply, flushed) = oneshot::channel();
            applier.do_send(Flush(reply));
            flushed.await.unwrap();
        };
        flush().await;
        tokio::time::pause();
        // From this batch the applier learns how slow the engine is.
        let busy = hang(&rig.committer);
        rig.requests(vec![put("first", &large)]);
        rig.applied().await;
        tokio::time::advance(COMMIT).await;
        drop(busy);
        flush().await;

        let busy = hang(&rig.committer);
        for n in 0..4 {
            rig.requests(vec![put(&n.to_string(), &large)]);
            rig.applied().await;
        }
        // The overlay held just over 16 MiB, so the first pause is short.
        rig.requests(vec![put("fifth", &large)]);
        rig.applied().await;
        // The overlay now holds 20 MiB, so the pause is `COMMIT / 4`.
        let before = rig.last();
        rig.requests(vec![put("sixth", &large)]);
        tokio::time::sleep(COMMIT / 5).await;
        assert_eq!(rig.shared.published.load().applied, before);
        tokio::time::sleep(COMMIT / 10).await;
        assert_eq!(rig.shared.published.load().applied, rig.last());
        // The pause ends early if the engine catches up.
        rig.requests(vec![put("seventh", &large)]);
        tokio::time::sleep(COMMIT / 100).await;
        assert!(rig.shared.published.load().applied < rig.last());
        let resumed = tokio::time::Instant::now();
        drop(busy);
        rig.applied().await;
        assert!(resumed.elapsed() < COMMIT / 100);
        tokio::time::resume();
    });
}

#[test]
fn a_missing_database_stops_the_member() {
    actix::System::new().block_on(async {
        let dirs = [tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap()];
        let (ahead, mut behind) = apart([dirs[0].path(), dirs[1].path()], true).await;
        let received = transfer(&ahead, &behind.snapshots, dirs[0].path()).await;
        let index = received.metadata.as_ref().unwrap().index;
        std::fs::remove_file(db_path(dirs[1].path(), index)).unwrap();
        let before = behind.shared.published.load().applied;
        behind.send_snapshot(received);
        let reason = tokio::time::timeout(TIMEOUT, behind.exits.recv()).await.unwrap();
        let text = format!("{reason:?}");
        assert!(text.contains("is missing") && text.contains(".snap.db"), "{text}");
        assert_eq!(behind.shared.published.load().applied, before);
    });
}

#[test]
fn a_write_beyond_the_quota_succeeds_once_the_alarm_is_in_force() {
    /// Acts as the leader, and commits the next proposal that the member forwards.
    async fn commit_next(rig: &mut Rig) {
        loop {
            let sent = tokio::time::timeout(TIMEOUT, rig.sent.recv()).await.expect("a proposal");
            if let Some(entry) = sent.expect("a network").entries.pop() {
                rig.append(vec![raftpb::Entry { term: 1, index: rig.last().0 + 1, ..entry }]);
                return rig.applied().await;
            }
        }
    }
    actix::System::new().block_on(async {
        let dir = tempfile::tempdir().unwrap();
        let mut rig = Rig::start(dir.path(), false);
        rig.found();
        rig.applied().await;
        rig.shared.set_disarmed(Some(1));
        let (id, (reply, mut answer)) = (rig.shared.next_id(), oneshot::channel());
        let data = LoggedCommand::new(id, put("k", "v")).encode();
        let proposals = vec![crate::actors::request::Proposal { id, data, reply: reply.into() }];
        rig.raft.do_send(crate::actors::raft::Requests { proposals, reads: Vec::new() });
        commit_next(&mut rig).await;
        assert!(answer.try_recv().is_err(), "answered before the alarm");
        commit_next(&mut rig).await;
        answer.await.unwrap().expect("the put is stored");
        let now = rig.shared.published.load();
        assert!(now.alarms.any(pb::AlarmType::Nospace) && now.store.revision() == 2);
    });
}
