//! Opens the data directories and backups that each release has written. `data/VERSION` has them,
//! each with what its member answered. `scripts/release` records those of a new release.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use quorate_core::bbolt::hex;
use serde_json::Value;
use sha2::{Digest, Sha256};

use super::record::list;
use crate::kit::deadlines::ctl_timeouts;
use crate::kit::process::{Setup, binary, wait_for};

const VERSION: &str = env!("CARGO_PKG_VERSION");
const ROOT: &str = "--user=root:secret";
/// The name of the data directory in its archive.
const DIRECTORY: &str = "m.etcd";
const COMPRESSED: &str = "redb-zstd";

fn run(command: Command) -> String {
    let described = format!("{command:?}");
    let output = launcher::run(command, "");
    assert!(output.status.success(), "{described}: {output:?}");
    String::from_utf8(output.stdout).unwrap()
}

fn tar(dir: &Path, flags: &str, archive: &Path, names: &[&str]) {
    let mut tar = Command::new("tar");
    tar.current_dir(dir).args(flags.split(' ')).arg(archive).args(names);
    run(tar);
}

fn ctl(member: &Setup, args: &[&str]) -> String {
    let mut command = Command::new(binary());
    command.env_clear().args(["ctl", "--endpoints", &member.client_url()]);
    command.args(ctl_timeouts()).args(args);
    run(command)
}

/// A member whose engine is that of the recording `name`.
fn member(name: &str) -> Setup {
    let mut setup = match name {
        COMPRESSED => Setup::new(&["--engine=redb", "--engine-options=compression=zstd"]),
        _ => Setup::new(&[&format!("--engine={name}")]),
    };
    setup.data = setup.temp.path().join(DIRECTORY);
    setup
}

/// The SHA-256 of the keys as JSON, with sorted fields and a space after each separator.
fn digest(pairs: &[Value]) -> String {
    let text = |pair: &Value| {
        let fields = pair.as_object().unwrap().iter();
        let mut fields = Vec::from_iter(fields.map(|(name, value)| format!("\"{name}\": {value}")));
        fields.sort();
        format!("{{{}}}", fields.join(", "))
    };
    let pairs = Vec::from_iter(pairs.iter().map(text));
    hex(&Sha256::digest(format!("[{}]", pairs.join(", "))))
}

/// What the member says about its keys, history, leases, users and members.
fn answers(member: &Setup) -> String {
    let ask = |line: &str| ctl(member, &Vec::from_iter([ROOT].into_iter().chain(line.split(' '))));
    let json = |line: &str| serde_json::from_str::<Value>(&ask(line)).unwrap();
    let (all, hash) = (json("get  --prefix -w json"), json("endpoint hashkv -w json"));
    let (revision, hash) = (&all["header"]["revision"], &hash[0]["HashKV"]);
    let digest = digest(all["kvs"].as_array().unwrap());
    // The client URL after it changes with each start.
    let members = ask("member list");
    let members = Vec::from_iter(members.split(", ").take(4)).join(", ");
    [
        format!("revision {revision} count {} {digest}\n", all["count"]),
        format!("hashkv {} compact {}\n", hash["hash"], hash["compact_revision"]),
        ask("lease list"),
        ask("user list"),
        ask("role get r"),
        ctl(member, &["--user=bob:pw", "get", "a/001"]),
        members + "\n",
    ]
    .concat()
}

fn keys_digest(member: &Setup) -> String {
    hex(&Sha256::digest(ctl(member, &[ROOT, "get", "", "--prefix"]))) + "\n"
}

/// The archives of this name, each with the answers that belong to it. The changelog says which
/// releases there are, so that a recording cannot go unnoticed.
fn recordings(name: &str) -> Vec<(PathBuf, String)> {
    let first = match name {
        COMPRESSED => "0.6.0",
        "backup" => "0.3.0",
        _ => "0.1.0",
    };
    let titles =
        include_str!("../../../CHANGELOG.md").lines().filter_map(|it| it.strip_prefix("## "));
    let oldest_first = titles.rev().filter(|title| *title != "Unreleased");
    let releases = Vec::from_iter(oldest_first.skip_while(|release| *release != first));
    assert_eq!(releases.last(), Some(&VERSION));
    let recording = |release: &str| {
        let file = |extension| list("data").join(release).join(format!("{name}.{extension}"));
        let answers = fs::read_to_string(file("txt"));
        (file("tar.gz"), answers.unwrap_or_else(|error| panic!("{name} of {release}: {error}")))
    };
    releases.into_iter().map(recording).collect()
}

fn assert_directories_open(name: &str) {
    needs::require!(Slow, Program("tar"));
    for (archive, expected) in recordings(name) {
        println!("{}", archive.display());
        let setup = member(name);
        tar(setup.temp.path(), "--no-same-owner -xzf", &archive, &[]);
        let member = setup.start();
        assert_eq!(answers(&setup), expected);
        ctl(&setup, &[ROOT, "put", "new", "1"]);
        let changed = answers(&setup);
        member.kill();
        let member = setup.start();
        assert_eq!(answers(&setup), changed);
        member.stop();
        let mut check = Command::new(binary());
        check.args(["utl", "check"]).arg(&setup.data);
        run(check);
    }
}

macro_rules! directories {
    ($($test:ident: $name:expr),*) => {
        const NAMES: &[&str] = &[$($name),*];

        $(
            #[test]
            fn $test() {
                assert_directories_open($name);
            }
        )*
    };
}

directories! {
    those_of_bbolt_open: "bbolt",
    those_of_fjall_open: "fjall",
    those_of_lmdb_open: "lmdb",
    those_of_memory_open: "memory",
    those_of_redb_open: "redb",
    those_with_compression_open: COMPRESSED
}

#[test]
fn each_engine_is_recorded() {
    assert!(quorate::engines::ALL.iter().all(|engine| NAMES.contains(&engine.name())));
}

fn backup_command(setup: &Setup, task: &str) -> Command {
    let mut command = Command::new(binary());
    let from = format!("--from=file://{}/backup", setup.temp.path().display());
    command.env_clear().args(["utl", "backup", task, &from]);
    command
}

#[test]
fn backups_restore() {
    needs::require!(Slow, Program("tar"));
    for (archive, expected) in recordings("backup") {
        println!("{}", archive.display());
        let setup = member("redb");
        tar(setup.temp.path(), "--no-same-owner -xzf", &archive, &[]);
        run(backup_command(&setup, "verify"));
        let mut restore = backup_command(&setup, "restore");
        let peer = setup.peer_url();
        restore.args(["--name=m", "--initial-advertise-peer-urls", &peer, "--data-dir"]);
        restore.arg(&setup.data).arg(format!("--initial-cluster=m={peer}"));
        run(restore);
        let _member = setup.start();
        assert_eq!(keys_digest(&setup), expected);
    }
}

/// Gives a member history, a compaction, a large value, a lease, users, and a raft snapshot with
/// entries after it.
fn fill(member: &Setup) {
    let tell = |line: &str| ctl(member, &Vec::from_iter(line.split(' ')));
    let value = |n: usize| format!("value {n}").repeat(if n.is_multiple_of(20) { 5000 } else { 1 });
    for n in (1..=60).chain(41..=60) {
        ctl(member, &["put", &format!("a/{n:03}"), &value(n)]);
    }
    tell("del a/050");
    tell("compaction --physical 40");
    let granted = tell("lease grant 100000");
    tell(&format!("put leased 1 --lease {}", granted.split(' ').nth(1).unwrap()));
    for line in [
        "role add r",
        "role grant-permission r readwrite a/ --prefix",
        "user add bob:pw",
        "user grant-role bob r",
        "user add root:secret",
        "auth enable",
    ] {
        tell(line);
    }
    ctl(member, &[ROOT, "put", "last", "1"]);
}

#[test]
#[ignore = "scripts/release runs it"]
fn record() {
    let release = list("data").join(VERSION);
    fs::create_dir_all(&release).unwrap();
    let keep = |setup: &Setup, name: &str, folder: &str, answers: String| {
        let archive = release.join(format!("{name}.tar.gz"));
        // The WAL is mostly zeros, which tar leaves out only where they are holes.
        let (mut copy, sparse) = (Command::new("cp"), tempfile::tempdir().unwrap());
        copy.args(["-a", "--sparse=always"]).arg(setup.temp.path().join(folder)).arg(sparse.path());
        run(copy);
        tar(sparse.path(), "--sparse --owner=0 --group=0 -czf", &archive, &[folder]);
        fs::write(release.join(format!("{name}.txt")), answers).unwrap();
    };
    for &name in NAMES {
        let mut setup = member(name).with_full_segments();
        // The least cost makes the logins of the tests quick.
        setup.args.extend(["--snapshot-count=50", "--bcrypt-cost=4"].map(str::to_owned));
        let has_backup = name == "redb";
        let backup = format!("--backup-to=file://{}/backup", setup.temp.path().display());
        setup.args.extend(has_backup.then_some(backup));
        let member = setup.start();
        fill(&setup);
        let (answers, keys) = (answers(&setup), keys_digest(&setup));
        if has_backup {
            wait_for("the backup", || {
                let mut show = backup_command(&setup, "show");
                show.arg("last");
                let output = launcher::run(show, "");
                output.stdout.starts_with(b"last").then_some(()).ok_or(format!("{output:?}"))
            });
        }
        member.kill();
        keep(&setup, name, DIRECTORY, answers);
        if has_backup {
            keep(&setup, "backup", "backup", keys);
        }
    }
}
