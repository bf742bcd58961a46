//! Runs a read in steps of bounded cost.
//!
//! Each step may use a newer snapshot of the same store. Until the read ends, the caller must keep
//! compaction from dropping [`QueryScan::oldest_revision`] or any later revision.

use quorate_proto::KeyValueBytes;
use quorate_proto::etcdserverpb as pb;
use quorate_proto::etcdserverpb::request_op::Request as Op;
use quorate_proto::etcdserverpb::response_op::Response as OpResponse;
use smallvec::SmallVec;

use super::compare::CompareScan;
use super::cursor::Meter;
pub use super::cursor::ROW_OVERHEAD;
use super::range::{Cutoff, Output, RangeRead, RangeScan, RangeSummary, RowSizes};
use super::{ReadError, Snapshot, ValueReader, check_readable};
use crate::admission::Cost;
use crate::header::header;
use crate::lease::LeaseTable;

/// A request that only reads.
#[derive(Clone, Debug)]
pub enum Query {
    Range(pb::RangeRequest, Cutoff),
    /// A transaction whose operations are all ranges.
    Txn(pb::TxnRequest),
}

impl Query {
    fn compares(&self) -> &[pb::Compare] {
        match self {
            Query::Range(..) => &[],
            Query::Txn(txn) => &txn.compare,
        }
    }

    /// The range request at position `index` of the success or failure branch, as `succeeded`
    /// selects.
    fn range(&self, succeeded: bool, index: usize) -> Option<(&pb::RangeRequest, Cutoff)> {
        match self {
            Query::Range(range, cutoff) => (index == 0).then_some((range, *cutoff)),
            Query::Txn(txn) => {
                let branch = if succeeded { &txn.success } else { &txn.failure };
                let Some(Op::RequestRange(range)) = &branch.get(index)?.request else {
                    unreachable!("a transaction with a write goes through the log");
                };
                Some((range, Cutoff::NONE))
            }
        }
    }
}

/// The result of a query without its rows.
#[derive(Clone, PartialEq, Debug)]
pub struct QuerySummary {
    pub header: Option<pb::ResponseHeader>,
    /// The store's revision when the query began.
    pub revision: i64,
    /// Whether all compares held.
    pub succeeded: bool,
    pub ranges: SmallVec<RangeSummary, 1>,
}

impl QuerySummary {
    /// Builds the response to a complete [`Query::Range`].
    pub fn range_response(&self, kvs: Vec<KeyValueBytes>) -> pb::RangeResponse {
        let RangeSummary { more, count, .. } = self.ranges[0];
        pb::RangeResponse { header: self.header, kvs, more, count: count as i64 }
    }

    /// Builds the response to a complete [`Query::Txn`]. `rows` holds the rows of all its ranges in
    /// order, or is empty.
    pub fn txn_response(&self, rows: Vec<KeyValueBytes>) -> pb::TxnResponse {
        let mut rows = rows.into_iter();
        let responses = self.ranges.iter().map(|range| pb::ResponseOp {
            response: Some(OpResponse::ResponseRange(pb::RangeResponse {
                header: header(self.revision),
                kvs: rows.by_ref().take(range.rows).collect(),
                more: range.more,
                count: range.count as i64,
            })),
        });
        let responses = responses.collect();
        pb::TxnResponse { header: self.header, succeeded: self.succeeded, responses }
    }
}

/// The progress of a query. Every call of a method must be passed the same query.
pub struct QueryScan {
    /// The compact revision when the query began.
    compacted: i64,
    compared: usize,
    compare: CompareScan,
    range: RangeScan,
    /// The result so far. It includes only completed ranges.
    pub summary: QuerySummary,
    /// The total cost of all steps so far.
    pub cost: Cost,
}

impl QueryScan {
    /// Begins a query at the revision of `store`. Its response gets `header`.
    pub fn new(store: &Snapshot, header: Option<pb::ResponseHeader>) -> Self {
        Self::at(store.revision, store.compact_revision, header)
    }

    fn at(revision: i64, compacted: i64, header: Option<pb::ResponseHeader>) -> Self {
        QueryScan {
            compacted,
            compared: 0,
            compare: CompareScan::default(),
            range: RangeScan::default(),
            summary: QuerySummary { header, revision, succeeded: true, ranges: SmallVec::new() },
            cost: Cost::default(),
        }
    }

    /// Restarts the query at the same revision.
    pub fn rewind(&mut self) {
        *self = Self::at(self.summary.revision, self.compacted, self.summary.header);
    }

    /// The oldest revision that `query` may read.
    pub fn oldest_revision(&self, query: &Query) -> i64 {
        let branch = |succeeded| (0..).map_while(move |index| query.range(succeeded, index));
        let asked = branch(true).chain(branch(false)).map(|(range, _)| range.revision);
        asked.filter(|at| *at >= self.compacted.max(1)).fold(self.summary.revision, i64::min)
    }

    /// The bytes of memory that the current range's sort holds between steps.
    pub fn sort_bytes(&self) -> usize {
        self.range.sort.bytes()
    }

    /// The protobuf length of all rows so far.
    pub fn row_bytes(&self) -> usize {
        self.summary.ranges.iter().chain([&self.range.summary]).map(|range| range.bytes).sum()
    }

    /// Runs one step, and appends the next rows of the response to `rows`. The step exceeds `limit`
    /// by at most the size of one value. Returns whether the query is complete. `leases` must be as
    /// of the same change as `store`.
    ///
    /// The scan cannot be resumed after an error.
    pub fn step(
        &mut self,
        query: &Query,
        store: &Snapshot,
        leases: &LeaseTable,
        values: &ValueReader<'_>,
        limit: Cost,
        rows: &mut Vec<KeyValueBytes>,
    ) -> Result<bool, ReadError> {
        self.advance(query, store, leases, values, limit, Output::Rows(rows))
    }

    /// Like [`QueryScan::step`], but only adds the rows' sizes to `sizes`. They may come from
    /// [`engine_api::View::length_hint`], so the caller must compare them with the rows.
    pub fn measure(
        &mut self,
        query: &Query,
        store: &Snapshot,
        leases: &LeaseTable,
        values: &ValueReader<'_>,
        limit: Cost,
        sizes: &mut RowSizes,
    ) -> Result<bool, ReadError> {
        self.advance(query, store, leases, values, limit, Output::Sizes(sizes))
    }

    fn advance(
        &mut self,
        query: &Query,
        store: &Snapshot,
        leases: &LeaseTable,
        values: &ValueReader<'_>,
        limit: Cost,
        mut output: Output<'_>,
    ) -> Result<bool, ReadError> {
        let mut meter = Meter::new(limit);
        let is_complete = self.compare(query, store, values, &mut meter)?
            && self.read(query, store, leases, values, &mut meter, &mut output)?;
        self.cost += meter.spent;
        Ok(is_complete)
    }

    fn compare(
        &mut self,
        query: &Query,
        store: &Snapshot,
        values: &ValueReader<'_>,
        meter: &mut Meter,
    ) -> Result<bool, ReadError> {
        while self.summary.succeeded
            && let Some(compare) = query.compares().get(self.compared)
        {
            match self.compare.step(store, values, compare, self.summary.revision, meter)? {
                Some(holds) => self.summary.succeeded = holds,
                None => return Ok(false),
            }
            self.compare = CompareScan::default();
            self.compared += 1;
        }
        Ok(true)
    }

    fn read(
        &mut self,
        query: &Query,
        store: &Snapshot,
        leases: &LeaseTable,
        values: &ValueReader<'_>,
        meter: &mut Meter,
        output: &mut Output<'_>,
    ) -> Result<bool, ReadError> {
        let QuerySummary { revision, succeeded, ref mut ranges, .. } = self.summary;
        while let Some((request, cutoff)) = query.range(succeeded, ranges.len()) {
            let asked = request.revision;
            // As in etcd, a negative revision is validated only in a transaction. A plain range
            // treats it as the current revision.
            if asked > 0 || (asked < 0 && matches!(query, Query::Txn(_))) {
                check_readable(asked, self.compacted, revision)?;
            }
            let at = if asked > 0 { asked } else { revision };
            let read = RangeRead { store, leases: Some(leases), values, request, at, cutoff };
            if !self.range.step(&read, meter, output)? {
                return Ok(false);
            }
            ranges.push(std::mem::take(&mut self.range).summary);
        }
        Ok(true)
    }
}
