//! Starts and stops the process of a member, Quorate's or etcd's.

use std::fs::{self, File};
use std::io;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use quorate_client::Endpoint;

use super::entrant::{Entrant, Server};

/// The pause between two looks at a member that starts or stops.
pub const LOOK: Duration = Duration::from_millis(2);

/// Where members run. Only this user can enter the folders, so no other can read the store.
pub struct Site<'a> {
    /// This program.
    pub program: PathBuf,
    pub files: &'a Path,
    pub sockets: &'a Path,
}

/// A running member. It is killed on drop.
pub struct Member {
    child: Child,
    log: PathBuf,
}

impl Site<'_> {
    pub fn endpoint(&self, number: usize) -> Result<Endpoint, String> {
        let url = format!("unix://{}/client{number}:0", self.sockets.display());
        url.parse::<Endpoint>().map_err(|error| error.to_string())
    }

    pub fn start(&self, number: usize, entrant: &Entrant) -> io::Result<Member> {
        let mut command = match &entrant.server {
            Server::Etcd(program) => Command::new(program),
            _ => Command::new(&self.program),
        };
        let (client, peer) = (format!("unix://client{number}:0"), format!("unix://peer{number}:0"));
        for (flag, value) in [
            ("name", "bench"),
            ("listen-client-urls", &client),
            ("advertise-client-urls", &client),
            ("listen-peer-urls", &peer),
            ("initial-advertise-peer-urls", &peer),
            ("initial-cluster", &format!("bench={peer}")),
            ("log-level", "error"),
            // A snapshot may come from a cluster with larger limits than the defaults.
            ("quota-backend-bytes", &(1_u64 << 40).to_string()),
            ("max-request-bytes", &(16 << 20).to_string()),
        ] {
            command.arg(format!("--{flag}={value}"));
        }
        command.arg("--data-dir").arg(self.files.join(number.to_string())).args(entrant.flags());
        // No variable may change the measurement.
        command.env_clear().envs(std::env::var_os("PATH").map(|path| ("PATH", path)));
        let log = self.files.join(format!("{number}.log"));
        let file = File::create(&log)?;
        command
            .current_dir(self.sockets)
            .stdin(Stdio::null())
            .stdout(file.try_clone()?)
            .stderr(file);
        // Ctrl-C reaches only this process, which then ends the member.
        command.process_group(0);
        // SAFETY: The closure makes one system call and touches none of our memory.
        unsafe {
            command.pre_exec(|| Ok(nix::sys::prctl::set_pdeathsig(Signal::SIGKILL)?));
        }
        Ok(Member { child: command.spawn()?, log })
    }
}

impl Member {
    pub fn pid(&self) -> u32 {
        self.child.id()
    }

    /// If the process has ended, says how, with the last line of its log.
    pub fn end(&mut self) -> Option<String> {
        let status = self.child.try_wait().ok()??;
        let log = fs::read_to_string(&self.log).unwrap_or_default();
        let last = log
            .lines()
            .rfind(|line| !line.trim().is_empty())
            .map(|line| format!(": {line}"))
            .unwrap_or_default();
        Some(format!("its process has ended, {status}{last}"))
    }

    /// Stops the member as an operator does.
    pub async fn stop(&mut self) -> io::Result<()> {
        kill(Pid::from_raw(self.pid().cast_signed()), Signal::SIGTERM)?;
        while self.child.try_wait()?.is_none() {
            tokio::time::sleep(LOOK).await;
        }
        Ok(())
    }
}

impl Drop for Member {
    fn drop(&mut self) {
        // Both calls fail if the process has already ended.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
