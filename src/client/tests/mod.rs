//! Tests of the client against a mock server. Each test scripts the server's responses.

use std::path::Path;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use bytes::{Bytes, BytesMut};
use h2::server::SendResponse;
use http::{HeaderMap, Request, Response};
use launcher::TIMEOUT;
use prost::Message;
use quorate_net::tls::{AllowedNames, Pair, Policy, ServerSettings, Source};
use quorate_proto::etcdserverpb as pb;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::TcpListener;

use super::*;

mod ended;
mod unread;

use pki::{Authority, Leaf, replace};

/// A request as the server received it.
struct Asked {
    path: String,
    headers: HeaderMap,
    message: Bytes,
}

impl Asked {
    fn header(&self, name: &str) -> Option<&str> {
        self.headers.get(name).map(|value| value.to_str().unwrap())
    }
}

enum Answer {
    /// These messages, then the status OK.
    Messages(Vec<Bytes>),
    Status(u32, &'static str),
    Silence,
}

fn message(message: &impl Message) -> Answer {
    Answer::Messages(vec![frame::encoded(message)])
}

type Handler = dyn Fn(&Asked) -> Answer + Send + Sync;

/// A server that lives as long as its test's runtime, or until it is stopped.
struct Server {
    port: u16,
    task: tokio::task::JoinHandle<()>,
}

impl Server {
    async fn start(
        tls: Option<quorate_net::tls::Server>,
        handler: impl Fn(&Asked) -> Answer + Send + Sync + 'static,
    ) -> Server {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        Server::on(listener, tls, Arc::new(handler))
    }

    fn on(
        listener: TcpListener,
        tls: Option<quorate_net::tls::Server>,
        handler: Arc<Handler>,
    ) -> Server {
        let port = listener.local_addr().unwrap().port();
        let task = tokio::spawn(async move {
            // Dropping the set closes every connection.
            let mut connections = tokio::task::JoinSet::new();
            while let Ok((socket, _)) = listener.accept().await {
                let (tls, handler) = (tls.clone(), handler.clone());
                connections.spawn(async move {
                    match tls {
                        None => serve(socket, handler).await,
                        Some(tls) => match tls.accept(socket).await {
                            Ok(accepted) => serve(accepted.stream, handler).await,
                            Err(_seen_by_the_client) => {}
                        },
                    }
                });
            }
        });
        Server { port, task }
    }

    fn endpoint(&self) -> Endpoint {
        format!("127.0.0.1:{}", self.port).parse().unwrap()
    }

    async fn stop(self) {
        self.task.abort();
        assert!(self.task.await.unwrap_err().is_cancelled());
    }
}

async fn serve(io: impl AsyncRead + AsyncWrite + Unpin, handler: Arc<Handler>) {
    let Ok(mut connection) = h2::server::handshake(io).await else { return };
    let mut calls = tokio::task::JoinSet::new();
    while let Some(Ok((request, respond))) = connection.accept().await {
        calls.spawn(answer(request, respond, handler.clone()));
    }
}

async fn answer(
    request: Request<h2::RecvStream>,
    mut respond: SendResponse<Bytes>,
    handler: Arc<Handler>,
) {
    let (parts, mut body) = request.into_parts();
    let mut data = BytesMut::new();
    while let Some(Ok(chunk)) = body.data().await {
        body.flow_control().release_capacity(chunk.len()).unwrap();
        data.extend_from_slice(&chunk);
    }
    let message = data.freeze().slice(frame::HEADER..);
    let asked = Asked { path: parts.uri.path().to_owned(), headers: parts.headers, message };
    let status = |code: u32, text: &str| {
        let mut trailers = HeaderMap::new();
        trailers.insert("grpc-status", code.into());
        trailers.insert("grpc-message", text.parse().unwrap());
        trailers
    };
    match handler(&asked) {
        Answer::Messages(messages) => {
            let mut send = respond.send_response(Response::new(()), false).unwrap();
            for message in messages {
                send.send_data(message, false).unwrap();
            }
            send.send_trailers(status(0, "")).unwrap();
        }
        Answer::Status(code, text) => {
            let mut response = Response::new(());
            *response.headers_mut() = status(code, text);
            respond.send_response(response, true).unwrap();
        }
        Answer::Silence => std::future::pending().await,
    }
}

/// An empty SETTINGS frame, which is a server's first frame.
const SETTINGS: &[u8] = &[0, 0, 0, 4, 0, 0, 0, 0, 0];

/// Starts a server that sends its SETTINGS frame and then hangs.
async fn hanging() -> Endpoint {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let endpoint = listener.local_addr().unwrap().to_string().parse().unwrap();
    tokio::spawn(async move {
        let mut open = Vec::new();
        while let Ok((mut socket, _)) = listener.accept().await {
            socket.write_all(SETTINGS).await.unwrap();
            open.push(socket);
        }
    });
    endpoint
}

/// Returns the default options, with a time limit that a busy machine does not reach.
fn unhurried() -> Options {
    Options { dial_timeout: TIMEOUT, ..Options::default() }
}

fn client(options: Options, servers: &[&Server]) -> Client {
    let endpoints = servers.iter().map(|server| server.endpoint()).collect();
    Client::new(Dialer::new(options).unwrap(), endpoints)
}

fn put() -> pb::PutRequest {
    pb::PutRequest { key: "k".into(), value: "v".into(), ..Default::default() }
}

#[tokio::test]
async fn calls_of_many_tasks_carry_messages_limits_and_headers() {
    let server = Server::start(None, |asked| {
        assert_eq!(asked.path, "/etcdserverpb.KV/Put");
        assert_eq!(asked.header("content-type"), Some("application/grpc"));
        assert_eq!(asked.header("grpc-timeout"), Some("3600000m"));
        assert_eq!(asked.header("hasleader"), Some("true"));
        let request = pb::PutRequest::decode(asked.message.clone()).unwrap();
        let header = pb::ResponseHeader { revision: request.lease, ..Default::default() };
        message(&pb::PutResponse { header: Some(header), prev_kv: None })
    })
    .await;
    let mut headers = HeaderMap::new();
    headers.insert("hasleader", "true".parse().unwrap());
    let call_timeout = Some(Duration::from_secs(3600));
    let client = client(Options { headers, call_timeout, ..unhurried() }, &[&server]);
    let mut calls = tokio::task::JoinSet::new();
    for lease in 0..50 {
        let client = client.clone();
        // Spawning also checks that the call's future is `Send`.
        calls.spawn(async move {
            let reply = client.call(methods::PUT, &pb::PutRequest { lease, ..put() }).await;
            assert_eq!(reply.unwrap().header.unwrap().revision, lease);
        });
    }
    assert_eq!(calls.join_all().await.len(), 50);
}

#[tokio::test]
async fn a_failure_has_code_text_and_endpoint() {
    let server = Server::start(None, |asked| match &*asked.path {
        "/etcdserverpb.KV/Put" => Answer::Status(8, "etcdserver: mvcc: no space"),
        "/etcdserverpb.KV/Range" => Answer::Messages(vec![]),
        _ => Answer::Silence,
    })
    .await;
    let patient = client(unhurried(), &[&server]);
    let failed = patient.call(methods::PUT, &put()).await.unwrap_err();
    assert_eq!((failed.error.code(), &*failed.error.message()), (8, "etcdserver: mvcc: no space"));
    assert_eq!(
        failed.to_string(),
        format!("{}: ResourceExhausted: etcdserver: mvcc: no space", server.endpoint())
    );
    let failed = patient.call(methods::RANGE, &pb::RangeRequest::default()).await.unwrap_err();
    assert!(matches!(failed.error, CallError::Malformed(_)), "{failed}");
    let call_timeout = Some(Duration::from_millis(50));
    let hasty = client(Options { call_timeout, ..unhurried() }, &[&server]);
    let failed = hasty.call(methods::STATUS, &pb::StatusRequest {}).await.unwrap_err();
    assert!(matches!(failed.error, CallError::Late(_)), "{failed}");
    assert_eq!(failed.error.code(), 4);
}

#[tokio::test]
async fn a_stream_carries_messages_until_the_server_ends_it() {
    let server = Server::start(None, |_| {
        let part = |blob: &'static str| {
            frame::encoded(&pb::SnapshotResponse { blob: blob.into(), ..Default::default() })
        };
        Answer::Messages(vec![part("a"), part("b")])
    })
    .await;
    let client = client(unhurried(), &[&server]);
    let mut stream = client.stream(methods::SNAPSHOT).await.unwrap();
    stream.send_message(&pb::SnapshotRequest {}).unwrap();
    stream.finish();
    let mut blobs = Vec::new();
    while let Some(part) = stream.message().await.unwrap() {
        blobs.push(part.blob);
    }
    assert_eq!(blobs, ["a", "b"]);
    assert!(matches!(stream.next().await, Err(CallError::Ended)));
}

#[tokio::test]
async fn a_stream_to_a_server_that_hangs_is_broken() {
    let time = Duration::from_millis(20);
    let keep_alive = Some(KeepAlive { every: time, timeout: time });
    let dialer = Dialer::new(Options { keep_alive, ..unhurried() }).unwrap();
    let client = Client::new(dialer, vec![hanging().await]);
    let mut stream = client.stream(methods::WATCH).await.unwrap();
    assert!(stream.next().await.unwrap_err().connection_lost());
}

#[tokio::test]
async fn a_call_to_a_server_that_hangs_fails() {
    let time = Duration::from_millis(20);
    let keep_alive = Some(KeepAlive { every: time, timeout: time });
    let dialer = Dialer::new(Options { keep_alive, ..unhurried() }).unwrap();
    let client = Client::new(dialer, vec![hanging().await]);
    let put = put();
    let failed = tokio::time::timeout(TIMEOUT, client.call(methods::PUT, &put));
    let failed = failed.await.expect("the call waits for ever").unwrap_err();
    assert!(failed.error.connection_lost(), "{failed}");
}

#[tokio::test]
async fn a_server_that_only_accepts_connections_gets_no_call() {
    // This server never answers the client's handshake.
    let hangs = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let able = Server::start(None, |_| message(&pb::PutResponse::default())).await;
    let hanging = hangs.local_addr().unwrap().to_string().parse().unwrap();
    let client = Client::new(Dialer::new(unhurried()).unwrap(), vec![hanging, able.endpoint()]);
    let call = tokio::spawn(async move { client.call(methods::PUT, &put()).await });
    let (mut silent, _) = hangs.accept().await.unwrap();
    silent.read_u8().await.unwrap();
    // Only the first dial runs out of time.
    tokio::time::pause();
    tokio::time::advance(unhurried().dial_timeout).await;
    tokio::time::resume();
    let done = tokio::time::timeout(TIMEOUT, call).await;
    done.expect("the call waits for ever").unwrap().unwrap();
}

#[tokio::test]
async fn zero_is_no_time_limit() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let endpoint = listener.local_addr().unwrap().to_string().parse().unwrap();
    let zero = Duration::ZERO;
    let keep_alive = Some(KeepAlive { every: TIMEOUT, timeout: zero });
    let options = Options { dial_timeout: zero, keep_alive, ..unhurried() };
    let dialer = Dialer::new(options).unwrap();
    assert!(!dialer.options().keep_alive.unwrap().timeout.is_zero());
    let client = Client::new(dialer, vec![endpoint]);
    // The kernel accepts the connection, and the server starts responding later.
    let late = async {
        tokio::time::sleep(Duration::from_millis(50)).await;
        Server::on(listener, None, Arc::new(|_: &Asked| message(&pb::PutResponse::default())))
    };
    let put = put();
    let (done, _server) = tokio::join!(client.call(methods::PUT, &put), late);
    done.unwrap();
}

#[tokio::test]
async fn a_stream_ends_with_its_handle_also_if_the_server_allows_no_other() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let endpoint = listener.local_addr().unwrap().to_string().parse().unwrap();
    let (seen, open) = tokio::sync::oneshot::channel();
    let server = tokio::spawn(async move {
        let (socket, _) = listener.accept().await.unwrap();
        let mut builder = h2::server::Builder::new();
        let begun = builder.max_concurrent_streams(1).handshake::<_, Bytes>(socket).await;
        let mut connection = begun.unwrap();
        // Once the client has received a response, it has also received the stream limit.
        let (_, mut respond) = connection.accept().await.unwrap().unwrap();
        respond.send_response(Response::new(()), true).unwrap();
        drop(respond);
        let (_request, mut respond) = connection.accept().await.unwrap().unwrap();
        seen.send(()).unwrap();
        tokio::select! {
            _ = connection.accept() => panic!("the client has gone"),
            ended = std::future::poll_fn(|cx| respond.poll_reset(cx)) => ended.unwrap(),
        }
    });
    let client = Client::new(Dialer::new(unhurried()).unwrap(), vec![endpoint]);
    let mut first = client.stream(methods::WATCH).await.unwrap();
    first.next().await.unwrap_err();
    drop(first);
    let second = client.stream(methods::WATCH).await.unwrap();
    open.await.unwrap();
    drop(second);
    let ended = tokio::time::timeout(TIMEOUT, server).await;
    assert_eq!(ended.expect("the stream is still open").unwrap(), h2::Reason::CANCEL);
}

#[tokio::test]
async fn a_token_that_is_refused_is_renewed_once_for_all() {
    let logins = Arc::new(AtomicU32::new(0));
    let good = Arc::new(Mutex::new(String::new()));
    let (counted, valid) = (logins.clone(), good.clone());
    let server = Server::start(None, move |asked| {
        if asked.path == "/etcdserverpb.Auth/Authenticate" {
            let user = pb::AuthenticateRequest::decode(asked.message.clone()).unwrap();
            if user.password != "secret" {
                return Answer::Status(3, "etcdserver: authentication failed");
            }
            let token = format!("token-{}", counted.fetch_add(1, Ordering::Relaxed));
            valid.lock().unwrap().clone_from(&token);
            return message(&pb::AuthenticateResponse { token, ..Default::default() });
        }
        match asked.header("token") {
            Some(token) if *token == *valid.lock().unwrap() => message(&pb::PutResponse::default()),
            _ => Answer::Status(16, "etcdserver: invalid auth token"),
        }
    })
    .await;
    let user = |text: &str| Options { credentials: text.parse().ok(), ..unhurried() };
    let dialer = Dialer::new(user("alice:secret")).unwrap();
    let connection = Connection::open(&dialer, server.endpoint()).await.unwrap();
    let mut channels = [connection.channel(), connection.channel()];
    for expired in 1..4 {
        for channel in &mut channels {
            channel.call(methods::PUT, &put()).await.unwrap();
        }
        assert_eq!(logins.load(Ordering::Relaxed), expired);
        good.lock().unwrap().clear();
    }
    let refused = client(user("alice:wrong"), &[&server]).call(methods::PUT, &put()).await;
    let refused = refused.unwrap_err().to_string();
    assert!(refused.contains("the login failed: InvalidArgument: etcdserver"), "{refused}");
}

#[tokio::test]
async fn a_call_is_repeated_when_users_have_changed_meanwhile() {
    let asked = AtomicU32::new(0);
    let server = Server::start(None, move |_| match asked.fetch_add(1, Ordering::Relaxed) {
        0 | 1 => Answer::Status(3, "etcdserver: revision of auth store is old"),
        2 => message(&pb::PutResponse::default()),
        _ => Answer::Status(3, "etcdserver: invalid auth token"),
    })
    .await;
    let client = client(unhurried(), &[&server]);
    client.call(methods::PUT, &put()).await.unwrap();
    // Without credentials, the client cannot get a new token.
    client.call(methods::PUT, &put()).await.unwrap_err();
}

#[tokio::test]
async fn calls_that_wait_for_a_connection_share_its_failure() {
    // The listener never answers the client's handshake.
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let endpoint = listener.local_addr().unwrap().to_string().parse().unwrap();
    let time = Duration::from_millis(100);
    let security = Security { insecure_skip_tls_verify: true, ..Security::default() };
    let options = Options { security, dial_timeout: time, ..unhurried() };
    let client = Client::new(Dialer::new(options).unwrap(), vec![endpoint]);
    let mut calls = tokio::task::JoinSet::new();
    for _ in 0..10 {
        let client = client.clone();
        calls.spawn(async move { client.call(methods::PUT, &put()).await.unwrap_err() });
    }
    for failed in calls.join_all().await {
        assert!(matches!(failed.error, CallError::Connect(_)), "{failed}");
    }
    listener.accept().await.unwrap();
    let second = tokio::time::timeout(time, listener.accept()).await;
    assert!(second.is_err(), "they have connected one after the other");
}

/// Starts a server that identifies itself by `number` in its responses.
async fn numbered(number: i64) -> Server {
    Server::start(None, move |_| {
        message(&pb::StatusResponse { db_size: number, ..Default::default() })
    })
    .await
}

#[tokio::test]
async fn calls_are_spread_and_a_failed_endpoint_is_left_out_until_it_is_back() {
    let (one, two) = (numbered(1).await, numbered(2).await);
    let client = client(unhurried(), &[&one, &two]);
    let ask = async || {
        client.call(methods::STATUS, &pb::StatusRequest {}).await.expect("a server answers").db_size
    };
    assert_eq!([ask().await, ask().await, ask().await, ask().await], [1, 2, 1, 2]);
    let port = two.port;
    two.stop().await;
    for _ in 0..4 {
        assert_eq!(ask().await, 1);
    }
    // Start another server on the same port.
    let listener = TcpListener::bind(("127.0.0.1", port)).await.unwrap();
    let handler = |_: &Asked| message(&pb::StatusResponse { db_size: 3, ..Default::default() });
    let _back = Server::on(listener, None, Arc::new(handler));
    let deadline = Instant::now() + TIMEOUT;
    while ask().await != 3 {
        assert!(Instant::now() < deadline, "the endpoint is never tried again");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

#[tokio::test]
async fn a_write_after_a_restart_of_the_server_has_a_new_connection() {
    let answer = |_: &Asked| message(&pb::PutResponse::default());
    let server = Server::start(None, answer).await;
    let client = client(unhurried(), &[&server]);
    client.call(methods::PUT, &put()).await.unwrap();
    // A stream that broke with the old connection must not keep that connection in use.
    let _watch = client.stream(methods::WATCH).await.unwrap();
    let mut other = client.stream(methods::WATCH).await.unwrap();
    let port = server.port;
    server.stop().await;
    let listener = TcpListener::bind(("127.0.0.1", port)).await.unwrap();
    let _again = Server::on(listener, None, Arc::new(answer));
    // The client notices the closed connection a moment later, and fails its streams.
    assert!(other.next().await.is_err());
    client.call(methods::PUT, &put()).await.unwrap();
}

#[tokio::test]
async fn a_channel_connects_again_although_another_has_logged_in() {
    let answer = |asked: &Asked| match &*asked.path {
        "/etcdserverpb.Auth/Authenticate" => {
            message(&pb::AuthenticateResponse { token: "token".into(), ..Default::default() })
        }
        _ => message(&pb::PutResponse::default()),
    };
    let server = Server::start(None, answer).await;
    let credentials = Some(Credentials::new("alice", "secret"));
    let dialer = Dialer::new(Options { credentials, ..unhurried() }).unwrap();
    let connection = Connection::open(&dialer, server.endpoint()).await.unwrap();
    let mut channel = connection.channel();
    connection.renew_token(0).await.unwrap();
    let port = server.port;
    server.stop().await;
    let listener = TcpListener::bind(("127.0.0.1", port)).await.unwrap();
    let _again = Server::on(listener, None, Arc::new(answer));
    assert!(channel.call(methods::PUT, &put()).await.unwrap_err().connection_lost());
    channel.reconnect().await.unwrap();
    channel.call(methods::PUT, &put()).await.unwrap();
}

#[tokio::test]
async fn a_write_that_may_have_been_executed_is_not_repeated() {
    let asked = Arc::new(AtomicU32::new(0));
    let counting = || {
        let asked = asked.clone();
        Server::start(None, move |_| {
            asked.fetch_add(1, Ordering::Relaxed);
            Answer::Status(14, "etcdserver: request timed out")
        })
    };
    let (one, two) = (counting().await, counting().await);
    let client = client(unhurried(), &[&one, &two]);
    assert_eq!(client.call(methods::PUT, &put()).await.unwrap_err().error.code(), 14);
    assert_eq!(asked.load(Ordering::Relaxed), 1);
    let range = pb::RangeRequest::default();
    assert_eq!(client.call(methods::RANGE, &range).await.unwrap_err().error.code(), 14);
    assert_eq!(asked.load(Ordering::Relaxed), 3, "a read is tried everywhere");
}

#[tokio::test]
async fn a_write_that_a_server_has_refused_to_look_at_goes_to_another() {
    for (code, text) in [
        (14, "there is no connection available"),
        (14, "etcdserver: no leader"),
        (9, "etcdserver: rpc not supported for learner"),
    ] {
        let refusing = Server::start(None, move |_| Answer::Status(code, text)).await;
        let able = Server::start(None, |_| message(&pb::PutResponse::default())).await;
        let client = client(unhurried(), &[&refusing, &able]);
        client.call(methods::PUT, &put()).await.unwrap();
    }
}

#[tokio::test]
async fn a_call_is_marked_only_while_there_is_another_server_to_ask() {
    for (servers, expected) in [(1, &[false][..]), (3, &[true, true, true, false])] {
        let marks = Arc::new(std::sync::Mutex::new(Vec::new()));
        let mut all = Vec::new();
        for _ in 0..servers {
            let marks = marks.clone();
            let cut_off = move |asked: &Asked| {
                let is_marked = asked.header("client-api-version").is_some();
                marks.lock().unwrap().push(is_marked);
                if is_marked {
                    Answer::Status(14, "there is no connection available")
                } else {
                    message(&pb::PutResponse::default())
                }
            };
            all.push(Server::start(None, cut_off).await);
        }
        let client = client(unhurried(), &all.iter().collect::<Vec<_>>());
        client.call(methods::PUT, &put()).await.unwrap();
        assert_eq!(*marks.lock().unwrap(), expected);
    }
}

/// Returns a server's TLS configuration that requires client certificates from `ca`. Writes `ca` to
/// `ca.crt`.
fn demanding(ca: &Authority, dir: &Path) -> quorate_net::tls::Server {
    let own = ca.issue(&Leaf::named("server")).write(dir, "server");
    let path = dir.join("ca.crt");
    replace(&path, ca.pem.as_bytes());
    let settings = ServerSettings {
        identity: Pair { flag: "--cert-file", certificate: own.cert, key: own.key },
        ca_certs: Some(Source { flag: "--trusted-ca-file", path }),
        allowed: AllowedNames::Any,
        revoked: None,
        policy: Policy::default(),
        protocols: &["h2"],
        sessions_max: 0,
        observer: Arc::new(()),
    };
    quorate_net::tls::Server::new(settings).unwrap()
}

#[tokio::test]
async fn tls_proves_both_sides() {
    let dir = tempfile::tempdir().unwrap();
    let (ca, other) = (Authority::new("the root"), Authority::new("another root"));
    let tls = demanding(&ca, dir.path());
    let server = Server::start(Some(tls), |_| message(&pb::PutResponse::default())).await;
    let user = ca.issue(&Leaf::client("alice")).write(dir.path(), "alice");
    replace(&dir.path().join("other.crt"), other.pem.as_bytes());
    let ask = async |security: Security| {
        let client = client(Options { security, ..unhurried() }, &[&server]);
        client.call(methods::PUT, &put()).await.map_err(|error| error.to_string())
    };
    let good = Security {
        cacert: dir.path().join("ca.crt"),
        cert: user.cert,
        key: user.key,
        ..Security::default()
    };
    assert!(ask(good.clone()).await.is_ok());
    let unknown = Security { cacert: dir.path().join("other.crt"), ..good.clone() };
    let refused = ask(unknown.clone()).await.unwrap_err();
    assert!(refused.contains("certificate signed by unknown authority"), "{refused}");
    assert!(ask(Security { insecure_skip_tls_verify: true, ..unknown }).await.is_ok());
    let renamed = Security { server_name: Some("elsewhere".into()), ..good.clone() };
    let refused = ask(renamed).await.unwrap_err();
    assert!(refused.contains("not elsewhere"), "{refused}");
    let nobody = Security { cert: Default::default(), key: Default::default(), ..good };
    // The server rejects a client without a certificate after the handshake, before it accepts any
    // request.
    let client = client(Options { security: nobody, ..unhurried() }, &[&server]);
    let refused = client.call(methods::PUT, &put()).await.unwrap_err();
    assert!(matches!(refused.error, CallError::Connect(_)), "{refused}");
    assert!(ask(Security::default()).await.is_err(), "it speaks no TLS");
}
