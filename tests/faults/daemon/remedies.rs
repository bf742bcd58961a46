//! Tests that a failed start suggests a remedy, that the remedy works, and that `quorate utl check`
//! agrees with it.

use std::fs;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::process::{Command, Output};

use quorate_storage::wal::SYNC_MARK;

use crate::kit::process::binary;
use crate::kit::process::{Daemon, Setup, copy_dir, files, runtime};
use crate::kit::tmpfs::Tmpfs;

const RESTORE: &str = "quorate utl snapshot restore BACKUP";

fn fill(setup: &Setup) -> Daemon {
    let daemon = setup.start();
    runtime().block_on(async {
        let client = daemon.client();
        for n in 0..30 {
            client.put(&format!("k{n}"), [b'v'; 300]).await.unwrap();
        }
    });
    daemon
}

/// The number of keys after a start.
fn served(setup: &Setup) -> i64 {
    let daemon = setup.start();
    let count = runtime().block_on(async { daemon.client().count().await.unwrap() });
    daemon.stop();
    count
}

/// How often the revision has been raised.
fn raises(setup: &Setup) -> i64 {
    let daemon = setup.start();
    runtime().block_on(async { daemon.client().revision().await.unwrap() }) / 1_000_000_000
}

fn utl(args: &[&str], dir: &Path) -> (bool, String) {
    let Output { status, stdout, stderr } =
        Command::new(binary()).arg("utl").args(args).arg(dir).output().unwrap();
    (status.success(), String::from_utf8([stdout, stderr].concat()).unwrap())
}

#[test]
fn a_mount_point_with_other_files_serves_as_wal_dir() {
    let mut setup = Setup::new(&[]);
    let wal = setup.temp.path().join("ssd");
    // Without the right to mount, it is a plain directory.
    let _mounted = Tmpfs::mount(&wal, 200);
    fs::create_dir_all(wal.join("lost+found")).unwrap();
    fs::create_dir(wal.join("photos.wal")).unwrap();
    fs::write(wal.join("backup.db"), "mine").unwrap();
    setup.args.push(format!("--wal-dir={}", wal.display()));
    fill(&setup).stop();
    assert_eq!(served(&setup), 30);
    assert_eq!(fs::read_to_string(wal.join("backup.db")).unwrap(), "mine");
    assert!(wal.join("lost+found").is_dir() && wal.join("photos.wal").is_dir());
}

#[test]
fn the_only_member_goes_on_without_lost_records_only_on_request() {
    // The engine knows nothing, so only the sync mark can tell.
    let setup = Setup::new(&["--engine=memory"]);
    fill(&setup).kill();
    let segment = setup.wal_dir().join("0000000000000000-0000000000000000.wal");
    fs::File::options().write(true).open(segment).unwrap().set_len(4096).unwrap();
    let mark = setup.wal_dir().join(SYNC_MARK);
    let said = setup.refused();
    for part in ["has lost synced records", RESTORE, &format!("delete {}", mark.display())] {
        assert!(said.contains(part), "{part:?} is not in: {said}");
    }
    fs::remove_file(mark).unwrap();
    assert!((1..30).contains(&served(&setup)));
    assert_eq!(raises(&setup), 1);
}

#[test]
fn a_copy_that_has_read_the_sync_mark_last_starts() {
    let setup = Setup::new(&[]);
    fill(&setup).kill();
    let copy = Setup::on(setup.temp.path().join("copy"), &[]);
    copy_dir(&setup.data, &copy.data);
    fill(&setup).kill();
    fs::copy(setup.wal_dir().join(SYNC_MARK), copy.wal_dir().join(SYNC_MARK)).unwrap();
    copy.start().wait_logged(
        "the WAL is a copy that ends before its original did; later writes are missing",
    );
    assert_eq!((served(&copy), raises(&copy), raises(&setup)), (30, 1, 0));
}

#[test]
fn the_copy_of_a_wal_with_a_hole_is_no_live_copy() {
    let setup = Setup::new(&["--engine=memory"]);
    fill(&setup).kill();
    let copy = Setup::on(setup.temp.path().join("copy"), &["--engine=memory"]);
    copy_dir(&setup.data, &copy.data);
    let segment = copy.wal_dir().join("0000000000000000-0000000000000000.wal");
    fs::File::options().write(true).open(segment).unwrap().write_all_at(&[0; 512], 4096).unwrap();
    assert!(copy.refused().contains("has lost synced records"));
}

#[test]
fn an_old_wal_dir_does_not_undo_a_restore() {
    needs::require!(Slow);
    let mut setup = Setup::new(&[]);
    let (wal, backup) = (setup.temp.path().join("ssd"), setup.temp.path().join("backup"));
    fill(&setup).stop();
    copy_dir(&setup.data, &backup);
    fs::rename(setup.wal_dir(), &wal).unwrap();
    setup.args.push(format!("--wal-dir={}", wal.display()));
    // In the second round, the old WAL begins exactly as the new one does.
    for is_moved in [false, true] {
        let daemon = setup.start();
        runtime().block_on(async { daemon.client().delete("k0").await.unwrap() });
        daemon.stop();
        fs::remove_dir_all(&setup.data).unwrap();
        let to = format!("--data-dir={}", setup.data.display());
        assert!(utl(&["snapshot", "restore", &to], &backup).0);
        assert!(setup.refused().contains("a start would undo the restore"));
        fs::remove_dir_all(&wal).unwrap();
        assert!(setup.refused().contains("a start would undo the restore"));

        copy_dir(&setup.wal_dir(), &wal);
        if is_moved {
            fs::remove_dir_all(setup.wal_dir()).unwrap();
        }
        setup.start().kill();
        assert_eq!(served(&setup), 30);
        // As if etcd had run here.
        fs::remove_file(setup.member_dir().join("lineage")).unwrap();
    }
}

#[test]
fn a_member_stops_when_its_wal_dir_is_replaced() {
    let mut setup = Setup::new(&[]);
    let wal = setup.temp.path().join("ssd");
    setup.args.push(format!("--wal-dir={}", wal.display()));
    let mut daemon = fill(&setup);
    fs::rename(&wal, wal.with_extension("hidden")).unwrap();
    fs::create_dir(&wal).unwrap();
    assert_eq!(daemon.wait().code(), Some(1));
    assert!(daemon.log_text().contains(&format!("{} no longer leads to", wal.display())));
    assert!(files(&wal).is_empty());
}

#[test]
fn a_damaged_engine_is_refused_with_the_way_out() {
    needs::require!(Slow);
    for engine in engine_built_in::ALL {
        let setup = Setup::new(&[&format!("--engine={}", engine.name())]);
        let Some(dir) = engine.dir(&setup.data) else { continue };
        fill(&setup).stop();
        for (name, bytes) in files(&dir) {
            fs::write(dir.join(name), vec![b'?'; bytes.len()]).unwrap();
        }
        let said = setup.refused();
        assert!(said.contains(RESTORE), "{}: {said}", engine.name());
    }
}

#[test]
fn check_and_start_agree_about_a_lost_snapshot_file() {
    needs::require!(Slow);
    let mut setup = Setup::new(&["--snapshot-count=10"]);
    let mut daemon = fill(&setup);
    daemon.wait_logged("saved snapshot to disk");
    daemon.stop();
    // A stop between a snapshot's file and its record leaves the copy of that file. The next start
    // corrects this.
    setup.args.clear();
    setup.start().stop();
    let snap = setup.member_dir().join("snap");
    let damage = |has_copy: bool| {
        for name in files(&snap).into_keys() {
            fs::write(snap.join(name), "damaged").unwrap();
        }
        if !has_copy {
            fs::remove_file(snap.with_extension("copy")).ok();
        }
    };
    for (has_copy, note) in [(true, "from its copy"), (false, "replays the WAL from index 0")] {
        damage(has_copy);
        let (is_sound, report) = utl(&["check"], &setup.data);
        assert!(is_sound && report.contains(note), "{report}");
        assert_eq!(served(&setup), 30);
    }
    // Now the WAL looks as if its first segment was purged.
    let segment = |name: &str| setup.wal_dir().join(format!("{name:0>16}-{name:0>16}.wal"));
    fs::rename(segment("0"), segment("1")).unwrap();
    damage(false);
    let (is_sound, report) = utl(&["check"], &setup.data);
    assert!(!is_sound && report.contains("--v2-deprecation"), "{report}");
    assert!(setup.refused().contains("--v2-deprecation"));
}

#[test]
fn a_restore_that_is_copied_over_a_member_names_the_engine_to_keep() {
    let setup = Setup::new(&[]);
    fill(&setup).stop();
    let restored = setup.temp.path().join("restored");
    let to = format!("--data-dir={}", restored.display());
    let (is_done, said) = utl(&["snapshot", "restore", &to], &setup.data);
    assert!(is_done, "{said}");
    copy_dir(&restored, &setup.data);
    let said = setup.refused();
    let db = setup.member_dir().join("snap/db");
    assert!(said.contains(&format!("{} is at entry 1 and fits", db.display())), "{said}");
    assert!(said.contains(&format!("{} is at", setup.engine_dir().display())), "{said}");
    assert!(said.contains("does not fit"), "{said}");
    fs::remove_dir_all(setup.engine_dir()).unwrap();
    assert_eq!(served(&setup), 30);
}

#[test]
fn a_changed_peer_url_is_logged_with_the_command_that_stores_it() {
    const WARNING: &str =
        "the configured peer URLs are not the stored ones, which the other members dial";
    let mut setup = Setup::new(&[]);
    let daemon = fill(&setup);
    assert_eq!(daemon.logged(WARNING), None);
    daemon.kill();
    setup.args.push("--initial-advertise-peer-urls=http://127.0.0.9:1".to_owned());
    let line = setup.start().wait_logged(WARNING);
    let hint = line["hint"].as_str().unwrap();
    assert!(hint.contains("member update") && hint.contains("=http://127.0.0.9:1`"), "{line}");
}
