//! The checksum log. Each durable commit appends a record with its meta and the checksums of the
//! pages that it wrote. The first record covers all pages. docs/formats.md describes the
//! format.
//!
//! A record is synced before its meta page is written. So after a crash, or a fallback to the older
//! meta page, replaying the log up to the record with the database's meta yields the checksums of
//! exactly that state. If no record has that meta, another program has written the database.

use std::fs::{self, File};
use std::io::ErrorKind;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::{Buf, BufMut};
use engine_api::EngineError;
use engine_shared::files::{failed, remove_if_there};
use engine_shared::replace::{beside, dir_of, own_like};
use parking_lot::RwLock;
use rustix::io::Errno;
use twox_hash::XxHash3_64;

use super::{Checksums, UNKNOWN};
use crate::disk::{Disk, Files};
use crate::format::{HEADER_BYTES, META_BYTES, Meta, u32_at};
use crate::{CHECKSUMS_SUFFIX, NEXT_CHECKSUMS_SUFFIX, sync_dir};

const MAGIC: &[u8; 8] = b"qrtpsum\x01";

/// The file name suffix of a log that is being rewritten.
const UNFINISHED_SUFFIX: &str = ".new";

/// A log is rewritten once it exceeds twice the size of all checksums by this many bytes, so a
/// rewrite costs no more than the records appended since the previous one.
const SLACK_BYTES: u64 = if cfg!(test) { 1 << 10 } else { 1 << 20 };

/// The number of records written before a log is renamed into place. A crash cannot tear them.
const FIRST_RECORDS: usize = 2;

/// Returns the checksums of the database `data` as of `meta`, and the path of the log that holds
/// them.
///
/// # Errors
/// `Corrupt` if no log has the checksums and a log is damaged, because recomputing them would hide
/// damage to the database. `Io` if a read fails.
pub(crate) fn load(data: &Path, meta: &Meta) -> Result<Option<(Checksums, PathBuf)>, EngineError> {
    let mut result = Ok(None);
    for suffix in [CHECKSUMS_SUFFIX, NEXT_CHECKSUMS_SUFFIX] {
        let path = beside(data, suffix);
        match read(&path, meta) {
            Ok(Some(sums)) => return Ok(Some((sums, path))),
            Ok(None) => {}
            Err(error) => result = result.and(Err(error)),
        }
    }
    result
}

fn read(path: &Path, meta: &Meta) -> Result<Option<Checksums>, EngineError> {
    let replayed = match fs::read(path) {
        Ok(log) => replay(&log, meta),
        Err(error) => match Errno::from_io_error(&error) {
            Some(Errno::NOENT) => Ok(None),
            Some(Errno::IO | Errno::BADMSG | Errno::UCLEAN | Errno::NODATA) => {
                Err(error.to_string())
            }
            _ => return Err(failed("read", path, error)),
        },
    };
    replayed.map_err(|cause| EngineError::Corrupt {
        at: path.display().to_string(),
        what: format!("{cause}; deleting this file accepts the database as it is, unverified"),
    })
}

/// Whether the database `data` has a checksum log, even one for another meta.
pub(crate) fn exists(data: &Path) -> bool {
    beside(data, CHECKSUMS_SUFFIX).exists()
}

/// Removes the checksum log at `path`, and an unfinished rewrite of it.
pub(crate) fn remove(path: &Path) -> Result<(), EngineError> {
    // `remove_if_there` truncates a large file, which would look damaged if a power loss undid the
    // unlink.
    match fs::remove_file(path) {
        Err(error) if error.kind() != ErrorKind::NotFound => Err(failed("remove", path, error)),
        _ => remove_if_there(&beside(path, UNFINISHED_SUFFIX)),
    }
}

fn meta_bytes(meta: &Meta) -> Vec<u8> {
    meta.encode(0)[HEADER_BYTES..HEADER_BYTES + META_BYTES].to_vec()
}

/// Replays the log up to the record with `meta`. Returns `None` if another program may have written
/// `meta`. Fails on damage that a crash cannot explain.
fn replay(log: &[u8], meta: &Meta) -> Result<Option<Checksums>, String> {
    let mut rest = log.strip_prefix(MAGIC).ok_or("the magic number is wrong")?;
    let wanted = meta_bytes(meta);
    let mut sums = vec![UNKNOWN; meta.pages as usize];
    let (mut chain, mut records) = (0, 0);
    while let Some((found, after)) = apply_record(rest, &mut chain, &mut sums) {
        if found == wanted {
            return Ok(Some(Checksums(RwLock::new(sums))));
        }
        (rest, records) = (after, records + 1);
    }
    // With a torn length field, this record may or may not be the last. But if the meta occurs in
    // the remaining bytes, its record and all earlier ones were synced. The meta's fields and its
    // hash are searched separately, because either may be damaged.
    let (fields, hash) = wanted.split_at(META_BYTES - 8);
    let has = |part: &[u8]| rest.windows(part.len()).any(|bytes| bytes == part);
    if records < FIRST_RECORDS || has(fields) || has(hash) {
        return Err(format!("the record at byte {} is damaged", log.len() - rest.len()));
    }
    Ok(None)
}

/// Applies the first record of `rest`, if it is intact. Returns its meta and the bytes after the
/// record.
fn apply_record<'l>(
    mut rest: &'l [u8],
    chain: &mut u64,
    sums: &mut [u32],
) -> Option<(&'l [u8], &'l [u8])> {
    let length = rest.try_get_u64_le().ok()?;
    let mut body = rest.split_off(..length as usize)?;
    *chain = XxHash3_64::oneshot_with_seed(*chain, body);
    if rest.try_get_u64_le().ok()? != *chain {
        return None;
    }
    let meta = body.split_off(..META_BYTES)?;
    while !body.is_empty() {
        let (first, count) = (body.try_get_u64_le().ok()?, body.try_get_u64_le().ok()?);
        let run = body.split_off(..count.checked_mul(4)? as usize)?;
        for (n, sum) in sums.iter_mut().skip(first as usize).take(count as usize).enumerate() {
            *sum = u32_at(run, 4 * n);
        }
    }
    Some((meta, rest))
}

/// Writes the checksum log of one database.
pub(crate) struct ChecksumLog {
    files: Arc<dyn Files>,
    data: PathBuf,
    path: PathBuf,
    /// `None` if the next record starts a new file. A log found at startup is never appended to,
    /// because its tail may be torn or ahead of the database.
    disk: Option<Box<dyn Disk>>,
    bytes: u64,
    /// The hash of the last record.
    chain: u64,
    /// The meta of the last record.
    last: Option<Meta>,
}

impl ChecksumLog {
    /// Creates the writer of the log of `data` or of its replacement, depending on `suffix`. Does
    /// no I/O.
    pub(crate) fn new(files: &Arc<dyn Files>, data: &Path, suffix: &str) -> Self {
        ChecksumLog {
            files: Arc::clone(files),
            data: data.to_path_buf(),
            path: beside(data, suffix),
            disk: None,
            bytes: 0,
            chain: 0,
            last: None,
        }
    }

    /// Resumes from the checksum log that [`load`] has `found` for `meta`, and removes all other
    /// logs of the database.
    pub(crate) fn resume(&mut self, found: Option<PathBuf>, meta: Meta) -> Result<(), EngineError> {
        match found {
            Some(path) => {
                remove_if_there(&beside(&self.path, UNFINISHED_SUFFIX))?;
                (self.path, self.last) = (path, Some(meta));
                self.promote()?;
            }
            None => remove(&self.path)?,
        }
        remove(&beside(&self.data, NEXT_CHECKSUMS_SUFFIX))
    }

    /// Renames the checksum log into place. Call this after its database has been renamed.
    pub(crate) fn promote(&mut self) -> Result<(), EngineError> {
        let from = std::mem::replace(&mut self.path, beside(&self.data, CHECKSUMS_SUFFIX));
        if from == self.path { Ok(()) } else { self.replace_with(&from) }
    }

    fn replace_with(&self, from: &Path) -> Result<(), EngineError> {
        self.files.rename(from, &self.path).map_err(|error| failed("rename", from, error))?;
        sync_dir(&*self.files, dir_of(&self.path))
    }

    /// Whether the checksum log has a record for the database's durable state.
    pub(crate) fn is_begun(&self) -> bool {
        self.last.is_some()
    }

    /// Makes the next record start a new file.
    pub(crate) fn rewrite_next(&mut self) {
        self.disk = None;
    }

    /// Durably records the commit of `meta`, which wrote the pages in `written`.
    pub(crate) fn record(
        &mut self,
        meta: Meta,
        written: &[Range<u64>],
        sums: &Checksums,
    ) -> Result<(), EngineError> {
        match self.disk.take().filter(|_| self.bytes <= 8 * meta.pages + SLACK_BYTES) {
            Some(disk) => {
                let record = self.encode(&meta, written, sums);
                self.append(disk, &[&record])?;
            }
            None => self.rewrite(meta, sums)?,
        }
        self.last = Some(meta);
        Ok(())
    }

    fn rewrite(&mut self, meta: Meta, sums: &Checksums) -> Result<(), EngineError> {
        let new = beside(&self.path, UNFINISHED_SUFFIX);
        remove_if_there(&new)?;
        let disk = self.files.open(&new, true).map_err(|error| failed("create", &new, error))?;
        let disk = disk.ok_or_else(|| failed("lock", &new, ErrorKind::WouldBlock.into()))?;
        own_like(&File::open(&new).map_err(|error| failed("open", &new, error))?, &self.data);
        (self.bytes, self.chain) = (0, 0);
        // A commit overwrites no page of the previous state, so the checksums are valid for that
        // state too.
        let (before, all) = (self.last.unwrap_or(meta), 0..meta.pages);
        let first = self.encode(&before, &[all], sums);
        let second = self.encode(&meta, &[], sums);
        self.append(disk, &[MAGIC, &first, &second])?;
        self.replace_with(&new)
    }

    fn encode(&mut self, meta: &Meta, runs: &[Range<u64>], sums: &Checksums) -> Vec<u8> {
        let mut body = meta_bytes(meta);
        for run in runs {
            body.put_u64_le(run.start);
            body.put_u64_le(run.end - run.start);
            sums.encode(run.clone(), &mut body);
        }
        self.chain = XxHash3_64::oneshot_with_seed(self.chain, &body);
        [&(body.len() as u64).to_le_bytes()[..], &body, &self.chain.to_le_bytes()].concat()
    }

    fn append(&mut self, disk: Box<dyn Disk>, parts: &[&[u8]]) -> Result<(), EngineError> {
        disk.write_at(parts, self.bytes).map_err(|error| failed("write", &self.path, error))?;
        disk.sync().map_err(|error| failed("sync", &self.path, error))?;
        self.bytes += parts.iter().map(|part| part.len() as u64).sum::<u64>();
        self.disk = Some(disk);
        Ok(())
    }
}
