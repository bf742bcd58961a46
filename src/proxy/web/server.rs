//! Serves HTTP/1.1 and HTTP/2 on the same port, with or without TLS.

use std::convert::Infallible;
use std::net::SocketAddr;
use std::time::Duration;

use http::{Request, Response};
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use hyper_util::server::conn::auto;
use quorate_tls::Handshakes;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::timeout;

use super::body::{Body, Incoming};
use super::http2;
use crate::room::{Place, Room};
use crate::sockets;
use crate::threads::Threads;

/// Time that a client has to begin, and to send the head of an HTTP/1.1 request.
pub(super) const HEADER_TIMEOUT: Duration = Duration::from_secs(300);
/// Bytes of a client's requests that no service has read, for a call and for a connection.
pub(super) const WINDOW: u32 = 1 << 20;
/// Bytes in the headers of a request.
pub(super) const HEADERS_MAX: u32 = 512 << 10;
/// Open calls of a connection, if the flags set no bound: even a silent call costs memory.
pub(super) const STREAMS_MAX: u32 = 1 << 14;
/// HTTP/2 in the handshake of TLS.
const HTTP2: &[u8] = b"h2";
/// The first bytes of a client that speaks HTTP/2.
const HTTP2_BEGIN: &[u8; 4] = b"PRI ";

/// Where a request comes from, and which thread serves it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Origin {
    pub(crate) address: SocketAddr,
    pub(crate) thread: usize,
}

/// Answers requests.
pub(crate) trait Service: Clone + Send + Sync + 'static {
    fn answer(
        &self,
        request: Request<Incoming>,
        origin: Origin,
    ) -> impl Future<Output = Response<Body>> + Send;
}

/// The rules of a listener for its clients.
#[derive(Clone)]
pub(crate) struct Manners {
    pub(crate) tls: Option<quorate_tls::Server>,
    pub(crate) streams_max: u32,
    /// Time without a message after which a client is pinged, or up to twice as long; zero: never.
    pub(crate) ping_interval: Duration,
    /// Time for the answer; zero: any.
    pub(crate) ping_timeout: Duration,
}

impl Default for Manners {
    fn default() -> Self {
        Manners {
            tls: None,
            streams_max: u32::MAX,
            ping_interval: Duration::from_secs(2 * 3600),
            ping_timeout: Duration::from_secs(20),
        }
    }
}

impl Manners {
    /// `None`: clients are not pinged.
    pub(super) fn pings(&self) -> Option<Duration> {
        let answers = !self.ping_timeout.is_zero();
        Some(self.ping_interval).filter(|interval| answers && !interval.is_zero())
    }
}

/// Accepts connections for ever, as long as there is room. Listeners may share it.
pub(crate) async fn serve(
    listener: TcpListener,
    threads: Threads,
    manners: Manners,
    room: Room,
    service: impl Service,
) -> Infallible {
    let handshakes = Handshakes::default();
    loop {
        let client = sockets::accept(&listener).await;
        // Not before: a listener without clients would keep a place from the others.
        let place = room.place().await;
        let (number, thread) = threads.next();
        let (manners, service, handshakes) = (manners.clone(), service.clone(), handshakes.clone());
        thread.spawn(async move {
            let Ok(client) = TcpStream::from_std(client) else { return };
            let Ok(address) = client.peer_addr() else { return };
            let origin = Origin { address, thread: number };
            let Some(tls) = &manners.tls else {
                let Some(is_http2) = begins_http2(&client).await else { return };
                return talk(client, is_http2, &manners, service, origin, place).await;
            };
            match handshakes.begin().run(tls.accept(client)).await {
                Ok(Ok(accepted)) => {
                    let is_http2 = accepted.stream.get_ref().1.alpn_protocol() == Some(HTTP2);
                    talk(accepted.stream, is_http2, &manners, service, origin, place).await;
                }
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
        });
    }
}

/// Whether a client speaks HTTP/2; `None` if it says nothing. If its first bytes come one by one, the HTTP library finds
/// out.
async fn begins_http2(client: &TcpStream) -> Option<bool> {
    let mut first = [0; HTTP2_BEGIN.len()];
    let peeked = timeout(HEADER_TIMEOUT, client.peek(&mut first)).await.ok()?;
    Some(peeked.is_ok() && first == *HTTP2_BEGIN)
}

/// A connection with or without TLS. The HTTP library is compiled once for both.
trait Io: AsyncRead + AsyncWrite + Unpin + Send {}

impl<T: AsyncRead + AsyncWrite + Unpin + Send> Io for T {}

/// Answers the requests of a connection until it ends.
async fn talk(
    stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
    is_http2: bool,
    manners: &Manners,
    service: impl Service,
    origin: Origin,
    place: Place,
) {
    match is_http2 {
        true => http2::talk(stream, manners, service, origin, place).await,
        // The client keeps its place until this function ends.
        false => talk_by_library(Box::new(stream), manners, service, origin).await,
    }
}

async fn talk_by_library(
    stream: Box<dyn Io>,
    manners: &Manners,
    service: impl Service,
    origin: Origin,
) {
    let mut builder = auto::Builder::new(TokioExecutor::new());
    // Scripts match header names as Go spells them: `grep X-Etcd-Index`.
    builder.http1().title_case_headers(true);
    builder.http1().timer(TokioTimer::new()).header_read_timeout(HEADER_TIMEOUT);
    builder
        .http2()
        .timer(TokioTimer::new())
        .max_concurrent_streams(manners.streams_max.min(STREAMS_MAX))
        .initial_stream_window_size(WINDOW)
        .initial_connection_window_size(WINDOW)
        .max_header_list_size(HEADERS_MAX)
        .max_pending_accept_reset_streams(Some(STREAMS_MAX as usize))
        .keep_alive_interval(manners.pings())
        .keep_alive_timeout(manners.ping_timeout);
    let answer = service_fn(move |request: Request<hyper::body::Incoming>| {
        let (service, request) = (service.clone(), request.map(Incoming::Library));
        async move { Ok::<_, Infallible>(service.answer(request, origin).await) }
    });
    if let Err(error) = builder.serve_connection(TokioIo::new(stream), answer).await {
        tracing::debug!("remote-addr" = %origin.address, error, "a client's connection has ended");
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;
    use crate::web::testing::PATIENCE;

    #[derive(Clone)]
    struct Page;

    impl Service for Page {
        async fn answer(&self, _: Request<Incoming>, _: Origin) -> Response<Body> {
            Response::new(Body::empty())
        }
    }

    #[tokio::test]
    async fn a_client_waits_until_there_is_room() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let threads = Threads::start().unwrap();
        tokio::spawn(serve(listener, threads, Manners::default(), Room::of(1), Page));
        let http1 = b"GET / HTTP/1.1\r\nhost: a\r\n\r\n";
        let http2 = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";
        for begin in [&http1[..], http2] {
            let mut first = TcpStream::connect(address).await.unwrap();
            first.write_all(begin).await.unwrap();
            timeout(PATIENCE, first.read_u8()).await.unwrap().unwrap();
            let mut second = TcpStream::connect(address).await.unwrap();
            second.write_all(http1).await.unwrap();
            timeout(Duration::from_millis(50), second.read_u8()).await.unwrap_err();
            drop(first);
            timeout(PATIENCE, second.read_u8()).await.unwrap().unwrap();
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_client_that_says_nothing_is_given_up() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let silent = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        assert_eq!(begins_http2(&silent).await, None);
    }
}
