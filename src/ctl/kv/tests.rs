//! Tests the output of key-value responses in every format. The expected output is from etcdctl
//! 3.7.1.

use quorate_proto::KeyValue;

use super::*;
use crate::output::{Format, Printer};

const HEADER: pb::ResponseHeader = pb::ResponseHeader {
    cluster_id: 0xabc,
    member_id: u64::MAX,
    revision: 4,
    raft_term: 2,
    leader_id: 0,
};

fn pair(key: &'static [u8], value: &'static [u8]) -> quorate_proto::KeyValueBytes {
    let (key, value) = (Bytes::from_static(key), Bytes::from_static(value));
    let pair =
        KeyValue { key, value, create_revision: 2, mod_revision: 3, version: 2, lease: 0x1f };
    (&pair).into()
}

fn range() -> pb::RangeResponse {
    let kvs = vec![pair(b"c\nx", b"\xff\x01\"<&>")];
    pb::RangeResponse { header: Some(HEADER), kvs, count: 1, more: false }
}

fn shown(reply: &dyn Reply, format: Format, hex: bool) -> String {
    let printer = Printer::new(format, hex);
    let page = Page::new(hex, false);
    let bytes = printer.render(reply, page).unwrap();
    // A lossy conversion is fine, because only one test checks non-UTF-8 output.
    String::from_utf8_lossy(&bytes).into_owned()
}

#[test]
fn a_range_in_every_format() {
    assert_eq!(
        shown(&range(), Format::Simple, true),
        "\\x63\\x0a\\x78\n\\xff\\x01\\x22\\x3c\\x26\\x3e\n"
    );
    assert_eq!(
        shown(&range(), Format::Json, false),
        "{\"header\":{\"cluster_id\":2748,\"member_id\":18446744073709551615,\"revision\":4,\"raft_term\":2},\
         \"kvs\":[{\"key\":\"Ywp4\",\"create_revision\":2,\"mod_revision\":3,\"version\":2,\
         \"value\":\"/wEiPCY+\",\"lease\":31}],\"count\":1}\n"
    );
    let fields = shown(&range(), Format::Fields, true);
    let wanted = r#""ClusterID" : abc
"MemberID" : ffffffffffffffff
"Revision" : 4
"RaftTerm" : 2
"Key" : "c\nx"
"CreateRevision" : 2
"ModRevision" : 3
"Version" : 2
"Value" : "\xff\x01\"<&>"
"Lease" : 000000000000001f
"More" : false
"Count" : 1
"#;
    assert_eq!(fields, wanted);
    let printer = Printer::new(Format::Protobuf, false);
    let message = printer.render(&range(), Page::default()).unwrap();
    assert_eq!(prost::Message::decode(&message[..]), Ok(range()));
    let failure = Printer::new(Format::Table, false).render(&range(), Page::default()).unwrap_err();
    assert_eq!((failure.code, &*failure.message), (4, "table not supported as output format"));
}

#[test]
fn bytes_are_printed_as_they_are() {
    let bytes = Printer::new(Format::Simple, false).render(&range(), Page::default()).unwrap();
    assert_eq!(bytes, b"c\nx\n\xff\x01\"<&>\n");
    let values = Page::new(false, true);
    let bytes = Printer::new(Format::Simple, false).render(&range(), values).unwrap();
    assert_eq!(bytes, b"\xff\x01\"<&>\n");
}

#[test]
fn a_transaction_has_the_answers_to_its_requests() {
    let answer = |response| pb::ResponseOp { response: Some(response) };
    let put = pb::PutResponse { header: None, prev_kv: Some(pair(b"a", b"1")) };
    let deleted = pb::DeleteRangeResponse { header: None, deleted: 2, prev_kvs: vec![] };
    let txn = pb::TxnResponse {
        header: Some(HEADER),
        succeeded: true,
        responses: vec![
            answer(Response::ResponsePut(put)),
            answer(Response::ResponseDeleteRange(deleted)),
        ],
    };
    assert_eq!(shown(&txn, Format::Simple, false), "SUCCESS\n\nOK\na\n1\n\n2\n");
    let json = shown(&txn, Format::Json, false);
    let wanted = "\"succeeded\":true,\"responses\":[{\"Response\":{\"response_put\":{\"prev_kv\":{\"key\":\"YQ==\",";
    assert!(json.contains(wanted), "{json}");
    assert!(
        json.ends_with("{\"Response\":{\"response_delete_range\":{\"deleted\":2}}}]}\n"),
        "{json}"
    );
}

#[test]
fn a_damaged_pair_is_an_error() {
    let damaged = quorate_proto::KeyValueBytes(Bytes::from_static(b"\x0a\xff"));
    let reply = pb::RangeResponse { kvs: vec![damaged], ..Default::default() };
    for format in [Format::Simple, Format::Json, Format::Fields] {
        let failure = Printer::new(format, false).render(&reply, Page::default()).unwrap_err();
        assert!(failure.message.starts_with("malformed reply: "), "{failure}");
    }
}
