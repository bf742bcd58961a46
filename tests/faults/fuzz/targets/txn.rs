//! Fuzzes the outline of a transaction, against the decoders of the whole transaction.

use bytes::Bytes;
use prost::Message;
use quorate_core::command::Command;
use quorate_core::space::quota;
use quorate_core::txn_outline::{Fault, Outline};
use quorate_core::validate::{self, CheckError};
use quorate_proto::etcdserverpb::TxnRequest;
use quorate_proto::json;

use super::heap::bounded;

/// A `TxnRequest`, read both as protobuf and as JSON.
pub fn txn_outline(data: &[u8]) {
    let outline = bounded(data, 2, || Outline::of(Bytes::copy_from_slice(data)));
    match (TxnRequest::decode(data), outline) {
        (Ok(txn), outline) => agree(txn, outline.expect("prost reads it")),
        (Err(error), Ok(outline)) => {
            // Only the whole decoder counts unknown fields as levels.
            assert!(outline.is_too_deep() || error.to_string().contains("recursion"), "{error}");
        }
        (Err(_), Err(_)) => {}
    }
    match (json::decode::<TxnRequest>(data), bounded(data, 2, || json::decode::<Outline>(data))) {
        (Ok(txn), outline) => agree(txn, outline.expect("the generated code reads it")),
        (Err(error), outline) => assert_eq!(outline, Err(error)),
    }
}

fn agree(txn: TxnRequest, outline: Outline) {
    for ops_max in [0, 1, 2, 3, 5, 128] {
        let error = validate::txn(&txn, ops_max).err();
        let expected = error.filter(|error| *error != CheckError::DuplicateKey);
        assert_eq!(outline.check(ops_max).err(), expected.map(Fault::Invalid), "{ops_max}");
    }
    assert_eq!(outline.encoded_len(), txn.encoded_len());
    assert_eq!(outline.cost(), quota::cost(&Command::Txn(txn)));
}
