//! Widens the HTTP/2 stream windows of a connection while it carries large requests and memory is
//! available.
//!
//! A narrow window applies backpressure to a request that waits for memory, but costs a round trip
//! per window. hyper cannot change the window of an open connection, except by its own estimate,
//! which never shrinks. So h2 keeps its narrow window, and this layer below h2 announces a wide one
//! in a SETTINGS frame of its own. The layer defers DATA frames that exceed h2's window until h2
//! has capacity. Another SETTINGS frame narrows the window again (RFC 9113, 6.9.2).
//!
//! A wide window applies to any number of streams, and stays in force until the client has read the
//! frame that narrows it. So only the connection window can bound the deferred data: see
//! `credit.rs`. The client gets no connection window updates while too much is deferred, or until
//! it has acknowledged the narrow window. The layer never grants more than it is prepared to
//! buffer.
//!
//! While the windows are narrow and nothing is deferred, no byte is copied.

mod credit;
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

pub use self::credit::CREDIT_MAX;
use self::credit::Credit;
use self::streams::Streams;
use crate::http2_frames::{
    ACK, DATA, Frame, Frames, HEADER_BYTES, HEADERS, Increment, PAYLOAD_MAX, Protocol, RST_STREAM,
    SETTINGS, WINDOW_UPDATE, frame,
};

/// The wide window. A request of etcd's default size limit fits.
pub const WIDE_WINDOW: usize = 2 << 20;
/// How long a connection keeps its permit for wide windows without a large request.
const IDLE: Duration = Duration::from_secs(10);
/// The minimum time from narrowing to widening again, because a client has to update all its
/// streams on each change.
const NARROW_MIN: Duration = Duration::from_secs(1);
/// Above this many deferred bytes the services are not keeping up, so the windows narrow even if
/// memory is available.
const DEFERRED_HIGH: usize = 4 * WIDE_WINDOW;
/// Above this many deferred bytes the connection is closed. A client that respects its windows
/// stays within `DEFERRED_HIGH` plus its credit. The remainder allows for per-frame overhead.
const DEFERRED_MAX: usize = 2 * (DEFERRED_HIGH + CREDIT_MAX);
const WINDOW_UPDATE_BYTES: usize = HEADER_BYTES + 4;
/// Bytes that are read from the socket at once.
const READ_BYTES: usize = 32 << 10;
const SETTINGS_INITIAL_WINDOW_SIZE: [u8; 2] = [0, 4];

/// The memory budget that backs a connection's wide windows.
pub trait Memory: Unpin {
    /// Held for as long as the client may use wide windows.
    type Permit: Unpin;

    /// Returns whether a message larger than the narrow window has started since the last call.
    /// Streams of short messages do not count, because their services read ahead.
    fn take_long_request(&self) -> bool;

    /// Returns whether there is memory to buffer requests before their services read them.
    fn is_free(&self) -> bool;

    fn try_permit(&self) -> Option<Self::Permit>;

    /// Sets the memory that deferred frames use. Once `is_free` returns false, it grows by at most
    /// [`CREDIT_MAX`].
    fn charge(&mut self, bytes: usize);
}

enum Width<P> {
    /// The client has not acknowledged h2's only SETTINGS frame. All later acknowledgements are for
    /// this layer.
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

/// The frame position in one direction, as h2 sees it.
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

/// How the next frame of the input was handled.
enum Routed {
    /// This many bytes go to h2.
    Pass(usize),
    /// The frame was deferred, or was addressed to this layer.
    Taken,
    Incomplete,
    /// The frame is trailers, which must not overtake their stream's deferred DATA. Later frames
    /// wait too, because HPACK requires header blocks to stay in order.
    Blocked,
}

/// Wraps a server's connection. The same task has to do both its reads and its writes.
pub struct ReceiveWindow<IO, M: Memory> {
    io: IO,
    memory: M,
    protocol: Protocol,
    width: Width<M::Permit>,
    streams: Streams,
    credit: Credit,
    /// This layer's SETTINGS frames that the client has not acknowledged.
    unacknowledged: u8,
    read: Position,
    /// Bytes from the socket that are not routed yet.
    input: BytesMut,
    /// The rest of a deferred frame that h2 is reading.
    released: Bytes,
    written: Position,
    /// The stream of h2's last WINDOW_UPDATE.
    updated_stream: u32,
    increment: Increment,
    /// This layer's frames that are not written yet.
    output: Vec<u8>,
}

impl<IO: AsyncRead + AsyncWrite + Unpin, M: Memory> ReceiveWindow<IO, M> {
    /// Wraps `io`. `narrow` is h2's initial stream window, which has to hold two frames of the
    /// maximum size.
    pub fn new(io: IO, narrow: usize, memory: M) -> Self {
        ReceiveWindow {
            io,
            memory,
            protocol: Protocol::Unknown(0),
            width: Width::Starting,
            streams: Streams::new(narrow),
            credit: Credit::new(),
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
        if idle.as_mut().poll(cx).is_ready() {
            self.narrow();
        }
        self.narrow_if_short();
    }

    fn narrow_if_short(&mut self) {
        if matches!(self.width, Width::Wide { .. })
            && (self.streams.deferred_bytes > DEFERRED_HIGH || !self.memory.is_free())
        {
            self.narrow();
        }
    }

    /// Narrows the windows, which must be wide.
    fn narrow(&mut self) {
        let Width::Wide { permit, .. } = std::mem::replace(&mut self.width, Width::Starting) else {
            unreachable!("only wide windows narrow")
        };
        self.width = Width::Narrowing { _permit: permit };
        self.announce(self.streams.initial_window);
    }

    fn announce(&mut self, window: usize) {
        let setting = [&SETTINGS_INITIAL_WINDOW_SIZE[..], &(window as u32).to_be_bytes()].concat();
        self.output.extend(frame(SETTINGS, 0, 0, &setting));
        self.unacknowledged += 1;
    }

    /// Tracks the bytes that h2 reads. A frame that `was_deferred` has already spent its credit.
    fn note_read(&mut self, bytes: &[u8], was_deferred: bool) {
        let mut bytes = &bytes[self.protocol.detect(bytes)..];
        while self.protocol == Protocol::Http2
            && let (taken, Some(frame)) = self.read.frames.next(bytes)
        {
            bytes = &bytes[taken..];
            self.read.in_block = frame.leaves_block_open();
            if frame.kind == DATA && !was_deferred {
                self.credit.spend(self.read.frames.payload as usize);
            }
            self.streams.delivered(frame, self.read.frames.payload as usize);
            if frame.kind == SETTINGS
                && frame.flags & ACK != 0
                && matches!(self.width, Width::Starting)
            {
                self.width = Width::Narrow { until: Instant::now() };
            }
        }
    }

    /// Tracks the bytes that h2 writes.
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

    /// Decides what to do with the next frame of the input. Invalid frames are passed on for h2 to
    /// reject.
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
                self.credit.spend(length);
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
            let was_deferred = !self.released.is_empty();
            if !was_deferred {
                match self.route() {
                    Routed::Pass(bytes) => transfer(&mut self.input, bytes, buf),
                    Routed::Taken => {}
                    _ if start > before => break,
                    // The next write wakes this task.
                    Routed::Blocked => return Poll::Pending,
                    Routed::Incomplete if has_read => {
                        // Yield, so that the services can read before more frames are deferred.
                        cx.waker().wake_by_ref();
                        return Poll::Pending;
                    }
                    Routed::Incomplete if ready!(self.poll_input(cx))? == 0 => break,
                    Routed::Incomplete => has_read = true,
                }
            } else {
                transfer(&mut self.released, usize::MAX, buf);
            }
            self.note_read(&buf.filled()[start..], was_deferred);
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

    /// Returns the offset and increment of the first connection-level WINDOW_UPDATE in `bytes`,
    /// which h2 is about to write. h2 always passes a control frame in one piece.
    fn find_grant(&self, bytes: &[u8]) -> Option<(usize, u32)> {
        let mut frames = self.written.frames.clone();
        let mut at = 0;
        while let (taken, Some(frame)) = frames.next(&bytes[at..]) {
            at += taken;
            if (frame.kind, frame.stream) == (WINDOW_UPDATE, 0) {
                let increment = Increment::default().begin(&bytes[at..])?;
                return Some((at.checked_sub(HEADER_BYTES)?, increment));
            }
        }
        None
    }

    /// Writes this layer's frames, unless h2 is in the middle of a frame or header block.
    fn poll_output(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.credit.withhold(std::mem::take(&mut self.streams.discarded));
        self.narrow_if_short();
        if !matches!(self.width, Width::Narrowing { .. })
            && let Some(increment) = self.credit.grant()
        {
            self.output.extend(frame(WINDOW_UPDATE, 0, 0, &increment.to_be_bytes()));
        }
        while self.written.is_between_frames() && !self.output.is_empty() {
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
        // h2 reads until it would block and then flushes, so a change is announced within the same
        // poll.
        this.adjust(cx);
        if this.is_transparent() {
            let before = buf.filled().len();
            ready!(Pin::new(&mut this.io).poll_read(cx, buf))?;
            this.note_read(&buf.filled()[before..], false);
            return Poll::Ready(Ok(()));
        }
        let polled = this.poll_routed(cx, buf);
        this.memory.charge(this.streams.deferred_bytes);
        if this.streams.deferred_bytes > DEFERRED_MAX {
            let text = "the client has sent more than its HTTP/2 windows allow";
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
        let grant = (this.protocol == Protocol::Http2).then(|| this.find_grant(bytes)).flatten();
        let bytes = match grant {
            Some((0, increment)) => {
                this.credit.withhold(increment as usize);
                return Poll::Ready(Ok(WINDOW_UPDATE_BYTES));
            }
            Some((at, _)) => &bytes[..at],
            None => bytes,
        };
        let written = ready!(Pin::new(&mut this.io).poll_write(cx, bytes))?;
        if this.protocol == Protocol::Http2 {
            let had_deferred = this.streams.deferred_bytes > 0;
            this.note_written(&bytes[..written]);
            if had_deferred {
                // The write may have granted a stream capacity, or reset it.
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
