//! The time limits that a test may use. `tests/project/lints/deadlines.rs` refuses all others.
//!
//! A test has to give the same verdict if any process stalls for some seconds. So only [`TIMEOUT`]
//! limits a step that has to succeed.

use std::time::Duration;

pub use launcher::TIMEOUT;

/// The limit of a step that is expected not to end. A stall can only make such a check pass.
pub const BRIEFLY: Duration = Duration::from_millis(300);

/// The limit of one attempt that is repeated, or whose failure the test accepts.
pub const ATTEMPT: Duration = Duration::from_secs(3);

/// The TTL, in seconds, of a lease that must not expire during its test.
pub const LONG_TTL: i64 = 3600;

/// The flags that let `etcdctl` and `quorate ctl` wait as long as [`TIMEOUT`].
pub fn ctl_timeouts() -> [String; 2] {
    ["dial", "command"].map(|kind| format!("--{kind}-timeout={}s", TIMEOUT.as_secs()))
}

/// Marks a limit that is expected to expire, where [`BRIEFLY`] is too short to prove anything.
pub const fn expiring(limit: Duration) -> Duration {
    limit
}

/// Returns whether `future` is still pending after [`BRIEFLY`].
pub async fn stays_pending(future: impl Future) -> bool {
    tokio::time::timeout(BRIEFLY, future).await.is_err()
}
