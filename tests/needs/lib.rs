//! Declares what a test needs besides Rust, and records the tests that are skipped because it is
//! missing.
//!
//! Rust's test harness counts a test that returns early as passed. So each skip is appended to the
//! file that `TEST_SKIPS` names, and `scripts/testing/summary` counts them. See
//! docs/internals/testing.md, "Skipped tests".
//!
//! Only Quorate may substitute for a missing program. Another release of that program would behave
//! differently, and a machine that has all programs, such as CI's, would never reveal that.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::Write;
use std::panic::Location;
use std::path::PathBuf;
use std::process::Command;
use std::sync::Mutex;
use std::{env, thread};

/// Returns from the test unless the machine meets each of these [`Need`]s.
#[macro_export]
macro_rules! require {
    ($($need:expr),+ $(,)?) => {{
        use $crate::Need::*;
        $(if !$need.is_met() {
            return;
        })+
    }};
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Need {
    /// Time: the test takes more than a few seconds. It runs with `TEST_SLOW=1` or `TEST_FULL=1`,
    /// and when tests are chosen by name. cargo-nextest chooses every test by name, so
    /// `TEST_SLOW=0` leaves it out in any case. State this need first.
    Slow,
    /// etcd and etcdctl 3.4.23. The tests know the answers of this release, so no other will do.
    Etcd34,
    Curl,
    Openssl,
    /// Python with `venv` and `pip`.
    Python,
    /// kube-apiserver, in a full run.
    KubeApiserver,
    /// MinIO and SeaweedFS, and curl to make their buckets.
    S3Servers,
    /// Any release of a program in `PATH`.
    Program(&'static str),
    /// A limit of this many open files. The soft limit is raised for it.
    OpenFiles(u64),
    /// The right to call `unshare` with these flags.
    Namespaces(&'static str),
    /// Consent to use root's privileges outside the test's own files and processes.
    Full,
    /// The right to mount file systems, in a full run.
    Mounts,
    /// Consent to download and run the code of client libraries.
    ClientLibraries,
}

/// Why something is skipped.
#[derive(Clone)]
enum Reason {
    Slow,
    Missing(String),
    Forbidden(String),
}

impl Need {
    /// Whether the machine meets the need. If not, the calling test is recorded as skipped.
    #[track_caller]
    pub fn is_met(self) -> bool {
        static PROBED: Mutex<BTreeMap<Need, Result<(), Reason>>> = Mutex::new(BTreeMap::new());
        let mut probed = PROBED.lock().expect("no probe panics");
        let result = probed.entry(self).or_insert_with(|| self.probe()).clone();
        drop(probed);
        match &result {
            Ok(()) => {}
            Err(Reason::Slow) => record("slow", "it is slow"),
            Err(Reason::Missing(why)) => missing(why),
            Err(Reason::Forbidden(why)) => forbidden(why),
        }
        result.is_ok()
    }

    fn probe(self) -> Result<(), Reason> {
        let demand = |met: bool, why: &str| met.then_some(()).ok_or(Reason::Missing(why.into()));
        let is_set = |name| env::var_os(name).is_some_and(|value| value == "1");
        match self {
            Need::Slow => {
                let runs = match env::var("TEST_SLOW").as_deref() {
                    Ok("0") => false,
                    Ok("1") => true,
                    _ => is_set("TEST_FULL") || has_filter(env::args()),
                };
                runs.then_some(()).ok_or(Reason::Slow)
            }
            Need::Etcd34 => demand(
                prints("etcd", &["--version"], "etcd Version: 3.4.23\n")
                    && prints("etcdctl", &["version"], "etcdctl version: 3.4.23\n"),
                "etcd and etcdctl 3.4.23 are not in PATH",
            ),
            Need::Curl => {
                demand(prints("curl", &["--version"], " HTTP2"), "curl with HTTP/2 is not in PATH")
            }
            Need::Openssl => {
                demand(prints("openssl", &["version"], "OpenSSL 3."), "OpenSSL 3 is not in PATH")
            }
            Need::Python => demand(
                prints("python3", &["-c", "import ensurepip, venv"], ""),
                "python3 with venv and pip is not in PATH",
            ),
            Need::KubeApiserver => {
                demand(is_set("TEST_FULL"), "kube-apiserver runs only in scripts/test --full")?;
                Need::Program("kube-apiserver").probe()
            }
            Need::S3Servers => {
                let why = "minio and weed are not in PATH (scripts/install-s3-servers)";
                demand(find("minio").and(find("weed")).is_some(), why)?;
                Need::Curl.probe()
            }
            Need::Program(name) => demand(find(name).is_some(), &format!("{name} is not in PATH")),
            Need::OpenFiles(count) => {
                (raise_open_files() >= count).then_some(()).ok_or_else(|| {
                    Reason::Forbidden(format!(
                        "the limit of open files (ulimit -Hn) is below {count}"
                    ))
                })
            }
            Need::Namespaces(flags) => {
                Need::Program("unshare").probe()?;
                let args: Vec<&str> = flags.split(' ').chain(["true"]).collect();
                let why = format!("this user may not make namespaces (unshare {flags})");
                prints("unshare", &args, "").then_some(()).ok_or(Reason::Forbidden(why))
            }
            Need::Full => demand(
                is_set("TEST_FULL"),
                "file systems are mounted only by scripts/test --full, as root",
            ),
            Need::Mounts => {
                // A test that is killed leaves its mounts behind.
                Need::Full.probe()?;
                Need::Program("mount").probe()?;
                Need::Program("unshare").probe()?;
                // This takes the same capability as a mount, and changes nothing.
                let why = "this user may not mount file systems".to_owned();
                prints("unshare", &["--mount", "true"], "")
                    .then_some(())
                    .ok_or(Reason::Forbidden(why))
            }
            Need::ClientLibraries => {
                demand(!is_set("QUORATE_SKIP_CLIENTS"), "QUORATE_SKIP_CLIENTS=1 is set")?;
                // SAFETY: the call has no arguments and cannot fail.
                let is_root = unsafe { libc::geteuid() } == 0;
                demand(
                    !is_root || is_set("TEST_FULL"),
                    "root runs code from PyPI and npm only in scripts/test --full",
                )
            }
        }
    }
}

/// The path of a program that the test has required. A command with a cleared environment does not
/// search `PATH`.
pub fn path(name: &str) -> PathBuf {
    find(name).unwrap_or_else(|| panic!("{name} is not in PATH: the test lacks a needs::require!"))
}

/// A folder for temporary files on a real disk. The usual one may be in memory, which has no page
/// cache to drop, no direct I/O and no cost of a sync.
pub fn disk() -> PathBuf {
    env::var_os("TEST_DISK").map_or_else(env::temp_dir, PathBuf::from)
}

/// Records a skip for the lack of something that can be installed. It fails `scripts/test --full`.
#[track_caller]
pub fn missing(why: &str) {
    record("missing", why);
}

/// Records a skip because the kernel refuses or lacks something. It fails `scripts/test --full`,
/// unless `scripts/testing/accepted-skips` lists `why`.
#[track_caller]
pub fn forbidden(why: &str) {
    record("forbidden", why);
}

#[track_caller]
fn record(kind: &str, why: &str) {
    eprintln!("skipped: {why}");
    let Some(path) = env::var_os("TEST_SKIPS") else { return };
    // The harness names each test's thread after the test, unless it runs them one at a time.
    let test = match thread::current().name() {
        None | Some("main") => Location::caller().to_string(),
        Some(name) => name.to_owned(),
    };
    // A single write, because several processes append.
    let line = format!("{kind}\t{why}\t{test}\n");
    let file = File::options().create(true).append(true).open(&path);
    file.and_then(|mut file| file.write_all(line.as_bytes()))
        .unwrap_or_else(|error| panic!("TEST_SKIPS={}: {error}", path.display()));
}

/// Whether the arguments of a test program choose tests by name.
fn has_filter(mut args: impl Iterator<Item = String>) -> bool {
    const WITH_VALUE: [&str; 6] =
        ["--skip", "--format", "--color", "--test-threads", "--logfile", "-Z"];
    args.next();
    while let Some(arg) = args.next() {
        if WITH_VALUE.contains(&&*arg) {
            args.next();
        } else if !arg.starts_with('-') {
            return true;
        }
    }
    false
}

fn find(name: &str) -> Option<PathBuf> {
    env::split_paths(&env::var_os("PATH")?).map(|dir| dir.join(name)).find(|path| path.is_file())
}

/// Whether the program succeeds with `text` in its output.
fn prints(program: &str, args: &[&str], text: &str) -> bool {
    Command::new(program).args(args).output().is_ok_and(|output| {
        output.status.success() && String::from_utf8_lossy(&output.stdout).contains(text)
    })
}

/// Raises the soft limit of open files to the hard limit, and returns the limit in force.
fn raise_open_files() -> u64 {
    let mut limit = libc::rlimit { rlim_cur: 0, rlim_max: 0 };
    // SAFETY: both calls get a valid `rlimit`, and keep no pointer to it.
    unsafe {
        if libc::getrlimit(libc::RLIMIT_NOFILE, &raw mut limit) == 0 {
            let raised = libc::rlimit { rlim_cur: limit.rlim_max, ..limit };
            if libc::setrlimit(libc::RLIMIT_NOFILE, &raw const raised) == 0 {
                limit = raised;
            }
        }
    }
    limit.rlim_cur
}
