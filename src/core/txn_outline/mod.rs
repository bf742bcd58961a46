//! Measures and validates an encoded transaction, one operation at a time.
//!
//! An operation of two bytes takes more than a hundred once it is decoded. So a transaction has to
//! be checked against `--max-txn-ops` before it is decoded whole. An outline takes the same memory
//! for any number of operations, and finds the same first error as [`validate::txn`], except for
//! duplicate keys.

mod json;
mod protobuf;

use prost::Message;
use prost::encoding::encoded_len_varint;
use quorate_proto::etcdserverpb as pb;

use crate::space::quota;
use crate::validate::{self, CheckError};

/// Why a transaction is refused.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Fault {
    Invalid(CheckError),
    /// It has operations or compares below more than [`NESTED_MAX`] nested transactions.
    TooDeep,
}

/// How many transactions can be nested below the outermost. prost decodes at most 100 levels of
/// messages, and each transaction takes two. Members of all releases must be able to decode the log
/// entry, so this cannot be raised to etcd's 127.
pub const NESTED_MAX: usize = 49;

/// The sizes and the first fault of a transaction.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug)]
pub struct Outline {
    compare: List,
    success: List,
    failure: List,
}

/// The outline of the compares, or of a branch.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug)]
struct List {
    length: usize,
    /// The sum of its entries.
    total: Summary,
}

/// The outline of an entry, or of consecutive entries, with all that is nested in them.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug)]
struct Summary {
    entries: usize,
    /// The encoded length.
    bytes: usize,
    cost: u64,
    writes: bool,
    is_too_deep: bool,
    /// The lowest limit of operations under which validation gets to `fault`, or to the end.
    ops_needed: usize,
    /// The first fault that does not depend on the limit of operations.
    fault: Option<Fault>,
}

/// The request of an operation.
enum Op {
    Range(pb::RangeRequest),
    Put(pb::PutRequest),
    Delete(pb::DeleteRangeRequest),
    Txn(Outline),
    /// A transaction that was not read.
    TooDeep,
}

impl Outline {
    /// Returns the first fault, under the limit `ops_max` of [`validate::txn`].
    ///
    /// # Errors
    /// Those of [`validate::txn`], except `DuplicateKey`, and `TooDeep`.
    pub fn check(&self, ops_max: usize) -> Result<(), Fault> {
        let total = self.total();
        if total.ops_needed > ops_max {
            return Err(Fault::Invalid(CheckError::TooManyOps));
        }
        total.fault.map_or(Ok(()), Err)
    }

    /// The lowest limit under which [`Outline::check`] does not fail with `TooManyOps`.
    pub fn ops_needed(&self) -> usize {
        self.total().ops_needed
    }

    /// The number of compares and operations, nested ones included.
    pub fn entries(&self) -> usize {
        self.total().entries
    }

    /// The length of the transaction in its canonical encoding.
    pub fn encoded_len(&self) -> usize {
        self.total().bytes
    }

    /// The bytes that the transaction counts against the quota, as in [`quota::cost`].
    pub fn cost(&self) -> u64 {
        self.total().cost
    }

    /// Whether any branch has a put or a delete.
    pub fn writes(&self) -> bool {
        self.total().writes
    }

    /// Whether a part is nested too deeply to be decoded. The outline lacks that part.
    pub fn is_too_deep(&self) -> bool {
        self.total().is_too_deep
    }

    fn total(&self) -> Summary {
        let Outline { compare, success, failure } = self;
        let total = compare.total.then(success.total).then(failure.total);
        Summary {
            cost: success.total.cost.max(failure.total.cost),
            ops_needed: total.ops_needed + compare.length.max(success.length).max(failure.length),
            ..total
        }
    }
}

impl List {
    fn add_compare(&mut self, compare: &pb::Compare) {
        let checked = if compare.key.is_empty() { Err(CheckError::EmptyKey) } else { Ok(()) };
        self.add(Summary::of(compare, checked));
    }

    fn add_op(&mut self, op: Option<Op>) {
        let request = match op {
            None => return self.add(Summary::of(&(), Err(CheckError::EmptyOp))),
            Some(Op::Range(range)) => Summary::of(&range, validate::range(&range)),
            Some(Op::Put(put)) => {
                let cost = quota::put_cost(&put);
                Summary { cost, writes: true, ..Summary::of(&put, validate::put(&put)) }
            }
            Some(Op::Delete(delete)) => {
                Summary { writes: true, ..Summary::of(&delete, validate::delete_range(&delete)) }
            }
            Some(Op::Txn(nested)) => nested.total(),
            Some(Op::TooDeep) => {
                Summary { is_too_deep: true, fault: Some(Fault::TooDeep), ..Summary::default() }
            }
        };
        self.add(request.in_field());
    }

    fn add(&mut self, entry: Summary) {
        self.length += 1;
        self.total = self.total.then(Summary { entries: entry.entries + 1, ..entry.in_field() });
    }
}

impl Summary {
    fn of(message: &impl Message, checked: Result<(), CheckError>) -> Summary {
        let fault = checked.err().map(Fault::Invalid);
        Summary { bytes: message.encoded_len(), fault, ..Summary::default() }
    }

    /// Adds the key and the length that precede a message in a field.
    fn in_field(self) -> Summary {
        Summary { bytes: 1 + encoded_len_varint(self.bytes as u64) + self.bytes, ..self }
    }

    /// Appends the entries that are validated next.
    fn then(self, next: Summary) -> Summary {
        Summary {
            entries: self.entries + next.entries,
            bytes: self.bytes + next.bytes,
            cost: self.cost + next.cost,
            writes: self.writes || next.writes,
            is_too_deep: self.is_too_deep || next.is_too_deep,
            ops_needed: match self.fault {
                Some(_) => self.ops_needed,
                None => self.ops_needed.max(next.ops_needed),
            },
            fault: self.fault.or(next.fault),
        }
    }
}

#[cfg(test)]
mod tests;
