//! A running member: its log, its readiness and its end.

use std::io::Read;
use std::net::SocketAddr;
use std::os::unix::process::ExitStatusExt;
use std::process::{Command, ExitStatus};
use std::sync::Arc;

use nix::sys::signal::Signal;
use serde_json::Value;
use tempfile::TempDir;

use super::{Client, Http, Setup, http, wait_for};
use crate::kit::Process;

/// A running process; killed when dropped.
pub struct Daemon {
    pub child: Process,
    pub client: SocketAddr,
    /// Keeps the member's files until its process has ended.
    _temp: Option<Arc<TempDir>>,
}

impl Daemon {
    /// Starts a command line that is itself under test, such as one of the manual.
    pub fn of(mut command: Command, client: SocketAddr) -> Self {
        Daemon { child: Process::capture_stderr(&mut command), client, _temp: None }
    }

    pub(super) fn in_setup(child: Process, setup: &Setup) -> Self {
        Daemon { child, client: setup.client, _temp: Some(setup.temp.clone()) }
    }

    pub fn pid(&self) -> u32 {
        self.child.id()
    }

    pub fn log_text(&self) -> String {
        self.child.log()
    }

    /// Lines so far, each a JSON object.
    pub fn log(&self) -> Vec<Value> {
        let lines = self.child.lines();
        let parse = |line: &String| {
            serde_json::from_str(line).unwrap_or_else(|error| panic!("{error}: {line}"))
        };
        lines.iter().map(parse).collect()
    }

    /// The first line with this message, if it has been written.
    pub fn logged(&self, message: &str) -> Option<Value> {
        self.log().into_iter().find(|line| line["msg"] == message)
    }

    pub fn wait_logged(&mut self, message: &str) -> Value {
        wait_for(message, || {
            // The last lines of a process that has ended may still be in the pipe.
            let ended = self.child.ended().map(|_| self.child.join());
            match (self.logged(message), ended) {
                (Some(line), _) => Ok(line),
                (None, Some(status)) => panic!("{status} before {message:?}: {}", self.log_text()),
                (None, None) => Err(self.log_text()),
            }
        })
    }

    /// Whether the member has logged that it serves clients; if not, its log.
    ///
    /// # Panics
    /// If it has ended without that.
    pub fn readiness(&mut self) -> Result<(), String> {
        let ended = self.child.ended().map(|_| self.child.join());
        let log = self.log_text();
        // With `--logger=zap`, etcd 3.4 has other words than all other programs.
        let words = match log.contains(r#""etcd-version":"3.4."#) {
            true => "serving client traffic",
            false => "ready to serve client requests",
        };
        match ended {
            _ if log.contains(words) => Ok(()),
            Some(status) => panic!("{status} before the member was ready: {log}"),
            None => Err(log),
        }
    }

    pub fn wait_ready(&mut self) {
        wait_for("a member that serves", || self.readiness());
    }

    /// Whether the member, when it stopped, has waited for its clients as long as it may.
    pub fn gave_up_on_clients(&self) -> bool {
        self.logged("client connections are still busy; closing them").is_some()
    }

    pub fn signal(&self, signal: Signal) {
        self.child.signal(signal);
    }

    /// Waits for the end, and for everything that was logged until then.
    pub fn wait(&mut self) -> ExitStatus {
        self.child.join()
    }

    /// Ends it in order; it must die by the signal.
    pub fn stop(mut self) {
        let status = self.child.terminate();
        assert_eq!(status.signal(), Some(Signal::SIGTERM as i32), "{}", self.log_text());
    }

    pub fn kill(mut self) {
        self.child.kill();
        self.wait();
    }

    /// The whole standard output. The process must have ended.
    pub fn stdout(&mut self) -> String {
        let mut text = String::new();
        self.child.stdout.take().unwrap().read_to_string(&mut text).unwrap();
        text
    }

    pub fn client(&self) -> Client {
        Client::new(&format!("http://{}", self.client))
    }

    pub fn http(&self, path: &str) -> Http {
        http(self.client, "GET", path, &[])
    }
}
