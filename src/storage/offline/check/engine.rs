//! Reads all rows of an engine without modifying its files.

use std::fs::Permissions;
use std::ops::ControlFlow;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use engine_api::{EngineExt, Options, View};
use engine_built_in::BuiltIn;
use tempfile::TempDir;

use super::Report;
use crate::FileError;
use crate::offline::backend::{Backend, Database, NamedEngine};
use crate::offline::directory::copy::{Tree, check_free_space};
use crate::offline::error::OfflineError;
use crate::offline::job::Job;
use crate::offline::owner::AsOwner;
use quorate_core::mvcc::{ReadError, Store};

/// The files of an engine, ready to be read.
pub(super) struct EngineFiles {
    engine: &'static BuiltIn,
    path: PathBuf,
    pub(super) bytes: u64,
    /// A temporary copy to open instead, because opening an engine writes to its directory. etcd's
    /// database needs no copy, because it can be read without its engine.
    copy: Option<TempDir>,
}

impl EngineFiles {
    /// The caller holds the locks of `data_dir`.
    pub(super) fn prepare(
        engine: &'static BuiltIn,
        data_dir: &Path,
        job: &Job<'_>,
        report: &mut Report,
    ) -> Result<Self, OfflineError> {
        let home = engine.home(data_dir).expect("its files are there");
        // A crash may have interrupted the installation of a snapshot.
        let path = if home.path().exists() { home.path() } else { home.replaced() };
        if home.file.is_some() {
            let bytes = path.metadata().map_err(FileError::at("examine", &path))?.len();
            return Ok(EngineFiles { engine, path, bytes, copy: None });
        }
        let mut tree = Tree::default();
        tree.add(&path, &path, None)?;
        let copy = match copy(&path, job) {
            Ok(copy) => Some(copy),
            Err(OfflineError::File(error)) if error.path.starts_with(&path) => {
                return Err(error.into());
            }
            Err(error) => {
                job.check()?;
                report.notes.push(format!(
                    "the engine was opened in its place, as by a start, because TMPDIR cannot take a copy: {error}"
                ));
                None
            }
        };
        Ok(EngineFiles { engine, path, bytes: tree.bytes(), copy })
    }

    /// Verifies all rows, and calls `then` with a view of them.
    pub(super) fn read(
        &self,
        job: &Job<'_>,
        report: &mut Report,
        then: impl FnOnce(&dyn View, &mut Report),
    ) -> Result<(), OfflineError> {
        if self.path.is_file() {
            let database = Database::open(&self.path, job)?;
            database.reader.check(&mut |_, _, _| {}).map_err(|error| database.damaged(error))?;
            let has_checksums = database.has_checksums;
            let backend = Backend::File(database);
            let view = backend.view()?;
            self.read_keys(&*view, has_checksums, report)
                .map_err(|error| backend.unreadable(error))?;
            then(&*view, report);
            return Ok(());
        }
        let _owner = AsOwner::of(&[self.opened_at()], job);
        let options = Options::defaults(self.engine.about);
        let opened = NamedEngine::open(self.engine, self.opened_at().into(), &options)?;
        opened
            .engine
            .scrub(&mut |_| ControlFlow::Continue(()))
            .map_err(|error| opened.failed(error))?;
        let view = opened.view()?;
        self.read_keys(&*view, opened.engine.has_checksums(), report)
            .map_err(|error| opened.unreadable(error))?;
        then(&*view, report);
        Ok(())
    }

    fn read_keys(
        &self,
        view: &dyn View,
        has_checksums: bool,
        report: &mut Report,
    ) -> Result<(), ReadError> {
        let restored = Store::restore(view)?;
        let now = restored.store.now();
        let hash = now.hash_kv(view, 0)?;
        report.found.push(format!(
            "engine {}: {} keys at revision {}, HashKV {}",
            self.engine.name(),
            now.live_keys(),
            hash.revision,
            hash.hash
        ));
        if !has_checksums {
            report.notes.push(
                "not all rows have checksums yet, so a changed value may go unnoticed: compare HashKV with another \
                 member. A running member adds the checksums"
                    .to_owned(),
            );
        }
        Ok(())
    }

    fn opened_at(&self) -> &Path {
        self.copy.as_ref().map_or(&self.path, TempDir::path)
    }

    /// Replaces the paths of the temporary copy in `text` with the paths of the member's own files.
    pub(super) fn with_own_paths(&self, text: &str) -> String {
        text.replace(&*self.opened_at().to_string_lossy(), &self.path.to_string_lossy())
    }

    /// Returns the problem text for a crash while reading these files. `how` describes the crash.
    pub(super) fn crashed(&self, how: &str) -> String {
        format!("engine {} in {} cannot be read: {how}", self.engine.name(), self.path.display())
    }
}

fn copy(dir: &Path, job: &Job<'_>) -> Result<TempDir, OfflineError> {
    /// Headroom for what the engine writes when it opens.
    const SPARE_BYTES: u64 = 128 << 20;
    let mut builder = tempfile::Builder::new();
    let copy =
        builder.prefix("quorate-check.").permissions(Permissions::from_mode(0o700)).tempdir();
    let copy = copy.map_err(FileError::at("write to", &std::env::temp_dir()))?;
    let mut tree = Tree::default();
    tree.add(dir, copy.path(), None)?;
    check_free_space(copy.path(), tree.bytes() + SPARE_BYTES, "copy")?;
    tree.copy(false, job)?;
    Ok(copy)
}
