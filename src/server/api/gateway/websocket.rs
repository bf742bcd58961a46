//! The JSON gateway over WebSocket, which is the only way for browsers to stream requests. Each
//! WebSocket message from the client is a chunk of the request body, and each line of the response
//! is sent as a message.

use std::cell::RefCell;
use std::convert::Infallible;
use std::io;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use axum::body::Body;
use axum::extract::Request;
use axum::response::Response;
use bytes::Bytes;
use futures_util::{SinkExt, StreamExt};
use http::header::{
    AUTHORIZATION, CONNECTION, COOKIE, ORIGIN, REFERER, SEC_WEBSOCKET_ACCEPT, SEC_WEBSOCKET_KEY,
    SEC_WEBSOCKET_PROTOCOL, SEC_WEBSOCKET_VERSION, UPGRADE,
};
use http::{HeaderMap, HeaderName, HeaderValue, Method, StatusCode};
use http_body_util::BodyExt;
use hyper::body::{Body as HttpBody, Frame};
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt, ReadBuf};
use tokio::sync::mpsc;
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::handshake::derive_accept_key;
use tokio_tungstenite::tungstenite::protocol::{Role, WebSocketConfig};
use tokio_tungstenite::tungstenite::{Message, Utf8Bytes};

use super::Gateway;
use crate::admission::memory_budget::{Account, CallGuard, Charge};
use crate::admission::progress::Direction;
use crate::admission::request_charge::RequestCharge;
use crate::api::http::response::text_error;
use crate::runtime::spawn::task;

/// How many client messages may be queued until the call reads them.
const TEXTS_AHEAD: usize = 1;
/// The grace period for a call's last lines when the member stops, and for replying to a client's
/// close frame.
const STOPPING: Duration = Duration::from_secs(1);
/// The header size of a client's control frame.
const CONTROL_HEADER: usize = 6;
/// The sub-protocol that a client names before its token, and that the server selects.
const BEARER: &str = "Bearer";
const TOKEN_COOKIE: &str = "token";

/// Marks a call whose WebSocket messages have already reserved their memory. If its JSON values
/// reserved memory too, the two reservations could deadlock.
#[derive(Clone, Copy)]
pub(super) struct Admitted;

/// Whether the comma-separated `header` contains `wanted`, ignoring case.
fn names(headers: &HeaderMap, header: HeaderName, wanted: &str) -> bool {
    let lists = headers.get_all(header).into_iter().filter_map(|value| value.to_str().ok());
    lists.flat_map(|list| list.split(',')).any(|item| item.trim().eq_ignore_ascii_case(wanted))
}

/// Whether the request is a WebSocket handshake.
pub fn is_upgrade(headers: &HeaderMap) -> bool {
    names(headers, CONNECTION, "upgrade") && names(headers, UPGRADE, "websocket")
}

/// Builds an `Authorization` value from the token in a handshake's cookie or sub-protocol list.
fn authorization(headers: &HeaderMap) -> Option<HeaderValue> {
    let cookies = headers.get_all(COOKIE).into_iter().filter_map(|value| value.to_str().ok());
    let token = cookies.flat_map(|list| list.split(';')).find_map(|pair| {
        let (name, value) = pair.trim().split_once('=')?;
        (name == TOKEN_COOKIE).then(|| value.trim_matches('"'))
    });
    let token = token.or_else(|| {
        let (_, token) =
            headers.get(SEC_WEBSOCKET_PROTOCOL)?.to_str().ok()?.split_once("Bearer,")?;
        Some(token.trim_matches(' '))
    });
    HeaderValue::from_str(&format!("Bearer {}", token?)).ok()
}

/// Responds to a handshake, and spawns a task that runs the call on the upgraded connection.
pub fn upgrade(gateway: Arc<Gateway>, mut request: Request) -> Response {
    let headers = request.headers();
    let version = headers.get(SEC_WEBSOCKET_VERSION).is_some_and(|version| version == "13");
    let key = headers.get(SEC_WEBSOCKET_KEY).map(|key| derive_accept_key(key.as_bytes()));
    let accept = key.and_then(|key| HeaderValue::from_str(&key).ok());
    let refused = |status: StatusCode| {
        let mut response = text_error(status, status.canonical_reason().unwrap_or_default());
        response.headers_mut().insert(SEC_WEBSOCKET_VERSION, HeaderValue::from_static("13"));
        response
    };
    if request.method() != Method::GET {
        return refused(StatusCode::METHOD_NOT_ALLOWED);
    }
    let (true, Some(accept)) = (version, accept) else {
        return refused(StatusCode::BAD_REQUEST);
    };
    let mut response = Response::new(Body::empty());
    *response.status_mut() = StatusCode::SWITCHING_PROTOCOLS;
    let response_headers = response.headers_mut();
    response_headers.insert(CONNECTION, HeaderValue::from_static("Upgrade"));
    response_headers.insert(UPGRADE, HeaderValue::from_static("websocket"));
    response_headers.insert(SEC_WEBSOCKET_ACCEPT, accept);
    let protocols = headers.get(SEC_WEBSOCKET_PROTOCOL);
    if protocols.is_some_and(|list| list.as_bytes().starts_with(BEARER.as_bytes())) {
        response_headers.insert(SEC_WEBSOCKET_PROTOCOL, HeaderValue::from_static(BEARER));
    }
    // The connection carries only this call from here on. The call is counted on the connection's
    // account.
    let account = request.extensions().get::<Arc<Account>>().cloned();
    let counted = match &account {
        None => None,
        Some(account) => match account.call() {
            None => return refused(StatusCode::SERVICE_UNAVAILABLE),
            counted => counted,
        },
    };
    let connection = hyper::upgrade::on(&mut request);
    task(converse(gateway, request, connection, account, counted));
    response
}

/// Builds the gateway request for a handshake. The client's messages will be fed into `body`.
fn call(handshake: &Request, body: Body) -> Request {
    let mut call = Request::new(body);
    *call.method_mut() = Method::POST;
    *call.uri_mut() = handshake.uri().clone();
    call.extensions_mut().insert(Admitted);
    call.extensions_mut().insert(super::Encoding::JsonWhole);
    if let Some(account) = handshake.extensions().get::<Arc<Account>>() {
        call.extensions_mut().insert(account.clone());
    }
    let (headers, given) = (call.headers_mut(), handshake.headers());
    if let Some(authorization) = authorization(given) {
        headers.insert(AUTHORIZATION, authorization);
    }
    for name in [ORIGIN, REFERER] {
        if let Some(value) = given.get(&name) {
            headers.insert(name, value.clone());
        }
    }
    call
}

async fn converse(
    gateway: Arc<Gateway>,
    handshake: Request,
    connection: OnUpgrade,
    account: Option<Arc<Account>>,
    _counted: Option<CallGuard>,
) {
    let io = match connection.await {
        Ok(io) => TokioIo::new(io),
        Err(error) => {
            tracing::debug!(%error, "lost a connection before it became a WebSocket");
            return;
        }
    };
    let bytes_max = gateway.services.receive_max.saturating_mul(2);
    let partial = Rc::new(RefCell::new(PartialMessage::new(account.as_ref(), bytes_max)));
    let io = MeteredIo { io, partial: partial.clone() };
    let config = WebSocketConfig::default()
        .max_message_size(Some(bytes_max))
        .max_frame_size(Some(bytes_max));
    let socket = WebSocketStream::from_raw_socket(io, Role::Server, Some(config)).await;
    let (mut sink, mut source) = socket.split();
    let (sender, texts) = mpsc::channel(TEXTS_AHEAD);
    let call = call(&handshake, Body::new(MessageBody(texts)));
    let hold = |bytes: &Bytes| {
        account.as_ref().map(|account| {
            (account.hold(bytes.len()), account.progress.await_client(Direction::Response))
        })
    };
    let listen = async {
        while let Some(Ok(message)) = source.next().await {
            let text = match message {
                Message::Text(text) => Bytes::from(text),
                Message::Binary(bytes) => bytes,
                Message::Close(_) => return true,
                // tungstenite replies to pings itself. Control frames may arrive in the middle of a
                // fragmented message.
                Message::Ping(bytes) | Message::Pong(bytes) => {
                    partial.borrow_mut().sub(CONTROL_HEADER + bytes.len());
                    continue;
                }
                Message::Frame(_) => continue,
            };
            let charge = account.as_ref().map(|account| account.hold_request(text.len()));
            partial.borrow_mut().whole();
            drop(sender.send((text, charge)).await);
        }
        false
    };
    let answer = async {
        let mut body = gateway.handle(call).await.into_body();
        while let Some(Ok(part)) = body.frame().await {
            let Ok(mut line) = part.into_data() else { continue };
            if line.ends_with(b"\n") {
                line.truncate(line.len() - 1);
            }
            let _charge = hold(&line);
            let Ok(text) = Utf8Bytes::try_from(line) else { break };
            if sink.send(Message::Text(text)).await.is_err() {
                return;
            }
        }
        // This fails if the client is gone.
        drop(sink.send(Message::Close(None)).await);
    };
    let stopped = async {
        gateway.services.access.member.stopped().await;
        tokio::time::sleep(STOPPING).await;
    };
    // After the upgrade, the HTTP server no longer manages this connection, so watch for its end
    // here.
    let ended = async {
        match &account {
            Some(account) => {
                account.ended().await;
            }
            None => std::future::pending().await,
        }
    };
    let is_closed = tokio::select! {
        is_closed = listen => is_closed,
        () = answer => false,
        () = stopped => false,
        () = ended => false,
    };
    // Without a reply to its close frame, the client would consider the connection lost.
    if is_closed && let Ok(mut socket) = sink.reunite(source) {
        let last_word = async {
            // tungstenite has queued the reply and writes it here, but does not flush the
            // underlying connection afterwards.
            socket.flush().await.ok();
            socket.get_mut().flush().await.ok();
        };
        tokio::time::timeout(STOPPING, last_word).await.ok();
    }
}

/// Accounts for the bytes received so far of an incomplete client message.
struct PartialMessage {
    charge: Option<RequestCharge>,
    come: usize,
    bytes_max: usize,
}

impl PartialMessage {
    fn new(account: Option<&Arc<Account>>, bytes_max: usize) -> Self {
        PartialMessage { charge: account.map(RequestCharge::new), come: 0, bytes_max }
    }

    /// Polls `read`, which returns a number of bytes, once the message's memory is reserved.
    fn poll_read(
        &mut self,
        cx: &mut Context<'_>,
        read: impl FnOnce(&mut Context<'_>) -> Poll<io::Result<usize>>,
    ) -> Poll<io::Result<()>> {
        let Some(charge) = &mut self.charge else { return read(cx).map_ok(drop) };
        if self.come > 0 {
            charge.grow(self.come, self.bytes_max).map_err(io::Error::other)?;
        }
        let read = ready!(charge.poll_read(cx, read, |read| *read.as_ref().unwrap_or(&0)));
        self.come += read.map_err(io::Error::other)??;
        Poll::Ready(Ok(()))
    }

    fn sub(&mut self, bytes: usize) {
        self.come = self.come.saturating_sub(bytes);
        if let (0, Some(charge)) = (self.come, &mut self.charge) {
            charge.clear();
        }
    }

    /// Releases the charge of a complete message. Of the next message, only bytes from the same
    /// read can have arrived.
    fn whole(&mut self) {
        self.sub(self.come);
    }
}

/// A connection that counts its received bytes, because tungstenite does not report how much of a
/// message it has buffered.
struct MeteredIo<IO> {
    io: IO,
    partial: Rc<RefCell<PartialMessage>>,
}

impl<IO: AsyncRead + Unpin> AsyncRead for MeteredIo<IO> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let MeteredIo { io, partial } = &mut *self;
        let before = buf.filled().len();
        partial.borrow_mut().poll_read(cx, |cx| {
            Pin::new(io).poll_read(cx, buf).map_ok(|()| buf.filled().len() - before)
        })
    }
}

impl<IO: AsyncWrite + Unpin> AsyncWrite for MeteredIo<IO> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.io).poll_write(cx, buf)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_shutdown(cx)
    }
}

/// The client's WebSocket messages as a request body.
struct MessageBody(mpsc::Receiver<(Bytes, Option<Charge>)>);

impl HttpBody for MessageBody {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        self.0.poll_recv(cx).map(|text| text.map(|(text, _)| Ok(Frame::data(text))))
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;
    use quorate_telemetry::metrics::Metrics;
    use tokio::io::AsyncReadExt;

    use super::*;
    use crate::admission::memory_budget::Budget;

    fn headers(pairs: &[(HeaderName, &'static str)]) -> HeaderMap {
        pairs.iter().map(|(name, value)| (name.clone(), HeaderValue::from_static(value))).collect()
    }

    #[test]
    fn a_handshake_is_told_from_other_requests() {
        for (connection, upgrade, expected) in [
            ("Upgrade", "websocket", true),
            ("keep-alive, Upgrade", "WebSocket", true),
            ("keep-alive", "websocket", false),
            ("upgrade", "h2c", false),
        ] {
            let headers = headers(&[(CONNECTION, connection), (UPGRADE, upgrade)]);
            assert_eq!(is_upgrade(&headers), expected, "{connection} {upgrade}");
        }
        assert!(!is_upgrade(&HeaderMap::new()));
    }

    #[test]
    fn a_token_comes_as_a_protocol_or_a_cookie() {
        for (given, expected) in [
            (&[(SEC_WEBSOCKET_PROTOCOL, "Bearer, abc.7")][..], Some("Bearer abc.7")),
            (&[(SEC_WEBSOCKET_PROTOCOL, "Bearer,abc")], Some("Bearer abc")),
            (&[(SEC_WEBSOCKET_PROTOCOL, "Bearer")], None),
            (&[(COOKIE, "a=b; token=xyz")], Some("Bearer xyz")),
            (&[(SEC_WEBSOCKET_PROTOCOL, "Bearer, abc"), (COOKIE, "token=xyz")], Some("Bearer xyz")),
            (&[(AUTHORIZATION, "abc")], None),
        ] {
            let found = authorization(&headers(given));
            assert_eq!(found.as_ref().map(|v| v.to_str().unwrap()), expected, "{given:?}");
        }
    }

    #[test]
    fn only_some_headers_of_a_handshake_reach_the_call() {
        let mut handshake = Request::new(Body::empty());
        *handshake.uri_mut() = "/v3/watch".parse().unwrap();
        *handshake.headers_mut() = headers(&[
            (ORIGIN, "http://a"),
            (REFERER, "http://b"),
            (COOKIE, "token=t"),
            (HeaderName::from_static("grpc-metadata-hasleader"), "true"),
        ]);
        let call = call(&handshake, Body::empty());
        assert_eq!((call.method(), call.uri().path()), (&Method::POST, "/v3/watch"));
        let mut names: Vec<_> = call.headers().keys().map(HeaderName::as_str).collect();
        names.sort_unstable();
        assert_eq!(names, ["authorization", "origin", "referer"]);
    }

    #[tokio::test]
    async fn what_has_come_of_a_text_is_on_the_account() {
        let budget = Budget::new(1 << 30, 10, &Metrics::new());
        let account = budget.open(None, 1 << 20);
        let partial = Rc::new(RefCell::new(PartialMessage::new(Some(&account), 1 << 20)));
        let (mut client, io) = tokio::io::duplex(1 << 20);
        let mut io = MeteredIo { io, partial: partial.clone() };
        client.write_all(&[0; 50_000]).await.unwrap();
        assert!(io.read_exact(&mut [0; 60_000]).now_or_never().is_none());
        assert_eq!(account.held(), 50_000);
        // A ping in the middle of a message does not count towards that message, and does not
        // complete it.
        partial.borrow_mut().sub(CONTROL_HEADER + 4);
        assert!(io.read_u8().now_or_never().is_none());
        assert_eq!(account.held(), 50_000 - 10);
        partial.borrow_mut().whole();
        assert_eq!(account.held(), 0);
    }
}
