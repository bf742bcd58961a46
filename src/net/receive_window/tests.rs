//! Tests the layer between an h2 client and an h2 server, which both enforce flow control.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicUsize};

use h2::client::{ResponseFuture, SendRequest};
use h2::server::SendResponse;
use h2::{Reason, RecvStream, SendStream};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio::time::timeout;

use super::*;
use crate::http2_frames::{END_HEADERS, PREFACE};

const NARROW: usize = 64 << 10;
const LONG: usize = 200_000;

struct Budget {
    has_long_request: AtomicBool,
    is_short: AtomicBool,
    permits: Arc<Semaphore>,
    deferred: AtomicUsize,
}

fn budget() -> Arc<Budget> {
    let permits = Arc::new(Semaphore::new(1));
    Arc::new(Budget {
        has_long_request: false.into(),
        is_short: false.into(),
        permits,
        deferred: 0.into(),
    })
}

impl Memory for Arc<Budget> {
    type Permit = OwnedSemaphorePermit;

    fn take_long_request(&self) -> bool {
        self.has_long_request.swap(false, Relaxed)
    }

    fn is_free(&self) -> bool {
        !self.is_short.load(Relaxed)
    }

    fn try_permit(&self) -> Option<Self::Permit> {
        self.permits.clone().try_acquire_owned().ok()
    }

    fn charge(&mut self, bytes: usize) {
        self.deferred.store(bytes, Relaxed);
    }
}

/// Waits until all tasks are idle, which is when the paused clock advances.
async fn settle() {
    sleep(Duration::from_millis(1)).await;
}

struct Pair {
    budget: Arc<Budget>,
    client: SendRequest<Bytes>,
    accepted: mpsc::UnboundedReceiver<(http::Request<RecvStream>, SendResponse<Bytes>)>,
}

struct Call {
    send: SendStream<Bytes>,
    _response: ResponseFuture,
    body: RecvStream,
    respond: SendResponse<Bytes>,
}

fn content(length: usize) -> Bytes {
    (0..length).map(|at| (at % 251) as u8).collect()
}

impl Pair {
    /// Connects a client and a server. Each read and write transfers at most `piece` bytes.
    async fn new(piece: usize) -> Self {
        let ((near, far), budget) = (tokio::io::duplex(piece), budget());
        let far = ReceiveWindow::new(far, NARROW, budget.clone());
        let (sender, accepted) = mpsc::unbounded_channel();
        tokio::spawn(async move {
            let mut builder = h2::server::Builder::new();
            builder.initial_window_size(NARROW as u32).initial_connection_window_size(1 << 20);
            let mut server = builder.handshake(far).await.unwrap();
            while let Some(request) = server.accept().await {
                sender.send(request.unwrap()).unwrap();
            }
        });
        let (client, connection) = h2::client::handshake(near).await.unwrap();
        tokio::spawn(connection);
        Pair { budget, client, accepted }
    }

    /// Sends as much of a request as flow control allows while its service does not read.
    async fn begin(&mut self, length: usize, is_last: bool) -> Call {
        let request = http::Request::post("http://localhost/").body(()).unwrap();
        let mut client = self.client.clone().ready().await.unwrap();
        let (_response, mut send) = client.send_request(request, false).unwrap();
        self.budget.has_long_request.store(length > NARROW, Relaxed);
        send.send_data(content(length), is_last).unwrap();
        let (request, respond) = self.accepted.recv().await.unwrap();
        settle().await;
        Call { send, _response, body: request.into_body(), respond }
    }

    fn deferred(&self) -> usize {
        self.budget.deferred.load(Relaxed)
    }

    fn is_wide(&self) -> bool {
        self.budget.permits.available_permits() == 0
    }
}

impl Call {
    async fn assert_arrives(&mut self, length: usize) {
        let mut all = Vec::new();
        while let Some(data) = timeout(IDLE / 2, self.body.data()).await.expect("no deadlock") {
            let data = data.unwrap();
            self.body.flow_control().release_capacity(data.len()).unwrap();
            all.extend_from_slice(&data);
        }
        assert!(all == content(length));
    }
}

#[tokio::test(start_paused = true)]
async fn long_requests_come_unasked_only_while_memory_is_free() {
    for piece in [61, 1000, 1 << 20] {
        let mut pair = Pair::new(piece).await;
        pair.begin(40_000, true).await.assert_arrives(40_000).await;
        assert!(!pair.is_wide());
        let mut early = pair.begin(LONG, true).await;
        let deferred = pair.deferred();
        assert!(deferred >= LONG - NARROW, "{deferred} in pieces of {piece}");

        pair.budget.is_short.store(true, Relaxed);
        pair.begin(10, true).await.assert_arrives(10).await;
        sleep(NARROW_MIN).await;
        let mut late = pair.begin(LONG, true).await;
        assert_eq!((pair.is_wide(), pair.deferred()), (false, deferred));
        late.assert_arrives(LONG).await;
        early.assert_arrives(LONG).await;
        assert_eq!(pair.deferred(), 0);
    }
}

#[tokio::test(start_paused = true)]
async fn a_permit_is_needed_and_an_idle_connection_returns_it() {
    let mut pair = Pair::new(1 << 16).await;
    let taken = pair.budget.try_permit();
    let mut call = pair.begin(LONG, true).await;
    assert_eq!(pair.deferred(), 0);
    call.assert_arrives(LONG).await;
    drop(taken);
    for _ in 0..2 {
        // The windows narrow in the middle of this request.
        let mut call = pair.begin(2 * WIDE_WINDOW, true).await;
        assert!(pair.is_wide());
        sleep(2 * IDLE).await;
        assert!(!pair.is_wide());
        call.send.send_reset(Reason::CANCEL);
        settle().await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_reset_by_either_side_frees_the_memory_and_the_connection_window() {
    let mut pair = Pair::new(1 << 16).await;
    for nth in 0..20 {
        let mut call = pair.begin(LONG, false).await;
        assert!(pair.deferred() >= LONG - NARROW, "request {nth}");
        match nth % 2 {
            0 => call.send.send_reset(Reason::CANCEL),
            _ => call.respond.send_reset(Reason::CANCEL),
        }
        settle().await;
        assert_eq!(pair.deferred(), 0);
    }
}

#[tokio::test(start_paused = true)]
async fn trailers_wait_for_deferred_data() {
    let mut pair = Pair::new(1 << 16).await;
    let mut call = pair.begin(LONG, false).await;
    call.send.send_trailers(http::HeaderMap::new()).unwrap();
    settle().await;
    call.assert_arrives(LONG).await;
    assert!(call.body.trailers().await.unwrap().is_some());
}

#[tokio::test(start_paused = true)]
async fn a_client_that_ignores_the_window_is_cut_off() {
    let (mut client, server) = tokio::io::duplex(1 << 16);
    let mut layer = ReceiveWindow::new(server, NARROW, budget());
    layer.memory.has_long_request.store(true, Relaxed);
    tokio::spawn(async move {
        let start =
            [PREFACE.to_vec(), frame(SETTINGS, ACK, 0, &[]), frame(HEADERS, END_HEADERS, 1, &[])];
        client.write_all(&start.concat()).await.unwrap();
        settle().await;
        for _ in 0..2 * DEFERRED_MAX / PAYLOAD_MAX {
            client.write_all(&frame(DATA, 0, 1, &[0; PAYLOAD_MAX])).await.ok();
        }
    });
    let error = layer.read_to_end(&mut Vec::new()).await.unwrap_err();
    assert_eq!(error.kind(), io::ErrorKind::QuotaExceeded);
}

/// A client that behaves like Node.js: it sends all that its windows allow before it reads again.
struct Greedy {
    io: tokio::io::DuplexStream,
    initial_window: i64,
    connection_window: i64,
    /// For each stream: the bytes sent minus the bytes granted by window updates, and the bytes
    /// left to send.
    streams: Vec<(i64, usize)>,
    frame_bytes: usize,
}

impl Greedy {
    async fn open(&mut self, length: usize) {
        // POST, http, the path /, and the authority "a".
        let head = [0x83, 0x86, 0x84, 0x01, 0x01, b'a'];
        let id = 2 * self.streams.len() as u32 + 1;
        self.io.write_all(&frame(HEADERS, END_HEADERS, id, &head)).await.unwrap();
        self.streams.push((0, length));
    }

    /// Sends all that the windows allow, and returns the number of bytes.
    async fn send(&mut self) -> usize {
        let mut frames = Vec::new();
        let before = self.connection_window;
        for (id, (used, left)) in (1..).step_by(2).zip(&mut self.streams) {
            loop {
                let allowed = (self.initial_window - *used).min(self.connection_window).max(0);
                let length = (allowed as usize).min(*left).min(self.frame_bytes);
                if length == 0 {
                    break;
                }
                frames.extend(frame(DATA, 0, id, &vec![7; length]));
                *left -= length;
                *used += length as i64;
                self.connection_window -= length as i64;
            }
        }
        self.io.write_all(&frames).await.expect("the connection stays");
        (before - self.connection_window) as usize
    }

    async fn receive(&mut self) {
        let mut header = [0; HEADER_BYTES];
        while let Ok(read) =
            timeout(Duration::from_millis(1), self.io.read_exact(&mut header)).await
        {
            read.expect("the connection stays");
            let (Frame { kind, flags, stream }, length) = Frame::parse(header);
            let mut payload = vec![0; length as usize];
            self.io.read_exact(&mut payload).await.unwrap();
            let number = |bytes: &[u8]| i64::from(u32::from_be_bytes(bytes.try_into().unwrap()));
            match (kind, stream) {
                (WINDOW_UPDATE, 0) => self.connection_window += number(&payload),
                (WINDOW_UPDATE, _) => self.streams[stream as usize / 2].0 -= number(&payload),
                (SETTINGS, _) if flags & ACK == 0 => {
                    for setting in payload.chunks(6) {
                        if setting[..2] == SETTINGS_INITIAL_WINDOW_SIZE {
                            self.initial_window = number(&setting[2..]);
                        }
                    }
                    self.io.write_all(&frame(SETTINGS, ACK, 0, &[])).await.unwrap();
                }
                _ => assert_eq!(kind, SETTINGS),
            }
        }
    }

    async fn send_all_allowed(&mut self) {
        self.receive().await;
        while self.send().await > 0 {
            self.receive().await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_client_that_uses_all_its_windows_at_once_stays_connected() {
    needs::require!(Slow);
    for (calls, length, frame_bytes) in [(150, 1_000_000, PAYLOAD_MAX), (3, 300_000, 3)] {
        let (io, far) = tokio::io::duplex(1 << 16);
        let budget = budget();
        let far = ReceiveWindow::new(far, NARROW, budget.clone());
        let (sender, mut accepted) = mpsc::unbounded_channel();
        tokio::spawn(async move {
            let mut builder = h2::server::Builder::new();
            builder.initial_window_size(NARROW as u32).initial_connection_window_size(256 << 20);
            let mut server = builder.handshake::<_, Bytes>(far).await.unwrap();
            while let Some(Ok(request)) = server.accept().await {
                sender.send(request).unwrap();
            }
        });
        let streams = Vec::new();
        let mut client =
            Greedy { io, initial_window: 65_535, connection_window: 65_535, streams, frame_bytes };
        client.io.write_all(&[&PREFACE[..], &frame(SETTINGS, 0, 0, &[])].concat()).await.unwrap();
        client.receive().await;
        budget.has_long_request.store(true, Relaxed);
        for _ in 0..calls {
            client.open(length).await;
        }
        client.receive().await;
        assert_eq!(client.initial_window, WIDE_WINDOW as i64);
        client.send_all_allowed().await;
        let deferred = budget.deferred.load(Relaxed);
        assert!((length..DEFERRED_HIGH + CREDIT_MAX * 11 / 10).contains(&deferred), "{deferred}");

        let service = tokio::spawn(async move {
            for _ in 0..calls {
                let (request, respond) = accepted.recv().await.unwrap();
                let mut body = request.into_body();
                let mut received = 0;
                while received < length {
                    let data = body.data().await.unwrap().unwrap();
                    body.flow_control().release_capacity(data.len()).unwrap();
                    received += data.len();
                }
                // Dropping these handles would reset the stream.
                std::mem::forget((body, respond));
            }
        });
        client.send_all_allowed().await;
        timeout(IDLE / 2, service).await.expect("all requests arrive").unwrap();
    }
}
