//! Saves the in-memory key index to a file, which speeds up the next start. Saves run in the
//! background and at a clean shutdown.
//!
//! A marker in the engine ties the file to the engine's state. The batch with the marker is synced
//! before the file is written, so the marker survives any crash that the file survives.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use actix::prelude::*;
use engine_api::Batch;
use quorate_core::mvcc::save_schedule::Schedule;
use quorate_core::mvcc::saved_index::{Encoder, SavePoint};
use quorate_core::space::space_account::Writer;
use quorate_storage::index_file::{IndexFile, NewFile};
use tokio::sync::oneshot;

use super::Applier;
use crate::actors::answer;
use crate::runtime::spawn::blocking;
use crate::state::shared::SpaceReservation;

/// Saves the key index without throttling, if that would speed up the next start. Replies when
/// done.
#[derive(Message)]
#[rtype(result = "()")]
pub struct SaveIndex(pub oneshot::Sender<()>);

/// The file of the saved index was removed, to make room on the disk.
#[derive(Message)]
#[rtype(result = "()")]
pub struct IndexDropped;

/// The disk space that a save reserves for each revision, with its share of the keys.
const REVISION_BYTES: u64 = 64;

/// The pause for each MiB written, which limits a background save to 20 MiB/s.
const PAUSE: Duration = Duration::from_millis(50);

/// The longest interval between checks whether a save is due. New writes can make a save due
/// earlier.
const LOOK: Duration = Duration::from_secs(60);

pub(super) struct IndexSaver {
    /// The file for the key index. `None` if the index is not saved with this engine.
    file: Option<IndexFile>,
    schedule: Schedule,
    /// Whether a save is in progress, from cutting the marker's batch until the file is complete.
    under_way: bool,
    /// Whether the engine was replaced during this save, which makes the file useless.
    is_void: bool,
    /// Whether the timer for the next check is running.
    looks: bool,
    /// Set by `SaveIndex`, to turn throttling off.
    hurry: Arc<AtomicBool>,
    waiting: Vec<oneshot::Sender<()>>,
    /// Whether a batch was already cut to start a save for the callers in `waiting`.
    tried: bool,
}

impl IndexSaver {
    pub(super) fn new(file: Option<IndexFile>, changes_min: u64, last: Option<SavePoint>) -> Self {
        IndexSaver {
            file,
            schedule: Schedule::new(changes_min, last),
            under_way: false,
            is_void: false,
            looks: false,
            hurry: Arc::default(),
            waiting: Vec::new(),
            tried: false,
        }
    }

    /// Call this when a snapshot has replaced the engine.
    pub(super) fn replaced(&mut self) {
        self.schedule.forget();
        self.is_void = self.under_way;
    }
}

impl Applier {
    /// If a save is due, adds its marker to `batch` and returns the key index to write. `batch`
    /// must be freshly cut and durable.
    pub(super) fn begin_key_index_save(
        &mut self,
        batch: &mut Batch,
        ctx: &mut Context<Self>,
    ) -> Option<Encoder> {
        let IndexSaver { file, schedule, under_way, waiting, .. } = &mut self.saving;
        let store = self.machine.store.now();
        schedule.measured(self.deps.shared.sizes().live);
        let wanted = match waiting.is_empty() {
            true => schedule.is_due(store, self.deps.shared.now()),
            false => schedule.is_worth_it(store),
        };
        if file.is_none() || *under_way {
            return None;
        }
        if !wanted {
            // Start the timer only if no save is due. If a save were due but could not start, the
            // timer would fire in a busy loop.
            self.look_at_index(ctx);
            return None;
        }
        let before = schedule.last().map(|basis| basis.mark);
        let encoder = self.machine.save_index(self.deps.shared.next_id(), before, batch)?;
        *under_way = true;
        Some(encoder)
    }

    /// Writes the file in the background. The marker must be durable by now.
    pub(super) fn write_index(&mut self, encoder: Encoder, ctx: &mut Context<Self>) {
        let Some(file) = self.saving.file.clone() else { return };
        let basis = encoder.basis;
        let (shared, hurry) = (self.deps.shared.clone(), self.saving.hurry.clone());
        let bytes = self.machine.store.now().index().revisions() as u64 * REVISION_BYTES;
        let written = async move {
            let reservation = shared.reserve_space(Writer::SavedIndex, bytes).await;
            write(file, encoder, hurry, reservation.map_err(|_| io::ErrorKind::StorageFull)?).await
        };
        ctx.spawn(written.into_actor(self).map(move |written, this, ctx| {
            let now = this.deps.shared.now();
            this.saving.under_way = false;
            let is_void = std::mem::take(&mut this.saving.is_void);
            match written {
                Ok(_) if is_void => {}
                Ok(bytes) => {
                    this.saving.schedule.saved(basis, bytes, now);
                    tracing::debug!(revision = basis.revision, bytes, "saved the index");
                    this.look_at_index(ctx);
                }
                Err(error) if error.kind() == io::ErrorKind::StorageFull => {
                    this.saving.schedule.failed(now);
                    tracing::debug!("the index is not saved, because the disk is low on space");
                }
                Err(error) => {
                    this.saving.schedule.failed(now);
                    tracing::warn!(%error, "cannot save the index; the next start takes longer");
                }
            }
            this.tried_to_save(ctx);
        }));
    }

    /// Starts a timer for the next save, since an idle store cuts no durable batch to trigger it.
    fn look_at_index(&mut self, ctx: &mut Context<Self>) {
        let IndexSaver { file, schedule, under_way, looks, .. } = &mut self.saving;
        if file.is_none() || *under_way || *looks {
            return;
        }
        let Some(due) = schedule.due(self.machine.store.now()) else { return };
        *looks = true;
        let left = Duration::from_millis(due.since_ms(self.deps.shared.now()));
        ctx.run_later(left.min(LOOK), |this, ctx| {
            this.saving.looks = false;
            let now = this.deps.shared.now();
            if !this.saving.schedule.is_due(this.machine.store.now(), now) {
                this.look_at_index(ctx);
            } else if !this.saving.under_way && this.batches.durability.due().is_none() {
                // Request a durable batch to start the save. With unsynced batches, a durable batch
                // would already be scheduled.
                this.batches.wants_durable = true;
                this.after_change(ctx);
            }
        });
    }

    /// Cuts the batch that starts a save for the callers of `SaveIndex`. Replies to them instead if
    /// the save has finished or is not worthwhile.
    pub(super) fn tried_to_save(&mut self, ctx: &mut Context<Self>) {
        let IndexSaver { file, schedule, under_way, waiting, tried, .. } = &mut self.saving;
        if waiting.is_empty() || *under_way {
            return;
        }
        schedule.measured(self.deps.shared.sizes().live);
        let gains = file.is_some() && schedule.is_worth_it(self.machine.store.now());
        if gains && !std::mem::replace(tried, true) {
            self.batches.wants_durable = true;
            // Cut even during a commit. Otherwise an earlier batch's completion would reply to the
            // callers before the save has started.
            self.cut(ctx);
            return;
        }
        for waiting in waiting.drain(..) {
            answer(waiting, ());
        }
    }
}

impl Handler<SaveIndex> for Applier {
    type Result = ();

    fn handle(&mut self, SaveIndex(reply): SaveIndex, ctx: &mut Self::Context) {
        self.saving.hurry.store(true, Ordering::Relaxed);
        self.saving.waiting.push(reply);
        self.saving.tried = false;
        self.tried_to_save(ctx);
    }
}

impl Handler<IndexDropped> for Applier {
    type Result = ();

    fn handle(&mut self, _: IndexDropped, _: &mut Self::Context) {
        self.saving.schedule.forget();
    }
}

/// Writes the file in chunks on the blocking pool, and returns its size.
async fn write(
    file: IndexFile,
    encoder: Encoder,
    hurry: Arc<AtomicBool>,
    reservation: SpaceReservation,
) -> io::Result<u64> {
    /// The state after writing a chunk: the remaining work, or the size of the finished file.
    enum Step {
        Left(Box<Encoder>, NewFile),
        Done(u64),
    }

    let create = blocking(move || file.create().map(|new| Step::Left(Box::new(encoder), new)));
    let mut step = create.await.map_err(io::Error::other)??;
    loop {
        let (mut encoder, mut new) = match step {
            Step::Left(encoder, new) => (encoder, new),
            Step::Done(bytes) => return Ok(bytes),
        };
        let hurries = hurry.load(Ordering::Relaxed);
        if !hurries {
            tokio::time::sleep(PAUSE).await;
        }
        let is_revoked = reservation.is_revoked();
        let next = blocking(move || {
            if is_revoked {
                return Err(io::ErrorKind::StorageFull.into());
            }
            let Some(piece) = encoder.next() else { return new.finish().map(Step::Done) };
            new.append(&piece)?;
            if !hurries {
                new.send()?;
            }
            Ok(Step::Left(encoder, new))
        });
        step = next.await.map_err(io::Error::other)??;
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use quorate_core::mvcc::Store;
    use quorate_storage::disk::OsDisk;
    use quorate_storage::test_support::installer;

    use super::*;
    use crate::actors::test_support::{Rig, TIMEOUT, compact, hang, put};

    /// Returns the revision of the saved index, and checks that the index matches the engine.
    fn saved_revision(rig: &Rig, file: &IndexFile) -> Option<i64> {
        let saved = file.read().expect("a whole file")?;
        let revision = saved.basis().revision;
        let now = rig.shared.published.load();
        let view = now.engine.view().expect("a view");
        let resumed = Store::resume(&*view, saved).expect("it belongs to this engine").store;
        let restored = Store::restore(&*view).expect("a sound engine").store;
        assert_eq!(resumed.now().live_keys(), restored.now().live_keys());
        let hash = |store: &Store| store.now().hash_kv(&*view, 0).expect("a hash");
        assert_eq!(hash(&resumed), hash(&restored));
        Some(revision)
    }

    /// Starts a member that saves its key index after 20 changes, and returns it with its file.
    fn start(dir: &Path) -> (Rig, IndexFile) {
        let rig = Rig::start_saving(dir, true, 20);
        let file = installer(Arc::new(OsDisk), dir, true).index_file();
        (rig, file.expect("the engine has a place"))
    }

    async fn save(rig: &Rig) {
        let (reply, saved) = oneshot::channel();
        rig.applier.do_send(SaveIndex(reply));
        let saved = tokio::time::timeout(TIMEOUT, saved).await;
        saved.expect("an answer in time").expect("the applier runs");
    }

    #[test]
    fn the_index_is_saved_in_the_background_and_at_a_stop() {
        let dir = tempfile::tempdir().unwrap();
        actix::System::new().block_on(async {
            let (mut rig, file) = start(dir.path());
            rig.found();
            rig.requests((0..5).map(|n| put(&format!("k{n}"), "1")).collect());
            rig.applied().await;
            save(&rig).await;
            assert_eq!(saved_revision(&rig, &file), None, "a start reads so few in no time");

            rig.requests((0..50).map(|n| put(&format!("k{n}"), "2")).collect());
            rig.applied().await;
            let (reply, durable) = oneshot::channel();
            rig.applier.do_send(super::super::Checkpoint(reply));
            durable.await.expect("the applier runs");
            while saved_revision(&rig, &file).is_none() {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
            assert_eq!(saved_revision(&rig, &file), Some(56));

            rig.requests((0..10).map(|n| put(&format!("k{n}"), "3")).collect());
            rig.applied().await;
            save(&rig).await;
            assert_eq!(saved_revision(&rig, &file), Some(56), "it is still good");
            rig.requests(vec![compact(60), put("k1", "4")]);
            rig.applied().await;
            save(&rig).await;
            assert_eq!(saved_revision(&rig, &file), Some(67), "the compaction went beyond it");
            rig.stop().await;
        });
    }

    #[test]
    fn the_last_changes_are_saved_although_no_other_follows() {
        let dir = tempfile::tempdir().unwrap();
        actix::System::new().block_on(async {
            let (mut rig, file) = start(dir.path());
            rig.found();
            // Long keys make the first file large enough to delay the second save.
            let name = "k".repeat(10_000);
            for value in ["1", "2"] {
                rig.requests((0..50).map(|n| put(&format!("{n}{name}"), value)).collect());
                rig.applied().await;
                let (reply, durable) = oneshot::channel();
                rig.applier.do_send(super::super::Checkpoint(reply));
                durable.await.expect("the applier runs");
                let revision = rig.shared.published.load().store.revision();
                let started = std::time::Instant::now();
                while saved_revision(&rig, &file) != Some(revision) {
                    assert!(started.elapsed() < TIMEOUT, "no file has revision {revision}");
                    tokio::time::sleep(Duration::from_millis(5)).await;
                }
            }
            rig.stop().await;
        });
    }

    /// A stopping member still receives entries from the next leader.
    #[test]
    fn the_index_is_saved_although_batches_wait_for_the_engine() {
        let dir = tempfile::tempdir().unwrap();
        actix::System::new().block_on(async {
            let (mut rig, file) = start(dir.path());
            rig.found();
            rig.requests((0..50).map(|n| put(&format!("k{n}"), "1")).collect());
            rig.applied().await;
            let busy = hang(&rig.committer);
            // Four of these fill a batch.
            let large = "v".repeat(1 << 20);
            for _ in 0..12 {
                rig.requests(vec![put("large", &large)]);
                rig.applied().await;
            }
            let (reply, saved) = oneshot::channel();
            rig.applier.do_send(SaveIndex(reply));
            drop(busy);
            let saved = tokio::time::timeout(TIMEOUT, saved).await;
            saved.expect("an answer in time").expect("the applier runs");
            assert!(saved_revision(&rig, &file).is_some(), "answered without a file");
            rig.stop().await;
        });
    }
}
