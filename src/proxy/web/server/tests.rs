use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use http::StatusCode;
use parking_lot::Mutex;
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream, ReadBuf};
use tokio::time::timeout;

use super::*;
use crate::web::test_support::TIMEOUT;
use crate::web::{reply, text};

/// Responds with a page, but never reads or responds to a POST.
#[derive(Clone)]
struct Page;

impl Service for Page {
    async fn answer(&self, request: Request<RequestBody>, _: Origin) -> Response<Body> {
        if request.method() == Method::POST {
            std::future::pending::<()>().await;
        }
        text(StatusCode::OK, "text/plain", "page")
    }
}

/// Starts a new server, and connects to it.
async fn connect(server_options: ServerOptions) -> TcpStream {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(serve(
        listener,
        Threads::start().unwrap(),
        server_options,
        ConnectionLimit::of(1),
        Page,
    ));
    TcpStream::connect(address).await.unwrap()
}

#[tokio::test]
async fn a_page_has_its_length_and_a_date() {
    let stream = connect(ServerOptions::default()).await;
    let (client, connection) = h2::client::handshake(stream).await.unwrap();
    tokio::spawn(connection);
    let mut client = client.ready().await.unwrap();
    for method in [Method::GET, Method::HEAD] {
        let request = Request::builder().method(&method).uri("http://localhost/");
        let (response, _) = client.send_request(request.body(()).unwrap(), true).unwrap();
        let response = timeout(TIMEOUT, response).await.unwrap().unwrap();
        assert_eq!(response.headers()["content-length"], "4");
        assert!(response.headers().contains_key("date"));
        assert_eq!(response.body().is_end_stream(), method == Method::HEAD);
    }
}

/// Answers each call with a large message.
#[derive(Clone)]
struct Long;

impl Service for Long {
    async fn answer(&self, _: Request<RequestBody>, _: Origin) -> Response<Body> {
        reply(vec![0_u8; 5000].into())
    }
}

/// A socket that records the frame types of each write.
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
        serve_connection(Box::new(socket), &ServerOptions::default(), Long, origin).await;
    });
    let (client, connection) = h2::client::handshake(near).await.unwrap();
    tokio::spawn(connection);
    let mut client = client.ready().await.unwrap();
    let request = Request::post("http://proxy/").body(()).unwrap();
    let (response, _) = client.send_request(request, true).unwrap();
    let mut body = timeout(TIMEOUT, response).await.unwrap().unwrap().into_body();
    assert_eq!(body.data().await.unwrap().unwrap().len(), 5000);
    assert!(body.trailers().await.unwrap().is_some());
    let writes = writes.lock();
    let whole = [HEADERS, DATA, HEADERS];
    assert!(writes.iter().any(|write| write.ends_with(&whole)), "{writes:?}");
}

#[tokio::test]
async fn thousands_of_short_messages_may_wait() {
    let mut client = connect(ServerOptions::default()).await;
    let mut bytes = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0".to_vec();
    // `:method: POST`, `:scheme: http`, `:path: /`.
    bytes.extend(b"\0\0\x03\x01\x04\0\0\0\x01\x83\x86\x84");
    for _ in 0..16_000 {
        bytes.extend(b"\0\0\x0f\0\0\0\0\0\x01");
        bytes.extend([0; 15]);
    }
    bytes.extend(b"\0\0\x08\x06\0\0\0\0\0the last");
    client.write_all(&bytes).await.unwrap();
    let pong = b"\0\0\x08\x06\x01\0\0\0\0the last";
    let mut come = Vec::new();
    while !come.windows(pong.len()).any(|part| part == pong) {
        let read = timeout(TIMEOUT, client.read_buf(&mut come)).await.unwrap().unwrap();
        assert!(read > 0, "the connection has ended");
    }
}

#[tokio::test(start_paused = true)]
async fn a_client_that_does_not_go_on_is_given_up() {
    for begin in ["", "PRI ", "GET / HT"] {
        let (mut client, stream) = tokio::io::duplex(1024);
        client.write_all(begin.as_bytes()).await.unwrap();
        let origin = Origin { address: ([127, 0, 0, 1], 1).into(), thread: 0 };
        let server_options = ServerOptions::default();
        let serving = serve_connection(Box::new(stream), &server_options, Page, origin);
        timeout(HEADER_TIMEOUT * 2, serving).await.unwrap();
    }
}

#[tokio::test]
async fn a_client_that_answers_no_ping_is_given_up() {
    let time = Duration::from_millis(20);
    let server_options =
        ServerOptions { ping_interval: time, ping_timeout: time, ..ServerOptions::default() };
    let mut client = connect(server_options).await;
    let begin = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";
    client.write_all(begin).await.unwrap();
    let ended = timeout(TIMEOUT, client.read_to_end(&mut Vec::new())).await;
    assert!(ended.is_ok());
}

#[tokio::test]
async fn a_client_waits_until_there_is_room() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let threads = Threads::start().unwrap();
    tokio::spawn(serve(listener, threads, ServerOptions::default(), ConnectionLimit::of(1), Page));
    let http1 = b"GET / HTTP/1.1\r\nhost: a\r\n\r\n";
    let http2 = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";
    for begin in [&http1[..], http2] {
        let mut first = TcpStream::connect(address).await.unwrap();
        first.write_all(begin).await.unwrap();
        timeout(TIMEOUT, first.read_u8()).await.unwrap().unwrap();
        let mut second = TcpStream::connect(address).await.unwrap();
        second.write_all(http1).await.unwrap();
        timeout(Duration::from_millis(50), second.read_u8()).await.unwrap_err();
        drop(first);
        timeout(TIMEOUT, second.read_u8()).await.unwrap().unwrap();
    }
}
