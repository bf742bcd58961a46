//! End-to-end tests of `quorate utl`: comparisons with etcd's tools, and every step from a backup
//! to members that serve its data.

mod check;
mod compared;
mod dump;
mod page_checksums;
mod paths;
mod restore;
mod restore_log;
mod restore_v2;

use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};

use engine_built_in::{ALL, BuiltIn};
use quorate_proto::etcdserverpb as pb;

use crate::kit::process::{Client, Setup, binary, runtime};

/// The binary, with nothing of this process's environment.
fn utl(args: &[&str]) -> Command {
    let mut command = Command::new(binary());
    command.env_clear().arg("utl").args(args).stdin(Stdio::null());
    command.stdout(Stdio::piped()).stderr(Stdio::piped());
    command
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

/// What a command wrote that went well.
fn written(output: &Output) -> String {
    assert!(output.status.success(), "{}: {}", output.status, text(&output.stderr));
    text(&output.stdout)
}

fn done(args: &[&str]) -> String {
    written(&utl(args).output().unwrap())
}

fn str(path: &Path) -> &str {
    path.to_str().unwrap()
}

/// Engines with files.
fn persistent() -> Vec<&'static BuiltIn> {
    ALL.iter().copied().filter(|engine| engine.home(Path::new("")).is_some()).collect()
}

fn with_engine(name: &str) -> Setup {
    Setup::new(&[&format!("--engine={name}")])
}

/// What [`fill`] makes: keys that are alive.
const KEYS: i64 = 170;

/// Puts something into every table, deletes some keys, and compacts.
async fn fill(client: &Client) {
    let lease = client.grant(100_000).await.unwrap();
    for n in 0..300 {
        let value = vec![b'a' + (n % 26) as u8; n * 7];
        client.put_with(&format!("k{:03}", n % 200), value, lease).await.unwrap();
    }
    for n in 0..30 {
        client.delete(&format!("k{:03}", 3 * n)).await.unwrap();
    }
    client.compact(150, true).await.unwrap();
}

/// Saves a backup as clients do.
async fn save(client: &Client, path: &Path) {
    let mut file = Vec::new();
    let mut parts =
        client.maintenance.clone().snapshot(pb::SnapshotRequest {}).await.unwrap().into_inner();
    while let Some(part) = parts.message().await.unwrap() {
        file.extend_from_slice(&part.blob);
    }
    std::fs::write(path, file).unwrap();
}

/// A member that has stopped, and a backup of it.
fn saved(engine: &str) -> (Setup, PathBuf) {
    let setup = with_engine(engine);
    let backup = setup.temp.path().join("backup.db");
    let daemon = setup.start();
    runtime().block_on(async {
        let client = daemon.client();
        fill(&client).await;
        save(&client, &backup).await;
    });
    daemon.stop();
    (setup, backup)
}
