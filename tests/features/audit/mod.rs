//! End-to-end tests of `--audit-log`: the lines of each API, and a disk that fails to store them.

mod calls;
mod disk;
mod http;
mod incident;
mod search;

use std::path::{Path, PathBuf};

use serde_json::Value;
use tempfile::TempDir;

use crate::kit::deck::flag;
use crate::kit::process::wait_for;
use crate::kit::process::{Daemon, Setup};
use crate::kit::server::Api;

/// The place of an audit log.
struct Log {
    _dir: TempDir,
    path: PathBuf,
}

impl Log {
    fn new() -> Log {
        let dir = tempfile::tempdir().unwrap();
        Log { path: dir.path().join("logs/audit.log"), _dir: dir }
    }

    fn flag(&self) -> String {
        flag("audit-log", &self.path)
    }

    /// The settings of a member that writes here.
    fn setup(&self, flags: &[&str]) -> Setup {
        Setup::new(&[&[self.flag().as_str(), "--bcrypt-cost=4"], flags].concat())
    }

    fn text(&self) -> String {
        std::fs::read_to_string(&self.path).unwrap_or_default()
    }

    fn lines(&self) -> Vec<Value> {
        lines_of(&self.text())
    }

    /// Waits for a line with all fields of `wanted`. A field that is null has to be missing.
    #[track_caller]
    fn expect(&self, wanted: Value) -> Value {
        wait_for("the audit log", || {
            let found = self.lines().into_iter().find(|line| has(line, &wanted));
            found.ok_or_else(|| format!("no line has {wanted}:\n{:.20000}", self.text()))
        })
    }

    /// Lines are in order: expect a later one first.
    fn count(&self, wanted: Value) -> usize {
        self.lines().iter().filter(|line| has(line, &wanted)).count()
    }
}

fn has(line: &Value, wanted: &Value) -> bool {
    wanted.as_object().unwrap().iter().all(|(name, value)| line[name] == *value)
}

/// The whole lines of a file that may be being written.
fn lines_of(text: &str) -> Vec<Value> {
    let whole = text.split_inclusive('\n').filter(|line| line.ends_with('\n'));
    whole.map(|line| serde_json::from_str(line).unwrap_or_else(|_| panic!("{line}"))).collect()
}

fn api(setup: &Setup) -> Api {
    let endpoint = tonic::transport::Endpoint::from_shared(format!("http://{}", setup.client));
    Api::new(endpoint.unwrap().connect_lazy())
}

fn metric(daemon: &Daemon, name: &str) -> f64 {
    let page = daemon.http("/metrics").body;
    page.lines().find_map(|line| line.strip_prefix(name)?.trim().parse().ok()).expect(name)
}

/// A log whose writes hang once the pipe is full, as on a disk that does not answer.
pub fn make_fifo(path: &Path) {
    std::fs::create_dir_all(path.parent().unwrap()).unwrap();
    nix::unistd::mkfifo(path, nix::sys::stat::Mode::S_IRWXU).unwrap();
}
