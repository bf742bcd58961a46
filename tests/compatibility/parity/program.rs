//! The client programs of the parity suite: their names, versions and installation.

use std::path::PathBuf;
use std::process::Command;

use needs::Need;

use super::patroni;
use crate::compatibility::libraries::environment::output;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Program {
    Go,
    /// It logs in, and every fifth call opens a new watch.
    GoLogin,
    /// Its calls have a deadline of a minute, and are of the kinds that the client repeats.
    GoPatient,
    PythonEtcd3,
    Etcd3gw,
    Node,
    Jetcd,
    Rust,
    KubeApiserver,
    Patroni(&'static str, patroni::Mode),
}

/// What a program needs of its cluster. Only programs with equal needs share one.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Api {
    V3,
    V3WithLogin,
    V2,
}

/// The version that follows `prefix` in the file that pins it.
fn pinned(file: &'static str, prefix: &str) -> &'static str {
    let (_, rest) = file.split_once(prefix).expect(prefix);
    let mut words = rest.split(|c: char| !c.is_ascii_digit() && c != '.');
    words.find(|word| !word.is_empty()).expect(prefix)
}

impl Program {
    /// The name for `PARITY_PROGRAMS`, files and keys.
    pub fn name(self) -> String {
        let name = match self {
            Program::Go => "go",
            Program::GoLogin => "go-login",
            Program::GoPatient => "go-patient",
            Program::PythonEtcd3 => "python-etcd3",
            Program::Etcd3gw => "etcd3gw",
            Program::Node => "node",
            Program::Jetcd => "jetcd",
            Program::Rust => "rust",
            Program::KubeApiserver => "kube-apiserver",
            Program::Patroni(release, mode) => return format!("patroni-{release}-{}", mode.name()),
        };
        name.to_owned()
    }

    /// The name in the table, with the version.
    pub fn title(self) -> String {
        let go = pinned(include_str!("programs/go/go.mod"), "client/v3 ");
        let python = include_str!("programs/python/requirements.txt");
        let node = pinned(include_str!("programs/node/package.json"), "\"etcd3\"");
        let jetcd = pinned(include_str!("programs/java/pom.xml"), "jetcd-core");
        let rust = pinned(include_str!("programs/rust/Cargo.toml"), "etcd-client =");
        let kubernetes = pinned(include_str!("../../../scripts/install-kube-apiserver"), "==");
        match self {
            Program::Go => format!("Go {go}"),
            Program::GoLogin => format!("Go {go}, login"),
            Program::GoPatient => format!("Go {go}, patient"),
            Program::PythonEtcd3 => format!("Python etcd3 {}", pinned(python, "etcd3==")),
            Program::Etcd3gw => format!("etcd3gw {}", pinned(python, "etcd3gw==")),
            Program::Node => format!("Node etcd3 {node}"),
            Program::Jetcd => format!("jetcd {jetcd}"),
            Program::Rust => format!("Rust etcd-client {rust}"),
            Program::KubeApiserver => format!("kube-apiserver {kubernetes}"),
            Program::Patroni(release, mode) => format!("Patroni {release}, {}", mode.name()),
        }
    }

    pub fn api(self) -> Api {
        match self {
            Program::GoLogin => Api::V3WithLogin,
            Program::Patroni(_, patroni::Mode::V2) => Api::V2,
            _ => Api::V3,
        }
    }

    /// The program's name in `scripts/install-parity-programs`, and what that needs for it.
    fn package(self) -> Option<(&'static str, &'static [Need])> {
        Some(match self {
            Program::Go | Program::GoLogin | Program::GoPatient => ("go", &[Need::Program("go")]),
            Program::PythonEtcd3 | Program::Etcd3gw => ("python", &[Need::Python]),
            Program::Node => ("node", &[Need::Program("node"), Need::Program("npm")]),
            Program::Jetcd => ("java", &[Need::Program("javac"), Need::Program("mvn")]),
            Program::Rust => ("rust", &[Need::Program("cargo"), Need::Program("jq")]),
            Program::Patroni(..) => ("patroni", &[Need::Python]),
            Program::KubeApiserver => return None,
        })
    }

    /// The folder into which [`Program::install`] puts it.
    pub fn folder(self) -> PathBuf {
        let (package, _) = self.package().expect("the suite installs it");
        super::folder().join("programs").join(package)
    }

    /// Installs the program. Returns false, and records a skip, if that is impossible.
    pub fn install(self) -> bool {
        let Some((package, needed)) = self.package() else { return Need::KubeApiserver.is_met() };
        if !Need::ClientLibraries.is_met() || !needed.iter().all(|need| need.is_met()) {
            return false;
        }
        if matches!(self, Program::Patroni(..)) && patroni::postgresql().is_none() {
            needs::missing("Debian's postgresql is not installed");
            return false;
        }
        let script = concat!(env!("CARGO_MANIFEST_DIR"), "/scripts/install-parity-programs");
        let scratch = tempfile::tempdir().unwrap();
        let Err(reason) = output(Command::new(script).arg(package), scratch.path()) else {
            return true;
        };
        eprintln!("{reason}");
        needs::missing(&format!("scripts/install-parity-programs {package} has failed"));
        false
    }
}
