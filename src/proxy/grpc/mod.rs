//! `grpc-proxy start`: serves etcd's v3 API in front of the members.
//!
//! Clients that watch the same keys or renew the same lease share upstream calls, and serializable
//! reads are cached briefly. All other calls are forwarded unchanged, with the client's headers.

mod cache;
mod caller;
mod calls;
mod confined;
mod lease;
mod leasing;
mod members;
mod metrics;
mod namespace;
mod options;
mod oversized;
mod pages;
mod rewrite;
mod routes;
mod upstream;
mod watch;

#[cfg(test)]
mod tests;

use std::convert::Infallible;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::sync::Arc;
use std::sync::atomic::AtomicI64;

use bytes::Bytes;
use http::{HeaderMap, Request, Response};
use quorate_client::{Client, Dialer, Endpoint, EndpointError, Route, spawn};
use quorate_flags::address;
use quorate_flags::value::or_default;

use self::cache::Cache;
use self::calls::{Call, Calls};
use self::lease::Renewals;
use self::leasing::{Leasing, Names, SessionTask};
use self::members::Proxies;
use self::metrics::Metrics;
use self::namespace::Namespace;
use self::pages::Pages;
use self::routes::Handler;
use self::upstream::Upstreams;
use self::watch::Watches;
use crate::connection_limit::{self, ConnectionLimit};
use crate::discovery;
use crate::sockets::{self, split};
use crate::threads::{Threads, allow_many_files};
use crate::web::RequestBody;
use crate::web::body::{Body, ForwardedBody};
use crate::web::http1_client::{self, Http1Client};
use crate::web::io_timeout::Limits;
use crate::web::server::{self, Origin, ServerOptions, Service};
use crate::web::status::{Status, code};
use crate::web::upload::Upload;
use crate::web::{ENCODING, is_grpc, reply, request_frame};

pub use options::{Options, OptionsError};
pub(crate) use routes::route;

/// The timeout for connecting to a member.
const DIAL_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(5);

/// The maximum number of connections to the separate metrics and health address.
const PAGES_MAX: usize = 32;

/// Why the proxy failed to start.
#[derive(thiserror::Error, Debug)]
pub enum GrpcProxyError {
    #[error(transparent)]
    Options(#[from] OptionsError),
    #[error(transparent)]
    Endpoint(#[from] EndpointError),
    #[error("no endpoints found")]
    NoEndpoint,
    #[error("listen tcp {address}: {source}")]
    Bind { address: String, source: io::Error },
    #[error("{0:?} is no address to listen on: want host:port")]
    Address(String),
    #[error("cannot start a thread: {0}")]
    Thread(#[from] io::Error),
    #[error("cannot handle signals: {0}")]
    Signals(io::Error),
}

impl Options {
    /// Runs the proxy until its process ends. Calls `ready` when it accepts connections.
    pub async fn run(&self, ready: fn()) -> Result<Infallible, GrpcProxyError> {
        self.check()?;
        let endpoints = self.endpoints().await?;
        let dialer = self.dialer()?;
        let (host, _) = split_address(&self.listen_addr)?;
        let identity = self.clients.identity(&self.data_dir, &host)?;
        let tls = identity.clone().map(|pair| self.clients.server(pair)).transpose()?;
        let server_options = ServerOptions {
            tls: tls.clone(),
            sites: Arc::default(),
            streams_max: or_default(self.max_concurrent_streams, u32::MAX),
            ping_interval: self.grpc_keepalive_interval,
            ping_timeout: self.grpc_keepalive_timeout,
        };
        let listener = bind(&self.listen_addr).await?;
        let pages_listener = match self.metrics_addr.split_once("://") {
            None if self.metrics_addr.is_empty() => None,
            None => return Err(GrpcProxyError::Address(self.metrics_addr.clone())),
            Some((scheme, address)) => {
                let address = address.trim_end_matches('/');
                let tls = tls.filter(|_| scheme == "https");
                Some((bind(address).await?, ServerOptions { tls, ..ServerOptions::default() }))
            }
        };
        let threads = Threads::start()?;
        let files = allow_many_files();
        let upstreams: Vec<Upstreams> =
            (0..threads.count()).map(|_| Upstreams::new(&dialer, &endpoints)).collect();
        // Reserve descriptors for the background tasks' upstream clients too, and for metrics
        // connections, each of which may need a connection to a member.
        let reserve = connection_limit::upstream_files(threads.count() + 1, endpoints.len())
            + 2 * PAGES_MAX as u64;
        let connection_limit = ConnectionLimit::new(files, 1, reserve);
        let (proxy, leasing) = self.proxy(upstreams.clone(), identity.as_ref())?;
        self.start_background_tasks(&proxy, leasing, upstreams, dialer, endpoints)?;
        if let Some((listener, server_options)) = pages_listener {
            let pages = MetricsService(proxy.clone());
            let connection_limit = ConnectionLimit::of(PAGES_MAX);
            tokio::spawn(server::serve(
                listener,
                threads.clone(),
                server_options,
                connection_limit,
                pages,
            ));
        }
        tracing::info!(address = self.listen_addr, "started gRPC proxy");
        ready();
        server::serve(listener, threads, server_options, connection_limit, proxy).await
    }

    async fn endpoints(&self) -> Result<Vec<Endpoint>, GrpcProxyError> {
        let found = discovery::find(&self.srv).await.map_err(OptionsError::from)?;
        let found = found.iter().map(|record| match record.scheme {
            "" => record.to_string(),
            scheme => format!("{scheme}://{record}"),
        });
        let mut endpoints = found.map(|text| text.parse()).collect::<Result<Vec<_>, _>>()?;
        if endpoints.is_empty() {
            let warn =
                |error: EndpointError| tracing::warn!(%error, "ignoring an invalid endpoint");
            endpoints = address::endpoints(&self.endpoints, str::parse, warn)?;
        }
        match endpoints.is_empty() {
            true => Err(GrpcProxyError::NoEndpoint),
            false => Ok(endpoints),
        }
    }

    fn dialer(&self) -> Result<Dialer, OptionsError> {
        let security = self.members.security()?;
        if security.insecure_skip_tls_verify {
            tracing::warn!(
                "--insecure-skip-tls-verify was given, this grpc proxy process skips authentication of etcd \
                 server TLS certificates. This option should be enabled only for testing purposes."
            );
        }
        let options = quorate_client::Options {
            security,
            keep_alive: self.pings(),
            dial_timeout: DIAL_TIMEOUT,
            // This timeout applies to the proxy's own calls. Forwarded calls keep their clients'
            // deadlines.
            call_timeout: Some(lease::ANSWER),
            ..Default::default()
        };
        Ok(Dialer::new(options)?.with_probes())
    }

    /// Builds the proxy and its leasing task.
    fn proxy(
        &self,
        upstreams: Vec<Upstreams>,
        identity: Option<&quorate_net::tls::Pair>,
    ) -> Result<(Proxy, Option<SessionTask>), OptionsError> {
        let namespace = Namespace::new(self.namespace.as_bytes());
        let (cache, metrics) = (Arc::<Cache>::default(), Arc::<Metrics>::default());
        let (leasing, session_task) = match self.experimental_leasing_prefix.as_bytes() {
            [] => (None, None),
            prefix => {
                let names =
                    Names::new(self.namespace.as_bytes(), prefix, self.resolver_prefix.as_bytes());
                let (leasing, session_task) =
                    Leasing::new(names, namespace.clone(), metrics.clone());
                (Some(leasing), Some(session_task))
            }
        };
        let own = match self.advertise_client_url.parse() {
            Ok(own) => {
                let security = self.clients.toward_itself(identity);
                let options = quorate_client::Options { security, ..Default::default() };
                Some(Client::new(Dialer::new(options)?, vec![own]))
            }
            // The advertised URL may be empty, or in a form that only clients understand.
            Err(_) => None,
        };
        let security = self.members.security()?;
        let proxy = Proxy(Arc::new(Inner {
            upstreams,
            watches: Watches::new(namespace.clone(), cache.clone(), metrics.clone()),
            renewals: Arc::default(),
            proxies: Proxies {
                advertised: self.advertise_client_url.clone(),
                prefix: self.resolver_prefix.as_bytes().to_vec(),
                namespace: namespace.clone(),
            },
            pages: Pages {
                speaks_tls: security != quorate_client::Security::default(),
                plain: Http1Client::new(
                    http1_client::tls(&security)?,
                    DIAL_TIMEOUT,
                    Limits::default(),
                ),
                own,
                namespace: namespace.clone(),
                metrics: metrics.clone(),
                cache: cache.clone(),
            },
            calls: Calls {
                cache,
                namespace,
                metrics,
                newest: self.experimental_serializable_ordering.then(AtomicI64::default),
                leasing,
            },
            request_max: or_default(self.max_send_bytes, 2 << 20),
            reply_max: or_default(self.max_recv_bytes, i32::MAX as usize),
            logs_calls: self.experimental_enable_grpc_logging,
        }));
        Ok((proxy, session_task))
    }

    /// Starts the background tasks: leasing, endpoint sync and registration.
    fn start_background_tasks(
        &self,
        proxy: &Proxy,
        leasing: Option<SessionTask>,
        upstreams: Vec<Upstreams>,
        dialer: Dialer,
        endpoints: Vec<Endpoint>,
    ) -> Result<(), GrpcProxyError> {
        // These tasks run on the thread of `run`, so they have connections of their own.
        let own = Upstreams::new(&dialer, &endpoints);
        if let Some(leasing) = leasing {
            leasing.start(own.clone()).map_err(GrpcProxyError::Signals)?;
        }
        if !self.endpoints_auto_sync_interval.is_zero() {
            let all = std::iter::once(own.clone()).chain(upstreams).collect();
            spawn(upstream::follow(all, dialer, endpoints, self.endpoints_auto_sync_interval));
        }
        if !self.resolver_prefix.is_empty() {
            let (proxy, ttl) = (proxy.clone(), self.resolver_ttl);
            spawn(async move { proxy.0.proxies.register(&own, ttl).await });
        }
        Ok(())
    }
}

fn split_address(address: &str) -> Result<(String, u16), GrpcProxyError> {
    split(address).ok_or_else(|| GrpcProxyError::Address(address.to_owned()))
}

async fn bind(address: &str) -> Result<tokio::net::TcpListener, GrpcProxyError> {
    let (host, port) = split_address(address)?;
    let bound = match sockets::resolve(&host, port).await {
        Ok(addresses) => sockets::listen(&addresses),
        Err(error) => Err(error),
    };
    bound.map_err(|source| GrpcProxyError::Bind { address: address.to_owned(), source })
}

/// The proxy; a handle that is cheap to clone.
#[derive(Clone)]
struct Proxy(Arc<Inner>);

struct Inner {
    /// The upstream clients of each thread.
    upstreams: Vec<Upstreams>,
    watches: Arc<Watches>,
    renewals: Arc<Renewals>,
    proxies: Proxies,
    pages: Pages,
    calls: Calls,
    /// The size limits for a request and for a response message, in bytes.
    request_max: usize,
    reply_max: usize,
    logs_calls: bool,
}

impl Inner {
    async fn call(
        &self,
        request: Request<RequestBody>,
        upstreams: &Upstreams,
    ) -> Result<Response<Body>, Status> {
        let (mut parts, body) = request.into_parts();
        let (headers, path) = (&parts.headers, parts.uri.path());
        let namespace = &self.calls.namespace;
        let (route, handler) =
            if namespace.is_all() { route(path) } else { routes::route_in_namespace(path) }?;
        match handler {
            Handler::Watch => return Ok(self.watches.watch(headers, body, upstreams)),
            Handler::KeepAlive => return Ok(self.renewals.keep_alive(headers, body, upstreams)),
            Handler::RangeStream if !namespace.is_all() => {
                let request = request_frame(body, self.request_max).await?;
                let request = self.calls.range_stream_request(&request)?;
                let replies =
                    Box::pin(open_plain(route, parts.headers, request, upstreams)).await?;
                return Ok(replies.map(|it| rewrite::strip(it, namespace, Namespace::leave_part)));
            }
            Handler::Observe => {
                let request = request_frame(body, self.request_max).await?;
                let request = namespace.enter_election(&request)?;
                let replies =
                    Box::pin(open_plain(route, parts.headers, request, upstreams)).await?;
                let leave = Namespace::leave_election;
                return Ok(replies.map(|it| rewrite::strip(it, namespace, leave)));
            }
            Handler::PassStream | Handler::RangeStream => {
                return Box::pin(pass_stream(route, headers, Upload::new(body), upstreams)).await;
            }
            _ => {}
        }
        let frame = request_frame(body, self.request_max).await?;
        if frame.first() == Some(&0) {
            // Without this header, the member does not compress its response, which the proxy may
            // have to decode.
            parts.headers.remove(ENCODING);
        }
        let call = Call { upstreams, headers: &parts.headers, frame };
        let frame = match handler {
            Handler::Range => self.calls.range(&call).await,
            Handler::Put => self.calls.put(&call).await,
            Handler::Delete => self.calls.delete(&call).await,
            Handler::Txn => self.calls.txn(&call).await,
            Handler::Compact => self.calls.compact(&call).await,
            Handler::Restrict => self.calls.restrict(&call, route).await,
            Handler::Confined(method) => Box::pin(self.calls.confined(&call, method, route)).await,
            Handler::Revoke => self.calls.revoke(&call).await,
            Handler::TimeToLive => self.calls.time_to_live(&call).await,
            Handler::Members => match Box::pin(self.proxies.list(upstreams)).await {
                Some(list) => Ok(list),
                None => call.forward(route).await,
            },
            _ => call.forward(route).await,
        }?;
        let len = frame.len() - quorate_client::frame::HEADER;
        if len > self.reply_max {
            let max = self.reply_max;
            let text = format!("grpc: received message larger than max ({len} vs. {max})");
            return Err(Status::new(code::RESOURCE_EXHAUSTED, text));
        }
        Ok(reply(frame))
    }
}

/// Opens a stream whose responses the proxy has to rewrite.
async fn open_plain(
    route: Route,
    mut headers: HeaderMap,
    request: Bytes,
    upstreams: &Upstreams,
) -> Result<Response<Body>, Status> {
    // Without this header, the member does not compress its responses.
    headers.remove(ENCODING);
    pass_stream(route, &headers, Upload::whole(request), upstreams).await
}

/// Forwards a streaming call. All such streams are read-only, so an immediate refusal is retried on
/// the next member.
async fn pass_stream(
    route: Route,
    headers: &HeaderMap,
    upload: Upload,
    upstreams: &Upstreams,
) -> Result<Response<Body>, Status> {
    let client = upstreams.bulk_client();
    let mut failed = Status::new(code::UNAVAILABLE, "no member can be reached");
    for _ in 0..client.endpoints().len() {
        let Some(request) = upload.begin() else { break };
        let passing = client.pass(route, headers).await;
        match ForwardedBody::begin(passing.map_err(|error| Status::from(&error))?, request).await {
            Ok(response) => {
                upload.settle();
                return Ok(response);
            }
            Err(error) => failed = Status::from(&error),
        }
    }
    Err(failed)
}

impl Service for Proxy {
    async fn answer(&self, request: Request<RequestBody>, origin: Origin) -> Response<Body> {
        let upstreams = &self.0.upstreams[origin.thread];
        if !is_grpc(&request) {
            // Rarely used futures like this one are boxed, because every call's future is as large
            // as its largest branch.
            return Box::pin(self.0.pages.answer(&request, upstreams)).await;
        }
        if self.0.logs_calls {
            tracing::info!(method = request.uri().path(), "remote-addr" = %origin.address, "gRPC call");
        }
        self.0.call(request, upstreams).await.unwrap_or_else(|status| status.response())
    }
}

/// The service on the separate metrics and health address.
#[derive(Clone)]
struct MetricsService(Proxy);

impl Service for MetricsService {
    async fn answer(&self, request: Request<RequestBody>, origin: Origin) -> Response<Body> {
        let MetricsService(Proxy(proxy)) = self;
        proxy.pages.answer(&request, &proxy.upstreams[origin.thread]).await
    }
}

/// Parsers for tests/faults/fuzz.
#[doc(hidden)]
pub mod fuzzing {
    pub use super::watch::wire::Response;
}
