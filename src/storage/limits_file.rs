//! Persists the temporary rules of `quorate ctl limit add`, so that they survive a restart.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};

use quorate_core::backup::UnixMs;
use serde::{Deserialize, Serialize};

use crate::FileError;
use crate::disk::{SharedDisk, read_file};

/// The name of the file in `member`.
pub const TEMPORARY_LIMITS: &str = "temporary-limits";
const VERSION: u32 = 1;

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct SavedRule {
    pub expires: UnixMs,
    /// The rule's settings, with the same names and values as in a limits file.
    pub settings: BTreeMap<String, String>,
}

#[derive(Serialize, Deserialize)]
struct Content {
    version: u32,
    rules: Vec<SavedRule>,
}

#[derive(Clone, Debug)]
pub struct TemporaryLimitsFile {
    disk: SharedDisk,
    path: PathBuf,
}

impl TemporaryLimitsFile {
    pub fn new(disk: SharedDisk, data_dir: &Path) -> Self {
        TemporaryLimitsFile { disk, path: data_dir.join("member").join(TEMPORARY_LIMITS) }
    }

    /// Reads the rules. Returns no rules if the file is missing.
    pub fn read(&self) -> Result<Vec<SavedRule>, FileError> {
        let decode = |bytes: Vec<u8>| match serde_json::from_slice(&bytes)? {
            Content { version: VERSION, rules } => Ok(rules),
            Content { version, .. } => Err(io::Error::other(format!("unknown version {version}"))),
        };
        match read_file(&*self.disk, &self.path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
            read => read.and_then(decode).map_err(FileError::at("read", &self.path)),
        }
    }

    /// Replaces the rules durably. A crash leaves the old ones or the new ones.
    pub fn write(&self, rules: Vec<SavedRule>) -> Result<(), FileError> {
        let disk = &*self.disk;
        if rules.is_empty() {
            return crate::remove(disk, &self.path);
        }
        let text = serde_json::to_string_pretty(&Content { version: VERSION, rules });
        let new = self.path.with_extension("new");
        crate::write_durably(disk, &new, text.expect("its keys are texts"))?;
        disk.rename(&new, &self.path).map_err(FileError::at("rename", &new))?;
        crate::sync_parent(disk, &self.path)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::disk::{Fault, MemDisk};

    #[test]
    fn a_crash_at_any_step_leaves_the_old_rules_or_the_new() {
        let rules =
            |expires| vec![SavedRule { expires, settings: [("a".into(), "b".into())].into() }];
        let file = |disk: Arc<MemDisk>| TemporaryLimitsFile::new(disk, Path::new("/data"));
        for step in 0.. {
            let disk = Arc::new(MemDisk::new());
            crate::create_dir_durably(&*disk, Path::new("/data/member")).unwrap();
            assert_eq!(file(disk.clone()).read().unwrap(), []);
            file(disk.clone()).write(rules(1)).unwrap();
            disk.fail_from(disk.changes() + step, Fault::Io);
            let is_written = file(disk.clone()).write(rules(2)).is_ok();
            let found = file(Arc::new(disk.crash(step))).read().unwrap();
            assert!(found == rules(2) || (!is_written && found == rules(1)), "step {step}");
            if is_written {
                break;
            }
        }
    }
}
