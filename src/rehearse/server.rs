//! Turns the copy into a cluster of one new member, and runs Quorate or etcd on it.

use std::fs::{self, File};
use std::os::fd::AsRawFd;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use engine_api::{Batch, Durability, Options, Table};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use quorate_backup::read::Replayer;
use quorate_client::{Client, Dialer, methods};
use quorate_config::Url;
use quorate_core::auth;
use quorate_core::cluster::membership::Membership;
use quorate_core::snap::V2Membership;
use quorate_core::types::ClusterId;
use quorate_proto::etcdserverpb as pb;
use quorate_storage::FileError;
use quorate_storage::initial_log::{founders, own};
use quorate_storage::offline::restore::{Plan, Staging};

use crate::context::{Context, POLL, check_signal};
use crate::expected::Expected;
use crate::report::{Cost, Stop, failed, not_made};

const NAME: &str = "rehearsal";
const DATA_DIR: &str = "data";
/// The names of the Unix sockets in the scratch directory. etcd 3.4 accepts only names of the form
/// `host:port`.
const CLIENT_SOCKET: &str = "localhost:1";
const PEER_SOCKET: &str = "localhost:2";
/// The timeout for a start, a call or a stop.
const TIMEOUT: Duration = Duration::from_secs(600);
const VERSION_TIMEOUT: Duration = Duration::from_secs(60);

/// Returns the restore plan for the new member. The random name of `scratch` serves as the cluster
/// token, which makes its IDs unique.
pub fn plan(scratch: &Path) -> Result<Plan, Stop> {
    let initial = [(NAME.to_owned(), vec![Url::parse(&format!("unix://{PEER_SOCKET}"))?])];
    let members = founders(&initial.into(), &scratch.to_string_lossy())?;
    let engine = engine_built_in::etcds().expect("bbolt is built in");
    Ok(Plan {
        from: scratch.join("snapshot"),
        skip_hash_check: false,
        accepts_wal_loss: false,
        member: own(&members, NAME),
        members,
        data_dir: scratch.join(DATA_DIR),
        wal_dir: None,
        bump_revision: 0,
        engine,
        options: Options::defaults(engine.about),
    })
}

/// Replaces the copy's members with the new member, and keeps the cluster version.
pub fn prepare(
    mut copy: Replayer,
    staging: Staging<'_>,
    plan: &Plan,
    context: &Context,
) -> Result<(), Stop> {
    copy.commit()?;
    let Replayer { engine, machine, .. } = copy;
    // Auth is disabled, because the rehearsal may have no password. The private directory protects
    // the socket.
    let mut batch = Batch::default();
    batch.put(Table::Auth, auth::ENABLED, vec![0]);
    engine.engine.commit(&batch, Durability::Buffered)?;
    let rewritten = staging.rewrite(&engine, 0, &context.job())?;
    drop(engine);
    let mut members = Membership::new(ClusterId(0), plan.member, 0);
    members.restore(plan.members.values().cloned(), []);
    members.cluster_version = machine.members.cluster_version;
    staging.finish(rewritten, Some(V2Membership::from(&members).to_v2_store()), &context.job())?;
    Ok(())
}

/// Resolves a program to an absolute path as a shell does, because the server runs without this
/// `PATH` and in another working directory.
pub fn locate(program: &Path) -> Result<PathBuf, Stop> {
    let path = std::env::var_os("PATH").filter(|_| program.components().count() == 1);
    let dirs = path.iter().flat_map(std::env::split_paths).chain([".".into()]);
    let found = dirs.map(|dir| dir.join(program)).find(|file| file.is_file());
    let missing = || failed(format!("--etcd: there is no program {}", program.display()));
    Ok(std::path::absolute(found.ok_or_else(missing)?)?)
}

/// Refuses a program that is not etcd of the minor version `wanted`, because it would test a
/// rollback to the wrong release.
pub fn check_release(
    program: &Path,
    wanted: &str,
    scratch: &Path,
    context: &Context,
) -> Result<(), Stop> {
    let (path, mut command) = (scratch.join("version"), Command::new(program));
    command.arg("--version").env_clear().current_dir(scratch).stdout(File::create(&path)?);
    let child = command.stdin(Stdio::null()).stderr(Stdio::null()).spawn();
    let mut child = child.map_err(FileError::at("start", program))?;
    let ended = context.wait(VERSION_TIMEOUT, wait_for(&mut child));
    child.kill().ok();
    child.wait()?;
    ended??;
    let text = String::from_utf8_lossy(&fs::read(&path)?).into_owned();
    let version = text.lines().find_map(|line| line.strip_prefix("etcd Version: "));
    let found = match version {
        _ if text.contains("quorate Version") => "Quorate".to_owned(),
        Some(version) if version.starts_with(&format!("{wanted}.")) => return Ok(()),
        Some(version) => format!("etcd {version}"),
        None => "no etcd".to_owned(),
    };
    Err(not_made(format!("--etcd is {found}, but the way back leads to etcd {wanted}")))
}

async fn wait_for(child: &mut Child) -> Result<(), Stop> {
    while child.try_wait()?.is_none() {
        tokio::time::sleep(POLL).await;
    }
    Ok(())
}

/// A server process running on the copy. It is killed on drop.
pub struct Server<'a> {
    child: Child,
    client: Client,
    log: PathBuf,
    start_time: Duration,
    context: &'a Context,
    /// The open scratch directory. The client reaches the socket through this descriptor, because a
    /// socket path is limited to 107 bytes.
    _scratch: File,
}

impl<'a> Server<'a> {
    /// Starts the server, and waits until it serves a linearizable read.
    pub fn start(
        program: &Path,
        flags: &[&str],
        scratch: &Path,
        context: &'a Context,
    ) -> Result<Self, Stop> {
        let (dir, log) = (File::open(scratch)?, scratch.join("server.log"));
        let endpoint = format!("unix:///proc/self/fd/{}/{CLIENT_SOCKET}", dir.as_raw_fd());
        let options = quorate_client::Options { call_timeout: None, ..Default::default() };
        let client = Client::new(Dialer::new(options)?, vec![endpoint.parse()?]);
        let output = File::create(&log)?;
        let mut command = Command::new(program);
        command.env_clear().current_dir(scratch).process_group(0);
        command.stdin(Stdio::null()).stdout(output.try_clone()?).stderr(output);
        command.args(flags).args(["--name", NAME, "--data-dir", DATA_DIR]).args([
            format!("--listen-client-urls=unix://{CLIENT_SOCKET}"),
            format!("--advertise-client-urls=unix://{CLIENT_SOCKET}"),
            format!("--listen-peer-urls=unix://{PEER_SOCKET}"),
            format!("--initial-advertise-peer-urls=unix://{PEER_SOCKET}"),
            format!("--initial-cluster={NAME}=unix://{PEER_SOCKET}"),
        ]);
        command.args(["--enable-grpc-gateway=false", "--quota-backend-bytes=-1", "--logger=zap"]);
        // SAFETY: the closure makes one system call, and does not allocate.
        unsafe { command.pre_exec(|| Ok(nix::sys::prctl::set_pdeathsig(Signal::SIGKILL)?)) };
        let started = Instant::now();
        let child = command.spawn().map_err(FileError::at("start", program))?;
        let mut server =
            Server { child, client, log, start_time: Duration::ZERO, context, _scratch: dir };
        while let Err(stop) = server.range(&[0], &[], 0) {
            check_signal()?;
            if let Some(status) = server.child.try_wait()? {
                return Err(failed(format!("it has ended ({status}): {}", server.last_error())));
            }
            if started.elapsed() > TIMEOUT || stop.reason.contains("corrupt cluster") {
                return Err(stop.within("it does not serve"));
            }
            std::thread::sleep(POLL);
        }
        server.start_time = started.elapsed();
        Ok(server)
    }

    /// Returns the log line that explains an exit. The report has to quote it, because the log is
    /// removed with the scratch directory.
    fn last_error(&self) -> String {
        let log = String::from_utf8_lossy(&fs::read(&self.log).unwrap_or_default()).into_owned();
        let is_fatal = |line: &&str| line.contains("fatal") || line.contains("panic");
        let line = log.lines().find(is_fatal).or(log.lines().next_back()).unwrap_or_default();
        line.split(",\"stacktrace\"").next().unwrap_or_default().chars().take(600).collect()
    }

    fn range(&self, key: &[u8], end: &[u8], revision: i64) -> Result<pb::RangeResponse, Stop> {
        let (key, range_end) = (key.to_vec().into(), end.to_vec().into());
        let request = pb::RangeRequest { key, range_end, revision, ..Default::default() };
        Ok(self.context.wait(TIMEOUT, self.client.call(methods::RANGE, &request))??)
    }

    /// Compares the server's keys with `expected`. Reads at a fixed revision, because leases expire
    /// on a running server.
    pub fn compare(&self, expected: &Expected) -> Result<(), Stop> {
        expected.compare(|key, end| Ok(self.range(key, end, expected.revision)?.kvs))
    }

    pub fn status(&self) -> Result<pb::StatusResponse, Stop> {
        Ok(self
            .context
            .wait(TIMEOUT, self.client.call(methods::STATUS, &pb::StatusRequest {}))??)
    }

    pub fn cost(&self, server: &'static str) -> Result<Cost, Stop> {
        let status = fs::read_to_string(format!("/proc/{}/status", self.child.id()))?;
        let peak = status.split_whitespace().skip_while(|word| *word != "VmHWM:").nth(1);
        Ok(Cost {
            server,
            memory_bytes: peak.and_then(|kib| kib.parse::<u64>().ok()).map(|kib| kib << 10),
            database_bytes: self.status()?.db_size.max(0) as u64,
            start_seconds: Some(self.start_time.as_secs_f64()),
        })
    }

    /// Stops the server gracefully with SIGTERM.
    pub fn stop(mut self) -> Result<(), Stop> {
        kill(Pid::from_raw(self.child.id().cast_signed()), Signal::SIGTERM)?;
        self.context.wait(TIMEOUT, wait_for(&mut self.child))?
    }
}

impl Drop for Server<'_> {
    fn drop(&mut self) {
        self.child.kill().ok();
        self.child.wait().ok();
    }
}
