//! Runs hyper on one connection, with its protocol settings and its shutdown.
//!
//! The layers from the socket up: TLS, write coalescing, the [`ReceiveWindow`], the [`Guard`],
//! hyper, the [`Dispatcher`].

use std::error::Error;
use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::time::Duration;

use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::server::conn::auto;
use quorate_net::http2_limits;
use quorate_net::receive_window::ReceiveWindow;
use quorate_net::write_coalescing::{FlushHandle, coalesce_writes};
use tokio::sync::watch;

use super::dispatch::Dispatcher;
use super::quorum_wait::QuorumWait;
use super::{ListenerServices, Options};
use crate::admission::memory_budget::{Account, Charge, CloseMode};
use crate::admission::request_charge::{CONNECTION_WINDOW, STREAM_WINDOW};
use crate::admission::window_memory::WindowMemory;
use crate::socket::{AcceptedConnection, ConnectionScoped, Stream};
use quorate_net::connection_guard::{Guard, PING_INTERVAL_DEFAULT, Rules};

/// The timeout for the headers of an HTTP/1.1 request.
const HTTP1_HEAD_TIMEOUT: Duration = Duration::from_secs(300);
/// How many streams a client may reset before hyper has accepted them, on a port without gRPC. No
/// client cancels watches on such a port.
const HTTP_PENDING_RESETS_MAX: usize = 200;
/// The minimum interval between a client's pings on a TLS port that also serves plain HTTP. etcd
/// does not limit pings there, so clients ping as often as they like. This limit stops only a
/// client that does nothing but ping.
const TLS_PING_INTERVAL: Duration = Duration::from_millis(100);
/// The timeout for completing the headers of an HTTP/2 request. Well-behaved clients send them in
/// one piece, and incomplete headers take memory.
const HTTP2_HEADERS_TIMEOUT: Duration = Duration::from_secs(30);
/// The grace period for the open calls of a connection that is closed to make room for another.
const CAPACITY_GRACE: Duration = Duration::from_secs(1);

/// Runs a connection's requests on the thread that the connection belongs to.
#[derive(Clone, Copy)]
pub struct LocalExecutor;

impl<F: Future + 'static> hyper::rt::Executor<F> for LocalExecutor {
    fn execute(&self, future: F) {
        // `spawn::task` would cost each request another allocation.
        actix::spawn(future);
    }
}

/// Polls hyper's connection until it ends. Everything written during one poll is sent in one system
/// call. `unsent` is the memory charge for the bytes that the socket has not accepted. While the
/// connection can take more data, a large response gets a turn to send.
async fn drive<C: Future>(
    mut connection: Pin<&mut C>,
    flush_handle: &FlushHandle<Stream>,
    unsent: &mut Charge,
) -> C::Output {
    poll_fn(|cx| {
        let ended = connection.as_mut().poll(cx);
        unsent.set(flush_handle.send(cx));
        let account = unsent.account();
        if account.progress.sending.is_blocked() {
            account.progress.start_sampling();
        } else {
            account.progress.note_room();
            account.send_turns.offer(cx.waker());
        }
        ended
    })
    .await
}

/// Configures hyper with the limits of a port.
fn http_builder(
    served: &ListenerServices,
    options: &Options,
    tls: bool,
) -> auto::Builder<LocalExecutor> {
    let interval = Some(options.keepalive_interval)
        .filter(|interval| !interval.is_zero() && !options.keepalive_timeout.is_zero());
    // As in etcd, a gRPC response has no `Date` header. A gRPC port also serves plain HTTP over
    // HTTP/2 only with TLS.
    let dated = served.http.is_some() && (tls || served.grpc.is_none());
    let mut builder = auto::Builder::new(LocalExecutor);
    // Scripts match header names as Go spells them: `grep X-Etcd-Index`.
    builder.http1().title_case_headers(true);
    builder
        .http1()
        .timer(TokioTimer::new())
        .header_read_timeout(options.head_timeout.unwrap_or(HTTP1_HEAD_TIMEOUT))
        .keep_alive(true);
    http2_limits::configure(&mut builder, options.max_concurrent_streams);
    builder
        .http2()
        .timer(TokioTimer::new())
        .initial_stream_window_size(STREAM_WINDOW as u32)
        .initial_connection_window_size(CONNECTION_WINDOW as u32)
        .keep_alive_interval(interval)
        .keep_alive_timeout(options.keepalive_timeout)
        .auto_date_header(dated);
    if served.grpc.is_none() {
        builder.http2().max_pending_accept_reset_streams(HTTP_PENDING_RESETS_MAX);
    }
    builder
}

/// Returns the timeouts and ping limits that the port's `Guard` enforces.
fn rules(served: &ListenerServices, options: &Options, tls: bool) -> Rules {
    let ping_interval = match options.keepalive_min_time {
        _ if tls && served.http.is_some() => TLS_PING_INTERVAL,
        Duration::ZERO => PING_INTERVAL_DEFAULT,
        set => set,
    };
    Rules {
        handshake: options.handshake_timeout(),
        headers: HTTP2_HEADERS_TIMEOUT,
        // These are gRPC's rules. Plain HTTP has no rules about pings.
        ping_interval: served.grpc.is_some().then_some(ping_interval),
    }
}

/// Sleeps for `time`, or for ever if it is `None`.
async fn after(time: Option<Duration>) {
    match time {
        Some(time) => tokio::time::sleep(time).await,
        None => std::future::pending().await,
    }
}

/// Waits until the connection must close, because it has reached its maximum age, has to make room
/// for another, or `stop` is set. Returns `None` to close at once. Otherwise returns the grace
/// period for open calls, in which `None` means unlimited.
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
                CloseMode::Now => None,
                CloseMode::Gracefully => Some(Some(CAPACITY_GRACE)),
            },
        }
    }
}

/// Serves a connection until it closes, reaches its maximum age, has to make room for another, or
/// `stop` is set.
pub(super) async fn serve(
    opened: AcceptedConnection,
    served: ListenerServices,
    account: Arc<Account>,
    kept: ConnectionScoped,
    quorum_wait: Option<QuorumWait>,
    options: Options,
    mut stop: watch::Receiver<bool>,
) {
    let tls = opened.is_tls();
    let builder = http_builder(&served, &options, tls);
    let rules = rules(&served, &options, tls);
    let dispatcher = Dispatcher::new(served, &opened, account.clone(), kept, quorum_wait);
    let service = service_fn(move |request| dispatcher.clone().dispatch(request));
    let (stream, flush_handle) = coalesce_writes(opened.stream);
    let stream = ReceiveWindow::new(stream, STREAM_WINDOW, WindowMemory::new(&account));
    let stream =
        TokioIo::new(Guard::new(stream, &rules).reporting_to(account.progress.sending.clone()));
    let mut connection = pin!(builder.serve_connection_with_upgrades(stream, service));
    let mut unsent = account.hold(0);
    let time_left = tokio::select! {
        // Poll hyper first, or a shutdown could drop a request that has started to arrive.
        biased;
        ended = drive(connection.as_mut(), &flush_handle, &mut unsent) => return log_end(&account, ended),
        time_left = end_is_due(&options, &account, &mut stop) => time_left,
    };
    let Some(time_left) = time_left else { return };
    connection.as_mut().graceful_shutdown();
    tokio::select! {
        ended = drive(connection, &flush_handle, &mut unsent) => log_end(&account, ended),
        () = after(time_left) => {}
        () = account.ended_now() => {}
    }
}

fn log_end(account: &Account, ended: Result<(), Box<dyn Error + Send + Sync>>) {
    if let Err(error) = ended {
        http2_limits::log_connection_error(account.remote(), &*error);
    }
}
