//! Tests opening and converting the data directories of a real etcd.

use std::path::Path;
use std::process::Command;

use engine_built_in::{BuiltIn, DEFAULT, etcds};
use serde_json::Value;

use super::{persistent, quorate, text, written};
use crate::kit::process::{Client, Daemon, Setup, copy_dir, files, runtime, wait_for};

/// The hash of everything, by etcd itself.
fn hash(etcd: &Daemon) -> u64 {
    let said = etcd.must(&["endpoint", "hashkv", "-w", "json"]);
    let json: Value = serde_json::from_str(said.trim()).unwrap();
    json[0]["HashKV"]["hash"].as_u64().unwrap_or_else(|| panic!("{said}"))
}

/// The engine that opens etcd's database, if it is in this build.
fn engine() -> Option<&'static BuiltIn> {
    let engine = etcds();
    if engine.is_none() {
        needs::missing("no engine of this build has etcd's files");
    }
    engine
}

/// A directory that etcd has filled, some snapshots of its raft log ago, and its hash.
fn filled(data: &Path) -> u64 {
    let etcd = Setup::etcd_on(data, &["--snapshot-count=100"]).start();
    runtime().block_on(async {
        let client = Client::new(&format!("http://{}", etcd.client));
        for n in 0..150 {
            client.put(&format!("k{:02}", n % 50), format!("value {n}")).await.unwrap();
        }
    });
    etcd.must(&["del", "k07"]);
    etcd.must(&["compact", "60"]);
    etcd.must(&["user", "add", "someone:secret"]);
    etcd.must(&["put", "last", "one"]);
    let hash = hash(&etcd);
    etcd.stop();
    hash
}

fn serves(setup: &Setup, hash: u64) {
    let daemon = setup.start();
    runtime().block_on(async {
        let client = daemon.client();
        assert_eq!(u64::from(client.hash_kv(0).await.unwrap().hash), hash);
        assert_eq!(client.count().await.unwrap(), 50);
        let value = client.get("k49").await.unwrap().expect("it was put").value;
        assert_eq!(value, b"value 149".to_vec());
        client.put("ours", "too").await.unwrap();
    });
    daemon.stop();
    // The member also starts on its own files.
    serves_again(setup);
}

fn serves_again(setup: &Setup) {
    let daemon = setup.start();
    runtime().block_on(async {
        assert_eq!(daemon.client().count().await.unwrap(), 51);
    });
    daemon.stop();
}

fn with_engine(data: std::path::PathBuf, engine: &BuiltIn) -> Setup {
    Setup::on(data, &[&format!("--engine={}", engine.name())])
}

#[test]
fn a_directory_of_etcd_is_opened_in_place() {
    needs::require!(Slow, Etcd34);
    let Some(engine) = engine() else { return };
    let temp = tempfile::tempdir().unwrap();
    let data = temp.path().join("data");
    let hash = filled(&data);
    let said = with_engine(data.clone(), DEFAULT).refused();
    for part in ["was written by etcd", "start with --engine", "utl engine convert"] {
        assert!(said.contains(part), "{part:?} is not in: {said}");
    }
    // Without an option, the member uses the engine whose files it finds.
    serves(&Setup::on(data.clone(), &[]), hash);
    serves_again(&with_engine(data.clone(), engine));
    // The file is one of etcd still: its tool checks it and counts the keys.
    let db = data.join("member/snap/db");
    let output = Command::new("etcdctl")
        .env("ETCDCTL_API", "3")
        .args(["snapshot", "status", "-w", "json"])
        .arg(&db)
        .output()
        .expect("this test needs etcdctl in PATH");
    let status: Value = serde_json::from_str(&written(&output)).unwrap();
    // 150 puts, a deletion, one more put, and ours.
    assert_eq!(status["revision"], 154, "{status}");
    // The version is held, so etcd takes the directory back.
    let etcd = Setup::etcd_on(&data, &[]).start();
    assert_eq!(etcd.must(&["get", "ours", "--print-value-only"]), "too\n");
}

#[test]
fn a_directory_of_etcd_is_converted_to_each_engine() {
    needs::require!(Slow, Etcd34);
    if engine().is_none() {
        return;
    }
    let temp = tempfile::tempdir().unwrap();
    let data = temp.path().join("data");
    let hash = filled(&data);
    let before = files(&data);
    for engine in persistent() {
        let to = temp.path().join(engine.name());
        let output = quorate(&["utl", "engine", "convert", "-w=json", "--engine", engine.name()])
            .arg("--from-dir")
            .arg(&data)
            .arg("--to-dir")
            .arg(&to)
            .output()
            .unwrap();
        let result: Value = serde_json::from_str(&written(&output)).unwrap();
        assert_eq!(result["hash"].as_u64().unwrap(), hash);
        assert!(files(&data) == before, "the source has changed");
        serves(&with_engine(to, engine), hash);
    }
    // While etcd runs, its directory is in use.
    let copy = temp.path().join("running");
    copy_dir(&data, &copy);
    let _etcd = Setup::etcd_on(&copy, &[]).start();
    let output = quorate(&["utl", "engine", "convert", "--engine", DEFAULT.name()])
        .arg("--from-dir")
        .arg(&copy)
        .arg("--to-dir")
        .arg(temp.path().join("never"))
        .output()
        .unwrap();
    let said = text(&output.stderr);
    assert!(said.contains("is in use by another process"), "{said}");
    assert!(!temp.path().join("never").exists());
}

/// Without a backup, etcd's guide for disasters uses the database of the dead member. So every
/// write must reach the file without a later write and without an orderly end.
#[test]
fn the_file_of_a_killed_member_is_whole_without_its_log() {
    needs::require!(Etcd34);
    let Some(engine) = engine() else { return };
    let setup = Setup::new(&[&format!("--engine={}", engine.name())]);
    let daemon = setup.start();
    runtime().block_on(async {
        for key in ["a", "b", "c"] {
            daemon.client().put(key, "v").await.unwrap();
        }
    });
    let file = setup.member_dir().join("snap/db");
    let etcdctl = |args: &[&str], file: &Path| {
        let mut command = Command::new("etcdctl");
        let output = command.env("ETCDCTL_API", "3").args(args).arg(file).output().unwrap();
        match output.status.success() {
            true => Ok(text(&output.stdout)),
            false => Err(text(&output.stderr)),
        }
    };
    // The first revision is 1.
    let has_all = |file: &Path| -> Result<(), String> {
        let said = etcdctl(&["snapshot", "status", "-w", "json"], file)?;
        let status: Value = serde_json::from_str(&said).map_err(|error| error.to_string())?;
        if status["revision"] == 4 { Ok(()) } else { Err(said) }
    };
    // A copy that is taken while the member writes may be torn; one after that holds all.
    let copy = setup.temp.path().join("copy");
    wait_for("the last write in the file", || {
        std::fs::copy(&file, &copy).map_err(|error| error.to_string())?;
        has_all(&copy)
    });
    daemon.kill();
    has_all(&file).unwrap();
    let restored = setup.temp.path().join("restored");
    let dir = format!("--data-dir={}", restored.display());
    etcdctl(&["snapshot", "restore", "--skip-hash-check", &dir], &file).unwrap();
    has_all(&restored.join("member/snap/db")).unwrap();
}
