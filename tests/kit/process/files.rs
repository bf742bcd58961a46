//! Reads and copies the directories of members.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use quorate_core::snap::SnapName;

/// The files below a directory by their relative paths, with their content.
pub fn files(dir: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    fn gather(root: &Path, dir: &Path, into: &mut BTreeMap<PathBuf, Vec<u8>>) {
        for entry in std::fs::read_dir(dir).unwrap() {
            let path = entry.unwrap().path();
            if path.is_dir() {
                gather(root, &path, into);
            } else {
                let name = path.strip_prefix(root).unwrap().to_path_buf();
                into.insert(name, std::fs::read(&path).unwrap());
            }
        }
    }
    let mut found = BTreeMap::new();
    gather(dir, dir, &mut found);
    found
}

/// Copies a directory with everything in it.
pub fn copy_dir(from: &Path, to: &Path) {
    for (name, bytes) in files(from) {
        let path = to.join(name);
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        std::fs::write(path, bytes).unwrap();
    }
}

/// The finished `.snap` files in `dir`, from the oldest on. A file that is still being written has
/// the same ending, and would sort last.
pub fn snapshot_files(dir: &Path) -> Vec<PathBuf> {
    let names = dir.read_dir().unwrap().map(|entry| entry.unwrap().file_name());
    let mut names: Vec<_> = names.filter_map(|name| SnapName::parse(name.to_str()?)).collect();
    names.sort();
    names.iter().map(|name| dir.join(name.to_string())).collect()
}
