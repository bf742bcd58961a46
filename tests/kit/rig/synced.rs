//! Waits for a member's own WAL. A member applies committed entries and answers its clients before
//! it has written them itself (ARCHITECTURE.md, decision 17).

use std::path::Path;

use prost::Message;
use quorate_core::repair::progress::Position;
use quorate_core::types::{Index, Term};
use quorate_core::wal::{RecordKind, SYNC_MARK, SegmentName, SyncMark};
use quorate_proto::{raftpb, walpb};
use quorate_storage::disk::OsDisk;
use quorate_storage::wal::{self, Record};

use super::cluster::Cluster;
use super::net::Node;
use super::wait_for;

impl Cluster {
    /// Waits until the WAL of the running member `node` has synced all that the member has applied
    /// by now. A test needs this before it kills or pauses a member and relies on its files.
    ///
    /// It reads the sync mark, which neither etcd nor a member with `--unsafe-no-fsync` advances.
    pub async fn wait_synced(&self, node: Node) {
        let client = self.client(node);
        let ask = || async { client.status().await.map_err(|error| error.to_string()) };
        let status = wait_for("a status", ask).await;
        // The status has the term of the last applied entry.
        let applied = position(status.raft_term, status.raft_applied_index);
        let dir = self.members[node].data.join("member/wal");
        wait_for("a member's own WAL", || async { has_synced(&dir, applied) }).await;
    }
}

fn position(term: u64, index: u64) -> Position {
    Position { term: Term(term), index: Index(index) }
}

/// Succeeds if a record before the sync mark reaches `applied`.
fn has_synced(dir: &Path, applied: Position) -> Result<(), String> {
    let bytes = std::fs::read(dir.join(SYNC_MARK)).map_err(|error| error.to_string())?;
    let mark = bytes.first_chunk().and_then(SyncMark::decode).ok_or("there is no sync mark")?;
    let mut is_synced = false;
    let read = wal::dump(&OsDisk, dir, |record| {
        is_synced |= is_before(&record, mark) && end(&record).is_some_and(|it| it.reaches(applied));
    });
    // The member may be writing behind the mark, so an error there means nothing.
    if is_synced { Ok(()) } else { Err(format!("{} lacks {applied}: {read:?}", dir.display())) }
}

fn is_before(record: &Record<'_>, mark: SyncMark) -> bool {
    let name = record.segment.file_name().and_then(|name| SegmentName::parse(name.to_str()?));
    SyncMark { segment: name.expect("it is a segment"), offset: record.at } < mark
}

/// How far the raft log goes with this record, if it is an entry or a snapshot.
fn end(record: &Record<'_>) -> Option<Position> {
    match record.kind {
        RecordKind::Entry => {
            let entry = raftpb::Entry::decode(record.data).ok()?;
            Some(position(entry.term, entry.index))
        }
        RecordKind::Snapshot => {
            let snapshot = walpb::Snapshot::decode(record.data).ok()?;
            Some(position(snapshot.term(), snapshot.index()))
        }
        _ => None,
    }
}
