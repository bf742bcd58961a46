//! Locates real etcd releases, which `scripts/peers` builds if Go is installed.

use crate::kit::process::binary;
use std::env;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::OnceLock;

/// The release whose behaviour Quorate has.
pub const FOLLOWED: &str = "3.7.5";

/// The programs of one release: `etcd`, `etcdctl` and `etcdutl` are in this folder. Returns `None`,
/// and records a skip, if the release has not been built. `QUORATE_PEERS` names another folder than
/// `target/peers`.
pub fn release(release: &str) -> Option<PathBuf> {
    let folder = folder(release);
    if folder.is_none() {
        needs::missing(&format!("etcd {release} is not built (run scripts/peers, with Go 1.27)"));
    }
    folder
}

/// The programs of the release that Quorate follows, as [`release`] finds them.
pub fn followed() -> Option<&'static Path> {
    static FOLDER: OnceLock<PathBuf> = OnceLock::new();
    release(FOLLOWED).map(|folder| FOLDER.get_or_init(|| folder).as_path())
}

/// etcdctl of the followed release, or else Quorate, which the caller runs under that name. The
/// comparison then counts as skipped, but the test still checks the values that it spells out.
pub fn etcdctl() -> PathBuf {
    followed().map_or(binary().into(), |folder| folder.join("etcdctl"))
}

/// The alerts that etcd 3.7 publishes, as Prometheus reads them. `None`, and a recorded skip, where
/// they have not been rendered.
pub fn mixin() -> Option<PathBuf> {
    let file = release(FOLLOWED)?.join("alerts.json");
    if !file.is_file() {
        needs::missing("the alerts of etcd are not rendered (run scripts/peers, with Go 1.27)");
        return None;
    }
    Some(file)
}

/// `go tool pprof`. `None`, and a recorded skip, where it has not been built.
pub fn pprof() -> Option<Command> {
    let program = built().join("pprof");
    if !program.is_file() {
        needs::missing("pprof is not built (run scripts/peers, with Go 1.27)");
        return None;
    }
    Some(Command::new(program))
}

fn built() -> PathBuf {
    let usual = Path::new(env!("CARGO_MANIFEST_DIR")).join("target/peers");
    env::var_os("QUORATE_PEERS").map_or(usual, PathBuf::from)
}

fn folder(release: &str) -> Option<PathBuf> {
    let folder = built().join(release);
    folder.join("etcd").is_file().then_some(folder)
}

/// On a machine without Go, whether or not it has Debian's etcd.
#[test]
fn no_other_release_stands_in_for_the_followed_one() {
    use crate::kit::server::{Kind, and_etcd};
    const NOWHERE: &str = "/nonexistent";
    if built() == Path::new(NOWHERE) {
        assert_eq!((Kind::judge(), and_etcd(&[])), (Kind::Memory, vec![]));
        assert_eq!(etcdctl(), Path::new(binary()));
        return;
    }
    let mut child = Command::new(env::current_exe().unwrap());
    child.arg("no_other_release_stands_in").env("QUORATE_PEERS", NOWHERE).env_remove("TEST_SKIPS");
    let output = child.output().unwrap();
    assert!(String::from_utf8_lossy(&output.stdout).contains("ok. 1 passed"), "{output:?}");
}
