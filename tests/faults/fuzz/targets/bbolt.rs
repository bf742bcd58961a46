//! Fuzzes bbolt files, both by reading them page by page and by opening them with the engine.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::ops::{Bound, ControlFlow};
use std::path::Path;
use std::sync::Arc;
use std::{fs, io};

use engine_api::{Batch, Durability, Engine, Options, Table, View};
use engine_bbolt::format::{HEADER_BYTES, META_BYTES, PAGE_SHIFTS, fnv64, u32_at};
use engine_bbolt::{ABOUT, Bbolt, CHECKSUMS_SUFFIX, DATA};
use engine_memory::Memory;
use quorate_core::apply::StateMachine;
use quorate_core::bbolt::{
    BboltError, BucketSource, Pairs, ReadAt, Reader, verify_digest, write_compact,
};
use quorate_core::snap::{V2Member, V2Membership};
use quorate_proto::raftpb::{ConfState, Snapshot, SnapshotMetadata};
use quorate_storage::disk::MemDisk;
use quorate_storage::install::Installer;
use quorate_storage::snap_dir::SnapDir;

use super::apply::{SERVER, TTL_MIN, membership};
use super::heap::bounded;
use super::scratch;

type Rows = BTreeMap<Vec<u8>, Vec<u8>>;

const EVERYTHING: (Bound<&[u8]>, Bound<&[u8]>) = (Bound::Unbounded, Bound::Unbounded);

/// Gives both meta pages the checksum that their content has.
fn sound_metas(data: &[u8]) -> Vec<u8> {
    let mut file = data.to_vec();
    let mut at = 0;
    for _ in 0..2 {
        let Some(meta) = file.get_mut(at + HEADER_BYTES..at + HEADER_BYTES + META_BYTES) else {
            break;
        };
        let sum = fnv64(&meta[..META_BYTES - 8]);
        meta[META_BYTES - 8..].copy_from_slice(&sum.to_le_bytes());
        let page_bytes = u32_at(meta, 8);
        let sound =
            page_bytes.is_power_of_two() && PAGE_SHIFTS.contains(&page_bytes.trailing_zeros());
        at = if sound { page_bytes as usize } else { 4096 };
    }
    file
}

/// A file that counts the bytes read from it.
struct Counted<'a> {
    bytes: &'a [u8],
    read: &'a Cell<u64>,
}

impl ReadAt for Counted<'_> {
    fn size(&self) -> io::Result<u64> {
        self.bytes.size()
    }

    fn read_at(&self, buffer: &mut [u8], at: u64) -> io::Result<usize> {
        let read = self.bytes.read_at(buffer, at)?;
        self.read.set(self.read.get() + read as u64);
        Ok(read)
    }
}

/// A file from a snapshot. Reading a bucket may cost no more than the file's size, and a sound file
/// can be written again.
pub fn bbolt(data: &[u8]) {
    let file = sound_metas(data);
    // Whatever it returns: the digest of a file that was changed is wrong.
    drop(verify_digest(&&file[..]));
    let read = Cell::new(0);
    let content = bounded(&file, 16, || content(&Counted { bytes: &file, read: &read }, &read));
    let Ok(content) = content else { return };
    let rows: Vec<(&[u8], Vec<(&[u8], &[u8])>)> = content
        .iter()
        .map(|(name, rows)| (&name[..], rows.iter().map(|(k, v)| (&k[..], &v[..])).collect()))
        .collect();
    let pairs: Vec<_> = rows.iter().map(|(name, pairs)| Pairs { name, pairs }).collect();
    let buckets: Vec<&dyn BucketSource> = pairs.iter().map(|pairs| pairs as _).collect();
    let mut written = Vec::new();
    write_compact(&mut written, &buckets, 4096).expect("what was read can be written");
    let again = Counted { bytes: &written, read: &read };
    assert_eq!(self::content(&again, &read).expect("it was just written"), content);
}

/// All buckets with their rows; at most a few rows of each, because several buckets can share
/// pages.
fn content(file: &Counted<'_>, read: &Cell<u64>) -> Result<BTreeMap<Vec<u8>, Rows>, BboltError> {
    const BUCKETS_MAX: usize = 12;
    let costs = |work: &mut dyn FnMut() -> Result<(), BboltError>| {
        let before = read.get();
        let done = work();
        let (cost, size) = (read.get() - before, file.bytes.len() as u64);
        assert!(cost <= 2 * size, "{cost} bytes read of a file of {size}");
        done
    };
    let reader = Reader::open(Counted { ..*file })?;
    let mut names = Vec::new();
    costs(&mut || reader.buckets().map(|found| names = found))?;
    let mut content = BTreeMap::new();
    for name in names.into_iter().take(BUCKETS_MAX) {
        let mut rows = Rows::new();
        costs(&mut || {
            let bucket = reader.bucket(&name)?.expect("it was listed");
            bucket.scan(EVERYTHING.0, EVERYTHING.1, &mut |key, value| {
                let last = rows.last_key_value();
                assert!(last.is_none_or(|(last, _)| &last[..] < key), "keys out of order");
                rows.insert(key.to_vec(), value.to_vec());
                ControlFlow::Continue(())
            })
        })?;
        if let Some((key, value)) = rows.first_key_value() {
            let bucket = reader.bucket(&name)?.expect("it was listed");
            assert_eq!(bucket.get(key)?.as_deref(), Some(&value[..]));
        }
        content.insert(name, rows);
    }
    Ok(content)
}

/// A file for the engine. Damage must be an error, and the engine must be able to go on with any
/// file that it accepts.
pub fn bbolt_engine(data: &[u8]) {
    let dir = scratch::directory();
    fs::write(dir.path().join(DATA), sound_metas(data)).unwrap();
    let options = Options::defaults(&ABOUT);
    let Ok(engine) = bounded(data, 16, || Bbolt::open(dir.path(), &options)) else { return };
    let sound = engine.check().is_ok();
    let read = |engine: &Bbolt| -> Option<BTreeMap<Table, Rows>> {
        let view = engine.view().ok()?;
        Table::ALL.iter().map(|table| Some((*table, rows(&*view, *table)?))).collect()
    };
    let before = read(&engine);
    assert!(before.is_some() || !sound, "a sound file cannot be read");
    let mut batch = Batch::default();
    let mut expected = before.clone().unwrap_or_default();
    for (table, rows) in &mut expected {
        // Deletions join pages, large rows split them.
        for key in rows.keys().step_by(2) {
            batch.delete(*table, key.clone());
        }
        let mut nth = 0;
        rows.retain(|_, _| {
            nth += 1;
            nth % 2 == 0
        });
        for key in [&b"a"[..], b"new", &[0xff; 40]] {
            batch.put(*table, key.to_vec(), vec![b'v'; 700]);
            rows.insert(key.to_vec(), vec![b'v'; 700]);
        }
    }
    let committed = engine.commit(&batch, Durability::Durable);
    if !sound {
        return;
    }
    committed.expect("a sound file can be changed");
    engine.check().expect("it stays sound");
    drop(engine);
    let engine = Bbolt::open(dir.path(), &options).expect("it was just written");
    assert_eq!(read(&engine), Some(expected));
}

/// The page checksums beside a sound database. Whatever they hold, the database is not blamed.
pub fn bbolt_checksums(data: &[u8]) {
    let dir = scratch::directory();
    let options = Options::defaults(&ABOUT);
    drop(Bbolt::open(dir.path(), &options).unwrap());
    fs::write(dir.path().join(format!("{DATA}{CHECKSUMS_SUFFIX}")), data).unwrap();
    if let Err(error) = bounded(data, 16, || Bbolt::open(dir.path(), &options)) {
        assert!(error.to_string().contains(CHECKSUMS_SUFFIX), "{error}");
    }
}

fn rows(view: &dyn View, table: Table) -> Option<Rows> {
    let mut rows = Rows::new();
    view.scan(table, EVERYTHING.0, EVERYTHING.1, &mut |key, value| {
        rows.insert(key.to_vec(), value.to_vec());
        ControlFlow::Continue(())
    })
    .ok()?;
    Some(rows)
}

/// A file from a leader that takes the place of the engine. The members come from the snapshot,
/// whatever the file says.
pub fn install(data: &[u8]) {
    let snaps = SnapDir::open(Arc::new(MemDisk::new()), Path::new("/snap")).unwrap();
    let mut receiver = snaps.receive_db(1).unwrap();
    receiver.write(&sound_metas(data)).unwrap();
    receiver.finish().unwrap();
    let only = V2Member { id: 7, peer_urls: vec!["http://a:1".to_owned()], ..V2Member::default() };
    let told = V2Membership { members: vec![only], ..V2Membership::default() };
    let conf_state = Some(ConfState { voters: vec![7], ..ConfState::default() });
    let snapshot = Snapshot {
        data: told.to_v2_store().into(),
        metadata: Some(SnapshotMetadata { conf_state: conf_state.clone(), index: 1, term: 1 }),
    };
    let open: quorate_storage::install::OpenEngine = Arc::new(|_| Ok(Arc::new(Memory::new())));
    let disk = Arc::new(MemDisk::new());
    let installer = Installer::new(disk, snaps, None, open, SERVER);
    bounded(data, 1024, || {
        let Ok(engine) = installer.install(&snapshot).map(|it| it.engine) else { return };
        let view = engine.view().unwrap();
        if let Ok(restored) = StateMachine::restore(&*view, membership(), TTL_MIN, SERVER) {
            assert_eq!(Some(restored.machine.members.conf_state()), conf_state);
        }
    });
}
