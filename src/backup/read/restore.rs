//! Turns the state at a moment into the data directory of a new cluster's member, or into a
//! snapshot file.

use std::io::{BufWriter, Write};
use std::path::Path;

use engine_api::{Batch, Durability, Table};
use engine_built_in::BuiltIn;
use engine_shared::replace::dir_of;
use quorate_core::alarm::Alarms;
use quorate_core::backup::Point;
use quorate_core::backup::choice::Moment;
use quorate_core::backup::layout::HistoryId;
use quorate_core::backup::succession;
use quorate_core::bbolt::{DigestWriter, ExportTarget, write_tables};
use quorate_core::cluster::cluster_version::{CLUSTER_VERSION, outlives_restore};
use quorate_core::cluster::downgrade::DOWNGRADE;
use quorate_core::cluster::membership::Membership;
use quorate_core::lease::LeaseTable;
use quorate_core::types::{ClusterId, MemberId};
use quorate_storage::FileError;
use quorate_storage::offline::directory::copy::{check_free_space, sync_dir};
use quorate_storage::offline::job::Job;
use quorate_storage::offline::restore::{
    Plan, Restored, Staging, raise_auth_revision, raise_revision,
};

use super::past::empty_engine;
use super::{Backup, Listed, Replayer, Replica};
use crate::catalog::if_sound;
use crate::error::BackupError;
use crate::ship::RESTORED_FILE;

/// How the restored cluster differs from the state in the backup.
#[derive(Clone, Debug)]
pub struct Renewal {
    pub bump: Bump,
    pub history: HistoryId,
}

/// How far a restore raises the revision. If it is raised at all, all earlier revisions become
/// compacted.
#[derive(Clone, Copy, Debug)]
pub enum Bump {
    By(u64),
    To(i64),
}

/// The result of a restore. Another restore with the same `point.index` and `bump` produces the
/// same state.
#[derive(Clone, Copy, Debug)]
pub struct Restoration {
    pub point: Point,
    pub bump: u64,
    pub keys: usize,
    pub leases: usize,
    /// Keys, directories, users and roles of the v2 API.
    pub v2_nodes: usize,
}

impl Restoration {
    /// The first revision of the new cluster.
    pub fn revision(&self) -> i64 {
        self.point.revision.saturating_add_unsigned(self.bump)
    }
}

impl Backup {
    /// Performs a dry run of a restore, and returns what the result would be.
    pub fn rehearse(
        &self,
        history: &Listed,
        moment: Moment,
        bump: Bump,
        job: &Job<'_>,
    ) -> Result<Restoration, BackupError> {
        self.past(history, moment, job)?.replica.renew(bump, true)
    }

    /// Returns the engine of the member that took the snapshot for `moment`, or the default engine
    /// if that one is unknown or in-memory. Also returns whether it compressed its values.
    pub fn source_engine(
        &self,
        history: &Listed,
        moment: Moment,
        job: &Job<'_>,
    ) -> Result<(&'static BuiltIn, bool), BackupError> {
        let manifest = self.manifest_for(history, moment, job)?;
        let engine =
            manifest.and_then(|it| Some((engine_built_in::find(&it.engine)?, it.compresses)));
        Ok(engine
            .filter(|(engine, _)| engine.home_in(Path::new("")).is_some())
            .unwrap_or((engine_built_in::DEFAULT, false)))
    }

    /// Returns the note for a cluster that begins at `revision` with a state of `read`.
    pub fn note(&self, read: &Listed, new: &HistoryId, revision: i64) -> succession::Restored {
        // The other members may have been restored earlier, and have begun the new history.
        let open = self.histories.iter().filter(|it| it.closed_by.is_none() && it.span.id != *new);
        // A history without a snapshot was no choice, and may yet get one.
        let open = open.filter(|it| it.span.first.is_some());
        succession::Restored {
            history: new.clone(),
            parent: read.span.id.clone(),
            revision: Some(revision),
            open: open.filter_map(|it| Some((it.span.id.clone(), it.head?.entry))).collect(),
        }
    }

    fn manifest_for(
        &self,
        history: &Listed,
        moment: Moment,
        job: &Job<'_>,
    ) -> Result<Option<crate::frame::Manifest>, BackupError> {
        let snapshots = &history.inventory.snapshots;
        // After a wrong clock, even the first snapshot's time may be later than `moment`.
        match snapshots.iter().rfind(|name| moment.includes(name.point)).or(snapshots.first()) {
            Some(name) => if_sound(self.manifest(&history.span.id, *name, job)),
            None => Ok(None),
        }
    }

    /// Creates the data directory that `plan` describes. The plan's `bump_revision` is ignored.
    ///
    /// # Errors
    /// The errors of [`Backup::replay`], and I/O errors. No partial directory is left behind.
    pub fn restore(
        &self,
        history: &Listed,
        moment: Moment,
        plan: &Plan,
        renewal: &Renewal,
        job: &Job<'_>,
    ) -> Result<(Restored, Restoration), BackupError> {
        let staging = Staging::check(plan)?.begin(&plan.from, job)?;
        let (work, bytes) = (staging.work(), self.manifest_for(history, moment, job)?);
        // Only the restore itself shows how much the rows shrink. It then fails when the disk does.
        if !plan.engine.compresses_new(&plan.options) {
            check_free_space(&work, bytes.map_or(0, |manifest| manifest.bytes), "restore")?;
        }
        let new_engine = || empty_engine(plan.engine, &plan.options, &work);
        let mut replica = self.replay(history, moment, &new_engine, job)?;
        // An older release, which keeps the auth revision, may restore the other members.
        let done = replica.renew(renewal.bump, plan.members.len() == 1)?;
        let Replayer { engine, machine, .. } = replica.state;
        let v2 = machine.v2.shown().has_begun().then(|| {
            let (mut v2, mut members) = (machine.v2, Membership::new(ClusterId(0), MemberId(0), 0));
            members.restore(plan.members.values().cloned(), []);
            v2.refound(&members, done.bump);
            v2.freeze().to_json()
        });
        let rewritten = staging.rewrite(&engine, 0, job)?;
        drop(engine);
        let note = self.note(history, &renewal.history, done.revision());
        let (path, json) = (work.join(RESTORED_FILE), serde_json::json!(note).to_string());
        std::fs::write(&path, json).map_err(FileError::at("write", &path))?;
        Ok((staging.finish(rewritten, v2, job)?, done))
    }

    /// Writes a snapshot file like that of `etcdctl snapshot save`, which also omits the keys of
    /// the v2 API.
    ///
    /// # Errors
    /// The errors of [`Backup::replay`], and I/O errors. No partial file is left behind.
    pub fn restore_file(
        &self,
        history: &Listed,
        moment: Moment,
        path: &Path,
        bump: Bump,
        job: &Job<'_>,
    ) -> Result<Restoration, BackupError> {
        if path.symlink_metadata().is_ok() {
            let path = path.display();
            return Err(BackupError::Refused(format!(
                "{path} exists, and a restore replaces nothing"
            )));
        }
        let file = tempfile::NamedTempFile::new_in(dir_of(path));
        let file = file.map_err(FileError::at("create", path))?;
        let mut past = self.past(history, moment, job)?;
        let done = past.replica.renew(bump, true)?;
        let engine = &past.replica.state.engine;
        job.progress.step("writing", engine.engine.space().unwrap_or_default().in_use);
        let mut out = DigestWriter::new(BufWriter::with_capacity(1 << 20, Watched(&file, job)));
        let written = write_tables(&*engine.view()?, ExportTarget::Client, &mut out);
        job.check()?;
        written.map_err(|error| BackupError::Refused(format!("{}: {error}", path.display())))?;
        let flushed = out.finish().and_then(|mut out| out.flush());
        flushed.and_then(|()| file.as_file().sync_all()).map_err(FileError::at("write", path))?;
        file.persist_noclobber(path)
            .map_err(|failed| FileError::at("create", path)(failed.error))?;
        sync_dir(dir_of(path))?;
        Ok(done)
    }
}

impl Replica {
    /// Clears the state that applied only to the old cluster, and raises the revision.
    fn renew(&mut self, bump: Bump, with_auth: bool) -> Result<Restoration, BackupError> {
        let (machine, mut batch) = (&mut self.state.machine, Batch::default());
        // Leases restart with their full TTL, because their holders need time to find the new
        // cluster.
        for (id, _) in machine.leases.clone().iter() {
            machine.leases.checkpoint(id, 0);
            let record = machine.leases.record(id).expect("the table has listed it");
            batch.put(Table::Lease, LeaseTable::record_key(id), record);
        }
        for alarm in machine.alarms.list(None) {
            batch.delete(Table::Alarm, Alarms::record(MemberId(alarm.member_id), alarm.alarm));
        }
        if !outlives_restore(machine.members.cluster_version, machine.members.downgrade) {
            batch.delete(Table::Cluster, CLUSTER_VERSION);
        }
        batch.delete(Table::Cluster, DOWNGRADE);
        let revision = self.point.revision;
        let bump = match bump {
            Bump::By(bump) => bump,
            Bump::To(safe) => safe.saturating_sub(revision).max(0) as u64,
        };
        raise_revision(&mut batch, revision, bump)?;
        let auth_bump = if with_auth { bump } else { 0 };
        let raised = raise_auth_revision(&mut batch, &*self.state.engine.view()?, auth_bump);
        raised.map_err(|error| self.state.engine.failed(error))?;
        let committed = self.state.engine.engine.commit(&batch, Durability::Buffered);
        committed.map_err(|error| self.state.engine.failed(error))?;
        Ok(Restoration {
            point: self.point,
            bump,
            keys: machine.store.now().keys_in(&[0], &[0]),
            leases: machine.leases.len(),
            v2_nodes: machine.v2.tree().used(),
        })
    }
}

/// A writer that reports its progress and can be interrupted.
struct Watched<'a, W>(W, &'a Job<'a>);

impl<W: Write> Write for Watched<'_, W> {
    fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
        self.1.check().map_err(std::io::Error::other)?;
        let written = self.0.write(bytes)?;
        self.1.progress.add(written as u64);
        Ok(written)
    }

    fn flush(&mut self) -> std::io::Result<()> {
        self.0.flush()
    }
}
