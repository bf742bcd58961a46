//! The WAL writer: appends raft's entries to the WAL, with group commit.
//!
//! - in: `Append`, `SyncCommit` from raft; `SaveSnapshot`, `Release` from the snapshotter;
//!   `GetExtent`, `CloseSegment` from the scrubber; `SaveSpace` from the disk monitor; `Close` from
//!   the daemon
//! - out: `Persisted` to raft
//!
//! The writer has its own thread, because it blocks in fdatasync. All entries that arrive during
//! one sync share the next sync, with no limit on their number.

use actix::prelude::*;
use failpoint::failpoint;
use quorate_core::invariants::{check_append, check_persisted};
use quorate_core::types::Index;
use quorate_proto::{raftpb, walpb};
use quorate_storage::snap_dir::{SnapDir, SnapError};
use quorate_storage::wal::{Extent, Wal, WalError};
use quorate_telemetry::metrics::Metrics;

use crate::actors::invariants::uphold;
use crate::actors::snapshotter;
use crate::runtime::exit::Exit;

/// Appends entries and hard state to the WAL.
#[derive(Message)]
#[rtype(result = "()")]
pub struct Append {
    /// The sequence number to report in [`Persisted`] once this append is on disk. `None` if no
    /// report is needed.
    pub number: Option<u64>,
    /// A snapshot received from the leader. It replaces the whole raft log, and precedes `entries`.
    /// Its database is already on disk.
    pub snapshot: Option<raftpb::Snapshot>,
    pub entries: Vec<raftpb::Entry>,
    pub hard_state: Option<raftpb::HardState>,
}

/// Syncs the commit index and all earlier records. An [`Append`] does not sync if only the commit
/// index changed. The field is `None` if the latest hard state is already appended.
#[derive(Message)]
#[rtype(result = "()")]
pub struct SyncCommit(pub Option<raftpb::HardState>);

/// Every [`Append`] up to this sequence number is on disk.
#[derive(Message, Clone, Copy, PartialEq, Eq, Debug)]
#[rtype(result = "()")]
pub struct Persisted(pub u64);

/// Records in the WAL that a snapshot file exists. The reply is sent once the record is durable.
#[derive(Message)]
#[rtype(result = "()")]
pub struct SaveSnapshot(pub walpb::Snapshot);

/// Releases the segments that hold only entries below the index.
#[derive(Message)]
#[rtype(result = "()")]
pub struct Release(pub Index);

/// Returns what the WAL's files should contain, or `None` if the member has failed.
#[derive(Message)]
#[rtype(result = "Option<Extent>")]
pub struct GetExtent;

/// Stops appending to the damaged segment with this sequence number.
#[derive(Message)]
#[rtype(result = "()")]
pub struct CloseSegment(pub u64);

/// Reports whether the WAL's disk is low on space. If so, the WAL uses as little space as it can.
#[derive(Message)]
#[rtype(result = "()")]
pub struct SaveSpace(pub bool);

/// Syncs and closes the WAL, and then replies.
#[derive(Message)]
#[rtype(result = "()")]
pub struct Close;

#[derive(Message)]
#[rtype(result = "()")]
struct Flush;

/// Raft sends no more appends while this many are not yet on disk.
pub const APPENDS_IN_FLIGHT: usize = 4;
/// The mailbox capacity: enough for the appends in flight and the snapshotter's occasional
/// messages.
pub const MAILBOX: usize = 64;

/// Why a write has not reached the disk.
#[derive(thiserror::Error, Debug)]
enum WriteError {
    #[error(transparent)]
    Log(#[from] WalError),
    #[error(transparent)]
    Snapshot(#[from] SnapError),
}

/// Owns the WAL.
pub struct WalWriter {
    log: Wal,
    snapshots: SnapDir,
    raft: Recipient<Persisted>,
    exit: Exit,
    metrics: &'static Metrics,
    sync: bool,
    /// The latest sequence number that is appended but not yet reported as persisted.
    waiting: Option<u64>,
    entries_waiting: usize,
    flush_due: bool,
    /// Index of the newest snapshot recorded by this process.
    recorded: u64,
}

impl WalWriter {
    /// Creates a writer that appends to `log`. `sync` is false only for `--unsafe-no-fsync`.
    pub fn new(
        log: Wal,
        snapshots: SnapDir,
        raft: Recipient<Persisted>,
        exit: Exit,
        sync: bool,
    ) -> Self {
        WalWriter {
            log,
            snapshots,
            raft,
            exit,
            metrics: Metrics::global(),
            sync,
            waiting: None,
            entries_waiting: 0,
            flush_due: false,
            recorded: 0,
        }
    }

    /// Replaces the raft log with the leader's snapshot. The snapshot file is written before its
    /// WAL record: after a crash, a file without a record is harmless, but a record without a file
    /// is not.
    fn replace(&mut self, snapshot: &raftpb::Snapshot) -> Result<(), WriteError> {
        failpoint!("raftBeforeSaveSnap");
        snapshotter::save(self.metrics, || self.snapshots.save(snapshot))?;
        let raftpb::SnapshotMetadata { conf_state, index, term } =
            snapshot.metadata.clone().unwrap_or_default();
        failpoint!("raftBeforeWALSaveSnaphot");
        self.log.replace(&walpb::Snapshot {
            index: Some(index),
            term: Some(term),
            conf_state: Some(conf_state.unwrap_or_default()),
        })?;
        failpoint!("raftAfterSaveSnap");
        self.recorded = index;
        Ok(())
    }

    /// Appends what raft has sent.
    fn write(
        &mut self,
        entries: &[raftpb::Entry],
        state: Option<&raftpb::HardState>,
    ) -> Result<(), WalError> {
        uphold(check_append(&self.log.hard_state(), Index(self.log.last_index()), entries, state));
        self.log.append(entries, state)
    }

    fn append(&mut self, append: Append) -> Result<(), WriteError> {
        if let Some(snapshot) = &append.snapshot {
            self.replace(snapshot)?;
        }
        failpoint!("raftBeforeSave");
        let started = std::time::Instant::now();
        self.write(&append.entries, append.hard_state.as_ref())?;
        self.metrics.wal_write_seconds.record(started.elapsed());
        self.entries_waiting += append.entries.len();
        self.waiting = append.number.or(self.waiting);
        Ok(())
    }

    fn flush(&mut self) -> Result<(), WriteError> {
        if self.log.sync_needed() && self.sync {
            let took = self.log.sync()?;
            self.metrics.wal_fsync_seconds.record(took);
            if took.as_millis() >= 1000 {
                tracing::warn!(
                    took = %quorate_config::duration::GoDuration::from(took),
                    "expected-duration" = "1s",
                    "slow fdatasync"
                );
            }
        } else {
            self.log.flush()?;
        }
        failpoint!("raftAfterSave");
        self.metrics.wal_write_bytes.set(self.log.written_bytes() as f64);
        self.metrics.wal_batch_entries.record(self.entries_waiting as f64);
        self.entries_waiting = 0;
        if let Some(number) = self.waiting.take() {
            uphold(check_persisted(number, self.sync && self.log.sync_needed()));
            // `do_send` is safe here: at most `APPENDS_IN_FLIGHT` of these messages can be queued.
            self.raft.do_send(Persisted(number));
        }
        Ok(())
    }

    /// Runs `work` unless the member has halted. An error stops the member.
    fn guarded(&mut self, work: impl FnOnce(&mut Self) -> Result<(), WriteError>) {
        if self.exit.halted() {
            return;
        }
        if let Err(error) = work(self) {
            self.exit.fail("WAL", &error);
        }
    }
}

impl Actor for WalWriter {
    type Context = Context<Self>;
}

impl Handler<Append> for WalWriter {
    type Result = ();

    fn handle(&mut self, append: Append, ctx: &mut Self::Context) {
        self.guarded(|this| this.append(append));
        if !self.flush_due {
            self.flush_due = true;
            // `Flush` runs behind the queued appends, up to 256 of them, so they share one sync.
            ctx.notify(Flush);
        }
    }
}

impl Handler<SyncCommit> for WalWriter {
    type Result = ();

    fn handle(&mut self, SyncCommit(state): SyncCommit, _: &mut Self::Context) {
        self.guarded(|this| {
            this.write(&[], state.as_ref())?;
            if this.sync {
                let took = this.log.sync()?;
                this.metrics.wal_fsync_seconds.record(took);
            } else {
                this.log.flush()?;
            }
            Ok(())
        });
    }
}

impl Handler<Flush> for WalWriter {
    type Result = ();

    fn handle(&mut self, _: Flush, _: &mut Self::Context) {
        self.flush_due = false;
        self.guarded(Self::flush);
    }
}

impl Handler<SaveSnapshot> for WalWriter {
    type Result = ();

    fn handle(&mut self, SaveSnapshot(record): SaveSnapshot, _: &mut Self::Context) {
        // A newer snapshot from the leader has made this one obsolete. Flush anyway: the newer
        // record may not be synced yet, and old segments are released next.
        if record.index() <= self.recorded {
            return self.guarded(Self::flush);
        }
        self.recorded = record.index();
        self.guarded(|this| {
            // Raise the WAL's commit index first. It may lag, and recovery ignores a snapshot above
            // the commit index.
            if this.log.hard_state().commit < record.index() {
                let state = raftpb::HardState { commit: record.index(), ..this.log.hard_state() };
                this.log.append(&[], Some(&state))?;
            }
            failpoint!("raftBeforeWALSaveSnaphot");
            let took = this.log.save_snapshot(&record)?;
            this.metrics.wal_fsync_seconds.record(took);
            Ok(())
        });
    }
}

impl Handler<Release> for WalWriter {
    type Result = ();

    fn handle(&mut self, Release(index): Release, _: &mut Self::Context) {
        // Release nothing after a failure: the snapshot record may be missing, and a restart then
        // needs the older segments.
        self.guarded(|this| {
            this.log.release_to(index.0);
            Ok(())
        });
    }
}

impl Handler<GetExtent> for WalWriter {
    type Result = Option<Extent>;

    fn handle(&mut self, _: GetExtent, _: &mut Self::Context) -> Self::Result {
        let mut extent = None;
        self.guarded(|this| {
            extent = Some(this.log.extent()?);
            Ok(())
        });
        extent
    }
}

impl Handler<CloseSegment> for WalWriter {
    type Result = ();

    fn handle(&mut self, CloseSegment(seq): CloseSegment, _: &mut Self::Context) {
        self.guarded(|this| Ok(this.log.close_segment(seq)?));
    }
}

impl Handler<SaveSpace> for WalWriter {
    type Result = ();

    fn handle(&mut self, SaveSpace(saves): SaveSpace, _: &mut Self::Context) {
        self.guarded(|this| Ok(this.log.save_space(saves)?));
    }
}

impl Handler<Close> for WalWriter {
    type Result = ();

    fn handle(&mut self, _: Close, ctx: &mut Self::Context) {
        self.guarded(|this| {
            this.flush()?;
            // Sync explicitly, because `flush` does not sync if only the commit index changed.
            if this.sync {
                this.log.sync_with_mark()?;
            }
            Ok(())
        });
        // Stop preallocating before the reply, because the process may exit right after it.
        self.log.stop_preparing();
        ctx.stop();
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;
    use std::sync::Arc;

    use quorate_storage::disk::{Disk, Fault, MemDisk};
    use quorate_storage::wal::{self, RecoveredWal, WalOptions};
    use tokio::sync::mpsc;

    use super::*;
    use crate::runtime::exit::Reason;

    const WAL: &str = "/m/wal";
    const SNAP: &str = "/m/snap";

    /// A stand-in for the raft actor.
    struct Probe(mpsc::UnboundedSender<u64>);

    impl Actor for Probe {
        type Context = Context<Self>;
    }

    impl Handler<Persisted> for Probe {
        type Result = ();

        fn handle(&mut self, Persisted(number): Persisted, _: &mut Self::Context) {
            self.0.send(number).expect("the test listens");
        }
    }

    /// A writer on a disk that can be crashed.
    struct Bench {
        disk: MemDisk,
        writer: Addr<WalWriter>,
        raft: Addr<Probe>,
        persisted: mpsc::UnboundedReceiver<u64>,
        exits: mpsc::UnboundedReceiver<Reason>,
    }

    impl Bench {
        fn new() -> Bench {
            let disk = MemDisk::new();
            disk.create_dir_all(Path::new(SNAP)).unwrap();
            disk.sync_dir(Path::new("/")).unwrap();
            disk.sync_dir(Path::new("/m")).unwrap();
            let options = WalOptions {
                saves_space: false,
                segment_bytes: 8192,
                zero_ahead_bytes: 0,
                prepare_ahead: false,
                cached: false,
            };
            let shared = Arc::new(disk.clone());
            let metadata = walpb::Metadata { node_id: Some(1), cluster_id: Some(7) };
            let log = Wal::create_with(shared.clone(), Path::new(WAL), &metadata, options);
            let snapshots = SnapDir::open(shared, Path::new(SNAP)).unwrap();
            let (sender, persisted) = mpsc::unbounded_channel();
            let raft = Probe(sender).start();
            let (exit, exits) = Exit::new();
            let raft_recipient = raft.clone().recipient();
            let writer = WalWriter::new(log.unwrap(), snapshots, raft_recipient, exit, true);
            Bench { disk, writer: writer.start(), raft, persisted, exits }
        }

        /// Returns a bench whose entries up to 200 are committed and on disk, in several segments.
        async fn with_segments() -> Bench {
            let mut bench = Bench::new();
            for index in 1..=200 {
                bench.append(index, index, None);
            }
            while bench.persisted.recv().await != Some(200) {}
            bench
        }

        /// Appends an entry, with a hard state whose commit index is `commit`, and with `snapshot`
        /// if it is given.
        fn append(&self, index: u64, commit: u64, snapshot: Option<raftpb::Snapshot>) {
            let entry =
                raftpb::Entry { term: 1, index, data: vec![7; 100].into(), ..Default::default() };
            self.writer.do_send(Append {
                number: Some(index),
                snapshot,
                entries: vec![entry],
                hard_state: Some(raftpb::HardState { term: 1, vote: 1, commit }),
            });
        }
    }

    /// Recovers the WAL on `disk`. Also returns the snapshot records that a member could start
    /// from.
    fn recovered(disk: &MemDisk) -> (RecoveredWal, Vec<walpb::Snapshot>) {
        let mut valid = Vec::new();
        let log = wal::read(disk, Path::new(WAL), |found| {
            valid = found.to_vec();
            found.last().cloned().unwrap_or_default()
        });
        (log.unwrap(), valid)
    }

    #[test]
    fn what_is_told_as_persisted_survives_a_loss_of_power() {
        actix::System::new().block_on(async {
            let mut bench = Bench::new();
            for index in 1..=5 {
                bench.append(index, 0, None);
                assert_eq!(bench.persisted.recv().await, Some(index));
                let (log, _) = recovered(&bench.disk.crash(0));
                assert_eq!(log.last_index, index, "told as persisted and lost");
            }
            bench.disk.fail_from(bench.disk.changes(), Fault::Io);
            bench.append(6, 0, None);
            assert!(bench.exits.recv().await.is_some(), "the member stops");
            // This marker is queued after anything that the writer has sent.
            bench.raft.send(Persisted(99)).await.unwrap();
            assert_eq!(bench.persisted.recv().await, Some(99), "told before it was synced");
        });
    }

    #[test]
    fn all_appends_in_the_mailbox_share_a_group_commit() {
        actix::System::new().block_on(async {
            let mut bench = Bench::new();
            for last in [5, 10] {
                (last - 4..=last).for_each(|index| bench.append(index, 0, None));
                assert_eq!(bench.persisted.recv().await, Some(last));
            }
        });
    }

    #[test]
    fn a_commit_index_reaches_the_disk_if_raft_asks_for_it() {
        actix::System::new().block_on(async {
            let mut bench = Bench::new();
            bench.append(1, 0, None);
            assert_eq!(bench.persisted.recv().await, Some(1));
            let state = raftpb::HardState { term: 1, vote: 1, commit: 1 };
            bench.writer.send(SyncCommit(Some(state))).await.unwrap();
            let (log, _) = recovered(&bench.disk.crash(0));
            assert_eq!(log.hard_state, state);
        });
    }

    /// Injects a disk failure at each step in turn, followed by a power loss.
    #[test]
    fn a_snapshot_is_never_on_record_without_its_file() {
        let conf_state = raftpb::ConfState { voters: vec![1], ..Default::default() };
        let metadata =
            raftpb::SnapshotMetadata { conf_state: Some(conf_state), index: 10, term: 1 };
        let snapshot = raftpb::Snapshot { metadata: Some(metadata), ..Default::default() };
        actix::System::new().block_on(async {
            let mut recorded = 0;
            for fault in 0.. {
                let mut bench = Bench::new();
                bench.append(1, 1, None);
                assert_eq!(bench.persisted.recv().await, Some(1));
                bench.disk.fail_from(bench.disk.changes() + fault, Fault::Io);
                bench.append(11, 10, Some(snapshot.clone()));
                let done = tokio::select! {
                    _ = bench.persisted.recv() => true,
                    _ = bench.exits.recv() => false,
                };
                for seed in 0..8 {
                    let disk = bench.disk.crash(seed);
                    let (log, valid) = recovered(&disk);
                    let snapshots = SnapDir::open(Arc::new(disk), Path::new(SNAP)).unwrap();
                    let loaded = snapshots.load_newest(&valid).unwrap().snapshot;
                    let loaded = loaded.and_then(|it| it.metadata).map_or(0, |it| it.index);
                    assert_eq!(log.start.index(), loaded, "fault at step {fault}, seed {seed}");
                    recorded += loaded;
                }
                if done {
                    break;
                }
            }
            assert!(recorded >= 80, "the snapshot came to be recorded");
        });
    }

    #[test]
    fn a_snapshot_that_is_not_on_record_releases_nothing() {
        actix::System::new().block_on(async {
            let mut bench = Bench::with_segments().await;
            bench.disk.fail_from(bench.disk.changes(), Fault::Io);
            let conf_state = Some(raftpb::ConfState { voters: vec![1], ..Default::default() });
            let record = walpb::Snapshot { index: Some(190), term: Some(1), conf_state };
            bench.writer.send(SaveSnapshot(record)).await.unwrap();
            assert!(bench.exits.recv().await.is_some(), "the member stops");
            bench.writer.send(Release(Index(190))).await.unwrap();
            bench.disk.heal();
            let purged = wal::purge(&bench.disk, Path::new(WAL), 1, 190).unwrap();
            assert!(purged.is_empty(), "the next start needs {purged:?}");
        });
    }

    /// Purges the WAL and simulates a power loss, between two of the writer's messages.
    #[derive(Message)]
    #[rtype(result = "u64")]
    struct StartAfterPurge(MemDisk, u64);

    impl Handler<StartAfterPurge> for WalWriter {
        type Result = u64;

        fn handle(
            &mut self,
            StartAfterPurge(disk, at): StartAfterPurge,
            _: &mut Self::Context,
        ) -> u64 {
            assert!(!wal::purge(&disk, Path::new(WAL), 1, at).unwrap().is_empty());
            disk.sync_dir(Path::new(WAL)).unwrap();
            recovered(&disk.crash(0)).0.start.index()
        }
    }

    #[test]
    fn an_overtaken_snapshot_releases_nothing_before_the_received_one_is_on_record() {
        actix::System::new().block_on(async {
            let bench = Bench::with_segments().await;
            let conf_state = Some(raftpb::ConfState { voters: vec![1], ..Default::default() });
            let own =
                walpb::Snapshot { index: Some(190), term: Some(1), conf_state: conf_state.clone() };
            let metadata = Some(raftpb::SnapshotMetadata { conf_state, index: 300, term: 1 });
            bench.append(301, 300, Some(raftpb::Snapshot { metadata, ..Default::default() }));
            bench.writer.do_send(SaveSnapshot(own));
            bench.writer.do_send(Release(Index(190)));
            let start = bench.writer.send(StartAfterPurge(bench.disk.clone(), 190)).await;
            assert_eq!(start, Ok(300));
        });
    }

    /// The commit index in the WAL lags, because it is synced only together with other records.
    #[test]
    fn a_snapshot_on_record_is_one_to_start_from() {
        actix::System::new().block_on(async {
            let mut bench = Bench::new();
            for index in 1..=5 {
                bench.append(index, 1, None);
                assert_eq!(bench.persisted.recv().await, Some(index));
            }
            let conf_state = Some(raftpb::ConfState { voters: vec![1], ..Default::default() });
            let record = walpb::Snapshot { index: Some(4), term: Some(1), conf_state };
            bench.writer.send(SaveSnapshot(record)).await.unwrap();
            let (log, _) = recovered(&bench.disk.crash(0));
            assert_eq!((log.start.index(), log.last_index), (4, 5));
        });
    }
}
