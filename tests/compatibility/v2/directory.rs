//! Tests that v2 data survives restarts, changes of release or engine, and disabling the v2 API.

use std::path::{Path, PathBuf};
use std::process::Command;

use quorate_core::snap::{SnapName, encode};
use quorate_core::v2::Store;
use quorate_proto::raftpb;

use super::member::{Call, Member, Program};
use crate::kit::deadlines::ctl_timeouts;
use crate::kit::peers::release;
use crate::kit::process::{binary, snapshot_files};

/// The whole tree, without the seconds that are left of a TTL.
fn tree(member: &Member) -> String {
    let body = member.get("/v2/keys?recursive=true&sorted=true").body;
    let parts = body.split("\"ttl\":");
    let rest = |(at, part): (usize, &str)| match at {
        0 => part.to_owned(),
        _ => part.trim_start_matches(|byte: char| byte.is_ascii_digit()).to_owned(),
    };
    parts.enumerate().map(rest).collect()
}

fn etcdctl(member: &Member, args: &[&str]) -> String {
    let mut command = Command::new(crate::kit::tools::etcdctl());
    command.env_clear().env("ETCDCTL_API", "3").arg(format!("--endpoints={}", member.client));
    let output = command.args(ctl_timeouts()).args(args).output().expect("etcdctl is installed");
    assert!(output.status.success(), "{args:?}: {output:?}");
    String::from_utf8(output.stdout).unwrap()
}

/// Puts keys of all kinds into a member, and a user.
fn fill(member: &Member) {
    for n in 0..30 {
        member.set(&format!("/dir/{}", n % 10), &n.to_string());
    }
    member.set("/_hidden/key", "h");
    for (method, target) in [
        ("PUT", "/v2/keys/late?value=x&ttl=100000"),
        ("PUT", "/v2/keys/empty?dir=true"),
        ("POST", "/v2/keys/queue?value=first"),
    ] {
        assert_eq!(member.call(&Call::new(method, target)).status, 201, "{target}");
    }
    let root = Call::new("PUT", "/v2/auth/users/root").body(r#"{"user":"root","password":"pw"}"#);
    assert_eq!(member.call(&root).status, 201);
    etcdctl(member, &["put", "key", "of v3"]);
}

/// As [`fill`], and then so many writes that a member with `--snapshot-count=20` has the keys in
/// snapshots.
fn fill_beyond_snapshots(member: &Member) {
    fill(member);
    for n in 0..60 {
        member.set("/counter", &n.to_string());
    }
}

/// Whether a member has what [`fill`] has put into it, and `before` as its tree.
fn check(member: &Member, before: &str) {
    assert_eq!(tree(member), before);
    assert_eq!(member.value("/_hidden/key").as_deref(), Some("h"));
    let users = member.get("/v2/auth/users").json();
    assert_eq!(users["users"][0]["user"], "root");
    assert_eq!(etcdctl(member, &["get", "key"]), "key\nof v3\n");
}

fn takes_over(etcd: Program) {
    let dir = tempfile::tempdir().unwrap();
    let mut member = Member::start(etcd, dir.path(), &["--snapshot-count=20"]);
    fill(&member);
    let before = tree(&member);
    let index = member.get("/v2/keys").index();
    for restarts in 0..3 {
        member.stop();
        member.program = Program::Quorate;
        member.run();
        member.wait_ready();
        check(&member, &before);
        // A start writes the member's name, the first one also the cluster's version.
        let now = member.get("/v2/keys").index();
        assert!(now > index && now <= index + 2 + restarts, "{now} after {index}");
    }
    // The past is there as well.
    let past = member.get(&format!("/v2/keys/late?wait=true&waitIndex={}", index - 40));
    assert_eq!(past.json()["node"]["value"], "x");
    member.set("/late", "new");
    assert_eq!(member.value("/late").as_deref(), Some("new"));
}

#[test]
fn a_directory_of_etcd_3_4_is_taken_over() {
    needs::require!(Etcd34);
    takes_over(Program::etcd());
}

#[test]
fn a_directory_of_etcd_3_5_is_taken_over() {
    let Some(programs) = release("3.5.18") else { return };
    takes_over(Program::Etcd(programs.join("etcd")));
}

#[test]
fn keys_outlive_crashes_and_snapshots_on_every_kind_of_engine() {
    needs::require!(Slow);
    for engine in ["redb", "lmdb", "fjall", "bbolt", "memory"] {
        let dir = tempfile::tempdir().unwrap();
        let engine = format!("--engine={engine}");
        let mut member =
            Member::start(Program::Quorate, dir.path(), &[&engine, "--snapshot-count=20"]);
        fill_beyond_snapshots(&member);
        let before = tree(&member);
        for _ in 0..2 {
            member.kill();
            member.run();
            member.wait_ready();
            check(&member, &before);
        }
    }
}

#[test]
fn a_converted_directory_has_the_keys_as_well() {
    needs::require!(Etcd34);
    let dir = tempfile::tempdir().unwrap();
    let mut member = Member::start(Program::etcd(), dir.path(), &["--snapshot-count=20"]);
    fill(&member);
    let before = tree(&member);
    member.stop();
    let data = dir.path().join("data");
    let old = dir.path().join("old");
    std::fs::rename(&data, &old).unwrap();
    let mut convert = Command::new(binary());
    convert.args(["utl", "engine", "convert", "--engine=redb", "--from-dir"]).arg(old);
    let output = convert.arg("--to-dir").arg(data).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    member.program = Program::Quorate;
    member.run();
    member.wait_ready();
    check(&member, &before);
}

#[test]
fn keys_are_kept_while_the_api_is_switched_off() {
    needs::require!(Slow);
    let dir = tempfile::tempdir().unwrap();
    let mut member = Member::start(Program::Quorate, dir.path(), &["--snapshot-count=20"]);
    fill(&member);
    let before = tree(&member);
    member.stop();
    let flags = member.flags.clone();
    member.flags.retain(|flag| !flag.starts_with("--enable-v2"));
    member.run();
    crate::kit::process::wait_for("the member", || {
        let reply =
            std::net::TcpStream::connect(member.client).map(|_| member.get("/v2/keys/late"));
        let reply = reply.map_err(|error| error.to_string())?;
        assert_eq!(reply.status, 404);
        assert!(reply.body.contains("--enable-v2"), "{reply:?}");
        Ok(())
    });
    // Enough that there are snapshots, and the raft log before them is not needed.
    for n in 0..60 {
        etcdctl(&member, &["put", "other", &n.to_string()]);
    }
    member.stop();
    member.flags = flags;
    member.run();
    member.wait_ready();
    check(&member, &before);
}

/// The `.snap` files of a member, from the newest on.
fn snapshots(member: &Member) -> Vec<PathBuf> {
    let mut files = snapshot_files(&member.dir.join("data/member/snap"));
    files.reverse();
    files
}

#[test]
fn keys_outlive_the_loss_of_snapshot_files() {
    needs::require!(Slow);
    let dir = tempfile::tempdir().unwrap();
    let mut member = Member::start(Program::Quorate, dir.path(), &["--snapshot-count=20"]);
    fill_beyond_snapshots(&member);
    let before = tree(&member);
    member.stop();
    let files = snapshots(&member);
    assert!(files.len() >= 3, "{files:?}");
    std::fs::write(&files[0], "damaged").unwrap();
    std::fs::remove_file(&files[1]).unwrap();
    member.run();
    member.wait_ready();
    check(&member, &before);
    member.stop();
    // The WAL of this member reaches back to its beginning.
    snapshots(&member).iter().for_each(|file| std::fs::remove_file(file).unwrap());
    member.run();
    member.wait_ready();
    check(&member, &before);
}

/// A start reads the newest file before it knows whether this file counts.
#[test]
fn a_snapshot_file_counts_only_with_its_checksum_and_its_record() {
    needs::require!(Slow);
    let dir = tempfile::tempdir().unwrap();
    let mut member = Member::start(Program::Quorate, dir.path(), &["--snapshot-count=20"]);
    fill_beyond_snapshots(&member);
    let before = tree(&member);
    let faults: [fn(&Path); 2] = [
        |newest| {
            let mut bytes = std::fs::read(newest).unwrap();
            let at = bytes.windows(15).position(|text| text == br#""Value":"first""#).unwrap();
            bytes[at + 9] = b'F';
            std::fs::write(newest, bytes).unwrap();
        },
        |newest| {
            let (term, index) = (0xff, 0xffff);
            let metadata = Some(raftpb::SnapshotMetadata { conf_state: None, index, term });
            let data = Store::new().freeze().to_json().into();
            let path = newest.with_file_name(SnapName { term, index }.to_string());
            std::fs::write(path, encode(&raftpb::Snapshot { data, metadata })).unwrap();
        },
    ];
    for fault in faults {
        member.stop();
        fault(&snapshots(&member)[0]);
        member.run();
        member.wait_ready();
        check(&member, &before);
    }
}
