//! The position of a large read, which advances one slice at a time on the bulk lane.
//!
//! Between slices, a read holds neither an MVCC snapshot nor an engine view, because a slow client
//! would keep them from being freed. The read only pins its revision against compaction.

use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use engine_api::Engine;
use quorate_core::admission::{Cost, Flow};
use quorate_core::mvcc::query::{Query, QueryScan, ROW_OVERHEAD};
use quorate_core::mvcc::range::RowSizes;
use quorate_core::mvcc::{ReadError, ReadMode, ValueReader};
use quorate_proto::KeyValueBytes;
use tonic::Status;

use super::{Reader, permission_for};
use crate::member::Member;
use crate::scheduler::Reservation;
use crate::state::shared::{PublishedState, RevisionPin};
use crate::status;

pub type Rows = Vec<KeyValueBytes>;
/// Whether the query is complete.
type Stepped = Result<bool, ReadError>;

pub fn memory_of(rows: &[KeyValueBytes]) -> usize {
    rows.iter().map(|row| ROW_OVERHEAD + row.0.len()).sum()
}

pub struct Cursor {
    pub member: Arc<Member>,
    pub flow: Flow,
    query: Query,
    pub scan: QueryScan,
    /// The engine that the read started on. The read fails if a peer's snapshot replaces it.
    engine: Weak<dyn Engine>,
    /// The time spent reading, without the time spent in queues.
    pub took: Duration,
}

impl Cursor {
    /// Checks the permission and pins the revision, both against the same MVCC snapshot.
    pub(super) fn open(reader: &Reader<'_>, query: &Query) -> Result<(Self, RevisionPin), Status> {
        let Reader { access, principal, credentials, .. } = *reader;
        let member = access.member.clone();
        let credentials = || credentials;
        let pin = member.pin_revisions();
        let (scan, engine) =
            access.read(principal, credentials, permission_for(query), |now, _| {
                Ok((QueryScan::new(&now.store, member.header_of(now)), Arc::downgrade(&now.engine)))
            })?;
        pin.narrow(scan.oldest_revision(query));
        let flow = reader.flow();
        Ok((Cursor { member, flow, query: query.clone(), scan, engine, took: Duration::ZERO }, pin))
    }

    /// Returns the next rows, and whether the query is complete.
    pub fn read_slice(&mut self, pin: &RevisionPin) -> Result<(Rows, bool), Status> {
        let mut rows = Vec::new();
        let is_complete = self.step(pin, |scan, query, now, values| {
            scan.step(query, &now.store, &now.leases, values, Cost::SLICE, &mut rows)
        })?;
        Ok((rows, is_complete))
    }

    /// Adds the sizes of the next rows to `sizes`, and returns whether the query is complete.
    pub fn measure_slice(
        &mut self,
        pin: &RevisionPin,
        sizes: &mut RowSizes,
    ) -> Result<bool, Status> {
        self.step(pin, |scan, query, now, values| {
            scan.measure(query, &now.store, &now.leases, values, Cost::SLICE, sizes)
        })
    }

    fn step(
        &mut self,
        pin: &RevisionPin,
        mut step: impl FnMut(&mut QueryScan, &Query, &PublishedState, &ValueReader<'_>) -> Stepped,
    ) -> Result<bool, Status> {
        let Cursor { member, query, scan, engine, took, .. } = self;
        let started = Instant::now();
        let stepped = member.read(|now, values| {
            if !std::ptr::addr_eq(engine.as_ptr(), Arc::as_ptr(&now.engine)) {
                return Ok(None);
            }
            let values = values.in_mode(ReadMode::KeepCache);
            match step(scan, query, now, &values) {
                // A compaction has overridden the pin, so the rows may be incomplete, and a
                // missing value does not mean corruption.
                _ if !pin.holds() => Ok(None),
                // With the pin intact, no compaction can have removed the value. So report
                // `Damaged`, because `Superseded` would make `Member::read` retry the step.
                Err(ReadError::Superseded(revision)) => Err(ReadError::Damaged(revision)),
                stepped => stepped.map(Some),
            }
        });
        *took += started.elapsed();
        stepped.map_err(status::of)?.ok_or_else(status::revision_lost)
    }

    /// Waits until `bytes` of response memory can be reserved at once.
    pub fn reserve(&self, bytes: usize) -> impl Future<Output = Reservation> + Send {
        self.member.scheduler().reserve_indivisible(self.flow, bytes)
    }

    /// Returns a reservation of zero bytes, which can grow later.
    pub fn empty_reservation(&self) -> Reservation {
        self.member.scheduler().replies.force(self.flow, 0)
    }
}
