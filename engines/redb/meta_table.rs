//! The engine's own table, which marks a file as ours and holds metadata about its content.

use engine_api::{EngineError, Table};
use redb::{
    ReadTransaction, ReadableTable, TableDefinition, TableError, TableHandle, WriteTransaction,
};

use crate::store::DbPath;
use crate::usage::{ReclaimStats, Usage};

const OWN: TableDefinition<'static, &str, u64> = TableDefinition::new("quorate");
const FORMAT: &str = "format";
const LIVE_BYTES: &str = "live_bytes";
const VALUES: &str = "values";
// These rows are optional in every format.
const PADDING_BYTES: &str = "padding_bytes";
const RECLAIMED_PADDED: &str = "reclaimed_padded";
const RECLAIMED_SIZE: &str = "reclaimed_size";

/// The format of a file that has only ever stored values inline and unsplit. Release 0.2.0 reads
/// only this format.
const WHOLE_VALUES: u64 = 1;
/// The format of a file that has ever stored a pointer to the value file. Format 2 added values
/// that are split into parts, and format 3 added pointers. Format 4 lets several values share a
/// sector of the value file.
const POINTERS: u64 = 4;

pub(crate) struct MetaRecord {
    pub usage: Usage,
    /// The number in the value file's name.
    pub values: u64,
}

/// Reads the metadata, and checks that the file is ours and has a known format.
pub(crate) fn read(read: &ReadTransaction, place: &DbPath) -> Result<MetaRecord, EngineError> {
    let (path, name) = (place.path().display(), OWN.name());
    let own = match read.open_table(OWN) {
        Ok(own) => own,
        Err(TableError::TableDoesNotExist(_)) => {
            let mut tables = read.list_tables().map_err(|error| place.storage("read", error))?;
            if tables.any(|table| table.name() == Table::Members.name()) {
                return Err(place.corrupt(format!("the table {name:?} is missing")));
            }
            return Err(EngineError::Unusable(format!(
                "{path} is a redb file of another program: it has no table {name:?}"
            )));
        }
        Err(error) => return Err(place.table("read", error)),
    };
    let number = |key, default: Option<u64>| {
        let value = own.get(key).map_err(|error| place.storage("read", error))?;
        let missing = || place.corrupt(format!("no {key:?} in table {name:?}"));
        value.map(|value| value.value()).or(default).ok_or_else(missing)
    };
    match number(FORMAT, None)? {
        WHOLE_VALUES..=POINTERS => {
            let usage = Usage {
                live: number(LIVE_BYTES, None)?,
                padding: number(PADDING_BYTES, Some(0))?,
                reclaimed: ReclaimStats {
                    padded: number(RECLAIMED_PADDED, Some(0))?,
                    size: number(RECLAIMED_SIZE, Some(0))?,
                },
            };
            Ok(MetaRecord { usage, values: number(VALUES, Some(0))? })
        }
        other @ (0 | 16..) => Err(place.corrupt(format!("{other} is no format"))),
        other => Err(EngineError::Unusable(format!(
            "{path} has format {other}; this version reads {WHOLE_VALUES} to {POINTERS}"
        ))),
    }
}

/// Initialises the table in a new file.
pub(crate) fn create(
    write: &WriteTransaction,
    values: u64,
    place: &DbPath,
) -> Result<(), EngineError> {
    insert(write, [(FORMAT, WHOLE_VALUES), (LIVE_BYTES, 0), (VALUES, values)], place)
}

/// Records the usage after a batch, and upgrades the format if the batch added pointers.
pub(crate) fn update(
    write: &WriteTransaction,
    usage: Usage,
    has_pointers: bool,
    place: &DbPath,
) -> Result<(), EngineError> {
    let format = has_pointers.then_some((FORMAT, POINTERS));
    let counts = [(LIVE_BYTES, usage.live), (PADDING_BYTES, usage.padding)];
    insert(write, format.into_iter().chain(counts), place)
}

/// Records the result of a reclaim.
pub(crate) fn set_reclaimed(
    write: &WriteTransaction,
    measured: ReclaimStats,
    place: &DbPath,
) -> Result<(), EngineError> {
    insert(write, [(RECLAIMED_PADDED, measured.padded), (RECLAIMED_SIZE, measured.size)], place)
}

fn insert(
    write: &WriteTransaction,
    rows: impl IntoIterator<Item = (&'static str, u64)>,
    place: &DbPath,
) -> Result<(), EngineError> {
    let mut own = write.open_table(OWN).map_err(|error| place.table("write", error))?;
    for (key, value) in rows {
        own.insert(key, value).map_err(|error| place.storage("write", error))?;
    }
    Ok(())
}
