//! Tests the proxy in front of two mock members.

use std::pin::Pin;
use std::sync::atomic::{AtomicU32, Ordering};
use std::task::{Context, Poll};

use bytes::{Bytes, BytesMut};
use http::{HeaderMap, HeaderValue, Method, Request, Response, StatusCode, header};
use http_body_util::BodyExt;
use hyper::body::{Body as HttpBody, Frame};
use prost::Message;
use quorate_client::frame::{HEADER, encoded};
use quorate_client::{Client, methods};
use quorate_proto::etcdserverpb as pb;
use quorate_proto::etcdserverpb::request_op::Request as Op;
use tokio::sync::Notify;
use tokio::time::timeout;

use super::*;
use crate::web::RequestBody;
use crate::web::body::{Body, BoxError};
use crate::web::server::{Origin, Service};
use crate::web::status::{GRPC, Status, code};
use crate::web::test_support::{TIMEOUT, client, start};
use crate::web::{is_grpc, reply, text};

/// The behaviour of the member that is tried first. The other member echoes the request.
#[derive(Clone, Copy)]
enum First {
    Refuses(u32, &'static str),
    BreaksOff,
    /// The member never responds.
    Waits,
}

const STOPPED: First = First::Refuses(code::UNAVAILABLE, "etcdserver: server stopped");
const NO_LEADER: First = First::Refuses(code::UNAVAILABLE, "etcdserver: no leader");

/// Both members.
#[derive(Clone)]
struct Members(Arc<Play>);

struct Play {
    first: Mutex<First>,
    asked: AtomicU32,
    /// Notified when the proxy cancels a call to a member that never responds.
    given_up: Notify,
}

/// A guard that signals when its call is cancelled.
struct Given<'a>(&'a Notify);

impl Drop for Given<'_> {
    fn drop(&mut self) {
        self.0.notify_one();
    }
}

/// A body of unknown length that yields one chunk or one error.
struct Part(Option<Result<Bytes, &'static str>>);

impl Part {
    fn body(part: Result<Bytes, &'static str>) -> Body {
        Body::Own(Box::pin(Part(Some(part))))
    }
}

impl HttpBody for Part {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        _: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        let part = self.0.take();
        Poll::Ready(part.map(|part| part.map(Frame::data).map_err(Into::into)))
    }
}

/// Reads one framed gRPC message, or the entire body if it is not framed.
async fn message(mut body: RequestBody) -> Bytes {
    let mut read = BytesMut::new();
    while let Some(Ok(part)) = body.frame().await {
        read.extend_from_slice(part.data_ref().unwrap());
        if let Some([0, len @ ..]) = read.first_chunk::<HEADER>()
            && read.len() == HEADER + u32::from_be_bytes(*len) as usize
        {
            break;
        }
    }
    read.freeze()
}

impl Service for Members {
    async fn answer(&self, request: Request<RequestBody>, _: Origin) -> Response<Body> {
        let (is_grpc, path) = (is_grpc(&request), request.uri().path().to_owned());
        let request = message(request.into_body()).await;
        let is_first = self.0.asked.fetch_add(1, Ordering::Relaxed) == 0;
        let json = |status: u16, json: serde_json::Value| {
            text(status.try_into().unwrap(), "application/json", json.to_string())
        };
        let first = *self.0.first.lock();
        match first {
            _ if !is_first && is_grpc => reply(request),
            _ if !is_first => text(StatusCode::OK, "text/plain", request),
            First::Refuses(code, reason) if is_grpc => Status::new(code, reason).response(),
            First::Refuses(_, reason) if path.starts_with("/v2/") => json(
                500,
                serde_json::json!({ "errorCode": 300, "message": "Raft Internal Error", "cause": reason }),
            ),
            First::Refuses(code, reason) => {
                json(503, serde_json::json!({ "code": code, "message": reason }))
            }
            First::BreaksOff => {
                let mut response = Response::new(Part::body(Err("broken off")));
                match is_grpc {
                    true => response.headers_mut().insert(header::CONTENT_TYPE, GRPC),
                    false => response
                        .headers_mut()
                        .insert(header::CONTENT_LENGTH, HeaderValue::from_static("9")),
                };
                response
            }
            First::Waits => {
                let _call = Given(&self.0.given_up);
                std::future::pending().await
            }
        }
    }
}

/// The proxy, and clients of it.
struct Front {
    members: Members,
    urls: [String; 2],
    proxy: Proxy,
    url: String,
    grpc: Client,
    plain: Http1Client,
}

/// The result of a request, with the member's error message on failure.
type Outcome = Result<(), String>;

impl Front {
    async fn start() -> Front {
        let threads = Threads::start().unwrap();
        let (first, asked, given_up) = (Mutex::new(STOPPED), AtomicU32::new(0), Notify::new());
        let play = Play { first, asked, given_up };
        let members = Members(Arc::new(play));
        let urls = [start(&threads, members.clone()).await, start(&threads, members.clone()).await];
        let tls = http1_client::tls(&Security::default()).unwrap();
        let settings = Settings {
            listeners: Vec::new(),
            is_readonly: false,
            cluster_file: PathBuf::new(),
            peer_urls: Vec::new(),
            peer_tls: tls.clone(),
            security: Security::default(),
            lends_certificate: false,
            failure_wait: TIMEOUT,
            refresh_interval: TIMEOUT,
            dial_timeout: Duration::ZERO,
            write_timeout: Duration::ZERO,
            read_timeout: Duration::ZERO,
            sites: Sites::default(),
        };
        let proxy = settings.proxy(threads.count()).unwrap();
        let address = start(&threads, proxy.clone()).await;
        Front {
            members,
            urls: urls.map(|address| format!("http://{address}")),
            proxy,
            url: format!("http://{address}"),
            grpc: client(&address),
            plain: Http1Client::new(tls, TIMEOUT, Limits::default()),
        }
    }

    /// Makes a request, and checks how many members received it.
    async fn ask(
        &self,
        first: First,
        asked: u32,
        request: impl Future<Output = Outcome>,
    ) -> Outcome {
        *self.members.0.first.lock() = first;
        self.members.0.asked.store(0, Ordering::Relaxed);
        self.proxy.0.endpoints.lock().replace(self.urls.clone());
        let outcome = timeout(TIMEOUT, request).await.unwrap();
        assert_eq!(self.members.0.asked.load(Ordering::Relaxed), asked);
        outcome
    }

    async fn call<Q: Message, R>(
        &self,
        method: quorate_client::Method<Q, R>,
        request: Q,
    ) -> Outcome {
        let frame = encoded(&request);
        let reply = self.grpc.unary(method.into(), frame.clone()).await;
        let reply = reply.map_err(|error| error.error.message())?;
        assert_eq!(reply, frame[HEADER..]);
        Ok(())
    }

    async fn watch(&self, key: String) -> Outcome {
        let create = pb::WatchCreateRequest { key: key.into(), ..Default::default() };
        let create = pb::watch_request::RequestUnion::CreateRequest(create);
        let frame = encoded(&pb::WatchRequest { request_union: Some(create) });
        let mut stream = self.grpc.stream(methods::WATCH).await.unwrap();
        stream.send(frame.clone()).unwrap();
        let reply = stream.next().await.map_err(|error| error.message())?;
        assert_eq!(reply, frame[HEADER..]);
        Ok(())
    }

    async fn page(&self, method: Method, path: &str, body: &'static str) -> Outcome {
        self.page_of(method, path, body, Body::from(Bytes::from(body))).await
    }

    async fn page_of(&self, method: Method, path: &str, sent: &str, body: Body) -> Outcome {
        let request = Request::builder().method(method).uri(path).body(body).unwrap();
        let (parts, body) = self.plain.send(&self.url, request).await.unwrap().into_parts();
        let text = String::from_utf8(body.collect().await.unwrap().to_bytes().into()).unwrap();
        if parts.status != StatusCode::OK {
            return Err(text);
        }
        assert_eq!(text, sent);
        Ok(())
    }
}

fn get() -> pb::RangeRequest {
    pb::RangeRequest { key: "k".into(), ..Default::default() }
}

#[tokio::test]
async fn a_read_goes_on_to_a_member_that_can_answer() {
    let front = Front::start().await;
    let read = pb::RequestOp { request: Some(Op::RequestRange(get())) };
    let txn = pb::TxnRequest { success: vec![read], ..Default::default() };
    for first in [STOPPED, First::BreaksOff] {
        front.ask(first, 2, front.call(methods::RANGE, get())).await.unwrap();
        front.ask(first, 2, front.call(methods::TXN, txn.clone())).await.unwrap();
        let json = r#"{"key":"aw=="}"#;
        front.ask(first, 2, front.page(Method::POST, "/v3/kv/range", json)).await.unwrap();
        front.ask(first, 2, front.page(Method::GET, "/v2/keys/k", "")).await.unwrap();
    }
}

#[tokio::test]
async fn a_write_goes_on_only_if_the_member_has_not_looked_at_it() {
    let front = Front::start().await;
    for (first, asked) in [(NO_LEADER, 2), (STOPPED, 1), (First::BreaksOff, 1)] {
        let put = pb::PutRequest { key: "k".into(), ..Default::default() };
        let json = r#"{"key":"aw=="}"#;
        for outcome in [
            front.ask(first, asked, front.call(methods::PUT, put)).await,
            front.ask(first, asked, front.page(Method::POST, "/v3/kv/put", json)).await,
            front.ask(first, asked, front.page(Method::PUT, "/v2/keys/k", "value=v")).await,
        ] {
            assert_eq!(outcome.is_ok(), asked == 2, "{outcome:?}");
            if let (Err(text), First::Refuses(_, reason)) = (outcome, first) {
                assert!(text.contains(reason), "{text}");
            }
        }
    }
}

#[tokio::test]
async fn a_stream_begins_again_at_a_member_that_takes_it() {
    let front = Front::start().await;
    front.ask(STOPPED, 2, front.watch("k".to_owned())).await.unwrap();
    let json = r#"{"create_request":{"key":"aw=="}}"#;
    let coming = Part::body(Ok(json.into()));
    front.ask(STOPPED, 2, front.page_of(Method::POST, "/v3/watch", json, coming)).await.unwrap();
    // A request this large exceeds the replay buffer, so it is not retried.
    let refused = front.ask(STOPPED, 1, front.watch("k".repeat(100_000))).await.unwrap_err();
    assert_eq!(refused, "etcdserver: server stopped");
}

#[tokio::test]
async fn a_refusal_of_a_stream_ends_with_its_head() {
    let front = Front::start().await;
    let denied = First::Refuses(7, "etcdserver: permission denied");
    let refused = async {
        let passing = front.grpc.pass(methods::WATCH.into(), &HeaderMap::new()).await.unwrap();
        let mut send = passing.send;
        send.send_data(encoded(&pb::WatchRequest::default()), true).unwrap();
        let response = passing.response.await.unwrap();
        assert_eq!(response.headers()["grpc-status"], "7");
        assert!(response.body().is_end_stream());
        Ok(())
    };
    front.ask(denied, 1, refused).await.unwrap();
}

#[tokio::test]
async fn a_client_that_gives_up_is_no_fault_of_a_member() {
    let front = Front::start().await;
    let Play { asked, given_up, .. } = &*front.members.0;
    let gives_up = async {
        let mut stream = front.grpc.stream(methods::WATCH).await.unwrap();
        stream.send(encoded(&pb::WatchRequest::default())).unwrap();
        while asked.load(Ordering::Relaxed) == 0 {
            sleep(Duration::from_millis(1)).await;
        }
        drop(stream);
        given_up.notified().await;
        Ok(())
    };
    front.ask(First::Waits, 1, gives_up).await.unwrap();
    let endpoints = front.proxy.0.endpoints.lock();
    assert_eq!(endpoints.available(Instant::now()).count(), 2);
}

#[tokio::test]
async fn a_member_that_says_nothing_is_asked_last() {
    let front = Front::start().await;
    let Play { asked, given_up, .. } = &*front.members.0;
    let order = || front.proxy.0.order([127, 0, 0, 1].into());
    for is_grpc in [true, false] {
        let gives_up = async {
            let before = order();
            let asks = async {
                match is_grpc {
                    true => front.call(methods::RANGE, get()).await,
                    false => front.page(Method::GET, "/v2/keys/k", "").await,
                }
            };
            let waits = async {
                while asked.load(Ordering::Relaxed) == 0 {
                    sleep(Duration::from_millis(1)).await;
                }
                sleep(proxy::SILENCE).await;
            };
            tokio::select! {
                outcome = asks => panic!("{outcome:?}"),
                () = waits => {}
            }
            given_up.notified().await;
            assert_eq!(order().last(), before.first());
            Ok(())
        };
        front.ask(First::Waits, 1, gives_up).await.unwrap();
    }
}

/// The size matters because each gRPC call allocates its future, and moves it several times before
/// it starts.
#[tokio::test]
async fn a_call_takes_less_room_than_a_page() {
    fn room<F: Future>(_begin: impl Fn(Request<RequestBody>, Origin) -> F) -> usize {
        size_of::<F>()
    }
    let front = Front::start().await;
    let proxy = &front.proxy;
    let call = room(|request, origin| proxy.answer(request, origin));
    let page = room(|request, origin| proxy.0.page(request, origin));
    assert!(call < page, "{call} {page}");
}
