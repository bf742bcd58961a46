//! Runs a program that can be ended early. Its descendants are left alone, because they may be
//! meant to stay, like a member that it has started.

use std::ffi::OsString;
use std::pin::Pin;
use std::process::ExitStatus;
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tokio::time::timeout;

use super::{Variables, prepared, started};
use crate::failure::Failure;

/// The time between SIGTERM and SIGKILL.
const GRACE: Duration = Duration::from_secs(1);

pub struct Child {
    id: Pid,
    exit: Pin<Box<dyn Future<Output = Result<ExitStatus, Failure>>>>,
}

impl Child {
    pub fn start(command: &[OsString], variables: Variables) -> Result<Self, Failure> {
        let (id, exit) = started(&mut prepared(command, variables)?)?;
        Ok(Child { id: Pid::from_raw(id as i32), exit: Box::pin(exit) })
    }

    /// Waits for the exit. Once that has returned, the child has to be dropped.
    pub async fn exit(&mut self) -> Result<ExitStatus, Failure> {
        self.exit.as_mut().await
    }

    pub async fn end(mut self) {
        for signal in [Signal::SIGTERM, Signal::SIGKILL] {
            if kill(self.id, signal).is_err() || timeout(GRACE, self.exit()).await.is_ok() {
                return;
            }
        }
    }
}
