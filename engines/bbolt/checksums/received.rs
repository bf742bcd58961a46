//! The checksums of a file that another member has written, so that the engine can use that file
//! without copying it.

use std::path::Path;
use std::sync::Arc;

use engine_api::EngineError;
use engine_shared::replace::{beside, dir_of};

use super::Checksums;
use super::log::{self, ChecksumLog};
use crate::disk::{Files, OsFiles};
use crate::format::Meta;
use crate::{CHECKSUMS_SUFFIX, NEXT_CHECKSUMS_SUFFIX, sync_dir};

/// The checksums of the pages of a file that no engine has opened yet.
#[derive(Debug)]
pub struct PageSums {
    page_bytes: usize,
    sums: Checksums,
}

impl PageSums {
    pub fn new(page_bytes: usize) -> Self {
        PageSums { page_bytes, sums: Checksums::default() }
    }

    /// Adds the `pages` that begin at byte `at` of the file.
    pub fn add(&mut self, at: u64, pages: &[u8]) {
        let first = at / self.page_bytes as u64;
        for (id, page) in (first..).zip(pages.chunks_exact(self.page_bytes)) {
            self.sums.set(id, page);
        }
    }

    /// Durably removes the checksums of the database `data`. This has to precede the rename of a
    /// received file, because a log is matched by the meta page, which two such files may share.
    ///
    /// # Errors
    /// `Io`.
    pub fn remove(data: &Path) -> Result<(), EngineError> {
        log::remove(&beside(data, CHECKSUMS_SUFFIX))?;
        log::remove(&beside(data, NEXT_CHECKSUMS_SUFFIX))?;
        sync_dir(&OsFiles, dir_of(data))
    }

    /// Durably stores these as the checksums of the database `data`, whose newer meta is `meta`.
    ///
    /// # Errors
    /// `Io`.
    pub fn save(&self, data: &Path, meta: Meta) -> Result<(), EngineError> {
        let files: Arc<dyn Files> = Arc::new(OsFiles);
        ChecksumLog::new(&files, data, CHECKSUMS_SUFFIX).record(meta, &[], &self.sums)
    }
}
