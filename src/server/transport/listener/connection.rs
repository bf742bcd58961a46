//! A connection: its protocol settings, its requests, and its end.

use std::cell::Cell;
use std::convert::Infallible;
use std::error::Error;
use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use axum::response::IntoResponse;
use http::{Extensions, HeaderValue, Request, Response, StatusCode, Version, header};
use http_body_util::Either;
use hyper::body::Incoming;
use hyper::service::Service as HyperService;
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::server::conn::auto;
use quorate_tls::gather::{Outlet, gather};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::watch;
use tokio::task::coop::unconstrained;
use tower::Service as _;

use super::{HANDSHAKE_TIMEOUT, Options, Served, Services, services};
use crate::actors::spawn::task;
use crate::transport::aside::{Aside, Bell};
use crate::transport::budget::{Account, Charge, End};
use crate::transport::grpc::direct::Answer;
use crate::transport::guard::{
    Guard, IDLE_PING_INTERVAL, PING_INTERVAL_DEFAULT, PingInterval, Rules,
};
use crate::transport::http::v2::{Patience, Rest};
use crate::transport::identity::ClientCert;
use crate::transport::socket::{Kept, Opened, OverTls, Stream};
use crate::transport::{held, shortcut, status};

/// Time that a client has to send the head of an HTTP/1.1 request.
const HEADER_TIMEOUT: Duration = Duration::from_secs(300);
/// The least time between two pings of a client where HTTP is served over TLS too. etcd does not count pings there, so
/// clients ping as they like. The limit stops only a client that does nothing else.
const TLS_PING_INTERVAL: Duration = Duration::from_millis(100);
/// Time that a client has to finish the headers of an HTTP/2 request. Honest clients send them in one piece, and
/// unfinished headers take memory.
const HEADERS_TIMEOUT: Duration = Duration::from_secs(30);
/// Streams that may end in a client's own protocol errors before its connection does.
const ERROR_RESETS_MAX: usize = 1024;
/// Bytes of a response that the HTTP/2 library buffers for a client that does not read.
const SEND_BUFFER: usize = 400 << 10;
/// Header list of a request, in bytes. etcd allows 16 MiB for each call, of which clients use a small fraction.
const HEADER_LIST_MAX: u32 = 512 << 10;
/// Flow-control windows, which suffice for large requests. The connection's window bounds the bytes that a client has
/// sent and no service has read.
const STREAM_WINDOW: u32 = 1 << 20;
const CONNECTION_WINDOW: u32 = 1 << 20;
/// Open calls of a connection if the configuration has etcd's default, which is no bound: even a silent call costs
/// memory.
const STREAMS_MAX: u32 = 1 << 14;
/// Calls of a connection that are answered at a time without the HTTP library. The library serves those beyond that.
const CALLS_AT_ONCE: usize = 1 << 10;
/// Requests that a client has reset before they were handled, on ports where no guard counts them.
const RESETS_PENDING_MAX: usize = 200;
/// Time for a connection's last calls once it was asked to make room for another.
const ROOM_GRACE: Duration = Duration::from_secs(1);

/// Answers the requests of a connection.
#[derive(Clone)]
struct Connection {
    served: Served,
    account: Arc<Account>,
    tls: bool,
    client: Option<ClientCert>,
    /// The value that a request gets if it turns the connection into a WebSocket.
    kept: Kept,
}

type Body = Either<held::Response<Answer>, held::Response<axum::body::Body>>;

impl Connection {
    /// Answers without a call to a service.
    fn answer(
        &self,
        response: Response<axum::body::Body>,
    ) -> <Self as HyperService<Request<Incoming>>>::Future {
        let response = held::Response::of(response, self.account.clone(), None);
        Box::pin(std::future::ready(Ok(response.map(Either::Right))))
    }
}

impl HyperService<Request<Incoming>> for Connection {
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = std::pin::Pin<Box<dyn Future<Output = Result<Self::Response, Infallible>>>>;

    fn call(&self, mut request: Request<Incoming>) -> Self::Future {
        if let Some(client) = &self.client {
            request.extensions_mut().insert(client.clone());
        }
        let Served { grpc, http, .. } = &self.served;
        let account = self.account.clone();
        // Over TLS a single server does both, as in etcd, and paths below /v3/ are always the gateway's.
        let both = self.tls && http.is_some();
        let for_http = both && (!is_grpc(&request) || request.uri().path().starts_with("/v3/"));
        match (grpc, http) {
            (Some(services), _) if request.version() == Version::HTTP_2 && !for_http => {
                if !is_grpc(&request) {
                    return self.answer(not_grpc());
                }
                let Some(call) = account.call() else {
                    return self.answer(status::crowded().into_http());
                };
                let services = services.clone();
                let headers = held::header_bytes(request.headers());
                let headers = headers.map(|bytes| account.hold(bytes));
                let mut request = request.map(|body| held::Request::new(body, account.clone()));
                request.extensions_mut().insert(account.clone());
                Box::pin(async move {
                    let response = services.call(request).await;
                    drop(headers);
                    let response = held::Response::of(response, account, Some(call));
                    Ok(response.map(Either::Left))
                })
            }
            (_, Some(router)) => {
                let Some(call) = account.call() else {
                    return self.answer(StatusCode::SERVICE_UNAVAILABLE.into_response());
                };
                if request.headers().contains_key(header::UPGRADE) {
                    request.extensions_mut().insert(self.kept.clone());
                }
                request.extensions_mut().insert(account.clone());
                if self.tls {
                    request.extensions_mut().insert(OverTls);
                }
                let headers = held::header_bytes(request.headers());
                let headers = headers.map(|bytes| account.hold(bytes));
                let waits = request.headers().contains_key(header::EXPECT);
                let request = request.map(|body| held::ReadOut::new(body, waits));
                let mut router = router.clone();
                Box::pin(async move {
                    let response = match router.call(request).await {
                        Ok(response) => response,
                        Err(never) => match never {},
                    };
                    drop(headers);
                    let response = held::Response::of(response, account, Some(call));
                    Ok(response.map(Either::Right))
                })
            }
            _ => self.answer(not_grpc()),
        }
    }
}

fn is_grpc(request: &Request<Incoming>) -> bool {
    let content_type = request.headers().get(header::CONTENT_TYPE);
    content_type.is_some_and(|value| value.as_bytes().starts_with(b"application/grpc"))
}

fn not_grpc() -> Response<axum::body::Body> {
    let mut response = StatusCode::UNSUPPORTED_MEDIA_TYPE.into_response();
    let accept = HeaderValue::from_static("application/grpc");
    response.headers_mut().insert(header::ACCEPT, accept);
    response
}

/// Runs a connection's requests on the thread that the connection belongs to.
#[derive(Clone, Copy)]
struct ThisThread;

impl<F: Future + 'static> hyper::rt::Executor<F> for ThisThread {
    fn execute(&self, future: F) {
        task(async move {
            future.await;
        });
    }
}

/// Sends the bytes that the HTTP library writes.
struct Sender {
    outlet: Outlet<Rest<Stream>>,
    /// Wakes the library too.
    waker: Waker,
    /// The charge for the bytes that the client's socket has not taken.
    unsent: Charge,
}

impl Sender {
    /// Runs a connection until it ends. Sends the written bytes after each poll.
    async fn run<C: Future>(mut self, mut connection: Pin<&mut C>) -> C::Output {
        poll_fn(|cx| {
            let ended = connection.as_mut().poll(cx);
            self.unsent.set(self.outlet.send(&mut Context::from_waker(&self.waker)));
            ended
        })
        .await
    }
}

/// Lets the HTTP library serve a connection to its end. `bell` wakes it, and `beside` runs whenever the task is woken: the
/// library has nothing to do with the answers that wake the task most often.
async fn run_library<IO>(
    builder: &auto::Builder<ThisThread>,
    stream: IO,
    connection: Connection,
    leaves: &Cell<bool>,
    bell: &Arc<Bell>,
    mut beside: impl FnMut(&mut Context<'_>),
) -> Result<(), Box<dyn Error + Send + Sync>>
where
    IO: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    let stream = TokioIo::new(stream);
    let mut library = pin!(builder.serve_connection_with_upgrades(stream, connection));
    let waker = Waker::from(bell.clone());
    poll_fn(|cx| {
        let (leaves, own) = (leaves.take(), &mut Context::from_waker(&waker));
        let mut ended = match bell.has_rung(cx) || leaves {
            true => library.as_mut().poll(own),
            false => Poll::Pending,
        };
        // Only after a poll: a library that has not read yet would drop a request that has begun to come.
        if leaves && ended.is_pending() {
            library.as_mut().graceful_shutdown();
            ended = library.as_mut().poll(own);
        }
        beside(cx);
        ended
    })
    .await
}

/// Answers a call that the HTTP library does not learn of. It passes the same steps as in [`Connection::call`].
async fn answer(
    services: &Services,
    account: &Arc<Account>,
    extensions: &Extensions,
    request: shortcut::Request,
) -> shortcut::Response {
    let Some(call) = account.call() else { return Err(services::refusal(status::crowded())) };
    let (message, charge) = services.answer(request, extensions).await?;
    // A long response is charged from the moment when it is read until it has left.
    let part = held::Part::new(message, account);
    drop(charge);
    Ok(shortcut::Message { part, call })
}

/// The HTTP library, with the limits of a port.
fn http_builder(
    served: &Served,
    options: &Options,
    streams_max: u32,
    tls: bool,
) -> auto::Builder<ThisThread> {
    // A client that gives up resets all its calls. On a port with gRPC, the guard has the requests handed out long
    // before there are so many resets. On other ports no client has so many requests open.
    let resets_max = if served.grpc.is_some() { STREAMS_MAX as usize } else { RESETS_PENDING_MAX };
    let interval = Some(options.keepalive_interval)
        .filter(|interval| !interval.is_zero() && !options.keepalive_timeout.is_zero());
    // As in etcd, a gRPC response has no date. Only a port with TLS also serves plain HTTP over HTTP/2.
    let dated = served.http.is_some() && (tls || served.grpc.is_none());
    let mut builder = auto::Builder::new(ThisThread);
    // Scripts match header names as Go spells them: `grep X-Etcd-Index`.
    builder.http1().title_case_headers(true);
    builder.http1().timer(TokioTimer::new()).header_read_timeout(HEADER_TIMEOUT).keep_alive(true);
    builder
        .http2()
        .timer(TokioTimer::new())
        .max_concurrent_streams(streams_max)
        .initial_stream_window_size(STREAM_WINDOW)
        .initial_connection_window_size(CONNECTION_WINDOW)
        .max_header_list_size(HEADER_LIST_MAX)
        .max_pending_accept_reset_streams(resets_max)
        .max_local_error_reset_streams(ERROR_RESETS_MAX)
        .max_send_buf_size(SEND_BUFFER)
        .keep_alive_interval(interval)
        .keep_alive_timeout(options.keepalive_timeout)
        .auto_date_header(dated);
    builder
}

/// What the guard of a port lets a client do.
fn rules(served: &Served, options: &Options, tls: bool) -> Rules {
    let ping_interval = if tls && served.http.is_some() {
        PingInterval { open: TLS_PING_INTERVAL, idle: TLS_PING_INTERVAL }
    } else {
        let open = match options.keepalive_min_time {
            Duration::ZERO => PING_INTERVAL_DEFAULT,
            set => set,
        };
        PingInterval { open, idle: IDLE_PING_INTERVAL }
    };
    Rules {
        handshake: HANDSHAKE_TIMEOUT,
        headers: HEADERS_TIMEOUT,
        // These are gRPC's rules. Plain HTTP has no rules about pings.
        ping_interval: served.grpc.is_some().then_some(ping_interval),
    }
}

/// Answers the requests of a connection until it ends. The plain requests that it begins with, and the most frequent
/// calls, do not pass the HTTP library.
///
/// An `async fn` would keep room for its arguments twice, as long as the connection lives.
fn answer_all(
    builder: &auto::Builder<ThisThread>,
    rules: &Rules,
    streams_max: u32,
    stream: Stream,
    connection: Connection,
    leaves: &Cell<bool>,
    stop: watch::Receiver<bool>,
) -> impl Future<Output = Result<(), Box<dyn Error + Send + Sync>>> {
    let patience = Patience { first: HANDSHAKE_TIMEOUT, next: HEADER_TIMEOUT };
    async move {
        let account = connection.account.clone();
        let (stream, outlet) = gather(match &connection.served.keys {
            Some(keys) => {
                let rest = keys.serve(stream, &account, leaves, patience).await?;
                // A member that stops does not wait for the rest of a request that it would refuse.
                if *stop.borrow() { rest.ended() } else { rest }
            }
            None => Rest::new(Vec::new(), stream),
        });
        let bell = Arc::new(Bell::default());
        let waker = Waker::from(bell.clone());
        let sender = Sender { outlet, waker: waker.clone(), unsent: account.hold(0) };
        let stream = Guard::new(stream, rules);
        let Some(services) = connection.served.grpc.clone() else {
            let library = pin!(run_library(builder, stream, connection, leaves, &bell, |_| {}));
            return sender.run(library).await;
        };
        // The same for all calls.
        let mut extensions = Extensions::new();
        extensions.insert(account.clone());
        if let Some(client) = &connection.client {
            extensions.insert(client.clone());
        }
        let limits = shortcut::Limits {
            message: services.receive_max(),
            headers: HEADER_LIST_MAX as usize,
            calls: CALLS_AT_ONCE.min(streams_max as usize),
        };
        let (stream, mut calls) = shortcut::over(stream, limits, |request| {
            // The answers of a batch come in a single poll of the connection's task, whose budget would end among them.
            unconstrained(answer(&services, &account, &extensions, request))
        });
        let mut waiting = account.hold(0);
        let beside = |cx: &mut Context<'_>| waiting.set(calls.poll(cx, &waker));
        let library = pin!(run_library(builder, stream, connection, leaves, &bell, beside));
        sender.run(library).await
    }
}

/// Ends after `time`; with `None`, never.
async fn after(time: Option<Duration>) {
    match time {
        Some(time) => tokio::time::sleep(time).await,
        None => std::future::pending().await,
    }
}

/// Waits until a connection is to end: it is old, has to make room for another, or `stop` turns true. Answers the time
/// for its last calls, which may be without a limit, or `None` if the connection ends at once.
fn end_is_due(
    options: &Options,
    account: &Account,
    stop: &mut watch::Receiver<bool>,
) -> impl Future<Output = Option<Option<Duration>>> {
    let age = options.connection_age.map(|age| account.spread(age));
    async move {
        tokio::select! {
            _ = stop.wait_for(|stop| *stop) => Some(None),
            () = after(age) => Some(options.connection_age_grace),
            end = account.ended() => match end {
                End::Now => None,
                End::Gracefully => Some(Some(ROOM_GRACE)),
            },
        }
    }
}

/// Serves a connection until it ends, ages, makes room for another, or `stop` turns true.
pub async fn serve(
    opened: Opened,
    served: Served,
    account: Arc<Account>,
    kept: Kept,
    options: Options,
    mut stop: watch::Receiver<bool>,
) {
    let tls = opened.is_tls();
    let streams_max = match options.max_concurrent_streams {
        u32::MAX => STREAMS_MAX,
        set => set,
    };
    let builder = http_builder(&served, &options, streams_max, tls);
    let rules = rules(&served, &options, tls);
    let Opened { stream, client } = opened;
    let connection = Connection { served, account: account.clone(), tls, client, kept };
    // Set when the connection is to end gracefully.
    let leaves = Cell::new(false);
    let mut answering =
        pin!(answer_all(&builder, &rules, streams_max, stream, connection, &leaves, stop.clone()));
    let ending = pin!(end_is_due(&options, &account, &mut stop));
    let time_left = tokio::select! {
        biased;
        ended = answering.as_mut() => return log_end(ended),
        time_left = Aside::new(ending) => time_left,
    };
    let Some(time_left) = time_left else { return };
    leaves.set(true);
    tokio::select! {
        ended = answering => log_end(ended),
        () = after(time_left) => {}
        () = account.ended_now() => {}
    }
}

fn log_end(ended: Result<(), Box<dyn Error + Send + Sync>>) {
    if let Err(error) = ended {
        tracing::debug!(%error, "connection ended");
    }
}
