//! The handle with which a task calls a server.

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
use super::methods::Method;
use super::stream::Stream;

pub use forward::RawCall;

/// Headers that belong to a connection, or that a channel sets itself.
const OWN: [HeaderName; 5] = [
    header::CONTENT_LENGTH,
    header::CONTENT_TYPE,
    header::HOST,
    header::TE,
    header::TRANSFER_ENCODING,
];

/// The header with which etcd's Go client marks its calls. A member that cannot serve refuses
/// marked calls early, and holds all others.
const CLIENT_VERSION: HeaderName = HeaderName::from_static("client-api-version");

/// How often a call is repeated because users or roles have changed. etcd's client has the same limit.
const REFUSED_MAX: usize = 100;
/// The pause before each such attempt but the first.
const REFUSED_PAUSE: Duration = Duration::from_millis(25);

/// The handle with which a task calls a server: a call at a time, and any number of streams.
///
/// While calls succeed, tasks share nothing but the HTTP/2 connection.
pub struct Channel {
    connection: Arc<Connection>,
    live: ActiveConnection,
    /// Requests without their bodies, by path and time limit, with the token of the last login. A caller has only a few
    /// different requests.
    requests: Vec<(&'static str, Option<Duration>, Request<()>)>,
    /// Whether the caller has another server to try, should this one refuse the next call.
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

    /// Whether the connection stands, and nobody has logged in since this channel has got its token.
    pub(super) fn is_current(&self) -> bool {
        self.connection.is_current(self.live.generation)
    }

    /// Continues after a transport error on a new connection, which this caller or another caller has made.
    ///
    /// # Errors
    /// If the server could not be reached again for the dial timeout: the caller had better stop.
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

    /// The request for a method, without its body. `limit` is the time that the server has for an answer.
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
        // Two headers are always there, and two more may be.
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

    /// Opens a call with `headers` beside the channel's own.
    ///
    /// # Errors
    /// If the connection is lost. The server has not taken the call.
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

    /// Makes a call; `frame` is the request as [`frame`](super::frame::frame) makes it. Returns the
    /// reply's message. If the server refuses the token, the channel logs in and repeats the call.
    ///
    /// # Errors
    /// Every outcome except a single message followed by the status OK.
    pub async fn unary<Q, R>(
        &mut self,
        method: Method<Q, R>,
        frame: Bytes,
    ) -> Result<Bytes, CallError> {
        self.ask(method.path, frame).await
    }

    /// [`Channel::unary`] without the types of the messages, so that it is compiled once.
    pub(super) async fn ask(
        &mut self,
        path: &'static str,
        frame: Bytes,
    ) -> Result<Bytes, CallError> {
        let again = frame.clone();
        match self.within_limit(path, frame).await {
            Err(error) if error.is_token_refused() => {
                // Boxed, because it is rare and would make each caller's future large.
                Box::pin(self.ask_again(path, again, error)).await
            }
            done => done,
        }
    }

    /// Repeats a call that was refused with `error`. Who has no token, but a certificate, can only be refused because users
    /// or roles have changed meanwhile.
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

    /// [`Channel::unary`] without a time limit and without a new login.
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
        // Refuses a compressed message.
        split(&reply)?;
        Ok(reply.slice(HEADER..))
    }

    /// Makes a call with messages of the generated types.
    ///
    /// # Errors
    /// As [`Channel::unary`], or if the reply is not an `R`.
    pub async fn call<Q: Message, R: Message + Default>(
        &mut self,
        method: Method<Q, R>,
        request: &Q,
    ) -> Result<R, CallError> {
        let reply = self.unary(method, encoded(request)).await?;
        Ok(decoded(reply)?)
    }

    /// Opens a stream in both directions. It has no time limit.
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

    /// What a stream that has just begun keeps as long as it is open.
    fn hold(&mut self) -> Option<Arc<()>> {
        // When a server allows no further stream, the sender refers to the last one, which would then outlive its handle.
        self.live.open.sender = self.live.open.sender.clone();
        self.live.open.streams.upgrade()
    }
}

/// A time limit as gRPC writes it: at most eight digits, and a unit.
fn timeout_value(limit: Duration) -> HeaderValue {
    const MAX: u128 = 99_999_999;
    let text = match (limit.as_micros(), limit.as_millis()) {
        (us, _) if us <= MAX => format!("{us}u"),
        (_, ms) if ms <= MAX => format!("{ms}m"),
        _ => format!("{}S", u128::from(limit.as_secs()).min(MAX)),
    };
    HeaderValue::try_from(text).expect("digits and a letter")
}

/// Sends the request of a call that has begun. Returns the frame of the reply, which may be
/// compressed.
async fn exchange(
    response: ResponseFuture,
    mut send: SendStream<Bytes>,
    frame: Bytes,
) -> Result<Bytes, CallError> {
    // A server executes no call without its request.
    send.send_data(frame, true).map_err(CallError::NotTaken)?;
    let response = response.await?;
    if response.status() != StatusCode::OK {
        return Err(CallError::Http(response.status()));
    }
    let (parts, mut body) = response.into_parts();
    let reply = collect(&mut body).await?;
    match body.trailers().await? {
        Some(trailers) => check_status(&trailers)?,
        // A failure may come as one header block that ends the stream.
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

/// All data of a body; the first chunk itself, uncopied, when it is the only one.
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
