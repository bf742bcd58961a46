//! Reads and replays what a data directory holds beside its engine: the WAL entries that the engine
//! has not stored yet, and the v2 API's state, which is only in the raft snapshot and the WAL.
//!
//! All entries count, as for `--force-new-cluster`. The commit index is persisted later than the
//! entries, so clients may already have the responses to those behind it.

use std::ops::RangeInclusive;
use std::path::Path;
use std::sync::Arc;
use std::time::{SystemTime, UNIX_EPOCH};

use engine_api::Table;
use quorate_config::Config;
use quorate_core::apply::{StateMachine, StoredState};
use quorate_core::cluster::membership::{Membership, server_version};
use quorate_core::lease::min_ttl;
use quorate_core::meta::ETCD_MEMBERS;
use quorate_core::types::{ClusterId, MemberId};
use quorate_core::v2::{Store, Timestamp};
use quorate_proto::{raftpb, walpb};
use quorate_telemetry::logging::with_causes;

use super::Plan;
use crate::disk::OsDisk;
use crate::offline::backend::{Backend, NamedEngine};
use crate::offline::error::OfflineError;
use crate::offline::job::Job;
use crate::offline::replayer::Replayer;
use crate::snap_dir::SnapDir;
use crate::snap_fallback::{self, Fallback};
use crate::wal::{self, RecoveredWal, SYNC_MARK};

/// The WAL entries that a restore has applied.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Replayed {
    pub entries: RangeInclusive<u64>,
    /// Those of `entries` that were not known to be committed. It may be empty.
    pub uncommitted: RangeInclusive<u64>,
}

/// The rest of the source's state. A file has none.
#[derive(Default)]
pub(super) struct SourceLog {
    /// The v2 state at the engine's applied index, or as near to it as can be read.
    v2: Option<Store>,
    /// The entries after that index.
    entries: Vec<raftpb::Entry>,
    commit: u64,
    /// Whether the source has run beside an older etcd, and so may be in doubt.
    knows_etcds: bool,
    accepts_loss: bool,
}

impl SourceLog {
    /// # Errors
    /// `Refused` if writes may be lost, unless the plan accepts that.
    pub(super) fn read(plan: &Plan, source: &Backend, job: &Job<'_>) -> Result<Self, OfflineError> {
        if !plan.from.is_dir() {
            return Ok(SourceLog::default());
        }
        let stored = StoredState::read(&*source.view()?, blank())
            .map_err(|error| source.unreadable(error.into()))?;
        let files = Files {
            snapshots: SnapDir::at(Arc::new(OsDisk), &plan.from.join("member/snap")),
            wal_dir: &plan.from.join("member/wal"),
            stored,
        };
        let etcds = source.view()?.get(Table::Meta, ETCD_MEMBERS);
        let knows_etcds = etcds.map_err(|error| source.unreadable(error.into()))?.is_some();
        let accepts_loss = plan.accepts_wal_loss;
        let why = match files.whole() {
            Ok(log) => return Ok(SourceLog { knows_etcds, accepts_loss, ..log }),
            Err(why) => why,
        };
        let (log, kept) = files.sound_part();
        if !plan.accepts_wal_loss {
            return Err(OfflineError::Refused(format!(
                "acknowledged writes may be lost: {why}. Restore another member's directory or a backup if you have \
                 one. Or pass --accept-wal-loss, with which {kept}"
            )));
        }
        job.progress.warn(format!("{kept}, because {why}"));
        Ok(SourceLog { knows_etcds, accepts_loss, ..log })
    }

    /// The size of the entries to replay.
    pub(super) fn bytes(&self) -> u64 {
        self.entries.iter().map(|entry| entry.data.len() as u64).sum()
    }

    pub(super) fn replayed(&self) -> Option<Replayed> {
        let (first, last) = (self.entries.first()?.index, self.entries.last()?.index);
        Some(Replayed { entries: first..=last, uncommitted: first.max(self.commit + 1)..=last })
    }

    /// Applies the entries to `engine`, which has the source's rows.
    pub(super) fn replay(
        &mut self,
        engine: NamedEngine,
        job: &Job<'_>,
    ) -> Result<NamedEngine, OfflineError> {
        // Only a replay needs the index of all keys.
        if self.entries.is_empty() && !self.knows_etcds {
            return Ok(engine);
        }
        let ttl_min = min_ttl(Config::default().raft.election_ms);
        let restored = StateMachine::restore(&*engine.view()?, blank(), ttl_min, server_version());
        let restored = restored.map_err(|error| engine.failed(error))?;
        let (mut machine, has_v2) = (restored.machine, self.v2.is_some());
        (machine.v2, machine.now) = (self.v2.take().unwrap_or_default(), now());
        let mut replayer =
            Replayer::new(engine, machine, restored.unfinished, &mut |_, _| job.check())?;
        for entry in &self.entries {
            job.check()?;
            replayer.apply(entry, &mut |_, _| job.check())?.map_err(|error| {
                OfflineError::Refused(format!(
                    "cannot replay the WAL: {}. To give up all that the engine lacks, move member/wal out of the \
                     source, and pass --accept-wal-loss",
                    with_causes(&error)
                ))
            })?;
        }
        if let Some(doubt) = replayer.machine.etcds().doubt().filter(|_| !self.accepts_loss) {
            return Err(OfflineError::Refused(format!(
                "acknowledged writes may be lost: what an etcd has made of entry {} of the WAL depends on its \
                 release. Start etcd on the directory, and save a snapshot. Or pass --accept-wal-loss",
                doubt.index
            )));
        }
        replayer.commit()?;
        self.v2 = has_v2.then_some(replayer.machine.v2);
        Ok(replayer.engine)
    }

    /// Returns the v2 state of the new cluster as JSON, or `None` if the source has none.
    pub(super) fn into_v2(self, plan: &Plan, job: &Job<'_>) -> Option<Vec<u8>> {
        let mut store = self.v2.filter(|store| store.shown().has_begun())?;
        if store.shown().is_astray() {
            let why = "this member had missed writes of the v2 API, so some of its keys may be old";
            job.progress.warn(why.to_owned());
        }
        let mut members = blank();
        members.restore(plan.members.values().cloned(), []);
        store.refound(&members, plan.bump_revision);
        Some(store.freeze().to_json())
    }
}

/// The files of the source, and what its engine records.
struct Files<'a> {
    snapshots: SnapDir,
    wal_dir: &'a Path,
    stored: StoredState,
}

impl Files<'_> {
    /// Reads all that a start of the member would. The error says why it cannot.
    fn whole(&self) -> Result<SourceLog, String> {
        let (dir, applied) = (self.wal_dir.display(), self.stored.applied.0);
        if !wal::has_log(&OsDisk, self.wal_dir).map_err(|error| with_causes(&error))? {
            return Err(format!(
                "{dir} has no WAL. If the member ran with --wal-dir, make this path a symbolic link to \
                 that directory, and restore again"
            ));
        }
        let (snapshot, log) = self.snapshot_and_log().map_err(|error| with_causes(&error))?;
        if log.last_index < applied {
            return Err(format!(
                "the WAL in {dir} ends at entry {}, and the engine has applied entry {applied}",
                log.last_index
            ));
        }
        if log.last_index < log.hard_state.commit {
            return Err(format!(
                "the WAL in {dir} ends at entry {}, and says that entry {} is committed",
                log.last_index, log.hard_state.commit
            ));
        }
        if log.start.index() > applied {
            return Err(format!(
                "the engine is at entry {applied}, and lacks the raft snapshot at entry {} from which the WAL goes \
                 on. To install that snapshot, start the member once, and stop it again",
                log.start.index()
            ));
        }
        let v2 = match snapshot {
            Some(snapshot) => {
                Some(Store::of_snapshot(&snapshot).map_err(|error| with_causes(&error))?)
            }
            None if self.is_of_etcd_without_v2() => None,
            None => {
                let path = self.snapshots.path_of(&log.start);
                return Err(format!("the snapshot file {} is missing or damaged", path.display()));
            }
        };
        self.split(v2, log.entries, log.hard_state.commit)
    }

    /// Returns the newest snapshot that can be read, and the WAL after it.
    fn snapshot_and_log(&self) -> Result<(Option<raftpb::Snapshot>, RecoveredWal), OfflineError> {
        let Files { snapshots, wal_dir, stored } = self;
        // A copy of a running member is a backup of an earlier moment, and has lost nothing.
        let log = match wal::is_live_copy(&OsDisk, wal_dir) {
            true => wal::read_unmarked(&OsDisk, wal_dir)?,
            false => wal::read_near(&OsDisk, wal_dir, self.newest_file().index(), wal::newest)?,
        };
        if log.start.index() == 0 {
            return Ok((Some(raftpb::Snapshot::default()), log));
        }
        if let Some(snapshot) = snapshots.load(&log.start)? {
            return Ok((Some(snapshot), log));
        }
        Ok(match snap_fallback::find(&OsDisk, snapshots, wal_dir, &log.start, stored.applied.0)? {
            Some(Fallback::Copy(snapshot)) => (Some(snapshot), log),
            Some(Fallback::Older(record, snapshot)) => {
                (Some(snapshot), wal::read(&OsDisk, wal_dir, |_| record)?)
            }
            None => (None, log),
        })
    }

    /// etcd deletes the sync mark. It has no v2 keys from 3.6 on, and no snapshot files from 3.8
    /// on.
    fn is_of_etcd_without_v2(&self) -> bool {
        let version = self.stored.members.cluster_version;
        !self.wal_dir.join(SYNC_MARK).exists()
            && version.is_some_and(|it| (it.major, it.minor) >= (3, 6))
    }

    /// Reads the newest snapshot file, and the WAL from there to its first damage. Also describes
    /// what that keeps.
    fn sound_part(&self) -> (SourceLog, String) {
        // Only the WAL names a snapshot whose file is lost.
        let newest = wal::read_unmarked(&OsDisk, self.wal_dir).map(|log| log.start);
        let (start, applied) =
            (newest.unwrap_or_else(|_| self.newest_file()), self.stored.applied.0);
        let snapshot = match start.index() {
            0 => Some(raftpb::Snapshot::default()),
            _ => self.snapshots.load(&start).ok().flatten(),
        };
        let v2 = snapshot.and_then(|snapshot| Store::of_snapshot(&snapshot).ok());
        let (entries, state) = wal::read_until_damage(&OsDisk, self.wal_dir, &start)
            .filter(|_| start.index() <= applied)
            .unwrap_or_default();
        let end = entries.last().map_or(start.index(), |last| last.index);
        let log = self.split(v2, entries, state.commit).unwrap_or_default();
        let last = log.entries.last().map_or(applied, |last| last.index);
        let v2 = match log.v2 {
            Some(_) if end == last => String::new(),
            Some(_) if end > 0 => {
                format!(", and any keys of the v2 API as they were at entry {end}")
            }
            _ => ", without any keys of the v2 API".to_owned(),
        };
        (log, format!("the data is restored as it was at entry {last}{v2}"))
    }

    /// Applies the entries that the engine has to `v2`, and keeps the rest.
    fn split(
        &self,
        mut v2: Option<Store>,
        mut entries: Vec<raftpb::Entry>,
        commit: u64,
    ) -> Result<SourceLog, String> {
        let StoredState { applied, members, .. } = &self.stored;
        let rest = entries.split_off(entries.partition_point(|entry| entry.index <= applied.0));
        if let Some(v2) = &mut v2 {
            v2.replay(&entries, members, now()).map_err(|error| with_causes(&error))?;
        }
        Ok(SourceLog { v2, entries: rest, commit, ..SourceLog::default() })
    }

    /// The record of the newest snapshot file, or that of the WAL's beginning.
    fn newest_file(&self) -> walpb::Snapshot {
        let name = self.snapshots.newest_name().ok().flatten();
        let (index, term) = name.map(|name| (name.index, name.term)).unzip();
        walpb::Snapshot { index, term, conf_state: None }
    }
}

/// The new cluster gets other members, so no limit of learners matters.
fn blank() -> Membership {
    Membership::new(ClusterId(0), MemberId(0), usize::MAX)
}

/// The time only sets the remaining TTLs that the history of events shows.
fn now() -> Timestamp {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    Timestamp(i64::try_from(since.as_nanos()).unwrap_or(i64::MAX))
}
