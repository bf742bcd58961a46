//! Tests that a restore from a data directory keeps every write in its WAL, or refuses.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Output;
use std::sync::Arc;

use quorate_core::command::{Command, LoggedCommand};
use quorate_proto::{etcdserverpb as pb, raftpb};
use quorate_storage::disk::OsDisk;
use quorate_storage::wal::{self, InspectedWal, WalOptions};

use super::{persistent, str, text, utl, with_engine};
use crate::kit::process::{Setup, copy_dir, runtime};

const ACCEPT: &str = "--accept-wal-loss";
const KEYS: [&str; 6] = ["old", "key-1", "key-2", "key-3", "key-4", "key-5"];

/// The directory of a member whose engine has only `old`. Its WAL goes on with puts of the other
/// keys, and the delete of `old`, at revision 8.
fn behind(engine: &str) -> Setup {
    let setup = with_engine(engine);
    let daemon = setup.start();
    runtime().block_on(async { daemon.client().put("old", "v").await.unwrap() });
    daemon.stop();
    let early = Setup::new(&[]);
    copy_dir(&setup.data, &early.data);
    let daemon = setup.start();
    runtime().block_on(async {
        let client = daemon.client();
        for key in &KEYS[1..] {
            client.put(key, "v").await.unwrap();
        }
        client.delete("old").await.unwrap();
    });
    daemon.stop();
    // The files are moved, so that the sync mark is no copy.
    fs::remove_dir_all(early.wal_dir()).unwrap();
    fs::rename(setup.wal_dir(), early.wal_dir()).unwrap();
    early
}

fn restore(old: &Setup, flags: &[&str]) -> (Setup, Output) {
    let new = Setup::new(&[]);
    let args = ["snapshot", "restore", str(&old.data), "--data-dir", str(&new.data)];
    let output = utl(&[&args, flags].concat()).output().unwrap();
    (new, output)
}

/// Restores `old`. Returns which of `keys` the new member serves, its revision, and the messages.
fn restored<'a>(old: &Setup, flags: &[&str], keys: &[&'a str]) -> (Vec<&'a str>, i64, String) {
    let (new, output) = restore(old, flags);
    assert!(output.status.success(), "{output:?}");
    let daemon = new.start();
    runtime().block_on(async {
        let (client, mut found) = (daemon.client(), Vec::new());
        for key in keys {
            found.extend(client.get(key).await.unwrap().map(|_| *key));
        }
        (found, client.revision().await.unwrap(), text(&output.stderr))
    })
}

fn assert_refused(old: &Setup, why: &str) {
    let (new, output) = restore(old, &[]);
    let said = text(&output.stderr);
    assert_eq!(output.status.code(), Some(1), "{said}");
    assert!(said.contains(why) && said.contains(ACCEPT), "{said}");
    assert!(!new.member_dir().exists());
}

/// Returns the first segment of `wal_dir`, its bytes, and the offset of `key` in them.
fn find(wal_dir: &Path, key: &str) -> (PathBuf, Vec<u8>, usize) {
    let segment = wal_dir.join("0000000000000000-0000000000000000.wal");
    let bytes = fs::read(&segment).unwrap();
    let at = bytes.windows(key.len()).position(|it| it == key.as_bytes()).unwrap();
    (segment, bytes, at)
}

#[test]
fn writes_that_the_engine_lacks_are_replayed() {
    needs::require!(Slow);
    for engine in persistent() {
        let (old, flag) = (behind(engine.name()), format!("--engine={}", engine.name()));
        let (keys, revision, said) = restored(&old, &[&flag], &KEYS);
        assert_eq!((&keys[..], revision), (&KEYS[1..], 1_000_000_008), "{engine:?}");
        assert!(said.contains("replayed the entries"), "{said}");
    }
}

#[test]
fn entries_behind_the_commit_index_are_kept_and_reported() {
    let old = behind("redb");
    let read = InspectedWal::read(Arc::new(OsDisk), &old.wal_dir(), 0, wal::newest).unwrap();
    let (mut log, found) = read.open(WalOptions::default()).unwrap();
    let (term, index) = (found.hard_state.term, found.last_index + 1);
    let put = pb::PutRequest { key: "unsure".into(), ..Default::default() };
    let data = LoggedCommand::new(1, Command::Put(put)).encode();
    let state = raftpb::HardState { commit: found.last_index, ..found.hard_state };
    log.append(&[raftpb::Entry { term, index, data, ..Default::default() }], Some(&state)).unwrap();
    log.close().unwrap();

    let (keys, revision, said) =
        restored(&old, &["--bump-revision=0"], &["old", "key-5", "unsure"]);
    assert_eq!((keys, revision), (vec!["key-5", "unsure"], 9));
    let report = format!("the entries {index} to {index} were not known to be committed");
    assert!(said.contains(&report), "{said}");
}

#[test]
fn a_wal_that_cannot_be_read_needs_the_flag_and_then_counts_up_to_its_damage() {
    let old = behind("redb");
    let (segment, sound, at) = find(&old.wal_dir(), "key-4");
    let mut flipped = sound.clone();
    flipped[at] ^= 1;
    for (bytes, why) in [(&flipped[..], ".wal"), (&sound[..at], "has lost synced records")] {
        fs::write(&segment, bytes).unwrap();
        assert_refused(&old, why);
        let (keys, _, said) = restored(&old, &[ACCEPT], &KEYS);
        assert_eq!(keys, KEYS[..4]);
        assert!(said.contains("is restored as it was at entry"), "{said}");
    }
    fs::remove_dir_all(old.wal_dir()).unwrap();
    assert_refused(&old, "has no WAL");
    assert_eq!(restored(&old, &[ACCEPT], &KEYS).0, ["old"]);
}

#[test]
fn a_wal_that_is_older_than_the_engine_needs_the_flag() {
    let old = behind("bbolt");
    let early = old.temp.path().join("early");
    copy_dir(&old.wal_dir(), &early);
    let daemon = old.start();
    runtime().block_on(async { daemon.client().put("later", "v").await.unwrap() });
    daemon.stop();
    fs::remove_dir_all(old.wal_dir()).unwrap();
    fs::rename(early, old.wal_dir()).unwrap();
    assert_refused(&old, "the engine has applied entry");
    assert_eq!(restored(&old, &[ACCEPT], &["later"]).0, ["later"]);
}
