//! Fuzzes reading the WAL from an in-memory disk.

use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use prost::Message;
use quorate_core::raft::{Config, Node, RestoredState};
use quorate_core::types::{Index, MemberId, Term};
use quorate_core::wal::SegmentName;
use quorate_proto::{raftpb, walpb};
use quorate_storage::disk::{Disk, MemDisk, OpenMode, SharedDisk};
use quorate_storage::wal::{self, InspectedWal, RecoveredWal, Wal, WalOptions};

use super::heap::bounded;
use super::input::Input;

const DIR: &str = "/wal";
const OPTIONS: WalOptions = WalOptions {
    segment_bytes: 4096,
    zero_ahead_bytes: 0,
    prepare_ahead: false,
    cached: false,
    saves_space: false,
};

/// The only segment of a log.
pub fn wal(data: &[u8]) {
    let segments = [(SegmentName { seq: 0, index: 0 }, data.to_vec())];
    bounded(data, 256, || open(&segments));
}

/// Records of any kind and content, with the checksums that they need. Between two of them a
/// segment may end.
pub fn wal_records(data: &[u8]) {
    let mut input = Input(data);
    let mut crc = 0;
    let mut segments = vec![(SegmentName { seq: 0, index: 0 }, Vec::new())];
    while !input.is_empty() {
        let kind = input.byte();
        let (_, segment) = segments.last_mut().expect("there is a first");
        if kind == 0 {
            let (seq, index) = (segments.len() as u64, input.byte().into());
            segments.push((SegmentName { seq, index }, Vec::new()));
        } else {
            let part = input.part();
            if kind != 4 {
                crc = crc32c::crc32c_append(crc, part);
            }
            let data = (kind != 4).then(|| Bytes::copy_from_slice(part));
            let record = walpb::Record { r#type: Some(kind.into()), crc: Some(crc), data };
            let record = record.encode_to_vec();
            let padding = record.len().wrapping_neg() % 8;
            let flag = if padding > 0 { (0x80 | padding as u64) << 56 } else { 0 };
            segment.extend((record.len() as u64 | flag).to_le_bytes());
            segment.extend(record);
            segment.extend(vec![0; padding]);
        }
    }
    bounded(data, 256, || open(&segments));
}

/// Writes a log, crashes and reads it back. No synced record may be lost, and the result must be a
/// beginning of the written log.
pub fn wal_crash(data: &[u8]) {
    let mut input = Input(data);
    let disk = MemDisk::new();
    let dir = Path::new(DIR);
    let metadata = walpb::Metadata { node_id: Some(7), cluster_id: Some(9) };
    let mut log = Wal::create_with(Arc::new(disk.clone()), dir, &metadata, OPTIONS).unwrap();
    let crash = u64::from(input.byte());
    let (mut written, mut synced) = (Vec::new(), 0);
    while !input.is_empty() {
        match input.byte() {
            0 => {
                log.sync().unwrap();
                synced = written.len();
            }
            1 => log.flush().unwrap(),
            _ => {
                let data = Bytes::copy_from_slice(input.part());
                let index = written.len() as u64 + 1;
                let entry = raftpb::Entry { r#type: 0, term: 1, index, data };
                log.append(std::slice::from_ref(&entry), None).unwrap();
                written.push(entry);
            }
        }
    }
    let crashed = disk.crash(crash);
    drop(log);
    let (log, found) = InspectedWal::read(Arc::new(crashed), dir, 0, newest)
        .and_then(|log| log.open(OPTIONS))
        .expect("a crash is no damage");
    assert!(found.entries.len() >= synced, "{} of {synced} synced entries", found.entries.len());
    assert_eq!(found.entries, written[..found.entries.len()]);
    assert_eq!(log.last_index(), found.last_index);
}

fn newest(valid: &[walpb::Snapshot]) -> walpb::Snapshot {
    valid.last().cloned().unwrap_or_default()
}

/// Opens a log of these segments. If this succeeds, the WAL must accept further entries.
fn open(segments: &[(SegmentName, Vec<u8>)]) {
    let disk = MemDisk::new();
    let dir = Path::new(DIR);
    disk.create_dir_all(dir).unwrap();
    for (name, bytes) in segments {
        let file = disk.open(&dir.join(name.to_string()), OpenMode::Truncate).unwrap();
        file.write_at(bytes, 0).unwrap();
    }
    let read = wal::read(&disk, dir, newest);
    let shared: SharedDisk = Arc::new(disk.clone());
    let opened =
        InspectedWal::read(shared.clone(), dir, 0, newest).and_then(|log| log.open(OPTIONS));
    let (mut log, found) = match (opened, read) {
        (Ok(opened), Ok(read)) => {
            assert_eq!(sum(&opened.1), sum(&read), "who only reads sees the same");
            opened
        }
        (Err(_), Err(_)) => return,
        (opened, read) => panic!("to be written {opened:?}, to be read {read:?}"),
    };
    for (entry, index) in found.entries.iter().zip(found.start.index() + 1..) {
        assert_eq!(entry.index, index, "a hole in the log");
    }
    go_on_with_raft(&found);

    let index = found.last_index + 1;
    let more = raftpb::Entry { r#type: 0, term: 1, index, data: Bytes::from_static(b"more") };
    log.append(std::slice::from_ref(&more), None).unwrap();
    log.close().unwrap();
    let again = wal::read(&disk, dir, |_| found.start.clone()).expect("what was just written");
    assert_eq!(again.torn, None);
    let mut expected = found.entries;
    expected.push(more);
    assert_eq!(again.entries, expected);
}

fn sum(
    found: &RecoveredWal,
) -> (&walpb::Metadata, &raftpb::HardState, &[raftpb::Entry], &[walpb::Snapshot], u64, bool) {
    let RecoveredWal { metadata, hard_state, entries, snapshots, last_index, torn, .. } = found;
    (metadata, hard_state, entries, snapshots, *last_index, torn.is_some())
}

/// A member takes up the WAL, or says why it cannot.
fn go_on_with_raft(found: &RecoveredWal) {
    let restored = RestoredState {
        hard_state: found.hard_state,
        conf_state: found.start.conf_state.clone().unwrap_or_default(),
        snapshot: (Index(found.start.index()), Term(found.start.term())),
        entries: found.entries.clone(),
        applied: Index(found.start.index()),
    };
    if let Ok(mut node) = Node::new(&Config::new(MemberId(1), 0), restored) {
        while node.has_output() {
            if let Some(number) = node.output().number {
                node.persisted(number);
            }
        }
    }
}
