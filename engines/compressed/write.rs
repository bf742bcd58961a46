//! Compresses the values of a batch, and commits it together with the catalog.

use std::collections::HashMap;
use std::sync::Arc;

use bytes::Bytes;
use engine_api::{Batch, Compression, Durability, Engine, EngineError, Op, Table};
use engine_checked::COMPRESSION_KEY;
use prost::Message;
use zstd::zstd_safe::DDict;

use crate::Compressed;
use crate::backoff::Backoff;
use crate::catalog::{Catalog, dictionary_key};
use crate::frame::{Encoder, Header, NO_DICTIONARY, is_frame, may_shrink};
use crate::learner::Learner;
use crate::sample::Trained;

/// What only the holder of the writer's lock may use.
#[derive(Default)]
pub(crate) struct Writer {
    /// As of the last commit.
    pub catalog: Catalog,
    /// The dictionary for new values, or nothing, and its encoder.
    pub dictionary: Bytes,
    encoder: Encoder,
    backoff: Backoff,
    /// It is created by the first commit that needs it.
    pub learner: Option<Learner>,
    /// A rewrite relies on the current dictionary, so nothing is learned meanwhile.
    pub is_rewriting: bool,
}

impl Writer {
    fn set_dictionary(&mut self, dictionary: Bytes) {
        (self.encoder, self.backoff) = (Encoder::new(&dictionary), Backoff::default());
        self.dictionary = dictionary;
    }

    /// Returns `op` with its value in the stored form.
    fn encode(&mut self, op: &Op) -> Op {
        let Op::Put { table: Table::Key, key, value } = op else { return op.clone() };
        let frame = if is_frame(value) {
            self.encoder.encode(value)
        } else if self.catalog.is_on && may_shrink(value) {
            self.backoff.attempt(value.len(), || self.encoder.encode(value))
        } else {
            None
        };
        Op::Put { table: Table::Key, key: key.clone(), value: frame.unwrap_or(value.clone()) }
    }
}

/// The values that `batch` puts into the key table.
pub(crate) fn values(batch: &Batch) -> impl Iterator<Item = &[u8]> {
    batch.ops.iter().filter_map(|op| match op {
        Op::Put { table: Table::Key, value, .. } => Some(&value[..]),
        _ => None,
    })
}

impl Compressed {
    /// Reads the catalog and the dictionaries.
    pub(crate) fn load(&self, writer: &mut Writer) -> Result<(), EngineError> {
        let view = self.inner.view()?;
        let Some(row) = view.get(Table::Meta, COMPRESSION_KEY)? else { return Ok(()) };
        writer.catalog = Catalog::decode(row)
            .map_err(|_| self.corrupt(Table::Meta, COMPRESSION_KEY, "the catalog is damaged"))?;
        for id in writer.catalog.clone().dictionaries() {
            let dictionary = view.get(Table::Meta, &dictionary_key(id))?.unwrap_or_default();
            self.add_decoder(id, &dictionary)?;
            if id == writer.catalog.current {
                writer.set_dictionary(dictionary);
            }
        }
        Ok(())
    }

    fn add_decoder(&self, id: u32, dictionary: &[u8]) -> Result<(), EngineError> {
        let decoder = DDict::try_create(dictionary)
            .filter(|decoder| decoder.get_dict_id().map(u32::from) == Some(id))
            .ok_or_else(|| {
                self.corrupt(Table::Meta, &dictionary_key(id), "the dictionary is damaged")
            })?;
        Arc::make_mut(&mut self.decoders.write()).insert(id, Arc::new(decoder));
        Ok(())
    }

    /// Commits a batch of the caller that is not empty.
    pub(crate) fn write(
        &self,
        writer: &mut Writer,
        batch: &Batch,
        durability: Durability,
    ) -> Result<(), EngineError> {
        if writer.catalog.is_on != self.is_on() {
            self.switch(writer, None)?;
        }
        if writer.catalog.is_needless() && !values(batch).any(is_frame) {
            return self.inner.commit(batch, durability);
        }
        let has_room = writer.catalog.dictionaries().count() < self.limits.dictionaries_max;
        if writer.catalog.is_on && has_room && !writer.is_rewriting {
            let has_dictionary = !writer.dictionary.is_empty();
            let new = || Learner::new(self.limits, self.settings.is_alone, has_dictionary);
            let values = values(batch).filter(|value| may_shrink(value));
            let trained = writer.learner.get_or_insert_with(new).learn(values, &writer.dictionary);
            if trained.is_some() {
                self.switch(writer, trained)?;
            }
        }
        let stored = Batch { ops: batch.ops.iter().map(|op| writer.encode(op)).collect() };
        self.write_stored(writer, stored, durability)
    }

    /// Records whether compression is on, and the dictionary for new values. A crash loses only the
    /// newest commits, so no row can survive one without its dictionary.
    pub(crate) fn switch(
        &self,
        writer: &mut Writer,
        trained: Option<Trained>,
    ) -> Result<(), EngineError> {
        let (mut batch, mut dictionary) = (Batch::default(), Bytes::new());
        let mut catalog =
            Catalog { is_on: self.is_on(), current: NO_DICTIONARY, ..writer.catalog.clone() };
        if let Some((trained, id)) = trained.zip(catalog.last_id.checked_add(1)) {
            (dictionary, catalog.current, catalog.last_id) = (trained.with_id(id), id, id);
            catalog.frames.insert(id, 0);
            batch.put(Table::Meta, dictionary_key(id), dictionary.clone());
            self.add_decoder(id, &dictionary)?;
        }
        self.commit_with(writer, catalog, batch, Durability::Buffered)?;
        writer.set_dictionary(dictionary);
        Ok(())
    }

    /// Commits rows that are in their stored form.
    pub(crate) fn write_stored(
        &self,
        writer: &mut Writer,
        batch: Batch,
        durability: Durability,
    ) -> Result<(), EngineError> {
        let catalog = self.count(writer.catalog.clone(), &batch)?;
        self.commit_with(writer, catalog, batch, durability)
    }

    /// Returns the catalog after `batch`. This reads the rows that the batch deletes or overwrites.
    fn count(&self, mut catalog: Catalog, batch: &Batch) -> Result<Catalog, EngineError> {
        let view = self.inner.view()?;
        // New revisions come after all others, and so need no lookup.
        let last_frame_max = match catalog.stored_bytes {
            0 => None,
            _ => view.last(Table::Key)?.map(|(key, _)| key),
        };
        let mut written = HashMap::with_capacity(batch.len());
        for op in &batch.ops {
            let (key, stored) = match op {
                Op::Put { table: Table::Key, key, value } => (key, &value[..]),
                Op::Delete { table: Table::Key, key } => (key, &[][..]),
                _ => continue,
            };
            let corrupt = |what| self.corrupt(Table::Key, key, what);
            let new = Header::of(stored).map_err(corrupt)?;
            let old = match written.insert(key, new) {
                Some(earlier) => earlier,
                None if last_frame_max.as_ref().is_some_and(|last| key <= last) => {
                    Header::of(&view.get(Table::Key, key)?.unwrap_or_default()).map_err(corrupt)?
                }
                None => None,
            };
            if let Some(old) = old {
                catalog.remove(old).ok_or_else(|| corrupt("the catalog does not count the row"))?;
            }
            if let Some(new) = new {
                catalog.add(new);
            }
        }
        Ok(catalog)
    }

    fn commit_with(
        &self,
        writer: &mut Writer,
        mut catalog: Catalog,
        mut batch: Batch,
        durability: Durability,
    ) -> Result<(), EngineError> {
        catalog.delete_unused(&mut batch);
        if catalog != writer.catalog {
            catalog.write(&mut batch);
        }
        self.inner.commit(&batch, durability)?;
        writer.catalog = catalog;
        self.publish(&writer.catalog);
        Ok(())
    }

    /// Drops the decoders that `catalog` no longer has, and updates the sizes.
    pub(crate) fn publish(&self, catalog: &Catalog) {
        let is_used = |id: &u32| catalog.frames.contains_key(id);
        if !self.decoders.read().keys().all(is_used) {
            Arc::make_mut(&mut self.decoders.write()).retain(|id, _| is_used(id));
        }
        let saved = catalog.value_bytes.saturating_sub(catalog.stored_bytes);
        // The values would also take page headers and branches, which redb counts as a sixteenth.
        let mut now = Compression::default();
        now.saved_bytes = saved + saved / 16;
        now.is_on = self.is_on();
        // A row that grows may split a full page in two.
        now.rewrite_bytes = catalog.stored_bytes + if now.is_on { 0 } else { 2 * saved };
        now.dictionaries = catalog.dictionaries().count();
        *self.summary.lock() = (now.is_on || !catalog.frames.is_empty()).then_some(now);
    }
}
