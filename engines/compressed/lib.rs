//! Wraps an engine, and compresses each value of its key table alone, with zstd and a dictionary.
//! Views and commits see only the uncompressed values.
//!
//! The wrapper has no file of its own. The dictionaries, and a catalog that counts the rows of
//! each, are hidden rows in the same engine, and change in ordinary commits. So whatever a crash
//! leaves is consistent.
//!
//! It lies above the row checksums, which so cover the compressed rows, the dictionaries and the
//! catalog: zstd is given no byte that has changed on disk. Each frame also has the checksum of its
//! value, against faults in memory or in the library.
//!
//! An engine without compression has no hidden row, and stays in the format of earlier releases.

#![forbid(unsafe_code)]

mod backoff;
mod catalog;
mod frame;
mod learner;
mod rewrite;
mod sample;
mod view;
mod write;

use std::cell::OnceCell;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicI64, Ordering};
use std::sync::{Arc, OnceLock};

use engine_api::{
    Abilities, About, Batch, Checksums, Compression, Durability, Engine, EngineError, EngineExt,
    InPlace, Op, Reclaimed, Reclaiming, Shrink, Space, Table, ValueFile, View,
};
use engine_checked::Checked;
use engine_shared::poison::Poison;
use engine_shared::reclaim::ReclaimLock;
use parking_lot::{FairMutex, Mutex, RwLock};

use catalog::is_hidden;
use frame::{Decoders, Encoder, VALUE_BYTES_MAX, is_frame};
use learner::Limits;
use view::CompressedView;
use write::Writer;

/// How an engine is wrapped.
#[derive(Clone, Copy, Default, Debug)]
pub struct Settings {
    /// Whether to compress new values. With `None`, the engine stays as it is.
    pub is_on: Option<bool>,
    /// Whether this is a bulk load, for which no client waits. Commits then wait for the training
    /// of dictionaries, so that the first rows have one too.
    pub is_alone: bool,
    /// The most bytes that a reclaim rewrites in a second, or 0 for no limit.
    pub reclaim_rate: u64,
}

/// An engine that can compress.
pub struct Compressed {
    inner: Checked,
    dir: PathBuf,
    settings: Settings,
    limits: Limits,
    /// It is fair, so that a commit gets its turn between two steps of a rewrite.
    writer: FairMutex<Writer>,
    /// A decoder is added before the commit that stores its dictionary, and removed after the one
    /// that deletes it.
    decoders: RwLock<Arc<Decoders>>,
    /// It has its own lock, so that nobody waits for a commit to read it.
    summary: Mutex<Option<Compression>>,
    /// The place and kind of the first damage that was found. The next commit fails with it, even
    /// if the reader only logged it.
    damage: OnceLock<(String, &'static str)>,
    /// By how much the running reclaim's rewrite has raised the bytes in use. LMDB counts whole
    /// pages, and rows that change their length leave those part empty until the copy.
    slack: AtomicI64,
    poison: Poison,
    reclaiming: ReclaimLock,
}

impl Compressed {
    /// Wraps `inner`, whose files are in `dir`. Opening writes nothing: the next commit or reclaim
    /// records a changed setting.
    ///
    /// # Errors
    /// `Corrupt` if the catalog or a dictionary is damaged or lost.
    pub fn open(inner: Checked, dir: &Path, settings: Settings) -> Result<Self, EngineError> {
        let mut engine = Compressed {
            inner,
            dir: dir.to_path_buf(),
            settings,
            limits: Limits::DEFAULT,
            writer: FairMutex::default(),
            decoders: RwLock::default(),
            summary: Mutex::default(),
            damage: OnceLock::new(),
            slack: AtomicI64::new(0),
            poison: Poison::default(),
            reclaiming: ReclaimLock::default(),
        };
        let mut writer = Writer::default();
        engine.load(&mut writer)?;
        engine.settings.is_on.get_or_insert(writer.catalog.is_on);
        engine.publish(&writer.catalog);
        engine.writer = FairMutex::new(writer);
        Ok(engine)
    }

    /// Whether new values are compressed. The engine of an earlier release first needs its row
    /// checksums.
    fn is_on(&self) -> bool {
        self.settings.is_on == Some(true) && self.inner.are_complete()
    }

    fn open_view(&self) -> Result<CompressedView<'_>, EngineError> {
        // No decoder can be added or removed while the view is opened.
        let decoders = self.decoders.read();
        let stored = self.inner.view()?;
        let decoders = Arc::clone(&decoders);
        Ok(CompressedView { engine: self, stored, decoders, has_catalog: OnceCell::new() })
    }

    /// Runs `work` under the writer's lock. If `work` fails, no later commit may succeed.
    fn as_writer<T>(
        &self,
        work: impl FnOnce(&mut Writer) -> Result<T, EngineError>,
    ) -> Result<T, EngineError> {
        let mut writer = self.writer.lock();
        self.poison.check()?;
        let result = match self.damage.get() {
            Some((at, what)) => Err(EngineError::Corrupt { at: at.clone(), what: (*what).into() }),
            None => work(&mut writer),
        };
        result.map_err(|error| self.poison.stop(error))
    }

    /// Records damage, and returns its error.
    fn corrupt(&self, table: Table, key: &[u8], what: &'static str) -> EngineError {
        let at = format!("{}, table {table}, key {}", self.dir.display(), key.escape_ascii());
        self.damage.get_or_init(|| (at.clone(), what));
        EngineError::Corrupt { at, what: what.to_owned() }
    }

    fn refuse_unstorable(&self, batch: &Batch) -> Result<(), EngineError> {
        batch.refuse_empty_keys()?;
        for Op::Put { table, key, .. } | Op::Delete { table, key } in &batch.ops {
            if is_hidden(*table, key) {
                return Err(EngineError::Unusable(format!(
                    "the key {} of table {table} is reserved for compression",
                    key.escape_ascii()
                )));
            }
        }
        let fits = |value: &[u8]| value.len() <= VALUE_BYTES_MAX && self.inner.are_complete();
        match write::values(batch).all(|value| !is_frame(value) || fits(value)) {
            true => Ok(()),
            false => Err(EngineError::Unusable(
                "a value for table key begins like a zstd frame, and cannot be stored in one"
                    .into(),
            )),
        }
    }

    fn rewrite_and(
        &self,
        rate: u64,
        reclaim: impl FnOnce() -> Result<Reclaimed, EngineError>,
    ) -> Result<Reclaimed, EngineError> {
        let _running = self.reclaiming.begin();
        let before = self.inner.space()?.size;
        let reclaimed =
            self.rewrite(rate).and_then(|()| self.reclaiming.check()).and_then(|()| reclaim());
        self.slack.store(0, Ordering::Relaxed);
        Ok(Reclaimed { before, ..reclaimed? })
    }

    /// The bytes in use as if no value were compressed.
    fn uncompressed_bytes(&self) -> Result<u64, EngineError> {
        Ok(self.inner.space()?.in_use + self.compression().map_or(0, |now| now.saved_bytes))
    }
}

impl Compressed {
    fn compression(&self) -> Option<Compression> {
        *self.summary.lock()
    }
}

impl Engine for Compressed {
    fn about(&self) -> &'static About {
        self.inner.about()
    }

    fn view(&self) -> Result<Box<dyn View + '_>, EngineError> {
        Ok(Box::new(self.open_view()?))
    }

    fn commit(&self, batch: &Batch, durability: Durability) -> Result<(), EngineError> {
        self.as_writer(|writer| {
            self.refuse_unstorable(batch)?;
            match batch.is_empty() {
                true => self.inner.commit(batch, durability),
                false => self.write(writer, batch, durability),
            }
        })
    }

    fn space(&self) -> Result<Space, EngineError> {
        let (space, slack) = (self.inner.space()?, self.slack.load(Ordering::Relaxed).max(0));
        let compression = self.compression();
        // Values count uncompressed, so that what fits the quota also fits it in etcd.
        let in_use = space.in_use + compression.map_or(0, |now| now.saved_bytes);
        // A long value may shrink into a small row, so it is sure of only what both files have.
        let value_file = space.value_file.map(|file| match self.is_on() {
            true => ValueFile { free_bytes: file.free_bytes.min(file.other_free_bytes), ..file },
            false => file,
        });
        Ok(Space { in_use: in_use.saturating_sub(slack as u64), value_file, compression, ..space })
    }

    fn reclaim(&self) -> Result<Reclaimed, EngineError> {
        self.rewrite_and(self.settings.reclaim_rate, || self.inner.reclaim())
    }

    fn abilities(&self) -> Abilities<'_> {
        let inner = self.inner.abilities();
        Abilities { reclaiming: Some(self), shrink: inner.shrink.and(Some(self)), ..inner }
    }
}

impl Reclaiming for Compressed {
    fn cancel(&self) {
        self.reclaiming.cancel();
        self.inner.cancel_reclaim();
    }

    fn run_alone(&self) -> Result<Reclaimed, EngineError> {
        self.rewrite_and(0, || self.inner.reclaim_alone())
    }

    fn room(&self) -> Option<u64> {
        self.inner.reclaim_room()
    }
}

impl Shrink for Compressed {
    fn estimate(&self) -> InPlace {
        let mut in_place = self.inner.in_place().unwrap_or_default();
        // The dictionaries stay, with their pieces of deleted values.
        in_place.erases &= self.compression().is_none();
        in_place
    }

    /// Leaves the values in their stored forms, because a rewrite needs room.
    fn run(&self, is_alone: bool) -> Result<Reclaimed, EngineError> {
        self.inner.shrink(is_alone)
    }
}

/// Tells what rows would take in a new engine, for checks of disk space.
pub struct Estimator(Option<Encoder>);

impl Estimator {
    pub fn new(compresses: bool) -> Self {
        Estimator(compresses.then(Encoder::default))
    }

    /// Returns the length of the key and the stored value. It uses no dictionary, so an engine
    /// usually takes less.
    pub fn row_bytes(&mut self, table: Table, key: &[u8], value: &[u8]) -> u64 {
        let encoder = self.0.as_mut().filter(|_| table == Table::Key);
        (key.len() + encoder.map_or(value.len(), |encoder| encoder.stored_bytes(value))) as u64
    }
}

/// Decodes any bytes as a row and as a dictionary.
#[doc(hidden)]
pub fn fuzz(bytes: &[u8]) {
    frame::fuzz(bytes);
}

#[cfg(test)]
mod tests;
