//! Real releases of etcd, which `scripts/peers` builds if Go is installed.
#![allow(dead_code, reason = "not each test binary needs all of it")]

use std::env;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::LazyLock;

/// The release whose behaviour Quorate has.
pub const FOLLOWED: &str = "3.7.1";

/// The programs of one release: `etcd`, `etcdctl` and `etcdutl` are in this folder. Answers `None`, and prints a line,
/// if the release has not been built. `QUORATE_PEERS` names another folder than `target/peers`.
pub fn release(release: &str) -> Option<PathBuf> {
    let folder = folder(release);
    if folder.is_none() {
        eprintln!("left out: etcd {release} is not built (scripts/peers builds it)");
    }
    folder
}

/// The programs of the release that Quorate follows. If they have not been built, answers `None`, and prints which
/// programs take their place.
pub fn followed() -> Option<&'static Path> {
    static FOLDER: LazyLock<Option<PathBuf>> = LazyLock::new(|| {
        let folder = folder(FOLLOWED);
        if folder.is_none() {
            eprintln!(
                "compared with the installed etcd 3.4: etcd {FOLLOWED} is not built (scripts/peers builds it)"
            );
        }
        folder
    });
    FOLDER.as_deref()
}

/// The alerts that the followed release publishes, as Prometheus reads them. `None`, and a line that says so, where
/// they have not been rendered.
pub fn mixin() -> Option<PathBuf> {
    let file = folder(FOLLOWED)?.join("alerts.json");
    if !file.is_file() {
        eprintln!(
            "left out: the alerts of etcd {FOLLOWED} are not rendered (scripts/peers renders them)"
        );
        return None;
    }
    Some(file)
}

/// `go tool pprof`. Go would compile it and its libraries first, unless `scripts/peers` has built it. `None`, and a
/// line that says so, where there is neither.
pub fn pprof() -> Option<Command> {
    let program = built().join("pprof");
    if program.is_file() {
        return Some(Command::new(program));
    }
    if Command::new("go").arg("version").output().is_err() {
        eprintln!("left out: go tool pprof is not here");
        return None;
    }
    let mut go = Command::new("go");
    go.args(["tool", "pprof"]);
    Some(go)
}

fn built() -> PathBuf {
    let usual = Path::new(env!("CARGO_MANIFEST_DIR")).join("target/peers");
    env::var_os("QUORATE_PEERS").map_or(usual, PathBuf::from)
}

fn folder(release: &str) -> Option<PathBuf> {
    let folder = built().join(release);
    folder.join("etcd").is_file().then_some(folder)
}
