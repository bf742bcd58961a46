//! Tests that `quorate utl check` reports the location of damage and how to recover from it.

use std::fs;
use std::path::Path;

use seeded::env_number;

use super::{done, persistent, saved, str, text, utl};
use crate::kit::process::{copy_dir, files};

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
    needs::require!(Slow);
    for engine in persistent() {
        let (setup, _) = saved(engine.name());
        let before = files(&setup.data);
        let printed = done(&["check", str(&setup.data)]);
        assert!(files(&setup.data) == before, "a check has changed something");
        assert!(!printed.contains("note: "), "{printed}");
        let end = format!("{} is in order\n", setup.data.display());
        assert!(printed.ends_with(&end), "{printed}");
        assert!(
            printed.contains(&format!("engine {}: 170 keys at revision ", engine.name())),
            "{printed}"
        );

        let mut without_room = utl(&["check", str(&setup.data)]);
        without_room.env("TMPDIR", setup.temp.path().join("missing"));
        assert!(super::written(&without_room.output().unwrap()).ends_with(&end));

        // A record of the WAL.
        let copy = setup.temp.path().join("log");
        copy_dir(&setup.data, &copy);
        let segment = "0000000000000000-0000000000000000.wal";
        let path = copy.join("member/wal").join(segment);
        change(&path, 20_000, b"damage");
        damaged(&copy, &[segment, "is corrupt at byte ", "remove this member from its cluster"]);

        // An engine that is ahead of the WAL: the WAL is another member's, or older.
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
    needs::require!(Slow);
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

#[test]
fn a_mark_is_damage_and_missing_checksums_are_named() {
    let (setup, _) = saved("bbolt");
    fs::remove_file(setup.data.join("member/snap/db.tmp.checksums")).unwrap();
    fs::write(setup.data.join("member/damaged.wal"), "rolled back").unwrap();
    damaged(&setup.data, &["damaged.wal says: rolled back", "repairs itself", "checksums yet"]);
}

/// `CHECK_FAULTS=100` with `--nocapture` prints a table of this many faults for each engine and
/// kind.
#[test]
fn random_faults_in_an_engine_are_reported_or_change_nothing() {
    needs::require!(Slow);
    const BLOCK: usize = 4096;
    let mut failures = Vec::new();
    for engine in persistent() {
        let (setup, _) = saved(engine.name());
        let data = str(&setup.data);
        done(&["defrag", "--data-dir", data]);
        let sound = done(&["check", data]);
        let dir = engine.dir(&setup.data).unwrap();
        let content = files(&dir);
        let mut blocks = Vec::new();
        for (name, bytes) in &content {
            let used = bytes.chunks(BLOCK).enumerate().filter(|(_, block)| *block != [0; BLOCK]);
            blocks.extend(used.map(|(n, block)| (dir.join(name), n * BLOCK, block)));
        }
        for fault in ["one bit", "zeroed block"] {
            let (mut silent, mut reported, mut aborted) = (0, 0, 0);
            for seed in 0..env_number("CHECK_FAULTS", 5) {
                let mut random = fastrand::Rng::with_seed(seed);
                let (path, at, block) = &blocks[random.usize(..blocks.len())];
                let mut changed = block.to_vec();
                match fault {
                    "one bit" => changed[random.usize(..block.len())] ^= 1 << random.u8(..8),
                    _ => changed.fill(0),
                }
                change(path, *at, &changed);
                let output = utl(&["check", data]).output().unwrap();
                change(path, *at, block);
                let printed = text(&output.stdout);
                match output.status.code() {
                    Some(0) if sound.lines().all(|line| printed.contains(line)) => continue,
                    Some(1) if printed.contains("what to do: ") => {
                        reported += 1;
                        continue;
                    }
                    Some(0) => silent += 1,
                    _ => aborted += 1,
                }
                failures.push(format!("{fault}, seed {seed}, {path:?} at {at}: {output:?}"));
            }
            let name = engine.name();
            println!("{name}, {fault}: {silent} silent / {reported} reported / {aborted} abort");
            assert!(reported > 0, "{name}, {fault}");
        }
    }
    assert!(failures.is_empty(), "{failures:#?}");
}

#[test]
fn an_engine_that_crashes_its_reader_ends_each_command_with_advice() {
    needs::require!(Slow);
    let (setup, _) = saved("redb");
    let data = str(&setup.data);
    done(&["defrag", "--data-dir", data]);
    let file = setup.engine_dir().join("data.redb");
    let place = fs::read(&file).unwrap().windows(50).rposition(|window| window == [b'n'; 50]);
    change(&file, place.unwrap() / 4096 * 4096, &[0; 4096]);
    let link = setup.temp.path().join("etcdutl");
    std::os::unix::fs::symlink(super::binary(), &link).unwrap();
    let output = std::process::Command::new(link).args(["check", data]).output().unwrap();
    assert!(text(&output.stdout).contains(str(&setup.engine_dir())), "{output:?}");
    assert_eq!((output.status.code(), &*text(&output.stderr)), (Some(1), ""));
    for args in [&["hashkv", data][..], &["defrag", "--data-dir", data]] {
        let output = utl(args).output().unwrap();
        assert_eq!(output.status.code(), Some(1), "{output:?}");
        assert!(text(&output.stderr).contains("`quorate utl check DIR`"), "{output:?}");
    }
}
