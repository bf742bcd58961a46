//! Tests of the shared state, and a fixture that other tests use too.

use std::sync::Arc;

use engine_api::{Durability, Engine};
use engine_memory::Memory;
use quorate_core::apply::{Effects, StateMachine};
use quorate_core::auth::access::Caller;
use quorate_core::cluster::membership::{Membership, Version};
use quorate_core::command::{Command, LoggedCommand};
use quorate_core::event::{Event, History, HistoryError};
use quorate_core::mvcc::ValueReader;
use quorate_core::mvcc::compact::Compaction;
use quorate_core::mvcc::hash::KvHash;
use quorate_core::space::quota::{Quota, Sizes};
use quorate_core::types::{ClusterId, MemberId};
use quorate_proto::{etcdserverpb as pb, raftpb};

use super::{PublishedState, Shared, SharedHistory};

/// The state of a member without actors, which a test changes directly.
pub struct Bench {
    pub shared: Arc<Shared>,
    machine: StateMachine,
    next: u64,
}

impl Bench {
    pub fn new() -> Bench {
        let engine: Arc<dyn Engine> = Arc::new(Memory::new());
        let members = Membership::new(ClusterId(1), MemberId(1), 1);
        let version = Version::parse("3.7.0").expect("a version");
        let view = engine.view().expect("memory does not fail");
        let restored = StateMachine::restore(&*view, members, 1, version);
        let machine = restored.expect("an empty engine is a state").machine;
        drop(view);
        let published = PublishedState::of(&machine, engine, None);
        let shared = Arc::new(Shared::new(ClusterId(1), MemberId(1), published));
        Bench { shared, machine, next: 1 }
    }

    /// Applies and publishes a put, and returns its events.
    pub fn put(&mut self, key: &str) -> Vec<Event> {
        let put = pb::PutRequest { key: key.to_string().into(), ..Default::default() };
        self.apply(Command::Put(put)).events
    }

    pub fn apply(&mut self, command: Command) -> Effects {
        let Caller { username, revision: auth_revision } = Caller::root(&self.machine.auth);
        let entry = raftpb::Entry {
            term: 1,
            index: self.next,
            data: LoggedCommand { id: self.next, username, auth_revision, command }.encode(),
            ..Default::default()
        };
        self.next += 1;
        let engine = self.shared.published.load().engine.clone();
        let (values, mut effects) = (ValueReader::new(&*engine), Effects::default());
        self.machine
            .apply(&values, &entry, |_| true, Quota::OFF, Sizes::default, &mut effects)
            .expect("it is applied");
        drop(values);
        self.publish();
        effects
    }

    fn publish(&self) {
        let engine = self.shared.published.load().engine.clone();
        let published = PublishedState::of(&self.machine, engine, None);
        self.shared.published.store(Arc::new(published));
    }

    /// Commits all changes to the engine.
    pub fn commit(&mut self) {
        let (batch, _) = self.machine.cut();
        let engine = self.shared.published.load().engine.clone();
        engine.commit(&batch, Durability::Buffered).expect("memory does not fail");
        self.machine.store.committed();
        self.publish();
    }

    /// Compacts at `revision`, and drops the superseded revisions.
    pub fn compact(&mut self, revision: i64) {
        self.apply(Command::Compaction(pb::CompactionRequest { revision, physical: false }));
        let (store, batch) = self.machine.maintenance();
        let sliced = Compaction::new(revision).slice(store, batch, usize::MAX, usize::MAX);
        assert!(sliced.done);
        self.commit();
    }

    pub fn record_compaction_hash(&self, hash: KvHash) {
        let mut published = PublishedState::clone(&self.shared.published.load());
        Arc::make_mut(&mut published.local).compaction_hashes.record(hash);
        self.shared.published.store(Arc::new(published));
    }

    pub fn revision(&self) -> i64 {
        self.machine.store.now().revision()
    }
}

/// Some machines boot with the same time every time. A replayed entry must not complete a new
/// request.
#[test]
fn starts_at_the_same_date_have_other_request_ids() {
    let member = MemberId(0xabcd_ef01_2345_6789);
    let start = || {
        let published = PublishedState::clone(&Bench::new().shared.published.load());
        let random = super::random();
        Shared::started_at(ClusterId(1), member, published, 0, random).next_id()
    };
    let (first, second) = (start(), start());
    assert!(first.abs_diff(second) > 1 << 20, "{first:x} {second:x}");
    assert_eq!((first >> 48, second >> 48), (0x6789, 0x6789), "it is the member's");
}

/// Without the error, a lagging watcher would silently miss events.
#[test]
fn history_that_a_compaction_takes_away_under_its_reader_is_an_error() {
    let mut bench = Bench::new();
    for _ in 0..4 {
        bench.put("k");
    }
    let shared = bench.shared.clone();
    let history = SharedHistory::new(&shared);
    let count = |from| {
        let mut count = 0;
        let read = history.changes(from, 5, &mut |_| {
            count += 1;
            true
        });
        read.map(|()| count)
    };
    assert_eq!(count(2).unwrap(), 4);
    // The reader's state still has these changes as pending, and now the engine has them too.
    bench.commit();
    assert_eq!(count(2).unwrap(), 4, "each change once");
    assert!(history.value_at(b"k", 3).unwrap().is_some());
    bench.compact(4);
    let compacted = HistoryError::Compacted { asked: 2, compacted: 4 };
    assert_eq!(count(2).unwrap_err().to_string(), compacted.to_string());
    assert_eq!(count(4).unwrap(), 2);
    assert_eq!(history.value_at(b"k", 3).unwrap(), None);
}

#[test]
fn an_engine_that_is_being_replaced_is_not_in_use() {
    let shared = Bench::new().shared;
    let old = shared.published.load().engine.clone();
    assert!(shared.still_uses(&old));
    let installing = shared.reclaiming.lock();
    let (sender, answers) = std::sync::mpsc::channel();
    std::thread::scope(|scope| {
        scope.spawn(|| sender.send(shared.still_uses(&old)).unwrap());
        answers.recv_timeout(std::time::Duration::from_millis(50)).unwrap_err();
        shared.published.store(Bench::new().shared.published.load_full());
        drop(installing);
    });
    assert_eq!(answers.recv(), Ok(false));
}
