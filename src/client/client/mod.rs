//! A cluster client that balances calls over several servers and fails over between them.

mod forward;
mod probe;

use std::collections::VecDeque;
use std::fmt;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use bytes::Bytes;
use prost::Message;

use super::channel::Channel;
use super::connection::{Connection, Dialer};
use super::endpoint::Endpoint;
use super::error::{CallError, ConnectError, DEADLINE_EXCEEDED};
use super::frame::{decoded, encoded};
use super::methods::Method;
use super::stream::Stream;

pub use forward::Route;
pub(crate) use probe::EndpointHealth;

/// The backoff for an endpoint after its first failure. The backoff doubles with each consecutive
/// failure.
const PAUSE_FIRST: Duration = Duration::from_secs(1);
const PAUSE_MAX: Duration = Duration::from_secs(60);
/// The maximum number of idle channels that are kept per server.
const IDLE_MAX: usize = 64;

/// A client for the members of a cluster. It is a handle that is cheap to clone.
///
/// Calls go to the endpoints round-robin. An endpoint that is unreachable, breaks its connection,
/// times out or returns `Unavailable` is skipped for a backoff period, unless all endpoints have
/// failed.
///
/// A request that the server has certainly not accepted is retried, first on a new connection and
/// then on the next endpoint. A request that the server has refused without processing it goes to
/// the next endpoint at once. A request that may have been executed is retried only if it is a
/// read.
///
/// Every attempt except the last carries a header that lets a member that cannot serve refuse the
/// call at once. If all servers refuse, the first one is tried again without the header, and then
/// keeps the call waiting as etcd would.
#[derive(Clone)]
pub struct Client(Arc<Inner>);

struct Inner {
    dialer: Dialer,
    servers: Vec<Server>,
    /// Counts the calls, to pick the first server round-robin.
    next: AtomicUsize,
}

struct Server {
    endpoint: Endpoint,
    link: Mutex<Subchannel>,
    /// The time and error of the last failed connection attempt. The lock is held while connecting,
    /// so that concurrent calls share one attempt and its result.
    connecting: tokio::sync::Mutex<Option<(Instant, ConnectError)>>,
    failures: Mutex<Failures>,
    /// Set from a failure until the server answers a probe. `None` if probes are disabled, see
    /// [`Dialer::with_probes`].
    suspect: Option<Arc<AtomicBool>>,
}

/// The connection to a server, and its pool of channels.
#[derive(Default)]
struct Subchannel {
    connection: Option<Arc<Connection>>,
    /// Channels of this connection that no call is using. They keep their cached request heads.
    idle: Vec<Channel>,
}

impl Subchannel {
    /// Returns an idle or a new channel, or `None` if there is no open connection.
    fn channel(&mut self) -> Option<Channel> {
        // Discard an idle channel if another channel has logged in since its last use. The server
        // may reject both its old token and the token that it would adopt next.
        if let Some(idle) = self.idle.pop().filter(Channel::is_current) {
            return Some(idle);
        }
        let connection = self.connection.as_ref().filter(|found| found.is_open())?;
        Some(connection.channel())
    }

    fn has_made(&self, channel: &Channel) -> bool {
        self.connection.as_ref().is_some_and(|own| Arc::ptr_eq(own, channel.connection()))
    }
}

/// A server's consecutive failures.
#[derive(Clone, Copy, Default)]
struct Failures {
    count: u32,
    /// The end of the backoff. `None` if the server is not being skipped.
    until: Option<Instant>,
}

/// The error of a failed call, with its endpoint.
#[derive(Debug)]
pub struct ClientError {
    /// Boxed, because each call returns this type.
    pub endpoint: Box<Endpoint>,
    pub error: CallError,
}

impl fmt::Display for ClientError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.error {
            // This message names the endpoint already.
            CallError::Connect(error) => error.fmt(f),
            error => write!(f, "{}: {error}", self.endpoint),
        }
    }
}

impl std::error::Error for ClientError {}

impl Server {
    fn is_suspect(&self) -> bool {
        self.suspect.as_ref().is_some_and(|flag| flag.load(Ordering::Relaxed))
    }

    fn failures(&self) -> MutexGuard<'_, Failures> {
        // No code panics while it holds the lock.
        self.failures.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn link(&self) -> MutexGuard<'_, Subchannel> {
        self.link.lock().unwrap_or_else(PoisonError::into_inner)
    }

    async fn channel(&self, dialer: &Dialer) -> Result<Channel, CallError> {
        let found = self.link().channel();
        match found {
            Some(channel) => Ok(channel),
            // The future is boxed, because this path is rare and would enlarge every caller's
            // future.
            None => Box::pin(self.connect(dialer)).await,
        }
    }

    async fn connect(&self, dialer: &Dialer) -> Result<Channel, CallError> {
        let asked = Instant::now();
        let mut failure = self.connecting.lock().await;
        let found = self.link().channel();
        if let Some(channel) = found {
            return Ok(channel);
        }
        if let Some((at, error)) = &*failure
            && *at > asked
        {
            // Another call failed to connect while this call waited for the lock.
            return Err(error.clone().into());
        }
        match Connection::open(dialer, self.endpoint.clone()).await {
            Ok(opened) => {
                let channel = opened.channel();
                *self.link() = Subchannel { connection: Some(opened), idle: Vec::new() };
                Ok(channel)
            }
            Err(error) => {
                *failure = Some((Instant::now(), error.clone()));
                Err(error.into())
            }
        }
    }

    /// Keeps a channel for the next call.
    fn keep(&self, used: Channel) {
        let mut link = self.link();
        if link.idle.len() < IDLE_MAX && link.has_made(&used) {
            link.idle.push(used);
        }
    }

    /// Drops the connection of `used`, so that the next call reconnects. Does nothing if another
    /// call has already replaced the connection.
    fn leave(&self, used: &Channel) {
        let mut link = self.link();
        if link.has_made(used) {
            *link = Subchannel::default();
        }
    }

    /// Updates the server's backoff with the outcome of a call.
    fn note(&self, error: Option<&CallError>) {
        let mut failures = self.failures();
        if error.is_some_and(CallError::is_of_endpoint) {
            let now = Instant::now();
            if failures.until.is_some_and(|until| until > now) {
                // Concurrent failures count as one.
                return;
            }
            let pause = PAUSE_FIRST.saturating_mul(1 << failures.count.min(16)).min(PAUSE_MAX);
            failures.count += 1;
            failures.until = Some(now + pause);
        } else if failures.count > 0 {
            *failures = Failures::default();
        }
    }
}

/// The retry state of one call.
struct RetryState<'a> {
    client: &'a Arc<Inner>,
    /// The index of the server that round-robin picked.
    turn: usize,
    /// The server of the current attempt.
    server: &'a Server,
    /// The servers left to try. `None` until the list is needed.
    rest: Option<VecDeque<&'a Server>>,
    /// Whether the call is idempotent, so that it can be retried even if it may have been executed.
    repeatable: bool,
    /// Whether this call has already reconnected to `server`.
    is_renewed: bool,
    /// Whether a server that lost its connection has been requeued in `rest`.
    has_returned: bool,
    /// Whether a server that refused the call early has been requeued in `rest`.
    was_refused: bool,
    /// Whether the call has its result.
    is_done: bool,
}

impl Drop for RetryState<'_> {
    fn drop(&mut self) {
        // The caller has cancelled the call, which is the only sign of a hung server.
        if !self.is_done {
            probe::suspect(self.client, self.server);
        }
    }
}

impl RetryState<'_> {
    /// Returns the channel for the next attempt.
    async fn channel(&mut self) -> Result<Channel, ClientError> {
        loop {
            match self.server.channel(&self.client.dialer).await {
                Ok(mut channel) => {
                    channel.moves_on = self.has_next();
                    return Ok(channel);
                }
                Err(error) => {
                    if let Some(last) = self.fail_over(error) {
                        return Err(last);
                    }
                }
            }
        }
    }

    fn has_next(&self) -> bool {
        self.rest.as_ref().map_or(self.client.servers.len() > 1, |rest| !rest.is_empty())
    }

    /// Handles the result of an attempt over `used`. Returns the result of the call, or `None` if
    /// the call should be retried.
    fn outcome<T>(
        &mut self,
        used: Channel,
        done: Result<T, CallError>,
    ) -> Option<Result<T, ClientError>> {
        let error = match done {
            Ok(done) => {
                self.is_done = true;
                self.server.note(None);
                self.server.keep(used);
                return Some(Ok(done));
            }
            Err(error) => error,
        };
        if error.is_unsent() && !self.is_renewed {
            // The server has closed the connection that earlier calls used, or is about to.
            self.is_renewed = true;
            self.server.leave(&used);
            return None;
        }
        self.fail_over(error).map(Err)
    }

    /// Fails over to the next server. Returns the error instead if no server is left, or if a retry
    /// could execute the call twice.
    fn fail_over(&mut self, error: CallError) -> Option<ClientError> {
        let RetryState { client, turn, server, .. } = *self;
        server.note(Some(&error));
        if error.is_of_endpoint() || error.code() == DEADLINE_EXCEEDED {
            probe::suspect(client, server);
        }
        let rest = self.rest.get_or_insert_with(|| {
            let mut others = client.order(turn);
            others.retain(|other| !std::ptr::eq(*other, server));
            others
        });
        if self.repeatable && error.connection_lost() && !self.has_returned {
            // Try this server once more on a new connection, after the other servers.
            self.has_returned = true;
            rest.push_back(server);
        }
        if error.is_early_refusal() && !rest.is_empty() && !self.was_refused {
            self.was_refused = true;
            rest.push_back(server);
        }
        let is_harmless = error.is_before_execution() || self.repeatable && error.is_of_endpoint();
        match rest.pop_front() {
            Some(next) if is_harmless => {
                (self.server, self.is_renewed) = (next, false);
                None
            }
            _ => {
                self.is_done = true;
                Some(ClientError { endpoint: Box::new(server.endpoint.clone()), error })
            }
        }
    }
}

impl Inner {
    /// Returns all servers in round-robin order from `turn`. Servers in backoff are moved to the
    /// back, ordered by the end of their backoff, and suspect servers come last.
    fn order(&self, turn: usize) -> VecDeque<&Server> {
        let (before, rest) = self.servers.split_at(turn);
        let mut order: Vec<&Server> = rest.iter().chain(before).collect();
        let now = Instant::now();
        order.sort_by_cached_key(|server| {
            (server.is_suspect(), server.failures().until.filter(|until| *until > now))
        });
        order.into()
    }
}

impl Client {
    /// Creates a client, which connects on its first call.
    ///
    /// # Panics
    /// If there is no endpoint.
    pub fn new(dialer: Dialer, endpoints: Vec<Endpoint>) -> Self {
        assert!(!endpoints.is_empty(), "a client needs an endpoint");
        // Probes are pointless with a single server, which gets all calls anyway.
        let suspects = dialer.suspects().filter(|_| endpoints.len() > 1);
        let server = |endpoint| Server {
            suspect: suspects.map(|suspects| suspects.flag(&endpoint)),
            endpoint,
            link: Mutex::default(),
            connecting: tokio::sync::Mutex::default(),
            failures: Mutex::default(),
        };
        let servers = endpoints.into_iter().map(server).collect();
        Client(Arc::new(Inner { dialer, servers, next: AtomicUsize::new(0) }))
    }

    pub fn endpoints(&self) -> impl ExactSizeIterator<Item = &Endpoint> {
        self.0.servers.iter().map(|server| &server.endpoint)
    }

    /// Returns the DER certificate of the first server that the client has reached over TLS.
    pub fn certificate(&self) -> Option<Vec<u8>> {
        self.0.servers.iter().find_map(|server| server.link().connection.as_ref()?.certificate())
    }

    /// Starts a call at the next server in round-robin order, unless that server is in backoff or
    /// suspect.
    fn tries(&self, repeatable: bool) -> RetryState<'_> {
        let client = &self.0;
        let turn = client.next.fetch_add(1, Ordering::Relaxed) % client.servers.len();
        let (mut server, mut rest) = (&client.servers[turn], None);
        let has_failed = server.failures().count > 0;
        if has_failed || server.is_suspect() {
            let mut order = client.order(turn);
            server = order.pop_front().expect("a client has a server");
            rest = Some(order);
        }
        RetryState {
            client,
            turn,
            server,
            rest,
            repeatable,
            is_renewed: false,
            has_returned: false,
            was_refused: false,
            is_done: false,
        }
    }

    /// Makes a unary call. Returns the encoded response message and the server that sent it.
    async fn ask(&self, route: Route, frame: Bytes) -> Result<(Bytes, &Server), ClientError> {
        let mut tries = self.tries(route.repeatable);
        loop {
            let mut channel = tries.channel().await?;
            let done = channel.ask(route.path, frame.clone()).await;
            if let Some(outcome) = tries.outcome(channel, done) {
                return outcome.map(|reply| (reply, tries.server));
            }
        }
    }

    /// Makes a unary call with a framed request, and returns the encoded response message.
    ///
    /// # Errors
    /// The error of the last attempt, with its endpoint.
    pub async fn unary(&self, route: Route, frame: Bytes) -> Result<Bytes, ClientError> {
        Ok(self.ask(route, frame).await?.0)
    }

    /// Makes a unary call with the generated message types.
    ///
    /// # Errors
    /// As for [`Client::unary`], or if the response does not decode as an `R`.
    pub async fn call<Q: Message, R: Message + Default>(
        &self,
        method: Method<Q, R>,
        request: &Q,
    ) -> Result<R, ClientError> {
        let (reply, server) = self.ask(method.into(), encoded(request)).await?;
        decoded(reply).map_err(|error| ClientError {
            endpoint: Box::new(server.endpoint.clone()),
            error: error.into(),
        })
    }

    /// Opens a stream to a reachable server. The stream fails if its connection is lost.
    ///
    /// # Errors
    /// If no server can be reached.
    pub async fn stream<Q, R>(&self, method: Method<Q, R>) -> Result<Stream<Q, R>, ClientError> {
        let mut tries = self.tries(true);
        loop {
            let mut channel = tries.channel().await?;
            let done = channel.stream(method).await;
            if let Some(outcome) = tries.outcome(channel, done) {
                return outcome;
            }
        }
    }

    /// Opens a stream with its first request, and returns it with the first response. Unlike
    /// [`Client::stream`], this fails over if a server refuses the stream, as a learner does, and
    /// logs in again if the token is rejected. So `request` has to be idempotent.
    ///
    /// A watch reports a rejected token in a response, which `rejects_token` recognises.
    ///
    /// # Errors
    /// The error of the last attempt, with its endpoint.
    pub async fn open<Q: Message, R: Message + Default>(
        &self,
        method: Method<Q, R>,
        request: &Q,
        rejects_token: fn(&R) -> bool,
    ) -> Result<(Stream<Q, R>, R), ClientError> {
        let mut tries = self.tries(true);
        loop {
            let mut channel = tries.channel().await?;
            let done = channel.open(method, request, rejects_token).await;
            if let Some(outcome) = tries.outcome(channel, done) {
                return outcome;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_channel_that_was_idle_during_a_login_is_not_used() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let endpoint = listener.local_addr().unwrap().to_string().parse().unwrap();
        tokio::spawn(async move {
            let (socket, _) = listener.accept().await.unwrap();
            let mut server = h2::server::handshake(socket).await.unwrap();
            while let Some(Ok(_)) = server.accept().await {}
        });
        let dialer = Dialer::new(crate::Options::default()).unwrap();
        let connection = Connection::open(&dialer, endpoint).await.unwrap();
        let idle = vec![connection.channel()];
        let mut link = Subchannel { connection: Some(connection.clone()), idle };
        connection.renew_token(0).await.unwrap();
        assert!(link.channel().unwrap().is_current());
    }

    #[test]
    fn calls_that_fail_together_are_a_single_failure() {
        let server = Server {
            endpoint: "a:1".parse().unwrap(),
            link: Default::default(),
            connecting: Default::default(),
            failures: Default::default(),
            suspect: None,
        };
        for _ in 0..100 {
            server.note(Some(&CallError::Late(PAUSE_FIRST)));
        }
        assert_eq!(server.failures().count, 1);
    }
}
