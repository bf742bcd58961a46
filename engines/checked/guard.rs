//! Makes older releases refuse to use the engine's data. They would change rows without updating
//! the checksums, or export hidden rows.
//!
//! The guard is text that these releases cannot parse. Each of them parses the members table or the
//! storage version before it writes or exports, and prints the offending text.

use bytes::Bytes;
use engine_api::{Op, Table};

/// The key of an empty row in the table `members`. The row also distinguishes a lost root from an
/// engine that never had a root.
pub(crate) const GUARD: &[u8] =
    b"~quorate/this directory is not damaged: it has format 9 and needs a newer release";

pub(crate) const STORAGE_VERSION: &[u8] = b"storageVersion";

/// `ABSENT` is stored if there is no storage version. Otherwise the version is stored with the
/// prefix `PRESENT`.
const ABSENT: &[u8] = b"Quorate format 9";
const PRESENT: &[u8] = b"Quorate format 9, etcd ";

fn is_version(table: Table, key: &[u8]) -> bool {
    table == Table::Meta && key == STORAGE_VERSION
}

pub(crate) fn put_version(version: Option<&[u8]>) -> Op {
    let value = version.map_or(ABSENT.to_vec(), |version| [PRESENT, version].concat());
    Op::Put { table: Table::Meta, key: Bytes::from_static(STORAGE_VERSION), value: value.into() }
}

/// Whether an older release fails to parse this stored version.
pub(crate) fn locks_out(stored: &[u8]) -> bool {
    stored.starts_with(ABSENT)
}

/// Translates an operation into its stored form for the inner engine.
pub(crate) fn encode(op: &Op) -> Op {
    match op {
        Op::Put { table, key, value } if is_version(*table, key) => put_version(Some(value)),
        Op::Delete { table, key } if is_version(*table, key) => put_version(None),
        _ => op.clone(),
    }
}

/// Returns the value that readers see, which is a suffix of `stored`, or `None` if the row is
/// absent for readers.
pub(crate) fn decode<'v>(table: Table, key: &[u8], stored: &'v [u8]) -> Option<&'v [u8]> {
    if !is_version(table, key) {
        return Some(stored);
    }
    (stored != ABSENT).then(|| stored.strip_prefix(PRESENT).unwrap_or(stored))
}
