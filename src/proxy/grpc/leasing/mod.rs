//! `--experimental-leasing-prefix`: the proxy owns keys, and answers reads of these keys from memory.
//!
//! The protocol is etcd's, so proxies of etcd with the same prefix take part in it.
//!
//! - The owner of `k` has made the leasing key `PREFIXk`, with the lease of its [`session`].
//! - Every proxy writes `k` in a transaction that fails while another proxy owns `k`.
//! - To write it all the same, a proxy sets the leasing key to `REVOKE` and waits until it is deleted. The owner watches
//!   the leasing keys. It first forgets the value of `k`, and then deletes the leasing key.
//!
//! If the owner dies, its leasing keys end with its lease.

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
    /// Leasing keys to be deleted.
    releases: mpsc::UnboundedSender<Release>,
    /// Writers that wait until a key has no owner.
    waiting: Mutex<FxHashMap<Bytes, Vec<oneshot::Sender<()>>>>,
    metrics: Arc<Metrics>,
}

impl Leasing {
    /// Also returns what is to be done without being asked.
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

    /// Does something with the table. Leasing keys that are given up are deleted soon.
    fn with<R: IntoIterator<Item = Release>>(&self, act: impl FnOnce(&mut Table, Instant) -> R) {
        let mut table = self.table.lock();
        let released = act(&mut table, Instant::now());
        self.metrics.leased_keys.set(table.len() as u64);
        drop(table);
        for release in released {
            // The receiver ends only with the process.
            let _ = self.releases.send(release);
        }
    }

    /// Forgets all values. The proxy owns keys again when a member answers everybody in a new session.
    pub(crate) fn forget_all(&self) {
        self.with(|table, _| {
            table.end_session();
            None
        });
    }

    /// Ends when a leasing key of `key` is deleted from now on.
    fn until_deleted(&self, key: &Bytes) -> oneshot::Receiver<()> {
        let (sender, deleted) = oneshot::channel();
        self.waiting.lock().entry(key.clone()).or_default().push(sender);
        deleted
    }

    fn deleted(&self, key: &Bytes) {
        for writer in self.waiting.lock().remove(key).into_iter().flatten() {
            // It may have given up.
            let _ = writer.send(());
        }
    }
}
