//! The layer between a real client and the real library.

use std::convert::Infallible;
use std::future::poll_fn;
use std::pin::pin;

use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use hyper_util::server::conn::auto;
use tokio::io::DuplexStream;

use super::*;
use crate::metrics::Metrics;
use crate::transport::aside::Bell;
use crate::transport::budget::Budget;

const PUT: &str = "/etcdserverpb.KV/Put";
const WATCH: &str = "/etcdserverpb.Watch/Watch";

#[derive(Clone, Copy)]
struct ThisThread;

impl<F: Future + 'static> hyper::rt::Executor<F> for ThisThread {
    fn execute(&self, future: F) {
        actix::spawn(async move {
            future.await;
        });
    }
}

/// Serves a connection on both ways. Each answers a call with its own message. `leave` asks for an end.
async fn serve(io: DuplexStream, mut leave: tokio::sync::oneshot::Receiver<()>) {
    let account = Budget::new(1 << 30, 1 << 20, &Metrics::new()).open(None, 1 << 20);
    let echo = |request: Request| {
        let account = account.clone();
        async move {
            // As if the log had to take it first.
            tokio::task::yield_now().await;
            let part = Part::new(request.message, &account);
            Ok(Message { part, call: account.call().expect("there is room") })
        }
    };
    let limits = Limits { message: 1 << 20, headers: 1 << 20, calls: 100 };
    let (io, mut calls) = over(io, limits, echo);
    let library = service_fn(|request: http::Request<Incoming>| async {
        let mut response = http::Response::new(request.into_body());
        response.headers_mut().insert("by", http::HeaderValue::from_static("library"));
        Ok::<_, Infallible>(response)
    });
    let mut builder = auto::Builder::new(ThisThread);
    builder.http2().max_concurrent_streams(1000);
    let mut library = pin!(builder.serve_connection_with_upgrades(TokioIo::new(io), library));
    let bell = Arc::new(Bell::default());
    let waker = Waker::from(bell.clone());
    let mut leaves = false;
    poll_fn(|cx| {
        // As in the listener, the library is polled only when it was woken.
        let mut has_work = bell.has_rung(cx);
        if !leaves && Pin::new(&mut leave).poll(cx).is_ready() {
            leaves = true;
            library.as_mut().graceful_shutdown();
            has_work = true;
        }
        let ended = match has_work {
            true => library.as_mut().poll(&mut Context::from_waker(&waker)),
            false => Poll::Pending,
        };
        calls.poll(cx, &waker);
        ended
    })
    .await
    // The client may leave first.
    .ok();
}

fn framed(message: &[u8]) -> Bytes {
    [&[0], &(message.len() as u32).to_be_bytes()[..], message].concat().into()
}

/// A client, and what ends its server gracefully.
async fn connect() -> (h2::client::SendRequest<Bytes>, tokio::sync::oneshot::Sender<()>) {
    let (here, there) = tokio::io::duplex(10_000);
    let (leave, leaves) = tokio::sync::oneshot::channel();
    actix::spawn(serve(there, leaves));
    let (sender, connection) = h2::client::handshake(here).await.unwrap();
    actix::spawn(async move {
        connection.await.unwrap();
    });
    (sender.ready().await.unwrap(), leave)
}

/// Sends the head of a call.
async fn begin(
    sender: h2::client::SendRequest<Bytes>,
    path: &str,
) -> (h2::client::ResponseFuture, h2::SendStream<Bytes>) {
    let mut sender = sender.ready().await.unwrap();
    let request = http::Request::post(format!("http://a{path}"))
        .header("content-type", "application/grpc")
        .header("te", "trailers");
    sender.send_request(request.body(()).unwrap(), false).unwrap()
}

/// Makes a call; answers whether the library has served it.
async fn call(sender: h2::client::SendRequest<Bytes>, path: &str, length: usize) -> bool {
    let (response, mut body) = begin(sender, path).await;
    let message: Vec<u8> = (0..length).map(|at| (at * 7 + length) as u8).collect();
    let sent = framed(&message);
    // Some clients end their side in a frame of its own.
    let ends_apart = length > 20;
    body.send_data(sent.clone(), !ends_apart).unwrap();
    if ends_apart {
        body.send_data(Bytes::new(), true).unwrap();
    }
    let response = response.await.unwrap();
    let by_library = response.headers().contains_key("by");
    let mut body = response.into_body();
    let mut come = Vec::new();
    while let Some(data) = body.data().await {
        let data = data.unwrap();
        come.extend_from_slice(&data);
        body.flow_control().release_capacity(data.len()).unwrap();
    }
    assert!(come == sent, "{path} with {length} bytes");
    let trailers = body.trailers().await.unwrap();
    assert_eq!(
        trailers.map(|trailers| trailers["grpc-status"] == "0"),
        (!by_library).then_some(true)
    );
    by_library
}

#[test]
fn calls_of_both_kinds_share_a_connection() {
    actix::System::new().block_on(async {
        let (sender, _leave) = connect().await;
        let mut random = fastrand::Rng::with_seed(7);
        let mut calls = Vec::new();
        for _ in 0..600 {
            let path = if random.u8(..4) == 0 { WATCH } else { PUT };
            let length = [0, 20, 300, 5000, 16_000, 30_000, 100_000][random.usize(..7)];
            let sender = sender.clone();
            let served = actix::spawn(async move { call(sender, path, length).await });
            calls.push((served, path == WATCH));
            if random.u8(..20) == 0 {
                for (served, by_library) in calls.drain(..) {
                    let served = served.await.unwrap();
                    // A call may go to the library because another call came before its message.
                    assert!(served || !by_library);
                }
            }
        }
        for (served, _) in calls {
            served.await.unwrap();
        }
        assert!(!call(sender.clone(), PUT, 300).await, "it takes the short way");
        assert!(call(sender, WATCH, 300).await);
    });
}

/// Writes and flushes like the library.
fn write(library: &mut Shortcut<DuplexStream>, bytes: &[u8]) {
    let cx = &mut Context::from_waker(Waker::noop());
    assert!(Pin::new(&mut *library).poll_write(cx, bytes).is_ready());
    assert!(Pin::new(library).poll_flush(cx).is_ready());
}

/// What has come since the last look.
fn read(client: &mut DuplexStream) -> Vec<u8> {
    let cx = &mut Context::from_waker(Waker::noop());
    let mut bytes = [0; 100];
    let mut come = ReadBuf::new(&mut bytes);
    match Pin::new(client).poll_read(cx, &mut come) {
        Poll::Ready(read) => read.unwrap(),
        Poll::Pending => return Vec::new(),
    }
    come.filled().to_vec()
}

#[test]
fn all_that_the_library_writes_in_a_poll_leaves_together() {
    let (io, mut client) = tokio::io::duplex(100);
    let limits = Limits { message: 100, headers: 100, calls: 1 };
    let (mut library, mut calls) = over(io, limits, |_| std::future::pending());
    write(&mut library, b"one ");
    write(&mut library, b"two");
    assert!(read(&mut client).is_empty());
    calls.poll(&mut Context::from_waker(Waker::noop()), Waker::noop());
    assert_eq!(read(&mut client), b"one two");
    // A WebSocket goes on without the library, and so without the runner.
    drop(calls);
    write(&mut library, b"three");
    assert_eq!(read(&mut client), b"three");
}

/// The library may have no reason to read, and then learns only by a flush that the client is gone.
#[test]
fn a_flush_tells_of_a_failed_write() {
    let (io, client) = tokio::io::duplex(100);
    let limits = Limits { message: 100, headers: 100, calls: 1 };
    let (mut library, mut calls) = over(io, limits, |_| std::future::pending());
    write(&mut library, b"event");
    drop(client);
    let cx = &mut Context::from_waker(Waker::noop());
    calls.poll(cx, Waker::noop());
    let flushed = Pin::new(&mut library).poll_flush(cx);
    assert!(matches!(flushed, Poll::Ready(Err(_))));
}

#[test]
fn the_largest_buffer_is_kept_unless_it_is_huge() {
    SPARE.set(Vec::new());
    for size in [100, 5000, 0, 10, SPARE_MAX + 1] {
        give_up(&mut vec![0; size]);
    }
    let kept = SPARE.take();
    assert_eq!((kept.len(), kept.capacity()), (0, 5000));
}

#[test]
fn a_call_whose_message_does_not_come_is_the_librarys() {
    actix::System::new().block_on(async {
        let (sender, _leave) = connect().await;
        let (response, _body) = begin(sender, PUT).await;
        assert!(response.await.unwrap().headers().contains_key("by"));
    });
}

/// The library gives the room for its own messages back late. A message that is gathered must not need this room.
#[test]
fn no_message_waits_for_room_until_the_patience_ends() {
    actix::System::new().block_on(async {
        // Now time passes only while nothing else can happen.
        tokio::time::pause();
        let begun = tokio::time::Instant::now();
        let (sender, _leave) = connect().await;
        // The library keeps back the room for this one.
        assert!(call(sender.clone(), WATCH, 340_000).await);
        for length in [600_000, 665_000, 700_000, 750_000, 900_000] {
            call(sender.clone(), PUT, length).await;
            assert!(begun.elapsed().is_zero(), "{length} bytes");
        }
    });
}

/// Who waits for a lock may do so long after the connection was asked to end.
#[test]
fn a_connection_that_waits_for_its_last_call_answers_pings() {
    actix::System::new().block_on(async {
        let (here, there) = tokio::io::duplex(10_000);
        let (leave, leaves) = tokio::sync::oneshot::channel();
        actix::spawn(serve(there, leaves));
        // The answer is longer than this window, so the call stays open.
        let (sender, mut connection) = h2::client::Builder::new()
            .initial_window_size(10)
            .handshake::<_, Bytes>(here)
            .await
            .unwrap();
        let mut pings = connection.ping_pong().unwrap();
        actix::spawn(async move {
            connection.await.unwrap();
        });
        let (response, mut request) = begin(sender.clone(), PUT).await;
        request.send_data(framed(&[7; 100]), true).unwrap();
        let response = response.await.unwrap();
        assert!(!response.headers().contains_key("by"));
        leave.send(()).unwrap();
        // The library leaves after the first few.
        for _ in 0..10 {
            let pong = pings.ping(h2::Ping::opaque());
            let pong = tokio::time::timeout(Duration::from_secs(60), pong).await;
            pong.expect("an answer in time").unwrap();
        }
        let (mut body, mut come) = (response.into_body(), 0);
        while let Some(data) = body.data().await {
            let data = data.unwrap();
            come += data.len();
            body.flow_control().release_capacity(data.len()).unwrap();
        }
        assert_eq!(come, 105);
    });
}

#[test]
fn calls_that_have_begun_are_answered_before_the_end() {
    actix::System::new().block_on(async {
        let (sender, leave) = connect().await;
        call(sender.clone(), PUT, 1).await;
        // The answers are longer than the client's window.
        let calls: Vec<_> =
            (0..20).map(|n| actix::spawn(call(sender.clone(), PUT, n * 800))).collect();
        tokio::task::yield_now().await;
        leave.send(()).unwrap();
        for call in calls {
            call.await.unwrap();
        }
        while sender.clone().ready().await.is_ok() {
            tokio::time::sleep(std::time::Duration::from_millis(1)).await;
        }
    });
}
