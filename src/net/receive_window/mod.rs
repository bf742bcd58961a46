//! Widens the HTTP/2 stream windows of a connection while it has long requests and memory is free.
//!
//! A narrow window keeps a request that waits for memory with its client, but costs a round trip
//! for each window. hyper cannot change the window of a running connection, except by its own
//! estimate, which never shrinks. So h2 keeps its narrow window, and this layer below it announces
//! a wide one with a SETTINGS frame of its own. It defers the DATA frames that exceed h2's window
//! until h2 has capacity. Another SETTINGS frame takes the difference back (RFC 9113, 6.9.2).
//!
//! h2's WINDOW_UPDATE frames pass unchanged, so the client is never more than that difference ahead. While the windows
//! are narrow and nothing is deferred, no byte is copied.

mod streams;
#[cfg(test)]
mod tests;

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::{Buf, Bytes, BytesMut};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Instant, Sleep, sleep};

use self::streams::Streams;
use crate::http2_frames::{
    ACK, DATA, Frame, Frames, HEADER_BYTES, HEADERS, Increment, PAYLOAD_MAX, Protocol, RST_STREAM,
    SETTINGS, WINDOW_UPDATE, frame,
};

/// The wide window. A request of etcd's default size limit fits.
pub const WIDE_WINDOW: usize = 2 << 20;
/// The time without a large request after which a connection leaves its permit to others.
const IDLE: Duration = Duration::from_secs(10);
/// The least time from narrowing to widening, because a client visits all its streams for each change.
const NARROW_MIN: Duration = Duration::from_secs(1);
/// With this many deferred bytes the windows narrow even if memory is free: the services do not
/// keep up.
const DEFERRED_HIGH: usize = 4 * WIDE_WINDOW;
/// With this many the connection ends. That is far more than TCP has in flight, so the client
/// ignores the narrow window.
const DEFERRED_MAX: usize = 64 << 20;
/// Bytes that are read from the socket at once.
const READ_BYTES: usize = 32 << 10;
const SETTINGS_INITIAL_WINDOW_SIZE: [u8; 2] = [0, 4];

/// The memory behind the wide windows of a connection.
pub trait Memory: Unpin {
    /// Held for as long as the client may use wide windows.
    type Permit: Unpin;

    /// Whether a message above the narrow window has begun since the last call. Streams of short messages do not count,
    /// because their services read ahead.
    fn take_long_request(&self) -> bool;

    /// Whether requests may come before their services read them.
    fn is_free(&self) -> bool;

    fn try_permit(&self) -> Option<Self::Permit>;

    /// Sets the bytes of deferred frames. Returns whether the connection may have them.
    fn charge(&mut self, bytes: usize) -> bool;
}

enum Width<P> {
    /// The client has not acknowledged h2's only SETTINGS frame. All later acknowledgements are for this layer.
    Starting,
    Narrow {
        until: Instant,
    },
    Wide {
        permit: P,
        idle: Pin<Box<Sleep>>,
    },
    /// The client has not acknowledged the narrow window yet.
    Narrowing {
        _permit: P,
    },
}

/// One direction, as h2 sees it.
#[derive(Default)]
struct Position {
    frames: Frames,
    in_block: bool,
}

impl Position {
    /// Whether a frame may be inserted here.
    fn is_between_frames(&self) -> bool {
        self.frames.at_boundary() && !self.in_block
    }
}

/// What became of the next frame of the input.
enum Routed {
    /// This many bytes go to h2.
    Pass(usize),
    /// It was deferred, or was for this layer.
    Taken,
    Incomplete,
    /// Trailers must not overtake their DATA. And no header block may overtake them, because of HPACK.
    Blocked,
}

/// A server's connection. One task has to do both its reads and its writes.
pub struct ReceiveWindow<IO, M: Memory> {
    io: IO,
    memory: M,
    protocol: Protocol,
    width: Width<M::Permit>,
    streams: Streams,
    /// This layer's SETTINGS frames that the client has not acknowledged.
    unacknowledged: u8,
    read: Position,
    /// Bytes from the socket that are not routed yet.
    input: BytesMut,
    /// The rest of a deferred frame that h2 is reading.
    released: Bytes,
    written: Position,
    /// The last WINDOW_UPDATE of h2.
    updated_stream: u32,
    increment: Increment,
    /// This layer's frames that are not written yet.
    output: Vec<u8>,
}

impl<IO: AsyncRead + AsyncWrite + Unpin, M: Memory> ReceiveWindow<IO, M> {
    /// `narrow` is h2's initial stream window. It has to hold two frames of the greatest size.
    pub fn new(io: IO, narrow: usize, memory: M) -> Self {
        ReceiveWindow {
            io,
            memory,
            protocol: Protocol::Unknown(0),
            width: Width::Starting,
            streams: Streams::new(narrow),
            unacknowledged: 0,
            read: Position::default(),
            input: BytesMut::new(),
            released: Bytes::new(),
            written: Position::default(),
            updated_stream: 0,
            increment: Increment::default(),
            output: Vec::new(),
        }
    }

    fn may_exceed_window(&self) -> bool {
        matches!(self.width, Width::Wide { .. } | Width::Narrowing { .. })
    }

    fn is_transparent(&self) -> bool {
        !self.may_exceed_window()
            && self.streams.deferred_bytes == 0
            && self.input.is_empty()
            && self.released.is_empty()
    }

    /// Widens or narrows the windows, if that is due.
    fn adjust(&mut self, cx: &mut Context<'_>) {
        if matches!(self.width, Width::Starting) {
            return;
        }
        let has_long_request = self.memory.take_long_request();
        if has_long_request
            && matches!(self.width, Width::Narrow { until } if until <= Instant::now())
            && self.streams.deferred_bytes == 0
            && self.memory.is_free()
            && let Some(permit) = self.memory.try_permit()
        {
            self.width = Width::Wide { permit, idle: Box::pin(sleep(IDLE)) };
            self.announce(WIDE_WINDOW);
        }
        let Width::Wide { idle, .. } = &mut self.width else { return };
        if has_long_request {
            idle.as_mut().reset(Instant::now() + IDLE);
        }
        let is_due = idle.as_mut().poll(cx).is_ready()
            || self.streams.deferred_bytes > DEFERRED_HIGH
            || !self.memory.is_free();
        if is_due
            && let Width::Wide { permit, .. } = std::mem::replace(&mut self.width, Width::Starting)
        {
            self.width = Width::Narrowing { _permit: permit };
            self.announce(self.streams.initial_window);
        }
    }

    fn announce(&mut self, window: usize) {
        let setting = [&SETTINGS_INITIAL_WINDOW_SIZE[..], &(window as u32).to_be_bytes()].concat();
        self.output.extend(frame(SETTINGS, 0, 0, &setting));
        self.unacknowledged += 1;
    }

    /// Follows the bytes that h2 reads.
    fn note_read(&mut self, bytes: &[u8]) {
        let mut bytes = &bytes[self.protocol.detect(bytes)..];
        while self.protocol == Protocol::Http2
            && let (taken, Some(frame)) = self.read.frames.next(bytes)
        {
            bytes = &bytes[taken..];
            self.read.in_block = frame.leaves_block_open();

            self.streams.delivered(frame, self.read.frames.payload as usize);
            if frame.kind == SETTINGS
                && frame.flags & ACK != 0
                && matches!(self.width, Width::Starting)
            {
                self.width = Width::Narrow { until: Instant::now() };
            }
        }
    }

    /// Follows the bytes that h2 writes.
    fn note_written(&mut self, bytes: &[u8]) {
        let ReceiveWindow { written, streams, updated_stream, increment, .. } = self;
        if let Some(increment) = increment.resume(bytes) {
            streams.grow_window(*updated_stream, increment);
        }
        written.frames.feed(bytes, |frame, payload| {
            written.in_block = frame.leaves_block_open();
            if frame.kind == RST_STREAM {
                streams.close(frame.stream);
            } else if frame.kind == WINDOW_UPDATE {
                *updated_stream = frame.stream;
                if let Some(increment) = increment.begin(payload) {
                    streams.grow_window(frame.stream, increment);
                }
            }
        });
    }

    /// Faulty frames pass, so that h2 answers them.
    fn route(&mut self) -> Routed {
        if !self.read.is_between_frames() && !self.input.is_empty() {
            return Routed::Pass(self.read.frames.rest());
        }
        let Some(header) = self.input.first_chunk() else { return Routed::Incomplete };
        let (Frame { kind, flags, stream }, length) = Frame::parse(*header);
        let length = length as usize;
        let is_behind = self.streams.has_deferred(stream);
        let is_early = self.may_exceed_window() && self.streams.exceeds_window(stream, length);
        match kind {
            DATA if length <= PAYLOAD_MAX && (is_behind || is_early) => {
                let Some(frame) = self.input.get(..HEADER_BYTES + length) else {
                    return Routed::Incomplete;
                };
                self.streams.defer(stream, frame);
            }
            HEADERS if is_behind => return Routed::Blocked,
            SETTINGS
                if flags & ACK != 0 && (stream, length) == (0, 0) && self.unacknowledged > 0 =>
            {
                self.unacknowledged -= 1;
                if self.unacknowledged == 0 && matches!(self.width, Width::Narrowing { .. }) {
                    self.width = Width::Narrow { until: Instant::now() + NARROW_MIN };
                }
            }
            _ => return Routed::Pass(HEADER_BYTES + length),
        }
        self.input.advance(HEADER_BYTES + length);
        Routed::Taken
    }

    /// Fills `buf` with deferred frames that fit now, and with the input.
    fn poll_routed(&mut self, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let (before, mut has_read) = (buf.filled().len(), false);
        while buf.remaining() > 0 {
            let start = buf.filled().len();
            if self.read.is_between_frames() {
                self.released = self.streams.pop_ready().unwrap_or_default();
            }
            if self.released.is_empty() {
                match self.route() {
                    Routed::Pass(bytes) => transfer(&mut self.input, bytes, buf),
                    Routed::Taken => {}
                    _ if start > before => break,
                    // The next write wakes this task.
                    Routed::Blocked => return Poll::Pending,
                    Routed::Incomplete if has_read => {
                        // The services get to read before more is deferred.
                        cx.waker().wake_by_ref();
                        return Poll::Pending;
                    }
                    Routed::Incomplete if ready!(self.poll_input(cx))? == 0 => break,
                    Routed::Incomplete => has_read = true,
                }
            } else {
                transfer(&mut self.released, usize::MAX, buf);
            }
            self.note_read(&buf.filled()[start..]);
        }
        Poll::Ready(Ok(()))
    }

    fn poll_input(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<usize>> {
        let mut bytes = [const { std::mem::MaybeUninit::uninit() }; READ_BYTES];
        let mut read = ReadBuf::uninit(&mut bytes);
        ready!(Pin::new(&mut self.io).poll_read(cx, &mut read))?;
        self.input.extend_from_slice(read.filled());
        Poll::Ready(Ok(read.filled().len()))
    }

    /// Writes this layer's frames, unless h2 is within one of its own.
    fn poll_output(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        while self.written.is_between_frames()
            && (!self.output.is_empty() || self.streams.discarded > 0)
        {
            if self.output.is_empty() {
                let increment = self.streams.discarded.min(DEFERRED_MAX);
                self.streams.discarded -= increment;
                self.output = frame(WINDOW_UPDATE, 0, 0, &(increment as u32).to_be_bytes());
            }
            match ready!(Pin::new(&mut self.io).poll_write(cx, &self.output))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                written => drop(self.output.drain(..written)),
            }
        }
        Poll::Ready(Ok(()))
    }
}

fn transfer(from: &mut impl Buf, bytes_max: usize, to: &mut ReadBuf<'_>) {
    let bytes = from.chunk().len().min(bytes_max).min(to.remaining());
    to.put_slice(&from.chunk()[..bytes]);
    from.advance(bytes);
}

impl<IO: AsyncRead + AsyncWrite + Unpin, M: Memory> AsyncRead for ReceiveWindow<IO, M> {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        // h2 reads until nothing is left and then flushes, so a change is announced in the same turn.
        this.adjust(cx);
        if this.is_transparent() {
            let before = buf.filled().len();
            ready!(Pin::new(&mut this.io).poll_read(cx, buf))?;
            this.note_read(&buf.filled()[before..]);
            return Poll::Ready(Ok(()));
        }
        let before = this.streams.deferred_bytes;
        let polled = this.poll_routed(cx, buf);
        let deferred = this.streams.deferred_bytes;
        let is_allowed = this.memory.charge(deferred) && deferred <= DEFERRED_MAX;
        if !is_allowed && deferred > before.max(WIDE_WINDOW) {
            let text = "too many bytes of requests wait for memory; send fewer at once";
            return Poll::Ready(Err(io::Error::new(io::ErrorKind::QuotaExceeded, text)));
        }
        if this.is_transparent() {
            (this.input, this.released) = Default::default();
        }
        polled
    }
}

impl<IO: AsyncRead + AsyncWrite + Unpin, M: Memory> AsyncWrite for ReceiveWindow<IO, M> {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        ready!(this.poll_output(cx))?;
        let written = ready!(Pin::new(&mut this.io).poll_write(cx, bytes))?;
        if this.protocol == Protocol::Http2 {
            let had_deferred = this.streams.deferred_bytes > 0;
            this.note_written(&bytes[..written]);
            if had_deferred {
                // A stream may have got capacity, or have been reset.
                this.memory.charge(this.streams.deferred_bytes);
                cx.waker().wake_by_ref();
            }
        }
        Poll::Ready(Ok(written))
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_output(cx))?;
        Pin::new(&mut self.io).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_shutdown(cx)
    }
}
