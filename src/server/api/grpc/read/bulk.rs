//! A read in slices on the bulk lane.
//!
//! A size pass comes first, because a gRPC message begins with its length. It keeps the rows if they are few and memory
//! is free. Otherwise a second pass reads them as the client takes them. Between slices, a read holds only a pin on its
//! revision: neither a snapshot nor an engine view. If a physical compaction waits for that pin, the read keeps the rest of
//! its rows instead.
//!
//! **Invariant**: a read holds no reservation while it waits for one without a deadline.
//!
//! A slow client would keep a snapshot or a view from being freed. Sizes in the index would save
//! the size pass, but cost memory for every revision.

use std::collections::VecDeque;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use engine_api::Engine;
use futures_util::FutureExt;
use futures_util::future::{self, BoxFuture};
use quorate_proto::KeyValueBytes;
use tokio::sync::oneshot;
use tokio::time::timeout_at;
use tonic::Status;

use super::{Reader, permission_for};
use crate::actors::shared::RevisionPin;
use crate::admission::{first_key, labels_of};
use crate::api::grpc::unary::RESPONSE_MAX;
use crate::core::admission::top::{Labels, Usage};
use crate::core::admission::{Cost, Flow, Lane};
use crate::core::mvcc::query::{Query, QueryScan, ROW_OVERHEAD};
use crate::core::mvcc::{ReadError, ReadMode};
use crate::member::{Member, UsageGuard};
use crate::scheduler::{Pool, Reservation};
use crate::status;

/// The most that a size pass keeps: enough for a page of Kubernetes.
pub const KEPT_MAX: usize = 16 << 20;
/// A read needs no reservation for so many bytes, because its call takes as much. So counts and locks never wait for
/// memory.
const UNRESERVED_MAX: usize = 4 << 10;
/// A sort that found no room begins again with so many times its memory, so that its repeated work stays linear.
const SORT_GROWTH: usize = 4;
/// hyper takes about so many pieces before it waits for the client.
const PIECES_IN_FLIGHT: usize = 3;

pub type Rows = Vec<KeyValueBytes>;

pub fn memory_of(rows: &[KeyValueBytes]) -> usize {
    rows.iter().map(|row| ROW_OVERHEAD + row.0.len()).sum()
}

pub struct BulkRead {
    member: Arc<Member>,
    flow: Flow,
    labels: Labels,
    query: Query,
    pub scan: QueryScan,
    /// `None` once all rows are kept.
    pin: Option<RevisionPin>,
    /// The revision is one of this engine's store.
    engine: Weak<dyn Engine>,
    /// The rows of each slice. `None` if they have to be read again.
    kept: Option<VecDeque<Rows>>,
    /// For the kept rows and for a sort.
    memory: Reservation,
    /// The memory of the rows that are not handed out yet.
    pub rows_bytes: usize,
    slice_bytes_max: usize,
    sort_bytes_max: usize,
    pub took: Duration,
}

enum SizePass {
    Running,
    Complete,
    /// The scan is rewound, and holds nothing.
    SortNeedsMemory,
}

impl BulkRead {
    /// Checks the permission, and pins the revision of the same state.
    pub(super) fn begin(reader: &Reader<'_>, query: &Query) -> Result<Box<Self>, Status> {
        let Reader { access, principal, credentials, .. } = *reader;
        let (member, flow, credentials) = (&access.member, reader.flow(), || credentials);
        let pin = member.pin_revisions();
        let (scan, engine) =
            access.read(principal, credentials, permission_for(query), |now, _| {
                Ok((QueryScan::new(&now.store, member.header_of(now)), Arc::downgrade(&now.engine)))
            })?;
        pin.narrow(scan.oldest_revision(query));
        let key = match query {
            Query::Range(range, _) => first_key(range),
            Query::Txn(txn) => first_key(txn),
        };
        Ok(Box::new(BulkRead {
            member: member.clone(),
            flow,
            labels: labels_of(reader.account, key).with_user(principal.user()),
            query: query.clone(),
            scan,
            pin: Some(pin),
            engine,
            kept: Some(VecDeque::new()),
            memory: member.scheduler().replies.force(flow, 0),
            rows_bytes: 0,
            slice_bytes_max: 0,
            sort_bytes_max: 0,
            took: Duration::ZERO,
        }))
    }

    fn pool(&self) -> &Pool {
        &self.member.scheduler().replies
    }

    /// Does `work` in the next turn of this read's flow.
    async fn turn<T: Send + 'static>(
        mut self: Box<Self>,
        work: impl FnOnce(&mut Self) -> Result<T, Status> + Send + 'static,
    ) -> Result<(Box<Self>, T), Status> {
        let (member, flow) = (self.member.clone(), self.flow);
        let work = move || work(&mut self).map(|done| (self, done));
        member.scheduler().read(Lane::Bulk, flow, work).await
    }

    /// The next rows, and whether the query is complete.
    fn read_slice(&mut self) -> Result<(Rows, bool), Status> {
        let BulkRead { member, query, scan, pin, engine, took, .. } = self;
        let (started, mut rows) = (Instant::now(), Vec::new());
        let stepped = member.read(|now, values| {
            if !std::ptr::addr_eq(engine.as_ptr(), Arc::as_ptr(&now.engine)) {
                return Ok(None);
            }
            let values = values.in_mode(ReadMode::KeepCache);
            let stepped = scan.step(query, &now.store, &values, Cost::SLICE, &mut rows);
            match stepped {
                // Without the pin, keys may be missing, and a missing value is no damage.
                _ if !pin.as_ref().is_some_and(RevisionPin::holds) => Ok(None),
                // No compaction has removed it, so the step must not be repeated.
                Err(ReadError::Superseded(revision)) => Err(ReadError::Damaged(revision)),
                stepped => stepped.map(Some),
            }
        });
        *took += started.elapsed();
        Ok((rows, stepped.map_err(status::of)?.ok_or_else(status::revision_lost)?))
    }

    /// Whether the reservation covers `bytes`, or could grow to do so.
    fn try_hold(&mut self, bytes: usize) -> bool {
        let held = self.memory.bytes();
        bytes <= held.max(UNRESERVED_MAX) || self.memory.try_grow(bytes - held)
    }

    /// Runs the query to its end, and keeps its rows if they fit into `kept_max` bytes.
    pub async fn size_pass(mut self: Box<Self>, kept_max: usize) -> Result<Box<Self>, Status> {
        // A complete read is recorded with its reply. But the costliest reads may never get that far.
        let member = self.member.clone();
        let mut unfinished =
            UsageGuard { member: &member, labels: self.labels, usage: Usage::default() };
        loop {
            let progress;
            (self, progress) = self.turn(move |read| read.size_slice(kept_max)).await?;
            unfinished.usage = Usage::more(self.scan.cost);
            match progress {
                SizePass::Running => {}
                SizePass::Complete => {
                    unfinished.usage = Usage::default();
                    return Ok(self);
                }
                SizePass::SortNeedsMemory => {
                    let bytes = SORT_GROWTH * self.sort_bytes_max;
                    self.memory =
                        self.member.scheduler().reserve_indivisible(self.flow, bytes).await;
                }
            }
        }
    }

    fn size_slice(&mut self, kept_max: usize) -> Result<SizePass, Status> {
        let (rows, is_complete) = self.read_slice()?;
        if self.scan.row_bytes() > RESPONSE_MAX {
            return Err(status::response_too_large(self.scan.row_bytes(), RESPONSE_MAX));
        }
        let (bytes, sort_bytes) = (memory_of(&rows), self.scan.sort_bytes());
        self.rows_bytes += bytes;
        self.slice_bytes_max = self.slice_bytes_max.max(bytes);
        self.sort_bytes_max = self.sort_bytes_max.max(sort_bytes);
        if let Some(mut kept) = self.kept.take() {
            if self.rows_bytes <= kept_max && self.try_hold(self.rows_bytes + sort_bytes) {
                kept.extend((bytes > 0).then_some(rows));
                self.kept = Some(kept);
            } else {
                self.memory.resize(self.memory.bytes().min(SORT_GROWTH * self.sort_bytes_max));
            }
        }
        if !self.try_hold(sort_bytes) {
            self.scan.rewind();
            (self.kept, self.rows_bytes) = (Some(VecDeque::new()), 0);
            self.memory.resize(0);
            return Ok(SizePass::SortNeedsMemory);
        }
        if !is_complete {
            return Ok(SizePass::Running);
        }
        self.memory.resize(if self.kept.is_some() { self.rows_bytes } else { 0 });
        self.pin.take_if(|_| self.kept.is_some());
        Ok(SizePass::Complete)
    }

    /// All rows, if the size pass has kept them and they have at most `bytes_max`.
    pub fn take_kept(&mut self, bytes_max: usize) -> Option<Rows> {
        Some(self.kept.take_if(|_| self.rows_bytes <= bytes_max)?.into_iter().flatten().collect())
    }

    pub fn into_memory(self) -> (Reservation, Flow) {
        (self.memory, self.flow)
    }

    /// Whether rows are left to hand out.
    pub fn has_rows(&self) -> bool {
        self.rows_bytes > 0
    }

    fn next_rows(&mut self) -> Result<Rows, Status> {
        let (rows, is_last) = match &mut self.kept {
            Some(kept) => (kept.pop_front().unwrap_or_default(), kept.is_empty()),
            None => self.read_slice()?,
        };
        let left = self.rows_bytes.checked_sub(memory_of(&rows));
        self.rows_bytes = left.filter(|left| !is_last || *left == 0).ok_or_else(|| {
            Status::internal("two reads of one revision differ; check this member's data")
        })?;
        Ok(rows)
    }

    /// Hands the next rows to `encode` on a reader thread, with a reservation for `expansion` times their memory. There
    /// may be none in this turn.
    pub async fn next_piece<T: Send + 'static>(
        mut self: Box<Self>,
        expansion: usize,
        encode: impl FnOnce(Rows, Reservation) -> Result<T, Status> + Send + 'static,
    ) -> Result<(Box<Self>, T), Status> {
        let (flow, bytes) = (self.flow, expansion * self.slice_bytes_max);
        self.set_idle(false);
        let sorts = self.kept.is_none() && self.sort_bytes_max > UNRESERVED_MAX;
        if sorts && self.memory.bytes() == 0 {
            let all = self.sort_bytes_max + PIECES_IN_FLIGHT * bytes;
            self.memory = self.member.scheduler().reserve_indivisible(flow, all).await;
        }
        let piece = match self.memory.bytes() {
            0 => self.pool().reserve(flow, bytes).await,
            // That reservation covers the piece until it is encoded.
            _ => self.pool().force(flow, 0),
        };
        let work = move |read: &mut Self| {
            let encoded = encode(read.next_rows()?, piece);
            if read.kept.is_some() {
                read.memory.resize(read.rows_bytes);
            }
            encoded
        };
        self.turn(work).await.inspect(|(read, _)| read.set_idle(true))
    }

    /// Puts the read aside until the result is polled for the next piece. That may take a slow client long, so a task
    /// looks after the pin meanwhile.
    pub fn park(self: Box<Self>) -> BoxFuture<'static, Result<Box<Self>, Status>> {
        if self.pin.is_none() {
            return future::ok(self).boxed();
        }
        let (resume, resumed) = oneshot::channel::<()>();
        let parked = tokio::spawn(async move {
            tokio::select! {
                biased;
                Some(memory) = self.reserve_rest_if_hurried() => self.keep_rest(memory).await,
                _ = resumed => Ok(self),
            }
        });
        Box::pin(async move {
            drop(resume);
            parked.await.map_err(|error| Status::unavailable(error.to_string()))?
        })
    }

    /// Waits until the pin is about to be lost. Returns memory for the remaining rows, if there is any by then.
    fn reserve_rest_if_hurried(&self) -> impl Future<Output = Option<Reservation>> + Send {
        let BulkRead { member, flow, pin, memory, rows_bytes, .. } = self;
        async move {
            let (deadline, scheduler) = (pin.as_ref()?.hurried().await, member.scheduler());
            if *rows_bytes <= memory.bytes() {
                // The rows take the place of a sort, which would wait for its own memory.
                return Some(memory.pool().force(*flow, *rows_bytes));
            }
            if *rows_bytes > scheduler.plan().overdraft() {
                return None;
            }
            timeout_at(deadline, scheduler.reserve_indivisible(*flow, *rows_bytes)).await.ok()
        }
    }

    /// Reads the remaining rows into `memory`, and releases the pin.
    async fn keep_rest(mut self: Box<Self>, memory: Reservation) -> Result<Box<Self>, Status> {
        self.set_idle(false);
        let (mut kept, rows_bytes) = (VecDeque::new(), self.rows_bytes);
        while self.has_rows() {
            let rows;
            (self, rows) = self.turn(Self::next_rows).await?;
            kept.push_back(rows);
        }
        // Frees a sort.
        self.scan.rewind();
        (self.kept, self.rows_bytes, self.memory, self.pin) =
            (Some(kept), rows_bytes, memory, None);
        Ok(self)
    }

    fn set_idle(&self, is_idle: bool) {
        if let Some(pin) = &self.pin {
            pin.set_idle(is_idle);
        }
    }

    /// Reserves `expansion` times the memory of all rows, and adds them to `whole`, a slice in each turn.
    pub async fn gather<W: Send + 'static>(
        mut self: Box<Self>,
        expansion: usize,
        mut whole: W,
        add: fn(&mut W, Rows) -> Result<(), Status>,
    ) -> Result<(W, Reservation, Flow), Status> {
        let bytes = expansion * self.rows_bytes;
        match self.kept {
            Some(_) => self.memory.resize(bytes),
            None => {
                self.memory = self
                    .member
                    .scheduler()
                    .reserve_indivisible(self.flow, bytes + self.sort_bytes_max)
                    .await
            }
        }
        while self.has_rows() {
            let work = move |read: &mut Self| add(&mut whole, read.next_rows()?).map(|()| whole);
            (self, whole) = self.turn(work).await?;
        }
        Ok((whole, self.memory, self.flow))
    }
}
