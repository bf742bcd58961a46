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
    for (engine, flags, bump) in [("bbolt", &[][..], 0), ("redb", &raising[..], 1000)] {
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
fn a_wal_that_is_elsewhere_or_damaged_gets_a_warning() {
    let (old, _) = stopped("redb");
    let elsewhere = old.temp.path().join("elsewhere");
    fs::rename(old.wal_dir(), &elsewhere).unwrap();
    let (new, said) = restored(&old, &[]);
    assert!(said.contains("v2 API are restored as they were at entry"), "{said}");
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
    let (new, said) = restored(&old, &[]);
    assert!(said.contains("v2 API are restored as") && said.contains(".wal"), "{said}");
    assert!(has(&new.start(), "first"));
}
