//! The installed etcd, as the only member of its cluster. Without one, Quorate takes its place, so a test of etcd's
//! own files or answers begins with `needs::require!(Etcd34)`.

use std::net::{SocketAddr, TcpStream};
use std::path::Path;
use std::process::{Child, Command, Output, Stdio};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use crate::kit::ports::free_address;
use crate::kit::process::wait_for;

/// The command that runs etcd on `data`. The caller may add flags, and decides about the log on stderr.
pub fn command(data: &Path, client: SocketAddr, peer: SocketAddr) -> Command {
    let mut command = Command::new(crate::kit::tools::etcd());
    command
        .env_clear()
        .env("PATH", std::env::var_os("PATH").unwrap_or_default())
        .arg("--name=m")
        .arg(format!("--data-dir={}", data.display()))
        .arg(format!("--listen-client-urls=http://{client}"))
        .arg(format!("--advertise-client-urls=http://{client}"))
        .arg(format!("--listen-peer-urls=http://{peer}"))
        .arg(format!("--initial-advertise-peer-urls=http://{peer}"))
        .arg(format!("--initial-cluster=m=http://{peer}"))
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
    child: Child,
    pub client: SocketAddr,
}

impl Etcd {
    /// Starts etcd with further `flags`, and returns when it is healthy.
    pub fn start(data: &Path, flags: &[&str]) -> Etcd {
        let client = free_address();
        let mut command = command(data, client, free_address());
        let command = command.args(flags).stderr(Stdio::null());
        let etcd = Etcd { child: command.spawn().expect("these tests need etcd in PATH"), client };
        // An etcdctl that finds nobody tries again only after a second.
        wait_for("etcd's port", || {
            TcpStream::connect(client).map(drop).map_err(|error| error.to_string())
        });
        wait_for("etcd", || match etcd.ctl(&["endpoint", "health"]) {
            (true, _) => Ok(()),
            (false, said) => Err(said),
        });
        etcd
    }

    pub fn pid(&self) -> u32 {
        self.child.id()
    }

    /// Calls etcdctl. Answers whether it succeeded, and its output.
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
        kill(Pid::from_raw(self.child.id() as i32), Signal::SIGTERM).unwrap();
        wait_for("the end of etcd", || match self.child.try_wait().unwrap() {
            Some(_) => Ok(()),
            None => Err("it runs".to_owned()),
        });
    }
}

impl Drop for Etcd {
    fn drop(&mut self) {
        // The process may have ended already.
        self.child.kill().ok();
        self.child.wait().ok();
    }
}
