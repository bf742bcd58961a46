//! The hidden rows in the table `meta`: the catalog, which counts the compressed values, and the
//! dictionaries.

use std::collections::BTreeMap;

use engine_api::{Batch, Table};
use engine_checked::COMPRESSION_KEY;
use prost::Message;

use crate::frame::{Header, NO_DICTIONARY};

pub(crate) fn is_hidden(table: Table, key: &[u8]) -> bool {
    table == Table::Meta && key.starts_with(COMPRESSION_KEY)
}

pub(crate) fn dictionary_key(id: u32) -> Vec<u8> {
    [COMPRESSION_KEY, &id.to_be_bytes()].concat()
}

/// It changes in the same commit as the rows that it counts.
#[derive(Clone, PartialEq, Eq, Message)]
pub(crate) struct Catalog {
    #[prost(bool, tag = 1)]
    pub is_on: bool,
    /// The ID of the dictionary for new values, or [`NO_DICTIONARY`].
    #[prost(uint32, tag = 2)]
    pub current: u32,
    /// The highest ID so far.
    #[prost(uint32, tag = 3)]
    pub last_id: u32,
    /// The number of frames for the ID of each stored dictionary, and for [`NO_DICTIONARY`].
    #[prost(btree_map = "uint32, uint64", tag = 4)]
    pub frames: BTreeMap<u32, u64>,
    /// The length of all frames, and of the values in them.
    #[prost(uint64, tag = 5)]
    pub stored_bytes: u64,
    #[prost(uint64, tag = 6)]
    pub value_bytes: u64,
}

impl Catalog {
    /// Whether the engine can do without a catalog, and so without its format.
    pub fn is_needless(&self) -> bool {
        !self.is_on && self.frames.is_empty()
    }

    pub fn dictionaries(&self) -> impl Iterator<Item = u32> {
        self.frames.keys().copied().filter(|id| *id != NO_DICTIONARY)
    }

    pub fn add(&mut self, frame: Header) {
        *self.frames.entry(frame.dictionary).or_default() += 1;
        self.stored_bytes += frame.stored_bytes as u64;
        self.value_bytes += frame.value_bytes as u64;
    }

    /// Returns `None` if the frame cannot have been counted.
    pub fn remove(&mut self, frame: Header) -> Option<()> {
        let frames = self.frames.get_mut(&frame.dictionary)?;
        *frames = frames.checked_sub(1)?;
        self.stored_bytes = self.stored_bytes.checked_sub(frame.stored_bytes as u64)?;
        self.value_bytes = self.value_bytes.checked_sub(frame.value_bytes as u64)?;
        Some(())
    }

    /// Forgets the dictionaries that nothing needs, and adds their deletion to `batch`.
    pub fn delete_unused(&mut self, batch: &mut Batch) {
        self.frames.retain(|id, frames| {
            let is_dictionary = *id != NO_DICTIONARY;
            let is_used = *frames > 0 || (is_dictionary && *id == self.current);
            if is_dictionary && !is_used {
                batch.delete(Table::Meta, dictionary_key(*id));
            }
            is_used
        });
    }

    pub fn write(&self, batch: &mut Batch) {
        match self.is_needless() {
            true => batch.delete(Table::Meta, COMPRESSION_KEY),
            false => batch.put(Table::Meta, COMPRESSION_KEY, self.encode_to_vec()),
        }
    }
}
