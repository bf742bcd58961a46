//! An HTTP/2 connection to an endpoint, which is replaced when it is lost.
//!
//! Many [`Channel`]s share a [`Connection`]. The first channel that finds the connection lost
//! reconnects, and the first whose token is rejected logs in again. The other channels wait and use
//! the result.

use std::future::poll_fn;
use std::io;
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::task::Poll;
use std::time::Duration;

use bytes::Bytes;
use h2::client::SendRequest;
use h2::{Ping, PingPong};
use http::{HeaderMap, HeaderValue};
use quorate_net::tls::{TlsError, reason};
use quorate_net::write_coalescing::coalesce_writes;
use quorate_net::{happy_eyeballs, status_client};
use quorate_proto::etcdserverpb::AuthenticateResponse;
use tokio::io::{AsyncRead, AsyncWrite, DuplexStream};
use tokio::net::{TcpStream, UnixStream};
use tokio::task::{AbortHandle, JoinHandle};
use tokio::time::{Instant, sleep_until, timeout};
use tokio_util::either::Either;

use super::BoxFuture;
use super::channel::Channel;
use super::client::EndpointHealth;
use super::endpoint::Endpoint;
use super::error::{CallError, ConnectError};
use super::frame::decoded;
use super::login::Credentials;
use super::methods;
use super::security::{Security, Tls};
use crate::task::spawn;

/// The HTTP/2 receive windows, in bytes.
#[derive(Clone, Copy)]
struct Windows {
    /// The window of each stream.
    stream: u32,
    /// The window that all streams of a connection share. When it is exhausted, streams block each
    /// other.
    connection: u32,
}

/// A large range or a burst of events must never wait for a window update.
const FAST: Windows = Windows { stream: 8 << 20, connection: 64 << 20 };
/// The windows for slow readers. The connection window holds 1,024 stream windows, so about a
/// thousand stalled streams do not block the others.
const SLOW: Windows = Windows { stream: 512 << 10, connection: 512 << 20 };

/// The delay between attempts to reconnect.
const RECONNECT_PAUSE: Duration = Duration::from_millis(100);

/// A token older than this is renewed before a stream is opened, because a stream cannot be retried
/// when its token is rejected. By default, servers expire a token that is unused for 300 s.
const TOKEN_FRESH: Duration = Duration::from_secs(60);

/// The timeout that replaces a configured timeout of zero, as in gRPC.
const NO_LIMIT: Duration = Duration::from_secs(20);

/// Connection settings.
#[derive(Clone, Debug)]
pub struct Options {
    pub security: Security,
    pub credentials: Option<Credentials>,
    /// The timeout for connecting, including the TLS handshake, and separately for logging in. Zero
    /// means 20 s.
    pub dial_timeout: Duration,
    /// The timeout of a unary call. It is also sent to the server with the call.
    pub call_timeout: Option<Duration>,
    /// Keepalive pings, which detect a dead connection. If `None`, calls and streams wait for as
    /// long as their connection stays open.
    pub keep_alive: Option<KeepAlive>,
    /// Headers that are sent with every call, such as `hasleader: true`, or `token` with a token
    /// that was issued elsewhere.
    pub headers: HeaderMap,
}

/// Settings for keepalive pings, which detect a hung or vanished server. Pings are sent only while
/// a call or a stream is open.
#[derive(Clone, Copy, Debug)]
pub struct KeepAlive {
    /// The ping interval. etcd closes connections that ping more often than every 5 s.
    pub every: Duration,
    /// The connection is closed if a ping is not acknowledged within this time. Zero means 20 s.
    pub timeout: Duration,
}

impl Default for Options {
    fn default() -> Self {
        Options {
            security: Security::default(),
            credentials: None,
            dial_timeout: Duration::from_secs(5),
            call_timeout: None,
            keep_alive: None,
            headers: HeaderMap::new(),
        }
    }
}

/// Connects to a server in this process.
pub type Connector = Arc<dyn Fn() -> DuplexStream + Send + Sync>;

/// Makes connections; a handle that is cheap to clone.
#[derive(Clone)]
pub struct Dialer(Arc<Inner>);

#[derive(Clone)]
struct Inner {
    options: Options,
    tls: Tls,
    windows: Windows,
    suspects: Option<Arc<EndpointHealth>>,
    connector: Option<Connector>,
    /// See [`Dialer::for_status`].
    asks_status: bool,
}

impl Dialer {
    /// Creates a dialer and loads its TLS files.
    pub fn new(options: Options) -> Result<Self, TlsError> {
        Dialer::of(options, false)
    }

    /// Creates a dialer that also reaches a member that has restarted, and waits for a quorum. Such
    /// a member tells its status, and refuses other calls. To other dialers it is silent.
    pub fn for_status(options: Options) -> Result<Self, TlsError> {
        Dialer::of(options, true)
    }

    fn of(mut options: Options, asks_status: bool) -> Result<Self, TlsError> {
        let protocols: &[_] = if asks_status { &["h2", status_client::PROTOCOL] } else { &["h2"] };
        let tls = Tls::new(&options.security, protocols)?;
        let pong = options.keep_alive.as_mut().map(|keep_alive| &mut keep_alive.timeout);
        for limit in pong.into_iter().chain([&mut options.dial_timeout]) {
            if limit.is_zero() {
                *limit = NO_LIMIT;
            }
        }
        let (windows, suspects, connector) = (FAST, None, None);
        Ok(Dialer(Arc::new(Inner { options, tls, windows, suspects, connector, asks_status })))
    }

    /// Returns a dialer for streams that are relayed to clients that may stop reading. A stalled
    /// stream then does not block the other streams of its connection, and buffers less data.
    pub fn for_slow_readers(&self) -> Self {
        Dialer(Arc::new(Inner { windows: SLOW, ..Inner::clone(&self.0) }))
    }

    /// Returns a dialer for long-lived `Client`s, which share endpoint health. A failed or
    /// cancelled call marks its server as suspect. The clients prefer other servers until a
    /// background probe of the suspect succeeds.
    pub fn with_probes(&self) -> Self {
        Dialer(Arc::new(Inner { suspects: Some(Arc::default()), ..Inner::clone(&self.0) }))
    }

    /// Returns a dialer that sends a token that was issued elsewhere, instead of logging in with
    /// credentials.
    pub fn with_token(&self, token: HeaderValue) -> Self {
        let mut inner = Inner::clone(&self.0);
        inner.options.credentials = None;
        inner.options.headers.insert("token", token);
        Dialer(Arc::new(inner))
    }

    /// Returns a dialer for a server in this process. All calls go to that server without TLS,
    /// whatever their endpoint.
    pub fn in_process(&self, connector: Connector) -> Self {
        Dialer(Arc::new(Inner { connector: Some(connector), ..Inner::clone(&self.0) }))
    }

    pub(super) fn suspects(&self) -> Option<&EndpointHealth> {
        self.0.suspects.as_deref()
    }

    pub fn options(&self) -> &Options {
        &self.0.options
    }

    pub fn speaks_tls(&self, endpoint: &Endpoint) -> bool {
        self.0.tls.is_for(endpoint)
    }

    /// Opens a byte stream for another HTTP/2 client, with TLS if the endpoint uses it. The caller
    /// has to apply a timeout.
    pub async fn stream(self, endpoint: Endpoint) -> io::Result<impl AsyncRead + AsyncWrite> {
        let stream = reach(&endpoint).await?;
        if !self.speaks_tls(&endpoint) {
            return Ok(Either::Left(stream));
        }
        let name = self.0.tls.name_of(&endpoint);
        self.0.tls.client.connect(name, stream).await.map(Either::Right)
    }

    /// Connects and completes the HTTP/2 preface.
    fn dial<'a>(
        &'a self,
        endpoint: &'a Endpoint,
    ) -> BoxFuture<'a, Result<Http2Connection, ConnectError>> {
        Box::pin(self.connect(endpoint))
    }

    async fn connect(&self, endpoint: &Endpoint) -> Result<Http2Connection, ConnectError> {
        let Options { dial_timeout: limit, keep_alive, .. } = *self.options();
        let settings = settings(self.0.windows, self.0.asks_status);
        let failed =
            |reason: String| ConnectError { endpoint: endpoint.to_string(), reason, login: None };
        let attempt = async {
            if let Some(connector) = &self.0.connector {
                let begun = begin(connector(), &settings, keep_alive, false).await;
                return begun.map_err(|error| failed(error.to_string()));
            }
            let stream = reach(endpoint).await;
            let stream = stream.map_err(|error| failed(error.to_string()))?;
            if !self.speaks_tls(endpoint) {
                let begun = begin(stream, &settings, keep_alive, false).await;
                return begun.map_err(|error| failed(error.to_string()));
            }
            let tls = &self.0.tls;
            let name = tls.name_of(endpoint);
            let stream = tls.client.connect(name, stream).await;
            let stream = stream.map_err(|error| failed(reason(&error)))?;
            let leaf = stream.get_ref().1.peer_certificates().and_then(<[_]>::first);
            let certificate = leaf.map(|leaf| Arc::new(leaf.to_vec()));
            let begun = begin(stream, &settings, keep_alive, true).await;
            Ok(Http2Connection { certificate, ..begun.map_err(|error| failed(error.to_string()))? })
        };
        let late = |_| failed(format!("no answer within {} ms", limit.as_millis()));
        timeout(limit, attempt).await.map_err(late)?
    }
}

/// A TCP or Unix socket, without TLS.
type Socket = Either<TcpStream, UnixStream>;

/// Connects to the endpoint's Unix socket, or to the first of its host's addresses that responds.
pub(super) async fn reach(endpoint: &Endpoint) -> io::Result<Socket> {
    if let Some(path) = &endpoint.socket {
        return Ok(Either::Right(UnixStream::connect(path).await?));
    }
    let port = endpoint.authority.port_u16().expect("an endpoint has a port");
    let stream = happy_eyeballs::connect(endpoint.host(), port).await?;
    stream.set_nodelay(true)?;
    Ok(Either::Left(stream))
}

/// An established HTTP/2 connection.
#[derive(Clone)]
pub(super) struct Http2Connection {
    pub(super) sender: SendRequest<Bytes>,
    /// The driver task and each open stream hold a strong reference, so the count shows whether any
    /// stream is open.
    pub(super) streams: Weak<()>,
    /// The task that drives the connection, and ends with it.
    driver: AbortHandle,
    /// The certificate of the server, as DER.
    certificate: Option<Arc<Vec<u8>>>,
}

/// Returns the HTTP/2 settings of a connection.
fn settings(windows: Windows, asks_status: bool) -> h2::client::Builder {
    let mut builder = h2::client::Builder::new();
    builder
        .enable_push(false)
        .initial_window_size(windows.stream)
        .initial_connection_window_size(windows.connection)
        // Disable h2's budget for DATA frames, which would close the shared connection if a few
        // streams had many short unread messages. The flow-control windows already bound the
        // buffered data.
        .data_frame_budget(usize::MAX)
        // h2 counts a response that arrives long after its call was cancelled as a stream error,
        // and never lowers the count.
        .max_local_error_reset_streams(None)
        .max_frame_size(1 << 20)
        // The server's first SETTINGS frame replaces this limit.
        .initial_max_send_streams(0);
    if asks_status {
        builder.max_concurrent_streams(status_client::PUSHED_STREAMS);
    }
    builder
}

/// Starts HTTP/2 over `stream` and waits for the server's SETTINGS frame. The wait is needed
/// because the kernel also accepts connections for a hung process, and a server may reject a client
/// certificate after the handshake.
async fn begin<IO>(
    stream: IO,
    settings: &h2::client::Builder,
    keep_alive: Option<KeepAlive>,
    is_tls: bool,
) -> Result<Http2Connection, h2::Error>
where
    IO: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    // Without coalescing, h2 makes a system call for each request of 256 B or more.
    let (stream, flush_handle) = coalesce_writes(stream);
    let (sender, mut connection) = settings.handshake::<_, Bytes>(stream).await?;
    let mut end = None;
    let settled = poll_fn(|cx| {
        if let Poll::Ready(reason) = Pin::new(&mut connection).poll(cx) {
            end = Some(reason);
        }
        match end.is_some() || connection.max_concurrent_send_streams() > 0 {
            true => Poll::Ready(()),
            false => Poll::Pending,
        }
    });
    flush_handle.sending(settled).await;
    let has_ended = end.is_some();
    if is_tls && let Some(Err(refused)) = end {
        return Err(refused);
    }
    let own = Arc::new(());
    let streams = Arc::downgrade(&own);
    let pings = keep_alive.and_then(|every| Some((every, connection.ping_pong()?)));
    let driver = spawn(async move {
        let _own = own;
        // The result can be dropped, because h2 reports a connection's error to all its streams.
        if !has_ended {
            drop(flush_handle.sending(connection).await);
        }
    });
    let open =
        Http2Connection { sender, streams, driver: driver.abort_handle(), certificate: None };
    if let Some((keep_alive, pings)) = pings {
        // Pings get their own task, because every call wakes the driver task.
        spawn(ping(keep_alive, pings, open.streams.clone(), driver));
    }
    Ok(open)
}

/// Sends keepalive pings, and closes the connection if the server stops acknowledging them.
async fn ping(
    keep_alive: KeepAlive,
    mut pings: PingPong,
    streams: Weak<()>,
    mut driver: JoinHandle<()>,
) {
    while timeout(keep_alive.every, &mut driver).await.is_err() {
        // Servers treat pings without an open stream as abuse.
        if streams.strong_count() > 1 {
            let pong = timeout(keep_alive.timeout, pings.ping(Ping::opaque())).await;
            if !matches!(pong, Ok(Ok(_))) {
                return driver.abort();
            }
        }
    }
}

/// The current connection and token.
#[derive(Clone)]
pub(super) struct ActiveConnection {
    pub(super) open: Http2Connection,
    pub(super) token: Option<Token>,
    /// Incremented by each reconnect and login, so that a failure from an older generation does not
    /// trigger another login.
    pub(super) generation: u64,
}

/// An auth token, and when it was issued.
#[derive(Clone)]
pub(super) struct Token {
    pub(super) value: HeaderValue,
    since: Instant,
}

impl Token {
    pub(super) fn is_fresh(&self) -> bool {
        self.since.elapsed() < TOKEN_FRESH
    }
}

/// A connection that is replaced when it is lost.
pub struct Connection {
    endpoint: Endpoint,
    dialer: Dialer,
    live: Mutex<ActiveConnection>,
    renewing: tokio::sync::Mutex<()>,
}

impl Connection {
    /// Connects and logs in. The calling runtime drives the connection.
    ///
    /// # Errors
    /// If no address of the endpoint responds within the dial timeout, or the login is refused.
    pub async fn open(dialer: &Dialer, endpoint: Endpoint) -> Result<Arc<Self>, ConnectError> {
        let open = dialer.dial(&endpoint).await?;
        let live = ActiveConnection { open, token: None, generation: 0 };
        let connection = Arc::new(Connection {
            endpoint,
            dialer: dialer.clone(),
            live: Mutex::new(live.clone()),
            renewing: tokio::sync::Mutex::new(()),
        });
        connection.log_in(live).await?;
        Ok(connection)
    }

    pub fn endpoint(&self) -> &Endpoint {
        &self.endpoint
    }

    /// Returns the token of the last login, or `None` if there are no credentials or authentication
    /// is disabled.
    pub fn token(&self) -> Option<HeaderValue> {
        self.live().token.as_ref().map(|token| token.value.clone())
    }

    pub(super) fn dialer(&self) -> &Dialer {
        &self.dialer
    }

    pub(super) fn certificate(&self) -> Option<Vec<u8>> {
        self.live().open.certificate.as_deref().cloned()
    }

    /// Returns whether the connection is still open, as far as the client knows.
    pub(super) fn is_open(&self) -> bool {
        !self.live().open.driver.is_finished()
    }

    /// Returns whether the connection is open and `generation` is the latest.
    pub(super) fn is_current(&self, generation: u64) -> bool {
        let live = self.live();
        live.generation == generation && !live.open.driver.is_finished()
    }

    /// Returns a new channel, for use by one task.
    pub fn channel(self: &Arc<Self>) -> Channel {
        Channel::new(self.clone(), self.live().clone())
    }

    fn live(&self) -> MutexGuard<'_, ActiveConnection> {
        // No code panics while it holds the lock.
        self.live.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Logs in over `live`, and makes it the current connection with the new token. There is no
    /// token without credentials, or while the server has authentication disabled.
    async fn log_in(
        self: &Arc<Self>,
        mut live: ActiveConnection,
    ) -> Result<ActiveConnection, ConnectError> {
        live.token = None;
        if let Some(credentials) = &self.dialer.options().credentials {
            let failed = |reason: String| ConnectError {
                endpoint: self.endpoint.to_string(),
                reason: format!("the login failed: {reason}"),
                login: None,
            };
            let limit = self.dialer.options().dial_timeout;
            let mut channel = Channel::new(self.clone(), live.clone());
            let call = channel.attempt(methods::AUTHENTICATE.path(), credentials.frame());
            live.token = match timeout(limit, call).await {
                Ok(Ok(reply)) => {
                    let reply: Option<AuthenticateResponse> = decoded(reply).ok();
                    let value = reply.and_then(|reply| HeaderValue::from_str(&reply.token).ok());
                    let value =
                        value.ok_or_else(|| failed("the answer has no token".to_owned()))?;
                    Some(Token { value, since: Instant::now() })
                }
                Ok(Err(error)) if error.is_auth_off() => None,
                Ok(Err(error @ CallError::Status { .. })) if !error.is_of_endpoint() => {
                    let login = Some(error.message());
                    return Err(ConnectError { login, ..failed(error.to_string()) });
                }
                Ok(Err(error)) => return Err(failed(error.to_string())),
                Err(_) => {
                    return Err(failed(format!("no answer within {} ms", limit.as_millis())));
                }
            };
        }
        *self.live() = live.clone();
        Ok(live)
    }

    /// Reconnects, unless another channel has done so since the generation `failed`. Retries until
    /// the dial timeout has passed.
    pub(super) async fn reconnect(
        self: &Arc<Self>,
        failed: u64,
    ) -> Result<ActiveConnection, ConnectError> {
        let _one_at_a_time = self.renewing.lock().await;
        // A newer generation may stem from a mere login on the lost connection, so check that the
        // connection is open.
        if let Some(newer) = self.newer_than(failed).filter(|_| self.is_open()) {
            return Ok(newer);
        }
        let generation = self.live().generation + 1;
        let give_up = Instant::now() + self.dialer.options().dial_timeout;
        loop {
            match self.dialer.dial(&self.endpoint).await {
                Ok(open) => {
                    // A restarted server may no longer accept the old token.
                    return self.log_in(ActiveConnection { open, token: None, generation }).await;
                }
                Err(error) if Instant::now() >= give_up => return Err(error),
                Err(_) => sleep_until(Instant::now() + RECONNECT_PAUSE).await,
            }
        }
    }

    /// Logs in again on the same connection, unless another channel has done so since the
    /// generation `failed`.
    pub(super) async fn renew_token(
        self: &Arc<Self>,
        failed: u64,
    ) -> Result<ActiveConnection, ConnectError> {
        let _one_at_a_time = self.renewing.lock().await;
        if let Some(newer) = self.newer_than(failed) {
            return Ok(newer);
        }
        let live = self.live().clone();
        self.log_in(ActiveConnection { generation: failed + 1, ..live }).await
    }

    fn newer_than(&self, generation: u64) -> Option<ActiveConnection> {
        Some(self.live().clone()).filter(|live| live.generation != generation)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use http::{Request, Response};
    use tokio::io::duplex;
    use tokio_util::io::InspectWriter;

    use super::*;

    /// Answers each request with the length of its body.
    async fn measure_bodies(socket: DuplexStream) {
        let mut connection = h2::server::handshake(socket).await.unwrap();
        while let Some(Ok((request, mut respond))) = connection.accept().await {
            tokio::spawn(async move {
                let (mut body, mut length) = (request.into_body(), 0);
                while let Some(chunk) = body.data().await {
                    let bytes = chunk.unwrap().len();
                    body.flow_control().release_capacity(bytes).unwrap();
                    length += bytes;
                }
                let response = Response::builder().header("length", length).body(()).unwrap();
                respond.send_response(response, true).unwrap();
            });
        }
    }

    /// Sends concurrent requests over a socket that buffers `room` bytes, and checks that they
    /// arrive. Returns the number of writes that they took.
    async fn writes_for(requests: usize, bytes: usize, room: usize) -> usize {
        let (near, far) = duplex(room);
        tokio::spawn(measure_bodies(far));
        let writes = Arc::new(AtomicUsize::new(0));
        let counted = writes.clone();
        let near = InspectWriter::new(near, move |_| _ = counted.fetch_add(1, Ordering::Relaxed));
        let Http2Connection { sender, .. } =
            begin(near, &settings(FAST, false), None, false).await.unwrap();
        let before = writes.load(Ordering::Relaxed);
        let send = |_| {
            let request = Request::post("http://server/").body(()).unwrap();
            let (response, mut body) = sender.clone().send_request(request, false).unwrap();
            body.send_data(vec![7; bytes].into(), true).unwrap();
            response
        };
        for response in Vec::from_iter((0..requests).map(send)) {
            let response = timeout(launcher::TIMEOUT, response).await.unwrap().unwrap();
            assert_eq!(response.headers()["length"], bytes.to_string());
        }
        writes.load(Ordering::Relaxed) - before
    }

    #[tokio::test]
    async fn requests_that_are_ready_together_leave_in_one_write() {
        // On a socket without vectored writes, h2 itself coalesces bodies of less than 1 KiB.
        assert_eq!(writes_for(20, 2000, 1 << 20).await, 1);
    }

    #[tokio::test]
    async fn requests_arrive_whole_through_a_socket_that_is_often_full() {
        assert!(writes_for(3, 200_000, 1000).await >= 600);
    }
}
