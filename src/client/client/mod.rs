//! Calls to a cluster: any of several servers may answer.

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

/// How long an endpoint is left out after its first failure. The time doubles with each further failure in a row.
const PAUSE_FIRST: Duration = Duration::from_secs(1);
const PAUSE_MAX: Duration = Duration::from_secs(60);
/// Channels of a server that are kept for later calls.
const IDLE_MAX: usize = 64;

/// Talks to several servers, the members of a cluster. A client is a handle that is cheap to clone.
///
/// Calls go to the endpoints by turns. An endpoint that cannot be reached, breaks its connection, gives no answer in
/// time or answers `Unavailable` is left out for a while, unless all have failed.
///
/// A request that the server has certainly not taken is sent again: on a new connection, and then to the next endpoint.
/// If the server has refused to look at it, it goes to the next endpoint at once. A request that may have been executed
/// is sent again only if it reads.
///
/// A call is marked as one that moves on, except at its last server. If all servers refuse it, the
/// first one is asked again, and then holds it as etcd would.
#[derive(Clone)]
pub struct Client(Arc<Inner>);

struct Inner {
    dialer: Dialer,
    servers: Vec<Server>,
    /// Counts the calls. The count decides which server is asked first.
    next: AtomicUsize,
}

struct Server {
    endpoint: Endpoint,
    link: Mutex<Subchannel>,
    /// The last failure to connect, and its time. Locked while a connection is made, so that concurrent calls share it, or
    /// its failure.
    connecting: tokio::sync::Mutex<Option<(Instant, ConnectError)>>,
    failures: Mutex<Failures>,
    /// Set until the server answers a probe. `None`: there are no probes, see [`Dialer::with_probes`].
    suspect: Option<Arc<AtomicBool>>,
}

/// The way to a server.
#[derive(Default)]
struct Subchannel {
    connection: Option<Arc<Connection>>,
    /// Channels of this connection that no call uses. They have their requests ready.
    idle: Vec<Channel>,
}

impl Subchannel {
    /// `None` if there is no connection, or if it has ended.
    fn channel(&mut self) -> Option<Channel> {
        // While a channel was idle, another may have logged in. The older token may be refused, and so may the next.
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

/// Failures in a row.
#[derive(Clone, Copy, Default)]
struct Failures {
    count: u32,
    /// The end of the pause. `None`: the server is not left out.
    until: Option<Instant>,
}

/// A call that has failed, and where.
#[derive(Debug)]
pub struct ClientError {
    pub endpoint: Endpoint,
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
            // Boxed, because it is rare and would make each caller's future large.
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
            // Another call has tried while this call waited.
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

    /// Has the next call make a new connection, unless another call has done so.
    fn leave(&self, used: &Channel) {
        let mut link = self.link();
        if link.has_made(used) {
            *link = Subchannel::default();
        }
    }

    /// Remembers how a call has ended.
    fn note(&self, error: Option<&CallError>) {
        let mut failures = self.failures();
        if error.is_some_and(CallError::is_of_endpoint) {
            let now = Instant::now();
            if failures.until.is_some_and(|until| until > now) {
                // Calls that fail together are a single failure.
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

/// The attempts at a call.
struct RetryState<'a> {
    client: &'a Arc<Inner>,
    /// The number of the server whose turn it was.
    turn: usize,
    /// The server that is asked now.
    server: &'a Server,
    /// The servers to ask after it. `None` until there is need for them.
    rest: Option<VecDeque<&'a Server>>,
    /// Whether a call that may have been executed can be made again.
    repeatable: bool,
    /// Whether `server` has got a second connection for this call.
    is_renewed: bool,
    /// Whether `rest` has got back a server that lost its connection.
    has_returned: bool,
    /// Whether `rest` has got back a server that refused the call because of its mark.
    was_refused: bool,
    /// Whether the call has its result.
    is_done: bool,
}

impl Drop for RetryState<'_> {
    fn drop(&mut self) {
        // The caller has given up. That is the only sign of a server that hangs.
        if !self.is_done {
            probe::suspect(self.client, self.server);
        }
    }
}

impl RetryState<'_> {
    /// The channel for the next attempt.
    async fn channel(&mut self) -> Result<Channel, ClientError> {
        loop {
            match self.server.channel(&self.client.dialer).await {
                Ok(mut channel) => {
                    channel.moves_on = self.has_next();
                    return Ok(channel);
                }
                Err(error) => {
                    if let Some(last) = self.go_on(error) {
                        return Err(last);
                    }
                }
            }
        }
    }

    fn has_next(&self) -> bool {
        self.rest.as_ref().map_or(self.client.servers.len() > 1, |rest| !rest.is_empty())
    }

    /// The result of the call, after an attempt over `used`. `None` if there is to be another attempt.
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
            // The server has ended the connection of earlier calls, or is about to.
            self.is_renewed = true;
            self.server.leave(&used);
            return None;
        }
        self.go_on(error).map(Err)
    }

    /// Turns to the next server. Returns the call's failure if there is none, or the call could be
    /// executed twice.
    fn go_on(&mut self, error: CallError) -> Option<ClientError> {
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
            // After the other servers, it is asked once more, on a new connection.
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
                Some(ClientError { endpoint: server.endpoint.clone(), error })
            }
        }
    }
}

impl Inner {
    /// All servers, the next in turn first. Servers that are left out come last, ordered by the end of their pause,
    /// and suspects behind them.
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
    /// Connects at the first call.
    ///
    /// # Panics
    /// If there is no endpoint.
    pub fn new(dialer: Dialer, endpoints: Vec<Endpoint>) -> Self {
        assert!(!endpoints.is_empty(), "a client needs an endpoint");
        // A single server gets all calls in any case.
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

    /// The certificate, as DER, of the first server that the client has reached over TLS.
    pub fn certificate(&self) -> Option<Vec<u8>> {
        self.0.servers.iter().find_map(|server| server.link().connection.as_ref()?.certificate())
    }

    /// Begins with the server whose turn it is, unless it is left out.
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

    /// The bytes of a reply's message, and the server that it comes from.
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

    /// Makes a call with a request in a frame; returns the bytes of the reply's message.
    ///
    /// # Errors
    /// The last failure, and its endpoint.
    pub async fn unary(&self, route: Route, frame: Bytes) -> Result<Bytes, ClientError> {
        Ok(self.ask(route, frame).await?.0)
    }

    /// Makes a call.
    ///
    /// # Errors
    /// As [`Client::unary`], or if the reply is not an `R`.
    pub async fn call<Q: Message, R: Message + Default>(
        &self,
        method: Method<Q, R>,
        request: &Q,
    ) -> Result<R, ClientError> {
        let (reply, server) = self.ask(method.into(), encoded(request)).await?;
        decoded(reply)
            .map_err(|error| ClientError { endpoint: server.endpoint.clone(), error: error.into() })
    }

    /// Opens a stream to a server that can be reached. The stream breaks with its connection.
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
