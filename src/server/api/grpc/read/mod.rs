//! Runs a client's read. Depending on its cost, a read runs on the transport thread, on a reader
//! thread of the small lane, or in slices (bounded units of work) on the bulk lane.
//!
//! # The path of a read
//!
//! 1. `Kv::range` (`grpc/kv.rs`) validates the request. A serializable read skips to step 4.
//! 2. If this member is the only voter and has applied all committed entries, the read also skips
//!    to step 4. Otherwise `Member::read_index` adds the read to the transport thread's next
//!    `Requests` message to raft.
//! 3. All waiting reads share one read-index round (`actors/raft/read_index.rs`). The raft actor
//!    replies once the applier has published the state at the read index.
//! 4. The transport thread loads the published MVCC snapshot, and checks the permission against it.
//! 5. The key index gives the key's revision. If the value is neither in the overlay (recent
//!    writes) nor in the value cache, a reader thread repeats steps 4 and 5. That thread opens its
//!    engine view *after* it has loaded the snapshot.
//!
//! If a compaction removes the value between loading the snapshot and opening the view, the read
//! restarts from the newest snapshot. From step 4 on, a small read from memory waits for no actor
//! mailbox and no lock.
//!
//! A read that exceeds `Cost::SMALL` starts again in slices (`cursor.rs`). `size_pass.rs` measures
//! the response, `bulk.rs` delivers its rows (the key-value pairs), and `answer.rs` encodes them
//! with the help of `layout.rs`.

mod answer;
mod bulk;
mod cursor;
mod layout;
mod size_pass;
#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::time::{Duration, Instant};

use quorate_proto::KeyValueBytes;
use tonic::Status;

pub(super) use self::answer::Gzip;
pub use self::answer::{Answer, Encoded, Encoding};
use self::layout::QueryResponse;
pub(super) use self::layout::put_json;
use quorate_core::admission::{Cost, Flow, Lane};
use quorate_core::auth::access::AccessRequest;
use quorate_core::mvcc::query::{Query, QueryScan};
use quorate_core::mvcc::{ReadError, ReadMode};

use self::size_pass::BUFFER_MAX;
use super::RequestContext;
use crate::access::Access;
use crate::admission::flow_of;
use crate::admission::memory_budget::{Account, Charge};
use crate::auth::identity::{Credentials, Principal};
use crate::scheduler::Reservation;

/// Runs reads with the permissions and the memory account of one caller.
pub(super) struct Reader<'c> {
    pub access: &'c Arc<Access>,
    pub principal: &'c Principal,
    pub credentials: Credentials<&'c str>,
    pub account: Option<&'c Arc<Account>>,
    /// The total time spent reading, without the time spent in queues.
    pub took: Duration,
}

/// The result of trying a read within the limit [`Cost::SMALL`].
#[expect(clippy::large_enum_variant, reason = "a box would cost every get an allocation")]
enum Attempt {
    Complete(QueryScan, Vec<KeyValueBytes>),
    NeedsEngine,
    TooLarge,
}

/// What a reader thread returns for a small read.
#[expect(clippy::large_enum_variant, reason = "a box would cost every get an allocation")]
enum EngineRead {
    Done {
        attempt: Result<Attempt, Status>,
        took: Duration,
        /// Counts the rows against the connection until they reach the transport thread.
        _charge: Option<Charge>,
    },
    /// The connection's memory account had no capacity, so the rows were dropped. `bytes` is their
    /// size.
    ConnectionFull { bytes: usize },
}

fn permission_for(query: &Query) -> AccessRequest<'_> {
    match query {
        Query::Range(range, _) => AccessRequest::Range(range),
        Query::Txn(txn) => AccessRequest::Txn(txn),
    }
}

/// Waits until the connection's memory account has capacity for a small response. This reserves
/// nothing, so the caller must charge the response before its next await.
async fn wait_for_capacity(account: Option<&Arc<Account>>) {
    if let Some(account) = account {
        account.wait_for_capacity().await;
    }
}

/// Reserves memory for a response of about `bytes` that cannot be sent in pieces, and for its
/// encoded copy. A small response needs no reservation, and only waits for capacity on its
/// connection.
pub(super) async fn reserve_whole(
    access: &Access,
    origin: RequestContext<'_>,
    flow: Flow,
    bytes: usize,
) -> Option<(Reservation, Flow)> {
    if bytes as u64 <= Cost::SMALL.bytes {
        wait_for_capacity(origin.account()).await;
        return None;
    }
    Some((Box::pin(access.member.scheduler().reserve_indivisible(flow, 2 * bytes)).await, flow))
}

impl<'c> Reader<'c> {
    pub fn new(
        access: &'c Arc<Access>,
        principal: &'c Principal,
        origin: RequestContext<'c>,
    ) -> Self {
        let (credentials, account) = (origin.credentials(), origin.account());
        Reader { access, principal, credentials, account, took: Duration::ZERO }
    }

    pub fn flow(&self) -> Flow {
        flow_of(self.principal, self.account.map(Arc::as_ref))
    }

    /// Checks the permission for `query`, and runs it.
    pub async fn read<R: QueryResponse>(&mut self, query: &Query) -> Result<Answer<R>, Status> {
        match self.read_small(query).await? {
            Attempt::Complete(scan, rows) => {
                Ok(Answer::new(R::of(&scan.summary, rows), scan.cost, None))
            }
            // Boxed, so that this rare branch does not enlarge the future of every call.
            _ => Box::pin(self.read_bulk(query, Cost::SMALL.bytes as usize)).await,
        }
    }

    /// Like [`Reader::read`], but always on the bulk lane. If the size pass has buffered the rows
    /// and they need at most `whole_max` bytes, the result is a complete message.
    pub async fn read_bulk<R: QueryResponse>(
        &mut self,
        query: &Query,
        whole_max: usize,
    ) -> Result<Answer<R>, Status> {
        let read = size_pass::run(self, query, BUFFER_MAX).await?;
        self.took += read.cursor.took;
        Answer::of_bulk(read, whole_max)
    }

    /// Returns how many bytes of memory the rows of `query` need.
    pub async fn measure(&mut self, query: &Query) -> Result<usize, Status> {
        match self.read_small(query).await? {
            Attempt::Complete(_, rows) => Ok(cursor::memory_of(&rows)),
            _ => Ok(size_pass::run(self, query, 0).await?.sizes.rows),
        }
    }

    async fn read_small(&mut self, query: &Query) -> Result<Attempt, Status> {
        wait_for_capacity(self.account).await;
        match self.attempt(query, ReadMode::MemoryOnly)? {
            Attempt::NeedsEngine => {}
            attempt => return Ok(attempt),
        }
        Box::pin(self.read_from_engine(query)).await
    }

    /// Runs a small read on a reader thread.
    ///
    /// Many reads of one connection can pass the capacity check before any of them has been
    /// charged. So the reader thread checks again, and drops the result if the connection's memory
    /// account is full. The read then waits for capacity, charges the size of the dropped result in
    /// advance, and runs again.
    async fn read_from_engine(&mut self, query: &Query) -> Result<Attempt, Status> {
        let mut charge = None;
        loop {
            let (access, principal) = (self.access.clone(), self.principal.clone());
            let (credentials, account) = (self.credentials.to_owned(), self.account.cloned());
            let (query, took) = (query.clone(), self.took);
            let read = move || {
                let (credentials, account) = (credentials.borrowed(), account.as_ref());
                let mut reader =
                    Reader { access: &access, principal: &principal, credentials, account, took };
                let attempt = reader.attempt(&query, ReadMode::FillCache);
                if let (Ok(Attempt::Complete(scan, _)), Some(account), None) =
                    (&attempt, account, &charge)
                {
                    if !account.has_capacity() {
                        return EngineRead::ConnectionFull { bytes: scan.row_bytes() };
                    }
                    charge = Some(account.hold(scan.row_bytes()));
                }
                EngineRead::Done { attempt, took: reader.took, _charge: charge }
            };
            match self.access.member.scheduler().read(Lane::Small, self.flow(), read).await {
                EngineRead::Done { attempt, took, .. } => {
                    self.took = took;
                    return attempt;
                }
                EngineRead::ConnectionFull { bytes } => {
                    wait_for_capacity(self.account).await;
                    charge = self.account.map(|account| account.hold(bytes));
                }
            }
        }
    }

    fn attempt(&mut self, query: &Query, mode: ReadMode) -> Result<Attempt, Status> {
        let Reader { access, principal, credentials, .. } = *self;
        let (started, credentials) = (Instant::now(), || credentials);
        let attempt = access.read(principal, credentials, permission_for(query), |now, values| {
            let mut scan = QueryScan::new(&now.store, access.member.header_of(now));
            let mut rows = Vec::new();
            let values = values.in_mode(mode);
            match scan.step(query, &now.store, &now.leases, &values, Cost::SMALL, &mut rows) {
                Ok(true) => Ok(Attempt::Complete(scan, rows)),
                Ok(false) => Ok(Attempt::TooLarge),
                Err(ReadError::NotInMemory) => Ok(Attempt::NeedsEngine),
                Err(error) => Err(error),
            }
        });
        self.took += started.elapsed();
        attempt
    }
}
