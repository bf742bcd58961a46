//! Runs `etcdctl downgrade`, from the release that Quorate tracks, against Quorate and etcd. Output
//! and log lines must be equal.

use std::collections::BTreeSet;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use quorate_proto::etcdserverpb as pb;
use serde_json::Value;

use crate::kit::ctl::{self, Printed, printed};
use crate::kit::deadlines::ctl_timeouts;
use crate::kit::peers;
use crate::kit::server::{Kind, Member, TIMEOUT};

/// The lines of a downgrade, which tools wait for.
const LINES: [&str; 6] = [
    "reject downgrade request",
    "failed to cancel downgrade",
    "updating cluster version using v3 API",
    "updated cluster version",
    "cluster version is updated",
    "The server is ready to downgrade",
];

fn etcdctl(program: &Path, member: &Member, args: &[&str]) -> Printed {
    let mut command = Command::new(program);
    command.env_clear().args(["--endpoints", &member.endpoint()]).args(ctl_timeouts()).args(args);
    printed(member, &ctl::run(command, ""))
}

/// Waits until the member has this storage version, and this target of a downgrade if there is one.
async fn reaches(member: &Member, storage: &str, target: &str) {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        let status = member.api().maintenance.status(pb::StatusRequest {}).await;
        let status = status.expect("a status").into_inner();
        let info = status.downgrade_info.clone().unwrap_or_default();
        if (&*status.storage_version, &*info.target_version) == (storage, target) {
            assert_eq!(info.enabled, !target.is_empty(), "{:?}", member.kind);
            return;
        }
        assert!(Instant::now() < deadline, "{:?} has {status:?}", member.kind);
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

/// Waits until the member has logged this line of a downgrade.
async fn logs(member: &Member, message: &str) {
    let deadline = Instant::now() + TIMEOUT;
    while !lines(member).iter().any(|line| line.contains(message)) {
        assert!(Instant::now() < deadline, "{:?} has not logged: {message}", member.kind);
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

/// The lines of a downgrade in a member's log, without what differs by nature.
fn lines(member: &Member) -> BTreeSet<String> {
    let log = std::fs::read_to_string(member.scratch().join("log")).expect("a log");
    let lines = log.lines().filter_map(|line| serde_json::from_str::<Value>(line).ok());
    let lines = lines.filter(|line| LINES.iter().any(|wanted| line["msg"] == *wanted));
    let plain = lines.map(|mut line| {
        let fields = line.as_object_mut().expect("a line is an object");
        for field in ["ts", "caller", "cluster-id", "local-member-id"] {
            fields.remove(field);
        }
        line.to_string()
    });
    plain.collect()
}

#[tokio::test]
async fn a_downgrade_is_answered_and_logged_alike() {
    let Some(program) = peers::followed().map(|folder| folder.join("etcdctl")) else { return };
    let flags = ["--log-level=info"];
    let (ours, theirs) = tokio::join!(
        Member::with_flags(Kind::Redb, &flags),
        Member::with_flags(Kind::Etcd, &flags)
    );
    let pair = [ours, theirs];
    let same = |args: &[&str]| {
        let [ours, theirs] = pair.each_ref().map(|member| etcdctl(&program, member, args));
        assert_eq!(ours, theirs, "etcdctl {args:?}");
        ours.code
    };
    for version in ["3.6", "3.6.0", "3.6.14", "3.6.0-rc.1"] {
        assert_eq!(same(&["downgrade", "validate", version]), Some(0), "{version}");
    }
    for version in ["3.5", "3.7", "3.8", "2.6", "4.6", "3", "x", "v3.6", "3.6.x", " 3.6"] {
        for action in ["validate", "enable"] {
            assert_ne!(same(&["downgrade", action, version]), Some(0), "{version}");
        }
    }
    assert_eq!(same(&["downgrade", "cancel"]), Some(0));

    assert_eq!(same(&["downgrade", "enable", "3.6"]), Some(0));
    for member in &pair {
        reaches(member, "3.6.0", "3.6.0").await;
        logs(member, "The server is ready to downgrade").await;
    }
    // The version is lowered, so the target comes one release later.
    same(&["downgrade", "validate", "3.6"]);
    same(&["downgrade", "validate", "3.5"]);
    assert_eq!(same(&["downgrade", "cancel"]), Some(0));
    for member in &pair {
        reaches(member, "3.7.0", "").await;
    }
    let [ours, theirs] = pair.each_ref().map(lines);
    assert_eq!(ours, theirs);
    assert!(LINES.iter().all(|line| ours.iter().any(|logged| logged.contains(line))), "{ours:?}");
}
