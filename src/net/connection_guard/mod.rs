//! Protects the client port from silent connections, unfinished header blocks, and floods of PING
//! or SETTINGS frames.
//!
//! hyper acknowledges HTTP/2 pings without counting them. A [`Guard`] sits below hyper and reads
//! the frame headers in both directions, to enforce gRPC's keepalive policy
//! (docs/internals/etcd/api.md, "Limits"). Unlike etcd, it lets an idle client ping as often as a
//! busy one. It keeps the nine-byte header of a frame and skips the payload. It recognises HTTP/1
//! connections by their first bytes and leaves them alone.
//!
//! The guard also rewrites requests that etcd serves and hyper would refuse, see `http2_authority`.
//! The rewrite happens in place. Only a header block that is split across reads is copied, and
//! buffered until it is complete.
//!
//! hyper reads all available bytes before it dispatches a request, so a client that sends and
//! resets thousands of requests at once looks like an attacker. The guard therefore pauses reading
//! after a batch of requests, until hyper has dispatched them. It also yields the thread after a
//! number of bytes in either direction.
//!
//! A client that breaks the rules gets a GOAWAY, inserted between two of hyper's frames. Then the
//! connection is closed.

mod flow;

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::Sleep;

pub use self::flow::SendState;
use self::flow::{Pause, WindowUpdates};
use crate::http2_frames::{
    ACK, CONTINUATION, DATA, END_HEADERS, END_STREAM, Frames, GOAWAY, HEADERS, PAYLOAD_MAX, PING,
    Protocol, SETTINGS, WINDOW_UPDATE, frame,
};
use crate::{http2_authority, http2_limits};

/// The limits for a client.
#[derive(Clone, Copy, Debug)]
pub struct Rules {
    /// The timeout for the first bytes, which identify the protocol.
    pub handshake: Duration,
    /// The timeout for an HTTP/2 request's headers, from their first byte to their last.
    pub headers: Duration,
    /// The minimum interval between pings, whether or not a stream is open. `None` if pings are
    /// not counted.
    pub ping_interval: Option<Duration>,
}

/// gRPC's default for the minimum interval between pings.
pub const PING_INTERVAL_DEFAULT: Duration = Duration::from_secs(300);

/// The number of early pings that are tolerated.
const STRIKES_MAX: u32 = 2;
/// The maximum burst of SETTINGS frames. gRPC libraries send a few dozen while they size their
/// windows.
const SETTINGS_BURST: u32 = 200;
/// The minimum average interval between SETTINGS frames after a burst.
const SETTINGS_INTERVAL: Duration = Duration::from_millis(20);
/// How long a client has to read the GOAWAY before the connection is closed.
const LEAVE_TIME: Duration = Duration::from_secs(1);

/// The number of requests after which reading pauses so that hyper dispatches them. Requests do not
/// count against any memory budget until they are dispatched.
const REQUESTS_AT_ONCE: u64 = 64;
/// The number of DATA frames after which reading pauses so that the services consume them, long
/// before h2's budget for short frames is spent.
const DATA_FRAMES_AT_ONCE: u32 = 256;
/// The bytes that a connection on a gRPC port may read, or write, before it yields to other
/// sockets. That takes about 0.2 ms with TLS.
const BYTES_AT_ONCE: usize = 256 << 10;

const ENHANCE_YOUR_CALM: u32 = 11;
const TOO_MANY_PINGS: &str = "too_many_pings";
const TOO_MANY_SETTINGS: &str = "too_many_settings";

/// Counts pings that come too early, as gRPC's server does.
#[derive(Default)]
struct Pings {
    last: Option<Instant>,
    strikes: u32,
    /// Whether the server has sent headers or data since the last ping, which justifies the next
    /// ping.
    answered: bool,
}

impl Pings {
    /// Counts a ping; returns whether the client has sent too many early pings.
    fn ping(&mut self, now: Instant, interval: Duration) -> bool {
        let last = self.last.replace(now);
        if std::mem::take(&mut self.answered) {
            self.strikes = 0;
        } else if last.is_some_and(|last| now.saturating_duration_since(last) < interval) {
            self.strikes += 1;
        }
        self.strikes > STRIKES_MAX
    }
}

/// A leaky bucket for SETTINGS frames, because h2 may visit every stream for each.
#[derive(Default)]
struct SettingsRate {
    empty_at: Option<Instant>,
}

impl SettingsRate {
    /// Counts a frame. Returns whether it is within the limit.
    fn admit(&mut self, now: Instant) -> bool {
        let empty_at = self.empty_at.map_or(now, |at| at.max(now)) + SETTINGS_INTERVAL;
        self.empty_at = Some(empty_at);
        empty_at <= now + SETTINGS_BURST * SETTINGS_INTERVAL
    }
}

/// The payload of a HEADERS frame that is split across reads. It is buffered until it is complete,
/// and then passed to hyper.
struct PartialHeaders {
    flags: u8,
    payload: Vec<u8>,
    /// The number of bytes received from the client.
    come: usize,
    /// The number of bytes passed to hyper.
    gone: usize,
}

/// The state of both directions of a connection.
struct ConnectionState {
    protocol: Protocol,
    /// The frames of the client.
    read: Frames,
    /// The frames of the server.
    written: Frames,
    /// Whether the server is between HEADERS and the last CONTINUATION, where no other frame is
    /// allowed.
    in_headers: bool,
    last_stream: u32,
    pings: Pings,
    settings: SettingsRate,
    /// The rule that the client has broken, as the GOAWAY's debug data.
    broken: Option<&'static str>,
    window: WindowUpdates,
    held: Option<PartialHeaders>,
    /// Whether the client is between the start of a HEADERS frame and the end of the last
    /// CONTINUATION.
    in_block: bool,
    /// Whether the current frame ends the header block.
    ends_block: bool,
    /// The number of header blocks that the client has started.
    blocks: u64,
    /// DATA frames without END_STREAM since the last pause.
    data_frames: u32,
    /// The exceeded limit that h2 reported in its GOAWAY.
    exceeded: Option<io::Error>,
}

impl ConnectionState {
    /// Inspects bytes from the client, and returns whether they break a rule. If they end in a
    /// partial HEADERS payload, that payload is copied to `held`.
    fn read(&mut self, bytes: &mut [u8], ping_interval: Option<Duration>) -> bool {
        let preface = self.protocol.detect(bytes);
        if self.protocol != Protocol::Http2 {
            return false;
        }
        let mut bytes = &mut bytes[preface..];
        self.window.resume(bytes);
        while let (taken, Some(frame)) = self.read.next(bytes) {
            bytes = &mut bytes[taken..];
            match frame.kind {
                HEADERS | CONTINUATION => {
                    self.blocks += u64::from(frame.kind == HEADERS);
                    self.in_block = true;
                    self.ends_block = frame.flags & END_HEADERS != 0;
                }
                _ => self.in_block = false,
            }
            match frame.kind {
                HEADERS => {
                    self.last_stream = self.last_stream.max(frame.stream);
                    if self.rewrite(frame.flags, bytes) {
                        break;
                    }
                }
                WINDOW_UPDATE if frame.stream == 0 => self.window.begin(bytes),
                DATA if frame.flags & END_STREAM == 0 => self.data_frames += 1,
                SETTINGS if !self.settings.admit(Instant::now()) => {
                    self.broken = Some(TOO_MANY_SETTINGS)
                }
                PING if frame.flags & ACK == 0
                    && let Some(interval) = ping_interval
                    && self.pings.ping(Instant::now(), interval) =>
                {
                    self.broken = Some(TOO_MANY_PINGS)
                }
                _ => {}
            }
        }
        self.broken.is_some()
    }

    /// Returns the sequence number of the header block that the client has started but not
    /// finished, if any.
    fn block(&self) -> Option<u64> {
        let is_whole = self.ends_block && self.held.is_none() && self.read.payload == 0;
        (self.in_block && !is_whole).then_some(self.blocks)
    }

    /// Rewrites the HEADERS payload at the start of `bytes`. If the payload extends past `bytes`,
    /// buffers it instead and returns true.
    fn rewrite(&mut self, flags: u8, bytes: &mut [u8]) -> bool {
        let length = self.read.payload as usize;
        if let Some(payload) = bytes.get_mut(..length) {
            http2_authority::rewrite(flags, payload);
            return false;
        }
        // There is no need to buffer an oversized frame, because hyper closes the connection when
        // it sees the frame's header.
        if length > PAYLOAD_MAX {
            return false;
        }
        self.read.payload = 0;
        let mut payload = bytes.to_vec();
        payload.resize(length, 0);
        self.held = Some(PartialHeaders { flags, payload, come: bytes.len(), gone: 0 });
        true
    }

    /// Inspects bytes that were written to the client.
    fn written(&mut self, bytes: &[u8]) {
        let ConnectionState { written, in_headers, pings, exceeded, .. } = self;
        written.feed(bytes, |frame, payload| match frame.kind {
            DATA | HEADERS => {
                pings.answered = true;
                if frame.kind == HEADERS {
                    *in_headers = frame.flags & END_HEADERS == 0;
                }
            }
            GOAWAY => *exceeded = http2_limits::exceeded_limit(payload),
            CONTINUATION => *in_headers = frame.flags & END_HEADERS == 0,
            _ => {}
        });
    }

    /// Whether the guard may write a frame of its own here.
    fn between_frames(&self) -> bool {
        self.written.at_boundary() && !self.in_headers
    }
}

/// The progress of closing a connection with GOAWAY.
enum GoAwayState {
    No,
    /// The GOAWAY frame is queued, and `sent` bytes of it have been written.
    Asked {
        goaway: Vec<u8>,
        sent: usize,
    },
    /// The GOAWAY frame has been written. Nothing more is written, and bytes from the client are
    /// discarded.
    Sent,
}

/// A connection that enforces [`Rules`].
pub struct Guard<IO> {
    io: IO,
    ping_interval: Option<Duration>,
    headers: Duration,
    observed: ConnectionState,
    /// The number of the last header block for which the deadline was set.
    timed: u64,
    /// The count of header blocks when reading last paused for hyper to dispatch requests.
    handed_out: u64,
    read_pause: Pause,
    write_pause: Pause,
    /// Bytes since the last pause.
    bytes_read: usize,
    bytes_written: usize,
    sending: Arc<SendState>,
    leaving: GoAwayState,
    /// When the connection times out. It is set while the protocol is unknown, while a header block
    /// is incomplete, and while the connection is closing with GOAWAY.
    deadline: Option<Pin<Box<Sleep>>>,
}

impl<IO: AsyncRead + AsyncWrite + Unpin> Guard<IO> {
    /// Guards a connection that has just been accepted.
    pub fn new(io: IO, rules: &Rules) -> Self {
        Guard {
            io,
            ping_interval: rules.ping_interval,
            observed: ConnectionState {
                protocol: Protocol::Unknown(0),
                read: Frames::default(),
                written: Frames::default(),
                in_headers: false,
                last_stream: 0,
                pings: Pings::default(),
                settings: SettingsRate::default(),
                broken: None,
                window: WindowUpdates::default(),
                held: None,
                in_block: false,
                ends_block: false,
                blocks: 0,
                data_frames: 0,
                exceeded: None,
            },
            headers: rules.headers,
            timed: 0,
            handed_out: 0,
            read_pause: Pause::default(),
            write_pause: Pause::default(),
            bytes_read: 0,
            bytes_written: 0,
            sending: Arc::default(),
            leaving: GoAwayState::No,
            deadline: Some(Box::pin(tokio::time::sleep(rules.handshake))),
        }
    }

    /// Keeps `sending` up to date.
    pub fn reporting_to(self, sending: Arc<SendState>) -> Self {
        Guard { sending, ..self }
    }

    fn report_window(&self) {
        let is_full = self.observed.written.data_bytes >= self.observed.window.allowed();
        self.sending.window_is_full.store(is_full, Relaxed);
    }

    /// Returns whether the connection has to yield its thread after transferring `bytes`. Peer
    /// connections never have to.
    fn ends_turn(&self, bytes: usize) -> bool {
        bytes >= BYTES_AT_ONCE && self.ping_interval.is_some()
    }

    fn watches_frames(&self) -> bool {
        self.observed.protocol == Protocol::Http2
    }

    fn poll_deadline(&mut self, cx: &mut Context<'_>) -> Poll<io::Error> {
        match &mut self.deadline {
            Some(deadline) => deadline.as_mut().poll(cx).map(|()| {
                let text = match (&self.leaving, self.observed.protocol) {
                    (GoAwayState::No, Protocol::Unknown(_)) => "the client sent no request",
                    (GoAwayState::No, _) => "the client did not finish its headers",
                    _ => self.observed.broken.unwrap_or_default(),
                };
                io::Error::new(io::ErrorKind::TimedOut, text)
            }),
            None => Poll::Pending,
        }
    }

    /// Reads the rest of the buffered HEADERS payload, and then passes it to hyper. At EOF, an
    /// incomplete payload is passed on as it is.
    fn poll_held(&mut self, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let Some(held) = &mut self.observed.held else { return Poll::Ready(Ok(())) };
        while held.come < held.payload.len() {
            let mut rest = ReadBuf::new(&mut held.payload[held.come..]);
            let read = match Pin::new(&mut self.io).poll_read(cx, &mut rest) {
                Poll::Ready(read) => read.map(|()| rest.filled().len())?,
                Poll::Pending => return self.poll_deadline(cx).map(Err),
            };
            match read {
                0 => held.payload.truncate(held.come),
                read => {
                    held.come += read;
                    if held.come == held.payload.len() {
                        http2_authority::rewrite(held.flags, &mut held.payload);
                    }
                }
            }
        }
        let rest = &held.payload[held.gone..];
        let give = rest.len().min(buf.remaining());
        buf.put_slice(&rest[..give]);
        held.gone += give;
        if held.gone == held.payload.len() {
            self.observed.held = None;
            self.time_headers();
        }
        Poll::Ready(Ok(()))
    }

    /// Sets the deadline when the client starts a header block, and clears it when the block is
    /// complete.
    fn time_headers(&mut self) {
        match self.observed.block() {
            None => self.deadline = None,
            Some(block) if block != self.timed || self.deadline.is_none() => {
                self.timed = block;
                self.deadline = Some(Box::pin(tokio::time::sleep(self.headers)));
            }
            Some(_) => {}
        }
    }

    fn send_away(&mut self) {
        let reason = self.observed.broken.unwrap_or_default();
        let codes = [self.observed.last_stream, ENHANCE_YOUR_CALM].map(u32::to_be_bytes);
        let goaway = frame(GOAWAY, 0, 0, &[codes.as_flattened(), reason.as_bytes()].concat());
        self.leaving = GoAwayState::Asked { goaway, sent: 0 };
        self.deadline = Some(Box::pin(tokio::time::sleep(LEAVE_TIME)));
        tracing::debug!(reason, "a client sends too many control frames and is disconnected");
    }

    /// Writes the GOAWAY frame and then shuts down the write side.
    fn poll_say(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if let GoAwayState::Asked { goaway, sent } = &mut self.leaving {
            if !self.observed.between_frames() {
                // hyper writes the rest of its frame first.
                return Poll::Pending;
            }
            while *sent < goaway.len() {
                let io = Pin::new(&mut self.io);
                match std::task::ready!(io.poll_write(cx, &goaway[*sent..]))? {
                    0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                    written => *sent += written,
                }
            }
            std::task::ready!(Pin::new(&mut self.io).poll_shutdown(cx))?;
            self.leaving = GoAwayState::Sent;
        }
        Poll::Ready(Ok(()))
    }

    /// Sends GOAWAY and discards input until the client closes the connection or the deadline
    /// passes, then returns an error. Closing at once with unread input would reset the connection
    /// before the client has read the reason.
    fn poll_leave(&mut self, cx: &mut Context<'_>) -> Poll<io::Error> {
        if let Poll::Ready(error) = self.poll_deadline(cx) {
            return Poll::Ready(error);
        }
        if let Err(error) = std::task::ready!(self.poll_say(cx)) {
            return Poll::Ready(error);
        }
        let mut scratch = [0; 4096];
        loop {
            let mut unread = ReadBuf::new(&mut scratch);
            let read = std::task::ready!(Pin::new(&mut self.io).poll_read(cx, &mut unread));
            if let Err(error) = read {
                return Poll::Ready(error);
            }
            if unread.filled().is_empty() {
                return Poll::Ready(io::Error::other(self.observed.broken.unwrap_or_default()));
            }
        }
    }

    /// Handles hyper's writes while the connection is closing with GOAWAY. Finishes a partly
    /// written frame, and discards everything after it.
    fn poll_write_leaving(
        &mut self,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        if matches!(self.leaving, GoAwayState::Asked { .. }) && !self.observed.between_frames() {
            let rest = self.observed.written.rest().min(bytes.len());
            let written = std::task::ready!(Pin::new(&mut self.io).poll_write(cx, &bytes[..rest]))?;
            self.observed.written(&bytes[..written]);
            if self.observed.between_frames() {
                // Wake the read side, which sends the GOAWAY.
                cx.waker().wake_by_ref();
            }
            return Poll::Ready(Ok(written));
        }
        std::task::ready!(self.poll_say(cx))?;
        Poll::Ready(Ok(bytes.len()))
    }
}

impl<IO: AsyncRead + AsyncWrite + Unpin> AsyncRead for Guard<IO> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = &mut *self;
        if !matches!(this.leaving, GoAwayState::No) {
            return this.poll_leave(cx).map(Err);
        }
        std::task::ready!(this.read_pause.poll(cx));
        if this.observed.held.is_some() {
            return this.poll_held(cx, buf);
        }
        let before = buf.filled().len();
        match Pin::new(&mut this.io).poll_read(cx, buf) {
            Poll::Ready(Ok(())) => {}
            Poll::Pending => return this.poll_deadline(cx).map(Err),
            error => return error,
        }
        if this.observed.protocol != Protocol::Http1
            && this.observed.read(&mut buf.filled_mut()[before..], this.ping_interval)
        {
            buf.set_filled(before);
            this.send_away();
            return this.poll_leave(cx).map(Err);
        }
        if !matches!(this.observed.protocol, Protocol::Unknown(_)) {
            this.time_headers();
        }
        this.report_window();
        this.bytes_read += buf.filled().len() - before;
        if this.observed.blocks - this.handed_out >= REQUESTS_AT_ONCE
            || this.observed.data_frames >= DATA_FRAMES_AT_ONCE
            || this.ends_turn(this.bytes_read)
        {
            (this.observed.data_frames, this.bytes_read) = (0, 0);
            this.handed_out = this.observed.blocks;
            this.read_pause.begin();
        }
        if let Some(held) = &this.observed.held {
            buf.set_filled(buf.filled().len() - held.come);
            if buf.filled().len() == before {
                // Returning no bytes would signal EOF.
                return this.poll_held(cx, buf);
            }
        }
        Poll::Ready(Ok(()))
    }
}

impl<IO: AsyncRead + AsyncWrite + Unpin> AsyncWrite for Guard<IO> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let this = &mut *self;
        if !matches!(this.leaving, GoAwayState::No) {
            return this.poll_write_leaving(cx, bytes);
        }
        if this.ends_turn(this.bytes_written) {
            this.bytes_written = 0;
            this.write_pause.begin();
        }
        this.sending.write_waits.store(true, Relaxed);
        std::task::ready!(this.write_pause.poll(cx));
        let written = std::task::ready!(Pin::new(&mut this.io).poll_write(cx, bytes))?;
        this.sending.write_waits.store(false, Relaxed);
        this.sending.written.store(this.sending.written() + written as u64, Relaxed);
        this.bytes_written += written;
        if this.watches_frames() {
            this.observed.written(&bytes[..written]);
            this.report_window();
        }
        Poll::Ready(Ok(written))
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let flushed = Pin::new(&mut self.io).poll_flush(cx);
        self.sending.flush_waits.store(flushed.is_pending(), Relaxed);
        flushed
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.leaving {
            GoAwayState::Sent => Poll::Ready(Ok(())),
            _ => {
                let closed = std::task::ready!(Pin::new(&mut self.io).poll_shutdown(cx));
                Poll::Ready(self.observed.exceeded.take().map_or(closed, Err))
            }
        }
    }
}

#[cfg(test)]
mod tests;
