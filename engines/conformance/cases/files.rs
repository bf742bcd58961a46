//! Tests what survives closing and reopening an engine, and who may read its files.

use super::*;

pub fn durable_survives_reopening<E: Engine>(open: impl Fn(&Path) -> E) {
    let dir = temp_dir();
    for round in 0..5_u64 {
        let engine = open(dir.path());
        let rows = all_rows(&*engine.view().unwrap(), Table::Key);
        assert_eq!(rows.len() as u64, round);
        commit(&engine, Durability::Durable, |batch| {
            batch.put(Table::Key, revision_key(round, 0), round.to_string());
            for table in Table::ALL {
                batch.put(table, "round", round.to_string());
                batch.delete(table, "round");
            }
        });
    }
    let engine = open(dir.path());
    let expected: Rows = (0..5).map(|n| (revision_key(n, 0), n.to_string().into())).collect();
    assert_eq!(all_rows(&*engine.view().unwrap(), Table::Key), expected);
}

pub fn buffered_before_durable_survives_reopening<E: Engine>(open: impl Fn(&Path) -> E) {
    let dir = temp_dir();
    {
        let engine = open(dir.path());
        for n in 0..20 {
            buffered(&engine, |batch| batch.put(Table::Key, revision_key(n, 0), "v"));
        }
        commit(&engine, Durability::Durable, |_| {});
    }
    assert_eq!(all_rows(&*open(dir.path()).view().unwrap(), Table::Key).len(), 20);
}

pub fn buffered_survives_an_orderly_drop<E: Engine>(open: impl Fn(&Path) -> E) {
    let dir = temp_dir();
    for n in 0..20 {
        let engine = open(dir.path());
        assert_eq!(all_rows(&*engine.view().unwrap(), Table::Key).len() as u64, n);
        buffered(&engine, |batch| batch.put(Table::Key, revision_key(n, 0), "v"));
    }
}

/// A member does this when it installs a snapshot.
pub fn a_moved_engine_keeps_to_its_own_files<E: Engine>(open: impl Fn(&Path) -> E) {
    let parent = temp_dir();
    let dir = parent.path().join("engine");
    let filled = |value: &'static str| {
        fs::create_dir(&dir).unwrap();
        let engine = open(&dir);
        commit(&engine, Durability::Durable, |batch| batch.put(Table::Key, "k", value));
        engine
    };
    let old = filled("old");
    fs::rename(&dir, parent.path().join("replaced")).unwrap();
    let new = filled("new");
    for view in Vec::from_iter((0..8).map(|_| old.view().unwrap())) {
        assert_eq!(view.get(Table::Key, b"k").unwrap().unwrap(), "old");
    }
    drop(old);
    commit(&new, Durability::Durable, |batch| batch.put(Table::Key, "later", ""));
    drop(new);
    assert_eq!(all_rows(&*open(&dir).view().unwrap(), Table::Key).len(), 2);
}

/// Checks the file modes described below. Only Quorate's engines guarantee these modes, so this
/// case is not part of [`suite!`](crate::suite), which other projects run on their own engines.
///
/// New files are accessible only to their owner, and opening the engine restricts existing files
/// too. Files that other programs read keep their modes, because an operator may have set the modes
/// for those programs.
pub fn only_the_owner_may_use_the_files<E: Engine>(open: impl Fn(&Path) -> E) {
    let parent = temp_dir();
    let dir = parent.path().join("engine");
    let engine = open(&dir);
    commit(&engine, Durability::Durable, |batch| batch.put(Table::Key, "k", "v"));
    let others_read = engine.abilities().others_read;
    let shared = |entries: Vec<(PathBuf, u32)>| -> Vec<(PathBuf, u32)> {
        entries.into_iter().filter(|(_, mode)| mode & 0o077 != 0).collect()
    };
    assert_eq!(shared(modes(&dir)), []);
    drop(engine);
    if others_read {
        return;
    }
    for (path, mode) in modes(&dir) {
        fs::set_permissions(&path, Permissions::from_mode(mode | 0o055)).unwrap();
    }
    let engine = open(&dir);
    assert_eq!(shared(modes(&dir)), []);
    assert_eq!(get(&engine, Table::Key, b"k").unwrap(), "v");
}

/// This case is not part of [`suite!`](crate::suite), because an engine need not implement
/// [`row_files`](EngineExt::row_files).
///
/// Checks that the row files contain both small and large values, even after a reclaim has replaced
/// the files, and that none is a lock file.
pub fn the_row_files_have_the_rows<E: Engine>(open: impl Fn(&Path) -> E) {
    let dir = temp_dir();
    let engine = open(dir.path());
    let mut rng = Rng::new(1);
    let values = [rng.bytes(100), rng.bytes(100_000)];
    commit(&engine, Durability::Durable, |batch| {
        for (n, value) in (0..).zip(&values) {
            batch.put(Table::Key, revision_key(n, 0), value.clone());
        }
    });
    engine.reclaim().unwrap();
    let mut content = Vec::new();
    for (path, _) in engine.row_files().iter().flat_map(|path| modes(path)) {
        assert!(!path.to_string_lossy().ends_with("lock"), "{}", path.display());
        // `fs::read` fails on a directory, which then counts as empty.
        content.extend(fs::read(path).unwrap_or_default());
    }
    for value in values {
        assert!(content.windows(32).any(|bytes| bytes == &value[32..64]), "{} B", value.len());
    }
}

/// The permissions of `dir` and of everything in it.
fn modes(dir: &Path) -> Vec<(PathBuf, u32)> {
    let mut entries = vec![dir.to_path_buf()];
    let mut modes = Vec::new();
    while let Some(path) = entries.pop() {
        // An engine's background threads may remove a file concurrently.
        let Ok(metadata) = fs::metadata(&path) else { continue };
        if metadata.is_dir() {
            entries.extend(fs::read_dir(&path).unwrap().map(|entry| entry.unwrap().path()));
        }
        modes.push((path, metadata.permissions().mode() & 0o777));
    }
    modes
}

/// Checks the error for an engine that is in use. Only Quorate's engines guarantee its text, so
/// this case is not part of [`suite!`](crate::suite).
///
/// An open engine cannot be opened a second time, even after a reclaim has swapped its files. The
/// error names the directory.
pub fn second_opening_is_refused_also_after_reclaim<E: Engine>(
    open: impl Fn(&Path) -> Result<E, EngineError>,
) {
    let dir = temp_dir();
    let engine = open(dir.path()).unwrap();
    for _ in 0..2 {
        match open(dir.path()) {
            Err(EngineError::Unusable(what)) => {
                assert!(what.contains(&*dir.path().to_string_lossy()), "{what}");
                assert!(what.contains("in use"), "{what}");
            }
            Err(other) => panic!("{other}"),
            Ok(_) => panic!("the engine was opened twice"),
        }
        engine.reclaim().unwrap();
    }
    drop(engine);
    open(dir.path()).unwrap();
}
