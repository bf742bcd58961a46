//! The cases of [`suite!`](crate::suite), each generic over how the engine is opened.

mod batches;
mod files;
mod random;
mod reclaim;
mod rows;
mod shrink;

use std::collections::BTreeMap;
use std::fs::{self, Permissions};
use std::ops::{Bound, ControlFlow};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use bytes::Bytes;
use engine_api::{
    Batch, Durability, Engine, EngineError, EngineExt, Op, Reclaim, Table, View, is_empty_range,
};
use tempfile::TempDir;

use crate::Rng;
use crate::seeds::{each_seed, rounds};

pub use self::{batches::*, files::*, random::*, reclaim::*, rows::*, shrink::*};

use Bound::{Excluded, Included, Unbounded};

pub(crate) type Rows = Vec<(Bytes, Bytes)>;

fn temp_dir() -> TempDir {
    tempfile::tempdir().expect("a temporary directory")
}

fn commit(engine: &impl Engine, durability: Durability, fill: impl FnOnce(&mut Batch)) {
    let mut batch = Batch::default();
    fill(&mut batch);
    engine.commit(&batch, durability).unwrap();
}

fn buffered(engine: &impl Engine, fill: impl FnOnce(&mut Batch)) {
    commit(engine, Durability::Buffered, fill);
}

fn rows_in(view: &dyn View, table: Table, from: Bound<&[u8]>, to: Bound<&[u8]>) -> Rows {
    let mut rows = Rows::new();
    view.scan(table, from, to, &mut |key, value| {
        rows.push((Bytes::copy_from_slice(key), Bytes::copy_from_slice(value)));
        ControlFlow::Continue(())
    })
    .unwrap();
    rows
}

pub(crate) fn all_rows(view: &dyn View, table: Table) -> Rows {
    rows_in(view, table, Unbounded, Unbounded)
}

fn keys_in(view: &dyn View, from: Bound<&[u8]>, to: Bound<&[u8]>) -> Vec<Vec<u8>> {
    rows_in(view, Table::Key, from, to).into_iter().map(|(key, _)| key.to_vec()).collect()
}

/// An engine need not know a value's length, but must not tell a wrong one.
#[track_caller]
fn check_length_hint(view: &dyn View, table: Table, key: &[u8], value: Option<&Bytes>) {
    if let Some(length) = view.length_hint(table, key).unwrap() {
        assert_eq!(Some(length), value.map(Bytes::len), "{table} {key:02x?}");
    }
}

fn get(engine: &impl Engine, table: Table, key: &[u8]) -> Option<Bytes> {
    engine.view().unwrap().get(table, key).unwrap()
}

/// Returns a revision key in etcd's encoding, which sorts by `main`.
pub(crate) fn revision_key(main: u64, sub: u64) -> Bytes {
    let mut key = Vec::with_capacity(17);
    key.extend_from_slice(&main.to_be_bytes());
    key.push(b'_');
    key.extend_from_slice(&sub.to_be_bytes());
    key.into()
}
