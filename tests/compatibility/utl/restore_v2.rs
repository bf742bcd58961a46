//! Tests that a restore from a data directory keeps the keys of the v2 API, or says that it cannot.

use std::fs;

use super::{str, text, utl};
use crate::kit::process::{Daemon, Setup, http, snapshot_files};

const V2: &str = "--enable-v2";

/// Sets a key, and returns the v2 index.
fn set(setup: &Setup, key: &str) -> u64 {
    let answer = http(setup.client, "PUT", &format!("/v2/keys/{key}?value=v"), &[]);
    assert_eq!(answer.status, 201, "{answer:?}");
    answer.headers["x-etcd-index"].parse().unwrap()
}

fn has(daemon: &Daemon, key: &str) -> bool {
    daemon.http(&format!("/v2/keys/{key}")).status == 200
}

/// A stopped member with the key `first` in a raft snapshot, and `last` only in the WAL. Also
/// returns its v2 index.
fn stopped(engine: &str) -> (Setup, u64) {
    let mut setup = Setup::new(&[V2, &format!("--engine={engine}"), "--snapshot-count=10"]);
    let mut daemon = setup.start();
    set(&setup, "first");
    let snapshots = setup.member_dir().join("snap");
    for n in (0..).take_while(|_| snapshot_files(&snapshots).is_empty()) {
        set(&setup, &format!("filler/{n}"));
    }
    daemon.stop();
    setup.args.retain(|arg| !arg.starts_with("--snapshot-count"));
    daemon = setup.start();
    let index = set(&setup, "last");
    daemon.stop();
    (setup, index)
}

/// Restores `old`. Returns the new member and the messages of the restore.
fn restored(old: &Setup, flags: &[&str]) -> (Setup, String) {
    let new = Setup::new(&[V2]);
    let args = ["snapshot", "restore", str(&old.data), "--data-dir", str(&new.data)];
    let output = utl(&[&args, flags].concat()).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    (new, text(&output.stderr))
}

#[test]
fn the_keys_stay_and_the_index_does_not_fall() {
    let raising = ["--bump-revision=1000", "--mark-compacted"];
    for (engine, flags, bump) in [("bbolt", &[][..], 1_000_000_000), ("redb", &raising[..], 1000)] {
        let (old, index) = stopped(engine);
        let (new, said) = restored(&old, flags);
        assert!(!said.contains("v2"), "{said}");
        let daemon = new.start();
        assert!(has(&daemon, "first") && has(&daemon, "last"), "{engine}");
        assert!(set(&new, "after") > index + bump, "{engine}");
        let members = daemon.http("/v2/members").body;
        assert_eq!(members.matches("peerURLs").count(), 1, "{members}");
        assert!(!members.contains(&old.peer_url()), "{members}");
    }
}

#[test]
fn a_lost_snapshot_file_without_a_fallback_is_refused() {
    let (old, _) = stopped("redb");
    for file in snapshot_files(&old.member_dir().join("snap")) {
        fs::write(file, "damaged").unwrap();
    }
    fs::remove_file(old.member_dir().join("snap.copy")).unwrap();
    let (new, said) = restored(&old, &[]);
    assert!(has(&new.start(), "first"), "the WAL reaches back to its beginning: {said}");

    // Now the WAL looks as if its first segment was purged.
    let segment = |name: &str| old.wal_dir().join(format!("{name:0>16}-{name:0>16}.wal"));
    fs::rename(segment("0"), segment("1")).unwrap();
    let to = old.temp.path().join("new");
    let output = utl(&["snapshot", "restore", str(&old.data), "--data-dir", str(&to)]).output();
    let said = text(&output.unwrap().stderr);
    assert!(said.contains(".snap is missing or damaged") && !to.exists(), "{said}");
    let (_, said) = restored(&old, &["--accept-wal-loss"]);
    assert!(said.contains("without any keys of the v2 API"), "{said}");
}

#[test]
fn a_wal_that_is_elsewhere_or_damaged_gets_a_warning_once_its_loss_is_accepted() {
    const ACCEPT: &str = "--accept-wal-loss";
    let (old, _) = stopped("redb");
    let elsewhere = old.temp.path().join("elsewhere");
    fs::rename(old.wal_dir(), &elsewhere).unwrap();
    let (new, said) = restored(&old, &[ACCEPT]);
    assert!(said.contains("v2 API as they were at entry"), "{said}");
    assert!(said.contains("a symbolic link"), "{said}");
    let daemon = new.start();
    assert!(has(&daemon, "first") && !has(&daemon, "last"));

    std::os::unix::fs::symlink(&elsewhere, old.wal_dir()).unwrap();
    let (new, said) = restored(&old, &[]);
    assert!(!said.contains("v2") && has(&new.start(), "last"), "{said}");

    let segment = elsewhere.join("0000000000000000-0000000000000000.wal");
    let mut bytes = fs::read(&segment).unwrap();
    let at = bytes.windows(5).position(|it| it == b"first").unwrap();
    bytes[at] ^= 1;
    fs::write(&segment, bytes).unwrap();
    let (new, said) = restored(&old, &[ACCEPT]);
    assert!(said.contains("v2 API as they were") && said.contains(".wal"), "{said}");
    assert!(has(&new.start(), "first"));
}
