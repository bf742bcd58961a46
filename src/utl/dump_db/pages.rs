//! `scan-keys`: scans a database file page by page instead of walking the tree, so that a damaged
//! page does not hide other pages.

use std::path::Path;

use engine_bbolt::format::{
    HEADER_BYTES, IS_BUCKET, LEAF, META_BYTES, Meta, PAGE_BYTES, Page, u16_at, u32_at, u64_at,
};

use crate::error::UtlError;
use crate::output::{print, tell};
use quorate_core::bbolt::ReadAt;
use quorate_core::mvcc::encoding::parse_revision_key;
use quorate_storage::FileError;
use quorate_storage::offline::backend::{LockedFile, open_locked};
use quorate_storage::offline::job::Job;

use super::row;

/// The size limit for a page including its overflow. No value is larger.
const PAGE_BYTES_MAX: u64 = 1 << 31;

/// Returns the page size and the number of pages. Assumes the default page size if the first page
/// is damaged.
fn shape(file: &LockedFile, path: &Path) -> Result<(u64, u64), UtlError> {
    let bytes = file.size().map_err(FileError::at("examine", path))?;
    let mut first = [0; HEADER_BYTES + META_BYTES];
    file.read_at(&mut first, 0).map_err(FileError::at("read", path))?;
    let page_bytes =
        Meta::decode(&first).map_or(PAGE_BYTES as u64, |meta| u64::from(meta.page_bytes));
    Ok((page_bytes, bytes / page_bytes))
}

/// Prints every revision from `from` on that is in any page of the file, whether or not the page is
/// still reachable.
///
/// # Errors
/// `File`, `Refused` or `Output`. Damaged pages are only reported on standard error.
pub fn scan(path: &Path, from: i64, job: &Job<'_>) -> Result<(), UtlError> {
    let file = open_locked(path, job)?;
    let (page_bytes, pages) = shape(&file, path)?;
    let read = |bytes: &mut [u8], id: u64| {
        let read = file.read_at(bytes, id * page_bytes).map_err(FileError::at("read", path))?;
        Ok::<_, UtlError>(read == bytes.len())
    };
    let mut id = 2;
    while id < pages {
        let mut bytes = vec![0; page_bytes as usize];
        let whole = read(&mut bytes, id)?;
        let (found, flags, overflow) = (u64_at(&bytes, 0), u16_at(&bytes, 8), u32_at(&bytes, 12));
        if flags != LEAF && found == id || !whole {
            id += 1;
            continue;
        }
        let length = 1 + u64::from(overflow);
        if found != id || length > pages - id || length * page_bytes > PAGE_BYTES_MAX {
            // An ID of 0 is not reported: the page was never used, or is part of a freed overflow
            // page.
            if found != 0 {
                tell(format_args!(
                    "Reading page {id} failed: it says that it is page {found}. Continuing..."
                ));
            }
            id += 1;
            continue;
        }
        bytes.resize((length * page_bytes) as usize, 0);
        read(&mut bytes, id)?;
        match Page::check(bytes) {
            Ok(page) => print(&rows(id, &page, from))?,
            Err(damage) => tell(format_args!("Reading page {id} failed: {damage}. Continuing...")),
        }
        id += length;
    }
    Ok(())
}

fn rows(id: u64, page: &Page<Vec<u8>>, from: i64) -> String {
    let mut text = String::new();
    for index in 0..page.count() {
        if page.flags(index) & IS_BUCKET != 0 {
            continue;
        }
        let (key, value) = (page.key(index), page.value(index));
        let Some((revision, _)) = parse_revision_key(key) else { continue };
        if revision.main < from {
            continue;
        }
        let row = row::revision(key, value).unwrap_or_else(|| row::plain(key, value));
        text.push_str(&format!("pageID={id}, index={index}/{}, {row}", page.count() - 1));
    }
    text
}
