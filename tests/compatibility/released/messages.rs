//! Uses the types of etcd's messages and services as an external program would.

use bytes::Bytes;
use prost::Message;
use quorate_proto::etcdserverpb::kv_client::KvClient;
use quorate_proto::etcdserverpb::kv_server::{Kv, KvServer};
use quorate_proto::etcdserverpb::{
    self, PutRequest, PutResponse, RangeRequest, RangeResponse, request_op,
};
use quorate_proto::json::{self, Error, Input, Json, Object};
use quorate_proto::{
    DESCRIPTORS, KeyValue, KeyValueBytes, authpb, health, leasepb, membershippb, mvccpb, raftpb,
    snappb, v3electionpb, v3lockpb, walpb,
};
use tonic::transport::Channel;

/// The JSON of a message, and the message that is read from it.
fn through_json<T: Json>(message: &T) -> (String, T) {
    let mut text = Vec::new();
    json::encode(message, &mut text).expect("it can be written");
    let read = json::decode(&text).expect("it can be read");
    (String::from_utf8(text).expect("JSON is UTF-8"), read)
}

#[test]
fn messages_have_their_fields_in_both_forms() {
    let put = PutRequest { key: "a".into(), value: "1".into(), lease: 7, ..Default::default() };
    assert_eq!(PutRequest::decode(&put.encode_to_vec()[..]), Ok(put.clone()));
    assert_eq!(through_json(&put), (r#"{"key":"YQ==","value":"MQ==","lease":"7"}"#.into(), put));

    let stored = KeyValue { key: "a".into(), version: 1, value: "1".into(), ..Default::default() };
    let bytes = KeyValueBytes(Bytes::from(stored.encode_to_vec()));
    assert_eq!(bytes.parse(), Ok(stored));
    let reply = RangeResponse { kvs: vec![bytes], count: 1, ..Default::default() };
    assert_eq!(through_json(&reply).1, reply);

    let range = RangeRequest { key: "a".into(), range_end: "b".into(), ..Default::default() };
    let op = etcdserverpb::RequestOp { request: Some(request_op::Request::RequestRange(range)) };
    assert!(op.encoded_len() > 0 && !DESCRIPTORS.is_empty());
}

#[test]
fn a_text_is_scanned_before_all_of_it_is_there() {
    let mut scanner = json::Scanner::default();
    assert!(scanner.is_fresh());
    assert_eq!(scanner.feed(b"{\"key\":").expect("it begins well"), None);
    assert_eq!(scanner.feed(b"\"YQ==\"} ").expect("it goes on well"), Some(7));
}

/// Writes a message and reads it again.
fn check<T: Message + Default + PartialEq + std::fmt::Debug>(message: T) {
    assert_eq!(T::decode(&message.encode_to_vec()[..]), Ok(message));
}

#[test]
fn every_package_has_its_messages() {
    check(authpb::User { name: "root".into(), ..Default::default() });
    check(health::HealthCheckRequest { service: "s".into() });
    check(leasepb::Lease { id: 1, ttl: 2, remaining_ttl: 0 });
    check(membershippb::Attributes { name: "m1".into(), client_urls: vec!["http://a:1".into()] });
    check(mvccpb::Event { r#type: mvccpb::event::EventType::Delete as i32, ..Default::default() });
    check(raftpb::Entry { term: 1, index: 2, ..Default::default() });
    check(snappb::Snapshot { crc: Some(1), ..Default::default() });
    check(v3electionpb::CampaignRequest { name: "e".into(), ..Default::default() });
    check(v3lockpb::LockRequest { name: "l".into(), lease: 1 });
    check(walpb::Snapshot { index: Some(2), ..Default::default() });
}

/// A call of a client. It is only compiled, like the next functions.
fn _put(
    client: &mut KvClient<Channel>,
    request: PutRequest,
) -> impl Future<Output = Result<tonic::Response<PutResponse>, tonic::Status>> {
    client.put(request)
}

/// `connect` of all clients. The crate has it as a default feature, which the server does without.
fn _connect(to: &'static str) -> impl Sized {
    (
        KvClient::connect(to),
        etcdserverpb::auth_client::AuthClient::connect(to),
        etcdserverpb::cluster_client::ClusterClient::connect(to),
        etcdserverpb::lease_client::LeaseClient::connect(to),
        etcdserverpb::maintenance_client::MaintenanceClient::connect(to),
        etcdserverpb::watch_client::WatchClient::connect(to),
        health::health_client::HealthClient::connect(to),
        v3electionpb::election_client::ElectionClient::connect(to),
        v3lockpb::lock_client::LockClient::connect(to),
    )
}

fn _serve<T: Kv>(service: T) -> KvServer<T> {
    KvServer::new(service)
}

/// A message of the program's own, with only the required methods.
#[derive(Default, PartialEq, Debug)]
struct Own(i64);

impl Json for Own {
    fn fields(&self, out: &mut Object<'_>) {
        out.int64("number", self.0);
    }

    fn field(&mut self, name: &str, _: &mut u64, input: &mut Input<'_>) -> Result<bool, Error> {
        self.0 = input.int64(name)?;
        Ok(true)
    }
}

#[test]
fn a_message_of_the_program_has_a_json_form() {
    assert_eq!(through_json(&Own(7)), (r#"{"number":"7"}"#.into(), Own(7)));
}
