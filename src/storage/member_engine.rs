//! Opens the engine of a member, and those that are to replace it.
//!
//! Unless the options choose, a data directory keeps its compression. An engine knows its own, but
//! a snapshot or a repair builds a new one, and the old one may be unreadable by then. So an empty
//! file beside the engine marks a directory that compresses.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use engine_api::{Engine, EngineError, OptionError, Options};
use engine_built_in::BuiltIn;
use engine_shared::compression::{self, COMPRESSION, OFF, ON};
use engine_shared::replace::beside;

use crate::disk::SharedDisk;
use crate::{FileError, exists, remove, wal, write_durably};

/// The engine of a data directory, and its options.
pub struct MemberEngine {
    engine: &'static BuiltIn,
    options: Options,
    /// `None` if the engine cannot compress.
    mark: Option<Mark>,
}

struct Mark {
    disk: SharedDisk,
    /// The directory of the engine that is in use.
    home: PathBuf,
    /// Whether the data directory had neither a WAL nor an engine at the start.
    was_empty: bool,
    /// The options with compression turned on, and off.
    on: Options,
    off: Options,
}

impl Mark {
    fn path(&self) -> PathBuf {
        beside(&self.home, ".compressed")
    }

    fn set(&self, is_on: bool) -> Result<(), FileError> {
        let (disk, path) = (&*self.disk, self.path());
        match (is_on, exists(disk, &path)?) {
            (true, false) => write_durably(disk, &path, ""),
            (false, true) => remove(disk, &path),
            _ => Ok(()),
        }
    }
}

impl MemberEngine {
    /// The default sizes of caches are lowered to fit into `cache_bytes`.
    ///
    /// # Errors
    /// If the engine does not take the `given` options.
    pub fn new(
        disk: &SharedDisk,
        (data_dir, wal_dir): (&Path, &Path),
        engine: &'static BuiltIn,
        given: &BTreeMap<String, String>,
        cache_bytes: u64,
    ) -> Result<Self, OptionError> {
        let options = engine.options_within(given, cache_bytes)?;
        let with = |word: &str| {
            let mut given = given.clone();
            given.insert(COMPRESSION.name.to_owned(), word.to_owned());
            engine.options_within(&given, cache_bytes)
        };
        let mut mark = None;
        if let Some(home) = engine.dir(data_dir).filter(|_| engine.can_compress()) {
            let was_empty = !disk.exists(&home).unwrap_or(true)
                && !wal::has_log(&**disk, wal_dir).unwrap_or(true);
            let (on, off) = (with(ON)?, with(OFF)?);
            mark = Some(Mark { disk: disk.clone(), home, was_empty, on, off });
        }
        Ok(MemberEngine { engine, options, mark })
    }

    /// The options for an engine that `is_new`, or for one that exists.
    pub fn options(&self, is_new: bool) -> &Options {
        match self.mark.as_ref().filter(|_| compression::chosen(&self.options).is_none()) {
            Some(mark) if mark.disk.exists(&mark.path()).unwrap_or(false) => &mark.on,
            Some(mark) if is_new && !mark.was_empty => &mark.off,
            _ => &self.options,
        }
    }

    /// Whether the engine for a snapshot will compress its values.
    pub fn compresses_new(&self) -> bool {
        self.engine.compresses_new(self.options(true))
    }

    /// Opens the engine in `dir`, for a bulk load if it `is_alone`.
    ///
    /// # Errors
    /// Those of the engine.
    pub fn open(&self, dir: &Path, is_alone: bool) -> Result<Arc<dyn Engine>, EngineError> {
        let is_new = self.mark.as_ref().is_some_and(|mark| !mark.disk.exists(dir).unwrap_or(true));
        let options = self.options(is_new).clone();
        let engine = self.engine.open(dir, &if is_alone { options.alone() } else { options })?;
        if let Some(mark) = self.mark.as_ref().filter(|mark| mark.home == dir)
            && let Ok(space) = engine.space()
            && let Err(error) = mark.set(space.compression.is_some_and(|now| now.is_on))
        {
            // Either form holds the same rows, so this is no reason not to start.
            tracing::warn!(
                %error,
                "cannot record whether the engine compresses; set the engine option compression, \
                 or a snapshot may change that"
            );
        }
        Ok(engine)
    }
}

#[cfg(test)]
mod tests {
    use engine_api::{Batch, Durability, Table};

    use super::*;
    use crate::disk::OsDisk;

    /// Starts a member with this option, and replaces its engine as a snapshot does. Returns
    /// whether the engine compresses afterwards.
    fn start(data_dir: &Path, word: &str) -> bool {
        let (disk, kind): (SharedDisk, _) = (Arc::new(OsDisk), engine_built_in::DEFAULT);
        let given = [(COMPRESSION.name.to_owned(), word.to_owned())].into();
        let dirs = (data_dir, &*data_dir.join("member/wal"));
        let member = MemberEngine::new(&disk, dirs, kind, &given, u64::MAX).unwrap();
        let home = kind.dir(data_dir).unwrap();
        let is_on = |dir: &Path, is_alone| {
            let (engine, mut batch) = (member.open(dir, is_alone).ok()?, Batch::default());
            batch.put(Table::Meta, "term", "1");
            engine.commit(&batch, Durability::Durable).unwrap();
            Some(engine.space().unwrap().compression.is_some())
        };
        let (before, aside) = (is_on(&home, false), beside(&home, ".installing"));
        let expected = member.compresses_new();
        assert_eq!(is_on(&aside, true), Some(expected));
        std::fs::remove_dir_all(&home).unwrap();
        std::fs::rename(&aside, &home).unwrap();
        assert_eq!(is_on(&home, false), Some(expected));
        assert!(before.is_none_or(|before| before == expected));
        expected
    }

    #[test]
    fn a_directory_keeps_its_compression_through_snapshots_and_repairs() {
        let (dir, kind) = (tempfile::tempdir().unwrap(), engine_built_in::DEFAULT);
        let (dir, default) = (dir.path(), kind.compresses_new(&Options::defaults(kind.about)));
        assert_eq!(start(dir, "auto"), default);
        for (word, is_on) in [(ON, true), (OFF, false)] {
            assert_eq!([start(dir, word), start(dir, "auto")], [is_on; 2]);
            std::fs::write(kind.dir(dir).unwrap().join("data.redb"), "damaged").unwrap();
            assert_eq!(start(dir, "auto"), is_on);
        }
    }
}
