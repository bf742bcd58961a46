//! `check`: damage is named with its place, and with the way out.

use std::fs;
use std::path::Path;

use crate::process::{copy_dir, files};

use super::{done, persistent, saved, str, text, utl};

/// What a check of a damaged directory prints.
fn damaged(data: &Path, parts: &[&str]) {
    let output = utl(&["check", str(data)]).output().unwrap();
    let printed = text(&output.stdout);
    assert_eq!(output.status.code(), Some(1), "{printed}{}", text(&output.stderr));
    for part in ["damaged: ", "what to do: "].iter().chain(parts) {
        assert!(printed.contains(part), "{part:?} is not in: {printed}");
    }
}

/// Changes bytes of a file.
fn change(path: &Path, at: usize, bytes: &[u8]) {
    let mut content = fs::read(path).unwrap();
    content[at..at + bytes.len()].copy_from_slice(bytes);
    fs::write(path, content).unwrap();
}

#[test]
fn whole_directories_are_in_order_and_damage_is_found() {
    for engine in persistent() {
        let (setup, _) = saved(engine.name());
        let printed = done(&["check", str(&setup.data)]);
        let end = format!("{} is in order\n", setup.data.display());
        assert!(printed.ends_with(&end), "{printed}");
        assert!(
            printed.contains(&format!("engine {}: 170 keys at revision ", engine.name())),
            "{printed}"
        );

        // A record of the log.
        let copy = setup.temp.path().join("log");
        copy_dir(&setup.data, &copy);
        let segment = "0000000000000000-0000000000000000.wal";
        let path = copy.join("member/wal").join(segment);
        change(&path, 20_000, b"damage");
        damaged(&copy, &[segment, "is corrupt at byte ", "remove this member from its cluster"]);

        // An engine that is ahead of the log: the log is another member's, or older.
        let copy = setup.temp.path().join("older");
        copy_dir(&setup.data, &copy);
        let young = super::with_engine(engine.name());
        young.start().stop();
        fs::remove_dir_all(copy.join("member/wal")).unwrap();
        copy_dir(&young.wal_dir(), &copy.join("member/wal"));
        damaged(&copy, &["has applied entry", "ends at entry"]);
    }
}

#[test]
fn a_damaged_page_of_the_database_is_named_with_its_offset() {
    let (setup, _) = saved("bbolt");
    let db = setup.data.join("member/snap/db");
    let place =
        fs::read(&db).unwrap().windows(50).rposition(|window| window == [b'n'; 50]).unwrap();
    let page = place / 4096;
    // As in a directory of etcd.
    fs::remove_file(db.with_extension("tmp.checksums")).unwrap();
    change(&db, page * 4096 + 8, &[0xff, 0xff]);
    let before = files(&setup.data);
    damaged(&setup.data, &["(at byte ", "is corrupt: it is no branch or leaf"]);
    assert!(files(&setup.data) == before, "a check has changed something");
    let output = utl(&["dump-db", "scan-keys", str(&setup.data), "0"]).output().unwrap();
    assert!(text(&output.stdout).lines().count() > 100, "the other pages are still shown");
}
