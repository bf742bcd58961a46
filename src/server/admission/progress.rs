//! Samples a connection for its [`StallDetector`]s. The timer runs only while the server waits for
//! the client.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::time::Duration;

use parking_lot::Mutex;
use quorate_core::admission::{Pace, Sample, StallDetector, Wait};
use quorate_net::connection_guard::SendState;
use tokio::sync::Notify;

const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);

/// What the server is waiting for: the client sending the rest of a request, or reading a response.
#[derive(Clone, Copy, Debug)]
pub enum Direction {
    Request,
    Response,
}

impl Direction {
    pub fn name(self) -> &'static str {
        match self {
            Direction::Request => "request",
            Direction::Response => "response",
        }
    }
}

/// Tracks how fast a client sends and receives data. Only the thread of its connection uses this.
#[derive(Default)]
pub struct Progress {
    pub sending: Arc<SendState>,
    had_room: AtomicBool,
    /// The total bytes received for incomplete requests.
    received: AtomicU64,
    /// Indexed by [`Direction`].
    detectors: Mutex<[StallDetector; 2]>,
    is_sampling: AtomicBool,
    sampling_started: Notify,
}

impl Progress {
    /// Records that the server is waiting for the client, until the returned guard is dropped.
    pub fn await_client(self: &Arc<Self>, direction: Direction) -> ClientWait {
        let wait = self.detectors.lock()[direction as usize].begin();
        self.start_sampling();
        ClientWait { progress: self.clone(), direction, wait }
    }

    /// Samples the connection for as long as it is blocked or has a [`ClientWait`].
    pub fn start_sampling(&self) {
        if !self.is_sampling.swap(true, Relaxed) {
            self.sampling_started.notify_one();
        }
    }

    /// Records that `bytes` more of an incomplete request have arrived.
    pub fn note_received(&self, bytes: usize) {
        self.received.fetch_add(bytes as u64, Relaxed);
    }

    /// Records that hyper has written all it can, and that the connection could accept more.
    pub fn note_room(&self) {
        self.had_room.store(true, Relaxed);
    }

    /// Waits until the next sample is due, and takes it. Returns the direction in which the client
    /// has stalled, if any.
    pub async fn next_sample(&self) -> Option<Direction> {
        while !self.is_sampling.load(Relaxed) {
            self.sampling_started.notified().await;
        }
        tokio::time::sleep(SAMPLE_INTERVAL).await;
        self.sample()
    }

    /// Classifies the client's transfer rate in `direction`, relative to the `held` bytes of server
    /// memory that the client ties up.
    pub fn pace(&self, direction: Direction, held: usize) -> Pace {
        self.detectors.lock()[direction as usize].pace(held)
    }

    fn sample(&self) -> Option<Direction> {
        let received = Sample { transferred: self.received.load(Relaxed), ..Sample::default() };
        let sent = Sample {
            transferred: self.sending.written(),
            is_blocked: self.sending.is_blocked(),
            had_room: self.had_room.swap(false, Relaxed),
        };
        let mut detectors = self.detectors.lock();
        let [requests, responses] = &mut *detectors;
        self.is_sampling.store(requests.sample(received) | responses.sample(sent), Relaxed);
        [Direction::Response, Direction::Request]
            .into_iter()
            .find(|direction| detectors[*direction as usize].has_stalled())
    }
}

/// See [`Progress::await_client`].
pub struct ClientWait {
    progress: Arc<Progress>,
    direction: Direction,
    wait: Wait,
}

impl Drop for ClientWait {
    fn drop(&mut self) {
        self.progress.detectors.lock()[self.direction as usize].end(self.wait);
    }
}
