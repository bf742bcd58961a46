//! Limits a listener's concurrent TLS handshakes.
//!
//! A handshake costs memory and CPU time before the client is authenticated. Each handshake times
//! out after [`HANDSHAKE_TIMEOUT`]. Beyond [`HANDSHAKES_MAX`] concurrent handshakes, a new one
//! evicts the oldest. A client that connects and sends nothing is always among the oldest, while an
//! honest client finishes in a few round trips.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::oneshot;

/// The timeout for a complete handshake.
pub const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// The maximum number of concurrent handshakes per listener.
pub const HANDSHAKES_MAX: usize = 256;

/// The handshakes of one listener.
#[derive(Clone)]
pub struct Handshakes(Arc<Mutex<Queue>>);

struct Queue {
    max: usize,
    time: Duration,
    next: u64,
    /// The handshakes in progress, oldest first.
    waiting: VecDeque<(u64, oneshot::Sender<()>)>,
}

impl Default for Handshakes {
    fn default() -> Self {
        Handshakes::new(HANDSHAKES_MAX, HANDSHAKE_TIMEOUT)
    }
}

impl Handshakes {
    /// Allows `max` concurrent handshakes, or at least 1, each with the timeout `time`.
    pub fn new(max: usize, time: Duration) -> Self {
        let queue = Queue { max: max.max(1), time, next: 0, waiting: VecDeque::new() };
        Handshakes(Arc::new(Mutex::new(queue)))
    }

    /// Returns a permit for a new handshake. At the limit, the oldest handshake is evicted.
    pub fn begin(&self) -> HandshakePermit {
        let (sender, over) = oneshot::channel();
        let mut queue = self.0.lock();
        if queue.waiting.len() >= queue.max {
            // Dropping the sender ends the handshake.
            queue.waiting.pop_front();
        }
        let (id, time) = (queue.next, queue.time);
        queue.next += 1;
        queue.waiting.push_back((id, sender));
        drop(queue);
        HandshakePermit { handshakes: self.clone(), id, time, over }
    }

    /// Returns the number of handshakes in progress.
    pub fn under_way(&self) -> usize {
        self.0.lock().waiting.len()
    }
}

/// A handshake's slot, which is released on drop.
pub struct HandshakePermit {
    handshakes: Handshakes,
    id: u64,
    time: Duration,
    over: oneshot::Receiver<()>,
}

/// Why a handshake was aborted.
#[derive(thiserror::Error, Clone, Copy, PartialEq, Eq, Debug)]
pub enum AbortReason {
    #[error("TLS handshake takes longer than {0:?}")]
    TooLong(Duration),
    #[error("too many TLS handshakes: the oldest gives way")]
    Evicted,
}

impl HandshakePermit {
    /// Runs `handshake` until it finishes, times out or is evicted.
    ///
    /// # Errors
    /// If the handshake was aborted.
    pub async fn run<T>(mut self, handshake: impl Future<Output = T>) -> Result<T, AbortReason> {
        tokio::select! {
            biased;
            done = handshake => Ok(done),
            _ = &mut self.over => Err(AbortReason::Evicted),
            () = tokio::time::sleep(self.time) => Err(AbortReason::TooLong(self.time)),
        }
    }
}

impl Drop for HandshakePermit {
    fn drop(&mut self) {
        let mut queue = self.handshakes.0.lock();
        // The queue is sorted by ID.
        if let Ok(at) = queue.waiting.binary_search_by_key(&self.id, |(id, _)| *id) {
            queue.waiting.remove(at);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn the_oldest_gives_way_and_none_takes_longer_than_its_time() {
        let time = Duration::from_millis(50);
        let handshakes = Handshakes::new(2, time);
        let [first, second] = [handshakes.begin(), handshakes.begin()];
        assert_eq!(second.run(std::future::ready(7)).await, Ok(7));
        assert_eq!(handshakes.under_way(), 1);
        let [second, third] = [handshakes.begin(), handshakes.begin()];
        assert_eq!(handshakes.under_way(), 2);
        let never = std::future::pending::<()>;
        assert_eq!(first.run(never()).await, Err(AbortReason::Evicted));
        assert_eq!(second.run(never()).await, Err(AbortReason::TooLong(time)));
        drop(third);
        assert_eq!(handshakes.under_way(), 0);
    }
}
