//! Pre-encodes everything in a response except its rows (the key-value pairs), so that the rows can
//! be filled in a few at a time.

use std::collections::VecDeque;

use prost::Message;
use prost::encoding::{WireType, encode_key, encode_varint, message};
use quorate_core::header::header;
use quorate_core::mvcc::query::QuerySummary;
use quorate_core::mvcc::range::RangeSummary;
use quorate_proto::json::{self, Json};
use quorate_proto::{KeyValueBytes, etcdserverpb as pb};
use tonic::Status;

use super::cursor::Rows;

/// The protobuf field numbers of `RangeResponse.kvs`, `TxnResponse.responses` and
/// `ResponseOp.response_range`.
const KVS: u32 = 2;
const RESPONSES: u32 = 3;
const RESPONSE_RANGE: u32 = 1;

/// The response to a range or to a read-only transaction.
pub trait QueryResponse: Message + Json + 'static {
    fn of(summary: &QuerySummary, rows: Rows) -> Self;

    fn protobuf_layout(summary: &QuerySummary) -> Layout;
}

impl QueryResponse for pb::RangeResponse {
    fn of(summary: &QuerySummary, rows: Rows) -> Self {
        summary.range_response(rows)
    }

    fn protobuf_layout(summary: &QuerySummary) -> Layout {
        let mut layout = Layout::default();
        layout.add_range(summary.header, &summary.ranges[0]);
        layout
    }
}

impl QueryResponse for pb::TxnResponse {
    fn of(summary: &QuerySummary, rows: Rows) -> Self {
        summary.txn_response(rows)
    }

    fn protobuf_layout(summary: &QuerySummary) -> Layout {
        let (succeeded, inner_header) = (summary.succeeded, header(summary.revision));
        let head = pb::TxnResponse { header: summary.header, succeeded, responses: Vec::new() };
        let mut layout = Layout { tail: head.encode_to_vec(), ..Layout::default() };
        for range in &summary.ranges {
            let inner = without_rows(inner_header, range).encoded_len() + range.bytes;
            let outer = 1 + prost::length_delimiter_len(inner) + inner;
            for (field, length) in [(RESPONSES, outer), (RESPONSE_RANGE, inner)] {
                encode_key(field, WireType::LengthDelimited, &mut layout.tail);
                encode_varint(length as u64, &mut layout.tail);
            }
            layout.add_range(inner_header, range);
        }
        layout
    }
}

fn without_rows(header: Option<pb::ResponseHeader>, range: &RangeSummary) -> pb::RangeResponse {
    pb::RangeResponse { header, kvs: Vec::new(), more: range.more, count: range.count as i64 }
}

/// Appends a message as JSON.
pub fn put_json(message: &impl Json, out: &mut Vec<u8>) -> Result<(), Status> {
    json::encode(message, out).map_err(|error| {
        Status::internal(format!("a stored key and value cannot be read: {error}"))
    })
}

/// The pre-encoded parts of a response that have not been written yet. The rows are not included.
#[derive(Default)]
pub struct Layout {
    is_json: bool,
    /// For each remaining non-empty range, the bytes that precede its rows and the number of rows.
    ranges: VecDeque<(Vec<u8>, usize)>,
    /// The bytes that follow the last row.
    tail: Vec<u8>,
    /// Rows left in the current range.
    rows_left: usize,
}

impl Layout {
    /// Builds the JSON layout: encodes the response with one placeholder row (`{}`) in each
    /// non-empty range, and splits the text at the placeholders.
    pub fn json<R: Json>(
        summary: &QuerySummary,
        response: fn(&QuerySummary, Rows) -> R,
    ) -> Result<Self, Status> {
        let mut sample = summary.clone();
        sample.ranges.iter_mut().for_each(|range| range.rows = range.rows.min(1));
        let counts = summary.ranges.iter().map(|range| range.rows).filter(|rows| *rows > 0);
        let rows = counts.clone().map(|_| KeyValueBytes::default()).collect();
        let mut text = Vec::new();
        put_json(&response(&sample, rows), &mut text)?;
        let (mut ranges, mut start) = (VecDeque::new(), 0);
        for (list, rows) in memchr::memmem::find_iter(&text, "[{}]").zip(counts) {
            ranges.push_back((text[start..=list].to_vec(), rows));
            start = list + "[{}".len();
        }
        Ok(Layout { is_json: true, ranges, tail: text.split_off(start), rows_left: 0 })
    }

    fn add_range(&mut self, header: Option<pb::ResponseHeader>, range: &RangeSummary) {
        pb::RangeResponse { header, ..Default::default() }.encode_raw(&mut self.tail);
        if range.rows > 0 {
            self.ranges.push_back((std::mem::take(&mut self.tail), range.rows));
        }
        without_rows(None, range).encode_raw(&mut self.tail);
    }

    /// Returns the number of bytes left to write, not counting rows.
    pub fn overhead(&self) -> usize {
        self.ranges.iter().map(|(before, _)| before.len()).sum::<usize>() + self.tail.len()
    }

    /// Appends `rows` to `out`, with the pre-encoded bytes that belong before, between and after
    /// them.
    pub fn write(&mut self, rows: Rows, out: &mut Vec<u8>) -> Result<(), Status> {
        for row in rows {
            if self.rows_left == 0 {
                let (before, rows) = self.ranges.pop_front().expect("the size pass saw each row");
                out.extend(before);
                self.rows_left = rows;
            } else if self.is_json {
                out.push(b',');
            }
            self.rows_left -= 1;
            if self.is_json { put_json(&row, out)? } else { message::encode(KVS, &row, out) }
        }
        if self.rows_left == 0 && self.ranges.is_empty() {
            out.append(&mut self.tail);
        }
        Ok(())
    }
}
