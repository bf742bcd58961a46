//! Watchers that know which events to expect, and detect lost, duplicated and reordered events.

use std::cell::RefCell;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use bytes::Bytes;
use hdrhistogram::Histogram;
use quorate_client::frame::decoded;
use quorate_client::{CallError, Channel, Malformed, Stream, methods};
use quorate_proto::etcdserverpb as pb;
use rustc_hash::FxHashMap;

use super::slim;
use super::tally::Tally;
use super::workload::Load;

/// The index in [`super::workload::Work::kinds`] under which events are recorded.
const EVENT: usize = 1;

/// The number of events that all watchers of a server have received, and the number that the
/// session waits for.
#[derive(Debug)]
pub struct Delivery {
    received: AtomicU64,
    /// `u64::MAX` while the session does not wait.
    target: AtomicU64,
}

impl Delivery {
    pub fn new() -> Self {
        Delivery { received: AtomicU64::new(0), target: AtomicU64::new(u64::MAX) }
    }

    pub fn received(&self) -> u64 {
        self.received.load(Ordering::SeqCst)
    }

    /// Sets the number of events to wait for, and returns true if it has already been reached.
    /// Otherwise [`Delivery::add`] returns true to the watcher that reaches it. At least one of the
    /// two calls sees the other's write, so the target is never missed.
    pub fn reached(&self, target: u64) -> bool {
        self.target.store(target, Ordering::SeqCst);
        self.received() >= target
    }

    /// Clears the target, so that watchers stop reporting it.
    pub fn forget(&self) {
        self.target.store(u64::MAX, Ordering::SeqCst);
    }

    /// Counts received events. Returns true if the target has been reached, now or earlier.
    fn add(&self, events: u64) -> bool {
        let received = self.received.fetch_add(events, Ordering::SeqCst) + events;
        received >= self.target.load(Ordering::SeqCst)
    }
}

/// A watcher of a stream.
struct Watcher {
    key: Vec<u8>,
    /// `mod_revision` of its last event; a key is written at most once in a revision.
    last_revision: i64,
}

/// The watchers of a stream.
pub struct WatchStream {
    stream: Stream<pb::WatchRequest, pb::WatchResponse>,
    watchers: FxHashMap<i64, Watcher>,
    prev_kv: bool,
}

impl WatchStream {
    /// Opens a stream without watchers.
    ///
    /// # Errors
    /// If the connection is lost.
    pub async fn open(channel: &mut Channel, prev_kv: bool) -> Result<Self, CallError> {
        let stream = channel.stream(methods::WATCH).await?;
        Ok(WatchStream { stream, watchers: FxHashMap::default(), prev_kv })
    }

    /// Creates a watcher of `key` and waits for the server's confirmation. Records the time that
    /// this took, in nanoseconds.
    ///
    /// # Errors
    /// If the server refuses, or the stream breaks.
    pub async fn watch(
        &mut self,
        key: Vec<u8>,
        created: &mut Histogram<u64>,
    ) -> Result<(), CallError> {
        let request = pb::WatchCreateRequest {
            key: Bytes::copy_from_slice(&key),
            prev_kv: self.prev_kv,
            ..Default::default()
        };
        let request = pb::WatchRequest {
            request_union: Some(pb::watch_request::RequestUnion::CreateRequest(request)),
        };
        let start = Instant::now();
        self.stream.send_message(&request)?;
        loop {
            let message = self.stream.next().await?;
            let reply: slim::WatchResponse = decoded(message)?;
            if reply.canceled {
                return Err(Malformed("a watcher was refused or canceled").into());
            }
            // Events that arrive before the confirmation come from other clients' writes to already
            // watched keys, and are ignored.
            if reply.created {
                created.saturating_record(start.elapsed().as_nanos() as u64);
                self.watchers.insert(reply.watch_id, Watcher { key, last_revision: 0 });
                return Ok(());
            }
        }
    }

    /// Receives events until the stream breaks, and returns the error. Calls `reached` when the
    /// expected number of events has arrived.
    pub async fn follow(
        mut self,
        load: Arc<Load>,
        tally: &RefCell<Tally>,
        delivery: &Delivery,
        reached: impl Fn(),
    ) -> CallError {
        loop {
            let message = match self.stream.next().await {
                Ok(message) => message,
                Err(error) => return error,
            };
            match self.receive(message, &load, &mut tally.borrow_mut()) {
                Ok(0) => {}
                Ok(events) if delivery.add(events) => reached(),
                Ok(_) => {}
                Err(error) => return error.into(),
            }
        }
    }

    /// Checks and counts the events of a watch response, skipping events that this run's writes did
    /// not cause.
    fn receive(
        &mut self,
        message: Bytes,
        load: &Load,
        tally: &mut Tally,
    ) -> Result<u64, Malformed> {
        let now = Instant::now();
        let reply: slim::WatchResponse = decoded(message)?;
        if reply.canceled {
            let reason = reply.cancel_reason;
            let text = match reply.compact_revision {
                0 => format!("watcher canceled: {reason}"),
                revision => format!("watcher canceled: compacted at revision {revision} {reason}"),
            };
            tally.error(text.trim_end().to_owned(), now);
            self.watchers.remove(&reply.watch_id);
            return Ok(0);
        }
        let mut watcher = self.watchers.get_mut(&reply.watch_id);
        let mut own = 0;
        for slim::Event { deleted, kv } in reply.events {
            let Some(start) = load.stamp(&kv.value).filter(|_| !deleted) else {
                continue; // Another client wrote this value.
            };
            let Some(watcher) = &mut watcher else {
                tally.error("event for no watcher".into(), now);
                continue;
            };
            if kv.key != watcher.key {
                tally.error("event of a key that its watcher does not watch".into(), now);
            } else if kv.mod_revision <= watcher.last_revision {
                tally.error("event repeated or out of order".into(), now);
            } else {
                watcher.last_revision = kv.mod_revision;
                tally.record(EVENT, start, now);
                own += 1;
            }
        }
        Ok(own)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn either_the_waiting_side_or_the_last_watcher_sees_the_target() {
        let delivery = Delivery::new();
        assert!(!delivery.add(3));
        assert!(delivery.reached(3));
        assert!(!delivery.reached(5));
        assert!(!delivery.add(1));
        assert!(delivery.add(1));
        delivery.forget();
        assert!(!delivery.add(1));
        assert_eq!(delivery.received(), 6);
    }
}
