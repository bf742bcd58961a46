//! Compares `quorate utl` with the real etcdutl on the same files. Output and exit codes must be
//! equal.

use std::collections::BTreeMap;
use std::fs;
use std::ops::{Bound, ControlFlow};
use std::path::Path;
use std::process::Command;

use quorate_core::bbolt::Reader;

use super::{saved, str, text, utl};
use crate::kit::peers;
use crate::kit::process::copy_dir;

/// Output and exit code.
type Ended = (String, Option<i32>);

fn ended(command: &mut Command) -> (Ended, String) {
    let output = command.output().unwrap();
    ((text(&output.stdout), output.status.code()), text(&output.stderr))
}

/// Both tools with these arguments. `FILE` and `DIR` stand for a copy of the backup and of the data
/// directory, which each tool gets for itself, since etcdutl writes to the files that it reads.
fn both(etcdutl: &Path, backup: &Path, dir: &Path, args: &[&str]) {
    // The WAL takes more than 100 MB. Commands that are given the database alone do not see it.
    let copied = match args.iter().find(|arg| arg.starts_with("DIR")) {
        Some(&"DIR") => Some(""),
        Some(_) => Some("member/snap"),
        None => None,
    };
    let [ours, theirs] = [None, Some(etcdutl)].map(|tool| {
        let temp = tempfile::tempdir().unwrap();
        let (file, copy) = (temp.path().join("backup.db"), temp.path().join("data"));
        fs::copy(backup, &file).unwrap();
        if let Some(part) = copied {
            copy_dir(&dir.join(part), &copy.join(part));
        }
        // A random path may contain either word, so there is only one replacement.
        let named = |arg: &&str| match *arg {
            "FILE" => str(&file).to_owned(),
            arg => arg.replace("DIR", str(&copy)),
        };
        let args: Vec<String> = args.iter().map(named).collect();
        let args: Vec<&str> = args.iter().map(String::as_str).collect();
        let mut command = match tool {
            None => utl(&args),
            Some(tool) => {
                let mut command = Command::new(tool);
                command.args(&args);
                command
            }
        };
        command.current_dir(temp.path());
        let (ended, said) = ended(&mut command);
        // Hash, revision, keys, size and version. How full pages are is each tool's own matter.
        let after = copied.map(|_| {
            let db = copy.join("member/snap/db");
            let status = utl(&["snapshot", "status", str(&db)]).output().unwrap();
            let mut after: Vec<String> =
                text(&status.stdout).split(", ").map(str::to_owned).collect();
            if after.len() == 5 {
                after.remove(3);
            }
            after
        });
        (ended, after, said)
    });
    assert_eq!(ours.0, theirs.0, "{args:?}\nours: {}\ntheirs: {}", ours.2, theirs.2);
    assert_eq!(ours.1, theirs.1, "the directories differ after {args:?}");
}

#[test]
fn every_command_prints_and_ends_as_etcdutl() {
    let Some(peer) = peers::release(peers::FOLLOWED) else { return };
    let etcdutl = peer.join("etcdutl");
    let (setup, backup) = saved("bbolt");
    let compare = |args: &[&str]| both(&etcdutl, &backup, &setup.data, args);
    for form in ["simple", "fields", "json", "table", "protobuf", "xml"] {
        compare(&["-w", form, "snapshot", "status", "FILE"]);
        compare(&["snapshot", "status", "DIR/member/snap/db", "--write-out", form]);
        compare(&["hashkv", "FILE", &format!("-w={form}")]);
        compare(&["--write-out", form, "hashkv", "--rev", "200", "DIR/member/snap/db"]);
    }
    for args in [
        &["version"][..],
        &["ver"],
        &["version", "--no-such-flag"],
        &["no-such-command"],
        &["snapshot", "status"],
        &["snapshot", "status", "FILE", "FILE"],
        &["snapshot", "status", "none"],
        &["-w", "xml", "snapshot", "status", "none"],
        &["hashkv"],
        &["hashkv", "none"],
        &["hashkv", "FILE", "--rev", "100"],
        &["hashkv", "FILE", "--rev", "150"],
        &["hashkv", "FILE", "--rev", "100000"],
        &["hashkv", "FILE", "--rev", "-1"],
        &["hashkv", "FILE", "--rev", "x"],
        &["defrag"],
        &["defrag", "--data-dir", "none"],
        &["defrag", "--data-dir", "DIR"],
        &["migrate", "--data-dir", "DIR"],
        &["migrate", "--data-dir", "DIR", "--target-version", "3"],
        &["migrate", "--data-dir", "DIR", "--target-version", "3.x"],
        &["migrate", "--data-dir", "DIR", "--target-version", "3.4"],
        &["migrate", "--data-dir", "DIR", "--target-version", "3.5"],
        &["migrate", "--data-dir", "DIR", "--target-version", "3.6"],
        &["migrate", "--data-dir", "DIR", "--target-version", "3.7"],
        &["migrate", "--data-dir", "DIR", "--target-version", "3.8"],
        &["migrate", "--data-dir", "DIR", "--target-version", "3.8", "--force"],
        &["migrate", "--data-dir", "DIR", "--target-version", "4.0"],
        &["snapshot", "restore"],
        &["snapshot", "restore", "FILE", "--mark-compacted"],
        &["snapshot", "restore", "FILE", "--bump-revision=5"],
        &["snapshot", "restore", "none"],
        &["snapshot", "restore", "FILE", "--data-dir", "DIR"],
        &["snapshot", "restore", "FILE", "--name", "other"],
        &["snapshot", "restore", "DIR/member/snap/db"],
        &["snapshot", "restore", "FILE", "--initial-memory-map-size=0", "--skip-hash-check=false"],
        &["completion"],
        &["completion", "tcsh"],
    ] {
        compare(args);
    }
}

/// The rows of a database, but for those that etcdutl leaves as they were in the old cluster.
fn rows(db: &Path) -> BTreeMap<(Vec<u8>, Vec<u8>), Vec<u8>> {
    let bytes = fs::read(db).unwrap();
    let reader = Reader::open(&bytes[..]).unwrap();
    let mut rows = BTreeMap::new();
    for name in reader.buckets().unwrap() {
        let bucket = reader.bucket(&name).unwrap().unwrap();
        let scanned = bucket.scan(Bound::Unbounded, Bound::Unbounded, &mut |key, value| {
            rows.insert((name.clone(), key.to_vec()), value.to_vec());
            ControlFlow::Continue(())
        });
        scanned.unwrap();
    }
    rows.remove(&(b"meta".to_vec(), b"confState".to_vec()));
    rows
}

#[test]
fn a_restored_directory_is_that_of_etcdutl() {
    let Some(peer) = peers::release(peers::FOLLOWED) else { return };
    let (setup, backup) = saved("redb");
    let one = ["--name=default"];
    let three = [
        "--name=b",
        "--initial-cluster=a=http://127.0.0.1:1,b=http://127.0.0.1:2,c=http://127.0.0.1:3",
        "--initial-advertise-peer-urls=http://127.0.0.1:2",
        "--initial-cluster-token=new",
        "--bump-revision=1000",
        "--mark-compacted",
    ];
    for (round, flags) in [&one[..], &three].into_iter().enumerate() {
        let [ours, theirs] = [None, Some(peer.join("etcdutl"))].map(|tool| {
            let dir = setup.temp.path().join(format!("{round}-{}", tool.is_some()));
            let data_dir = format!("--data-dir={}", dir.display());
            let args = [&["snapshot", "restore", str(&backup), &data_dir], flags].concat();
            let tool = tool.unwrap_or_else(|| crate::kit::tools::own("etcdutl"));
            let output = Command::new(tool).args(&args).output().unwrap();
            assert!(output.status.success(), "{}", text(&output.stderr));
            assert_eq!(text(&output.stdout), "");
            let member = dir.join("member");
            let snaps = fs::read_dir(member.join("snap")).unwrap();
            let mut names: Vec<_> = snaps.map(|entry| entry.unwrap().file_name()).collect();
            names.retain(|name| name != "db.tmp.checksums");
            names.sort();
            let log = utl(&["dump-logs", "--raw", str(&dir)]).output().unwrap();
            (names, text(&log.stdout), rows(&member.join("snap/db")))
        });
        assert_eq!(ours.0, theirs.0);
        // A change may have its ID and type written or left out where they are 0.
        let log = |text: &str| text.replace(r"\010\000", "").replace(r"\020\000\030", r"\030");
        assert_eq!(log(&ours.1), log(&theirs.1));
        assert!(ours.2 == theirs.2, "{flags:?}: the rows differ");
    }
}
