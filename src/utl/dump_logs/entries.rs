//! Reads the entries of a WAL directory without modifying it, even if the WAL is damaged.

use std::path::Path;

use prost::Message;
use quorate_proto::{raftpb, walpb};

use quorate_core::wal::RecordKind;
use quorate_storage::disk::OsDisk;
use quorate_storage::wal::{self, TornWrite, WalError};

/// The contents of a WAL, up to its end or to the first damage.
#[derive(Default, Debug)]
pub struct Content {
    pub metadata: walpb::Metadata,
    pub state: raftpb::HardState,
    /// The entries that no later entry has replaced.
    pub entries: Vec<raftpb::Entry>,
    /// The last record, if it was torn by a crash.
    pub torn: Option<TornWrite>,
    /// The damage that stopped the read, if any.
    pub damage: Option<WalError>,
}

impl Content {
    /// Reads the WAL in `dir`.
    pub fn read(dir: &Path) -> Self {
        let mut content = Content::default();
        let read = wal::dump(&OsDisk, dir, |record| match record.kind {
            RecordKind::Metadata => {
                content.metadata = walpb::Metadata::decode(record.data).unwrap_or_default();
            }
            RecordKind::State => {
                content.state = raftpb::HardState::decode(record.data).unwrap_or_default();
            }
            RecordKind::Entry => {
                if let Ok(entry) = raftpb::Entry::decode(record.data) {
                    content.take(entry);
                }
            }
            RecordKind::Crc | RecordKind::Snapshot => {}
        });
        match read {
            Ok(torn) => content.torn = torn,
            Err(damage) => content.damage = Some(damage),
        }
        content
    }

    /// Appends an entry, which overwrites all entries from its index on. A gap in the indexes, as
    /// after a snapshot from the leader, discards all earlier entries.
    fn take(&mut self, entry: raftpb::Entry) {
        let first = self.entries.first().map_or(entry.index, |first| first.index);
        let place =
            entry.index.checked_sub(first).filter(|place| *place <= self.entries.len() as u64);
        self.entries.truncate(place.unwrap_or(0) as usize);
        self.entries.push(entry);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_later_entry_replaces_the_others_from_its_index_on() {
        let mut content = Content::default();
        let mut taken = |entries: &[(u64, u64)]| {
            for (index, term) in entries {
                content.take(raftpb::Entry { index: *index, term: *term, ..Default::default() });
            }
            content.entries.iter().map(|entry| (entry.index, entry.term)).collect::<Vec<_>>()
        };
        assert_eq!(taken(&[(5, 1), (6, 1), (7, 1), (6, 2)]), [(5, 1), (6, 2)]);
        assert_eq!(taken(&[(100, 3), (101, 3)]), [(100, 3), (101, 3)]);
        assert_eq!(taken(&[(99, 4)]), [(99, 4)]);
    }
}
