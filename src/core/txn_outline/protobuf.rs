//! Reads the outline of a `TxnRequest` from protobuf. prost decodes each compare and each request
//! other than a transaction.

use bytes::{Buf, Bytes};
use prost::encoding::{DecodeContext, WireType, decode_key, message, skip_field};
use prost::{DecodeError, Message};
use quorate_proto::etcdserverpb as pb;

use super::{NESTED_MAX, Op, Outline};

/// A message of this size is not too deep, because each level takes at least four bytes.
const SMALL: usize = 4 * (NESTED_MAX + 1);

impl Outline {
    /// Reads the outline of an encoded `TxnRequest`.
    ///
    /// # Errors
    /// If the message is malformed.
    pub fn of(message: Bytes) -> Result<Outline, DecodeError> {
        let mut outline = Outline::default();
        outline.merge(message, 0)?;
        Ok(outline)
    }

    /// Like [`Outline::of`], but returns `None` for a message so small that it can be decoded
    /// without harm.
    ///
    /// # Errors
    /// If the message is large and malformed.
    pub fn of_large(message: &Bytes) -> Result<Option<Outline>, DecodeError> {
        (message.len() > SMALL).then(|| Outline::of(message.clone())).transpose()
    }

    fn merge(&mut self, mut txn: Bytes, depth: usize) -> Result<(), DecodeError> {
        while txn.has_remaining() {
            match decode_key(&mut txn)? {
                (1, wire) => self.compare.add_compare(&merged(<_>::default(), wire, &mut txn)?),
                (2, wire) => self.success.add_op(op(content(wire, &mut txn)?, depth)?),
                (3, wire) => self.failure.add_op(op(content(wire, &mut txn)?, depth)?),
                (tag, wire) => skip_field(wire, tag, &mut txn, DecodeContext::default())?,
            }
        }
        Ok(())
    }
}

/// Reads a `RequestOp` of a transaction at `depth`. As in any oneof, a repeated field is merged,
/// and a different field replaces the earlier one.
fn op(mut op: Bytes, depth: usize) -> Result<Option<Op>, DecodeError> {
    let mut request = None;
    while op.has_remaining() {
        let ((tag, wire), op) = (decode_key(&mut op)?, &mut op);
        request = Some(match (tag, request) {
            (1, Some(Op::Range(range))) => Op::Range(merged(range, wire, op)?),
            (1, _) => Op::Range(merged(pb::RangeRequest::default(), wire, op)?),
            (2, Some(Op::Put(put))) => Op::Put(merged(put, wire, op)?),
            (2, _) => Op::Put(merged(pb::PutRequest::default(), wire, op)?),
            (3, Some(Op::Delete(delete))) => Op::Delete(merged(delete, wire, op)?),
            (3, _) => Op::Delete(merged(pb::DeleteRangeRequest::default(), wire, op)?),
            (4, earlier) => {
                let txn = content(wire, op)?;
                if depth == NESTED_MAX && !txn.is_empty() {
                    return Ok(Some(Op::TooDeep));
                }
                let mut nested = if let Some(Op::Txn(it)) = earlier { it } else { <_>::default() };
                nested.merge(txn, depth + 1)?;
                Op::Txn(nested)
            }
            (_, earlier) => {
                skip_field(wire, tag, op, DecodeContext::default())?;
                request = earlier;
                continue;
            }
        });
    }
    Ok(request)
}

fn merged<M: Message>(mut into: M, wire: WireType, from: &mut Bytes) -> Result<M, DecodeError> {
    message::merge(wire, &mut into, from, DecodeContext::default())?;
    Ok(into)
}

/// Takes the value of a length-delimited field, without a copy.
fn content(wire: WireType, from: &mut Bytes) -> Result<Bytes, DecodeError> {
    let mut content = Bytes::new();
    prost::encoding::bytes::merge(wire, &mut content, from, DecodeContext::default())?;
    Ok(content)
}
