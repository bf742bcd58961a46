//! Shows a log record by record, in the order in which they were written.

use std::path::Path;

use prost::Message;
use quorate_flags::quote::{Escapes, quoted_with};
use quorate_proto::{raftpb, walpb};

use crate::error::UtlError;
use crate::output::print;
use quorate_core::wal::RecordKind;
use quorate_storage::disk::OsDisk;
use quorate_storage::wal::{Record, dump};

/// The size of the output buffer.
const GATHERED_BYTES: usize = 1 << 20;

fn line(record: &Record<'_>, from: u64) -> Option<String> {
    Some(match record.kind {
        RecordKind::Crc => format!("CRC: {}\n", record.crc),
        RecordKind::Metadata => {
            let metadata = walpb::Metadata::decode(record.data).ok()?;
            format!("Metadata: NodeID:{} ClusterID:{}\n", metadata.node_id(), metadata.cluster_id())
        }
        RecordKind::Entry => {
            let raftpb::Entry { term, index, r#type, data } =
                raftpb::Entry::decode(record.data).ok()?;
            if index < from {
                return None;
            }
            let kind = match raftpb::EntryType::try_from(r#type) {
                Ok(raftpb::EntryType::EntryNormal) => "",
                Ok(raftpb::EntryType::EntryConfChange) => " Type:EntryConfChange",
                _ => " Type:EntryConfChangeV2",
            };
            let data = match data.is_empty() {
                true => String::new(),
                false => format!(" Data:{} ", quoted_with(&data, Escapes::Octal)),
            };
            format!("Entry: Term:{term} Index:{index}{kind}{data}\n")
        }
        RecordKind::Snapshot => {
            let snapshot = walpb::Snapshot::decode(record.data).ok()?;
            if snapshot.index() < from {
                return None;
            }
            format!("Snapshot: index:{} term:{}\n", snapshot.index(), snapshot.term())
        }
        RecordKind::State => {
            let raftpb::HardState { term, vote, commit } =
                raftpb::HardState::decode(record.data).ok()?;
            if commit < from {
                return None;
            }
            format!("HardState: term:{term} vote:{vote} commit:{commit}\n")
        }
    })
}

/// Prints the records of the WAL in `dir`, omitting those for an index below `from`.
pub fn run(dir: &Path, from: u64) -> Result<(), UtlError> {
    let mut text = String::new();
    let mut printed = Ok(());
    let read = dump(&OsDisk, dir, |record| {
        text.extend(line(&record, from));
        if text.len() > GATHERED_BYTES && printed.is_ok() {
            printed = print(&std::mem::take(&mut text));
        }
    });
    printed?;
    match &read {
        Ok(None) => text.push_str("EOF: All entries were processed.\n"),
        Ok(Some(torn)) => text.push_str(&format!(
            "ErrUnexpectedEOF: The last record might be corrupted, error: unexpected EOF at byte {} of {}.\n",
            torn.at,
            torn.segment.display()
        )),
        Err(_) => {}
    }
    print(&text)?;
    read?;
    Ok(())
}
