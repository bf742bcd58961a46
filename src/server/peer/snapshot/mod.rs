//! Transfers snapshots between members: the raft message and then the database, in one POST
//! (docs/internals/etcd/peers.md, "Snapshots").
//!
//! A database is never held in memory in full. Its connection runs on the `transfer` thread, and
//! pool threads read and write the engines, so raft's thread has no part in it.
//!
//! # The path of a snapshot
//!
//! A follower gets a snapshot when it needs entries that the leader no longer holds in memory.
//!
//! 1. The leader's peer gets a `MsgSnap` from raft (`send.rs`), and asks the receiver at
//!    [`HEAD_LAST_PATH`] whether it has room. etcd and earlier releases do not know that path, and
//!    get a plain file at [`FILE_PATH`].
//! 2. The applier commits all applied entries to the engine (`actors/applier/snapshot_export.rs`).
//!    `src/storage/export.rs` writes one view of the engine as a database, and
//!    `src/storage/outgoing/` streams that. The view may be newer than raft's offer.
//! 3. The receiver (`receive.rs`) reads the body (`incoming.rs`). As the bytes arrive,
//!    `src/storage/install/incoming_snapshot.rs` builds an engine of them, or stores a file. Then
//!    the message goes to raft.
//! 4. If raft accepts it, the WAL writer (`actors/wal_writer.rs`) writes the `.snap` file, the WAL
//!    record and the hard state, and syncs each in this order.
//! 5. The applier replaces the engine (`actors/applier/install.rs`). It informs the lease manager,
//!    publishes store and engine together, and informs the watch hub and the compactor. Readers
//!    get both as a pair, so they never mix old and new.
//!
//! `src/storage/install/mod.rs` says what a crash at each step leaves.

mod incoming;
mod progress;
mod receive;
mod send;

use std::collections::HashSet;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use actix::prelude::*;
use parking_lot::Mutex;
use quorate_storage::export::{ExportError, ExportedSnapshot};
use quorate_storage::install::Installer;
use quorate_storage::outgoing::Form;

pub use self::incoming::{Incoming, ReceiveError};
pub use self::progress::{Direction, Progress};
pub(super) use self::receive::{offer, receive};
pub(super) use self::send::Backoff;
use crate::actors::applier::{Applier, snapshot_export};
use crate::runtime::spawn::Aside;
use crate::state::shared::Shared;

/// etcd's path, for a database as a plain file.
pub const FILE_PATH: &str = "/raft/snapshot";
/// POST takes a database whose head comes last. GET returns 200 if the member has room for it, and
/// 507 if not.
pub const HEAD_LAST_PATH: &str = "/quorate/snapshot";
/// What a receiver adds to its error, since a sender that gives up can only end the connection.
pub(crate) const SENDER_IS_SHORT: &str =
    "the sender's disk is short of space, which may have ended the transfer: make room there";
/// The header with the sender's live bytes, for a database whose head comes last.
pub const LIVE_BYTES: &str = "X-Quorate-Live-Bytes";
/// What those bytes take in the sender's engine. Only a sender that compresses has this header.
const STORED_BYTES: &str = "X-Quorate-Stored-Bytes";
/// How the connections begin that belong on the `transfer` thread.
pub const REQUESTS: &[&str] = &["POST /raft/snapshot ", "POST /quorate/snapshot "];

/// How long a stop waits for the install of a snapshot that raft has accepted.
const INSTALL_WITHIN: Duration = Duration::from_secs(30);
const INSTALL_POLL: Duration = Duration::from_millis(10);

/// Makes snapshots for other members.
pub trait Export: Send + Sync {
    /// Exports a database that contains at least everything applied at the time of the call.
    fn export(
        &self,
        form: Form,
    ) -> Pin<Box<dyn Future<Output = Result<ExportedSnapshot, ExportError>> + Send>>;
}

/// Makes the database from the engine of a running member.
struct FromEngine {
    shared: Arc<Shared>,
    applier: Addr<Applier>,
    dir: std::path::PathBuf,
}

impl Export for FromEngine {
    fn export(
        &self,
        form: Form,
    ) -> Pin<Box<dyn Future<Output = Result<ExportedSnapshot, ExportError>> + Send>> {
        let (shared, applier, dir) = (self.shared.clone(), self.applier.clone(), self.dir.clone());
        Box::pin(async move { snapshot_export::export(&shared, &applier, &dir, form).await })
    }
}

/// The source and the destination of snapshots, and the transfers in progress.
pub struct Snapshots {
    export: Box<dyn Export>,
    installer: Installer,
    /// `None` for a network without a member, in a test.
    shared: Option<Arc<Shared>>,
    thread: Aside,
    sending: AtomicUsize,
    /// The indexes of the snapshots that are being received, or that raft has not judged yet.
    receiving: Mutex<HashSet<u64>>,
    /// The last refusal for lack of space, and the time until which it is repeated unchecked.
    refusal: Mutex<Option<(Instant, String)>>,
    has_received: AtomicBool,
    is_closed: AtomicBool,
}

impl Snapshots {
    /// Sends the databases that `export` makes, and receives databases with `installer`.
    pub fn new(export: Box<dyn Export>, installer: Installer) -> Self {
        let (shared, thread, sending, receiving, refusal, has_received, is_closed) =
            Default::default();
        Snapshots {
            export,
            installer,
            shared,
            thread,
            sending,
            receiving,
            refusal,
            has_received,
            is_closed,
        }
    }

    /// Transfers the snapshots of a running member, and sends them from `thread`.
    pub fn of_member(
        shared: &Arc<Shared>,
        applier: Addr<Applier>,
        installer: Installer,
        thread: Aside,
    ) -> Self {
        let dir = installer.snaps().dir().to_path_buf();
        let export = Box::new(FromEngine { shared: shared.clone(), applier, dir });
        Snapshots { shared: Some(shared.clone()), thread, ..Snapshots::new(export, installer) }
    }

    /// Receives no more, and waits until each engine that was being received is removed or
    /// installed. An earlier release would not know their directories.
    pub async fn close(&self) {
        self.is_closed.store(true, Ordering::Relaxed);
        let began = Instant::now();
        while !self.receiving.lock().is_empty()
            || (self.has_received.load(Ordering::Relaxed)
                && self.installer.received_engines().is_ok_and(|engines| !engines.is_empty()))
        {
            if began.elapsed() > INSTALL_WITHIN {
                return tracing::warn!(
                    "a received snapshot is not installed yet; the next start has to be of this release or a later one"
                );
            }
            tokio::time::sleep(INSTALL_POLL).await;
        }
    }
}
