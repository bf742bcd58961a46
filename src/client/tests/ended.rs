//! Tests with servers that close their connection. A call is retried only if that is safe.

use http::HeaderValue;
use tokio::io::AsyncReadExt;

use super::*;

/// A graceful GOAWAY that reports that no stream was accepted.
const GOAWAY: &[u8] = &[0, 0, 8, 7, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0];
/// RST_STREAM with the code REFUSED_STREAM, for the first stream.
const REFUSED: &[u8] = &[0, 0, 4, 3, 0, 0, 0, 0, 1, 0, 0, 0, 7];

const KEY: &str = "a key that is looked for";

/// Starts a server that responds to the first call with the bytes `end`, or drops the connection if
/// `end` is empty. It serves later connections normally.
async fn ending(end: &'static [u8]) -> Server {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = listener.local_addr().unwrap().port();
    let task = tokio::spawn(async move {
        let (mut socket, _) = listener.accept().await.unwrap();
        socket.write_all(SETTINGS).await.unwrap();
        let mut read = Vec::new();
        while !read.windows(KEY.len()).any(|part| part == KEY.as_bytes()) {
            assert!(socket.read_buf(&mut read).await.unwrap() > 0, "the client has gone");
        }
        socket.write_all(end).await.unwrap();
        let _open = (!end.is_empty()).then_some(socket);
        let later = Server::on(listener, None, Arc::new(|_| message(&pb::PutResponse::default())));
        later.task.await.unwrap();
    });
    Server { port, task }
}

/// Makes a call twice, each time with a new client: once directly, and once as a forwarded call.
async fn ask<Q, R>(method: Method<Q, R>, end: &'static [u8]) -> [Result<Bytes, ClientError>; 2] {
    // A put and a range have the key in the same field.
    let request = frame::encoded(&pb::RangeRequest { key: KEY.into(), ..Default::default() });
    let (one, two) = (ending(end).await, ending(end).await);
    let own = client(unhurried(), &[&one]).unary(method.into(), request.clone()).await;
    let client = client(unhurried(), &[&two]);
    [own, client.forward(method.into(), &HeaderMap::new(), request).await]
}

#[tokio::test]
async fn a_write_is_sent_again_only_if_the_server_has_not_taken_it() {
    for end in [GOAWAY, REFUSED] {
        for done in ask(methods::PUT, end).await {
            done.unwrap();
        }
    }
    for done in ask(methods::PUT, b"").await {
        assert!(matches!(done.unwrap_err().error, CallError::Transport(_)));
    }
}

#[tokio::test]
async fn a_read_is_sent_again_when_the_connection_breaks() {
    for done in ask(methods::RANGE, b"").await {
        done.unwrap();
    }
}

/// Serves puts. When a watch opens, it starts a graceful shutdown of the connection, which the
/// watch then keeps open.
async fn serve_watches(listener: TcpListener, connections: Arc<AtomicU32>) {
    while let Ok((socket, _)) = listener.accept().await {
        connections.fetch_add(1, Ordering::Relaxed);
        tokio::spawn(async move {
            let mut connection = h2::server::handshake(socket).await.unwrap();
            let mut open = Vec::new();
            while let Some(Ok((request, mut respond))) = connection.accept().await {
                if request.uri().path() == methods::WATCH.path() {
                    open.push((request, respond));
                    connection.graceful_shutdown();
                    continue;
                }
                let mut reply = respond.send_response(Response::new(()), false).unwrap();
                reply.send_data(frame::encoded(&pb::PutResponse::default()), false).unwrap();
                let mut trailers = HeaderMap::new();
                trailers.insert("grpc-status", HeaderValue::from_static("0"));
                reply.send_trailers(trailers).unwrap();
            }
        });
    }
}

#[tokio::test]
async fn writes_go_on_when_a_server_ends_its_connection_in_order() {
    for is_forwarded in [false, true] {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let endpoint = listener.local_addr().unwrap().to_string().parse().unwrap();
        let connections = Arc::<AtomicU32>::default();
        tokio::spawn(serve_watches(listener, connections.clone()));
        let client = Client::new(Dialer::new(unhurried()).unwrap(), vec![endpoint]);
        let watch = client.stream(methods::WATCH).await.unwrap();
        while connections.load(Ordering::Relaxed) < 2 {
            let (put, headers) = (frame::encoded(&put()), HeaderMap::new());
            match is_forwarded {
                false => client.unary(methods::PUT.into(), put).await.unwrap(),
                true => client.forward(methods::PUT.into(), &headers, put).await.unwrap(),
            };
        }
        drop(watch);
    }
}

#[tokio::test]
async fn an_answer_counts_although_the_server_closed_the_stream_before_the_request_ended() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let endpoint = listener.local_addr().unwrap().to_string().parse().unwrap();
    tokio::spawn(serve_watches(listener, Arc::default()));
    let client = Client::new(Dialer::new(unhurried()).unwrap(), vec![endpoint]);
    let mut stream = client.stream(methods::SNAPSHOT).await.unwrap();
    // The responses to two later calls prove that the stream's reset has arrived.
    for _ in 0..2 {
        client.call(methods::PUT, &put()).await.unwrap();
    }
    assert!(stream.send_message(&pb::SnapshotRequest {}).is_err());
    stream.send_only(&pb::SnapshotRequest {});
    assert!(stream.message().await.unwrap().is_some());
    assert!(stream.message().await.unwrap().is_none());
}
