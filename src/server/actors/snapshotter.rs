//! The snapshotter: records raft snapshots, so that older WAL segments can be deleted.
//!
//! - in: `TakeSnapshot` and `Installed` from the applier; `GetRecorded` from the scrubber;
//!   `SaveSpace` from the disk monitor
//! - out: `SaveSnapshot` and `Release` to the WAL writer; `SnapshotRecorded` to the applier
//!
//! The order must be: sync the engine, sync the `.snap` file and the backup's anchor, write the WAL
//! record, release the older segments. A `.snap` file without a record is harmless, but a record
//! without its file is not.
//!
//! The snapshotter also purges old files, at startup and every 30 s. WAL segments are purged after
//! each release too, because large values can fill gigabytes in 30 s. A purge never removes files
//! that the last recorded snapshot needs. File locks alone would not ensure that, because closing
//! the WAL releases the locks.
//!
//! With the `memory` engine, a member takes no snapshots. It keeps its whole WAL, and a restart
//! replays all of it.

use std::error::Error;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use actix::prelude::*;
use failpoint::failpoint;
use quorate_backup::ship::Tap;
use quorate_core::cluster::membership::Membership;
use quorate_core::types::{Index, Term};
use quorate_core::v2::StoreSnapshot;
use quorate_proto::{raftpb, walpb};
use quorate_storage::anchor_file::AnchorFile;
use quorate_storage::disk::SharedDisk;
use quorate_storage::snap_dir::{SavedSnapshot, SnapDir, SnapError};
use quorate_storage::volumes::Volume;
use quorate_storage::wal;
use quorate_telemetry::metrics::Metrics;

use crate::actors::applier::SnapshotRecorded;
use crate::actors::wal_writer::{Release, SaveSnapshot, SaveSpace, WalWriter};
use crate::runtime::exit::Exit;
use crate::runtime::spawn::blocking;
use crate::state::shared::{ROOM_POLL, Shared};

/// Requests a snapshot at `index`, up to which the engine is durable. `members` and `v2` are the
/// state at that index.
#[derive(Message)]
#[rtype(result = "()")]
pub struct TakeSnapshot {
    pub index: Index,
    pub term: Term,
    pub members: Arc<Membership>,
    pub v2: StoreSnapshot,
}

impl TakeSnapshot {
    /// Writes and syncs the `.snap` file, and returns its WAL record.
    fn write(&self, snapshots: &SnapDir, metrics: &Metrics) -> Result<walpb::Snapshot, SnapError> {
        let conf_state = self.members.conf_state();
        let metadata = raftpb::SnapshotMetadata {
            conf_state: Some(conf_state.clone()),
            index: self.index.0,
            term: self.term.0,
        };
        let length = self.v2.text_bytes();
        save(metrics, || snapshots.save_data(&metadata, length, &|add| self.v2.write_json(add)))?;
        Ok(walpb::Snapshot {
            index: Some(self.index.0),
            term: Some(self.term.0),
            conf_state: Some(conf_state),
        })
    }
}

/// The applier has installed the leader's snapshot at this index.
#[derive(Message, Clone, Copy, PartialEq, Eq, Debug)]
#[rtype(result = "()")]
pub struct Installed(pub Index);

/// Returns the index of the newest snapshot whose WAL record is durable. Its files are kept until a
/// newer one is recorded.
#[derive(Message)]
#[rtype(result = "u64")]
pub struct GetRecorded;

/// Makes the actor write the queued large snapshot. Actix delivers this message once the mailbox is
/// empty.
#[derive(Message)]
#[rtype(result = "()")]
struct WriteNext;

type WriteResult = Result<walpb::Snapshot, SnapError>;

/// A snapshot with more v2 JSON than this is written on the blocking pool, because other actors
/// share this thread.
const TEXT_HERE_MAX: u64 = 256 << 10;

const PURGE_INTERVAL: Duration = Duration::from_secs(30);

#[derive(Clone, Debug)]
pub struct Options {
    pub wal_dir: PathBuf,
    /// The number of `.snap` files to keep; 0 for all.
    pub max_snapshots: usize,
    /// The number of WAL segments to keep; 0 for all.
    pub max_wals: usize,
    /// Whether the engine is on disk. If so, a received database can be deleted once installed.
    pub persistent: bool,
    /// Whether a snapshot waits for space on a full disk, instead of stopping the member.
    pub waits_for_room: bool,
    /// The index of the snapshot that the WAL was read from at startup.
    pub start: Index,
}

/// Owns the snapshot directory.
pub struct Snapshotter {
    disk: SharedDisk,
    snapshots: SnapDir,
    shared: Arc<Shared>,
    wal: Addr<WalWriter>,
    applier: Recipient<SnapshotRecorded>,
    exit: Exit,
    options: Options,
    /// The index of the newest snapshot whose WAL record is durable. A restart may need that
    /// snapshot's files.
    recorded: Index,
    /// A large snapshot that waits for `WriteNext`, unless a newer one replaces it.
    next: Option<TakeSnapshot>,
    /// The writes in a row that have found the disk full.
    failures: u32,
    /// Whether the disk is low on space, so that only the WAL segments needed for a restart are
    /// kept.
    saves_space: bool,
    /// `None` without a continuous backup.
    anchor: Option<(Arc<Tap>, AnchorFile)>,
    metrics: &'static Metrics,
}

impl Snapshotter {
    pub fn new(
        disk: SharedDisk,
        snapshots: SnapDir,
        shared: Arc<Shared>,
        wal: Addr<WalWriter>,
        applier: Recipient<SnapshotRecorded>,
        exit: Exit,
        options: Options,
    ) -> Self {
        let (recorded, metrics) = (options.start, Metrics::global());
        Snapshotter {
            disk,
            snapshots,
            shared,
            wal,
            applier,
            exit,
            options,
            recorded,
            next: None,
            failures: 0,
            saves_space: false,
            anchor: None,
            metrics,
        }
    }

    /// Saves the anchor with each snapshot, because a start reads no entry before that.
    #[must_use]
    pub fn with_anchor(self, anchor: Option<(Arc<Tap>, AnchorFile)>) -> Self {
        Snapshotter { anchor, ..self }
    }

    /// Records a written `.snap` file in the WAL, and releases the older segments. A failed write
    /// stops the member, unless it can wait for space.
    fn written(&mut self, snapshot: TakeSnapshot, result: WriteResult, ctx: &mut Context<Self>) {
        let record = match result {
            Ok(record) => record,
            Err(SnapError::Io(error)) if error.is_full() && self.options.waits_for_room => {
                self.failures = self.failures.saturating_add(1);
                self.shared.found_disk_full(Volume::Data, self.failures);
                // A newer snapshot takes the place of this one.
                self.next.get_or_insert(snapshot);
                ctx.notify_later(WriteNext, ROOM_POLL);
                return;
            }
            Err(error) => return self.exit.fail("snapshot", &error),
        };
        self.failures = 0;
        let index = Index(record.index());
        tracing::info!("snapshot-index" = index.0, "saved snapshot to disk");
        if let Some((tap, file)) = &self.anchor {
            file.save(&tap.anchor(record.index(), record.term()));
        }
        self.wal.do_send(SaveSnapshot(record));
        self.release(index, index, ctx);
    }

    /// Releases the WAL before index `log`, and the received databases before index `databases`.
    fn release(&mut self, log: Index, databases: Index, ctx: &mut Context<Self>) {
        // When the WAL writer replies, the snapshot record is durable, unless the member has
        // failed.
        let released = self.wal.send(Release(log)).into_actor(self);
        ctx.spawn(released.map(move |released, this, _| {
            if released.is_ok() && !this.exit.failed() {
                this.recorded = this.recorded.max(log);
                this.applier.do_send(SnapshotRecorded(log));
                this.purge_log();
                // On a low disk, keep only one `.snap` file: snapshots are frequent then, and each
                // holds the whole v2 tree.
                if this.saves_space && this.options.max_snapshots > 0 {
                    this.purged(this.snapshots.purge(1, this.recorded.0));
                }
                this.purged(this.snapshots.release_dbs(databases.0));
            }
        }));
    }

    /// Removes old databases, `.snap` files and WAL segments. A failure in one does not skip the
    /// rest.
    fn purge(&mut self, _: &mut Context<Self>) {
        let Options { max_snapshots, persistent, .. } = &self.options;
        if *persistent {
            // Raft ignores a snapshot if the member has already caught up from the raft log, which
            // leaves its received database behind.
            let applied = self.shared.published.load().applied;
            self.purged(self.snapshots.release_dbs(applied.0 + 1));
        }
        if *max_snapshots > 0 {
            self.purged(self.snapshots.purge(*max_snapshots, self.recorded.0));
        }
        self.purge_log();
    }

    fn purge_log(&self) {
        let Options { wal_dir, max_wals, .. } = &self.options;
        // A `max_wals` of 0 keeps all segments, even when the disk is low on space.
        let keep = if self.saves_space { usize::min(*max_wals, 1) } else { *max_wals };
        self.purged(wal::purge(&*self.disk, wal_dir, keep, self.recorded.0));
    }

    /// Logs the result of a purge. Leftover files are harmless, and the next purge retries. But a
    /// missing directory stops the member, because data written from now on would be lost at a
    /// restart.
    fn purged(&self, removed: Result<Vec<PathBuf>, impl Error>) {
        let error = match removed {
            Ok(removed) => {
                for path in removed {
                    tracing::info!(path = %path.display(), "purged");
                }
                return;
            }
            Err(error) => error,
        };
        let dirs = [self.options.wal_dir.as_path(), self.snapshots.dir()];
        if dirs.into_iter().any(|dir| matches!(self.disk.exists(dir), Ok(false))) {
            return self.exit.fail("purge", &error);
        }
        tracing::warn!(%error, "cannot remove old files; they take space until it works");
    }
}

/// Runs `save`, and records its timings in the snapshot metrics.
pub fn save(
    metrics: &Metrics,
    save: impl FnOnce() -> Result<SavedSnapshot, SnapError>,
) -> Result<(), SnapError> {
    let started = std::time::Instant::now();
    let saved = save()?;
    metrics.snap_marshal_seconds.record(saved.encoding);
    metrics.snap_fsync_seconds.record(saved.sync);
    metrics.snap_save_seconds.record(started.elapsed());
    Ok(())
}

impl Actor for Snapshotter {
    type Context = Context<Self>;

    fn started(&mut self, ctx: &mut Self::Context) {
        // Purge at once, or a member in a crash loop would accumulate files forever.
        self.purge(ctx);
        ctx.run_interval(PURGE_INTERVAL, Self::purge);
    }
}

impl Handler<GetRecorded> for Snapshotter {
    type Result = u64;

    fn handle(&mut self, _: GetRecorded, _: &mut Self::Context) -> u64 {
        self.recorded.0
    }
}

impl Handler<SaveSpace> for Snapshotter {
    type Result = ();

    fn handle(&mut self, SaveSpace(saves): SaveSpace, _: &mut Self::Context) {
        self.saves_space = saves;
        self.purge_log();
    }
}

impl Handler<Installed> for Snapshotter {
    type Result = ();

    fn handle(&mut self, Installed(index): Installed, ctx: &mut Self::Context) {
        self.next.take_if(|next| next.index <= index);
        // Keep the installed database if the engine is in memory, because a restart needs it again.
        let databases = Index(index.0 + u64::from(self.options.persistent));
        self.release(index, databases, ctx);
        // Local snapshots do not hit this failpoint, because tests use it to wait for a snapshot
        // from the leader.
        failpoint!("raftAfterWALRelease");
    }
}

impl Handler<TakeSnapshot> for Snapshotter {
    type Result = ();

    fn handle(&mut self, snapshot: TakeSnapshot, ctx: &mut Self::Context) {
        if snapshot.v2.text_bytes() <= TEXT_HERE_MAX {
            self.next = None;
            let written = snapshot.write(&self.snapshots, self.metrics);
            return self.written(snapshot, written, ctx);
        }
        // Only the newest of the queued snapshots is written. The disk may be too slow for all,
        // each holds a v2 tree in memory, and the WAL grows meanwhile.
        if self.next.replace(snapshot).is_none() {
            ctx.notify(WriteNext);
        }
    }
}

impl Handler<WriteNext> for Snapshotter {
    type Result = ();

    fn handle(&mut self, _: WriteNext, ctx: &mut Self::Context) {
        let Some(snapshot) = self.next.take() else { return };
        let (snapshots, metrics) = (self.snapshots.clone(), self.metrics);
        let write = move || (snapshot.write(&snapshots, metrics), snapshot);
        // `wait` blocks the mailbox, so snapshots are recorded in order.
        ctx.wait(blocking(write).into_actor(self).map(move |written, this, ctx| {
            // The task is cancelled if the member is stopping.
            if let Ok((written, snapshot)) = written {
                this.written(snapshot, written, ctx);
            }
        }));
    }
}

#[cfg(test)]
mod tests {
    use quorate_core::v2::{Path, Store, Timestamp};
    use quorate_storage::disk::OsDisk;

    use super::*;
    use crate::actors::test_support::{Rig, put};

    /// Two WAL segments that both begin at index 0, so any snapshot makes the first obsolete.
    const SEGMENTS: [&str; 2] =
        ["0000000000000000-0000000000000000.wal", "0000000000000001-0000000000000000.wal"];

    /// A member that has applied a put.
    async fn rig_with_a_key(dir: &std::path::Path) -> Rig {
        let mut rig = Rig::start(dir, true);
        rig.found();
        rig.requests(vec![put("k", "v")]);
        rig.applied().await;
        rig
    }

    /// Starts a snapshotter for `rig` that keeps all `.snap` files.
    fn start(rig: &Rig, wal_dir: PathBuf, max_wals: usize) -> (Addr<Snapshotter>, Exit) {
        let options = Options {
            wal_dir,
            max_snapshots: 0,
            max_wals,
            persistent: true,
            waits_for_room: false,
            start: Index(1),
        };
        let (snapshots, shared, wal) = (rig.snapshots.clone(), rig.shared.clone(), rig.wal.clone());
        let (exit, _reasons) = Exit::new();
        let snapshotter = Snapshotter::new(
            Arc::new(OsDisk),
            snapshots,
            shared,
            wal,
            rig.applier.clone().recipient(),
            exit.clone(),
            options,
        );
        (snapshotter.start(), exit)
    }

    async fn recorded(snapshotter: &Addr<Snapshotter>, index: u64) {
        let recorded = async {
            while snapshotter.send(GetRecorded).await.unwrap() < index {
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
        };
        tokio::time::timeout(launcher::TIMEOUT, recorded).await.unwrap();
    }

    #[test]
    fn a_large_snapshot_is_left_out_if_a_newer_one_waits() {
        let dir = tempfile::tempdir().unwrap();
        actix::System::new().block_on(async {
            let rig = rig_with_a_key(dir.path()).await;
            let (snapshotter, _) = start(&rig, dir.path().join("wal"), 0);
            let (mut store, value) = (Store::new(), vec![b'x'; TEXT_HERE_MAX as usize]);
            store
                .create(&Path::of_client(b"k"), Some(value[..].into()), None, Timestamp(0))
                .unwrap();
            let (last, now) = (rig.last().0, rig.shared.published.load_full());
            for index in [last - 1, last].map(Index) {
                let (members, v2) = (now.members.clone(), store.freeze());
                snapshotter.do_send(TakeSnapshot { index, term: now.term, members, v2 });
            }
            recorded(&snapshotter, last).await;
            let newest = rig.snapshots.open_newest_unchecked().unwrap().unwrap();
            assert_eq!(newest.name.index, last);
            assert_eq!(rig.snapshots.purge(1, last).unwrap(), Vec::<PathBuf>::new());
            rig.stop().await;
        });
    }

    #[test]
    fn a_received_database_that_raft_has_not_taken_goes_when_its_entry_is_applied() {
        let dir = tempfile::tempdir().unwrap();
        actix::System::new().block_on(async {
            let rig = rig_with_a_key(dir.path()).await;
            let applied = rig.last().0;
            for index in [applied - 1, applied, applied + 1] {
                rig.snapshots.receive_db(index).unwrap().finish().unwrap();
            }
            let (snapshotter, _) = start(&rig, dir.path().join("wal"), 0);
            // A barrier: the first purge runs before any message is handled.
            snapshotter.send(Installed(Index(0))).await.unwrap();
            let left = |index| rig.snapshots.received_db(index).unwrap().is_some();
            assert_eq!([applied - 1, applied, applied + 1].map(left), [false, false, true]);
            rig.stop().await;
        });
    }

    #[test]
    fn old_segments_go_with_the_next_snapshot() {
        let dir = tempfile::tempdir().unwrap();
        let wal_dir = dir.path().join("old");
        std::fs::create_dir(&wal_dir).unwrap();
        actix::System::new().block_on(async {
            let rig = rig_with_a_key(&dir.path().join("member")).await;
            let (snapshotter, _) = start(&rig, wal_dir.clone(), 1);
            let (now, last) = (rig.shared.published.load_full(), rig.last().0);
            // Two rounds, because the startup purge could make the first one pass.
            for index in [last - 1, last].map(Index) {
                let files = SEGMENTS.map(|name| wal_dir.join(name));
                for file in &files {
                    std::fs::write(file, "").unwrap();
                }
                let (members, v2) = (now.members.clone(), Store::new().freeze());
                snapshotter.do_send(TakeSnapshot { index, term: now.term, members, v2 });
                recorded(&snapshotter, index.0).await;
                assert_eq!(files.map(|file| file.exists()), [false, true]);
            }
            rig.stop().await;
        });
    }

    #[test]
    fn an_old_file_that_cannot_be_removed_ends_no_member_and_a_missing_directory_does() {
        let dir = tempfile::tempdir().unwrap();
        // Use directories as segments that cannot be purged: not even root can open a directory for
        // writing.
        let full = dir.path().join("full");
        for name in SEGMENTS {
            std::fs::create_dir_all(full.join(name)).unwrap();
        }
        let sound = dir.path().join("sound");
        std::fs::create_dir(&sound).unwrap();
        for name in SEGMENTS {
            std::fs::write(sound.join(name), "").unwrap();
        }
        actix::System::new().block_on(async {
            let rig = rig_with_a_key(&dir.path().join("member")).await;
            std::fs::create_dir(rig.snapshots.dir().join("0000000000000000.snap.db")).unwrap();
            let gone = dir.path().join("gone");
            for (wal_dir, ends) in [(full, false), (sound.clone(), false), (gone, true)] {
                let (snapshotter, exit) = start(&rig, wal_dir, 1);
                // A barrier: the first purge runs before any message is handled.
                snapshotter.send(Installed(Index(0))).await.unwrap();
                assert_eq!(exit.failed(), ends);
            }
            assert!(
                !sound.join(SEGMENTS[0]).exists(),
                "a received database that stays is no reason"
            );
            rig.stop().await;
        });
    }
}
