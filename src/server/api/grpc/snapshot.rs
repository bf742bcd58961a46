//! Snapshots of the database for clients: `Maintenance.Snapshot`.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use parking_lot::Mutex;
use quorate_config::duration::GoDuration;
use quorate_core::bbolt::{ExportTarget, Sha};
use quorate_proto::etcdserverpb as pb;
use quorate_storage::outgoing::{Database, Form, Producer};
use quorate_storage::sha::FastSha;
use quorate_telemetry::metrics::InFlight;
use rustc_hash::FxHashMap;
use tokio::sync::mpsc::error::TrySendError;
use tokio::sync::{Notify, mpsc, oneshot};
use tonic::Status;

use crate::actors::applier::snapshot_export::{ExportOptions, with_producer};
use crate::member::Member;
use crate::runtime::spawn::blocking;
use crate::status;

/// The maximum number of snapshot bytes in one message.
const CHUNK: usize = 32 * 1024;

/// The maximum number of snapshots in progress. Each needs a thread that hashes and sends, and
/// another that reads the engine, until a slow client's snapshot is in a temporary file.
const SNAPSHOTS_MAX: usize = 8;
/// The maximum number of running or waiting snapshots for one connection.
const SNAPSHOTS_OF_CONNECTION_MAX: usize = 2;
/// A snapshot is aborted if its client reads nothing for this long while another snapshot waits for
/// a slot.
const SNAPSHOT_STALL: Duration = Duration::from_secs(10);
/// How often a waiting snapshot checks for a free slot.
const SNAPSHOT_POLL: Duration = Duration::from_millis(100);

/// A snapshot in progress.
struct Transfer {
    /// When the client last accepted a chunk, or `None` while the snapshot is being prepared.
    last_progress: Mutex<Option<Instant>>,
    ended: AtomicBool,
    ending: Notify,
}

/// Limits the number of concurrent snapshots, in total and for each connection.
pub struct Snapshots {
    /// The directory for temporary snapshot files, on the data disk.
    dir: PathBuf,
    sending: Mutex<Vec<Arc<Transfer>>>,
    /// The number of running or waiting snapshots, by connection ID.
    wanted: Mutex<FxHashMap<u64, usize>>,
}

impl Snapshots {
    pub fn new(dir: PathBuf) -> Arc<Self> {
        Arc::new(Snapshots { dir, sending: Mutex::default(), wanted: Mutex::default() })
    }

    /// Counts a snapshot against its connection's limit. Returns `None` if the limit is reached.
    pub fn want(self: &Arc<Self>, connection: u64) -> Option<ConnectionSlot> {
        let mut wanted = self.wanted.lock();
        let count = wanted.entry(connection).or_default();
        if *count >= SNAPSHOTS_OF_CONNECTION_MAX {
            return None;
        }
        *count += 1;
        Some(ConnectionSlot { all: self.clone(), connection })
    }

    /// Waits for a free slot. If all slots are taken, aborts a snapshot whose client has stalled.
    async fn enter(self: &Arc<Self>) -> Slot {
        loop {
            if let Some(slot) = self.try_enter() {
                return slot;
            }
            tokio::time::sleep(SNAPSHOT_POLL).await;
        }
    }

    fn try_enter(self: &Arc<Self>) -> Option<Slot> {
        let mut all = self.sending.lock();
        if all.len() < SNAPSHOTS_MAX {
            let sending = Arc::new(Transfer {
                last_progress: Mutex::new(None),
                ended: AtomicBool::new(false),
                ending: Notify::new(),
            });
            all.push(sending.clone());
            return Some(Slot { all: self.clone(), sending });
        }
        for sending in all.iter() {
            let stalled = sending.last_progress.lock().map(|last_progress| last_progress.elapsed());
            if let Some(stalled) = stalled.filter(|stalled| *stalled >= SNAPSHOT_STALL)
                && !sending.ended.swap(true, Ordering::AcqRel)
            {
                tracing::warn!(
                    "stalled-ms" = stalled.as_millis() as u64,
                    "gave up a snapshot whose client does not read it, to make room for another"
                );
                sending.ending.notify_one();
                break;
            }
        }
        None
    }

    /// Creates a snapshot of `member`, and sends it chunk by chunk.
    pub async fn send(
        self: Arc<Self>,
        member: Arc<Member>,
        chunks: mpsc::Sender<Result<pb::SnapshotResponse, Status>>,
    ) -> Result<(), Status> {
        let slot = tokio::select! {
            slot = self.enter() => slot,
            // The client has disconnected.
            () = chunks.closed() => return Ok(()),
        };
        member.checkpoint().await?;
        let version = member.storage_version().map(|version| version.to_string());
        let (sink, started) = (chunks.clone(), Instant::now());
        let db = gather(member.clone(), self.dir.clone(), move || !sink.is_closed()).await?;
        let sending = blocking(move || {
            let io = |error: std::io::Error| Status::unknown(format!("snapshot: {error}"));
            let size = db.size;
            if member.is_damaged() {
                return Err(status::damaged());
            }
            if member.published().is_in_doubt() {
                return Err(status::may_differ());
            }
            tracing::info!("total-bytes" = size, size, "sending database snapshot to client");
            let version = version.unwrap_or_default();
            // Start the stall timer only now, because the client had nothing to read before.
            *slot.sending.last_progress.lock() = Some(Instant::now());
            let sent = send_chunks(db, version, &chunks, &slot.sending);
            if sent.is_err() && member.is_damaged() {
                return Err(status::damaged());
            }
            if !sent.map_err(io)? {
                return if slot.sending.ended.load(Ordering::Acquire) {
                    Err(status::budget_exceeded())
                } else {
                    Ok(())
                };
            }
            let took = started.elapsed();
            member.metrics().backend_snapshot_seconds.record(took);
            tracing::info!(
                "total-bytes" = size,
                took = %GoDuration::from(took),
                "successfully sent database snapshot to client"
            );
            Ok(())
        });
        sending.await.map_err(|_| status::stopped())?
    }
}

/// Counts against [`SNAPSHOTS_OF_CONNECTION_MAX`] until it is dropped.
pub struct ConnectionSlot {
    all: Arc<Snapshots>,
    connection: u64,
}

impl Drop for ConnectionSlot {
    fn drop(&mut self) {
        let mut wanted = self.all.wanted.lock();
        if let Some(count) = wanted.get_mut(&self.connection) {
            *count -= 1;
            if *count == 0 {
                wanted.remove(&self.connection);
            }
        }
    }
}

/// Counts against [`SNAPSHOTS_MAX`] until it is dropped.
struct Slot {
    all: Arc<Snapshots>,
    sending: Arc<Transfer>,
}

impl Drop for Slot {
    fn drop(&mut self) {
        self.all.sending.lock().retain(|sending| !Arc::ptr_eq(sending, &self.sending));
    }
}

/// Exports the engine's entire contents in bbolt's file format.
async fn gather(
    member: Arc<Member>,
    dir: PathBuf,
    is_wanted: impl Fn() -> bool + Send + 'static,
) -> Result<Database, Status> {
    let (deliver, delivery) = oneshot::channel();
    let reservation = member.reserve_for_snapshot().await;
    let producing = blocking(move || {
        let engine = member.now().engine.clone();
        let _reading = InFlight::new(member.metrics().db_open_read_txns.clone());
        let view = engine.view().map_err(|error| member.engine_error(&error))?;
        let (target, form) = (ExportTarget::Client, Form::File);
        let options = ExportOptions { target, form, dir: &dir, reservation, is_wanted: &is_wanted };
        let run = |producer: &Producer<'_>| producer.run(&*view, |db| drop(deliver.send(db)));
        with_producer(member.shared(), &*engine, options, run)
            .map_err(|error| member.engine_error(&error))?
            .map_err(|error| member.engine_error(&error))
    });
    match delivery.await {
        Ok(db) => Ok(db),
        Err(_) => Err(producing.await.ok().and_then(Result::err).unwrap_or_else(status::stopped)),
    }
}

/// Sends `db`, then its SHA-256 in a separate message. Returns false if the client has
/// disconnected, or if the transfer was aborted because it stalled while its slot or its disk
/// space was needed.
fn send_chunks(
    mut db: Database,
    version: String,
    chunks: &mpsc::Sender<Result<pb::SnapshotResponse, Status>>,
    sending: &Transfer,
) -> std::io::Result<bool> {
    let runtime = tokio::runtime::Handle::current();
    let revoked = async |db: &Database| {
        while !db.is_revoked() {
            tokio::time::sleep(SNAPSHOT_POLL).await;
        }
        sending.ended.store(true, Ordering::Release);
    };
    let send = |db: &Database, blob, remaining_bytes| {
        let chunk =
            pb::SnapshotResponse { header: None, remaining_bytes, blob, version: version.clone() };
        let sent = match chunks.try_send(Ok(chunk)) {
            Ok(()) => true,
            Err(TrySendError::Closed(_)) => false,
            Err(TrySendError::Full(chunk)) => runtime.block_on(async {
                tokio::select! {
                    sent = chunks.send(chunk) => sent.is_ok(),
                    () = sending.ending.notified() => false,
                    () = revoked(db) => false,
                }
            }),
        };
        *sending.last_progress.lock() = Some(Instant::now());
        sent
    };
    let (mut sha, mut remaining) = (FastSha::default(), db.size);
    while let Some(blob) = db.read_chunk(CHUNK)? {
        sha.add(&blob);
        remaining = remaining.saturating_sub(blob.len() as u64);
        if !send(&db, blob, remaining) {
            return Ok(false);
        }
    }
    Ok(send(&db, Bytes::copy_from_slice(&sha.end()), 0))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_backup_that_cannot_be_read_ends_before_its_digest() {
        let slot = Snapshots::new(PathBuf::new()).enter().await;
        let files = [Ok(Bytes::from_static(&[7; 100])), Err("changed on disk".to_owned())];
        for (file, expected) in files.into_iter().zip([(true, 2), (false, 0)]) {
            let (sink, chunks) = mpsc::channel(2);
            let sent = send_chunks(Database::of_file(file), String::new(), &sink, &slot.sending);
            assert_eq!((sent.is_ok(), chunks.len()), expected);
        }
    }
}
