//! The chunks between the thread that makes a database and the one that sends it. Each is in
//! memory, or in the temporary file.

use std::collections::VecDeque;
use std::io::{self, ErrorKind};
use std::os::unix::fs::FileExt;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use engine_shared::deferred_delete::DeferredDelete;
use parking_lot::{Condvar, Mutex};

use super::{Permit, receiver_gone};
use crate::export::verify_read_back;

/// The writer waits while this many chunks are queued, unless it writes to the temporary file.
const QUEUED_CHUNKS: usize = 8;

/// The temporary file, which is unlinked.
#[derive(Debug)]
pub(super) struct Spool {
    pub(super) file: DeferredDelete,
    pub(super) permit: Arc<dyn Permit>,
}

#[derive(Debug)]
pub(super) enum Chunk {
    Memory(Bytes),
    Spooled { spool: Arc<Spool>, at: u64, bytes: usize, crc32c: u32 },
}

#[derive(Default, Debug)]
pub(super) struct Queue {
    state: Mutex<State>,
    changed: Condvar,
}

#[derive(Default, Debug)]
struct State {
    chunks: VecDeque<Chunk>,
    /// The writer's result, once it has ended.
    end: Option<Result<(), String>>,
    is_closed: bool,
}

impl Queue {
    /// Waits up to `timeout` for room for a chunk in memory, and returns whether there is some.
    pub(super) fn has_room_within(&self, timeout: Duration) -> bool {
        let is_full = |state: &mut State| state.chunks.len() >= QUEUED_CHUNKS;
        let mut state = self.state.lock();
        self.changed.wait_while_for(&mut state, is_full, timeout);
        !is_full(&mut state)
    }

    pub(super) fn len(&self) -> usize {
        self.state.lock().chunks.len()
    }

    /// # Errors
    /// If the reader is gone.
    pub(super) fn push(&self, chunk: Chunk) -> io::Result<()> {
        let mut state = self.state.lock();
        if state.is_closed {
            return Err(receiver_gone());
        }
        state.chunks.push_back(chunk);
        self.changed.notify_all();
        Ok(())
    }

    /// Records the writer's result, unless it has one. A failure frees the temporary file at once.
    pub(super) fn end(&self, result: Result<(), String>) {
        let mut state = self.state.lock();
        if state.end.get_or_insert(result).is_err() {
            state.chunks.clear();
        }
        self.changed.notify_all();
    }

    pub(super) fn close(&self) {
        let mut state = self.state.lock();
        state.is_closed = true;
        state.chunks.clear();
        self.changed.notify_all();
    }

    pub(super) fn is_revoked(&self) -> bool {
        let state = self.state.lock();
        matches!(state.chunks.back(), Some(Chunk::Spooled { spool, .. }) if spool.permit.is_revoked())
    }

    /// Waits for the next chunk. Returns `None` after the last.
    pub(super) fn pop(&self) -> io::Result<Option<Bytes>> {
        let mut state = self.state.lock();
        self.changed.wait_while(&mut state, |state| state.chunks.is_empty() && state.end.is_none());
        let (chunk, end) = (state.chunks.pop_front(), state.end.clone());
        self.changed.notify_all();
        drop(state);
        match chunk {
            None => end.expect("it was awaited").map(|()| None).map_err(io::Error::other),
            Some(Chunk::Memory(bytes)) => Ok(Some(bytes)),
            Some(Chunk::Spooled { spool, .. }) if spool.permit.is_revoked() => Err(revoked()),
            Some(Chunk::Spooled { spool, at, bytes, crc32c }) => {
                let mut chunk = vec![0; bytes];
                spool.file.read_exact_at(&mut chunk, at)?;
                verify_read_back(crc32c, crc32c::crc32c(&chunk))?;
                Ok(Some(chunk.into()))
            }
        }
    }
}

pub(super) fn revoked() -> io::Error {
    let why = "the disk is nearly full, and writes need the space of the temporary copy";
    io::Error::new(ErrorKind::StorageFull, why)
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::AtomicBool;

    use super::*;

    #[test]
    fn a_chunk_that_changes_on_disk_is_not_returned() {
        let file = DeferredDelete::new(tempfile::tempfile().unwrap());
        file.write_all_at(b"samediff", 0).unwrap();
        let spool = Arc::new(Spool { file, permit: Arc::new(AtomicBool::new(false)) });
        let (queue, crc32c) = (Queue::default(), crc32c::crc32c(b"same"));
        for at in [0, 4] {
            queue.push(Chunk::Spooled { spool: spool.clone(), at, bytes: 4, crc32c }).unwrap();
        }
        assert_eq!(queue.pop().unwrap().unwrap(), "same");
        assert_eq!(queue.pop().unwrap_err().kind(), ErrorKind::InvalidData);
    }
}
