//! Runs clusters of real processes on loopback, with fault injection for links and members.
//!
//! ```text
//! member a ── dials ──► proxy of b ──► b's peer port        clients ──► every member's client port
//! ```
//!
//! Each member advertises its proxy's address as its peer URL, so all peer traffic passes through
//! [`net`], which applies one rule per ordered pair of members.

// Two test binaries share this module, and each uses a part of it.
#![allow(dead_code)]

pub mod client;
pub mod cluster;
pub mod failpoints;
mod founding;
pub mod net;
pub mod program;
pub mod secure;
mod synced;

use std::future::Future;
use std::time::{Duration, Instant};

pub use launcher::TIMEOUT;

/// Between two looks at something that is waited for.
const POLL: Duration = Duration::from_millis(20);

/// Asks again until there is an answer.
///
/// # Panics
/// With the last reason, when patience is at its end.
pub async fn wait_for<T, F>(what: &str, mut ask: impl FnMut() -> F) -> T
where
    F: Future<Output = Result<T, String>>,
{
    let deadline = Instant::now() + TIMEOUT;
    loop {
        match ask().await {
            Ok(answer) => return answer,
            Err(reason) => assert!(Instant::now() < deadline, "waited for {what}: {reason}"),
        }
        tokio::time::sleep(POLL).await;
    }
}

/// Runs a test on this thread, where tasks may share data.
pub fn run<T>(test: impl Future<Output = T>) -> T {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    tokio::task::LocalSet::new().block_on(&runtime, test)
}
