//! Serves HTTP/1.1 and HTTP/2 on the same port, with or without TLS.

use std::convert::Infallible;
use std::net::SocketAddr;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use http::{HeaderValue, Method, Request, Response, Version, header};
use hyper::body::{Body as _, Incoming};
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use hyper_util::server::conn::auto;
use quorate_net::connection_guard::{Guard, Rules};
use quorate_net::http2_limits;
use quorate_net::sites::{Admitted, Refusal, Sites};
use quorate_net::tls::Handshakes;
use quorate_net::write_coalescing::coalesce_writes;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream};

use super::body::Body;
use super::{deadline, is_grpc, refuse_malformed, refuse_site};
use crate::connection_limit::ConnectionLimit;
use crate::sockets;
use crate::threads::Threads;
use crate::web::RequestBody;

/// The timeout for a client's first bytes, and for the headers of each request.
const HEADER_TIMEOUT: Duration = Duration::from_secs(300);
/// Clients of a proxy may ping as often as they like.
const RULES: Rules = Rules {
    handshake: HEADER_TIMEOUT,
    headers: HEADER_TIMEOUT,
    ping_interval: Some(Duration::ZERO),
};

/// Where a request comes from, and which thread serves it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Origin {
    pub(crate) address: SocketAddr,
    pub(crate) thread: usize,
}

/// Handles requests.
pub(crate) trait Service: Clone + Send + Sync + 'static {
    fn answer(
        &self,
        request: Request<RequestBody>,
        origin: Origin,
    ) -> impl Future<Output = Response<Body>> + Send;
}

/// A listener's settings for its client connections.
#[derive(Clone)]
pub(crate) struct ServerOptions {
    pub(crate) tls: Option<quorate_net::tls::Server>,
    pub(crate) sites: Arc<Sites>,
    pub(crate) streams_max: u32,
    /// The idle time after which a client is pinged. Zero disables pings.
    pub(crate) ping_interval: Duration,
    /// The timeout for a ping's acknowledgement. Zero means no timeout, so no pings are sent.
    pub(crate) ping_timeout: Duration,
}

impl Default for ServerOptions {
    fn default() -> Self {
        ServerOptions {
            tls: None,
            sites: Arc::default(),
            streams_max: u32::MAX,
            ping_interval: Duration::from_secs(2 * 3600),
            ping_timeout: Duration::from_secs(20),
        }
    }
}

impl ServerOptions {
    /// Returns the ping interval, or `None` if clients are not pinged.
    fn pings(&self) -> Option<Duration> {
        let answers = !self.ping_timeout.is_zero();
        Some(self.ping_interval).filter(|interval| answers && !interval.is_zero())
    }
}

/// Accepts connections for ever, within `connection_limit`, which several listeners may share.
pub(crate) async fn serve(
    listener: TcpListener,
    threads: Threads,
    mut server_options: ServerOptions,
    connection_limit: ConnectionLimit,
    service: impl Service,
) -> Infallible {
    if let Ok(address) = listener.local_addr() {
        server_options.sites = Arc::new(Sites::clone(&server_options.sites).at(address));
    }
    let handshakes = Handshakes::default();
    loop {
        let client = sockets::accept(&listener).await;
        // Take the slot after accepting, so that an idle listener does not hold a slot that other
        // listeners need.
        let place = connection_limit.place().await;
        let (number, thread) = threads.next();
        let (server_options, service, handshakes) =
            (server_options.clone(), service.clone(), handshakes.clone());
        thread.spawn(async move {
            let _place = place;
            let Ok(client) = TcpStream::from_std(client) else { return };
            let Ok(address) = client.peer_addr() else { return };
            let stream: Option<Box<dyn Io>> = match &server_options.tls {
                None => Some(Box::new(client)),
                // The handshake is boxed, or the task would keep its memory for the life of the
                // connection.
                Some(tls) => Box::pin(accept_tls(client, address, tls, &handshakes)).await,
            };
            if let Some(stream) = stream {
                serve_connection(
                    stream,
                    &server_options,
                    service,
                    Origin { address, thread: number },
                )
                .await;
            }
        });
    }
}

/// A connection with or without TLS. hyper is compiled once for both.
trait Io: AsyncRead + AsyncWrite + Unpin + Send {}

impl<T: AsyncRead + AsyncWrite + Unpin + Send> Io for T {}

/// Runs the TLS handshake, and logs a failure.
async fn accept_tls(
    client: TcpStream,
    address: SocketAddr,
    tls: &quorate_net::tls::Server,
    handshakes: &Handshakes,
) -> Option<Box<dyn Io>> {
    match handshakes.begin().run(tls.accept(client)).await {
        Ok(Ok(accepted)) => return Some(Box::new(accepted.stream)),
        Ok(Err(refused)) if refused.is_eof() => {}
        Ok(Err(refused)) => tracing::warn!(
            "remote-addr" = %address,
            "server-name" = refused.server_name,
            error = refused.reason(),
            "rejected connection on client endpoint"
        ),
        Err(ended) => {
            tracing::warn!("remote-addr" = %address, error = %ended, "rejected connection")
        }
    }
    None
}

/// Handles the requests of a connection until it ends.
async fn serve_connection(
    stream: Box<dyn Io>,
    server_options: &ServerOptions,
    service: impl Service,
    origin: Origin,
) {
    let mut builder = auto::Builder::new(TokioExecutor::new());
    // Scripts match header names as Go spells them: `grep X-Etcd-Index`.
    builder.http1().title_case_headers(true);
    builder.http1().timer(TokioTimer::new()).header_read_timeout(HEADER_TIMEOUT);
    http2_limits::configure(
        &mut builder,
        server_options.streams_max.min(http2_limits::STREAMS_MAX),
    );
    builder
        .http2()
        .timer(TokioTimer::new())
        .keep_alive_interval(server_options.pings())
        .keep_alive_timeout(server_options.ping_timeout)
        // As in etcd, a gRPC response has no date.
        .auto_date_header(false);
    let (stream, flush_handle) = coalesce_writes(stream);
    let stream = TokioIo::new(Guard::new(stream, &RULES));
    let (sites, is_tls) = (server_options.sites.clone(), server_options.tls.is_some());
    let service = service_fn(move |request: Request<Incoming>| {
        let page = (!is_grpc(&request)).then(|| sites.admit(&request, is_tls));
        handle(service.clone(), request, origin, page)
    });
    // Without `dyn`, rustc cannot prove that the future of `sending` is `Send`.
    let connection: Pin<Box<dyn Future<Output = _> + Send>> =
        Box::pin(builder.serve_connection(stream, service));
    if let Err(error) = flush_handle.sending(connection).await {
        http2_limits::log_connection_error(Some(origin.address), &*error);
    }
}

/// The entry point for every request to a proxy. `page` is the decision on a request that is no
/// gRPC call.
async fn handle(
    service: impl Service,
    request: Request<Incoming>,
    origin: Origin,
    page: Option<Result<Admitted, Refusal>>,
) -> Result<Response<Body>, Infallible> {
    let waits = request.headers().contains_key(header::EXPECT);
    let request = request.map(|body| RequestBody::new(body, waits));
    let Some(page) = page else {
        if let Some(refusal) = refuse_malformed(&request) {
            return Ok(refusal);
        }
        let deadline = deadline::of(request.headers());
        return Ok(deadline::enforce(deadline, pin!(service.answer(request, origin))).await);
    };
    let (version, is_head) = (request.version(), request.method() == Method::HEAD);
    let mut response = match page {
        Ok(admitted) => {
            let mut response = service.answer(request, origin).await;
            admitted.mark(response.headers_mut());
            response
        }
        Err(refusal) => refuse_site(&refusal),
    };
    if version == Version::HTTP_2 {
        complete_page(&mut response, is_head);
    }
    Ok(response)
}

/// Adds the date, and drops the body of a response to HEAD. Over HTTP/1.1, hyper does both.
fn complete_page(response: &mut Response<Body>, is_head: bool) {
    if let Ok(now) = HeaderValue::try_from(httpdate::fmt_http_date(SystemTime::now())) {
        response.headers_mut().entry(header::DATE).or_insert(now);
    }
    if is_head {
        let body = std::mem::replace(response.body_mut(), Body::empty());
        if let Some(length) = body.size_hint().exact().filter(|length| *length > 0) {
            response.headers_mut().entry(header::CONTENT_LENGTH).or_insert(length.into());
        }
    }
}

#[cfg(test)]
mod tests;
