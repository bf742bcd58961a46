//! Starts, health-checks, restarts and stops the Quorate processes of a benchmark.

use std::fs::{self, File};
use std::hash::{BuildHasher, RandomState};
use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use engine_built_in::BuiltIn;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use quorate_client::Endpoint;

use super::ServerError;

/// The timeout for a server to become healthy, and to exit.
const TIMEOUT: Duration = Duration::from_secs(60);

/// A member that the benchmark started. It is killed on drop.
pub struct MemberProcess {
    child: Child,
    pub engine: &'static BuiltIn,
    dir: PathBuf,
    port: u16,
    peer_port: u16,
}

/// Finds a free loopback port. It is below the ephemeral range, so that it is still free when a
/// server restarts.
fn free_port() -> io::Result<u16> {
    let mut result = Err(io::ErrorKind::AddrInUse.into());
    for _ in 0..100 {
        // Each `RandomState` has its own keys, so the hash is random enough.
        let port = 12_000 + (RandomState::new().hash_one(0) % 20_000) as u16;
        result = TcpListener::bind(("127.0.0.1", port)).map(|_| port);
        if result.is_ok() {
            break;
        }
    }
    result
}

impl MemberProcess {
    /// Starts a server and waits until it is healthy. If that fails, for example because another
    /// process took a port, retries on other ports.
    ///
    /// # Errors
    /// If no attempt yields a healthy server.
    pub fn start(
        program: &Path,
        engine: &'static BuiltIn,
        dir: PathBuf,
    ) -> Result<MemberProcess, ServerError> {
        let failed = |why: String| ServerError::Start { engine: engine.name().to_owned(), why };
        let mut last = String::new();
        for _ in 0..5 {
            let ports = free_port().and_then(|port| Ok((port, free_port()?)));
            let (port, peer_port) = ports.map_err(|error| failed(error.to_string()))?;
            let child = spawn(program, engine.name(), &dir, port, peer_port)
                .map_err(|error| failed(error.to_string()))?;
            let mut member = MemberProcess { child, engine, dir: dir.clone(), port, peer_port };
            match member.healthy() {
                Ok(()) => return Ok(member),
                Err(why) => last = why,
            }
            drop(member);
            if dir.join("data").exists() {
                fs::remove_dir_all(dir.join("data")).map_err(|error| failed(error.to_string()))?;
            }
        }
        Err(failed(last))
    }

    pub fn pid(&self) -> u32 {
        self.child.id()
    }

    /// The server's data directory.
    pub fn data(&self) -> PathBuf {
        self.dir.join("data")
    }

    pub fn endpoint(&self) -> Endpoint {
        format!("http://127.0.0.1:{}", self.port).parse().expect("an address and a port")
    }

    /// Polls `/health` until the server is healthy.
    fn healthy(&mut self) -> Result<(), String> {
        let deadline = Instant::now() + TIMEOUT;
        let address = SocketAddr::from(([127, 0, 0, 1], self.port));
        loop {
            if says_healthy(address).unwrap_or(false) {
                return Ok(());
            }
            if let Ok(Some(status)) = self.child.try_wait() {
                let log = fs::read_to_string(self.dir.join("log")).unwrap_or_default();
                let last = log.lines().last().unwrap_or_default();
                return Err(format!("it ended, {status}: {last}"));
            }
            if Instant::now() >= deadline {
                return Err(format!("it is not healthy after {} s", TIMEOUT.as_secs()));
            }
            std::thread::sleep(Duration::from_millis(2));
        }
    }

    /// Stops the server gracefully and restarts it on the same data. Returns the time from the
    /// start until it is healthy.
    ///
    /// # Errors
    /// If the server does not exit, or does not become healthy.
    pub fn restart(&mut self, program: &Path) -> Result<Duration, String> {
        kill(Pid::from_raw(self.child.id().cast_signed()), Signal::SIGTERM)
            .map_err(|error| format!("cannot end the server: {error}"))?;
        let deadline = Instant::now() + TIMEOUT;
        while self.child.try_wait().map_err(|error| error.to_string())?.is_none() {
            if Instant::now() >= deadline {
                return Err(format!("the server has not ended after {} s", TIMEOUT.as_secs()));
            }
            std::thread::sleep(Duration::from_millis(2));
        }
        let start = Instant::now();
        self.child = spawn(program, self.engine.name(), &self.dir, self.port, self.peer_port)
            .map_err(|error| format!("cannot start the server again: {error}"))?;
        self.healthy()?;
        Ok(start.elapsed())
    }
}

impl Drop for MemberProcess {
    fn drop(&mut self) {
        // Both calls fail if the server has already exited.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

fn spawn(program: &Path, engine: &str, dir: &Path, port: u16, peer_port: u16) -> io::Result<Child> {
    fs::create_dir_all(dir)?;
    let log = File::create(dir.join("log"))?;
    let (client, peer) =
        (format!("http://127.0.0.1:{port}"), format!("http://127.0.0.1:{peer_port}"));
    let mut command = Command::new(program);
    command.arg("serve");
    for (flag, value) in [
        ("name", "bench"),
        ("data-dir", &dir.join("data").display().to_string()),
        ("listen-client-urls", &client),
        ("advertise-client-urls", &client),
        ("listen-peer-urls", &peer),
        ("initial-advertise-peer-urls", &peer),
        ("initial-cluster", &format!("bench={peer}")),
        ("engine", engine),
        ("log-level", "warn"),
    ] {
        command.arg(format!("--{flag}={value}"));
    }
    // No environment variable may change the measurement.
    command.env_clear();
    command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log);
    // A separate process group sends Ctrl-C only to this process, which then stops its servers.
    command.process_group(0);
    // SAFETY: The closure makes one system call and touches none of our memory. A server must not
    // outlive this process.
    unsafe {
        command.pre_exec(|| Ok(nix::sys::prctl::set_pdeathsig(Signal::SIGKILL)?));
    }
    command.spawn()
}

fn says_healthy(address: SocketAddr) -> io::Result<bool> {
    let mut stream = TcpStream::connect_timeout(&address, Duration::from_secs(1))?;
    stream.set_read_timeout(Some(Duration::from_secs(2)))?;
    stream.write_all(b"GET /health HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n")?;
    let mut reply = String::new();
    stream.take(64 << 10).read_to_string(&mut reply)?;
    Ok(reply.starts_with("HTTP/1.1 200"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_server_that_ends_at_once_is_told_with_its_last_line() {
        let dir = tempfile::tempdir().unwrap();
        let program = Path::new("/bin/false");
        let engine = engine_built_in::DEFAULT;
        let Err(error) = MemberProcess::start(program, engine, dir.path().join("a")) else {
            panic!("started")
        };
        let text = error.to_string();
        assert!(text.starts_with("cannot start a server with engine redb: it ended"), "{text}");
        assert!(!error.is_usage());
    }
}
