//! Tests where `quorate ctl` deliberately differs from etcdctl: several endpoints for a snapshot,
//! the cause shown with a timeout, and closed pipes.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::process::Stdio;

use super::{Side, error};
use crate::kit::Process;
use crate::kit::ports::free_port;
use crate::kit::process::binary;
use crate::kit::server::{Kind, Member};

pub(super) async fn side() -> Side {
    let program = binary().into();
    Side { member: Member::start(Kind::Memory).await, program }
}

#[tokio::test]
async fn a_snapshot_comes_from_the_first_server_that_answers() {
    let side = side().await;
    let folder = side.member.scratch();
    std::fs::write(folder.join("a.db"), "an older file").unwrap();
    let absent = format!("127.0.0.1:{}", free_port());
    let mut command = std::process::Command::new(&side.program);
    command.args(["ctl", "--endpoints", &absent, "--endpoints", &side.member.endpoint()]);
    command.args(["snapshot", "save", "a.db"]).current_dir(folder);
    let output = crate::kit::ctl::run(command, "");
    assert!(output.status.success(), "{output:?}");
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(errors.contains(&format!("no snapshot from {absent}: ")), "{errors}");
    let saved = std::fs::read(folder.join("a.db")).unwrap();
    assert_eq!(saved.len() % 512, 32, "{} bytes", saved.len());
    assert!(!folder.join("a.db.part").exists());
}

#[tokio::test]
async fn a_server_that_is_not_there_is_named() {
    let side = side().await;
    let absent = format!("127.0.0.1:{}", free_port());
    let mut command = std::process::Command::new(&side.program);
    command.args(["ctl", "--endpoints", &absent, "--command-timeout=300ms", "get", "a"]);
    let output = crate::kit::ctl::run(command, "");
    assert_eq!((output.status.code(), output.stdout.len()), (Some(1), 0));
    assert_eq!(error(&output).as_deref(), Some("context deadline exceeded"));
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(errors.contains(&absent), "{errors}");
}

#[tokio::test]
async fn keys_and_values_are_bytes() {
    let side = side().await;
    let (key, value) = (OsStr::from_bytes(b"k\xff"), OsStr::from_bytes(b"\xfe\n\x01"));
    let output = side.run(&[OsStr::new("put"), key, value], "");
    assert!(output.status.success(), "{output:?}");
    let output = side.run(&[OsStr::new("get"), key], "");
    assert_eq!(output.stdout, b"k\xff\n\xfe\n\x01\n");
}

#[tokio::test]
async fn a_closed_pipe_is_no_error() {
    let side = side().await;
    let value = "x".repeat(1 << 20);
    assert!(side.run(&["put", "a"], &value).status.success());
    let mut command = side.command(&["get", "a"]);
    command.stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = Process::start(&mut command);
    drop(child.stdout.take());
    let output = child.output();
    assert_eq!((output.status.code(), output.stderr.len()), (Some(141), 0), "{output:?}");
}
