//! The settings of a member: its program, flags, environment, ports and files.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::net::SocketAddr;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::Arc;

use nix::sys::resource::{Resource, setrlimit};
use nix::sys::signal::{SigHandler, Signal, signal};
use tempfile::TempDir;

use super::{Daemon, binary};
use crate::kit::Process;
use crate::kit::ports::free_address;
use crate::kit::tmpfs::Tmpfs;

/// A member allocates two WAL segments when it starts. At the usual 64 MB, that takes most of the
/// CPU time of a start on a tmpfs.
const SMALL_SEGMENT_BYTES: u64 = 4_000_000;

/// The settings to start a member with. The ports stay the same from start to start.
#[derive(Clone)]
pub struct Setup {
    pub program: PathBuf,
    pub name: String,
    /// The working directory. It is removed when the setup and all its processes are gone.
    pub temp: Arc<TempDir>,
    pub data: PathBuf,
    pub client: SocketAddr,
    pub peer: SocketAddr,
    pub client_scheme: &'static str,
    pub peer_scheme: &'static str,
    /// The URL that the member listens on for clients, if it is not `client`.
    pub listen: Option<String>,
    /// The URL that the member advertises to its peers, if it is not `peer`.
    pub advertised_peer: Option<String>,
    /// The `--initial-cluster`, if the member is not alone in it. An empty one leaves the flag out.
    pub initial_cluster: Option<String>,
    pub args: Vec<String>,
    /// The whole environment, because that of the tests must not set any option.
    pub env: BTreeMap<String, OsString>,
    /// Whether Quorate's WAL segments have the usual 64 MB. They also do while the test limits the
    /// space, with `file_bytes_max` or a [`Tmpfs`].
    pub has_full_segments: bool,
    pub file_bytes_max: Option<u64>,
    /// The limit of locked memory, which only a privileged process may exceed.
    pub locked_bytes_max: Option<u64>,
    pub open_files_max: Option<u64>,
    pub user: Option<u32>,
}

impl Setup {
    /// The only member of a new cluster of Quorate.
    pub fn new(args: &[&str]) -> Self {
        Setup::in_dir(tempfile::tempdir().unwrap(), args)
    }

    /// Like [`Setup::new`], but of another program.
    pub fn of(program: impl Into<PathBuf>, args: &[&str]) -> Self {
        Setup { program: program.into(), ..Setup::new(args) }
    }

    /// Like [`Setup::new`], but on a given data directory.
    pub fn on(data: PathBuf, args: &[&str]) -> Self {
        Setup { data, ..Setup::new(args) }
    }

    /// Like [`Setup::on`], but of the installed etcd. If there is none, Quorate runs instead, so a
    /// test of etcd's own files or responses must begin with `needs::require!(Etcd34)`.
    pub fn etcd_on(data: &Path, args: &[&str]) -> Self {
        Setup { data: data.to_owned(), ..Setup::of(crate::kit::tools::etcd(), args) }
    }

    /// Like [`Setup::new`], but with the files on a real disk.
    pub fn on_disk(args: &[&str]) -> Self {
        Setup::in_dir(tempfile::tempdir_in(needs::disk()).unwrap(), args)
    }

    /// Like [`Setup::new`], but with the files in `temp`.
    pub fn in_dir(temp: TempDir, args: &[&str]) -> Self {
        let args = args.iter().map(ToString::to_string).collect();
        Setup { args, ..Setup::at(Arc::new(temp), free_address(), free_address()) }
    }

    /// A member on ports that the caller has reserved.
    pub fn at(temp: Arc<TempDir>, client: SocketAddr, peer: SocketAddr) -> Self {
        Setup {
            program: binary().into(),
            name: "m".to_owned(),
            data: temp.path().join("data"),
            temp,
            client,
            peer,
            client_scheme: "http",
            peer_scheme: "http",
            listen: None,
            advertised_peer: None,
            initial_cluster: None,
            args: Vec::new(),
            env: BTreeMap::new(),
            has_full_segments: false,
            file_bytes_max: None,
            locked_bytes_max: None,
            open_files_max: None,
            user: None,
        }
    }

    pub fn with_full_segments(self) -> Self {
        Setup { has_full_segments: true, ..self }
    }

    /// Lets Quorate wait 105 s instead of 7 s for a proposal, and for its clients when it stops.
    /// That is no default, because it also raises the least TTL, and delays the start of etcd.
    pub fn patient(mut self) -> Self {
        self.args.push("--election-timeout=50000".to_owned());
        self
    }

    pub fn member_dir(&self) -> PathBuf {
        self.data.join("member")
    }

    pub fn wal_dir(&self) -> PathBuf {
        self.member_dir().join("wal")
    }

    pub fn engine_dir(&self) -> PathBuf {
        self.member_dir().join("engine-redb")
    }

    pub fn client_url(&self) -> String {
        format!("{}://{}", self.client_scheme, self.client)
    }

    /// The URL that the member listens on for peers.
    pub fn peer_url(&self) -> String {
        format!("{}://{}", self.peer_scheme, self.peer)
    }

    pub fn command(&self) -> Command {
        let (client, peer) = (self.client_url(), self.peer_url());
        let advertised = self.advertised_peer.as_ref().unwrap_or(&peer);
        let alone = format!("{}={advertised}", self.name);
        let initial = self.initial_cluster.as_ref().unwrap_or(&alone);
        let mut command = Command::new(&self.program);
        command
            .env_clear()
            .envs(&self.env)
            .current_dir(self.temp.path())
            .arg(format!("--name={}", self.name))
            .arg(format!("--data-dir={}", self.data.display()))
            .arg(format!("--listen-client-urls={}", self.listen.as_ref().unwrap_or(&client)))
            .arg(format!("--advertise-client-urls={client}"))
            .arg(format!("--listen-peer-urls={peer}"))
            .arg(format!("--initial-advertise-peer-urls={advertised}"))
            .args((!initial.is_empty()).then(|| format!("--initial-cluster={initial}")))
            .args(&self.args)
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped());
        if !(self.has_full_segments || self.file_bytes_max.is_some() || Tmpfs::is_in_use()) {
            command.env("TEST_WAL_SEGMENT_BYTES", SMALL_SEGMENT_BYTES.to_string());
        }
        if let Some(user) = self.user {
            command.uid(user).gid(user);
        }
        if let Some(bytes) = self.file_bytes_max {
            limit_file_bytes(&mut command, bytes);
        }
        if let Some(bytes) = self.locked_bytes_max {
            limit(&mut command, Resource::RLIMIT_MEMLOCK, bytes);
        }
        if let Some(files) = self.open_files_max {
            limit(&mut command, Resource::RLIMIT_NOFILE, files);
        }
        command
    }

    /// Starts the process and does not wait for anything.
    pub fn spawn(&self) -> Daemon {
        Daemon::in_setup(Process::capture_stderr(&mut self.command()), self)
    }

    /// Like [`Setup::spawn`], but the file `log` is emptied and receives both outputs.
    pub fn spawn_to(&self, log: &Path) -> Daemon {
        std::fs::write(log, "").unwrap();
        Daemon::in_setup(Process::spawn(self.command(), log), self)
    }

    /// A member that serves.
    pub fn start(&self) -> Daemon {
        let mut daemon = self.spawn();
        daemon.wait_ready();
        daemon
    }

    /// Starts the member, which must fail; returns the error of its last line.
    pub fn refused(&self) -> String {
        let mut daemon = self.spawn();
        let status = daemon.wait();
        let log = daemon.log_text();
        assert_eq!(status.code(), Some(1), "{status}: {log}");
        let lines = daemon.log();
        let fatal = lines.iter().rfind(|line| line["level"] == "fatal");
        let fatal = fatal.unwrap_or_else(|| panic!("no fatal line: {log}"));
        assert_eq!(fatal["msg"], quorate::daemon::NOT_STARTED, "{log}");
        fatal["error"].as_str().unwrap_or_else(|| panic!("no error: {log}")).to_string()
    }
}

fn limit(command: &mut Command, resource: Resource, max: u64) {
    // SAFETY: only a system call is made between fork and exec.
    unsafe { command.pre_exec(move || Ok(setrlimit(resource, max, max)?)) };
}

/// Lets the program write no file beyond this length.
pub fn limit_file_bytes(command: &mut Command, bytes: u64) {
    limit(command, Resource::RLIMIT_FSIZE, bytes);
    // SAFETY: only a system call is made between fork and exec, and an ignored signal runs no
    // handler.
    unsafe { command.pre_exec(|| Ok(signal(Signal::SIGXFSZ, SigHandler::SigIgn).map(drop)?)) };
}

/// A program inherits the signals that `nohup`, or a shell's `&`, lets the tests ignore. This
/// undoes that.
pub fn heed_signals(command: &mut Command) {
    let heed = || {
        for ignored in [Signal::SIGHUP, Signal::SIGINT, Signal::SIGQUIT] {
            // SAFETY: the default action runs no handler.
            unsafe { signal(ignored, SigHandler::SigDfl) }?;
        }
        Ok(())
    };
    // SAFETY: only system calls are made between fork and exec.
    unsafe { command.pre_exec(heed) };
}

/// Whether a member can be started as `user`: that needs root, and a binary outside root's home. If
/// not, a skip is recorded.
pub fn may_run_as(user: u32) -> bool {
    // Without root, this succeeds for the test's own user, who is no other user.
    let may = nix::unistd::geteuid().is_root()
        && Command::new(binary()).arg("--version").uid(user).gid(user).output().is_ok();
    if !may {
        needs::forbidden("the binary cannot be started as another user");
    }
    may
}
