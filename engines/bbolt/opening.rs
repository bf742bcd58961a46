//! Reads a file's meta page and loads the matching checksums. This module never writes.

use std::fs::File;
use std::path::{Path, PathBuf};

use engine_api::EngineError;
use engine_shared::files::failed;
use engine_shared::replace::follow_links;

use crate::check;
use crate::checksums::log;
use crate::disk::Disk;
use crate::format::{Meta, NO_FREELIST, PAGE_BYTES};
use crate::store::Store;

/// The largest page size that the engine can write. No operating system has larger pages, and a
/// page's element count has only 16 bits.
const PAGE_BYTES_MAX: u32 = 64 << 10;

/// A file whose pages can be read.
pub(crate) struct Opened {
    pub(crate) store: Store,
    pub(crate) file_bytes: u64,
    /// The newer meta, and its page.
    pub(crate) meta: Meta,
    pub(crate) meta_page: u64,
    /// The log from which the store's checksums were loaded, or `None` if there are no checksums.
    pub(crate) checksums: Option<PathBuf>,
}

impl Opened {
    /// # Errors
    /// `Unusable` if the file is not a bbolt file, `Corrupt` if it is damaged, or `Io`.
    pub(crate) fn read(
        disk: Box<dyn Disk>,
        path: &Path,
        cache_bytes: usize,
    ) -> Result<Opened, EngineError> {
        let mut store = Store::new(disk, path, PAGE_BYTES, cache_bytes);
        let file_bytes = store.disk.len().map_err(|error| store.io("examine", error))?;
        if file_bytes == 0 {
            return Err(store.corrupt("the file is empty"));
        }
        let Some((meta, meta_page)) = store.read_meta()? else {
            if log::exists(path) {
                return Err(store.damaged(0, "the file has no valid meta page"));
            }
            let what = format!("{} is not a bbolt file: it has no valid meta page", path.display());
            return Err(EngineError::Unusable(what));
        };
        let Meta { page_bytes, pages, .. } = meta;
        if page_bytes > PAGE_BYTES_MAX {
            return Err(EngineError::Unusable(format!(
                "{} has pages of {page_bytes} bytes; at most {PAGE_BYTES_MAX} can be written",
                path.display()
            )));
        }
        store.page_bytes = page_bytes as usize;
        let whole = file_bytes / u64::from(page_bytes);
        if pages > whole {
            return Err(store.corrupt(format_args!(
                "page {whole} is cut off: the file has {file_bytes} bytes, but its meta page counts \
                 {pages} pages of {page_bytes} bytes"
            )));
        }
        let (sums, checksums) = log::load(path, &meta)?.unzip();
        let other = 1 - meta_page;
        // A valid write by another program leaves both meta pages intact.
        if sums.is_none()
            && log::exists(path)
            && store.meta_at(other * u64::from(page_bytes))?.is_none()
        {
            let what = "it is no valid meta page, and the other one has no checksums";
            return Err(store.damaged(other, what));
        }
        store.checksums = sums.unwrap_or_default();
        Ok(Opened { store, file_bytes, meta, meta_page, checksums })
    }
}

/// Verifies all pages in use of the database at `path`, for a program that reads or copies it
/// without the engine. The caller must exclude writers. Returns false if the database has no
/// checksums. Writes nothing.
///
/// # Errors
/// `Corrupt`, naming the file and page, `Unusable` for an unsupported page size, or `Io`.
pub fn verify(path: &Path) -> Result<bool, EngineError> {
    let path = &follow_links(path).map_err(|error| failed("open", path, error))?;
    if !log::exists(path) {
        return Ok(false);
    }
    let file = File::open(path).map_err(|error| failed("open", path, error))?;
    let Opened { store, meta, checksums, .. } = Opened::read(Box::new(file), path, 0)?;
    if checksums.is_none() {
        return Ok(false);
    }
    if meta.freelist != NO_FREELIST {
        store.read_page(meta.freelist, meta.pages)?;
    }
    check::unreached(&store, meta.root, meta.pages)?;
    Ok(true)
}
