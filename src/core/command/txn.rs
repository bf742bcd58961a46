//! Reads a transaction, as the generated code does.
//!
//! The generated code takes several calls for each level of a message, and a put in a transaction has three levels. The
//! transport and every applier read each transaction. So puts are read here, and all other fields by the generated code.

use bytes::Bytes;
use prost::encoding::decode_varint;
use prost::{DecodeError, Message};
use quorate_proto::etcdserverpb as pb;

/// The keys of fields: the number of the field, then three bits for the form of its value.
const FIRST_BYTES: u8 = 1 << 3 | 2;
const SECOND_BYTES: u8 = 2 << 3 | 2;
const THIRD_BYTES: u8 = 3 << 3 | 2;
const THIRD_NUMBER: u8 = 3 << 3;

/// Reads a `TxnRequest`; byte fields share the memory of `data`.
///
/// # Errors
/// Those of the generated code.
pub fn decode_txn(data: Bytes) -> Result<pb::TxnRequest, DecodeError> {
    match usual(&data) {
        Some(txn) => Ok(txn),
        None => pb::TxnRequest::decode(data),
    }
}

/// `None` for a transaction that is damaged, or has unknown fields.
fn usual(data: &Bytes) -> Option<pb::TxnRequest> {
    let (mut rest, mut successes) = (&data[..], 0);
    while !rest.is_empty() {
        successes += usize::from(field(&mut rest)?.0 == SECOND_BYTES);
    }
    let mut txn = pb::TxnRequest { success: Vec::with_capacity(successes), ..Default::default() };
    let mut rest = &data[..];
    while !rest.is_empty() {
        let before = rest;
        let (key, op) = field(&mut rest)?;
        let branch = match key {
            SECOND_BYTES => Some(&mut txn.success),
            THIRD_BYTES => Some(&mut txn.failure),
            _ => None,
        };
        match branch.and_then(|branch| Some((branch, put(data, op)?))) {
            Some((branch, put)) => {
                let request = Some(pb::request_op::Request::RequestPut(put));
                branch.push(pb::RequestOp { request });
            }
            None => txn.merge(data.slice_ref(&before[..before.len() - rest.len()])).ok()?,
        }
    }
    Some(txn)
}

/// The put in a `RequestOp`, which lies in `data`. `None` unless it has a key, a value and a lease at most.
fn put(data: &Bytes, mut op: &[u8]) -> Option<pb::PutRequest> {
    let (SECOND_BYTES, mut rest) = field(&mut op)? else { return None };
    let mut put = pb::PutRequest::default();
    while let [key, behind @ ..] = rest {
        match *key {
            FIRST_BYTES => put.key = data.slice_ref(field(&mut rest)?.1),
            SECOND_BYTES => put.value = data.slice_ref(field(&mut rest)?.1),
            THIRD_NUMBER => {
                rest = behind;
                put.lease = decode_varint(&mut rest).ok()? as i64;
            }
            _ => return None,
        }
    }
    op.is_empty().then_some(put)
}

/// Takes the first field off `bytes`, if it is one of the first three and has bytes. Answers its key and its value.
fn field<'b>(bytes: &mut &'b [u8]) -> Option<(u8, &'b [u8])> {
    let (key, length, rest) = match **bytes {
        [key, length @ 0..0x80, ref rest @ ..] => (key, usize::from(length), rest),
        [key, ref rest @ ..] => {
            let mut rest = rest;
            let length = decode_varint(&mut rest).ok()?;
            (key, usize::try_from(length).ok()?, rest)
        }
        [] => return None,
    };
    let value;
    (value, *bytes) = rest.split_at_checked(length)?;
    matches!(key, FIRST_BYTES | SECOND_BYTES | THIRD_BYTES).then_some((key, value))
}

#[cfg(test)]
mod tests {
    use fastrand::Rng;
    use pb::request_op::Request;

    use super::*;

    fn bytes(rng: &mut Rng) -> Bytes {
        let length = if rng.u8(..8) == 0 { rng.usize(100..200) } else { rng.usize(..4) };
        (0..length).map(|_| rng.u8(..32)).collect()
    }

    fn op(rng: &mut Rng) -> pb::RequestOp {
        let key = bytes(rng);
        let request = match rng.u8(..12) {
            0 => None,
            1 => Some(Request::RequestRange(pb::RangeRequest { key, ..Default::default() })),
            2 => Some(Request::RequestTxn(txn(rng))),
            _ => Some(Request::RequestPut(pb::PutRequest {
                key,
                value: bytes(rng),
                lease: if rng.bool() { rng.i64(..) } else { 0 },
                prev_kv: rng.u8(..8) == 0,
                ..Default::default()
            })),
        };
        pb::RequestOp { request }
    }

    fn txn(rng: &mut Rng) -> pb::TxnRequest {
        let compare = |rng: &mut Rng| pb::Compare { key: bytes(rng), ..Default::default() };
        pb::TxnRequest {
            compare: (0..rng.u8(..2)).map(|_| compare(rng)).collect(),
            success: (0..rng.u8(..4)).map(|_| op(rng)).collect(),
            failure: (0..rng.u8(..2)).map(|_| op(rng)).collect(),
        }
    }

    #[test]
    fn whole_and_damaged_transactions_are_read_as_by_the_generated_code() {
        for seed in 0..20_000 {
            let rng = &mut Rng::with_seed(seed);
            let whole = txn(rng);
            let mut data = whole.encode_to_vec();
            assert_eq!(usual(&data.clone().into()), Some(whole), "seed {seed}");
            for _ in 0..data.len().min(3) {
                let at = rng.usize(..data.len());
                match rng.u8(..4) {
                    0 => drop(data.remove(at)),
                    1 => data[at] = rng.u8(..),
                    _ => data[at] = rng.u8(..32),
                }
                let data = Bytes::from(data.clone());
                assert_eq!(decode_txn(data.clone()), pb::TxnRequest::decode(data), "seed {seed}");
            }
        }
    }
}
