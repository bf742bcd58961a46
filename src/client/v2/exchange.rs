//! Sends requests to a single server and follows redirects. Requests are rare, so each has its own
//! connection.

use std::fmt;
use std::io;
use std::time::Duration;

use bytes::Bytes;
use http::{HeaderMap, HeaderValue, StatusCode, Uri, header};
use http_body_util::{BodyExt, Full, Limited};
use hyper::client::conn::http1;
use hyper_util::rt::TokioIo;
use quorate_net::tls::{TlsError, reason};
use socket2::{SockRef, TcpKeepalive};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::task::JoinHandle;
use tokio::time::timeout;
use tokio_util::either::Either;

use super::error::Failure;
use super::proxy::Proxy;
use super::request::Request;
use crate::connection::reach;
use crate::frame::REPLY_BYTES_MAX;
use crate::security::Tls;
use crate::task::spawn;
use crate::{BoxFuture, ConnectError, Credentials, Endpoint, Security};

const REDIRECTS_MAX: usize = 10;
/// The idle time before, and the interval between, TCP keepalive probes.
const PROBE_PAUSE: Duration = Duration::from_secs(30);

/// Connection settings.
#[derive(Clone, Debug)]
pub struct Options {
    pub security: Security,
    /// Sent with each request, by HTTP Basic authentication.
    pub credentials: Option<Credentials>,
    /// The timeout for connecting, including the TLS handshake.
    pub dial_timeout: Duration,
    /// The timeout for a complete response, including the time to connect. It does not apply to
    /// watches.
    pub call_timeout: Option<Duration>,
    /// Requests go through this proxy.
    pub proxy: Option<Proxy>,
    /// Called before each request is sent, for example to log it.
    pub observer: Option<fn(&SentRequest<'_>)>,
}

impl Default for Options {
    fn default() -> Self {
        Options {
            security: Security::default(),
            credentials: None,
            dial_timeout: Duration::from_secs(5),
            call_timeout: Some(Duration::from_secs(5)),
            proxy: None,
            observer: None,
        }
    }
}

/// A request as it is sent to a server.
pub struct SentRequest<'a> {
    pub method: &'a http::Method,
    pub url: String,
    pub body: &'a [u8],
}

/// A server's response.
#[derive(Clone, Debug)]
pub struct Reply {
    pub status: StatusCode,
    pub headers: HeaderMap,
    pub body: Bytes,
}

/// An HTTP client, built from [`Options`] with the TLS files loaded.
pub(super) struct HttpClient {
    tls: Tls,
    authorization: Option<HeaderValue>,
    dial_timeout: Duration,
    call_timeout: Option<Duration>,
    proxy: Option<Proxy>,
    observer: Option<fn(&SentRequest<'_>)>,
}

trait Io: AsyncRead + AsyncWrite + Unpin + Send {}

impl<T: AsyncRead + AsyncWrite + Unpin + Send> Io for T {}

/// The task that drives a connection. It is aborted on drop.
struct Driver(JoinHandle<()>);

impl Drop for Driver {
    fn drop(&mut self) {
        self.0.abort();
    }
}

/// Where a request goes.
struct Target {
    endpoint: Endpoint,
    path_and_query: String,
    /// Whether this is the server that the caller named, rather than one reached by a redirect.
    /// Only the named server gets the password.
    is_own: bool,
}

impl HttpClient {
    pub(super) fn new(options: &Options) -> Result<Self, TlsError> {
        HttpClient::offering(options, &["http/1.1"])
    }

    /// `protocols` are the ALPN protocol names.
    pub(super) fn offering(
        options: &Options,
        protocols: &'static [&'static str],
    ) -> Result<Self, TlsError> {
        Ok(HttpClient {
            tls: Tls::new(&options.security, protocols)?,
            authorization: options.credentials.as_ref().map(Credentials::basic),
            dial_timeout: options.dial_timeout,
            call_timeout: options.call_timeout,
            proxy: options.proxy.clone(),
            observer: options.observer,
        })
    }

    /// The URL of an endpoint, with the scheme that the client uses.
    pub(super) fn url(&self, endpoint: &Endpoint) -> String {
        if endpoint.socket.is_some() {
            return endpoint.to_string();
        }
        let scheme = if self.tls.is_for(endpoint) { "https" } else { "http" };
        format!("{scheme}://{}", endpoint.authority)
    }

    /// Sends a request to `endpoint` and follows redirects.
    pub(super) fn ask<'a>(
        &'a self,
        endpoint: &'a Endpoint,
        request: &'a Request,
    ) -> BoxFuture<'a, Result<Reply, Failure>> {
        Box::pin(self.follow(endpoint, request))
    }

    async fn follow(&self, endpoint: &Endpoint, request: &Request) -> Result<Reply, Failure> {
        let path_and_query = request.path_and_query();
        let mut target = Target { endpoint: endpoint.clone(), path_and_query, is_own: true };
        for _ in 0..=REDIRECTS_MAX {
            let asking = self.exchange(&target, request);
            let reply = match self.call_timeout.filter(|_| !request.is_watch) {
                None => asking.await?,
                Some(limit) => timeout(limit, asking)
                    .await
                    .map_err(|_| Failure::Late { url: self.url(&target.endpoint) })??,
            };
            if !reply.status.is_redirection() {
                return Ok(reply);
            }
            target = self.redirected(&target, &reply.headers)?;
        }
        Err(Failure::TooManyRedirects)
    }

    fn redirected(&self, from: &Target, headers: &HeaderMap) -> Result<Target, Failure> {
        let location = headers.get(header::LOCATION).ok_or(Failure::NoLocation)?;
        let bad = || Failure::BadLocation(String::from_utf8_lossy(location.as_bytes()).into());
        let uri = Uri::try_from(location.as_bytes()).map_err(|_| bad())?;
        let path_and_query = uri.path_and_query().map_or("/", |path| path.as_str()).to_owned();
        if uri.authority().is_none() {
            // A relative location refers to the same server.
            let is_path = path_and_query.starts_with('/');
            let endpoint = from.endpoint.clone();
            let target = Target { endpoint, path_and_query, is_own: from.is_own };
            return is_path.then_some(target).ok_or_else(bad);
        }
        let endpoint = Endpoint::of_url(&uri).map_err(|_| bad())?;
        let is_own = from.is_own && self.url(&endpoint) == self.url(&from.endpoint);
        Ok(Target { endpoint, path_and_query, is_own })
    }

    async fn exchange(&self, target: &Target, request: &Request) -> Result<Reply, Failure> {
        let url = self.url(&target.endpoint);
        let broken = |reason| Failure::Broken { url: url.clone(), reason };
        let (body, content_type) = request.body();
        if let Some(observer) = self.observer {
            let url = format!("{url}{}", target.path_and_query);
            observer(&SentRequest { method: &request.method, url, body: &body });
        }

        let io = self.dial(&target.endpoint).await?;
        let shaken = http1::handshake(TokioIo::new(io)).await;
        let (mut sender, connection) = shaken.map_err(|error| broken(words(&error)))?;
        let _driver = Driver(spawn(async { drop(connection.await) }));

        // Without a CONNECT tunnel, the proxy needs the absolute URL to find the server.
        let asked_proxy =
            self.proxy_to(&target.endpoint).filter(|_| !self.tls.is_for(&target.endpoint));
        let uri = match asked_proxy {
            Some(_) => format!("{url}{}", target.path_and_query),
            None => target.path_and_query.clone(),
        };
        let mut sent = http::Request::builder()
            .method(request.method.clone())
            .uri(uri)
            .header(header::HOST, self.host(&target.endpoint))
            .body(Full::new(body))
            .map_err(|error| broken(error.to_string()))?;
        let headers = sent.headers_mut();
        if let Some(kind) = content_type {
            headers.insert(header::CONTENT_TYPE, HeaderValue::from_static(kind));
        }
        if let Some(value) = self.authorization.as_ref().filter(|_| target.is_own) {
            headers.insert(header::AUTHORIZATION, value.clone());
        }
        if let Some(value) = asked_proxy.and_then(|proxy| proxy.authorization.as_ref()) {
            headers.insert(header::PROXY_AUTHORIZATION, value.clone());
        }

        let reply = sender.send_request(sent).await.map_err(|error| broken(words(&error)))?;
        let (parts, body) = reply.into_parts();
        let body = Limited::new(body, REPLY_BYTES_MAX).collect().await;
        let body = body.map_err(|error| broken(words(&*error)))?.to_bytes();
        Ok(Reply { status: parts.status, headers: parts.headers, body })
    }

    /// Returns the proxy to use for `endpoint`, if any.
    fn proxy_to(&self, endpoint: &Endpoint) -> Option<&Proxy> {
        self.proxy.as_ref().filter(|_| endpoint.socket.is_none())
    }

    /// Returns the value of the `Host` header, without the scheme's default port.
    fn host<'a>(&self, endpoint: &'a Endpoint) -> &'a str {
        let port = if self.tls.is_for(endpoint) { ":443" } else { ":80" };
        let authority = endpoint.authority.as_str();
        authority.strip_suffix(port).unwrap_or(authority)
    }

    /// Connects to a server, through the proxy if there is one.
    async fn dial(&self, endpoint: &Endpoint) -> Result<Box<dyn Io>, ConnectError> {
        let failed = |reason| ConnectError { endpoint: self.url(endpoint), reason, login: None };
        let dialing = async {
            let is_tls = self.tls.is_for(endpoint);
            let Some(proxy) = self.proxy_to(endpoint) else {
                let io = connect(endpoint).await?;
                return if is_tls { self.secure(endpoint, io).await } else { Ok(io) };
            };
            let through = |error| format!("proxy {}: {error}", proxy.endpoint);
            let mut io = connect(&proxy.endpoint).await.map_err(through)?;
            if proxy.endpoint.is_https() {
                io = self.secure(&proxy.endpoint, io).await.map_err(through)?;
            }
            if !is_tls {
                return Ok(io);
            }
            let tunnel = proxy.tunnel(io, endpoint.authority.as_str()).await;
            let tunnel = tunnel.map_err(|error| through(error.to_string()))?;
            self.secure(endpoint, Box::new(tunnel)).await
        };
        match timeout(self.dial_timeout, dialing).await {
            Ok(done) => done.map_err(failed),
            Err(_) => Err(failed(format!("no answer within {} ms", self.dial_timeout.as_millis()))),
        }
    }

    async fn secure(&self, endpoint: &Endpoint, io: Box<dyn Io>) -> Result<Box<dyn Io>, String> {
        match self.tls.client.connect(self.tls.name_of(endpoint), io).await {
            Ok(io) => Ok(Box::new(io)),
            Err(error) => Err(reason(&error)),
        }
    }
}

/// Connects without TLS. Enables TCP keepalive, so that a watch notices if its server vanishes.
async fn connect(endpoint: &Endpoint) -> Result<Box<dyn Io>, String> {
    let stream = reach(endpoint).await.map_err(|error| error.to_string())?;
    if let Either::Left(stream) = &stream {
        let probes = TcpKeepalive::new().with_time(PROBE_PAUSE).with_interval(PROBE_PAUSE);
        SockRef::from(stream).set_tcp_keepalive(&probes).map_err(|error| error.to_string())?;
    }
    Ok(Box::new(stream))
}

/// Returns the message of a hyper error's root cause. That is where a server's rejection of a
/// certificate shows up.
fn words(error: &(dyn std::error::Error + 'static)) -> String {
    let mut last = error;
    while let Some(source) = last.source() {
        if let Some(io) = source.downcast_ref::<io::Error>() {
            return reason(io);
        }
        last = source;
    }
    last.to_string()
}

impl fmt::Debug for HttpClient {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("HttpClient").finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_host_has_no_port_that_the_scheme_says() {
        let exchange = HttpClient::new(&Options::default()).unwrap();
        for (endpoint, host) in [
            ("https://a:443", "a"),
            ("http://a:80", "a"),
            ("http://a:443", "a:443"),
            ("http://[::1]:2379", "[::1]:2379"),
            ("unix:///run/etcd.sock", "localhost"),
        ] {
            assert_eq!(exchange.host(&endpoint.parse().unwrap()), host);
        }
    }
}
