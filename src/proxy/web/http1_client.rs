//! An HTTP/1.1 client for requests to members.

use std::error::Error as _;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use http::uri::{PathAndQuery, Scheme};
use http::{HeaderValue, Request, Response, Uri, header};
use hyper::body::Incoming;
use hyper_util::client::legacy::{
    self,
    connect::{Connected, Connection},
};
use hyper_util::rt::{TokioExecutor, TokioIo};
use quorate_client::Security;
use quorate_net::tls::{
    AllowedNames, Client, ClientSettings, Pair, Policy, Source, TlsError, Trust,
};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::time::timeout;

use super::body::Body;
use super::io_timeout::{Limits, TimeoutIo};

/// The maximum number of idle pooled connections per server.
pub(crate) const IDLE_MAX: usize = 128;

/// Builds a TLS client for HTTP/1.1 from a gRPC client's settings.
pub(crate) fn tls(security: &Security) -> Result<Client, TlsError> {
    let identity =
        Pair { flag: "--cert", certificate: security.cert.clone(), key: security.key.clone() };
    let ca_certs = Source { flag: "--cacert", path: security.cacert.clone() };
    let new = if security.is_nameless { Client::nameless } else { Client::new };
    new(ClientSettings {
        identity: (!security.cert.as_os_str().is_empty()).then_some(identity),
        trust: match security.insecure_skip_tls_verify {
            true => Trust::Everybody,
            false => Trust::CaCerts(ca_certs),
        },
        allowed: AllowedNames::Any,
        policy: Policy::default(),
        protocols: &["http/1.1"],
        observer: Arc::new(()),
    })
}

/// Why a request failed.
#[derive(thiserror::Error, Debug)]
pub(crate) enum Http1Error {
    #[error("{0:?} is no URL of a server")]
    Url(String),
    #[error("cannot connect: {}", cause(.0))]
    Connect(legacy::Error),
    #[error("cannot send the request: {}", cause(.0))]
    NotSent(legacy::Error),
    /// The server may have got the request.
    #[error("{}", cause(.0))]
    Unanswered(legacy::Error),
    #[error(transparent)]
    Body(#[from] hyper::Error),
}

/// Returns the message of the underlying cause, because the error of hyper's client names only its
/// kind.
fn cause(error: &legacy::Error) -> String {
    error.source().unwrap_or(error).to_string()
}

impl From<legacy::Error> for Http1Error {
    fn from(error: legacy::Error) -> Self {
        let source = error.source().and_then(|source| source.downcast_ref::<hyper::Error>());
        if error.is_connect() {
            Http1Error::Connect(error)
        } else if error.connect_info().is_none() || source.is_some_and(hyper::Error::is_canceled) {
            // No connection was ready for the request, or hyper cancelled it before the first byte.
            Http1Error::NotSent(error)
        } else {
            Http1Error::Unanswered(error)
        }
    }
}

impl Http1Error {
    /// Whether the server has certainly not executed the request.
    pub(crate) fn is_before_execution(&self) -> bool {
        !matches!(self, Http1Error::Unanswered(_) | Http1Error::Body(_))
    }
}

/// A client with a connection pool. A connection is served by the thread that opened it, so each
/// thread should have its own client.
pub(crate) struct Http1Client(legacy::Client<Connector, Body>);

impl Http1Client {
    /// Creates a client. `tls` has to offer HTTP/1.1 by ALPN.
    pub(crate) fn new(tls: Client, dial_timeout: Duration, limits: Limits) -> Self {
        let mut builder = legacy::Client::builder(TokioExecutor::new());
        builder.pool_max_idle_per_host(IDLE_MAX).pool_idle_timeout(None);
        Http1Client(builder.build(Connector { tls, dial_timeout, limits }))
    }

    /// Sends a request to the server of `base`, which is `http://host:port` or `https://host:port`.
    pub(crate) async fn send(
        &self,
        base: &str,
        mut request: Request<Body>,
    ) -> Result<Response<Incoming>, Http1Error> {
        let wrong = || Http1Error::Url(base.to_owned());
        let mut url = base.parse::<Uri>().map_err(|_| wrong())?.into_parts();
        let host =
            url.authority.as_ref().and_then(|host| HeaderValue::try_from(host.as_str()).ok());
        request.headers_mut().entry(header::HOST).or_insert(host.ok_or_else(wrong)?);
        url.scheme.get_or_insert(Scheme::HTTP);
        let target = request.uri().path_and_query().cloned();
        url.path_and_query = target.or(Some(PathAndQuery::from_static("/")));
        *request.uri_mut() = Uri::from_parts(url).map_err(|_| wrong())?;
        Ok(self.0.request(request).await?)
    }
}

/// A connection with or without TLS.
trait Stream: AsyncRead + AsyncWrite + Unpin + Send {}

impl<T: AsyncRead + AsyncWrite + Unpin + Send> Stream for T {}

impl Connection for Box<dyn Stream> {
    fn connected(&self) -> Connected {
        Connected::new()
    }
}

#[derive(Clone)]
struct Connector {
    tls: Client,
    dial_timeout: Duration,
    limits: Limits,
}

impl Connector {
    async fn dial(&self, base: &Uri) -> io::Result<Box<dyn Stream>> {
        let is_tls = base.scheme_str() == Some("https");
        let host = base.host().unwrap_or_default();
        let host = host.trim_start_matches('[').trim_end_matches(']');
        let port = base.port_u16().unwrap_or(if is_tls { 443 } else { 80 });
        let stream = quorate_net::happy_eyeballs::connect(host, port).await?;
        crate::sockets::prepare_dialled(&stream);
        let stream = TimeoutIo::new(stream, self.limits);
        if !is_tls {
            return Ok(Box::new(stream));
        }
        Ok(Box::new(self.tls.connect(host, stream).await?))
    }
}

impl tower::Service<Uri> for Connector {
    type Response = TokioIo<Box<dyn Stream>>;
    type Error = io::Error;
    type Future = Pin<Box<dyn Future<Output = io::Result<Self::Response>> + Send>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, base: Uri) -> Self::Future {
        let this = self.clone();
        Box::pin(async move {
            let dialled = timeout(this.dial_timeout, this.dial(&base)).await;
            dialled.map_err(|_| io::ErrorKind::TimedOut)?.map(TokioIo::new)
        })
    }
}
