//! Sends RPCs to the configured endpoints, and retries while no server is reachable.

use std::time::Duration;

use bytes::Bytes;
use prost::Message;
use quorate_client::{
    CallError, Client, ClientError, Dialer, Endpoint, Method, Options, Route, Stream, TlsError,
    frame, methods,
};
use tokio::time::{Instant, sleep, sleep_until, timeout, timeout_at};

use crate::failure::{Cause, Exit, Failure};
use crate::output::tell;

/// The initial and maximum backoff between attempts to reach a server. The backoff doubles each
/// time.
const PAUSE_FIRST: Duration = Duration::from_millis(50);
const PAUSE_MAX: Duration = Duration::from_secs(1);

/// The timeout policy of a call.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Wait {
    /// The response has to arrive within this time.
    Answer(Duration),
    /// A server has to be reached within this time, but the response may take any time.
    Reach(Duration),
    /// No timeout.
    Forever,
}

impl Wait {
    fn attempts(self) -> Attempts {
        Attempts::new(match self {
            Wait::Answer(limit) | Wait::Reach(limit) => Some(limit),
            Wait::Forever => None,
        })
    }
}

/// The maximum sizes of messages.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Limits {
    pub request_bytes: usize,
    pub reply_bytes: usize,
}

impl Limits {
    /// A size of 0 selects the default.
    pub fn new(request_bytes: usize, reply_bytes: usize) -> Self {
        let or = |bytes, default| if bytes == 0 { default } else { bytes };
        Limits {
            request_bytes: or(request_bytes, 2 << 20),
            reply_bytes: or(reply_bytes, i32::MAX as usize),
        }
    }
}

/// A cluster client with a timeout policy and message size limits.
#[derive(Clone)]
pub struct Session {
    client: Client,
    limits: Limits,
    wait: Wait,
}

/// The state of a retry loop with backoff and an optional deadline.
struct Attempts {
    deadline: Option<Instant>,
    pause: Duration,
    /// The last failure of each server.
    failures: Vec<ClientError>,
}

impl Attempts {
    fn new(limit: Option<Duration>) -> Self {
        let deadline = limit.map(|limit| Instant::now() + limit);
        Attempts { deadline, pause: PAUSE_FIRST, failures: Vec::new() }
    }

    /// Waits before the next attempt.
    ///
    /// # Errors
    /// If the deadline passes first.
    async fn pause(&mut self, error: ClientError) -> Result<(), Failure> {
        match self.failures.iter_mut().find(|known| known.endpoint == error.endpoint) {
            Some(known) => *known = error,
            None => {
                if console::user_attended_stderr() {
                    tell(format_args!("{error}; trying again"));
                }
                self.failures.push(error);
            }
        }
        let next = Instant::now() + self.pause;
        self.pause = (self.pause * 2).min(PAUSE_MAX);
        match self.deadline {
            Some(deadline) if deadline <= next => {
                sleep_until(deadline).await;
                Err(self.late())
            }
            _ => {
                sleep_until(next).await;
                Ok(())
            }
        }
    }

    fn late(&self) -> Failure {
        let failure = Failure::timeout();
        match &self.failures[..] {
            [] => failure.hint("no server has answered in time (--command-timeout)"),
            failures => {
                let lines: Vec<String> = failures.iter().map(ToString::to_string).collect();
                failure.hint(lines.join("\n"))
            }
        }
    }
}

/// Whether the error is transient, so that the call should be retried, as in etcd's client.
fn is_passing(error: &CallError, repeatable: bool) -> bool {
    const UNAVAILABLE: u32 = 14;
    match error {
        CallError::Connect(refused) => refused.login.is_none(),
        CallError::NotTaken(_) => true,
        error => repeatable && error.code() == UNAVAILABLE,
    }
}

impl Session {
    /// Creates a session, which connects on its first call.
    ///
    /// # Errors
    /// If a TLS file is invalid.
    ///
    /// # Panics
    /// If there is no endpoint.
    pub fn new(
        options: Options,
        endpoints: Vec<Endpoint>,
        limits: Limits,
        wait: Wait,
    ) -> Result<Self, Failure> {
        Session::with_dialer(Dialer::new, options, endpoints, limits, wait)
    }

    /// Like [`Session::new`], with another constructor of the dialer.
    ///
    /// # Errors
    /// If a TLS file is invalid.
    pub fn with_dialer(
        dialer: fn(Options) -> Result<Dialer, TlsError>,
        mut options: Options,
        endpoints: Vec<Endpoint>,
        limits: Limits,
        wait: Wait,
    ) -> Result<Self, Failure> {
        if let Wait::Answer(limit) = wait {
            options.call_timeout = Some(limit);
        }
        let dialer = dialer(options).map_err(|error| Failure::arguments(error.to_string()))?;
        Ok(Session { client: Client::new(dialer, endpoints), limits, wait })
    }

    /// Makes a unary call.
    ///
    /// # Errors
    /// The server's error, or [`Failure::timeout`].
    pub async fn call<Q: Message, R: Message + Default>(
        &self,
        method: Method<Q, R>,
        request: &Q,
    ) -> Result<R, Failure> {
        let len = request.encoded_len();
        if len > self.limits.request_bytes {
            let limit = self.limits.request_bytes;
            return Err(too_large("trying to send message", len, limit, "--max-request-bytes"));
        }
        let reply = self.unary(method.into(), frame::encoded(request)).await?;
        if reply.len() > self.limits.reply_bytes {
            let limit = self.limits.reply_bytes;
            return Err(too_large(
                "grpc: received message",
                reply.len(),
                limit,
                "--max-recv-bytes",
            ));
        }
        R::decode(reply).map_err(Failure::malformed)
    }

    async fn unary(&self, route: Route, frame: Bytes) -> Result<Bytes, Failure> {
        let mut attempts = self.wait.attempts();
        loop {
            let call = self.client.unary(route, frame.clone());
            let done = match (self.wait, attempts.deadline) {
                (Wait::Answer(_), Some(deadline)) => match timeout_at(deadline, call).await {
                    Ok(done) => done,
                    Err(_) => return Err(attempts.late()),
                },
                _ => call.await,
            };
            match done {
                Err(error) if is_passing(&error.error, route.repeatable) => {
                    attempts.pause(error).await?;
                }
                done => return Ok(done?),
            }
        }
    }

    /// Waits until a server responds, and returns the underlying client. Its calls have this
    /// session's timeout, but do not wait for an unreachable server.
    ///
    /// # Errors
    /// If the login is refused, or no server can be reached in time.
    pub async fn reached(&self) -> Result<Client, Failure> {
        match self.call(methods::HEALTH_CHECK, &Default::default()).await {
            Err(failure)
                if failure.cause == Cause::Timeout || failure.code == Exit::Connection as u8 =>
            {
                Err(failure)
            }
            _ => Ok(self.client.clone()),
        }
    }

    /// Applies the timeout of a single call to `work`, which may make several calls or use a
    /// stream.
    ///
    /// # Errors
    /// The error of `work`, or [`Failure::timeout`].
    pub async fn in_time<T>(
        &self,
        work: impl Future<Output = Result<T, Failure>>,
    ) -> Result<T, Failure> {
        match self.wait {
            Wait::Answer(limit) => match timeout(limit, work).await {
                Ok(done) => done,
                Err(_) => Err(Attempts::new(None).late()),
            },
            Wait::Reach(_) | Wait::Forever => work.await,
        }
    }

    /// Opens a stream.
    ///
    /// # Errors
    /// If the login is refused, or no server can be reached in time.
    pub async fn stream<Q, R>(&self, method: Method<Q, R>) -> Result<Stream<Q, R>, Failure> {
        let mut attempts = self.wait.attempts();
        loop {
            match self.client.stream(method).await {
                Err(error) if is_passing(&error.error, true) => attempts.pause(error).await?,
                done => return Ok(done?),
            }
        }
    }

    /// Opens a stream at a server that answers `request`, as [`Client::open`] does.
    ///
    /// # Errors
    /// If the stream or the login is refused, or no server can be reached in time.
    pub async fn open<Q: Message, R: Message + Default>(
        &self,
        method: Method<Q, R>,
        request: &Q,
        rejects_token: fn(&R) -> bool,
    ) -> Result<(Stream<Q, R>, R), Failure> {
        const INTERNAL: u32 = 13;
        // As in etcd's client, a watch also outlasts an `Internal` error.
        let is_watch = method.path() == methods::WATCH.path();
        let is_passing = |error: &CallError| {
            is_passing(error, true)
                || matches!(error, CallError::Ended)
                || is_watch && error.code() == INTERNAL
        };
        let mut attempts = self.wait.attempts();
        loop {
            match self.client.open(method, request, rejects_token).await {
                Err(error) if is_passing(&error.error) => attempts.pause(error).await?,
                done => return Ok(done?),
            }
        }
    }
}

fn too_large(what: &str, len: usize, limit: usize, flag: &str) -> Failure {
    let message = format!(
        "rpc error: code = ResourceExhausted desc = {what} larger than max ({len} vs. {limit})"
    );
    Failure::new(Exit::Error, message).hint(format!("{flag} sets the limit"))
}

/// Waits a moment before a broken stream is opened again.
pub async fn breathe() {
    sleep(PAUSE_FIRST).await;
}
