//! Tests that the WAL leaves its directory, and the user's files in it, alone.

use std::fs;
use std::os::unix::fs::{MetadataExt, symlink};

use super::*;

#[test]
fn a_log_leaves_its_directory_and_all_other_files_alone() {
    let temp = tempfile::tempdir().unwrap();
    let (real, link) = (temp.path().join("ssd"), temp.path().join("wal"));
    let foreign = ["ssd/backup.db", "ssd/my.wal", "ssd/2.tmp", "ssd/lost+found/a", "wal.tmp/a"]
        .map(|name| temp.path().join(name));
    for path in &foreign {
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, "mine").unwrap();
    }
    symlink(&real, &link).unwrap();
    let identity = || fs::metadata(&link).map(|dir| (dir.ino(), dir.mode())).unwrap();
    let (before, names) = (identity(), OsDisk.list(&real).unwrap());

    let mut log = Wal::create_with(Arc::new(OsDisk), &link, &metadata(), SMALL).unwrap();
    for index in 1..=30 {
        log.append(&[entry(1, index, 500)], Some(&state(1, index))).unwrap();
    }
    log.save_snapshot(&snapshot(30, 1)).unwrap();
    log.close().unwrap();
    assert!(!purge(&OsDisk, &link, 1, 30).unwrap().is_empty());

    assert!(link.is_symlink() && identity() == before);
    for path in &foreign {
        assert_eq!(fs::read_to_string(path).unwrap(), "mine");
    }
    let mut after = OsDisk.list(&real).unwrap();
    after.retain(|name| !is_part(name));
    assert_eq!(after, names);
}

#[test]
fn missing_directories_above_a_log_survive_a_power_loss() {
    let (mem, disk) = mem();
    let deep = Path::new("/m/a/b/wal");
    Wal::create_with(disk, deep, &metadata(), SMALL).unwrap();
    let after = mem.crash(0);
    assert!(after.exists(Path::new("/m/a")).unwrap() && has_log(&after, deep).unwrap());
}
