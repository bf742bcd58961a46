//! Serves HTTP/2 straight from `h2`. A call then passes fewer layers than with the HTTP library.
//!
//! A proxy that has little to do spends most of a call's time on code that is in no cache. So what counts is how much
//! different code a call passes. For the same reason, calls run in the task of their connection.

use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Waker};
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use futures_util::Stream;
use futures_util::stream::FuturesUnordered;
use h2::server::{Builder, Connection, SendResponse};
use h2::{Ping, PingPong, Reason};
use http::{HeaderValue, Method, Request, Response, header};
use hyper::body::Body as _;
use quorate_client::spawn;
use quorate_tls::gather::{Gathered, Outlet, gather};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::task::JoinHandle;
use tokio::task::coop::unconstrained;
use tokio::time::timeout;

use super::body::{Body, Incoming, Sending};
use super::is_grpc;
use super::server::{HEADER_TIMEOUT, HEADERS_MAX, Manners, Origin, STREAMS_MAX, Service, WINDOW};
use super::turns::Turns;
use crate::room::Place;

/// Memory for the frames of a client that wait until a call reads them, without their content. The library's own limit ends
/// the connection of a client that keeps some thousand leases alive: it sends a short frame for each.
const WAITING_FRAMES: usize = 4 << 20;

/// Begins to answer the requests of a connection.
pub(super) async fn talk(
    stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
    manners: &Manners,
    service: impl Service,
    origin: Origin,
    place: Place,
) {
    let (stream, outlet) = gather(stream);
    let begun = Builder::new()
        .initial_window_size(WINDOW)
        .initial_connection_window_size(WINDOW)
        .max_header_list_size(HEADERS_MAX)
        .max_concurrent_streams(manners.streams_max.min(STREAMS_MAX))
        .max_pending_accept_reset_streams(STREAMS_MAX as usize)
        .data_frame_budget(WAITING_FRAMES)
        .handshake::<_, Bytes>(stream);
    let mut connection = match timeout(HEADER_TIMEOUT, outlet.sending(begun)).await {
        Ok(Ok(connection)) => connection,
        Ok(Err(error)) => return log_end(origin, &error),
        // The client does not go on.
        Err(_) => return,
    };
    let pings = manners.pings().and_then(|interval| Some((interval, connection.ping_pong()?)));
    let heard = Arc::<AtomicBool>::default();
    // In a task of its own, because this one keeps the memory for a handshake of TLS as long as it runs.
    let serving = serve(connection, outlet, service, origin, heard.clone(), place);
    let serving = spawn(serving);
    if let Some((interval, pings)) = pings {
        spawn(ping(pings, interval, manners.ping_timeout, heard, serving));
    }
}

fn log_end(origin: Origin, error: &h2::Error) {
    tracing::debug!("remote-addr" = %origin.address, %error, "a client's connection has ended");
}

/// Ends a connection whose client no longer answers.
async fn ping(
    mut pings: PingPong,
    interval: Duration,
    patience: Duration,
    heard: Arc<AtomicBool>,
    mut serving: JoinHandle<()>,
) {
    while timeout(interval, &mut serving).await.is_err() {
        if heard.swap(false, Ordering::Relaxed) {
            continue;
        }
        let pong = timeout(patience, pings.ping(Ping::opaque())).await;
        if !matches!(pong, Ok(Ok(_))) {
            return serving.abort();
        }
    }
}

/// Answers the requests of a connection until it ends.
async fn serve<IO: AsyncRead + AsyncWrite + Unpin>(
    mut connection: Connection<Gathered<IO>, Bytes>,
    outlet: Outlet<IO>,
    service: impl Service,
    origin: Origin,
    heard: Arc<AtomicBool>,
    _place: Place,
) {
    let turns = Turns::of(poll_fn(|cx| Poll::Ready(cx.waker().clone())).await);
    let waker = Waker::from(turns.clone());
    let mut calls = FuturesUnordered::new();
    let ended = poll_fn(|_| -> Poll<Result<(), h2::Error>> {
        let cx = &mut Context::from_waker(&waker);
        loop {
            turns.look();
            // The connection sends their answers when it is polled.
            while let Poll::Ready(Some(())) = Pin::new(&mut calls).poll_next(cx) {}
            // The set stops when it has polled each call once, even if none of them can go on.
            if turns.look() {
                while let Poll::Ready(Some(())) = Pin::new(&mut calls).poll_next(cx) {}
            }
            let Poll::Ready(accepted) = connection.poll_accept(cx) else {
                turns.end();
                return Poll::Pending;
            };
            let Some(accepted) = accepted else { return Poll::Ready(Ok(())) };
            let (request, respond) = accepted?;
            heard.store(true, Ordering::Relaxed);
            let request = request.map(|stream| Incoming::Direct { stream, heard: heard.clone() });
            // Many calls go on in a single poll, and would use up the budget of the connection.
            calls.push(unconstrained(answer(service.clone(), request, origin, respond)));
        }
    });
    if let Err(error) = outlet.sending(ended).await {
        log_end(origin, &error);
    }
}

/// Answers a request, unless the client gives it up.
async fn answer(
    service: impl Service,
    request: Request<Incoming>,
    origin: Origin,
    mut respond: SendResponse<Bytes>,
) {
    let (is_grpc, is_head) = (is_grpc(&request), request.method() == Method::HEAD);
    let answered = {
        let mut answering = pin!(service.answer(request, origin));
        poll_fn(|cx| match answering.as_mut().poll(cx) {
            Poll::Ready(response) => Poll::Ready(Some(response)),
            Poll::Pending => respond.poll_reset(cx).map(|_| None),
        })
        .await
    };
    let Some(mut response) = answered else { return };
    if !is_grpc {
        complete(&mut response);
    }
    let (head, body) = response.into_parts();
    let is_over = is_head || body.is_end_stream();
    let Ok(mut stream) = respond.send_response(Response::from_parts(head, ()), is_over) else {
        return respond.send_reset(Reason::INTERNAL_ERROR);
    };
    match body {
        _ if is_over => {}
        Body::Whole { data, trailers } => {
            // The client may have gone. Then nobody needs the rest.
            if let Some(data) = data {
                let _ = stream.send_data(data, trailers.is_none());
            }
            if let Some(trailers) = trailers {
                let _ = stream.send_trailers(trailers);
            }
        }
        body => {
            let mut sending = Sending::new(body, stream);
            poll_fn(|cx| sending.poll(cx, Reason::INTERNAL_ERROR)).await;
        }
    }
}

/// Adds the headers that HTTP wants of a response. gRPC does without them.
fn complete(response: &mut Response<Body>) {
    let body = response.body();
    let length = body.size_hint().exact().filter(|_| !body.is_end_stream());
    let headers = response.headers_mut();
    if let Some(length) = length {
        headers.entry(header::CONTENT_LENGTH).or_insert(length.into());
    }
    if let Ok(now) = HeaderValue::try_from(httpdate::fmt_http_date(SystemTime::now())) {
        headers.entry(header::DATE).or_insert(now);
    }
}

#[cfg(test)]
mod tests {
    use std::io;

    use http::StatusCode;
    use parking_lot::Mutex;
    use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream, ReadBuf};
    use tokio::net::{TcpListener, TcpStream};

    use super::*;
    use crate::room::Room;
    use crate::threads::Threads;
    use crate::web::server::serve;
    use crate::web::testing::{PATIENCE, Wakes};
    use crate::web::{reply, text};

    /// Answers with a page, but never reads or answers a POST.
    #[derive(Clone)]
    struct Page;

    impl Service for Page {
        async fn answer(&self, request: Request<Incoming>, _: Origin) -> Response<Body> {
            if request.method() == Method::POST {
                std::future::pending::<()>().await;
            }
            text(StatusCode::OK, "text/plain", "page")
        }
    }

    /// A connection to a server of its own.
    async fn connect(manners: Manners) -> TcpStream {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        tokio::spawn(serve(listener, Threads::start().unwrap(), manners, Room::of(1), Page));
        TcpStream::connect(address).await.unwrap()
    }

    #[tokio::test]
    async fn a_page_has_its_length_and_a_date() {
        let stream = connect(Manners::default()).await;
        let (client, connection) = h2::client::handshake(stream).await.unwrap();
        tokio::spawn(connection);
        let mut client = client.ready().await.unwrap();
        for method in [Method::GET, Method::HEAD] {
            let request = Request::builder().method(&method).uri("http://proxy/");
            let (response, _) = client.send_request(request.body(()).unwrap(), true).unwrap();
            let response = timeout(PATIENCE, response).await.unwrap().unwrap();
            assert_eq!(response.headers()["content-length"], "4");
            assert!(response.headers().contains_key("date"));
            assert_eq!(response.body().is_end_stream(), method == Method::HEAD);
        }
    }

    /// Answers a turn later.
    #[derive(Clone)]
    struct Later;

    impl Service for Later {
        async fn answer(&self, _: Request<Incoming>, _: Origin) -> Response<Body> {
            tokio::task::yield_now().await;
            text(StatusCode::OK, "text/plain", "page")
        }
    }

    #[tokio::test]
    async fn a_call_causes_no_turn_that_finds_nothing() {
        let (near, io) = tokio::io::duplex(1 << 20);
        let (io, outlet) = gather(io);
        let accepted = outlet.sending(h2::server::handshake(io));
        let (begun, accepted) = tokio::join!(h2::client::handshake(near), accepted);
        let (mut client, connection) = begun.unwrap();
        tokio::spawn(connection);
        let origin = Origin { address: ([127, 0, 0, 1], 1).into(), thread: 0 };
        let serving = super::serve(accepted.unwrap(), outlet, Later, origin, Arc::default(), None);
        let mut serving = pin!(serving);
        let wakes = Arc::<Wakes>::default();
        let waker = Waker::from(wakes.clone());
        let mut asked_for = [0; 2];
        for turns in &mut asked_for {
            let request = Request::post("http://proxy/").body(()).unwrap();
            let (mut response, _) = client.send_request(request, true).unwrap();
            let answered = poll_fn(|cx| {
                let before = wakes.count();
                assert!(serving.as_mut().poll(&mut Context::from_waker(&waker)).is_pending());
                *turns += wakes.count() - before;
                // The other tasks run between the turns of this one.
                cx.waker().wake_by_ref();
                Pin::new(&mut response).poll(cx)
            });
            timeout(PATIENCE, answered).await.unwrap().unwrap();
        }
        // With the first call, both sides also exchange their settings.
        assert_eq!(asked_for[1], 0);
    }

    /// Answers each call with a long message.
    #[derive(Clone)]
    struct Long;

    impl Service for Long {
        async fn answer(&self, _: Request<Incoming>, _: Origin) -> Response<Body> {
            reply(vec![0_u8; 5000].into())
        }
    }

    /// A socket that notes the frames of each write.
    struct Noted {
        io: DuplexStream,
        writes: Arc<Mutex<Vec<Vec<u8>>>>,
    }

    /// The types of the frames in a write.
    fn frames(mut bytes: &[u8]) -> Vec<u8> {
        let mut types = Vec::new();
        while let [high, middle, low, kind, _, _, _, _, _, rest @ ..] = bytes {
            types.push(*kind);
            let len = u32::from_be_bytes([0, *high, *middle, *low]) as usize;
            bytes = rest.get(len..).unwrap_or_default();
        }
        types
    }

    impl AsyncRead for Noted {
        fn poll_read(
            mut self: Pin<&mut Self>,
            cx: &mut Context<'_>,
            buf: &mut ReadBuf<'_>,
        ) -> Poll<io::Result<()>> {
            Pin::new(&mut self.io).poll_read(cx, buf)
        }
    }

    impl AsyncWrite for Noted {
        fn poll_write(
            mut self: Pin<&mut Self>,
            cx: &mut Context<'_>,
            bytes: &[u8],
        ) -> Poll<io::Result<usize>> {
            self.writes.lock().push(frames(bytes));
            Pin::new(&mut self.io).poll_write(cx, bytes)
        }

        fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
            Pin::new(&mut self.io).poll_flush(cx)
        }

        fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
            Pin::new(&mut self.io).poll_shutdown(cx)
        }
    }

    #[tokio::test]
    async fn a_response_leaves_in_a_single_write() {
        const DATA: u8 = 0;
        const HEADERS: u8 = 1;
        let (near, io) = tokio::io::duplex(1 << 20);
        let writes = Arc::<Mutex<Vec<Vec<u8>>>>::default();
        let socket = Noted { io, writes: writes.clone() };
        tokio::spawn(async move {
            let origin = Origin { address: ([127, 0, 0, 1], 1).into(), thread: 0 };
            talk(socket, &Manners::default(), Long, origin, None).await;
        });
        let (client, connection) = h2::client::handshake(near).await.unwrap();
        tokio::spawn(connection);
        let mut client = client.ready().await.unwrap();
        let request = Request::post("http://proxy/").body(()).unwrap();
        let (response, _) = client.send_request(request, true).unwrap();
        let mut body = timeout(PATIENCE, response).await.unwrap().unwrap().into_body();
        assert_eq!(body.data().await.unwrap().unwrap().len(), 5000);
        assert!(body.trailers().await.unwrap().is_some());
        let writes = writes.lock();
        let whole = [HEADERS, DATA, HEADERS];
        assert!(writes.iter().any(|write| write.ends_with(&whole)), "{writes:?}");
    }

    #[tokio::test]
    async fn thousands_of_short_messages_may_wait() {
        let mut client = connect(Manners::default()).await;
        let mut bytes = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0".to_vec();
        // `:method: POST`, `:scheme: http`, `:path: /`.
        bytes.extend(b"\0\0\x03\x01\x04\0\0\0\x01\x83\x86\x84");
        for _ in 0..4000 {
            bytes.extend(b"\0\0\x0f\0\0\0\0\0\x01");
            bytes.extend([0; 15]);
        }
        bytes.extend(b"\0\0\x08\x06\0\0\0\0\0the last");
        client.write_all(&bytes).await.unwrap();
        let pong = b"\0\0\x08\x06\x01\0\0\0\0the last";
        let mut come = Vec::new();
        while !come.windows(pong.len()).any(|part| part == pong) {
            let read = timeout(PATIENCE, client.read_buf(&mut come)).await.unwrap().unwrap();
            assert!(read > 0, "the connection has ended");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_client_that_does_not_go_on_is_given_up() {
        let (_silent, stream) = tokio::io::duplex(1024);
        let origin = Origin { address: ([127, 0, 0, 1], 1).into(), thread: 0 };
        let manners = Manners::default();
        timeout(HEADER_TIMEOUT * 2, talk(stream, &manners, Page, origin, None)).await.unwrap();
    }

    #[tokio::test]
    async fn a_client_that_answers_no_ping_is_given_up() {
        let time = Duration::from_millis(20);
        let manners = Manners { ping_interval: time, ping_timeout: time, ..Manners::default() };
        let mut client = connect(manners).await;
        let begin = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";
        client.write_all(begin).await.unwrap();
        let ended = timeout(PATIENCE, client.read_to_end(&mut Vec::new())).await;
        assert!(ended.is_ok());
    }
}
