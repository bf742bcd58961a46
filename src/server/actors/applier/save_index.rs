//! Saves the index in a file: in the background while the store changes, and at an orderly stop.
//!
//! The batch that marks the moment of a file is durable before the file is written. So the engine has the mark at the
//! next start, whatever ends the member.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use actix::prelude::*;
use engine_api::Batch;
use tokio::sync::oneshot;

use super::Applier;
use crate::actors::answer;
use crate::actors::spawn::blocking;
use crate::core::mvcc::save_schedule::Schedule;
use crate::core::mvcc::saved_index::{Encoder, SavePoint};
use crate::storage::index_file::{IndexFile, NewFile};

/// Saves the index if the next start gains from it, at the full speed of the disk. The answer comes when nothing is
/// left to do.
#[derive(Message)]
#[rtype(result = "()")]
pub struct SaveIndex(pub oneshot::Sender<()>);

/// The pause after each MiB of a file. So a file takes at most 20 MiB of the disk in a second.
const PAUSE: Duration = Duration::from_millis(50);

/// The longest time of the timer for the next file. Later changes may make the file due earlier than the timer knows.
const LOOK: Duration = Duration::from_secs(60);

pub(super) struct IndexSaver {
    /// `None` if the index of this engine is not saved.
    file: Option<IndexFile>,
    schedule: Schedule,
    /// Whether a file is under way: the engine has or gets its mark, and the file is not complete.
    under_way: bool,
    /// Whether the engine was replaced after the file was begun.
    is_void: bool,
    /// Whether a timer will look whether a file is due.
    looks: bool,
    /// Whether a caller waits. Then the file is written without pauses.
    hurry: Arc<AtomicBool>,
    waiting: Vec<oneshot::Sender<()>>,
    /// Whether a batch was cut for the waiting callers.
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

    /// To be called when another engine has taken the place of the old engine.
    pub(super) fn replaced(&mut self) {
        self.schedule.forget();
        self.is_void = self.under_way;
    }
}

impl Applier {
    /// The index for a file, if it is time for a file. Marks the moment in `batch`, which was just cut and has to be
    /// durable.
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
            // Only here. If a file is due and cannot be begun, each timer would lead to the next at once.
            self.look_at_index(ctx);
            return None;
        }
        let before = schedule.last().map(|basis| basis.mark);
        let encoder = self.machine.save_index(self.deps.shared.next_id(), before, batch)?;
        *under_way = true;
        Some(encoder)
    }

    /// Writes the file. The engine has the mark on disk.
    pub(super) fn write_index(&mut self, encoder: Encoder, ctx: &mut Context<Self>) {
        let Some(file) = self.saving.file.clone() else { return };
        let basis = encoder.basis;
        let written = write(file, encoder, self.saving.hurry.clone()).into_actor(self);
        ctx.spawn(written.map(move |written, this, ctx| {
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
                Err(error) => {
                    this.saving.schedule.failed(now);
                    tracing::warn!(%error, "cannot save the index; the next start takes longer");
                }
            }
            this.tried_to_save(ctx);
        }));
    }

    /// Sets a timer for the next file, because no other change may follow that leads to a durable batch.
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
                // Otherwise there are buffered batches, which lead to a durable batch.
                this.batches.wants_durable = true;
                this.after_change(ctx);
            }
        });
    }

    /// Answers the callers that wait for the index. If they need a file, cuts a batch that begins the file.
    pub(super) fn tried_to_save(&mut self, ctx: &mut Context<Self>) {
        let IndexSaver { file, schedule, under_way, waiting, tried, .. } = &mut self.saving;
        if waiting.is_empty() || *under_way {
            return;
        }
        schedule.measured(self.deps.shared.sizes().live);
        let gains = file.is_some() && schedule.is_worth_it(self.machine.store.now());
        if gains && !std::mem::replace(tried, true) {
            self.batches.wants_durable = true;
            // Also while the committer is busy: the end of an earlier batch would end the wait without a file.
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

/// Writes a file in pieces, on a thread that may block. Answers its length.
async fn write(file: IndexFile, encoder: Encoder, hurry: Arc<AtomicBool>) -> io::Result<u64> {
    /// The rest of the work, or the length of the complete file.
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
        let next = blocking(move || {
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

    use super::*;
    use crate::actors::test_support::{PATIENCE, Rig, compact, hang, put};
    use crate::core::mvcc::Store;
    use crate::storage::disk::OsDisk;
    use crate::storage::test_support::installer;

    /// The revision of the saved index, which has to belong to the member's engine.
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

    /// A member that saves its index after 20 changes, and the place of the file.
    fn start(dir: &Path) -> (Rig, IndexFile) {
        let rig = Rig::start_saving(dir, true, 20);
        let file = installer(Arc::new(OsDisk), dir, true).index_file();
        (rig, file.expect("the engine has a place"))
    }

    async fn save(rig: &Rig) {
        let (reply, saved) = oneshot::channel();
        rig.applier.do_send(SaveIndex(reply));
        let saved = tokio::time::timeout(PATIENCE, saved).await;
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
            // The disk rests after the file of these keys.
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
                    assert!(started.elapsed() < PATIENCE, "no file has revision {revision}");
                    tokio::time::sleep(Duration::from_millis(5)).await;
                }
            }
            rig.stop().await;
        });
    }

    /// A member that stops still gets entries from the next leader.
    #[test]
    fn the_index_is_saved_although_batches_wait_for_the_engine() {
        let dir = tempfile::tempdir().unwrap();
        actix::System::new().block_on(async {
            let (mut rig, file) = start(dir.path());
            rig.found();
            rig.requests((0..50).map(|n| put(&format!("k{n}"), "1")).collect());
            rig.applied().await;
            let busy = hang(&rig.committer);
            // Four of these are a batch.
            let large = "v".repeat(1 << 20);
            for _ in 0..12 {
                rig.requests(vec![put("large", &large)]);
                rig.applied().await;
            }
            let (reply, saved) = oneshot::channel();
            rig.applier.do_send(SaveIndex(reply));
            drop(busy);
            let saved = tokio::time::timeout(PATIENCE, saved).await;
            saved.expect("an answer in time").expect("the applier runs");
            assert!(saved_revision(&rig, &file).is_some(), "answered without a file");
            rig.stop().await;
        });
    }
}
