//! Fuzzes the metadata files that engines keep next to their storage library's files.

use std::cell::OnceCell;
use std::fs;
use std::path::Path;

use engine_api::{Batch, Durability, Engine, EngineError, Options, Table};
use engine_redb::Redb;
use tempfile::TempDir;

use super::heap::bounded;
use super::scratch;

/// Calls `read` with a directory that is its own, and the bytes in the file `name`.
fn with_file<T>(name: &str, data: &[u8], read: impl FnOnce(&Path) -> T) -> T {
    thread_local! {
        static DIR: OnceCell<TempDir> = const { OnceCell::new() };
    }
    DIR.with(|dir| {
        let dir = dir.get_or_init(scratch::directory).path();
        fs::write(dir.join(name), data).unwrap();
        bounded(data, 16, || read(dir))
    })
}

/// The head of LMDB's files. The data that it names is never there, so that no damage of it gets as
/// far as LMDB.
pub fn lmdb_head(data: &[u8]) {
    let options = Options::defaults(&engine_lmdb::ABOUT);
    let opened = with_file("head", data, |dir| engine_lmdb::Lmdb::open(dir, &options).err());
    let refused = matches!(opened, Some(EngineError::Corrupt { .. } | EngineError::Unusable(_)));
    assert!(refused, "{opened:?}");
}

pub fn fjall_mark(data: &[u8]) {
    let read = with_file("mark", data, |dir| engine_fjall::fuzzing::mark(&dir.join("mark")));
    assert!(matches!(read, Ok(()) | Err(EngineError::Corrupt { .. })), "{read:?}");
}

/// A journal is whole up to some place, and stays so if the rest is cut off.
pub fn fjall_journal(data: &[u8]) {
    let scan = |data| {
        let scanned =
            with_file("1.jnl", data, |dir| engine_fjall::fuzzing::journal(&dir.join("1.jnl")));
        scanned.expect("damage is no error here")
    };
    let (end, last) = scan(data);
    assert_eq!(scan(&data[..end as usize]), (end, last));
}

/// A value that may look like a pointer into redb's value file is read back as it was written.
pub fn redb_pointer(data: &[u8]) {
    let dir = scratch::directory();
    let engine = Redb::open(dir.path(), &Options::defaults(&engine_redb::ABOUT)).unwrap();
    let mut batch = Batch::default();
    batch.put(Table::Key, "key", data.to_vec());
    engine.commit(&batch, Durability::Buffered).unwrap();
    assert_eq!(engine.view().unwrap().get(Table::Key, b"key").unwrap().as_deref(), Some(data));
}

/// A node or the root of the row checksums. Each of the 64 keys of a node may repeat the key before
/// it.
pub fn row_checksums(data: &[u8]) {
    bounded(data, 512, || engine_checked::fuzz(data));
}

/// A dictionary and a compressed row. A few bytes may stand for a long value, so the target checks
/// its own bound on memory.
pub fn compressed_row(data: &[u8]) {
    engine_compressed::fuzz(data);
}
