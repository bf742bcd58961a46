//! Sends entries and the hard state to the WAL writer, and tracks which writes have finished.
//!
//! A hard state in which only the commit index changed is not written immediately. It is written
//! with the next entries, after a full tick without entries, or at shutdown. etcd does not sync
//! such a change either. So a single put wakes the WAL writer once, not twice.

use std::sync::atomic::Ordering;

use actix::prelude::*;
use quorate_core::invariants::WalWrites;
use quorate_core::raft::{Node, WalLag};
use quorate_core::types::Index;
use quorate_proto::raftpb;

use super::{AwaitSynced, RaftActor, SaveCommit};
use crate::actors::answer;
use crate::actors::wal_writer::{Append, Persisted, SyncCommit};

/// The progress of WAL writes, which the node numbers in sequence.
#[derive(Default)]
pub(super) struct WalProgress {
    /// How many writes have not finished.
    pub(super) in_flight: usize,
    /// The number of the last finished write.
    pub(super) persisted: u64,
    /// The newest hard state, if it has not been sent to the WAL writer yet.
    pub(super) unsaved_state: Option<raftpb::HardState>,
    /// Whether entries were appended during this tick. If so, more are likely to follow, and
    /// `unsaved_state` can be written with them.
    had_entries_this_tick: bool,
    /// Pending `AwaitSynced` requests: at most one each from the applier and the timekeeper.
    awaited: Vec<AwaitSynced>,
    lag: WalLag,
    /// What the messages to peers are checked against. Release builds leave it empty.
    pub(super) writes: WalWrites,
}

impl WalProgress {
    pub(super) fn new(node: &Node) -> Self {
        let writes = WalWrites::new(node.term(), node.last_index());
        WalProgress { writes, ..WalProgress::default() }
    }
}

impl RaftActor {
    /// Sends a write to the WAL writer, which reports `Persisted` only if `number` is set.
    pub(super) fn append(
        &mut self,
        number: Option<u64>,
        snapshot: Option<raftpb::Snapshot>,
        entries: Vec<raftpb::Entry>,
    ) {
        let shared = &self.deps.shared;
        if let Some(number) = number {
            shared.raft.appended.store(number, Ordering::Release);
        }
        if let (Some(tracer), Some(last)) = (&shared.tracer, entries.last()) {
            tracer.entry_timings.appended(number.unwrap_or_default(), Index(last.index));
        }
        self.wal.had_entries_this_tick |= !entries.is_empty();
        let hard_state = self.wal.unsaved_state.take();
        if let Some(number) = number.filter(|_| cfg!(debug_assertions)) {
            let replaced = snapshot.as_ref().and_then(|it| Some(it.metadata.as_ref()?.index));
            let last = entries.last().map(|entry| entry.index).or(replaced).unwrap_or_default();
            self.wal.writes.begun(number, Index(last), hard_state.as_ref());
        }
        self.deps.wal.do_send(Append { number, snapshot, entries, hard_state });
        self.wal.in_flight = self.node.in_flight();
    }

    /// Makes the WAL writer sync the newest commit index.
    pub(super) fn sync_commit(&mut self) {
        self.deps.wal.do_send(SyncCommit(self.wal.unsaved_state.take()));
    }

    /// Publishes the last index that is both committed and in the WAL, and replies to the
    /// `AwaitSynced` requests up to that index.
    pub(super) fn publish_synced(&mut self) {
        let (shared, synced) = (&self.deps.shared, self.node.synced());
        shared.set_synced(synced);
        self.wal.lag.observe(self.node.committed(), synced.index, || shared.now());
        for AwaitSynced(_, reply) in self.wal.awaited.extract_if(.., |it| it.0 <= synced.index) {
            answer(reply, ());
        }
    }

    pub(super) fn report_wal_lag(&mut self) {
        let lag_ms = self.wal.lag.tick(self.deps.shared.now());
        self.metrics.wal_lag_seconds.set(lag_ms as f64 / 1000.0);
        let unsynced = self.node.committed().0 - self.node.synced().index.0;
        self.metrics.wal_unsynced_entries.set(unsynced as f64);
    }

    /// Writes the commit index if the WAL was idle for this tick.
    pub(super) fn tick_wal(&mut self) {
        let had_entries = std::mem::take(&mut self.wal.had_entries_this_tick);
        let is_idle = self.wal.in_flight == 0 && !had_entries;
        if is_idle && self.wal.unsaved_state.is_some() && !self.deps.exit.halted() {
            self.append(None, None, Vec::new());
        }
        // etcd's tests expect an idle leader to hit this failpoint with each heartbeat. Here only a
        // WAL write hits it, so send an empty write.
        if failpoint::is_set!("raftBeforeSave")
            && self.node.is_leader()
            && let Some(number) = self.node.probe_disk()
        {
            self.append(Some(number), None, Vec::new());
        }
    }
}

impl Handler<Persisted> for RaftActor {
    type Result = ();

    fn handle(&mut self, Persisted(number): Persisted, ctx: &mut Self::Context) {
        self.wal.persisted = number;
        self.wal.writes.persisted(number);
        self.deps.shared.raft.persisted.store(number, Ordering::Release);
        if let Some(tracer) = &self.deps.shared.tracer {
            tracer.entry_timings.persisted(number);
        }
        self.node.persisted(number);
        self.wal.in_flight = self.node.in_flight();
        self.drive_soon(ctx);
    }
}

impl Handler<AwaitSynced> for RaftActor {
    type Result = ();

    fn handle(&mut self, awaited: AwaitSynced, _: &mut Self::Context) {
        self.wal.awaited.push(awaited);
        self.publish_synced();
    }
}

impl Handler<SaveCommit> for RaftActor {
    type Result = ();

    fn handle(&mut self, _: SaveCommit, _: &mut Self::Context) {
        self.drive();
        if self.wal.unsaved_state.is_some() {
            self.sync_commit();
        }
    }
}
