//! Tests restoring members from a backup: on every engine, as a three-member cluster, and without
//! ever leaving a partial restore.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use engine_built_in::{DEFAULT, names};
use quorate_storage::offline::directory::target::RESTORING;

use super::{KEYS, done, persistent, saved, str, text, utl, with_engine, written};
use crate::kit::process::{Setup, binary, files, limit_file_bytes, runtime};
use crate::kit::tmpfs::Tmpfs;
use crate::kit::tools::own;

/// Restores for a setup, whose flags it repeats.
pub fn restore(backup: &Path, setup: &Setup, flags: &[&str]) {
    let args = ["snapshot", "restore", str(backup), "--data-dir", str(&setup.data)];
    let output = utl(&[&args, flags].concat()).output().unwrap();
    let said = text(&output.stderr);
    assert!(output.status.success(), "{said}");
    assert_eq!(text(&output.stdout), "");
    assert!(said.starts_with("added member ") && said.contains("\nrestored "), "{said}");
}

#[test]
fn every_engine_serves_what_was_restored() {
    needs::require!(Slow);
    let (setup, backup) = saved("redb");
    let hash = done(&["hashkv", str(&backup)]);
    let mut sources = vec![backup];
    for engine in persistent() {
        for source in sources.clone() {
            let member = Setup::new(&[]);
            restore(&source, &member, &["--engine", engine.name(), "--bump-revision=0"]);
            assert_eq!(done(&["hashkv", str(&member.data)]), hash, "{engine:?}");
            let daemon = member.start();
            runtime().block_on(async {
                let client = daemon.client();
                assert_eq!(client.count().await.unwrap(), KEYS, "{engine:?}");
                client.put("after", "x").await.unwrap();
            });
            daemon.stop();
            assert_eq!(engine_built_in::present(&member.data).unwrap(), [engine]);
        }
        // The directory of a member that has stopped is as good as a backup.
        if sources.len() == 1 {
            sources.push(setup.data.clone());
        }
    }
}

#[test]
fn three_members_go_on_with_a_higher_revision() {
    needs::require!(Slow);
    let (_setup, backup) = saved(DEFAULT.name());
    let revision = {
        let status = done(&["-w=json", "snapshot", "status", str(&backup)]);
        let status: serde_json::Value = serde_json::from_str(&status).unwrap();
        status["revision"].as_i64().unwrap()
    };
    let members = ["a", "b", "c"].map(|name| (name, Setup::new(&[])));
    let cluster =
        members.each_ref().map(|(name, setup)| format!("{name}=http://{}", setup.peer)).join(",");
    for (name, setup) in &members {
        let flags = [
            "--name",
            name,
            "--initial-cluster",
            &cluster,
            "--initial-cluster-token=after-the-loss",
            &format!("--initial-advertise-peer-urls=http://{}", setup.peer),
        ];
        restore(&backup, setup, &flags);
    }
    let mut daemons = members.each_ref().map(|(_, setup)| setup.spawn());
    daemons.iter_mut().for_each(|daemon| daemon.wait_ready());
    runtime().block_on(async {
        let put = daemons[0].client().put("new", "x").await.unwrap();
        assert_eq!(put, revision + 1_000_000_001);
        for daemon in &daemons {
            let client = daemon.client();
            assert_eq!(client.count().await.unwrap(), KEYS + 1);
            let old = client.get_at("k100", revision).await.unwrap_err();
            assert!(old.message().contains("compacted"), "{old}");
        }
    });
    daemons.into_iter().for_each(|daemon| daemon.stop());
}

#[test]
fn a_watcher_has_to_list_again_unless_the_revision_is_kept() {
    let (_setup, backup) = saved(DEFAULT.name());
    // The puts and deletes of `fill`.
    const SAVED: i64 = 331;
    let (quorate, amount) = (PathBuf::from(binary()), ["--bump-revision=7", "--mark-compacted"]);
    let cases: [(_, &[&str], &[&str], i64); 6] = [
        (&quorate, &["utl"], &[], 1_000_000_000),
        (&quorate, &["ctl"], &[], 1_000_000_000),
        (&quorate, &["utl"], &["--bump-revision=0"], 0),
        (&own("etcdutl"), &[], &[], 0),
        (&own("etcdctl"), &[], &[], 0),
        (&own("etcdutl"), &[], &amount, 7),
    ];
    for (program, tool, flags, raise) in cases {
        let member = Setup::new(&[]);
        let mut command = Command::new(program);
        command.env_clear().args(tool).args(["snapshot", "restore", str(&backup)]).args(flags);
        written(&command.args(["--data-dir", str(&member.data)]).output().unwrap());
        let daemon = member.start();
        runtime().block_on(async {
            let client = daemon.client();
            assert_eq!(client.revision().await.unwrap(), SAVED + raise, "{command:?}");
            if raise > 0 {
                // The watcher has seen three puts that the backup lacks.
                let (_open, mut watch) = client.watch_all(SAVED + 4).await.unwrap();
                let told = watch.message().await.unwrap().unwrap();
                assert_eq!((told.canceled, told.compact_revision), (true, SAVED + raise));
            }
        });
    }
}

#[test]
fn a_log_elsewhere_is_made_too() {
    needs::require!(Slow);
    let (_setup, backup) = saved(DEFAULT.name());
    let mut member = Setup::new(&[]);
    let wal = member.temp.path().join("fast/wal");
    restore(&backup, &member, &["--wal-dir", str(&wal)]);
    assert!(!member.wal_dir().exists());
    let names = fs::read_dir(&wal).unwrap().map(|entry| entry.unwrap().file_name());
    assert_eq!(names.filter(|name| name != "synced.tmp").count(), 1);
    member.args.push(format!("--wal-dir={}", wal.display()));
    let daemon = member.start();
    runtime().block_on(async { assert_eq!(daemon.client().count().await.unwrap(), KEYS) });
    daemon.stop();
}

/// A restore that is refused; nothing is made, and nothing is changed.
fn refused(args: &[&str], root: &Path, parts: &[&str]) {
    let before = files(root);
    let output = utl(&[&["snapshot", "restore"], args].concat()).output().unwrap();
    let said = text(&output.stderr);
    assert_eq!(output.status.code(), Some(1), "{said}");
    for part in parts {
        assert!(said.contains(part), "{part:?} is not in: {said}");
    }
    assert!(files(root) == before, "something has changed: {said}");
}

#[test]
fn damaged_and_foreign_files_leave_nothing() {
    needs::require!(Slow);
    let (setup, backup) = saved(DEFAULT.name());
    let root = setup.temp.path();
    let new = root.join("new");
    let to = format!("--data-dir={}", new.display());
    let bytes = fs::read(&backup).unwrap();
    let bad = root.join("bad.db");
    for engine in persistent() {
        let engine = format!("--engine={}", engine.name());
        let refused = |args: &[&str], parts: &[&str]| {
            refused(&[&[str(&bad), &to, &engine], args].concat(), root, parts);
            assert!(!new.exists());
        };
        // A bit that flipped in a value, where no page shows it.
        let mut damaged = bytes.clone();
        let place = bytes.windows(50).rposition(|window| window == [b'n'; 50]).unwrap();
        damaged[place] ^= 1;
        fs::write(&bad, &damaged).unwrap();
        refused(&[], &["expected sha256 "]);

        // The last byte: all rows have been copied by then.
        let mut damaged = bytes.clone();
        *damaged.last_mut().unwrap() ^= 1;
        fs::write(&bad, &damaged).unwrap();
        refused(&[], &["expected sha256 "]);

        fs::write(&bad, &bytes[..bytes.len() / 2 / 512 * 512]).unwrap();
        refused(&[], &["is cut short"]);
        refused(&["--skip-hash-check"], &["is cut short"]);
        fs::write(&bad, &bytes[..bytes.len() - 32]).unwrap();
        refused(&[], &["snapshot missing hash but --skip-hash-check=false"]);
        fs::write(&bad, "not a database at all").unwrap();
        refused(&["--skip-hash-check"], &["not a bbolt file"]);

        // A page that was overwritten: which page, and where it is.
        let mut damaged = bytes.clone();
        let page = place / 4096;
        damaged[page * 4096..page * 4096 + 64].fill(0xff);
        fs::write(&bad, &damaged).unwrap();
        refused(&["--skip-hash-check"], &[&format!("page {page}")]);
    }
    refused(&[str(&backup), &to, "--engine=memory"], root, &["has no files"]);
    refused(&[str(&backup), &to, "--engine=sled"], root, &["unknown engine \"sled\"", &names()]);
    let taken = format!("--data-dir={}", setup.data.display());
    let said = format!("data-dir {:?} not empty or could not be read: it holds", setup.data);
    refused(&[str(&backup), &taken], root, &[&said]);
    let wal = format!("--wal-dir={}", setup.wal_dir().display());
    refused(&[str(&backup), &to, &wal], root, &["wal-dir", "exists"]);
}

#[test]
fn a_full_disk_is_told_before_the_whole_backup_is_checked() {
    needs::require!(Slow);
    let (setup, backup) = saved(DEFAULT.name());
    // The SHA-256 of this hole takes seconds, and would be wrong.
    let file = fs::File::options().write(true).open(&backup).unwrap();
    file.set_len(file.metadata().unwrap().len() + (1 << 30)).unwrap();
    for engine in [DEFAULT.name(), "bbolt"] {
        let to = setup.temp.path().join(engine);
        let args =
            ["snapshot", "restore", str(&backup), "--engine", engine, "--data-dir", str(&to)];
        let mut command = utl(&args);
        limit_file_bytes(&mut command, 100_000);
        let output = command.output().unwrap();
        let said = text(&output.stderr);
        assert_eq!(output.status.code(), Some(1), "{said}");
        assert!(said.contains("File too large"), "{said}");
        assert!(!to.exists());
    }
}

/// The free pages of a backup take no space in another engine.
#[test]
fn another_engine_needs_space_for_the_live_rows_alone() {
    needs::require!(Slow);
    let setup = with_engine("bbolt");
    let daemon = setup.start();
    runtime().block_on(async {
        let client = daemon.client();
        for n in 0..60_u8 {
            client.put("k", vec![n; 1_000_000]).await.unwrap();
        }
        client.compact(client.revision().await.unwrap(), true).await.unwrap();
    });
    daemon.stop();
    let disk = setup.temp.path().join("disk");
    let Some(_tmpfs) = Tmpfs::mount(&disk, 32) else { return };
    // The WAL would need more than that.
    let wal = setup.temp.path().join("wal");
    let (to, args) = (disk.join("to"), ["snapshot", "restore", str(&setup.data), "--wal-dir"]);
    let args = [&args[..], &[str(&wal), "--data-dir", str(&to), "--engine"]].concat();
    let output = utl(&[&args[..], &["bbolt"]].concat()).output().unwrap();
    let said = text(&output.stderr);
    assert!(said.contains("the restore needs about"), "{said}");
    written(&utl(&[&args[..], &[DEFAULT.name()]].concat()).output().unwrap());
}

#[test]
fn an_unfinished_restore_is_told_and_done_again() {
    needs::require!(Slow);
    let (setup, backup) = saved(DEFAULT.name());
    let member = Setup::on(setup.temp.path().join("new"), &[]);
    fs::create_dir_all(member.data.join(RESTORING).join("snap")).unwrap();
    let said = member.refused();
    assert!(said.contains("holds a restore that has not come to its end"), "{said}");
    restore(&backup, &member, &[]);
    let daemon = member.start();
    daemon.stop();
}

#[test]
fn a_log_elsewhere_that_a_killed_restore_has_left_is_made_again() {
    needs::require!(Slow);
    let (_setup, backup) = saved(DEFAULT.name());
    let mut member = Setup::new(&[]);
    let wal = member.temp.path().join("wal");
    let flags = ["--wal-dir", str(&wal)];
    restore(&backup, &member, &flags);
    // A kill before the last step leaves the directory under its other name.
    fs::rename(member.member_dir(), member.data.join(RESTORING)).unwrap();
    restore(&backup, &member, &flags);
    member.args.push(format!("--wal-dir={}", wal.display()));
    let daemon = member.start();
    runtime().block_on(async { assert_eq!(daemon.client().count().await.unwrap(), KEYS) });
    daemon.stop();
    // Now the WAL is a member's.
    fs::rename(member.member_dir(), member.data.join(RESTORING)).unwrap();
    let args = [str(&backup), "--data-dir", str(&member.data), "--wal-dir", str(&wal)];
    refused(&args, member.temp.path(), &["wal-dir", "exists"]);
}

#[test]
fn links_are_the_tools_of_etcd() {
    needs::require!(Slow);
    let (setup, backup) = saved("bbolt");
    let data = str(&setup.data);
    for (name, args, wanted) in [
        ("etcdutl", &["version"][..], "etcdutl version: 3.7.5\nAPI version: 3.7\n"),
        ("etcd-dump-db", &["list-bucket", data], "alarm\nauth\nauthRoles\n"),
        ("etcd-dump-logs", &["-entry-type", "ConfigChange", data], "Snapshot:\nempty\n"),
    ] {
        let link = setup.temp.path().join(name);
        std::os::unix::fs::symlink(binary(), &link).unwrap();
        let output = Command::new(&link).env_clear().args(args).output().unwrap();
        assert!(output.status.success(), "{}", text(&output.stderr));
        let printed = text(&output.stdout);
        assert!(printed.starts_with(wanted), "{name}: {printed}");
    }
    drop(backup);
}

#[test]
fn a_restore_warns_of_old_ids_and_old_revisions() {
    needs::require!(Slow);
    let (setup, backup) = saved(DEFAULT.name());
    let at = |name: &str| setup.temp.path().join(name);
    let said = |from: &Path, to: &str, flags: &[&str]| {
        let output = utl(&["snapshot", "restore", str(from), "--data-dir", str(&at(to))])
            .args(flags)
            .output()
            .unwrap();
        assert_eq!(written(&output), "");
        text(&output.stderr)
    };
    let (warning, own) = ("never one alone", "--initial-advertise-peer-urls=http://127.0.0.1:1");
    let one = "--initial-cluster=default=http://127.0.0.1:1";
    let two = "--initial-cluster=default=http://127.0.0.1:1,b=http://127.0.0.1:2";
    let first = said(&backup, "old", &[own, two, "--bump-revision=0"]);
    assert!(first.ends_with("--bump-revision 1000000000 --mark-compacted\n"), "{first}");
    assert!(!first.contains(warning), "{first}");
    let same = said(&at("old"), "same", &[own, two, "--bump-revision=9", "--mark-compacted"]);
    assert!(same.contains(warning) && same.contains("revision is raised by 9,"), "{same}");
    assert!(!same.contains("can miss changes"), "{same}");
    assert!(
        !said(&at("old"), "token", &[own, two, "--initial-cluster-token=new"]).contains(warning)
    );
    assert!(!said(&at("old"), "single", &[own, one]).contains(warning));
}
