//! Requests over HTTP/1.1 to members.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use http::{HeaderValue, Request, Response, Uri, header};
use hyper::body::Incoming;
use hyper::client::conn::http1::{self, SendRequest};
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use quorate_client::{Security, spawn};
use quorate_net::tls::{
    AllowedNames, Client, ClientSettings, Pair, Policy, ServerName, Source, TlsError, Trust,
};
use rustc_hash::FxHashMap;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::time::timeout;

use super::body::Body;
use super::io_timeout::{Limits, TimeoutIo};

/// Connections to a server that are kept for later requests.
pub(crate) const IDLE_MAX: usize = 128;

/// TLS for HTTP/1.1, with the settings of a client of gRPC.
pub(crate) fn tls(security: &Security) -> Result<Client, TlsError> {
    let identity =
        Pair { flag: "--cert", certificate: security.cert.clone(), key: security.key.clone() };
    let ca_certs = Source { flag: "--cacert", path: security.cacert.clone() };
    Client::new(ClientSettings {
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

/// Why there is no response.
#[derive(thiserror::Error, Debug)]
pub(crate) enum Http1Error {
    #[error("{0:?} is no URL of a server")]
    Url(String),
    #[error("cannot connect: {0}")]
    Connect(#[from] io::Error),
    #[error("cannot send the request: {0}")]
    NotSent(#[source] hyper::Error),
    /// The server may have got the request.
    #[error(transparent)]
    Http(#[from] hyper::Error),
}

impl Http1Error {
    /// Whether the server has certainly not executed the request.
    pub(crate) fn is_before_execution(&self) -> bool {
        !matches!(self, Http1Error::Http(_))
    }
}

fn wrong(base: &str) -> Http1Error {
    Http1Error::Url(base.to_owned())
}

fn url(base: &str) -> Result<Uri, Http1Error> {
    base.parse().ok().filter(|url: &Uri| url.authority().is_some()).ok_or_else(|| wrong(base))
}

/// Makes requests, and keeps connections. They are served by the thread that has made them, so each thread better has its
/// own.
pub(crate) struct Http1Client {
    tls: Client,
    dial_timeout: Duration,
    limits: Limits,
    idle: Mutex<FxHashMap<String, Vec<SendRequest<Body>>>>,
}

impl Http1Client {
    /// `tls` has to offer HTTP/1.1.
    pub(crate) fn new(tls: Client, dial_timeout: Duration, limits: Limits) -> Self {
        Http1Client { tls, dial_timeout, limits, idle: Mutex::default() }
    }

    /// Sends a request to the server of `base`, which is `http://host:port` or `https://host:port`.
    ///
    /// # Errors
    /// If no response comes.
    pub(crate) async fn send(
        &self,
        base: &str,
        mut request: Request<Body>,
    ) -> Result<Response<Incoming>, Http1Error> {
        if !request.headers().contains_key(header::HOST) {
            let url = url(base)?;
            let host = url.authority().and_then(|host| HeaderValue::try_from(host.as_str()).ok());
            request.headers_mut().insert(header::HOST, host.ok_or_else(|| wrong(base))?);
        }
        loop {
            // `ready` only on connections whose last response has been read.
            let kept = self.idle.lock().get_mut(base).and_then(|idle| {
                idle.retain(|sender| !sender.is_closed());
                idle.iter().position(SendRequest::is_ready).map(|at| idle.swap_remove(at))
            });
            let is_kept = kept.is_some();
            let mut sender = match kept {
                Some(sender) => sender,
                None => self.connect(&url(base)?).await?,
            };
            let mut failed = match sender.try_send_request(request).await {
                Ok(response) => {
                    self.keep(base, sender);
                    return Ok(response);
                }
                Err(failed) => failed,
            };
            match failed.take_message() {
                // The server has closed a kept connection just now, and has seen nothing.
                Some(unsent) if is_kept => request = unsent,
                Some(_) => return Err(Http1Error::NotSent(failed.into_error())),
                None => return Err(failed.into_error().into()),
            }
        }
    }

    fn keep(&self, base: &str, sender: SendRequest<Body>) {
        let mut all = self.idle.lock();
        match all.get_mut(base) {
            Some(idle) if idle.len() < IDLE_MAX => idle.push(sender),
            Some(_) => {}
            None => drop(all.insert(base.to_owned(), vec![sender])),
        }
    }

    async fn connect(&self, base: &Uri) -> Result<SendRequest<Body>, Http1Error> {
        let late = |_| io::Error::from(io::ErrorKind::TimedOut);
        timeout(self.dial_timeout, self.dial(base)).await.map_err(late)?
    }

    async fn dial(&self, base: &Uri) -> Result<SendRequest<Body>, Http1Error> {
        let is_tls = base.scheme_str() == Some("https");
        let host = base.host().unwrap_or_default();
        let host = host.trim_start_matches('[').trim_end_matches(']');
        let port = base.port_u16().unwrap_or(if is_tls { 443 } else { 80 });
        let stream = quorate_net::happy_eyeballs::connect(host, port).await?;
        crate::sockets::prepare_dialled(&stream);
        let stream = TimeoutIo::new(stream, self.limits);
        if !is_tls {
            return begin(stream).await;
        }
        let name = ServerName::try_from(host.to_owned()).map_err(io::Error::other)?;
        begin(self.tls.connect(name, stream).await?).await
    }
}

async fn begin(
    stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
) -> Result<SendRequest<Body>, Http1Error> {
    let begun = http1::handshake(TokioIo::new(stream)).await;
    let (sender, connection) = begun.map_err(Http1Error::NotSent)?;
    // Its end reaches the request that is under way.
    spawn(async { drop(connection.await) });
    Ok(sender)
}
