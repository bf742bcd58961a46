//! Finds the keys of a log entry without decoding it.

use super::txn::{FIRST_BYTES, SECOND_BYTES, as_bytes};

/// The first byte of an entry with such a request.
const PUT: u8 = 4 << 3 | 2;
const DELETE_RANGE: u8 = 5 << 3 | 2;
const TXN: u8 = 6 << 3 | 2;

/// The key of a put or a delete, or the keys that a transaction uses if it succeeds. This is only a hint: it checks
/// nothing, and passes over requests of an unusual form.
pub(crate) fn keys_in(mut data: &[u8]) -> impl Iterator<Item = &[u8]> {
    let (single, mut txn) = match as_bytes(&mut data) {
        Some((PUT | DELETE_RANGE, request)) => (Some(request), &[][..]),
        Some((TXN, txn)) => (None, txn),
        _ => (None, &[][..]),
    };
    let successes = std::iter::from_fn(move || as_bytes(&mut txn))
        .filter(|(field, _)| *field == SECOND_BYTES)
        .filter_map(|(_, mut op)| Some(as_bytes(&mut op)?.1));
    single.into_iter().chain(successes).filter_map(|mut request| {
        let (FIRST_BYTES, key) = as_bytes(&mut request)? else { return None };
        Some(key)
    })
}

#[cfg(test)]
mod tests {
    use quorate_proto::etcdserverpb as pb;
    use quorate_proto::etcdserverpb::request_op::Request;

    use super::*;
    use crate::command::{Command, Logged};

    #[test]
    fn the_keys_of_writes_are_found_and_damage_does_no_harm() {
        let put = |key: &'static str| pb::PutRequest {
            key: key.into(),
            value: vec![7; 200].into(),
            ..Default::default()
        };
        let delete = pb::DeleteRangeRequest { key: "d".into(), ..Default::default() };
        let op = |request| pb::RequestOp { request: Some(request) };
        let txn = pb::TxnRequest {
            compare: vec![pb::Compare { key: "c".into(), ..Default::default() }],
            success: vec![
                op(Request::RequestPut(put("s"))),
                op(Request::RequestDeleteRange(delete.clone())),
            ],
            failure: vec![op(Request::RequestPut(put("f")))],
        };
        for (command, keys) in [
            (Command::Put(put("p")), "p"),
            (Command::DeleteRange(delete), "d"),
            (Command::Txn(txn), "s d"),
            (Command::AuthEnable(Default::default()), ""),
        ] {
            let data = Logged::new(9, command).encode();
            assert_eq!(keys_in(&data).collect::<Vec<_>>().join(&b' '), keys.as_bytes());
            for at in 0..data.len() {
                let mut damaged = data.to_vec();
                damaged[at] ^= 0xff;
                assert!(keys_in(&damaged).chain(keys_in(&data[..at])).count() <= 4);
            }
        }
    }
}
