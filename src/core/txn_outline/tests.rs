use bytes::Bytes;
use proptest::prelude::*;
use quorate_proto::etcdserverpb::request_op::Request;
use quorate_proto::json;

use super::*;
use crate::command::Command;

fn op(request: Request) -> pb::RequestOp {
    pb::RequestOp { request: Some(request) }
}

/// Keys that are rarely empty, so that faults occur at every depth.
fn keys() -> impl Strategy<Value = Bytes> {
    (0..40_usize).prop_map(|length| vec![b'k'; length * 4].into())
}

fn txns_of(
    ops: impl Strategy<Value = pb::RequestOp> + Clone,
) -> impl Strategy<Value = pb::TxnRequest> {
    let compare = keys().prop_map(|key| pb::Compare { key, ..<_>::default() });
    let branch = prop::collection::vec(ops, 0..4);
    (prop::collection::vec(compare, 0..4), branch.clone(), branch)
        .prop_map(|(compare, success, failure)| pb::TxnRequest { compare, success, failure })
}

fn txns() -> impl Strategy<Value = pb::TxnRequest> {
    let leaf = (keys(), 0..40).prop_map(|(key, kind)| match kind {
        0 => pb::RequestOp::default(),
        1 => op(Request::RequestRange(pb::RangeRequest { key, sort_order: 9, ..<_>::default() })),
        2..10 => op(Request::RequestDeleteRange(pb::DeleteRangeRequest { key, ..<_>::default() })),
        10..20 => op(Request::RequestPut(pb::PutRequest { key, ..<_>::default() })),
        _ => op(Request::RequestRange(pb::RangeRequest { key, ..<_>::default() })),
    });
    let nest = |ops| txns_of(ops).prop_map(|txn| op(Request::RequestTxn(txn)));
    txns_of(leaf.prop_recursive(3, 30, 4, nest).boxed())
}

proptest! {
    #[test]
    fn an_outline_agrees_with_the_decoded_transaction(txn in txns()) {
        let outline = Outline::of(txn.encode_to_vec().into()).unwrap();
        for ops_max in 0..14 {
            let error = validate::txn(&txn, ops_max).err();
            let expected = error.filter(|error| *error != CheckError::DuplicateKey);
            prop_assert_eq!(outline.check(ops_max).err(), expected.map(Fault::Invalid));
        }
        let mut text = Vec::new();
        json::encode(&txn, &mut text).unwrap();
        prop_assert_eq!(json::decode::<Outline>(&text).unwrap(), outline);
        prop_assert_eq!(outline.encoded_len(), txn.encoded_len());
        prop_assert_eq!(outline.cost(), quota::cost(&Command::Txn(txn)));
    }
}

#[test]
fn exactly_what_prost_cannot_decode_is_too_deep() {
    let put = op(Request::RequestPut(pb::PutRequest { key: "k".into(), ..<_>::default() }));
    for (innermost, deepest) in [(vec![put], NESTED_MAX), (Vec::new(), NESTED_MAX + 1)] {
        let mut txn = pb::TxnRequest { success: innermost, ..<_>::default() };
        for depth in 0..60 {
            let message = Bytes::from(txn.encode_to_vec());
            let checked = Outline::of_large(&message).unwrap().map_or(Ok(()), |it| it.check(128));
            assert_eq!(checked.err(), (depth > deepest).then_some(Fault::TooDeep), "{depth}");
            assert_eq!(pb::TxnRequest::decode(message).is_err(), depth > deepest, "{depth}");
            txn = pb::TxnRequest { success: vec![op(Request::RequestTxn(txn))], ..<_>::default() };
        }
    }
}
