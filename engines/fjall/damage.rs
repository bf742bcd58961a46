//! Identifies which file is damaged, and how. fjall's errors have no path, and often no cause.

use std::fs::{self, File};
use std::io::{self, ErrorKind, Read};
use std::path::Path;

use engine_api::EngineError;
use fjall::LsmError;

use crate::TREES;

/// Describes the cause of a fjall error that indicates corruption.
pub(crate) fn describe(error: &fjall::Error) -> String {
    use fjall::Error::{Decompress, Storage, Unrecoverable};
    let cause = match error {
        Storage(LsmError::Unrecoverable) => "a table or a manifest is missing or incomplete",
        Storage(LsmError::ChecksumMismatch { .. }) => "a block does not match its checksum",
        Storage(LsmError::Decompress(_)) | Decompress(_) => "a block cannot be decompressed",
        Storage(_) => "a table or a manifest cannot be decoded",
        Unrecoverable => "the journals do not fit the tables",
        _ => "a file cannot be decoded",
    };
    format!("{cause} (fjall: {error:?})")
}

/// Turns a `NotFound` error during opening into `Corrupt`. A database is created atomically, so a
/// missing file has been lost.
pub(crate) fn lost_file(dir: &Path, error: EngineError) -> EngineError {
    match &error {
        EngineError::Io { source, .. } if source.kind() == ErrorKind::NotFound => {
            EngineError::Corrupt { at: dir.display().to_string(), what: error.to_string() }
        }
        _ => error,
    }
}

/// Looks for the file that prevented the database at `path` from opening, and returns an error that
/// names it. Returns `error` if there is no such file.
pub(crate) fn locate(path: &Path, error: EngineError) -> EngineError {
    if !matches!(error, EngineError::Corrupt { .. } | EngineError::Io { .. }) {
        return error;
    }
    let mut trees = fs::read_dir(path.join(TREES)).into_iter().flatten().flatten();
    trees.find_map(|tree| damage_in(&tree.path())).unwrap_or(error)
}

/// Checks a tree's `current` file, the manifest that it names, and the manifest's tables. Returns
/// the first damage found.
fn damage_in(tree: &Path) -> Option<EngineError> {
    let current = tree.join("current");
    let version = match take(&mut File::open(&current).ok()?) {
        Ok(version) => u64::from_le_bytes(version),
        Err(error) => return explain(&current, "file", error.into()),
    };
    let manifest = tree.join(format!("v{version}"));
    let ids = match table_ids(&manifest) {
        Ok(ids) => ids,
        Err(error) => return explain(&manifest, "manifest", error),
    };
    let tables = tree.join("tables");
    let mut listed = ids.iter().map(|id| tables.join(id.to_string()));
    listed
        .find_map(|table| explain(&table, "table", sfa::Reader::new(&table).err()?))
        .or_else(|| foreign_file(&tables))
}

fn foreign_file(tables: &Path) -> Option<EngineError> {
    let mut files = fs::read_dir(tables).ok()?.flatten();
    let file = files.find(|file| file.file_name().to_string_lossy().parse::<u64>().is_err())?;
    let path = file.path();
    Some(EngineError::Unusable(format!(
        "{} is no table of fjall: move it out of its directory",
        path.display()
    )))
}

/// Converts `error` to `Corrupt`. Returns `None` if it does not indicate damage, as with a missing
/// permission.
fn explain(path: &Path, noun: &str, error: sfa::Error) -> Option<EngineError> {
    let how = match error {
        sfa::Error::Io(error) => match error.kind() {
            ErrorKind::NotFound => "is missing",
            ErrorKind::UnexpectedEof | ErrorKind::InvalidInput => "is cut short",
            _ => return None,
        },
        sfa::Error::ChecksumMismatch { .. } => "does not match its checksum",
        _ => "is cut short, or its end is overwritten",
    };
    Some(EngineError::Corrupt { at: path.display().to_string(), what: format!("the {noun} {how}") })
}

/// Returns the IDs of the tables in a manifest, which nests counted lists of levels, runs and
/// tables.
fn table_ids(manifest: &Path) -> Result<Vec<u64>, sfa::Error> {
    /// The bytes after a table's ID: the checksum type, the checksum and a sequence number.
    const REST: usize = 1 + 16 + 8;
    let archive = sfa::Reader::new(manifest)?;
    let section = archive.toc().section(b"tables").ok_or(sfa::Error::InvalidHeader)?;
    let list = &mut section.buf_reader(manifest)?;
    let mut ids = Vec::new();
    for _level in 0..u8::from_le_bytes(take(list)?) {
        for _run in 0..u8::from_le_bytes(take(list)?) {
            for _table in 0..u32::from_le_bytes(take(list)?) {
                ids.push(u64::from_le_bytes(take(list)?));
                take::<REST>(list)?;
            }
        }
    }
    Ok(ids)
}

fn take<const N: usize>(from: &mut impl Read) -> io::Result<[u8; N]> {
    let mut bytes = [0; N];
    from.read_exact(&mut bytes).map(|()| bytes)
}
