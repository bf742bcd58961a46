//! A per-task handle for calls over a shared connection.

mod forward;

use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use h2::client::ResponseFuture;
use h2::{RecvStream, SendStream};
use http::uri::{Parts, PathAndQuery, Scheme};
use http::{HeaderMap, HeaderName, HeaderValue, Request, StatusCode, Uri, header};
use prost::Message;
use tokio::time::{sleep, timeout};

use super::connection::{ActiveConnection, Connection, Options};
use super::endpoint::Endpoint;
use super::error::{CallError, ConnectError, check_status};
use super::frame::{HEADER, Malformed, REPLY_BYTES_MAX, decoded, encoded, split};
use super::methods::{self, Method};
use super::stream::Stream;

pub use forward::RawCall;

/// Headers that are not forwarded, because they are hop-by-hop or the channel sets them itself.
const OWN: [HeaderName; 5] = [
    header::CONTENT_LENGTH,
    header::CONTENT_TYPE,
    header::HOST,
    header::TE,
    header::TRANSFER_ENCODING,
];

/// The header with which etcd's Go client marks its calls. A member that cannot serve refuses
/// marked calls at once, so that the client fails over, and keeps all other calls waiting.
const CLIENT_VERSION: HeaderName = HeaderName::from_static("client-api-version");

/// The maximum number of retries of a call that fails because the auth revision has changed. etcd's
/// client has the same limit.
const REFUSED_MAX: usize = 100;
/// The delay before each of these retries except the first.
const REFUSED_PAUSE: Duration = Duration::from_millis(25);

/// A per-task handle for calls to a server. It carries one unary call at a time, and any number of
/// streams.
///
/// While calls succeed, tasks share nothing but the HTTP/2 connection.
pub struct Channel {
    connection: Arc<Connection>,
    live: ActiveConnection,
    /// Cached request heads, by path and timeout, with the token of the last login. A caller uses
    /// only a few distinct ones.
    requests: Vec<(&'static str, Option<Duration>, Request<()>)>,
    /// Whether the caller can fail over to another server if this server refuses the next call.
    pub(super) moves_on: bool,
}

impl Channel {
    pub(super) fn new(connection: Arc<Connection>, live: ActiveConnection) -> Self {
        Channel { connection, live, requests: Vec::new(), moves_on: false }
    }

    pub fn endpoint(&self) -> &Endpoint {
        self.connection.endpoint()
    }

    pub(super) fn connection(&self) -> &Arc<Connection> {
        &self.connection
    }

    /// Returns whether the connection is open and the channel's token is from the latest login.
    pub(super) fn is_current(&self) -> bool {
        self.connection.is_current(self.live.generation)
    }

    /// Switches to a new connection after a transport error. Connects unless another caller has
    /// already done so.
    ///
    /// # Errors
    /// If the server stays unreachable for the dial timeout. The caller should then give up.
    pub async fn reconnect(&mut self) -> Result<(), ConnectError> {
        let live = self.connection.reconnect(self.live.generation).await?;
        self.adopt(live);
        Ok(())
    }

    async fn renew_token(&mut self) -> Result<(), ConnectError> {
        let live = self.connection.renew_token(self.live.generation).await?;
        self.adopt(live);
        Ok(())
    }

    fn adopt(&mut self, live: ActiveConnection) {
        self.live = live;
        self.requests.clear();
    }

    /// Returns the request head for a method. `limit` is the timeout that is sent to the server.
    fn request(&mut self, path: &'static str, limit: Option<Duration>) -> Request<()> {
        let mut ready = self.requests.iter();
        if let Some((.., request)) = ready.find(|known| (known.0, known.1) == (path, limit)) {
            return request.clone();
        }
        let request = self.new_request(path, limit);
        self.requests.push((path, limit, request.clone()));
        request
    }

    fn new_request(&self, path: &'static str, limit: Option<Duration>) -> Request<()> {
        let dialer = self.connection.dialer();
        let endpoint = self.connection.endpoint();
        let own = &dialer.options().headers;
        // Reserve room for two fixed headers and two optional ones.
        let mut headers = HeaderMap::with_capacity(4 + own.len());
        headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
        headers.insert(header::TE, HeaderValue::from_static("trailers"));
        for (name, value) in own {
            headers.append(name, value.clone());
        }
        if let Some(limit) = limit {
            headers.insert("grpc-timeout", timeout_value(limit));
        }
        if let Some(token) = &self.live.token {
            headers.insert("token", token.value.clone());
        }
        let mut uri = Parts::default();
        uri.scheme = Some(if dialer.speaks_tls(endpoint) { Scheme::HTTPS } else { Scheme::HTTP });
        uri.authority = Some(endpoint.called());
        uri.path_and_query = Some(PathAndQuery::from_static(path));
        let uri = Uri::from_parts(uri).expect("no part is missing");
        let mut request = Request::post(uri).body(()).expect("the URI is valid");
        *request.headers_mut() = headers;
        request
    }

    /// Opens a call with `headers` in addition to the channel's own headers.
    ///
    /// # Errors
    /// If the connection is lost. The server has not accepted the call.
    async fn start(
        &mut self,
        path: &'static str,
        limit: Option<Duration>,
        headers: &HeaderMap,
    ) -> Result<(ResponseFuture, SendStream<Bytes>), CallError> {
        let ready = std::future::poll_fn(|cx| self.live.open.sender.poll_ready(cx)).await;
        ready.map_err(CallError::NotTaken)?;
        let mut request = self.request(path, limit);
        for (name, value) in headers.iter().filter(|(name, _)| !OWN.contains(name)) {
            request.headers_mut().append(name, value.clone());
        }
        if self.moves_on {
            request.headers_mut().entry(CLIENT_VERSION).or_insert(HeaderValue::from_static("3.7"));
        }
        self.live.open.sender.send_request(request, false).map_err(CallError::NotTaken)
    }

    /// Makes a unary call and returns the response message. `frame` is the request as
    /// [`frame`](super::frame::frame) builds it. If the server rejects the token, the channel logs
    /// in and retries the call.
    ///
    /// # Errors
    /// Unless the server sends a single message followed by the status OK.
    pub async fn unary<Q, R>(
        &mut self,
        method: Method<Q, R>,
        frame: Bytes,
    ) -> Result<Bytes, CallError> {
        self.ask(method.path, frame).await
    }

    /// Like [`Channel::unary`], but not generic over the message types, so that it is compiled
    /// once.
    pub(super) async fn ask(
        &mut self,
        path: &'static str,
        frame: Bytes,
    ) -> Result<Bytes, CallError> {
        let again = frame.clone();
        match self.within_limit(path, frame).await {
            Err(error) if error.is_token_refused() => {
                // The future is boxed, because this path is rare and would enlarge every caller's
                // future.
                Box::pin(self.ask_again(path, again, error)).await
            }
            done => done,
        }
    }

    /// Retries a call that failed with the token error `error`. With credentials, it logs in again
    /// first. A client that authenticates by certificate has no token, so it retries only if the
    /// auth revision has changed.
    async fn ask_again(
        &mut self,
        path: &'static str,
        frame: Bytes,
        mut error: CallError,
    ) -> Result<Bytes, CallError> {
        if self.connection.dialer().options().credentials.is_some() {
            self.renew_token().await?;
            return self.within_limit(path, frame).await;
        }
        for nth in 0..REFUSED_MAX {
            if !error.is_of_older_users() {
                break;
            }
            if nth > 0 {
                sleep(REFUSED_PAUSE).await;
            }
            match self.within_limit(path, frame.clone()).await {
                Err(refused) => error = refused,
                done => return done,
            }
        }
        Err(error)
    }

    async fn within_limit(&mut self, path: &'static str, frame: Bytes) -> Result<Bytes, CallError> {
        match self.connection.dialer().options().call_timeout {
            None => self.attempt(path, frame).await,
            Some(limit) => match timeout(limit, self.attempt(path, frame)).await {
                Ok(done) => done,
                Err(_) => Err(CallError::Late(limit)),
            },
        }
    }

    /// Like [`Channel::unary`], but does not enforce the timeout or log in again.
    pub(super) async fn attempt(
        &mut self,
        path: &'static str,
        frame: Bytes,
    ) -> Result<Bytes, CallError> {
        let Options { call_timeout: limit, keep_alive, .. } = *self.connection.dialer().options();
        let (response, send) = self.start(path, limit, &HeaderMap::new()).await?;
        // A server is only pinged while a stream is open.
        let _open = keep_alive.and_then(|_| self.live.open.streams.upgrade());
        let reply = exchange(response, send, frame).await?;
        // This rejects a compressed message.
        split(&reply)?;
        Ok(reply.slice(HEADER..))
    }

    /// Makes a unary call with the generated message types.
    ///
    /// # Errors
    /// As for [`Channel::unary`], or if the response does not decode as an `R`.
    pub async fn call<Q: Message, R: Message + Default>(
        &mut self,
        method: Method<Q, R>,
        request: &Q,
    ) -> Result<R, CallError> {
        let reply = self.unary(method, encoded(request)).await?;
        Ok(decoded(reply)?)
    }

    /// Opens a bidirectional stream, which has no timeout.
    ///
    /// # Errors
    /// If the connection is lost.
    pub async fn stream<Q, R>(&mut self, method: Method<Q, R>) -> Result<Stream<Q, R>, CallError> {
        if self.live.token.as_ref().is_some_and(|token| !token.is_fresh()) {
            Box::pin(self.renew_token()).await?;
        }
        let (response, send) = self.start(method.path, None, &HeaderMap::new()).await?;
        Ok(Stream::new(send, response, self.hold()))
    }

    /// Opens a stream, sends `request`, and waits for the first response. If the server rejects the
    /// token, the channel logs in and tries once more. `rejects_token` recognises a rejection that
    /// comes as a response.
    pub(super) async fn open<Q: Message, R: Message + Default>(
        &mut self,
        method: Method<Q, R>,
        request: &Q,
        rejects_token: fn(&R) -> bool,
    ) -> Result<(Stream<Q, R>, R), CallError> {
        let mut may_log_in = self.connection.dialer().options().credentials.is_some();
        loop {
            let mut stream = self.stream(method).await?;
            if [methods::WATCH.path, methods::LEASE_KEEP_ALIVE.path].contains(&method.path) {
                // If the server has already ended the stream, reading it tells why.
                stream.send_message(request).ok();
            } else {
                stream.send_only(request);
            }
            let first = stream.message().await.and_then(|first| first.ok_or(CallError::Ended));
            let is_rejected =
                first.as_ref().map_or_else(CallError::is_token_refused, rejects_token);
            if !is_rejected || !std::mem::take(&mut may_log_in) {
                return Ok((stream, first?));
            }
            self.renew_token().await?;
        }
    }

    /// Returns the guard that a new stream keeps for as long as it is open.
    fn hold(&mut self) -> Option<Arc<()>> {
        // At the server's stream limit, h2's sender keeps a reference to the last stream, which
        // would then outlive its handle. A clone has no such reference.
        self.live.open.sender = self.live.open.sender.clone();
        self.live.open.streams.upgrade()
    }
}

/// Formats a `grpc-timeout` value: at most eight digits, and a unit.
fn timeout_value(limit: Duration) -> HeaderValue {
    const MAX: u128 = 99_999_999;
    let text = match (limit.as_micros(), limit.as_millis()) {
        (us, _) if us <= MAX => format!("{us}u"),
        (_, ms) if ms <= MAX => format!("{ms}m"),
        _ => format!("{}S", u128::from(limit.as_secs()).min(MAX)),
    };
    HeaderValue::try_from(text).expect("digits and a letter")
}

/// Sends the request message of a call that has started. Returns the framed response, which may be
/// compressed.
async fn exchange(
    response: ResponseFuture,
    mut send: SendStream<Bytes>,
    frame: Bytes,
) -> Result<Bytes, CallError> {
    // A failure here is safe to retry, because a server cannot execute a call without its request
    // message.
    send.send_data(frame, true).map_err(CallError::NotTaken)?;
    let response = response.await?;
    if response.status() != StatusCode::OK {
        return Err(CallError::Http(response.status()));
    }
    let (parts, mut body) = response.into_parts();
    let reply = collect(&mut body).await?;
    match body.trailers().await? {
        Some(trailers) => check_status(&trailers)?,
        // An error may come as a trailers-only response.
        None => check_status(&parts.headers)?,
    }
    if reply.is_empty() {
        return Err(Malformed("no message before status OK").into());
    }
    match reply.first_chunk::<HEADER>() {
        Some([_, len @ ..]) if u32::from_be_bytes(*len) as usize == reply.len() - HEADER => {
            Ok(reply)
        }
        _ => Err(Malformed("not exactly one message").into()),
    }
}

/// Returns all data of a body. A body of a single chunk is not copied.
async fn collect(body: &mut RecvStream) -> Result<Bytes, CallError> {
    let Some(first) = body.data().await else { return Ok(Bytes::new()) };
    let first = first?;
    body.flow_control().release_capacity(first.len())?;
    let mut whole: Option<BytesMut> = None;
    while let Some(chunk) = body.data().await {
        let chunk = chunk?;
        body.flow_control().release_capacity(chunk.len())?;
        let whole = whole.get_or_insert_with(|| BytesMut::from(&first[..]));
        if whole.len() + chunk.len() > REPLY_BYTES_MAX {
            return Err(Malformed("longer than 512 MiB").into());
        }
        whole.extend_from_slice(&chunk);
    }
    Ok(whole.map_or(first, BytesMut::freeze))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_time_limit_has_at_most_eight_digits() {
        for (limit, text) in [
            (Duration::from_micros(1500), "1500u"),
            (Duration::from_secs(99), "99000000u"),
            (Duration::from_secs(100), "100000m"),
            (Duration::from_secs(100_000), "100000S"),
            (Duration::MAX, "99999999S"),
        ] {
            assert_eq!(timeout_value(limit), text);
        }
    }
}
