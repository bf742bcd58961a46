//! Runs Patroni in the parity suite, as the primary of a PostgreSQL cluster without replicas. The
//! recorded calls are the health checks that a load balancer uses to find the primary.

use std::fs;
use std::os::unix::fs::{MetadataExt, chown};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use nix::sys::signal::Signal;
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::task::JoinSet;

use super::cells::Cell;
use super::journal::Journal;
use super::program::Program;
use crate::kit::Process;
use crate::kit::login::password;
use crate::kit::ports::free_port;
use crate::kit::rig::wait_for;

/// Patroni's default time between two renewals of its lock.
pub const LOOP_WAIT: Duration = Duration::from_secs(10);
/// PostgreSQL refuses to run as root.
const NOBODY: u32 = 65534;
/// What Patroni logs after each renewal.
const RENEWED: &str = "the leader with the lock";
/// What Patroni logs when a member refuses its list of members.
const NO_LIST: &str = "Failed to get list of machines";

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Mode {
    Etcd3,
    /// `etcd3` with `failsafe_mode`.
    Failsafe,
    V2,
}

impl Mode {
    pub fn name(self) -> &'static str {
        match self {
            Mode::Etcd3 => "etcd3",
            Mode::Failsafe => "failsafe",
            Mode::V2 => "v2",
        }
    }
}

/// The folder of the programs of Debian's PostgreSQL.
pub fn postgresql() -> Option<PathBuf> {
    let releases = fs::read_dir("/usr/lib/postgresql").ok()?.flatten();
    releases.map(|entry| entry.path().join("bin")).filter(|bin| bin.join("initdb").is_file()).max()
}

/// A directory for the user that runs Patroni, who may have no access to the repository.
struct Home {
    dir: TempDir,
    is_of_nobody: bool,
    release: &'static str,
}

impl Home {
    fn new(installed: &Path, release: &'static str) -> Home {
        let dir = tempfile::tempdir().unwrap();
        let mut copy = Command::new("cp");
        copy.args(["-R", "--preserve=timestamps", "libraries", release]).arg(dir.path());
        assert!(copy.current_dir(installed).status().unwrap().success());
        let is_of_nobody = dir.path().metadata().unwrap().uid() == 0;
        if is_of_nobody {
            let mut give = Command::new("chown");
            give.args(["-R", &format!("{NOBODY}:{NOBODY}")]).arg(dir.path());
            assert!(give.status().unwrap().success());
        }
        Home { dir, is_of_nobody, release }
    }

    fn write(&self, name: &str, text: &str) {
        let path = self.dir.path().join(name);
        fs::write(&path, text).unwrap();
        let owner = self.is_of_nobody.then_some(NOBODY);
        chown(&path, owner, owner).unwrap();
    }

    fn command(&self, program: &Path) -> Command {
        let mut command = Command::new(program);
        command.env_clear().env("PATH", "/usr/bin:/bin").env("HOME", self.dir.path());
        command.current_dir(self.dir.path());
        if self.is_of_nobody {
            command.uid(NOBODY).gid(NOBODY);
        }
        command
    }

    /// Runs a Python that finds this release of Patroni, with an empty `log`.
    fn python(&self, args: &[&str], log: &Path) -> Process {
        let (dir, release) = (self.dir.path().display(), self.release);
        let mut command = self.command(Path::new("/usr/bin/python3"));
        command.env("PYTHONPATH", format!("{dir}/{release}:{dir}/libraries")).arg("-S").args(args);
        fs::write(log, "").unwrap();
        Process::spawn(command, log)
    }

    fn start_patroni(&self, log: &Path) -> Process {
        self.python(&["-m", "patroni", "patroni.yml"], log)
    }
}

impl Drop for Home {
    /// PostgreSQL outlives a Patroni that is killed.
    fn drop(&mut self) {
        let Some(bin) = postgresql() else { return };
        for entry in fs::read_dir(self.dir.path()).into_iter().flatten().flatten() {
            if entry.path().join("postmaster.pid").exists() {
                let mut stop = self.command(&bin.join("pg_ctl"));
                stop.args(["stop", "--mode=immediate", "--pgdata"]).arg(entry.path()).output().ok();
            }
        }
    }
}

/// The fields are dropped in this order, so Patroni cannot start PostgreSQL again.
pub struct Patroni {
    _checks: JoinSet<()>,
    process: Process,
    home: Home,
    settings: Value,
    port: u16,
    /// The endpoint that the fault will strike.
    endpoint: String,
    postgresql_started: Value,
}

fn configuration(
    scope: &str,
    mode: Mode,
    endpoints: &[String],
    user: Option<&str>,
    port: u16,
    home: &Path,
) -> Value {
    let store = if mode == Mode::V2 { "etcd" } else { "etcd3" };
    let hosts: Vec<&str> = endpoints.iter().map(|url| url.trim_start_matches("http://")).collect();
    let mut access = json!({"hosts": hosts});
    if let Some(user) = user {
        access["username"] = user.into();
        access["password"] = password(user).into();
    }
    let api = format!("127.0.0.1:{port}");
    let database = format!("127.0.0.1:{}", free_port());
    json!({
        "scope": scope,
        "name": "primary",
        store: access,
        "restapi": {"listen": api, "connect_address": api},
        // A synced initdb would delay the members of other tests on the same disk.
        "bootstrap": {"dcs": {"failsafe_mode": mode == Mode::Failsafe}, "initdb": ["no-sync"]},
        "postgresql": {
            "listen": database,
            "connect_address": database,
            "bin_dir": postgresql(),
            "data_dir": home.join(scope),
            "parameters": {"unix_socket_directories": ""},
            "authentication": {
                "superuser": {"username": "postgres"},
                "replication": {"username": "replicator"},
            },
        },
        // Patroni must not arm a watchdog of the machine.
        "watchdog": {"mode": "off"},
    })
}

/// The body of an answer of Patroni's API, if its status is 200.
async fn ask(port: u16, request: &str, body: &str) -> Result<Value, String> {
    let exchange = async {
        let mut stream = TcpStream::connect(("127.0.0.1", port)).await?;
        let length = body.len();
        let request = format!("{request} HTTP/1.0\r\nContent-Length: {length}\r\n\r\n{body}");
        stream.write_all(request.as_bytes()).await?;
        let mut answer = String::new();
        stream.read_to_string(&mut answer).await?;
        Ok::<_, std::io::Error>(answer)
    };
    let answer = exchange.await.map_err(|error| error.to_string())?;
    let (head, body) = answer.split_once("\r\n\r\n").ok_or("no answer")?;
    match head.split(' ').nth(1).unwrap_or_default() {
        "200" => serde_json::from_str(body).map_err(|error| error.to_string()),
        status => Err(format!("status {status}")),
    }
}

async fn check_health(port: u16, journal: Journal) {
    let mut calls = JoinSet::new();
    for number in 0..u64::MAX {
        let journal = journal.clone();
        let check = async move { ask(port, "GET /primary", "").await.map(drop) };
        calls.spawn_local(async move { journal.call(number, check).await });
        tokio::time::sleep(Duration::from_millis(500)).await;
    }
}

/// The endpoint that Patroni uses, according to its log.
fn selected(process: &Process) -> Result<String, String> {
    let log = process.log();
    let last = log.rsplit_once("Selected new etcd server ");
    let line = last.and_then(|(_, rest)| rest.split_once('\n'));
    line.map(|(url, _)| url.to_owned()).ok_or_else(|| log.clone())
}

impl Patroni {
    /// Starts Patroni on the first of `endpoints`, and waits until it is the primary.
    pub async fn start(
        cell: &Cell,
        endpoints: &[String],
        user: Option<&str>,
        journal: Journal,
    ) -> Patroni {
        let Program::Patroni(release, mode) = cell.program else { unreachable!("it is Patroni") };
        let home = Home::new(&cell.program.folder(), release);
        let dir = home.dir.path();
        let log = journal.path().with_extension("log");
        let port = free_port();
        // Patroni picks one of the members at random, so it is started until it picks that one.
        let mut attempts = 0..50;
        let (process, settings) = loop {
            let attempt = attempts.next().expect("Patroni never picks the first endpoint");
            let scope = format!("{}-{attempt}", cell.name());
            let settings = configuration(&scope, mode, endpoints, user, port, dir);
            home.write("patroni.yml", &settings.to_string());
            let process = home.start_patroni(&log);
            let picked =
                wait_for("Patroni to pick a member", || async { selected(&process) }).await;
            if picked == endpoints[0] {
                break (process, settings);
            }
        };
        let status = wait_for("Patroni to be the primary", || async {
            tokio::time::sleep(Duration::from_millis(200)).await;
            ask(port, "GET /primary", "")
                .await
                .map_err(|error| format!("{error}: {}", process.log()))
        })
        .await;
        journal.say("holds role");
        let mut checks = JoinSet::new();
        checks.spawn_local(check_health(port, journal));
        Patroni {
            _checks: checks,
            process,
            home,
            settings,
            port,
            endpoint: endpoints[0].clone(),
            postgresql_started: status["postmaster_start_time"].clone(),
        }
    }

    /// Stops Patroni as its service manager would, and starts it with the same file and database.
    pub async fn restart(&mut self, log: &Path) {
        self.process.signal(Signal::SIGTERM);
        self.process.wait().await;
        self.process = self.home.start_patroni(log);
    }

    /// Runs `patronictl list` with `endpoint` as its only host, and returns whether that member has
    /// given it the list of members. If not, the tool would try for ever.
    pub async fn tool_finds_members(&self, endpoint: &str, log: &Path) -> bool {
        let mut settings = self.settings.clone();
        settings["etcd3"]["hosts"] = json!([endpoint.trim_start_matches("http://")]);
        self.home.write("patronictl.yml", &settings.to_string());
        let args = ["-c", "from patroni.ctl import ctl; ctl()", "-c", "patronictl.yml", "list"];
        let mut tool = self.home.python(&args, log);
        wait_for("patronictl to end or to be refused", || {
            let (has_listed, log) = (tool.ended().is_some_and(|it| it.success()), tool.log());
            let is_refused = log.contains(NO_LIST);
            std::future::ready(if has_listed || is_refused { Ok(!is_refused) } else { Err(log) })
        })
        .await
    }

    /// Makes Patroni renew its lock now, and every [`LOOP_WAIT`] from now on. The request changes
    /// no setting.
    pub async fn restart_loop(&self) {
        let unchanged = json!({"loop_wait": LOOP_WAIT.as_secs()}).to_string();
        wait_for("Patroni to wake up", || ask(self.port, "PATCH /config", &unchanged)).await;
    }

    pub fn assert_on_struck_member(&self) {
        assert_eq!(selected(&self.process).as_ref(), Ok(&self.endpoint), "Patroni has moved");
    }

    /// The first line of its log that tells of a demotion.
    pub fn demotion(&self) -> Option<String> {
        let log = self.process.log();
        log.lines().find(|line| line.to_lowercase().contains("demot")).map(str::to_owned)
    }

    /// Waits for the next renewal, and checks that PostgreSQL has been the primary all the time.
    pub async fn keeps_role(&self) -> Result<(), String> {
        let renewals = self.process.log().matches(RENEWED).count();
        let demotion = wait_for("Patroni to renew its lock", || async {
            let log = self.process.log();
            let demotion = self.demotion();
            let is_decided = demotion.is_some() || log.matches(RENEWED).count() > renewals;
            if is_decided { Ok(demotion) } else { Err(log) }
        })
        .await;
        if let Some(line) = demotion {
            return Err(line);
        }
        let status = ask(self.port, "GET /primary", "").await?;
        let is_same = status["postmaster_start_time"] == self.postgresql_started;
        is_same.then_some(()).ok_or("PostgreSQL was restarted".to_owned())
    }
}
