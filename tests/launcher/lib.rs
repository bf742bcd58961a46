//! Launches the child processes of a test: members, etcd, proxies and tools.
//!
//! A [`Process`] is killed and reaped when it is dropped, so a failed test leaves nothing running.

#![forbid(unsafe_code)]

pub mod ports;
mod process;

use std::ffi::OsString;
use std::path::Path;
use std::time::{Duration, Instant};

pub use process::{Process, run};

/// The only time after which a test gives up. Every step takes far less, even on a busy machine.
pub const TIMEOUT: Duration = Duration::from_secs(120);

const POLL: Duration = Duration::from_millis(10);

/// Calls `ask` until it succeeds. Panics with its last error after [`TIMEOUT`].
pub fn wait_for<T>(what: &str, mut ask: impl FnMut() -> Result<T, String>) -> T {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        match ask() {
            Ok(answer) => return answer,
            Err(reason) => assert!(Instant::now() < deadline, "waited for {what}: {reason}"),
        }
        std::thread::sleep(POLL);
    }
}

/// Returns the flags of the only member of a cluster, for tests that cannot use `tests/kit`.
pub fn sole_member_flags(name: &str, data: &Path, client: &str, peer: &str) -> Vec<OsString> {
    let mut data_dir = OsString::from("--data-dir=");
    data_dir.push(data);
    vec![
        format!("--name={name}").into(),
        data_dir,
        format!("--listen-client-urls={client}").into(),
        format!("--advertise-client-urls={client}").into(),
        format!("--listen-peer-urls={peer}").into(),
        format!("--initial-advertise-peer-urls={peer}").into(),
        format!("--initial-cluster={name}={peer}").into(),
    ]
}
