//! The key-value commands, and the formatting of their responses.

pub mod compaction;
pub mod compare;
pub mod del;
pub mod get;
pub mod put;
pub mod txn;
pub mod words;

use bytes::Bytes;
use quorate_proto::etcdserverpb as pb;
use quorate_proto::etcdserverpb::response_op::Response;

use crate::output::{Page, Reply, Unsupported, as_message};
use crate::values::prefix_end;

/// The start of the key space when used as `key`, and its end when used as `range_end`.
const ZERO: Bytes = Bytes::from_static(b"\0");

/// Returns the range of all keys with the prefix `key`.
pub fn prefix_range(key: Bytes) -> (Bytes, Bytes) {
    match key.is_empty() {
        true => (ZERO, ZERO),
        false => (key.clone(), prefix_end(&key)),
    }
}

/// Returns the range from `key` to the end of the key space.
pub fn open_range(key: Bytes) -> (Bytes, Bytes) {
    (if key.is_empty() { ZERO } else { key }, ZERO)
}

impl Reply for pb::RangeResponse {
    fn simple(&self, page: &mut Page) {
        self.kvs.iter().for_each(|pair| page.pair(pair));
    }

    fn fields(&self, page: &mut Page) -> Result<(), Unsupported> {
        page.header(self.header.as_ref());
        self.kvs.iter().for_each(|pair| page.pair_fields("", pair));
        page.field("More", self.more);
        page.field("Count", self.count);
        Ok(())
    }

    as_message!();
}

impl Reply for pb::PutResponse {
    fn simple(&self, page: &mut Page) {
        page.line("OK");
        self.prev_kv.iter().for_each(|pair| page.pair(pair));
    }

    fn fields(&self, page: &mut Page) -> Result<(), Unsupported> {
        page.header(self.header.as_ref());
        self.prev_kv.iter().for_each(|pair| page.pair_fields("Prev", pair));
        Ok(())
    }

    as_message!();
}

impl Reply for pb::DeleteRangeResponse {
    fn simple(&self, page: &mut Page) {
        page.line(self.deleted);
        self.prev_kvs.iter().for_each(|pair| page.pair(pair));
    }

    fn fields(&self, page: &mut Page) -> Result<(), Unsupported> {
        page.header(self.header.as_ref());
        page.field("Deleted", self.deleted);
        self.prev_kvs.iter().for_each(|pair| page.pair_fields("Prev", pair));
        Ok(())
    }

    as_message!();
}

/// Returns the response to one operation of a transaction.
fn part(response: &pb::ResponseOp) -> Option<&dyn Reply> {
    match response.response.as_ref()? {
        Response::ResponseRange(range) => Some(range),
        Response::ResponsePut(put) => Some(put),
        Response::ResponseDeleteRange(deleted) => Some(deleted),
        Response::ResponseTxn(txn) => Some(txn),
    }
}

impl Reply for pb::TxnResponse {
    fn simple(&self, page: &mut Page) {
        page.line(if self.succeeded { "SUCCESS" } else { "FAILURE" });
        for part in self.responses.iter().filter_map(part) {
            page.line("");
            part.simple(page);
        }
    }

    fn fields(&self, page: &mut Page) -> Result<(), Unsupported> {
        page.header(self.header.as_ref());
        page.field("Succeeded", self.succeeded);
        self.responses.iter().filter_map(part).try_for_each(|part| part.fields(page))
    }

    as_message!();
}

#[cfg(test)]
mod tests;
