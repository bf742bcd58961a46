//! Limits the accepted connections to what the open-file limit allows.
//!
//! Without free file descriptors, the proxy could not dial members and would treat them as down.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// The file descriptors that are reserved for other uses than client and member connections:
/// listeners, the threads' runtimes, the cluster file and logs.
const OTHER_FILES: u64 = 100;
/// The number of members to reserve descriptors for if the real number is unknown. While members
/// are replaced, a proxy is connected to both the old and the new ones.
const MEMBERS: usize = 7;

/// A semaphore of connection slots. It is a handle that is cheap to clone.
#[derive(Clone)]
pub(crate) struct ConnectionLimit {
    places: Arc<Semaphore>,
    connections: usize,
    /// The limit of open files, if that is what bounds the connections.
    files: Option<u64>,
    /// Whether the warning that the limit was reached has been logged.
    has_warned: Arc<AtomicBool>,
}

/// Held for as long as the connection is open.
type ConnectionPermit = Option<OwnedSemaphorePermit>;

/// Returns the file descriptors needed for upstream connections. Each thread has two connections to
/// each member, because streams use a separate one.
pub(crate) fn upstream_files(threads: usize, members: usize) -> u64 {
    (2 * threads * members.max(MEMBERS)) as u64
}

impl ConnectionLimit {
    /// Derives the limit from `files`, the open-file limit, when a connection uses `each`
    /// descriptors. `reserve` descriptors are kept free, but at most a quarter of `files`.
    pub(crate) fn new(files: u64, each: u64, reserve: u64) -> Self {
        let kept = OTHER_FILES + reserve.min(files / 4);
        let connections = (files.saturating_sub(kept) / each).max(1);
        let connections = usize::try_from(connections).unwrap_or(usize::MAX);
        ConnectionLimit { files: Some(files), ..ConnectionLimit::of(connections) }
    }

    /// Creates a fixed limit. The descriptors of these connections come out of the main limit's
    /// reserve.
    pub(crate) fn of(connections: usize) -> Self {
        let connections = connections.min(Semaphore::MAX_PERMITS);
        let places = Arc::new(Semaphore::new(connections));
        ConnectionLimit { places, connections, files: None, has_warned: Arc::default() }
    }

    /// Waits for a free connection slot.
    pub(crate) async fn place(&self) -> ConnectionPermit {
        if let Ok(place) = self.places.clone().try_acquire_owned() {
            return Some(place);
        }
        if !self.has_warned.swap(true, Ordering::Relaxed) {
            let connections = self.connections;
            match self.files {
                Some(files) => tracing::warn!(
                    connections,
                    "open-files" = files,
                    "no more connections: the limit of open files is too low (ulimit -n, LimitNOFILE); clients wait"
                ),
                None => tracing::warn!(
                    connections,
                    "no more connections for metrics and health; clients wait"
                ),
            }
        }
        // This cannot fail, because the semaphore is never closed.
        self.places.clone().acquire_owned().await.ok()
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tokio::time::timeout;

    use super::*;

    #[tokio::test]
    async fn a_connection_waits_until_another_ends() {
        let connection_limit = ConnectionLimit::new(OTHER_FILES + 5, 2, 0);
        let first = connection_limit.place().await;
        let _second = connection_limit.place().await;
        assert!(timeout(Duration::from_millis(10), connection_limit.place()).await.is_err());
        drop(first);
        assert!(connection_limit.place().await.is_some());
        assert_eq!(ConnectionLimit::new(u64::MAX, 2, 0).connections, Semaphore::MAX_PERMITS);
        assert_eq!(ConnectionLimit::new(1, 2, 0).connections, 1);
    }

    #[test]
    fn clients_leave_files_for_the_connections_to_members() {
        let reserve = upstream_files(4, 3);
        assert_eq!(reserve, 56);
        assert_eq!(ConnectionLimit::new(1000, 1, reserve).connections, 1000 - 100 - 56);
        assert_eq!(ConnectionLimit::new(1000, 2, reserve).connections, (1000 - 100 - 56) / 2);
        assert_eq!(
            ConnectionLimit::new(200, 1, reserve).connections,
            200 - 100 - 50,
            "clients need some too"
        );
        assert_eq!(upstream_files(1, 9), 18);
    }
}
