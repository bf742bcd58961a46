//! Sends a single request to another member's peer URL, over a dedicated connection.
//!
//! This is for infrequent requests: members, versions, hashes, leases and promotions. Raft messages
//! use streams.

use std::io;
use std::net::IpAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use http::{HeaderValue, Request, Response, header};
use http_body_util::{BodyExt, Full, Limited};
use hyper::client::conn::http1::{self, SendRequest};
use hyper_util::rt::TokioIo;
use quorate_config::Url;
use tokio::io::{AsyncRead, AsyncWrite, BufReader, ReadBuf};
use tokio::net::UnixStream;
use tokio::task::JoinHandle;

use super::dial;
use crate::tls;

/// The buffer between a socket and rustls, which would make a system call for every 4 KiB.
const TLS_READ_BYTES: usize = 64 << 10;

/// A connection to a peer.
pub trait Connection: AsyncRead + AsyncWrite + Unpin + Send {}

impl<T: AsyncRead + AsyncWrite + Unpin + Send> Connection for T {}

/// Wraps a TLS stream to give its read errors readable messages. A server may reject this member's
/// certificate only after the handshake, which surfaces as a failed read.
struct ReadableTlsErrors<S>(S);

impl<S: AsyncRead + Unpin> AsyncRead for ReadableTlsErrors<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let read = Pin::new(&mut self.0).poll_read(cx, buf);
        read.map_err(|error| io::Error::new(error.kind(), tls::reason(&error)))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for ReadableTlsErrors<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.0).poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.0).poll_write_vectored(cx, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.0.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_shutdown(cx)
    }
}

type ConnectFuture = BoxFuture<'static, io::Result<Box<dyn Connection>>>;

/// A replacement for the real network, used by the simulator.
pub type Network = Arc<dyn Fn(&Url) -> ConnectFuture + Send + Sync>;

/// Makes connections to peer URLs.
#[derive(Clone)]
pub struct Dialer {
    /// The connect timeout, including the handshake.
    pub timeout: Duration,
    /// The source address for connections, or `None` to let the system choose.
    pub from: Option<IpAddr>,
    /// The name that server certificates must have, or `None` to use the URL's host.
    pub server_name: Option<String>,
    /// The settings for https URLs.
    tls: Option<tls::Client>,
    network: Option<Network>,
}

impl Dialer {
    /// Creates a dialler that uses TLS for https URLs.
    pub fn new(timeout: Duration, tls: tls::Client) -> Self {
        Dialer { timeout, from: None, server_name: None, tls: Some(tls), network: None }
    }

    /// A dialler without TLS.
    pub fn clear(timeout: Duration) -> Self {
        Dialer { timeout, from: None, server_name: None, tls: None, network: None }
    }

    /// A dialler that uses a network of the caller, without TLS.
    pub fn through(network: Network, timeout: Duration) -> Self {
        Dialer { timeout, from: None, server_name: None, tls: None, network: Some(network) }
    }

    /// Returns a copy of this dialler with a different timeout.
    pub fn within(&self, timeout: Duration) -> Self {
        Dialer { timeout, ..self.clone() }
    }

    /// Opens an HTTP/1.1 connection to `url`. The caller must poll the returned `Connection`.
    pub async fn http1<B>(
        &self,
        url: &Url,
    ) -> io::Result<(SendRequest<B>, http1::Connection<TokioIo<Box<dyn Connection>>, B>)>
    where
        B: hyper::body::Body<Data: Send, Error: Into<axum::BoxError>> + 'static,
    {
        let stream = TokioIo::new(self.connect(url).await?);
        http1::handshake(stream).await.map_err(io::Error::other)
    }

    /// Connects to `url`. A unix socket never uses TLS, regardless of the URL's scheme, because
    /// peer listeners do not offer TLS there.
    ///
    /// # Errors
    /// Returns I/O and handshake errors, `TimedOut`, or `Unsupported` for a TLS URL if the dialler
    /// has no TLS settings.
    pub async fn connect(&self, url: &Url) -> io::Result<Box<dyn Connection>> {
        let connecting = async {
            if let Some(network) = &self.network {
                return network(url).await;
            }
            if let Some(path) = url.socket_path() {
                return Ok(Box::new(UnixStream::connect(path).await?) as Box<dyn Connection>);
            }
            let stream =
                dial::connect(url.host_name(), url.port(), self.from, self.timeout).await?;
            stream.set_nodelay(true)?;
            if !url.scheme().is_tls() {
                return Ok(Box::new(stream) as Box<dyn Connection>);
            }
            let tls = self.tls.as_ref().ok_or_else(|| {
                io::Error::new(io::ErrorKind::Unsupported, "this dialler has no TLS")
            })?;
            let name = self.server_name.as_deref().unwrap_or(url.host_name());
            match tls.connect(name, BufReader::with_capacity(TLS_READ_BYTES, stream)).await {
                Ok(stream) => Ok(Box::new(ReadableTlsErrors(stream)) as Box<dyn Connection>),
                // Report the underlying TLS error, which the library only wraps.
                Err(error) => {
                    let why = format!("TLS handshake failed: {}", tls::reason(&error));
                    Err(io::Error::new(error.kind(), why))
                }
            }
        };
        match tokio::time::timeout(self.timeout, connecting).await {
            Ok(connected) => connected,
            Err(_) => Err(io::ErrorKind::TimedOut.into()),
        }
    }
}

/// Returns the host for the `Host` header of a request to `url`.
pub fn host(url: &Url) -> &str {
    match url.scheme().is_unix() {
        true => "localhost",
        false => url.host(),
    }
}

/// Returns the host of `url` as a header value. This cannot fail, because headers forbid only
/// control characters, which no URL contains.
pub fn host_header(url: &Url) -> HeaderValue {
    HeaderValue::from_bytes(host(url).as_bytes()).expect("a URL has no control characters")
}

/// Why a request got no response.
#[derive(thiserror::Error, Debug)]
pub enum CallError {
    #[error("cannot connect to {url}")]
    Connect {
        url: String,
        #[source]
        source: io::Error,
    },
    #[error("request to {url} failed")]
    Http {
        url: String,
        #[source]
        source: hyper::Error,
    },
    #[error("answer from {url} is larger than {limit} bytes, or was cut short")]
    Body { url: String, limit: usize },
    #[error("{url} did not answer within {within:?}")]
    TimedOut { url: String, within: Duration },
}

impl CallError {
    /// Whether the peer was reached, but one side rejected the other.
    pub fn is_refusal(&self) -> bool {
        match self {
            CallError::Connect { source, .. } => source.kind() == io::ErrorKind::InvalidData,
            // A server refuses a client's certificate only after the handshake.
            CallError::Http { .. } => true,
            CallError::Body { .. } | CallError::TimedOut { .. } => false,
        }
    }
}

/// Requests `/version` from `url`, only to check that a new connection is served.
///
/// # Errors
/// [`CallError`].
pub async fn probe(dialer: &Dialer, url: &Url) -> Result<(), CallError> {
    let request = Request::get("/version").body(Full::default()).expect("a constant request");
    call(dialer, url, request, 2 * dialer.timeout).await.map(drop)
}

/// The maximum size of a response body.
const ANSWER_MAX: usize = 16 * 1024 * 1024;

/// Opens a connection for requests to `url`; it is driven by a task of this thread.
pub async fn open(
    dialer: &Dialer,
    url: &Url,
) -> Result<(SendRequest<Full<Bytes>>, JoinHandle<hyper::Result<()>>), CallError> {
    let opened = dialer.http1(url).await;
    let (sender, connection) =
        opened.map_err(|source| CallError::Connect { url: url.as_str().to_string(), source })?;
    Ok((sender, tokio::spawn(connection)))
}

/// Sends `request`, whose URI is only a path, over an open connection to `url`, and reads the
/// entire response.
pub async fn send(
    sender: &mut SendRequest<Full<Bytes>>,
    url: &Url,
    mut request: Request<Full<Bytes>>,
) -> Result<Response<Bytes>, CallError> {
    let name = || url.as_str().to_string();
    request.headers_mut().insert(header::HOST, host_header(url));
    let answered = sender.send_request(request).await;
    let response = answered.map_err(|source| CallError::Http { url: name(), source })?;
    let (parts, body) = response.into_parts();
    match Limited::new(body, ANSWER_MAX).collect().await {
        Ok(body) => Ok(Response::from_parts(parts, body.to_bytes())),
        Err(_) => Err(CallError::Body { url: name(), limit: ANSWER_MAX }),
    }
}

/// Sends `request`, whose URI is only a path, to `url`, and reads the entire response within
/// `timeout`.
///
/// # Errors
/// Returns a [`CallError`] if no complete response arrives. An HTTP error status is not an error.
pub async fn call(
    dialer: &Dialer,
    url: &Url,
    request: Request<Full<Bytes>>,
    timeout: Duration,
) -> Result<Response<Bytes>, CallError> {
    let calling = async {
        let (mut sender, driving) = open(dialer, url).await?;
        let result = send(&mut sender, url, request).await;
        driving.abort();
        result
    };
    match tokio::time::timeout(timeout, calling).await {
        Ok(result) => result,
        Err(_) => Err(CallError::TimedOut { url: url.as_str().to_string(), within: timeout }),
    }
}

#[cfg(test)]
mod tests {
    use launcher::TIMEOUT;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;

    fn get(path: &str) -> Request<Full<Bytes>> {
        Request::get(path).body(Full::default()).unwrap()
    }

    #[tokio::test]
    async fn a_connection_comes_from_the_address_that_was_chosen() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        let url = Url::parse(&format!("http://127.0.0.1:{port}")).unwrap();
        let from = |own: &str| Dialer { from: own.parse().ok(), ..Dialer::clear(TIMEOUT) };
        let _connected = from("127.0.0.7").connect(&url).await.unwrap();
        assert_eq!(listener.accept().await.unwrap().1.ip(), IpAddr::from([127, 0, 0, 7]));
        let refused = from("::1").connect(&url).await.err().expect("refused");
        assert_eq!(refused.to_string(), "127.0.0.1 has no address that can be reached from ::1");
    }

    #[tokio::test]
    async fn an_answer_is_read_whole_and_silence_is_an_error() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        let url = Url::parse(&format!("http://127.0.0.1:{port}")).unwrap();
        let serving = tokio::spawn(async move {
            let (mut stream, _) = listener.accept().await.unwrap();
            let mut asked = vec![0; 1024];
            let n = stream.read(&mut asked).await.unwrap();
            let answer = b"HTTP/1.1 418 I'm a teapot\r\ncontent-length: 5\r\n\r\nhello";
            stream.write_all(answer).await.unwrap();
            // The second connection is accepted and never answered.
            let second = listener.accept().await.unwrap();
            (String::from_utf8_lossy(&asked[..n]).into_owned(), second)
        });
        let answer = call(&Dialer::clear(TIMEOUT), &url, get("/version"), TIMEOUT).await.unwrap();
        assert_eq!((answer.status().as_u16(), &answer.body()[..]), (418, &b"hello"[..]));
        let silent = call(&Dialer::clear(TIMEOUT), &url, get("/"), Duration::from_millis(20)).await;
        assert!(matches!(silent, Err(CallError::TimedOut { .. })));
        let (asked, _second) = serving.await.unwrap();
        assert!(asked.starts_with("GET /version HTTP/1.1\r\n"), "{asked}");
        assert!(asked.contains(&format!("host: 127.0.0.1:{port}\r\n")), "{asked}");
        let closed = call(&Dialer::clear(TIMEOUT), &url, get("/"), TIMEOUT).await;
        assert!(matches!(closed, Err(CallError::Connect { .. })));
    }
}
