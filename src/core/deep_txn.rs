//! A transaction from etcd that prost does not decode, usually because of its depth.
//!
//! Only `--max-txn-ops` limits the depth in etcd. So nothing here recurses, and the levels are kept
//! side by side. A member proposes no such transaction, so no caller waits for its response.

use bytes::Bytes;
use quorate_proto::etcdserverpb as pb;
use quorate_proto::etcdserverpb::request_op::Request as Op;

use crate::lenient::{self, Field};

/// A transaction of any depth.
#[derive(Clone, PartialEq, Debug)]
pub struct DeepTxn {
    /// The encoded `TxnRequest`.
    pub data: Bytes,
    /// The outermost transaction, and then the nested ones.
    levels: Vec<Level>,
}

#[derive(Clone, PartialEq, Default, Debug)]
struct Level {
    compare: Vec<pb::Compare>,
    success: Vec<Step>,
    failure: Vec<Step>,
}

#[derive(Clone, PartialEq, Debug)]
enum Step {
    Plain(pb::RequestOp),
    /// A position in [`DeepTxn::levels`].
    Nested(usize),
}

impl DeepTxn {
    /// Reads an encoded `TxnRequest`. `None` if it is malformed.
    pub fn decode(data: Bytes) -> Option<DeepTxn> {
        const NESTED: u64 = 4;
        let (mut encoded, mut levels) = (vec![data.clone()], Vec::new());
        while let Some(mut fields) = encoded.get(levels.len()).cloned() {
            let mut level = Level::default();
            while !fields.is_empty() {
                let (branch, mut op) = match Field::take(&mut fields)? {
                    Field { number: 1, content: Some(compare), .. } => {
                        level.compare.push(lenient::decode(&compare)?);
                        continue;
                    }
                    Field { number: 2, content: Some(op), .. } => (&mut level.success, op),
                    Field { number: 3, content: Some(op), .. } => (&mut level.failure, op),
                    _ => continue,
                };
                // etcd encodes what it has decoded, so an operation has one request.
                while !op.is_empty() {
                    match Field::take(&mut op)? {
                        Field { number: NESTED, content: Some(txn), .. } => {
                            branch.push(Step::Nested(encoded.len()));
                            encoded.push(txn);
                        }
                        Field { number: 1..NESTED, content: Some(_), whole } => {
                            branch.push(Step::Plain(lenient::decode(&whole)?));
                        }
                        _ => {}
                    }
                }
            }
            levels.push(level);
        }
        Some(DeepTxn { data, levels })
    }

    /// Returns a transaction of two levels that needs the same rights, puts if this one may, and
    /// has the same effect on the state in which `holds` evaluates a compare.
    ///
    /// Each nested transaction has no compares. Its first branch has the operations that run, and
    /// its second, which never runs, all that the original reads and writes.
    pub fn flattened<E>(
        &self,
        mut holds: impl FnMut(&pb::Compare) -> Result<bool, E>,
    ) -> Result<pb::TxnRequest, E> {
        let mut branch = |steps: &[Step]| {
            let flattened = steps.iter().map(|step| match step {
                Step::Plain(op) => Ok(op.clone()),
                Step::Nested(_) => {
                    let (success, failure) = (self.chosen(step, &mut holds)?, self.all(step));
                    let nested = pb::TxnRequest { compare: Vec::new(), success, failure };
                    Ok(pb::RequestOp { request: Some(Op::RequestTxn(nested)) })
                }
            });
            flattened.collect::<Result<Vec<_>, E>>()
        };
        let Level { compare, success, failure } = &self.levels[0];
        let (success, failure) = (branch(success)?, branch(failure)?);
        Ok(pb::TxnRequest { compare: compare.clone(), success, failure })
    }

    /// The operations that `step` runs, in their order.
    fn chosen<E>(
        &self,
        step: &Step,
        holds: &mut impl FnMut(&pb::Compare) -> Result<bool, E>,
    ) -> Result<Vec<pb::RequestOp>, E> {
        let (mut ops, mut left) = (Vec::new(), vec![step]);
        while let Some(step) = left.pop() {
            match step {
                Step::Plain(op) => ops.push(op.clone()),
                Step::Nested(at) => {
                    let Level { compare, success, failure } = &self.levels[*at];
                    let succeeds =
                        compare.iter().try_fold(true, |all, it| Ok(all && holds(it)?))?;
                    left.extend(if succeeds { success } else { failure }.iter().rev());
                }
            }
        }
        Ok(ops)
    }

    /// The operations of all branches of `step`, and a range for each compare.
    fn all(&self, step: &Step) -> Vec<pb::RequestOp> {
        let (mut ops, mut left) = (Vec::new(), vec![step]);
        while let Some(step) = left.pop() {
            match step {
                Step::Plain(op) => ops.push(op.clone()),
                Step::Nested(at) => {
                    let Level { compare, success, failure } = &self.levels[*at];
                    ops.extend(compare.iter().map(|compare| {
                        let (key, range_end) = (compare.key.clone(), compare.range_end.clone());
                        let range = pb::RangeRequest { key, range_end, ..Default::default() };
                        pb::RequestOp { request: Some(Op::RequestRange(range)) }
                    }));
                    left.extend(success.iter().chain(failure));
                }
            }
        }
        ops
    }
}
