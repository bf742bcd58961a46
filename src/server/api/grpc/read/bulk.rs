//! Delivers the rows of a large read as fast as the client accepts them, after a first pass (the
//! size pass) has measured them.
//!
//! The rows come from the buffer of the size pass, or are read at a revision that is pinned
//! against compaction. If a physical compaction waits for that pin, the read buffers its remaining
//! rows and releases the pin. The invariant on reservations in `size_pass.rs` holds here too.

use std::collections::VecDeque;

use futures_util::FutureExt;
use futures_util::future::{self, BoxFuture};
use quorate_core::admission::{Cost, Flow, Lane};
use tokio::sync::oneshot;
use tokio::time::timeout_at;
use tonic::Status;

use super::cursor::{Cursor, Rows, memory_of};
use crate::scheduler::Reservation;
use crate::state::shared::RevisionPin;

/// hyper buffers about this many pieces of a response before it waits for the client.
const PIECES_IN_FLIGHT: usize = 3;

/// What the size pass has measured, in bytes of memory.
#[derive(Default)]
pub struct Sizes {
    /// The total size of the rows that have not been delivered yet.
    pub rows: usize,
    pub largest_row: usize,
    /// The peak memory of the sort, if the query has one.
    pub sort: usize,
}

impl Sizes {
    /// The most memory that the next slice can take. A slice exceeds its limit by at most one row.
    fn next_slice(&self) -> usize {
        self.rows.min(Cost::SLICE.bytes as usize + self.largest_row)
    }
}

/// Where the remaining rows come from. `Store` can turn into `Buffer`, but never the reverse.
pub enum RowSource {
    /// All remaining slices are in memory, so the read needs no pin.
    Buffer(VecDeque<Rows>),
    /// The query runs a second time.
    Store { pin: RevisionPin, sort: SortMemory },
}

/// The state of the memory reservation for sorting the rows again in the second pass.
pub enum SortMemory {
    /// The query has no sort, or a tiny one.
    NotNeeded,
    /// The memory has to be reserved before the first slice is read.
    Needed,
    Reserved,
}

pub struct BulkRead {
    pub cursor: Cursor,
    source: RowSource,
    /// The memory reservation for the buffered rows, or for the sort.
    memory: Reservation,
    pub sizes: Sizes,
}

impl BulkRead {
    pub fn new(cursor: Cursor, source: RowSource, memory: Reservation, sizes: Sizes) -> Self {
        BulkRead { cursor, source, memory, sizes }
    }

    /// Takes all rows, if they are buffered and need at most `bytes_max` bytes.
    pub fn take_buffered(&mut self, bytes_max: usize) -> Option<Rows> {
        match &mut self.source {
            RowSource::Buffer(slices) if self.sizes.rows <= bytes_max => {
                self.sizes.rows = 0;
                Some(slices.drain(..).flatten().collect())
            }
            _ => None,
        }
    }

    pub fn into_memory(self) -> (Reservation, Flow) {
        (self.memory, self.cursor.flow)
    }

    /// Whether rows remain to be delivered.
    pub fn has_rows(&self) -> bool {
        self.sizes.rows > 0
    }

    /// Runs `work` on a reader thread of the bulk lane, when it is this client's turn.
    async fn on_reader_thread<T: Send + 'static>(
        mut self: Box<Self>,
        work: impl FnOnce(&mut Self) -> Result<T, Status> + Send + 'static,
    ) -> Result<(Box<Self>, T), Status> {
        let member = self.cursor.member.clone();
        let flow = self.cursor.flow;
        let work = move || work(&mut self).map(|done| (self, done));
        member.scheduler().read(Lane::Bulk, flow, work).await
    }

    fn next_rows(&mut self) -> Result<Rows, Status> {
        let (rows, is_last) = match &mut self.source {
            RowSource::Buffer(slices) => {
                (slices.pop_front().unwrap_or_default(), slices.is_empty())
            }
            RowSource::Store { pin, .. } => self.cursor.read_slice(pin)?,
        };
        let left = self.sizes.rows.checked_sub(memory_of(&rows));
        self.sizes.rows = left.filter(|left| !is_last || *left == 0).ok_or_else(|| {
            Status::internal("two reads of one revision differ; check this member's data")
        })?;
        Ok(rows)
    }

    /// Passes the next slice, which may be empty, to `encode` on a reader thread. `encode` also
    /// gets a reservation for its output, which may take `expansion` times the memory of the rows.
    pub async fn next_piece<T: Send + 'static>(
        mut self: Box<Self>,
        expansion: usize,
        encode: impl FnOnce(Rows, Reservation) -> Result<T, Status> + Send + 'static,
    ) -> Result<(Box<Self>, T), Status> {
        self.set_idle(false);
        let piece = self.reserve_piece(expansion * self.sizes.next_slice()).await;
        let work = move |read: &mut Self| {
            let encoded = encode(read.next_rows()?, piece);
            if let RowSource::Buffer(_) = read.source {
                read.memory.resize(read.sizes.rows);
            }
            encoded
        };
        self.on_reader_thread(work).await.inspect(|(read, _)| read.set_idle(true))
    }

    /// Returns the next rows, with a reservation for them and their encoded copy.
    pub async fn next_slice(mut self: Box<Self>) -> Result<(Box<Self>, Rows, Reservation), Status> {
        let keep = |rows: Rows, mut memory: Reservation| {
            memory.resize(2 * memory_of(&rows));
            Ok((rows, memory))
        };
        loop {
            let (read, (rows, memory)) = self.next_piece(2, keep).await?;
            if !rows.is_empty() || !read.has_rows() {
                return Ok((read, rows, memory));
            }
            self = read;
        }
    }

    /// Returns the memory reservation for the next piece. A read that already holds memory must not
    /// wait for more. Such a read gets an empty reservation, and `self.memory` covers the piece
    /// until it is encoded.
    async fn reserve_piece(&mut self, bytes: usize) -> Reservation {
        match &mut self.source {
            RowSource::Store { sort: SortMemory::NotNeeded, .. } => {
                self.cursor.member.scheduler().replies.reserve(self.cursor.flow, bytes).await
            }
            RowSource::Store { sort: sort @ SortMemory::Needed, .. } => {
                self.memory = self.cursor.reserve(self.sizes.sort + PIECES_IN_FLIGHT * bytes).await;
                *sort = SortMemory::Reserved;
                self.cursor.empty_reservation()
            }
            RowSource::Store { sort: SortMemory::Reserved, .. } | RowSource::Buffer(_) => {
                self.cursor.empty_reservation()
            }
        }
    }

    /// Suspends the read until the returned future is polled. A slow client can delay that poll for
    /// a long time. So if a compaction waits for the pin meanwhile, a background task tries to
    /// buffer the remaining rows and release the pin.
    pub fn park(self: Box<Self>) -> BoxFuture<'static, Result<Box<Self>, Status>> {
        if let RowSource::Buffer(_) = self.source {
            return future::ok(self).boxed();
        }
        let (resume, resumed) = oneshot::channel::<()>();
        let parked = tokio::spawn(async move {
            tokio::select! {
                biased;
                Some(memory) = self.reserve_rest_on_compaction() => self.buffer_rest(memory).await,
                _ = resumed => Ok(self),
            }
        });
        Box::pin(async move {
            drop(resume);
            parked.await.map_err(|error| Status::unavailable(error.to_string()))?
        })
    }

    /// Waits until a compaction sets a deadline for releasing the pin. Returns a reservation for
    /// the remaining rows, or `None` if the memory cannot be reserved before that deadline.
    fn reserve_rest_on_compaction(&self) -> impl Future<Output = Option<Reservation>> + Send {
        let BulkRead { cursor: Cursor { member, flow, .. }, source, memory, sizes } = self;
        async move {
            let RowSource::Store { pin, .. } = source else { return None };
            let deadline = pin.hurried().await;
            if sizes.rows <= memory.bytes() {
                // Reserve without waiting, because the rows will replace the sort's memory. A wait
                // could block on the memory that this read itself holds.
                return Some(memory.pool().force(*flow, sizes.rows));
            }
            let scheduler = member.scheduler();
            if sizes.rows > scheduler.plan().overdraft() {
                return None;
            }
            timeout_at(deadline, scheduler.reserve_indivisible(*flow, sizes.rows)).await.ok()
        }
    }

    /// Buffers the remaining rows under the reservation `memory`, and releases the pin.
    async fn buffer_rest(mut self: Box<Self>, memory: Reservation) -> Result<Box<Self>, Status> {
        self.set_idle(false);
        let undelivered = self.sizes.rows;
        let mut slices = VecDeque::new();
        while self.has_rows() {
            let rows;
            (self, rows) = self.on_reader_thread(Self::next_rows).await?;
            slices.push_back(rows);
        }
        // Rewinding frees the memory of the sort.
        self.cursor.scan.rewind();
        self.sizes.rows = undelivered;
        self.memory = memory;
        self.source = RowSource::Buffer(slices);
        Ok(self)
    }

    fn set_idle(&self, is_idle: bool) {
        if let RowSource::Store { pin, .. } = &self.source {
            pin.set_idle(is_idle);
        }
    }

    /// Folds all rows into `whole`, slice by slice, for a response that cannot be sent in pieces.
    /// First reserves `expansion` times the memory of the rows.
    pub async fn gather<W: Send + 'static>(
        mut self: Box<Self>,
        expansion: usize,
        mut whole: W,
        add: fn(&mut W, Rows) -> Result<(), Status>,
    ) -> Result<(W, Reservation, Flow), Status> {
        let bytes = expansion * self.sizes.rows;
        match self.source {
            RowSource::Buffer(_) => self.memory.resize(bytes),
            RowSource::Store { .. } => {
                self.memory = self.cursor.reserve(bytes + self.sizes.sort).await
            }
        }
        while self.has_rows() {
            let work = move |read: &mut Self| add(&mut whole, read.next_rows()?).map(|()| whole);
            (self, whole) = self.on_reader_thread(work).await?;
        }
        Ok((whole, self.memory, self.cursor.flow))
    }
}
