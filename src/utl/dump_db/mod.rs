//! `dump-db`: shows the tables of a database file, or of the engine in a data directory.

mod pages;
pub mod row;

use std::ops::{Bound, ControlFlow};
use std::path::{Path, PathBuf};

use clap::{Args, Subcommand};
use engine_api::Table;

use quorate_core::mvcc::hash::hash_all;

use super::error::UtlError;
use super::output::print;
use quorate_storage::offline::backend::Backend;
use quorate_storage::offline::job::Job;

#[derive(Subcommand, Debug)]
pub enum DbCommand {
    /// List the buckets
    ListBucket(PathArgs),
    /// Show the rows of a bucket in reverse order
    IterateBucket(BucketArgs),
    /// Show key revisions by scanning the database page by page; works on damaged files too
    ScanKeys(ScanArgs),
    /// Hash the database, excluding member-specific rows
    Hash(PathArgs),
}

#[derive(Args, Debug)]
pub struct PathArgs {
    /// Data directory, or database file
    #[arg(value_name = "DIR or FILE")]
    path: PathBuf,
}

#[derive(Args, Debug)]
pub struct BucketArgs {
    /// Data directory, or database file
    #[arg(value_name = "DIR or FILE")]
    path: PathBuf,
    /// Name of the bucket
    bucket: String,
    /// Number of rows to show; 0 shows all
    #[arg(long, value_name = "ROWS", default_value_t = 0)]
    limit: u64,
    /// Decode each row and show its fields
    #[arg(long)]
    decode: bool,
}

#[derive(Args, Debug)]
pub struct ScanArgs {
    /// Database file, or data directory of etcd or of the bbolt engine
    #[arg(value_name = "DIR or FILE")]
    path: PathBuf,
    /// First revision to show
    #[arg(value_name = "REVISION", allow_hyphen_values = true)]
    revision: i64,
}

/// Runs a command, waiting for the lock if a member is using the files.
pub fn run(command: &DbCommand, job: &Job<'_>) -> Result<(), UtlError> {
    match command {
        DbCommand::ListBucket(args) => list(&Backend::open(&args.path, job)?),
        DbCommand::IterateBucket(args) => iterate(args, &Backend::open(&args.path, job)?),
        DbCommand::ScanKeys(args) => pages::scan(&file_of(&args.path), args.revision, job),
        DbCommand::Hash(args) => {
            let backend = Backend::open(&args.path, job)?;
            let hash = match &backend {
                // Buckets that etcd does not define are hashed too.
                Backend::File(database) => hash_file(database)?,
                Backend::Directory(_) => {
                    hash_all(&*backend.view()?).map_err(|error| backend.unreadable(error.into()))?
                }
            };
            print(&format!("db path: {}\nHash: {hash}\n", backend.path().display()))
        }
    }
}

/// Resolves a data directory to its database file. A file path is returned unchanged.
fn file_of(path: &Path) -> PathBuf {
    match path.is_dir() {
        true => path.join("member").join("snap").join("db"),
        false => path.to_path_buf(),
    }
}

fn list(backend: &Backend) -> Result<(), UtlError> {
    let names: Vec<String> = match backend {
        Backend::File(database) => {
            let names = database.reader.buckets().map_err(|error| database.damaged(error))?;
            names.iter().map(|name| format!("{}\n", String::from_utf8_lossy(name))).collect()
        }
        Backend::Directory(_) => Table::ALL.iter().map(|table| format!("{table}\n")).collect(),
    };
    print(&names.concat())
}

/// Whether a row is member-specific, and therefore not hashed.
fn is_own(bucket: &[u8], key: &[u8]) -> bool {
    bucket == b"meta" && matches!(key, b"consistent_index" | b"term" | b"storageVersion")
}

fn hash_file(database: &quorate_storage::offline::backend::Database) -> Result<u32, UtlError> {
    let damaged = |error| database.damaged(error);
    let mut hash = 0;
    for name in database.reader.buckets().map_err(damaged)? {
        hash = crc32c::crc32c_append(hash, &name);
        let bucket = database.reader.bucket(&name).map_err(damaged)?.expect("it was listed");
        let scanned = bucket.scan(Bound::Unbounded, Bound::Unbounded, &mut |key, value| {
            if !is_own(&name, key) {
                hash = crc32c::crc32c_append(crc32c::crc32c_append(hash, key), value);
            }
            ControlFlow::Continue(())
        });
        scanned.map_err(damaged)?;
    }
    Ok(hash)
}

type Visit<'v> = dyn FnMut(&[u8], &[u8]) -> ControlFlow<()> + 'v;
type Scan<'s> = dyn Fn(Bound<&[u8]>, Bound<&[u8]>, &mut Visit<'_>) -> Result<(), UtlError> + 's;

fn iterate(args: &BucketArgs, backend: &Backend) -> Result<(), UtlError> {
    let none = || UtlError::Refused(format!("got nil bucket for {}", args.bucket));
    let mut text = String::new();
    let mut show = |key: &[u8], value: &[u8]| {
        text.push_str(&match args.decode {
            true => row::decoded(&args.bucket, key, value),
            false => row::plain(key, value),
        });
        match text.len() > 1 << 20 {
            true => print(&std::mem::take(&mut text)),
            false => Ok(()),
        }
    };
    match backend {
        Backend::File(database) => {
            let damaged = |error| database.damaged(error);
            let bucket = database.reader.bucket(args.bucket.as_bytes()).map_err(damaged)?;
            let bucket = bucket.ok_or_else(none)?;
            let scan = |from: Bound<&[u8]>, to: Bound<&[u8]>, visit: &mut Visit<'_>| {
                Ok(bucket.scan(from, to, visit).map_err(damaged)?)
            };
            backwards(&scan, args.limit, &mut show)?;
        }
        Backend::Directory(_) => {
            let table = Table::ALL.into_iter().find(|table| table.name() == args.bucket);
            let table = table.ok_or_else(none)?;
            let view = backend.view()?;
            let scan = |from: Bound<&[u8]>, to: Bound<&[u8]>, visit: &mut Visit<'_>| {
                let scanned = view.scan(table, from, to, visit);
                Ok(scanned.map_err(|error| backend.unreadable(error.into()))?)
            };
            backwards(&scan, args.limit, &mut show)?;
        }
    }
    print(&text)
}

/// The limits, in rows and bytes, of a block that is buffered to be shown in reverse.
const BLOCK_ROWS: usize = 1024;
const BLOCK_BYTES: usize = 8 << 20;

/// Shows rows in descending order, although they can only be scanned in ascending order. A first
/// pass finds the block boundaries, and then the blocks are read from last to first.
fn backwards(
    scan: &Scan<'_>,
    limit: u64,
    show: &mut dyn FnMut(&[u8], &[u8]) -> Result<(), UtlError>,
) -> Result<(), UtlError> {
    let mut blocks: Vec<Vec<u8>> = Vec::new();
    let (mut rows, mut bytes) = (BLOCK_ROWS, 0);
    scan(Bound::Unbounded, Bound::Unbounded, &mut |key, value| {
        if rows >= BLOCK_ROWS || bytes >= BLOCK_BYTES {
            blocks.push(key.to_vec());
            (rows, bytes) = (0, 0);
        }
        rows += 1;
        bytes += key.len() + value.len();
        ControlFlow::Continue(())
    })?;
    let mut left = if limit == 0 { u64::MAX } else { limit };
    let mut end: Option<Vec<u8>> = None;
    while let Some(begin) = blocks.pop() {
        let mut block: Vec<(Vec<u8>, Vec<u8>)> = Vec::new();
        let to = end.as_deref().map_or(Bound::Unbounded, Bound::Excluded);
        scan(Bound::Included(&begin), to, &mut |key, value| {
            block.push((key.to_vec(), value.to_vec()));
            ControlFlow::Continue(())
        })?;
        for (key, value) in block.iter().rev() {
            if left == 0 {
                return Ok(());
            }
            left -= 1;
            show(key, value)?;
        }
        end = Some(begin);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    #[test]
    fn rows_are_shown_from_the_last_to_the_first() {
        for rows in [0, 1, BLOCK_ROWS, BLOCK_ROWS + 1, 3 * BLOCK_ROWS] {
            let map: BTreeMap<Vec<u8>, Vec<u8>> =
                (0..rows as u32).map(|n| (n.to_be_bytes().to_vec(), vec![1])).collect();
            let scan = |from: Bound<&[u8]>, to: Bound<&[u8]>, visit: &mut Visit<'_>| {
                for (key, value) in map.range::<[u8], _>((from, to)) {
                    if visit(key, value).is_break() {
                        break;
                    }
                }
                Ok(())
            };
            for limit in [0, 5] {
                let mut shown = Vec::new();
                backwards(&scan, limit, &mut |key, _| {
                    shown.push(key.to_vec());
                    Ok(())
                })
                .unwrap();
                let wanted = if limit == 0 { rows } else { rows.min(5) };
                assert!(shown.iter().eq(map.keys().rev().take(wanted)), "{rows} {limit}");
            }
        }
    }
}
