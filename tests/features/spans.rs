//! Tests distributed tracing against a mock collector.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicIsize, Ordering};
use std::time::Instant;

use bytes::{Bytes, BytesMut};
use http::{HeaderMap, HeaderValue, Response};
use nix::sys::signal::Signal;
use opentelemetry_proto::tonic::collector::trace::v1::ExportTraceServiceRequest as ExportRequest;
use opentelemetry_proto::tonic::common::v1::any_value::Value;
use opentelemetry_proto::tonic::common::v1::{AnyValue, KeyValue};
use opentelemetry_proto::tonic::trace::v1::Span;
use prost::Message;
use quorate_proto::etcdserverpb as pb;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;
use tonic::Request;

use crate::kit::peers;
use crate::kit::ports::{free_listener, free_port};
use crate::kit::process::{self, Setup};
use crate::kit::server::{Kind, Member, TIMEOUT, get, put_of};

const EXPORT: &str = "/opentelemetry.proto.collector.trace.v1.TraceService/Export";

/// A caller's trace, sampled and not.
const SAMPLED: &str = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01";
const NOT_SAMPLED: &str = "00-0af7651916cd43dd8448eb211c80319d-b7ad6b7169203331-00";

/// Takes spans, as an OpenTelemetry collector does.
struct Collector {
    port: u16,
    requests: mpsc::UnboundedReceiver<ExportRequest>,
}

/// A span with its origin.
#[derive(Clone, Debug)]
struct Taken {
    service: BTreeMap<String, String>,
    scope: String,
    span: Span,
}

impl Taken {
    fn attributes(&self) -> BTreeMap<String, String> {
        named(&self.span.attributes)
    }
}

fn named(attributes: &[KeyValue]) -> BTreeMap<String, String> {
    let text = |value: &Option<AnyValue>| match value.as_ref().and_then(|any| any.value.clone()) {
        Some(Value::StringValue(text)) => text,
        Some(Value::BoolValue(flag)) => flag.to_string(),
        Some(Value::IntValue(int)) => int.to_string(),
        _ => "?".into(),
    };
    attributes.iter().map(|pair| (pair.key.clone(), text(&pair.value))).collect()
}

impl Collector {
    /// A collector on a thread of its own, because a test waits on its thread for the end of a
    /// process. It ends with the test.
    fn start() -> Collector {
        Collector::refusing(0)
    }

    /// The same, but it answers the first `count` exports with UNAVAILABLE.
    fn refusing(count: isize) -> Collector {
        let refusals = Arc::new(AtomicIsize::new(count));
        let listener = std::net::TcpListener::bind("127.0.0.1:0").expect("a port");
        listener.set_nonblocking(true).expect("a socket can wait");
        let port = listener.local_addr().expect("it is bound").port();
        let (sender, requests) = mpsc::unbounded_channel();
        std::thread::spawn(move || {
            process::runtime().block_on(async {
                let listener = TcpListener::from_std(listener).expect("a socket");
                let accept = async {
                    while let Ok((stream, _)) = listener.accept().await {
                        tokio::spawn(serve(stream, sender.clone(), refusals.clone()));
                    }
                };
                tokio::select! {
                    () = accept => {}
                    () = sender.closed() => {}
                }
            });
        });
        Collector { port, requests }
    }

    /// All spans, once there is one of this name.
    async fn until(&mut self, name: &str) -> Vec<Taken> {
        let deadline = Instant::now() + TIMEOUT;
        let mut taken: Vec<Taken> = Vec::new();
        while !taken.iter().any(|taken| taken.span.name == name) {
            let left = deadline.saturating_duration_since(Instant::now());
            let request = tokio::time::timeout(left, self.requests.recv()).await;
            let request = request.unwrap_or_else(|_| panic!("no {name} in {taken:?}"));
            taken.extend(spans(request.expect("the collector runs")));
        }
        taken
    }
}

fn spans(request: ExportRequest) -> Vec<Taken> {
    let mut taken = Vec::new();
    for of_resource in request.resource_spans {
        let service = named(&of_resource.resource.unwrap_or_default().attributes);
        for of_scope in of_resource.scope_spans {
            let scope = of_scope.scope.unwrap_or_default().name;
            let with_origin = |span| Taken { service: service.clone(), scope: scope.clone(), span };
            taken.extend(of_scope.spans.into_iter().map(with_origin));
        }
    }
    taken
}

/// Answers the calls of a connection as gRPC wants it.
async fn serve(
    stream: TcpStream,
    requests: mpsc::UnboundedSender<ExportRequest>,
    refusals: Arc<AtomicIsize>,
) {
    let Ok(mut connection) = h2::server::handshake(stream).await else { return };
    while let Some(Ok((request, mut respond))) = connection.accept().await {
        let requests = requests.clone();
        let is_refused = refusals.fetch_sub(1, Ordering::Relaxed) > 0;
        tokio::spawn(async move {
            assert_eq!(request.uri().path(), EXPORT);
            let mut body = request.into_body();
            let mut frame = BytesMut::new();
            while let Some(data) = body.data().await {
                let data = data.expect("a whole request");
                body.flow_control().release_capacity(data.len()).expect("it was received");
                frame.extend_from_slice(&data);
            }
            assert_eq!(frame[0], 0, "packed, though nobody asked for it");
            let request = ExportRequest::decode(&frame[5..]).expect("a request for spans");
            let response = Response::builder().header("content-type", "application/grpc");
            if is_refused {
                let unavailable = response.header("grpc-status", "14").body(()).unwrap();
                respond.send_response(unavailable, true).unwrap();
                return;
            }
            requests.send(request).ok();
            let mut sending = respond.send_response(response.body(()).unwrap(), false).unwrap();
            sending.send_data(Bytes::from_static(&[0; 5]), false).unwrap();
            let mut trailers = HeaderMap::new();
            trailers.insert("grpc-status", HeaderValue::from_static("0"));
            sending.send_trailers(trailers).unwrap();
        });
    }
}

/// `request` as part of a caller's trace.
fn within<T>(traceparent: &'static str, request: T) -> Request<T> {
    let mut request = Request::new(request);
    request.metadata_mut().insert("traceparent", traceparent.parse().unwrap());
    request
}

/// A member that sends its spans to this port.
async fn traced(kind: Kind, port: u16, rate: &str) -> Member {
    let flags = [
        "--enable-distributed-tracing",
        &format!("--distributed-tracing-address=127.0.0.1:{port}"),
        "--distributed-tracing-service-name=store",
        "--distributed-tracing-instance-id=m1",
        &format!("--distributed-tracing-sampling-rate={rate}"),
    ];
    Member::with_flags(kind, &flags).await
}

#[tokio::test]
async fn a_put_is_followed_through_the_member() {
    needs::require!(Slow);
    let mut collector = Collector::start();
    let member = traced(Kind::Redb, collector.port, "0").await;
    let mut api = member.api();
    api.kv.put(within(NOT_SAMPLED, put_of("no"))).await.unwrap();
    api.kv.put(put_of("nor this")).await.unwrap();
    api.kv.put(within(SAMPLED, put_of("k"))).await.unwrap();
    let refused = pb::PutRequest::default();
    api.kv.put(within(SAMPLED, refused)).await.expect_err("it has no key");
    api.kv.range(within(SAMPLED, get("k"))).await.unwrap();

    let taken = collector.until("range").await;
    let find = |name: &str| {
        let found = taken.iter().find(|taken| taken.span.name == name);
        found.unwrap_or_else(|| panic!("no {name} in {taken:?}"))
    };
    for taken in &taken {
        assert_eq!(taken.span.trace_id[..3], [0x0a, 0xf7, 0x65]);
        assert_eq!(taken.span.trace_id[15], 0x9c, "of a trace that is not sampled: {taken:?}");
        assert!(taken.span.start_time_unix_nano <= taken.span.end_time_unix_nano);
        let service = [("service.instance.id", "m1"), ("service.name", "store")];
        let service = service.map(|(key, value)| (key.to_owned(), value.to_owned()));
        assert_eq!(taken.service, service.into());
    }
    let call = find("etcdserverpb.KV/Put");
    assert_eq!(call.span.parent_span_id, [0xb7, 0xad, 0x6b, 0x71, 0x69, 0x20, 0x33, 0x31]);
    assert_eq!((call.span.kind, &*call.scope), (2, "quorate"));
    assert_eq!(call.attributes()["rpc.response.status_code"], "OK");
    assert_eq!(call.attributes()["server.address"], "127.0.0.1");
    assert_eq!(call.attributes()["server.port"], member.client_port.to_string());
    let put = find("put");
    // Both are sampled and know whether their parent is remote, which only the call's is.
    assert_eq!((call.span.flags, put.span.flags), (0x301, 0x101));
    assert_eq!(put.span.parent_span_id, call.span.span_id);
    assert_eq!((&*put.scope, &*put.attributes()["key"]), ("go.etcd.io/etcd", "k"));
    // The steps follow one another, and belong to one entry.
    let steps = ["raft", "log", "commit", "apply", "reply"].map(find);
    for pair in steps.windows(2) {
        assert_eq!(pair[0].span.end_time_unix_nano, pair[1].span.start_time_unix_nano);
        assert_eq!(pair[0].attributes(), pair[1].attributes());
    }
    for step in steps {
        assert_eq!(step.span.parent_span_id, put.span.span_id, "{step:?}");
    }
    let refused = taken.iter().filter(|taken| taken.span.name == "etcdserverpb.KV/Put").nth(1);
    let refused = refused.expect("the call without a key");
    assert_eq!(refused.attributes()["rpc.response.status_code"], "INVALID_ARGUMENT");
    let range = find("range");
    for name in ["read_index", "read"] {
        assert_eq!(find(name).span.parent_span_id, range.span.span_id, "{name}");
    }
}

#[tokio::test]
async fn the_address_of_the_collector_may_be_any_endpoint() {
    needs::require!(Slow);
    let dir = tempfile::tempdir().unwrap();
    let socket = dir.path().join("otlp");
    let unix = tokio::net::UnixListener::bind(&socket).unwrap();
    let mut collector = Collector::start();
    let port = collector.port;
    tokio::spawn(async move {
        let (mut member, _) = unix.accept().await.unwrap();
        let mut collector = TcpStream::connect(("127.0.0.1", port)).await.unwrap();
        tokio::io::copy_bidirectional(&mut member, &mut collector).await.ok();
    });
    let addresses = [
        format!(":{port}"),
        format!("dns:///127.0.0.1:{port}"),
        format!("http://127.0.0.1:{port}"),
        format!("unix://{}", socket.display()),
    ];
    let mut members = Vec::new();
    for address in &addresses {
        let flag = format!("--distributed-tracing-address={address}");
        let member =
            Member::with_flags(Kind::Memory, &["--enable-distributed-tracing", &flag]).await;
        member.api().kv.put(within(SAMPLED, put_of(address))).await.unwrap();
        members.push(member);
    }
    let mut missing = addresses.to_vec();
    while !missing.is_empty() {
        for taken in collector.until("put").await {
            missing.retain(|address| taken.attributes().get("key") != Some(address));
        }
    }
}

#[tokio::test]
async fn calls_begin_traces_of_their_own_and_the_last_are_sent_at_the_end() {
    let mut collector = Collector::start();
    let mut member = traced(Kind::Memory, collector.port, "1000000").await;
    let mut api = member.api();
    api.put("a", "1").await;
    // A process that ends takes no spans with it, though they wait for others otherwise.
    member.restart().await;
    let taken = collector.until("put").await;
    let put = taken.iter().find(|taken| taken.span.name == "put").expect("waited for");
    let trace = &put.span.trace_id;
    let call = taken
        .iter()
        .find(|taken| taken.span.trace_id == *trace && taken.span.name == "etcdserverpb.KV/Put");
    assert!(call.expect("the call").span.parent_span_id.is_empty());
}

#[tokio::test]
async fn spans_are_sent_again_to_a_collector_that_was_unavailable() {
    needs::require!(Slow);
    let mut collector = Collector::refusing(2);
    let member = traced(Kind::Memory, collector.port, "0").await;
    let mut put = within(SAMPLED, put_of("k"));
    put.metadata_mut().insert("tracestate", "a=1,b=2".parse().unwrap());
    member.api().kv.put(put).await.unwrap();
    assert_eq!(collector.until("put").await[0].span.trace_state, "a=1,b=2");
}

#[tokio::test]
async fn a_share_of_the_calls_without_a_valid_parent_is_sampled() {
    needs::require!(Slow);
    let mut collector = Collector::start();
    let member = traced(Kind::Memory, collector.port, "250000").await;
    let mut api = member.api();
    let invalid = [
        "00",
        "ff-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01",
        "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01-more",
        "00-0AF7651916CD43DD8448EB211C80319C-B7AD6B7169203331-01",
        "00-00000000000000000000000000000000-b7ad6b7169203331-01",
    ];
    for header in invalid.repeat(80) {
        api.kv.range(within(header, get("k"))).await.unwrap();
    }
    api.kv.put(within(SAMPLED, put_of("last"))).await.unwrap();
    let mut calls = collector.until("put").await;
    calls.retain(|taken| taken.span.name == "etcdserverpb.KV/Range");
    assert!(calls.iter().all(|call| call.span.parent_span_id.is_empty()));
    // Six standard deviations around 100.
    assert!((48..=152).contains(&calls.len()), "{}", calls.len());
}

#[tokio::test]
async fn a_missing_collector_costs_only_the_spans() {
    needs::require!(Slow);
    let member = traced(Kind::Memory, free_port(), "1000000").await;
    member.api().put("a", "1").await;
    let log = member.scratch().join("log");
    process::wait_for("the lost spans", || {
        let log = std::fs::read_to_string(&log).expect("a log");
        let told = log.lines().any(|line| line.contains("lost spans of distributed tracing"));
        if told { Ok(()) } else { Err(log) }
    });
    assert_eq!(member.api().put("a", "2").await, 3);
}

/// A leader proposes the end of nodes with a TTL until its process ends.
#[test]
fn a_log_stays_open_while_a_member_that_stops_waits_for_its_collector() {
    needs::require!(Slow);
    // Connections come about, and nobody answers.
    let collector = free_listener();
    let setup = Setup::new(&[
        "--enable-v2",
        "--unsafe-no-fsync",
        "--enable-distributed-tracing",
        &format!("--distributed-tracing-address={}", collector.local_addr().unwrap()),
        "--distributed-tracing-sampling-rate=1000000",
    ]);
    let mut daemon = setup.start();
    process::wait_for("a node with a TTL", || {
        let (target, no_body) = ("/v2/keys/k?value=v&ttl=1000", [("Content-Length", "0")]);
        let set = process::http(setup.client, "PUT", target, &no_body);
        if matches!(set.status, 200 | 201) { Ok(()) } else { Err(format!("{set:?}")) }
    });
    process::runtime().block_on(async { daemon.client().put("k", "v").await.unwrap() });
    daemon.signal(Signal::SIGTERM);
    daemon.wait();
    let log = daemon.log_text();
    assert!(log.contains("stopped without sending the last spans"), "{log}");
    assert!(!log.contains("the disk under the WAL does not answer"), "{log}");
}

/// The spans of etcd's own scope have the same names and attributes.
#[tokio::test]
async fn requests_are_described_as_by_etcd() {
    if peers::followed().is_none() {
        return;
    }
    let mut told = Vec::new();
    for kind in [Kind::Etcd, Kind::Redb] {
        let mut collector = Collector::start();
        let member = traced(kind, collector.port, "0").await;
        let mut api = member.api();
        let mut put = put_of("a");
        put.value = "secret".into();
        let ops = |request| vec![pb::RequestOp { request: Some(request) }];
        let txn = pb::TxnRequest {
            compare: vec![pb::Compare { key: "a".into(), ..Default::default() }],
            success: ops(pb::request_op::Request::RequestPut(put.clone())),
            failure: ops(pb::request_op::Request::RequestRange(get("b"))),
        };
        api.kv.put(within(SAMPLED, put)).await.unwrap();
        api.kv.txn(within(SAMPLED, txn)).await.unwrap();
        let grant = pb::LeaseGrantRequest { id: 5, ttl: 60 };
        api.lease.lease_grant(within(SAMPLED, grant)).await.unwrap();
        api.lease.lease_revoke(within(SAMPLED, pb::LeaseRevokeRequest { id: 5 })).await.unwrap();
        let range = pb::RangeRequest { limit: 3, keys_only: true, ..get("a") };
        api.kv.range(within(SAMPLED, range)).await.unwrap();
        let delete = pb::DeleteRangeRequest { key: "a".into(), ..Default::default() };
        api.kv.delete_range(within(SAMPLED, delete)).await.unwrap();
        let compact = pb::CompactionRequest { revision: 2, physical: false };
        api.kv.compact(within(SAMPLED, compact)).await.unwrap();
        let taken = collector.until("etcdserverpb.KV/Compact").await;
        let mut spans: Vec<_> = taken
            .iter()
            .filter(|taken| taken.scope == "go.etcd.io/etcd")
            .map(|taken| (taken.span.name.clone(), taken.attributes()))
            .collect();
        spans.sort();
        let mut calls: Vec<_> = taken
            .iter()
            .filter(|taken| taken.span.kind == 2)
            .map(|taken| {
                let mut attributes = taken.attributes();
                assert_eq!(attributes.remove("server.port"), Some(member.client_port.to_string()));
                let Span { name, parent_span_id, flags, .. } = taken.span.clone();
                (name, attributes, parent_span_id, flags)
            })
            .collect();
        calls.sort();
        told.push((spans, calls, taken[0].service.clone()));
    }
    assert_eq!(told[0].0.len(), 7, "{told:?}");
    assert_eq!(told[1], told[0]);
}
