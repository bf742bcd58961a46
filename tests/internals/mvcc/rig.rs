//! A test harness for the state machine, whose engine a test can commit, crash and restore at any
//! point.

use std::sync::Arc;

use bytes::Bytes;
use engine_api::{Batch, Durability, Engine};
use engine_memory::Memory;
use quorate_core::apply::{Effects, Fatal, Outcome, StateMachine};
use quorate_core::auth::access::Caller;
use quorate_core::cluster::membership::{Membership, Version};
use quorate_core::command::{Command, LoggedCommand};
use quorate_core::mvcc::compact::{Compaction, ScheduledCompaction, SliceProgress};
use quorate_core::mvcc::hash::{KvHash, KvHasher};
use quorate_core::mvcc::saved_index::{Mark, SavedIndex};
use quorate_core::mvcc::{Store, ValueReader};
use quorate_core::space::quota::{Quota, Sizes};
use quorate_core::types::{ClusterId, MemberId};
use quorate_proto::raftpb;

pub const SERVER: Version = Version { major: 3, minor: 7, patch: 0 };
pub const TTL_MIN: i64 = 2;

pub fn membership() -> Membership {
    Membership::new(ClusterId(1), MemberId(7), 1)
}

/// A machine without members over an empty engine.
pub fn machine() -> StateMachine {
    StateMachine::new(membership(), TTL_MIN, SERVER)
}

/// A log entry that holds a request.
pub fn entry(index: u64, command: Command) -> raftpb::Entry {
    raftpb::Entry {
        term: 1,
        index,
        r#type: raftpb::EntryType::EntryNormal as i32,
        data: LoggedCommand::new(index, command).encode(),
    }
}

fn saved(file: &[u8]) -> SavedIndex {
    SavedIndex::read(&mut &file[..]).expect("a whole file")
}

/// A compaction to do.
pub struct Due {
    pub compaction: Compaction,
    /// The hash that must be complete before the first slice, and its progress; `None` if it is
    /// complete or impossible.
    hash: Option<(ScheduledCompaction, Option<KvHasher>)>,
}

/// The state machine of a member, with its raft log and its engine.
pub struct Rig {
    pub machine: StateMachine,
    pub log: Vec<raftpb::Entry>,
    pub engine: Arc<Memory>,
    /// All batches of the engine, so that a crash can remove the newest.
    batches: Vec<Batch>,
    /// The batch that the committer has and has not committed yet.
    in_flight: Option<Batch>,
    /// The compactions whose superseded revisions are not all dropped. The first compaction is
    /// under way.
    pub compactions: Vec<Due>,
    /// The hashes that the compactions computed before their first slice.
    pub hashes: Vec<KvHash>,
    /// How many revisions a compaction gathers at a time.
    pub gathered_max: usize,
    pub quota: Quota,
    /// Whether each batch of the engine marks a moment of the index, which is saved.
    pub saves_index: bool,
    /// The saved indexes as files hold them.
    files: Vec<Vec<u8>>,
    /// The mark of the last file that this run has written or resumed from.
    mark: Option<Mark>,
    /// Restarts that went on from a file, and that refused a file.
    pub resumed: [i64; 2],
}

impl Rig {
    pub fn new() -> Self {
        Rig {
            machine: machine(),
            log: Vec::new(),
            engine: Arc::new(Memory::new()),
            batches: Vec::new(),
            in_flight: None,
            compactions: Vec::new(),
            hashes: Vec::new(),
            gathered_max: usize::MAX,
            quota: Quota::OFF,
            saves_index: false,
            files: Vec::new(),
            mark: None,
            resumed: [0; 2],
        }
    }

    /// Appends a request to the raft log and applies it.
    pub fn apply(
        &mut self,
        command: Command,
        answered: bool,
    ) -> (Result<Option<Outcome>, Fatal>, Effects) {
        let entry = entry(self.log.len() as u64 + 1, command);
        self.log.push(entry.clone());
        self.apply_entry(&entry, answered)
    }

    /// Appends a request of a user to the raft log and applies it.
    pub fn apply_as(
        &mut self,
        caller: &Caller,
        command: Command,
        answered: bool,
    ) -> (Result<Option<Outcome>, Fatal>, Effects) {
        let index = self.log.len() as u64 + 1;
        let Caller { username, revision: auth_revision } = caller.clone();
        let data = LoggedCommand { id: index, username, auth_revision, command }.encode();
        let entry = raftpb::Entry { data, ..entry(index, Command::AuthStatus(<_>::default())) };
        self.log.push(entry.clone());
        self.apply_entry(&entry, answered)
    }

    /// Applies any entry, whether it fits or not.
    pub fn apply_entry(
        &mut self,
        entry: &raftpb::Entry,
        answered: bool,
    ) -> (Result<Option<Outcome>, Fatal>, Effects) {
        let values = ValueReader::new(&*self.engine);
        let mut effects = Effects::default();
        let outcome = self.machine.apply(
            &values,
            entry,
            |_| answered,
            self.quota,
            || Sizes {
                live: self.engine.space().unwrap().in_use,
                physical: self.engine.space().unwrap().size,
            },
            &mut effects,
        );
        self.compactions.extend(effects.compactions.iter().map(|made| Due {
            compaction: Compaction::with_capacity(made.at, self.gathered_max),
            hash: Some((*made, None)),
        }));
        (outcome, effects)
    }

    /// Cuts a batch for the committer, unless it has one already.
    pub fn cut(&mut self) {
        if self.in_flight.is_none() {
            let (mut batch, index) = self.machine.cut();
            assert_eq!(index, self.machine.applied());
            if self.saves_index {
                let before = self.mark;
                let id = self.files.len() as u64;
                let index = self.machine.save_index(id, before, &mut batch).expect("no orphans");
                self.files.push(index.flatten().collect());
                self.mark = self.files.last().map(|file| saved(file).basis().mark);
            }
            self.in_flight = Some(batch);
        }
    }

    /// Commits the committer's batch.
    pub fn commit(&mut self) {
        let Some(batch) = self.in_flight.take() else { return };
        self.engine.commit(&batch, Durability::Buffered).unwrap();
        self.batches.push(batch);
        self.machine.store.committed();
    }

    /// Brings everything into the engine.
    pub fn flush(&mut self) {
        self.commit();
        self.cut();
        self.commit();
    }

    /// Hashes about `entries` more entries for the current compaction; returns false if there is
    /// nothing to hash.
    pub fn hash_compaction(&mut self, entries: usize) -> bool {
        let Some(due) = self.compactions.first_mut() else { return false };
        let Some((ScheduledCompaction { at, previous }, begun)) = due.hash.take() else {
            return false;
        };
        let now = self.machine.store.now();
        let mut hasher = begun.unwrap_or_else(|| KvHasher::of_compaction(at, previous));
        let view = self.engine.view().unwrap();
        match hasher.slice(now, &*view, entries).unwrap() {
            Some(hash) => self.hashes.push(hash),
            None => due.hash = Some((ScheduledCompaction { at, previous }, Some(hasher))),
        }
        true
    }

    /// Does a piece of the compaction under way, once it is hashed.
    pub fn slice(&mut self, keys: usize, limit: usize) -> Option<SliceProgress> {
        while self.hash_compaction(usize::MAX) {}
        let due = self.compactions.first_mut()?;
        let (store, batch) = self.machine.maintenance();
        let sliced = due.compaction.slice(store, batch, keys, limit);
        if sliced.done {
            self.compactions.remove(0);
        }
        Some(sliced)
    }

    /// Stops the member and starts it again over an engine that has lost the `lost` newest commits.
    pub fn restart(&mut self, lost: usize) {
        self.restart_with_file(lost, 0);
    }

    /// As [`Rig::restart`]. The start finds the file of a saved index after which `newer` files
    /// were written.
    pub fn restart_with_file(&mut self, lost: usize, newer: usize) {
        self.batches.truncate(self.batches.len().saturating_sub(lost));
        self.in_flight = None;
        if lost > 0 {
            self.engine = Arc::new(Memory::new());
            for batch in &self.batches {
                self.engine.commit(batch, Durability::Buffered).unwrap();
            }
        }
        let view = self.engine.view().unwrap();
        let file = self.files.iter().rev().nth(newer);
        let store = match file.map(|file| Store::resume(&*view, saved(file))) {
            Some(Ok(resumed)) => {
                self.mark = file.map(|file| saved(file).basis().mark);
                self.resumed[0] += 1;
                resumed
            }
            refused => {
                self.mark = None;
                self.resumed[1] += i64::from(refused.is_some());
                Store::restore(&*view).unwrap()
            }
        };
        let restored =
            StateMachine::with_store(&*view, store, membership(), TTL_MIN, SERVER).unwrap();
        assert_eq!(restored.orphans, 0, "a key outlived its lease");
        drop(view);
        self.machine = restored.machine;
        let unfinished = restored
            .unfinished
            .into_iter()
            .map(|at| Compaction::with_capacity(at, self.gathered_max));
        self.compactions = unfinished.map(|compaction| Due { compaction, hash: None }).collect();
    }

    /// Every row of the engine's `key` table.
    pub fn stored(&self) -> Vec<(Bytes, Bytes)> {
        let mut rows = Vec::new();
        let view = self.engine.view().unwrap();
        let all = std::ops::Bound::Unbounded;
        view.scan(engine_api::Table::Key, all, all, &mut |key, value| {
            rows.push((Bytes::copy_from_slice(key), Bytes::copy_from_slice(value)));
            std::ops::ControlFlow::Continue(())
        })
        .unwrap();
        rows
    }
}
