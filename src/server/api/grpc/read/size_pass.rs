//! The first pass of a large read, which measures the response.
//!
//! A gRPC message begins with its length, so nothing can be sent until all rows are measured. The
//! pass buffers the rows if they are few and memory is free. Otherwise it only asks the engine for
//! their lengths, and `bulk.rs` reads them. An engine that cannot tell a length reads the row
//! twice. Storing value sizes in the key index would avoid that, but would cost memory for every
//! revision.
//!
//! **Invariant**: while a read holds a memory reservation, it never waits for another one without a
//! deadline. Otherwise reads could deadlock on each other's memory.

use std::collections::VecDeque;

use quorate_core::admission::Lane;
use quorate_core::admission::top::Usage;
use quorate_core::mvcc::query::Query;
use quorate_core::mvcc::range::RowSizes;
use tonic::Status;

use super::Reader;
use super::bulk::{BulkRead, RowSource, Sizes, SortMemory};
use super::cursor::{Cursor, Rows};
use crate::admission::{first_key, labels_of};
use crate::api::grpc::unary::RESPONSE_MAX;
use crate::member::UsageGuard;
use crate::scheduler::Reservation;
use crate::state::shared::RevisionPin;
use crate::status;

/// Buffer at most this many bytes of rows. That is enough for one page of a Kubernetes list.
pub const BUFFER_MAX: usize = 16 << 20;
/// A read may use this many bytes without a reservation, because any call needs about that much
/// memory anyway. So count-only ranges and locks never wait for memory.
const UNRESERVED_MAX: usize = 4 << 10;
/// A sort that runs out of memory restarts with this multiple of what it needed so far. Growing
/// geometrically keeps the total repeated work linear.
const SORT_GROWTH: usize = 4;

struct SizePass {
    cursor: Cursor,
    pin: RevisionPin,
    mode: Mode,
    /// The memory reservation for the buffered rows and the sort.
    memory: Reservation,
    sizes: Sizes,
}

enum Mode {
    /// Holds all slices that have been read so far.
    Buffering(VecDeque<Rows>),
    /// The rows did not fit, so they are only measured.
    Counting,
}

enum Progress {
    Running(Box<SizePass>),
    /// The sort ran out of memory. The pass has released its reservation and rewound to the first
    /// key.
    SortNeedsMemory(Box<SizePass>),
    Complete(Box<BulkRead>),
}

/// Runs `query` to its end, and buffers its rows if they fit into `buffer_max` bytes.
pub(super) async fn run(
    reader: &Reader<'_>,
    query: &Query,
    buffer_max: usize,
) -> Result<Box<BulkRead>, Status> {
    let (cursor, pin) = Cursor::open(reader, query)?;
    let mut pass = Box::new(SizePass {
        memory: cursor.empty_reservation(),
        cursor,
        pin,
        mode: Mode::Buffering(VecDeque::new()),
        sizes: Sizes::default(),
    });
    let member = &reader.access.member;
    let key = match query {
        Query::Range(range, _) => first_key(range),
        Query::Txn(txn) => first_key(txn),
    };
    // Usage statistics normally record a read together with its response. This guard records a read
    // that fails or is cancelled before it has a response, as the most expensive reads often do.
    let labels = labels_of(reader.account, key).with_user(reader.principal.user());
    let mut unfinished = UsageGuard { member, labels, usage: Usage::default() };
    loop {
        let flow = pass.cursor.flow;
        match member.scheduler().read(Lane::Bulk, flow, move || pass.step(buffer_max)).await? {
            Progress::Running(advanced) => {
                pass = advanced;
                unfinished.usage = Usage::more(pass.cursor.scan.cost);
            }
            Progress::SortNeedsMemory(rewound) => {
                pass = rewound;
                unfinished.usage = Usage::more(pass.cursor.scan.cost);
                pass.memory = pass.cursor.reserve(SORT_GROWTH * pass.sizes.sort).await;
            }
            Progress::Complete(read) => {
                unfinished.usage = Usage::default();
                return Ok(read);
            }
        }
    }
}

/// Returns whether `memory` covers `bytes`, after growing it if that is possible without waiting.
fn try_cover(memory: &mut Reservation, bytes: usize) -> bool {
    let held = memory.bytes();
    bytes <= held.max(UNRESERVED_MAX) || memory.try_grow(bytes - held)
}

impl SizePass {
    /// Reads and measures one slice.
    fn step(mut self: Box<Self>, buffer_max: usize) -> Result<Progress, Status> {
        let SizePass { cursor, pin, mode, memory, sizes } = &mut *self;
        let mut slice = RowSizes::default();
        let (rows, is_complete) = match mode {
            Mode::Buffering(_) => cursor.read_slice(pin)?,
            Mode::Counting => (Rows::new(), cursor.measure_slice(pin, &mut slice)?),
        };
        rows.iter().for_each(|row| slice.add(row.0.len()));
        if cursor.scan.row_bytes() > RESPONSE_MAX {
            return Err(status::response_too_large(cursor.scan.row_bytes(), RESPONSE_MAX));
        }
        let sort_bytes = cursor.scan.sort_bytes();
        sizes.rows += slice.total;
        sizes.largest_row = sizes.largest_row.max(slice.largest);
        sizes.sort = sizes.sort.max(sort_bytes);
        if let Mode::Buffering(slices) = mode {
            if sizes.rows > buffer_max || !try_cover(memory, sizes.rows + sort_bytes) {
                *mode = Mode::Counting;
                memory.resize(memory.bytes().min(SORT_GROWTH * sizes.sort));
            } else if !rows.is_empty() {
                slices.push_back(rows);
            }
        }
        if !try_cover(memory, sort_bytes) {
            cursor.scan.rewind();
            *mode = Mode::Buffering(VecDeque::new());
            sizes.rows = 0;
            memory.resize(0);
            return Ok(Progress::SortNeedsMemory(self));
        }
        Ok(if is_complete { Progress::Complete(self.into_read()) } else { Progress::Running(self) })
    }

    fn into_read(self) -> Box<BulkRead> {
        let SizePass { cursor, pin, mode, mut memory, sizes } = self;
        let sort =
            if sizes.sort > UNRESERVED_MAX { SortMemory::Needed } else { SortMemory::NotNeeded };
        let source = match mode {
            Mode::Buffering(slices) => {
                memory.resize(sizes.rows);
                RowSource::Buffer(slices)
            }
            Mode::Counting => {
                memory.resize(0);
                RowSource::Store { pin, sort }
            }
        };
        Box::new(BulkRead::new(cursor, source, memory, sizes))
    }
}
