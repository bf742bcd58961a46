//! The entries of a log directory, without changing anything in it, and also of a damaged log.

use std::path::Path;

use prost::Message;
use quorate_proto::{raftpb, walpb};

use quorate_core::wal::RecordKind;
use quorate_storage::disk::OsDisk;
use quorate_storage::wal::{self, TornWrite, WalError};

/// The content of a log, up to its end or to the first damage.
#[derive(Default, Debug)]
pub struct Content {
    pub metadata: walpb::Metadata,
    pub state: raftpb::HardState,
    /// The entries that no later entry has replaced.
    pub entries: Vec<raftpb::Entry>,
    /// The last record, if a crash has cut it short.
    pub torn: Option<TornWrite>,
    /// Why the WAL ends here.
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

    /// An entry replaces all entries from its index on. Behind a snapshot that a leader sent, the
    /// WAL begins anew.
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
