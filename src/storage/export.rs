//! Writes the content of an engine as a snapshot for another member: the reverse of
//! [`install`](super::install).
//!
//! The index, term, configuration, members and data must be consistent, so all are read from a
//! single view of the engine.

use engine_api::{Engine, EngineError, View};
use quorate_core::apply::StoredState;
use quorate_core::bbolt::WriteError;
use quorate_core::cluster::membership::Membership;
use quorate_core::types::Index;
use quorate_core::v2::StoreSnapshot;
use quorate_proto::raftpb;
use quorate_telemetry::metrics::{InFlight, Metrics};

use crate::outgoing::{Database, Producer};

/// The maximum number of retries to get a view at whose applied index the v2 state is still known.
/// Opening a view takes microseconds, while a batch takes about a millisecond.
const VIEWS_MAX: usize = 100;

/// A snapshot for another member.
#[derive(Debug)]
pub struct ExportedSnapshot {
    /// The index, term and configuration, and the v2 state including the members as JSON. All are
    /// consistent with `db`.
    pub snapshot: raftpb::Snapshot,
    pub db: Database,
    /// Whether the state of the v2 API has keys, users or roles.
    pub has_v2_keys: bool,
}

/// Checks that the CRC-32C of a snapshot as read back from its temporary file or stream matches the
/// CRC-32C as written.
pub fn verify_read_back(written: u32, read: u32) -> std::io::Result<()> {
    if written == read {
        return Ok(());
    }
    let error = format!(
        "the snapshot was written with CRC-32C {written:08x}, but read with {read:08x}: examine \
         this member's disk and memory"
    );
    tracing::error!(error, "aborted a damaged snapshot");
    Err(std::io::Error::new(std::io::ErrorKind::InvalidData, error))
}

/// Why a snapshot could not be exported.
#[derive(thiserror::Error, Debug)]
pub enum ExportError {
    #[error("member is stopping")]
    Stopped,
    #[error("nothing is applied yet")]
    Empty,
    #[error(
        "the state of the v2 API at entry {0} is not known any more; the snapshot is asked for again"
    )]
    Passed(Index),
    #[error(
        "this member missed writes of the v2 API; make another member the leader (etcdctl move-leader), then remove this \
         member and add it again with an empty directory"
    )]
    Astray,
    #[error("storage engine: {0}")]
    Engine(#[from] EngineError),
    #[error(transparent)]
    Write(#[from] WriteError),
}

/// Passes a snapshot for another member to `deliver`, as [`Producer::run`] does with its database.
///
/// # Errors
/// [`ExportError`]; no file is left.
pub fn produce_snapshot(
    engine: &dyn Engine,
    members: &Membership,
    v2_at: &dyn Fn(Index) -> Option<StoreSnapshot>,
    producer: &Producer<'_>,
    deliver: impl FnOnce(ExportedSnapshot),
) -> Result<(), ExportError> {
    with_view(engine, members, v2_at, |view, stored, v2| {
        producer.run(view, |db| {
            let (snapshot, has_v2_keys) = (describe(stored, v2), v2.tree().is_used());
            deliver(ExportedSnapshot { snapshot, db, has_v2_keys });
        })
    })
}

/// Calls `write` with a view of `engine` to produce the database of a snapshot for another member.
/// Returns the snapshot and the result of `write`. `members` identifies the cluster. `v2_at`
/// returns the v2 state at the engine's applied index.
pub fn write_snapshot<T>(
    engine: &dyn Engine,
    members: &Membership,
    v2_at: &dyn Fn(Index) -> Option<StoreSnapshot>,
    write: impl FnOnce(&dyn View) -> Result<T, WriteError>,
) -> Result<(raftpb::Snapshot, T), ExportError> {
    with_view(engine, members, v2_at, |view, stored, v2| {
        write(view).map(|written| (describe(stored, v2), written))
    })
}

/// Calls `read` with a view, and with the stored state and the v2 state at the view's applied
/// index.
fn with_view<T>(
    engine: &dyn Engine,
    members: &Membership,
    v2_at: &dyn Fn(Index) -> Option<StoreSnapshot>,
    read: impl FnOnce(&dyn View, &StoredState, &StoreSnapshot) -> Result<T, WriteError>,
) -> Result<T, ExportError> {
    let _reading = InFlight::new(Metrics::global().db_open_read_txns.clone());
    let Membership { cluster_id, local, learners_max, .. } = *members;
    let mut tries = VIEWS_MAX;
    let (view, stored, v2) = loop {
        let view = engine.view()?;
        let stored = StoredState::read(&*view, Membership::new(cluster_id, local, learners_max))?;
        if stored.applied == Index(0) {
            return Err(ExportError::Empty);
        }
        // Later batches may have been applied since the view was opened, in which case its v2 state
        // is gone and a new view is needed.
        match v2_at(stored.applied) {
            Some(v2) => break (view, stored, v2),
            None if tries == 0 => return Err(ExportError::Passed(stored.applied)),
            None => tries -= 1,
        }
    };
    if v2.is_astray() {
        return Err(ExportError::Astray);
    }
    Ok(read(&*view, &stored, &v2)?)
}

fn describe(stored: &StoredState, v2: &StoreSnapshot) -> raftpb::Snapshot {
    raftpb::Snapshot {
        data: v2.to_json().into(),
        metadata: Some(raftpb::SnapshotMetadata {
            conf_state: Some(stored.members.conf_state()),
            index: stored.applied.0,
            term: stored.term.0,
        }),
    }
}
