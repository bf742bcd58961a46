//! Replays a history, and compares the result with everything that the cluster recorded: the
//! changes of each entry, the digests in segments, and each later snapshot.

use quorate_core::backup::Point;
use quorate_core::backup::choice::Moment;
use quorate_core::backup::layout::Name;
use quorate_storage::offline::job::Job;

use super::past::scratch_engine;
use super::{Backup, Listed, Replica};
use crate::catalog::History;
use crate::error::{BackupError, Flaw};
use crate::time::Shown;

/// The result of a verification.
#[derive(Default, Debug)]
pub struct Verified {
    pub snapshots: u64,
    pub entries: u64,
    /// The number of recorded states that the replay was compared with.
    pub comparisons: u64,
    /// Error messages, each of which names an object.
    pub problems: Vec<String>,
    /// The restorable ranges, each as its first and last point.
    pub restorable: Vec<(Point, Point)>,
}

impl Verified {
    /// Records a bad-object error as a problem, and maps it to `None`.
    fn sound<T>(&mut self, result: Result<T, BackupError>) -> Result<Option<T>, BackupError> {
        match result {
            Err(error @ (BackupError::Object(_) | BackupError::Broken { .. })) => {
                self.problems.push(error.to_string());
                Ok(None)
            }
            result => result.map(Some),
        }
    }

    fn count(&mut self, replica: &mut Replica) {
        self.entries += std::mem::take(&mut replica.entries);
        self.comparisons += std::mem::take(&mut replica.comparisons);
    }
}

impl Backup {
    /// Verifies an entire history or, given `moment`, only what a restore of that moment reads.
    /// Needs disk space for two copies of the database.
    ///
    /// # Errors
    /// Errors of the store, the keys and the temporary engines. Bad objects are reported in the
    /// result instead.
    pub fn verify(
        &self,
        history: &Listed,
        moment: Option<Moment>,
        job: &Job<'_>,
    ) -> Result<Verified, BackupError> {
        let (id, mut verified) = (&history.span.id, Verified::default());
        let (store, own) = (self.store.clone(), id.clone());
        let origin = async move { History { store: &*store, id: &own }.origin().await };
        verified.sound(self.downloader.start(origin).wait(job))?;
        let mut snapshots = &history.inventory.snapshots[..];
        let entry = moment.map(|moment| self.resolve(history, moment, job)).transpose()?;
        if let Some(entry) = entry {
            let used = snapshots.iter().rposition(|name| entry.includes(name.point));
            snapshots = used.map_or(&[], |at| &snapshots[at..=at]);
        }
        // The replica is dropped before its directory.
        let mut replayed: Option<(Replica, _)> = None;
        for (at, name) in snapshots.iter().enumerate() {
            let dir = self.scratch_dir()?;
            let loaded = self.load(id, *name, scratch_engine(dir.path())?, job);
            if let Some(loaded) = verified.sound(loaded)? {
                verified.snapshots += 1;
                match replayed.take() {
                    Some((replica, _dir)) => {
                        verified.comparisons += 1;
                        let shown = Name::Snapshot(*name).of(id);
                        verified.sound(compare(replica, &loaded, &shown))?;
                    }
                    None => verified.restorable.push((name.point, name.point)),
                }
                replayed = Some((loaded, dir));
            }
            let Some((replica, _)) = &mut replayed else { continue };
            let next = snapshots.get(at + 1).map(|next| Moment::Index(next.point.index));
            let [entry, end] = [entry, moment].map(|it| next.or(it).unwrap_or(Moment::Newest));
            let advanced = self.advance_through(replica, history, entry, end, job);
            for (from, to) in replica.steps_back.drain(..) {
                let (from, to) = (Shown(from), Shown(to));
                job.progress.warn(format!(
                    "a clock was wrong: in history {id}, the time goes back from {from} to {to}"
                ));
            }
            verified.count(replica);
            verified.restorable.last_mut().expect("a snapshot has begun it").1 = replica.point;
            if verified.sound(advanced)?.is_none() {
                replayed = None;
            }
        }
        Ok(verified)
    }
}

/// Compares a replayed state with the snapshot `name`, which was taken at the same entry.
fn compare(mut replayed: Replica, snapshot: &Replica, name: &str) -> Result<(), BackupError> {
    replayed.compare(name, &snapshot.digests())?;
    let (mut ours, mut theirs) = (replayed.range(b"", b"\0"), snapshot.range(b"", b"\0"));
    loop {
        match (ours.next().transpose()?, theirs.next().transpose()?) {
            (None, None) => return Ok(()),
            (ours, theirs) if ours == theirs => {}
            (ours, theirs) => {
                let key = ours.into_iter().chain(theirs).map(|found| found.key).min();
                let what = format!("at key {}", key.unwrap_or_default().escape_ascii());
                return Err(Flaw::Differs(what).of(name).into());
            }
        }
    }
}
