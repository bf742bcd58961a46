//! The file with the checksums: a record for each durable commit, with its meta and the checksums of the pages that it
//! wrote. The first record has all pages. docs/formats.md has the bytes.
//!
//! A record is durable before its meta page is written. So after a crash, and after a fallback to the older meta page,
//! the records up to that of the database's meta give the checksums of exactly this state. If no record has the meta,
//! another program has written the database.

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
use twox_hash::XxHash3_64;

use super::{Checksums, UNKNOWN};
use crate::disk::{Disk, Files};
use crate::format::{HEADER_BYTES, META_BYTES, Meta, u32_at};
use crate::{CHECKSUMS_SUFFIX, NEXT_CHECKSUMS_SUFFIX, sync_dir};

const MAGIC: &[u8; 8] = b"qrtpsum\x01";

/// Ends the name of a log that is being rewritten.
const UNFINISHED_SUFFIX: &str = ".new";

/// A log is rewritten when it has twice the length of all checksums, and this much more. So rewrites cost no more than
/// the records between them.
const SLACK_BYTES: u64 = if cfg!(test) { 1 << 10 } else { 1 << 20 };

/// The checksums of the database `data` as of `meta`, and the file that has them. A log that cannot be read counts as
/// missing, because it says nothing about the database.
pub(crate) fn load(data: &Path, meta: &Meta) -> Option<(Checksums, PathBuf)> {
    [CHECKSUMS_SUFFIX, NEXT_CHECKSUMS_SUFFIX].into_iter().find_map(|suffix| {
        let path = beside(data, suffix);
        Some((replay(&fs::read(&path).ok()?, meta)?, path))
    })
}

/// Whether the database `data` has a log, for whichever meta.
pub(crate) fn exists(data: &Path) -> bool {
    beside(data, CHECKSUMS_SUFFIX).exists()
}

/// Removes the log at `path`, and an unfinished rewrite of it.
pub(crate) fn remove(path: &Path) -> Result<(), EngineError> {
    remove_if_there(path)?;
    remove_if_there(&beside(path, UNFINISHED_SUFFIX))
}

fn meta_bytes(meta: &Meta) -> Vec<u8> {
    meta.encode(0)[HEADER_BYTES..HEADER_BYTES + META_BYTES].to_vec()
}

/// Applies the records up to that of `meta`. `None` if the log ends or is damaged before it.
fn replay(log: &[u8], meta: &Meta) -> Option<Checksums> {
    let mut rest = log.strip_prefix(MAGIC)?;
    let wanted = meta_bytes(meta);
    let mut sums = vec![UNKNOWN; meta.pages as usize];
    let mut chain = 0;
    loop {
        let length = rest.try_get_u64_le().ok()?;
        let mut body = rest.split_off(..length as usize)?;
        chain = XxHash3_64::oneshot_with_seed(chain, body);
        if rest.try_get_u64_le().ok()? != chain {
            return None;
        }
        let found = body.split_off(..META_BYTES)?;
        while !body.is_empty() {
            let (first, count) = (body.try_get_u64_le().ok()?, body.try_get_u64_le().ok()?);
            let run = body.split_off(..count.checked_mul(4)? as usize)?;
            for (n, sum) in sums.iter_mut().skip(first as usize).take(count as usize).enumerate() {
                *sum = u32_at(run, 4 * n);
            }
        }
        if found == wanted {
            return Some(Checksums(RwLock::new(sums)));
        }
    }
}

/// Writes the log of one database.
pub(crate) struct ChecksumLog {
    files: Arc<dyn Files>,
    data: PathBuf,
    path: PathBuf,
    /// `None` if the next record begins a new file. An opening never appends to the file that it finds, whose end may be
    /// torn or ahead of the database.
    disk: Option<Box<dyn Disk>>,
    bytes: u64,
    /// The hash of the last record.
    chain: u64,
    /// The meta of the last record.
    last: Option<Meta>,
}

impl ChecksumLog {
    /// The log of `data`, or of its successor, as `suffix` says. No file is touched yet.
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

    /// Goes on from the log that [`load`] has `found` for `meta`, and removes all other logs of the database.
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

    /// Gives the log its final name, once its database has got its own.
    pub(crate) fn promote(&mut self) -> Result<(), EngineError> {
        let from = std::mem::replace(&mut self.path, beside(&self.data, CHECKSUMS_SUFFIX));
        if from == self.path { Ok(()) } else { self.replace_with(&from) }
    }

    fn replace_with(&self, from: &Path) -> Result<(), EngineError> {
        self.files.rename(from, &self.path).map_err(|error| failed("rename", from, error))?;
        sync_dir(&*self.files, dir_of(&self.path))
    }

    /// Whether the log has a record for the database's durable state.
    pub(crate) fn is_begun(&self) -> bool {
        self.last.is_some()
    }

    /// Lets the next record begin a new file.
    pub(crate) fn rewrite_next(&mut self) {
        self.disk = None;
    }

    /// Durably records the commit of `meta`, which has `written` these pages.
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
        // a commit writes no page of the state before it, so the checksums hold for that state too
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
