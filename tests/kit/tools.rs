//! Provides etcd's programs to tests that only need them as tools. If they are not installed,
//! Quorate runs under their names: the test then counts as partly skipped, but still checks
//! Quorate.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use crate::kit::process::binary;
use needs::Need;

pub fn etcd() -> PathBuf {
    installed_or_own("etcd")
}

pub fn etcdctl() -> PathBuf {
    installed_or_own("etcdctl")
}

/// A `PATH` for shell commands that call `quorate` and [`etcdctl`].
pub fn path() -> String {
    path_with(&etcdctl())
}

/// A `PATH` for shell commands that call `quorate` and this `etcdctl`.
pub fn path_with(etcdctl: &Path) -> String {
    let folder = |program: &Path| program.parent().expect("a folder").display().to_string();
    let rest = std::env::var("PATH").unwrap_or_default();
    format!("{}:{}:{rest}", folder(binary().as_ref()), folder(etcdctl))
}

fn installed_or_own(name: &str) -> PathBuf {
    if Need::Etcd34.is_met() { needs::path(name) } else { own(name) }
}

/// Quorate under the name of one of etcd's programs.
pub fn own(name: &str) -> PathBuf {
    let links = Path::new(binary()).with_file_name("links");
    std::fs::create_dir_all(&links).unwrap();
    let link = links.join(name);
    if let Err(error) = std::os::unix::fs::symlink("../quorate", &link) {
        assert_eq!(error.kind(), ErrorKind::AlreadyExists, "{}: {error}", link.display());
    }
    link
}
