//! Calls the installed etcdctl, or else Quorate's, for a single member.

use std::net::SocketAddr;
use std::process::{Command, Output};

use crate::kit::deadlines::ctl_timeouts;
use crate::kit::process::Daemon;

/// Calls etcdctl for the server at `client`.
pub fn etcdctl(client: SocketAddr, args: &[&str]) -> Output {
    Command::new(crate::kit::tools::etcdctl())
        .env_clear()
        .env("ETCDCTL_API", "3")
        .arg(format!("--endpoints={client}"))
        .args(ctl_timeouts())
        .args(args)
        .output()
        .expect("these tests need etcdctl in PATH")
}

impl Daemon {
    /// The output of an etcdctl that has to succeed.
    pub fn must(&self, args: &[&str]) -> String {
        let output = etcdctl(self.client, args);
        let said = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
        assert!(output.status.success(), "{args:?}: {said}");
        said
    }
}
