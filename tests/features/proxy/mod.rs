//! Tests the proxies and the gateway, in front of Quorate and etcd members.

pub mod forward;
mod gateway;
pub mod grpc;
mod headers;
mod http2;
mod leasing;
mod namespace;
mod replacement;
mod restarts;
mod sites;

use std::net::SocketAddr;
use std::path::Path;
use std::process::Command;

use tempfile::TempDir;
use tokio::net::TcpStream;
use tonic::transport::Endpoint;

use crate::kit::Process;
use crate::kit::ports::free_address;
use crate::kit::process::binary;
use crate::kit::rig::wait_for;
use crate::kit::server::{Api, Kind, TIMEOUT, and_etcd};

/// A proxy that serves. It ends with this value.
pub struct Front {
    pub address: SocketAddr,
    pub process: Process,
    dir: TempDir,
}

impl Front {
    /// Runs `quorate` with these words, and the flag for an address of its own.
    pub async fn start(words: &[&str]) -> Front {
        let address = free_address();
        Front::at(address, words, &[&format!("--listen-addr={address}")]).await
    }

    /// Runs `quorate`, and waits until it listens on `address`.
    pub async fn at(address: SocketAddr, words: &[&str], more: &[&str]) -> Front {
        Front::of(Path::new(binary()), address, words, more).await
    }

    /// Runs a program, and waits until it listens on `address`.
    pub async fn of(program: &Path, address: SocketAddr, words: &[&str], more: &[&str]) -> Front {
        let dir = tempfile::tempdir().unwrap();
        let mut command = Command::new(program);
        command.env_clear().current_dir(dir.path()).args(words).args(more);
        let process = Process::spawn(command, &dir.path().join("log"));
        let mut front = Front { address, process, dir };
        wait_for("a proxy that listens", || {
            let ended = front.process.ended();
            let log = front.log();
            async move {
                assert!(ended.is_none(), "{ended:?}: {log}");
                TcpStream::connect(address)
                    .await
                    .map(drop)
                    .map_err(|error| format!("{error}: {log}"))
            }
        })
        .await;
        front
    }

    pub fn log(&self) -> String {
        std::fs::read_to_string(self.dir.path().join("log")).unwrap_or_default()
    }

    /// A client with a connection of its own.
    pub fn api(&self) -> Api {
        let endpoint = Endpoint::from_shared(format!("http://{}", self.address)).unwrap();
        Api::new(endpoint.timeout(TIMEOUT).connect_lazy())
    }
}

impl Drop for Front {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("--- the proxy's log:\n{}", self.log());
        }
    }
}

/// What stands behind the proxies: a member of Quorate, and of the etcd that Quorate follows.
fn behind() -> Vec<Kind> {
    and_etcd(&[Kind::Memory])
}
