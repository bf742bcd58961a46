//! Runs the installed etcd as a single-member cluster. If etcd is not installed, Quorate runs
//! instead, so a test of etcd's own files or responses must begin with `needs::require!(Etcd34)`.

use std::net::{SocketAddr, TcpStream};
use std::path::Path;
use std::process::{Command, Output, Stdio};

use crate::kit::ports::free_address;
use crate::kit::process::wait_for;
use crate::kit::{Process, sole_member_flags};

/// The command that runs etcd on `data`. The caller may add flags, and decides about the log on
/// stderr.
pub fn command(data: &Path, client: SocketAddr, peer: SocketAddr) -> Command {
    let mut command = Command::new(crate::kit::tools::etcd());
    command
        .env_clear()
        .env("PATH", std::env::var_os("PATH").unwrap_or_default())
        .args(sole_member_flags("m", data, &format!("http://{client}"), &format!("http://{peer}")))
        .stdout(Stdio::null());
    command
}

/// Calls the installed etcdctl for the server at `client`.
pub fn etcdctl(client: SocketAddr, args: &[&str]) -> Output {
    Command::new(crate::kit::tools::etcdctl())
        .env("ETCDCTL_API", "3")
        .arg(format!("--endpoints={client}"))
        .args(args)
        .output()
        .expect("these tests need etcdctl in PATH")
}

/// A running etcd; killed when it is dropped.
pub struct Etcd {
    child: Process,
    command: Command,
    pub client: SocketAddr,
    pub peer: SocketAddr,
}

impl Etcd {
    /// Starts etcd with further `flags`, and returns when it is healthy.
    pub fn start(data: &Path, flags: &[&str]) -> Etcd {
        let (client, peer) = (free_address(), free_address());
        let mut command = command(data, client, peer);
        let child = Process::capture(command.args(flags));
        let mut etcd = Etcd { child, command, client, peer };
        etcd.wait_healthy();
        etcd
    }

    pub fn kill(&mut self) {
        self.child.kill();
    }

    /// Starts a killed etcd again, on the same ports and data.
    pub fn restart(&mut self) {
        self.child = Process::capture(&mut self.command);
        self.wait_healthy();
    }

    fn wait_healthy(&mut self) {
        // An etcdctl that finds nobody tries again only after a second.
        wait_for("etcd's port", || {
            assert_eq!(self.child.ended(), None, "{}", self.child.log());
            TcpStream::connect(self.client).map(drop).map_err(|error| error.to_string())
        });
        wait_for("etcd", || match self.ctl(&["endpoint", "health"]) {
            (true, _) => Ok(()),
            (false, said) => Err(said),
        });
    }

    pub fn pid(&self) -> u32 {
        self.child.id()
    }

    /// Calls etcdctl. Returns whether it succeeded, and its output.
    pub fn ctl(&self, args: &[&str]) -> (bool, String) {
        let output = etcdctl(self.client, args);
        let said = [output.stdout, output.stderr].concat();
        (output.status.success(), String::from_utf8_lossy(&said).into_owned())
    }

    /// The output of an etcdctl that has to succeed.
    pub fn must(&self, args: &[&str]) -> String {
        let (done, said) = self.ctl(args);
        assert!(done, "{args:?}: {said}");
        said
    }

    /// Stops etcd in order.
    pub fn stop(mut self) {
        self.child.terminate();
    }
}
