//! Reads keys at a revision: docs/internals/etcd/api.md, "Range".

use std::cmp::Reverse;
use std::ops::Bound;

use quorate_proto::KeyValueBytes;
use quorate_proto::etcdserverpb::RangeRequest;
use quorate_proto::etcdserverpb::range_request::{SortOrder, SortTarget};

use super::cursor::{Cursor, Keys, Meter, ROW_OVERHEAD};
use super::encoding::{KeyValueRef, peek};
use super::key_index::KeyRevision;
use super::sort::{Rank, Row, TopRows};
use super::{KeyRange, ReadError, Snapshot, ValueReader};
use crate::lease::LeaseTable;

/// The result of a range read.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct RangeResult {
    /// The encoded key-value pairs, in the requested order.
    pub kvs: Vec<KeyValueBytes>,
    /// Whether more keys than the limit remained after filtering.
    pub more: bool,
    /// The number of keys in the range at the requested revision, ignoring the limit and the
    /// filters.
    pub count: i64,
}

impl Snapshot {
    /// Calls `visit` with each key of the range that exists at main revision `at`, in order, until
    /// it returns false.
    pub fn visit(
        &self,
        range: KeyRange<'_>,
        at: i64,
        visit: impl FnMut(&[u8], KeyRevision) -> bool,
    ) {
        let at = at.min(self.revision);
        self.index.visit_live(Bound::Included(range.from), range.to, at, usize::MAX, visit);
    }

    /// The number of keys between the bounds that exist at main revision `at`.
    pub(crate) fn count(&self, from: Bound<&[u8]>, to: Option<&[u8]>, at: i64) -> usize {
        self.index.count_live(from, to, at, usize::MAX).live
    }

    /// Executes a range request in one step, with no limit on the work.
    pub fn range(
        &self,
        values: &ValueReader<'_>,
        request: &RangeRequest,
    ) -> Result<RangeResult, ReadError> {
        self.range_with(None, values, request)
    }

    /// Like [`Snapshot::range`]. With the `leases` of this snapshot, a request for keys only reads
    /// fewer rows.
    pub fn range_with(
        &self,
        leases: Option<&LeaseTable>,
        values: &ValueReader<'_>,
        request: &RangeRequest,
    ) -> Result<RangeResult, ReadError> {
        let at = if request.revision <= 0 { self.revision } else { request.revision };
        self.check_readable(at)?;
        let read = RangeRead { store: self, leases, values, request, at, cutoff: Cutoff::NONE };
        let (mut scan, mut kvs) = (RangeScan::default(), Vec::new());
        scan.step(&read, &mut Meter::unlimited(), &mut Output::Rows(&mut kvs))?;
        Ok(RangeResult { kvs, more: scan.summary.more, count: scan.summary.count as i64 })
    }
}

/// Whether a range has the order of the key index, and so needs no sort. A sort target without an
/// order is ascending.
pub fn is_in_key_order(request: &RangeRequest) -> bool {
    request.sort_target() == SortTarget::Key && request.sort_order() != SortOrder::Descend
}

/// When to end a read that returns only one chunk of a larger range.
#[derive(Clone, Copy, Debug)]
pub struct Cutoff {
    /// A read in key order stops once its rows total this many bytes, as if it had reached the
    /// request's limit.
    pub bytes: usize,
    /// Whether to count the keys after the chunk. If not, the count is complete only when `more` is
    /// false.
    pub counts_rest: bool,
}

impl Cutoff {
    pub const NONE: Cutoff = Cutoff { bytes: usize::MAX, counts_rest: true };
}

/// The result of a range without its rows.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct RangeSummary {
    pub rows: usize,
    /// The encoded length of the rows as fields of a protobuf message.
    pub bytes: usize,
    pub more: bool,
    pub count: usize,
}

/// The memory that rows take, in bytes.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct RowSizes {
    pub total: usize,
    pub largest: usize,
}

impl RowSizes {
    /// Adds a row of this encoded length.
    pub fn add(&mut self, length: usize) {
        self.total += ROW_OVERHEAD + length;
        self.largest = self.largest.max(ROW_OVERHEAD + length);
    }
}

/// What a read produces.
pub(super) enum Output<'a> {
    Rows(&'a mut Vec<KeyValueBytes>),
    /// Values are not read if the engine knows their lengths.
    Sizes(&'a mut RowSizes),
}

/// Looking up a row's length takes about as long as reading this many bytes.
const LOOKUP_BYTES: usize = 512;

/// A range request, with the snapshot and the value reader for its next step.
pub(super) struct RangeRead<'a, 'e> {
    pub store: &'a Snapshot,
    /// The leases as of the same change as `store`.
    pub leases: Option<&'a LeaseTable>,
    pub values: &'a ValueReader<'e>,
    pub request: &'a RangeRequest,
    pub at: i64,
    pub cutoff: Cutoff,
}

impl RangeRead<'_, '_> {
    /// Whether the request needs no values, so that rows may be built from the key index.
    fn is_index_only(&self) -> bool {
        self.request.keys_only && self.request.sort_target() != SortTarget::Value
    }

    /// The lease of a key at the change `found`, or 0 for none. The lease table knows only the
    /// newest change of each key, so `None` means that the row has to be read.
    fn known_lease(&self, key: &[u8], found: KeyRevision) -> Option<i64> {
        let (leases, now) = (self.leases?, self.store.revision);
        let is_newest = self.at == now
            || self.store.find(key, now).is_some_and(|newest| newest.modified == found.modified);
        is_newest.then(|| leases.lease_of(key).map_or(0, |lease| lease.0))
    }

    /// Whether a key passes the request's revision filters. A bound of 0 means no bound.
    fn passes(&self, found: KeyRevision) -> bool {
        let request = self.request;
        let within = |value: i64, min: i64, max: i64| {
            (max == 0 || value <= max) && (min == 0 || value >= min)
        };
        within(found.modified.main, request.min_mod_revision, request.max_mod_revision)
            && within(found.created, request.min_create_revision, request.max_create_revision)
    }

    fn add_row(
        &self,
        key: &[u8],
        found: KeyRevision,
        meter: &mut Meter,
        summary: &mut RangeSummary,
        output: &mut Output<'_>,
    ) -> Result<(), ReadError> {
        let length = match output {
            Output::Rows(rows) => rows.push_mut(self.row(key, found, meter)?).0.len(),
            Output::Sizes(sizes) => {
                let length = self.row_length(key, found, meter)?;
                sizes.add(length);
                length
            }
        };
        summary.rows += 1;
        summary.bytes += 1 + prost::length_delimiter_len(length) + length;
        Ok(())
    }

    fn row_length(
        &self,
        key: &[u8],
        found: KeyRevision,
        meter: &mut Meter,
    ) -> Result<usize, ReadError> {
        if !self.request.keys_only
            && let Some(length) = self.store.length_hint(self.values, found.modified)?
        {
            meter.add_row(length.min(LOOKUP_BYTES));
            return Ok(length);
        }
        Ok(self.row(key, found, meter)?.0.len())
    }

    fn row(
        &self,
        key: &[u8],
        found: KeyRevision,
        meter: &mut Meter,
    ) -> Result<KeyValueBytes, ReadError> {
        let KeyRevision { modified, created: create_revision, version } = found;
        if self.is_index_only()
            && let Some(lease) = self.known_lease(key, found)
        {
            let mod_revision = modified.main;
            let row =
                KeyValueRef { key, create_revision, mod_revision, version, value: &[], lease };
            let row = row.encode();
            meter.add_row(row.0.len());
            return Ok(row);
        }
        let stored = self.store.value(self.values, modified)?;
        meter.add_row(stored.0.len());
        if !self.request.keys_only {
            return Ok(stored);
        }
        let kv = peek(&stored.0).ok_or(ReadError::Damaged(modified))?;
        Ok(KeyValueRef { value: &[], ..kv }.encode())
    }

    fn rank(
        &self,
        position: usize,
        found: KeyRevision,
        meter: &mut Meter,
    ) -> Result<Rank, ReadError> {
        let descends = self.request.sort_order() == SortOrder::Descend;
        let number = match self.request.sort_target() {
            SortTarget::Key => position as i64,
            SortTarget::Version => found.version,
            SortTarget::Create => found.created,
            SortTarget::Mod => found.modified.main,
            SortTarget::Value => {
                let stored = self.store.value(self.values, found.modified)?;
                meter.add_row(stored.0.len());
                let value = peek(&stored.0).ok_or(ReadError::Damaged(found.modified))?.value;
                return Ok(match descends {
                    true => Rank::Descending(Reverse(value.into())),
                    false => Rank::Ascending(value.into()),
                });
            }
        };
        Ok(Rank::Number(if descends { !number } else { number }))
    }
}

/// The progress of a range read. The read first selects rows, and then counts the remaining keys.
/// If the rows have to be sorted, their values are read in a final phase.
#[derive(Default)]
pub(super) struct RangeScan {
    cursor: Cursor,
    /// The number of keys that have passed the filters.
    matched: usize,
    has_selected: bool,
    pub sort: TopRows,
    pub summary: RangeSummary,
}

impl RangeScan {
    /// Adds the next rows of the reply to `output`. Returns whether the reply is complete.
    pub fn step(
        &mut self,
        read: &RangeRead<'_, '_>,
        meter: &mut Meter,
        output: &mut Output<'_>,
    ) -> Result<bool, ReadError> {
        let RangeRead { store, request, at, cutoff, .. } = *read;
        let keys = Keys { store, key: &request.key, range_end: &request.range_end, at };
        if !request.count_only && !self.has_selected && !self.select(read, keys, meter, output)? {
            return Ok(false);
        }
        self.has_selected = true;
        if (cutoff.counts_rest || request.count_only)
            && !self.cursor.count(keys, meter, &mut self.summary.count)
        {
            return Ok(false);
        }
        while !meter.is_spent()
            && let Some(best) = self.sort.pop_best()
        {
            read.add_row(&best.key, best.found, meter, &mut self.summary, output)?;
        }
        Ok(self.sort.is_empty())
    }

    fn select(
        &mut self,
        read: &RangeRead<'_, '_>,
        keys: Keys<'_>,
        meter: &mut Meter,
        output: &mut Output<'_>,
    ) -> Result<bool, ReadError> {
        let RangeScan { cursor, matched, sort, summary, .. } = self;
        let limit = usize::try_from(read.request.limit).ok().filter(|limit| *limit > 0);
        let limit = limit.unwrap_or(usize::MAX);
        let in_key_order = is_in_key_order(read.request);
        cursor.visit(keys, meter, |key, found, meter| {
            summary.count += 1;
            if !read.passes(found) {
                return Ok(true);
            }
            *matched += 1;
            summary.more = *matched > limit || summary.bytes >= read.cutoff.bytes;
            if in_key_order {
                if !summary.more {
                    read.add_row(key, found, meter, summary, output)?;
                }
                return Ok(!summary.more);
            }
            let rank = read.rank(*matched, found, meter)?;
            let key: Box<[u8]> = if read.is_index_only() { key.into() } else { Box::default() };
            meter.spent.bytes += key.len() as u64;
            sort.offer(Row { rank, position: *matched, found, key }, limit);
            Ok(true)
        })
    }
}
