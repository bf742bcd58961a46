//! h2's receive window of each stream, and the DATA frames that do not fit into it yet.

use std::collections::{BTreeSet, VecDeque};

use bytes::{Bytes, BytesMut};
use rustc_hash::FxHashMap;

use crate::http2_frames::{DATA, END_STREAM, Frame, HEADER_BYTES, HEADERS, PADDED, RST_STREAM};

/// The memory that a deferred frame uses in addition to its bytes.
const FRAME_OVERHEAD: usize = 96;
/// Adjacent deferred frames are merged if neither payload is longer than this.
const JOINED_MAX: usize = 512;
/// The offset of the flags in a frame header.
const FLAGS: usize = 4;
/// Bounds the table while h2 ignores new streams, after its GOAWAY.
const STREAMS_MAX: usize = 1 << 16;

#[derive(Default)]
struct Stream {
    window: usize,
    deferred: VecDeque<BytesMut>,
}

/// The streams on which the client may still send.
#[derive(Default)]
pub(super) struct Streams {
    pub(super) initial_window: usize,
    open: FxHashMap<u32, Stream>,
    last: u32,
    /// Streams with deferred frames whose window has grown.
    ready: BTreeSet<u32>,
    /// The memory of all deferred frames.
    pub(super) deferred_bytes: usize,
    /// The payload bytes of discarded frames. h2 never received them, so it will not return them to
    /// the connection window.
    pub(super) discarded: usize,
}

impl Streams {
    pub(super) fn new(initial_window: usize) -> Self {
        Streams { initial_window, ..Streams::default() }
    }

    /// Records a frame that is passed to h2.
    pub(super) fn delivered(&mut self, frame: Frame, length: usize) {
        match frame.kind {
            HEADERS if frame.stream > self.last => {
                self.last = frame.stream;
                if frame.flags & END_STREAM == 0 && self.open.len() < STREAMS_MAX {
                    let stream = Stream { window: self.initial_window, ..Stream::default() };
                    self.open.insert(frame.stream, stream);
                }
            }
            DATA if frame.flags & END_STREAM == 0 => {
                let Some(stream) = self.open.get_mut(&frame.stream) else { return };
                stream.window = stream.window.saturating_sub(length);
            }
            DATA | HEADERS | RST_STREAM => self.close(frame.stream),
            _ => {}
        }
    }

    pub(super) fn close(&mut self, id: u32) {
        for frame in self.open.remove(&id).into_iter().flat_map(|stream| stream.deferred) {
            self.deferred_bytes -= frame.len() + FRAME_OVERHEAD;
            self.discarded += frame.len() - HEADER_BYTES;
        }
    }

    /// Records a WINDOW_UPDATE that h2 has sent.
    pub(super) fn grow_window(&mut self, id: u32, increment: u32) {
        if let Some(stream) = self.open.get_mut(&id) {
            stream.window += increment as usize;
            if !stream.deferred.is_empty() {
                self.ready.insert(id);
            }
        }
    }

    pub(super) fn has_deferred(&self, id: u32) -> bool {
        self.open.get(&id).is_some_and(|stream| !stream.deferred.is_empty())
    }

    pub(super) fn exceeds_window(&self, id: u32, length: usize) -> bool {
        self.open.get(&id).is_some_and(|stream| length > stream.window)
    }

    /// Queues a complete frame. The frame is copied, because a short frame would otherwise pin an
    /// entire read buffer. Short frames are merged, because their overhead could otherwise be many
    /// times the client's window.
    pub(super) fn defer(&mut self, id: u32, frame: &[u8]) {
        let stream = self.open.get_mut(&id).expect("only frames of open streams are deferred");
        let (header, payload) = frame.split_at(HEADER_BYTES);
        let is_short = |frame: &[u8]| frame.len() - HEADER_BYTES <= JOINED_MAX;
        match stream.deferred.back_mut() {
            Some(last)
                if last[FLAGS] == 0
                    && header[FLAGS] & PADDED == 0
                    && is_short(last)
                    && is_short(frame) =>
            {
                last.extend_from_slice(payload);
                let length = ((last.len() - HEADER_BYTES) as u32).to_be_bytes();
                last[..3].copy_from_slice(&length[1..]);
                last[FLAGS] = header[FLAGS];
                self.deferred_bytes += payload.len();
            }
            _ => {
                stream.deferred.push_back(frame.into());
                self.deferred_bytes += frame.len() + FRAME_OVERHEAD;
            }
        }
    }

    /// Returns a deferred frame that now fits its stream's window. No frame needs splitting,
    /// because h2 keeps more than half of a window open once the service has read everything.
    pub(super) fn pop_ready(&mut self) -> Option<Bytes> {
        loop {
            if let Some(Stream { window, deferred, .. }) = self.open.get_mut(self.ready.first()?)
                && let Some(frame) = deferred.pop_front_if(|it| it.len() - HEADER_BYTES <= *window)
            {
                self.deferred_bytes -= frame.len() + FRAME_OVERHEAD;
                return Some(frame.freeze());
            }
            self.ready.pop_first();
        }
    }
}
