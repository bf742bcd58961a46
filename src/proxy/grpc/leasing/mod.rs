//! `--experimental-leasing-prefix`: the proxy takes ownership of keys, and serves reads of them
//! from its cache.
//!
//! The protocol is etcd's, so etcd's proxies with the same prefix interoperate with this one.
//!
//! - The owner of `k` is the proxy that created the leasing key `PREFIXk`, with the lease of its
//!   [`session`].
//! - Every proxy writes `k` in a transaction that fails while another proxy owns `k`.
//! - To write an owned key, a proxy sets the leasing key to `REVOKE` and waits until it is deleted.
//!   The owner watches the leasing keys. It first evicts `k` from its cache, and then deletes the
//!   leasing key.
//!
//! If the owner dies, its leasing keys expire with its lease.

mod answer;
#[cfg(test)]
mod model_tests;
mod names;
mod read;
mod requests;
mod session;
mod table;
mod write;

use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use parking_lot::Mutex;
use rustc_hash::FxHashMap;
use tokio::sync::{mpsc, oneshot};

use self::table::{Release, Table};
use super::metrics::Metrics;
use super::namespace::Namespace;

pub(super) use names::Names;
pub(super) use session::SessionTask;

pub(crate) struct Leasing {
    table: Mutex<Table>,
    names: Names,
    /// The part of the store that clients see.
    namespace: Namespace,
    /// The queue of leasing keys to delete.
    releases: mpsc::UnboundedSender<Release>,
    /// The writers that wait for a key's leasing key to be deleted.
    waiting: Mutex<FxHashMap<Bytes, Vec<oneshot::Sender<()>>>>,
    metrics: Arc<Metrics>,
}

impl Leasing {
    /// Returns the leasing state, and the background task that the caller has to start.
    pub(super) fn new(
        names: Names,
        namespace: Namespace,
        metrics: Arc<Metrics>,
    ) -> (Arc<Self>, SessionTask) {
        let (releases, received) = mpsc::unbounded_channel();
        let leasing = Arc::new(Leasing {
            table: Mutex::default(),
            names,
            namespace,
            releases,
            waiting: Mutex::default(),
            metrics,
        });
        (leasing.clone(), SessionTask { leasing, releases: received })
    }

    /// Runs `act` on the table, and queues the leasing keys that it returns for deletion.
    fn with<R: IntoIterator<Item = Release>>(&self, act: impl FnOnce(&mut Table, Instant) -> R) {
        let mut table = self.table.lock();
        let released = act(&mut table, Instant::now());
        self.metrics.leased_keys.set(table.len() as f64);
        drop(table);
        for release in released {
            // The receiver lives as long as the process.
            let _ = self.releases.send(release);
        }
    }

    /// Evicts all cached values and ends the session. The proxy owns keys again only in a new
    /// session, which needs a member that serves unauthenticated clients.
    pub(crate) fn forget_all(&self) {
        self.with(|table, _| {
            table.end_session();
            None
        });
    }

    /// Returns a receiver that completes when the leasing key of `key` is next deleted.
    fn until_deleted(&self, key: &Bytes) -> oneshot::Receiver<()> {
        let (sender, deleted) = oneshot::channel();
        self.waiting.lock().entry(key.clone()).or_default().push(sender);
        deleted
    }

    fn deleted(&self, key: &Bytes) {
        for writer in self.waiting.lock().remove(key).into_iter().flatten() {
            // The writer may have stopped waiting.
            let _ = writer.send(());
        }
    }
}
