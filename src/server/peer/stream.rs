//! The streams between two members: endless HTTP responses with raft messages. The receiver of the
//! messages dials. The sender writes into a [`StreamWriter`], the receiver has a [`Reader`].

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use actix::prelude::*;
use bytes::{Buf, Bytes, BytesMut};
use failpoint::failpoint;
use hyper::body::Frame;
use quorate_config::Url;
use quorate_core::raft::MSG_SNAP;
use quorate_core::raft::failover::Announcement;
use quorate_core::repair::lineage::Claim;
use quorate_core::repair::progress::Report;
use quorate_core::repair::trust::Distrust;
use quorate_core::types::MemberId;
use quorate_proto::raftpb::Message;
use quorate_telemetry::metrics::PeerMetrics;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::mpsc;
use tokio::time::{Instant, MissedTickBehavior};

use super::client::Connection;
use super::codec::{CodecError, Decoder, Encoder, StreamKind};
use super::context::PeerContext;
use super::peer::{Peer, StreamDown, StreamUp};
use super::processes::{self, ProcessId};
use super::urls::SharedUrls;
use super::{announcement, headers, ledger, raft_routes};
use crate::actors::raft::Link;

/// The maximum number of messages queued for a stream. Raft has at most 512 unacknowledged appends
/// per member, so only a member that stops reading reaches this limit.
const QUEUE_MAX: usize = 4096;
/// Bytes after which a chunk ends and the next begins.
pub const CHUNK_BYTES: usize = 1 << 20;
/// hyper copies each frame into a buffer that never shrinks, and takes no more while that is full.
/// So small frames keep it small.
const FRAME_BYTES: usize = 64 << 10;
/// The minimum interval between two dial attempts.
const REDIAL: Duration = Duration::from_millis(100);
/// The size of the read buffer.
const READ_BYTES: usize = 64 << 10;
/// The maximum size of a response's status line and headers.
const HEAD_MAX: usize = 16 << 10;
/// The maximum number of bytes read from the body of an error response.
const REFUSAL_MAX: usize = 4 << 10;
/// The most messages that raft gets at once.
const STEP_MESSAGES: usize = 1024;

/// The error text that a member of another cluster gets.
const CLUSTER_MISMATCH: &str = "cluster ID mismatch";

struct Chunk {
    bytes: Bytes,
    messages: usize,
}

/// The sending end of a stream that another member has dialled.
pub struct StreamWriter {
    pub kind: StreamKind,
    /// Whether the other side applies v2 requests, as it announced when it dialled.
    pub applies_v2: bool,
    pub announced: Announcement,
    pub process: ProcessId,
    encoder: Encoder,
    chunks: mpsc::UnboundedSender<Chunk>,
    queued: Arc<AtomicUsize>,
}

/// The response body that a [`StreamWriter`] feeds. Both run on the same thread, so no message
/// changes threads here.
pub struct StreamBody {
    chunks: mpsc::UnboundedReceiver<Chunk>,
    /// What is left of the last chunk.
    rest: Bytes,
    queued: Arc<AtomicUsize>,
}

/// A new stream.
pub fn stream_writer(kind: StreamKind) -> (StreamWriter, StreamBody) {
    // Bounded by `queued`, which counts messages and not chunks.
    let (sender, receiver) = mpsc::unbounded_channel();
    let queued = Arc::<AtomicUsize>::default();
    let stream_writer = StreamWriter {
        kind,
        applies_v2: true,
        announced: Announcement::default(),
        process: ProcessId::default(),
        encoder: Encoder::new(kind),
        chunks: sender,
        queued: queued.clone(),
    };
    (stream_writer, StreamBody { chunks: receiver, rest: Bytes::new(), queued })
}

impl StreamWriter {
    /// Whether the other side has disconnected.
    pub fn is_closed(&self) -> bool {
        self.chunks.is_closed()
    }

    /// Sends as many of `messages` as fit in the queue, in order. Returns their count and their
    /// size in bytes.
    pub fn send<'a>(&mut self, messages: impl Iterator<Item = &'a Message>) -> (usize, usize) {
        let room = QUEUE_MAX.saturating_sub(self.queued.load(Ordering::Relaxed));
        let (mut sent, mut bytes) = (0, 0);
        let (mut chunk, mut in_chunk) = (BytesMut::new(), 0);
        for message in messages.take(room) {
            self.encoder.encode(message, &mut chunk);
            in_chunk += 1;
            if chunk.len() >= CHUNK_BYTES {
                sent += in_chunk;
                bytes += chunk.len();
                self.pass_on(chunk.split(), std::mem::take(&mut in_chunk));
            }
        }
        if in_chunk > 0 {
            sent += in_chunk;
            bytes += chunk.len();
            self.pass_on(chunk, in_chunk);
        }
        (sent, bytes)
    }

    /// Sends a link heartbeat, and returns its size in bytes.
    pub fn heartbeat(&mut self) -> usize {
        let mut chunk = BytesMut::new();
        self.encoder.heartbeat(&mut chunk);
        let bytes = chunk.len();
        self.pass_on(chunk, 0);
        bytes
    }

    fn pass_on(&mut self, bytes: BytesMut, messages: usize) {
        self.queued.fetch_add(messages, Ordering::Relaxed);
        // This fails on a stream that the other side has closed. `is_closed` notices that.
        drop(self.chunks.send(Chunk { bytes: bytes.freeze(), messages }));
    }

    /// Messages that wait to be written.
    pub fn queued(&self) -> usize {
        self.queued.load(Ordering::Relaxed)
    }
}

impl hyper::body::Body for StreamBody {
    type Data = Bytes;
    type Error = std::convert::Infallible;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Self::Error>>> {
        if self.rest.is_empty() {
            let Some(chunk) = ready!(self.chunks.poll_recv(cx)) else { return Poll::Ready(None) };
            self.queued.fetch_sub(chunk.messages, Ordering::Relaxed);
            self.rest = chunk.bytes;
        }
        let frame = match self.rest.len() > FRAME_BYTES {
            true => self.rest.split_to(FRAME_BYTES),
            false => std::mem::take(&mut self.rest),
        };
        Poll::Ready(Some(Ok(Frame::data(frame))))
    }
}

/// Why a stream could not be dialled, or ended.
#[derive(thiserror::Error, Debug)]
pub enum StreamError {
    #[error("cannot connect")]
    Connect(#[source] io::Error),
    #[error("connection failed")]
    Io(#[from] io::Error),
    #[error("nothing arrived for {0:?}")]
    Silent(Duration),
    #[error("the other side closed the stream")]
    Closed,
    #[error("response is not HTTP: {0}")]
    NotHttp(#[from] httparse::Error),
    #[error("response is no stream: {0}")]
    NotStream(&'static str),
    #[error("{status}: {text}")]
    Refused { status: u16, text: String },
    /// Start scripts match `"error":"cluster ID mismatch"` in the log, so the text has no status.
    #[error("{CLUSTER_MISMATCH}")]
    OtherCluster,
    /// The other side has applied this member's removal.
    #[error("{url} answers that this member was removed from the cluster")]
    Removed { url: String },
    #[error("remote server version {0} is incompatible")]
    Version(String),
    #[error(transparent)]
    Distrusted(#[from] Distrust),
    #[error(transparent)]
    Codec(#[from] CodecError),
}

/// Decodes a chunked HTTP body.
#[derive(Default, Debug)]
pub enum ChunkedDecoder {
    /// The line with a chunk's size is next.
    #[default]
    Size,
    /// The number of bytes that are left of a chunk.
    Data(usize),
    /// The CRLF after a chunk is next.
    DataEnd,
    /// The last chunk has come.
    End,
}

/// The maximum length of a chunk's size line, including extensions.
const SIZE_LINE_MAX: usize = 256;

impl ChunkedDecoder {
    /// Returns the next bytes of the body from `input`, or `None` if more input is needed.
    ///
    /// # Errors
    /// Fails with `Closed` at the end of the body, and with `NotStream` if the input is not validly
    /// chunked.
    pub fn next(&mut self, input: &mut BytesMut) -> Result<Option<Bytes>, StreamError> {
        let bad = |what| Err(StreamError::NotStream(what));
        loop {
            match self {
                ChunkedDecoder::Size => {
                    let Some(end) = input.iter().take(SIZE_LINE_MAX).position(|b| *b == b'\n')
                    else {
                        if input.len() >= SIZE_LINE_MAX {
                            return bad("the line of a chunk's size has no end");
                        }
                        return Ok(None);
                    };
                    let line = std::str::from_utf8(&input[..end]).unwrap_or_default();
                    let digits = line.split(';').next().unwrap_or_default().trim();
                    // from_str_radix alone would accept a sign.
                    let plain = digits.bytes().all(|b| b.is_ascii_hexdigit());
                    let Some(size) =
                        plain.then(|| usize::from_str_radix(digits, 16).ok()).flatten()
                    else {
                        return bad("a chunk's size is not a number");
                    };
                    input.advance(end + 1);
                    *self =
                        if size == 0 { ChunkedDecoder::End } else { ChunkedDecoder::Data(size) };
                }
                ChunkedDecoder::Data(left) => {
                    if input.is_empty() {
                        return Ok(None);
                    }
                    let data = input.split_to(input.len().min(*left)).freeze();
                    *left -= data.len();
                    if *left == 0 {
                        *self = ChunkedDecoder::DataEnd;
                    }
                    return Ok(Some(data));
                }
                ChunkedDecoder::DataEnd => {
                    if input.len() < 2 {
                        return Ok(None);
                    }
                    if &input[..2] != b"\r\n" {
                        return bad("a chunk is longer than its size");
                    }
                    input.advance(2);
                    *self = ChunkedDecoder::Size;
                }
                ChunkedDecoder::End => return Err(StreamError::Closed),
            }
        }
    }
}

/// Reads a stream from a peer, and dials again whenever the stream ends.
pub struct Reader {
    pub net: Arc<PeerContext>,
    pub remote: MemberId,
    pub kind: StreamKind,
    pub urls: SharedUrls,
    pub peer: Addr<Peer>,
    pub proposals: mpsc::Sender<Message>,
    pub metrics: PeerMetrics,
}

/// A stream whose response headers have been read.
struct OpenStream {
    stream: Box<dyn Connection>,
    /// Bytes that were read after the headers.
    buffer: BytesMut,
    process: ProcessId,
}

impl Reader {
    /// Runs until the peer says that this member was removed.
    pub async fn run(self) {
        let mut pace = tokio::time::interval(REDIAL);
        pace.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            pace.tick().await;
            let url = self.urls.pick();
            let error = match self.dial(&url).await {
                Ok(open) => {
                    self.peer.do_send(StreamUp(self.kind, open.process));
                    self.read(open).await
                }
                Err(error) => error,
            };
            self.urls.failed(&url);
            let removed = matches!(error, StreamError::Removed { .. })
                && self.net.removed(self.remote, &error);
            self.peer.do_send(StreamDown { kind: self.kind, url, error });
            if removed {
                return;
            }
        }
    }

    async fn dial(&self, url: &Url) -> Result<OpenStream, StreamError> {
        let dialling = async {
            let connected = self.net.dialer.connect(url).await;
            let mut stream = connected.map_err(StreamError::Connect)?;
            let own_lines = self.net.ledger_keeper.as_ref().map(|it| it.dial_lines(self.remote));
            let head = format!(
                "GET /raft/stream/{}/{} HTTP/1.1\r\nHost: {}\r\n{}{}X-Raft-To: {}\r\n\r\n",
                self.kind.path(),
                self.net.local,
                super::client::host(url),
                self.net.head_lines(),
                own_lines.unwrap_or_default(),
                self.remote
            );
            stream.write_all(head.as_bytes()).await?;
            // rustls may still buffer a part of the request.
            stream.flush().await?;
            let mut buffer = BytesMut::with_capacity(READ_BYTES);
            loop {
                if stream.read_buf(&mut buffer).await? == 0 {
                    return Err(StreamError::Closed);
                }
                if let Some(head) = Head::parse(&buffer)? {
                    buffer.advance(head.bytes);
                    return Ok((stream, buffer, head));
                }
                if buffer.len() >= HEAD_MAX {
                    return Err(StreamError::NotStream("its head is too long"));
                }
            }
        };
        let within = self.net.dialer.timeout + self.net.options.read_timeout;
        let (mut stream, mut buffer, head) = tokio::time::timeout(within, dialling)
            .await
            .unwrap_or(Err(StreamError::Silent(within)))?;
        match head.status {
            200 => {
                let version = head.version.as_deref().unwrap_or("2.0.0");
                if !raft_routes::parse_version(version).is_some_and(raft_routes::is_compatible) {
                    return Err(StreamError::Version(version.to_string()));
                }
                if !head.chunked {
                    return Err(StreamError::NotStream("it is not chunked"));
                }
                self.net.check_sender(self.remote, head.claim, head.report)?;
                self.net.raft.link.do_send(Link::Up(self.remote, head.announced));
                Ok(OpenStream { stream, buffer, process: head.process })
            }
            410 => Err(StreamError::Removed { url: url.to_string() }),
            status => {
                let wanted = head.length.min(REFUSAL_MAX);
                let reading = async {
                    while buffer.len() < wanted {
                        match stream.read_buf(&mut buffer).await {
                            Ok(0) | Err(_) => break,
                            Ok(_) => {}
                        }
                    }
                };
                // On a timeout, the part of the error text received so far is used.
                tokio::time::timeout(self.net.options.read_timeout, reading).await.ok();
                buffer.truncate(wanted);
                let text = String::from_utf8_lossy(&buffer).trim().to_string();
                Err(match (status, &*text) {
                    (412, CLUSTER_MISMATCH) => StreamError::OtherCluster,
                    _ => StreamError::Refused { status, text },
                })
            }
        }
    }

    /// Reads until the stream ends; returns the reason.
    async fn read(&self, open: OpenStream) -> StreamError {
        let OpenStream { mut stream, mut buffer, .. } = open;
        let mut decoder = Decoder::new(self.kind, self.net.local, self.remote);
        let (mut chunked, mut messages) = (ChunkedDecoder::default(), Vec::new());
        let patience = self.net.options.read_timeout;
        let silence = tokio::time::sleep(patience);
        let mut silence = std::pin::pin!(silence);
        loop {
            let decoded = self.decode(&mut chunked, &mut decoder, &mut buffer, &mut messages).await;
            self.hand_over(&mut messages).await;
            if let Err(error) = decoded {
                return error;
            }
            // The decoder keeps no slice of the buffer, so this reuses the same allocation.
            buffer.reserve(READ_BYTES);
            // The timer is reset only occasionally, because a reset costs more than a read.
            let now = Instant::now();
            if silence.deadline() < now + patience * 9 / 10 {
                silence.as_mut().reset(now + patience);
            }
            tokio::select! {
                biased;
                read = stream.read_buf(&mut buffer) => match read {
                    Ok(0) => return StreamError::Closed,
                    Ok(_) => {}
                    Err(error) => return error.into(),
                },
                () = silence.as_mut() => return StreamError::Silent(patience),
            }
        }
    }

    async fn decode(
        &self,
        chunked: &mut ChunkedDecoder,
        decoder: &mut Decoder,
        buffer: &mut BytesMut,
        messages: &mut Vec<Message>,
    ) -> Result<(), StreamError> {
        while let Some(data) = chunked.next(buffer)? {
            self.metrics.received_bytes.increment(data.len() as u64);
            decoder.feed(data, messages)?;
            if messages.len() >= STEP_MESSAGES {
                self.hand_over(messages).await;
            }
        }
        Ok(())
    }

    async fn hand_over(&self, messages: &mut Vec<Message>) {
        // A snapshot without its database must not reach raft.
        messages.retain(|message| message.r#type != MSG_SNAP);
        failpoint!("raftDropHeartbeat", |_dropped| {
            messages.retain(|message| message.r#type != quorate_core::raft::MSG_HEARTBEAT);
        });
        if !messages.is_empty() {
            self.net.raft.step_from_stream(std::mem::take(messages), &self.proposals).await;
        }
    }
}

/// The relevant parts of a response's status line and headers.
#[derive(Debug)]
pub struct Head {
    /// The length of the head itself.
    pub bytes: usize,
    pub status: u16,
    /// Whether the body is chunked.
    pub chunked: bool,
    /// The Content-Length; 0 if it is missing.
    pub length: usize,
    /// The server version that the other side reports.
    pub version: Option<String>,
    /// This member's last progress report, as recorded by the other side.
    pub report: Option<Report>,
    pub claim: Claim,
    pub announced: Announcement,
    pub process: ProcessId,
}

impl Head {
    /// Parses a response head. Returns `None` if it is still incomplete.
    pub fn parse(bytes: &[u8]) -> Result<Option<Head>, StreamError> {
        let mut headers = [httparse::EMPTY_HEADER; 64];
        let mut response = httparse::Response::new(&mut headers);
        let httparse::Status::Complete(bytes) = response.parse(bytes)? else { return Ok(None) };
        let mut head = Head {
            bytes,
            status: response.code.unwrap_or_default(),
            chunked: false,
            length: 0,
            version: None,
            report: None,
            claim: Claim::default(),
            announced: Announcement::default(),
            process: ProcessId::default(),
        };
        for header in response.headers.iter() {
            let value = String::from_utf8_lossy(header.value);
            if header.name.eq_ignore_ascii_case("transfer-encoding") {
                head.chunked = value.trim().eq_ignore_ascii_case("chunked");
            } else if header.name.eq_ignore_ascii_case("content-length") {
                head.length = value.trim().parse().unwrap_or(0);
            } else if header.name.eq_ignore_ascii_case("x-server-version") {
                head.version = Some(value.into_owned());
            } else if header.name.eq_ignore_ascii_case(ledger::HEADER) {
                head.report = value.parse().ok();
            } else if header.name.eq_ignore_ascii_case(headers::LINEAGE) {
                head.claim = serde_json::from_str(&value).unwrap_or_default();
            } else if header.name.eq_ignore_ascii_case(announcement::HEADER) {
                head.announced = serde_json::from_str(&value).unwrap_or_default();
            } else if header.name.eq_ignore_ascii_case(processes::HEADER) {
                head.process = ProcessId::parse(&value);
            }
        }
        Ok(Some(head))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn take_apart(body: &[u8], step: usize) -> Result<(Vec<u8>, ChunkedDecoder), StreamError> {
        let (mut chunked, mut input, mut data) =
            (ChunkedDecoder::default(), BytesMut::new(), Vec::new());
        for part in body.chunks(step) {
            input.extend_from_slice(part);
            while let Some(part) = chunked.next(&mut input)? {
                data.extend_from_slice(&part);
            }
        }
        Ok((data, chunked))
    }

    #[test]
    fn a_chunked_body_is_put_together() {
        let body = b"3\r\nabc\r\n0a;x=y\r\n0123456789\r\n";
        for step in 1..=body.len() {
            let (data, state) = take_apart(body, step).unwrap();
            assert_eq!(data, b"abc0123456789", "by {step}");
            assert!(matches!(state, ChunkedDecoder::Size));
        }
        let end = take_apart(b"1\r\na\r\n0\r\n\r\n", 100).unwrap_err();
        assert!(matches!(end, StreamError::Closed));
        for bad in [&b"x\r\n"[..], b"-1\r\n", b"1\r\nabc\r\n", &[b'1'; 300], b"\r\n"] {
            let error = take_apart(bad, 1000);
            assert!(matches!(error, Err(StreamError::NotStream(_))), "{bad:?}: {error:?}");
        }
    }

    #[test]
    fn a_full_queue_takes_no_more_until_it_is_read() {
        let (mut stream_writer, mut stream_body) = stream_writer(StreamKind::Message);
        let message = Message { r#type: 8, to: 1, from: 2, ..Message::default() };
        let many = || std::iter::repeat(&message);
        assert_eq!(stream_writer.send(many().take(4000)).0, 4000);
        assert_eq!(stream_writer.send(many().take(100)).0, 96);
        assert_eq!(stream_writer.send(many().take(100)), (0, 0));
        // A link heartbeat is queued even if the queue is full, because it shows that the stream is
        // alive.
        assert!(stream_writer.heartbeat() > 0);
        let mut cx = Context::from_waker(std::task::Waker::noop());
        let polled = hyper::body::Body::poll_frame(Pin::new(&mut stream_body), &mut cx);
        assert!(matches!(polled, Poll::Ready(Some(Ok(_)))));
        assert_eq!(stream_writer.queued(), 96);
        assert_eq!(stream_writer.send(many().take(100)).0, 100);
        assert!(!stream_writer.is_closed());
        drop(stream_body);
        assert!(stream_writer.is_closed());
    }
}
