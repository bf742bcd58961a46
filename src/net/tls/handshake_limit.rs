//! Limits the handshakes that a listener has under way.
//!
//! A handshake costs memory and CPU time before the listener knows who connects. Each handshake has
//! [`HANDSHAKE_TIMEOUT`]. If there are more than [`HANDSHAKES_MAX`] at once, the oldest gives way to the newest. A
//! client that holds a connection open and sends nothing is always among the oldest. An honest client is done in a few
//! round trips.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::oneshot;

/// Time for a whole handshake.
pub const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// Handshakes under way on one listener.
pub const HANDSHAKES_MAX: usize = 256;

/// The handshakes of one listener.
#[derive(Clone)]
pub struct Handshakes(Arc<Mutex<Queue>>);

struct Queue {
    max: usize,
    time: Duration,
    next: u64,
    /// The handshakes under way, oldest first.
    waiting: VecDeque<(u64, oneshot::Sender<()>)>,
}

impl Default for Handshakes {
    fn default() -> Self {
        Handshakes::new(HANDSHAKES_MAX, HANDSHAKE_TIMEOUT)
    }
}

impl Handshakes {
    /// Lets `max`, at least 1, go on at once, each for `time`.
    pub fn new(max: usize, time: Duration) -> Self {
        let queue = Queue { max: max.max(1), time, next: 0, waiting: VecDeque::new() };
        Handshakes(Arc::new(Mutex::new(queue)))
    }

    /// Begins a handshake. If there are too many, the oldest handshake ends.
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

    /// Handshakes under way.
    pub fn under_way(&self) -> usize {
        self.0.lock().waiting.len()
    }
}

/// A handshake's place, until it is dropped.
pub struct HandshakePermit {
    handshakes: Handshakes,
    id: u64,
    time: Duration,
    over: oneshot::Receiver<()>,
}

/// Why a handshake was not let finish.
#[derive(thiserror::Error, Clone, Copy, PartialEq, Eq, Debug)]
pub enum AbortReason {
    #[error("TLS handshake takes longer than {0:?}")]
    TooLong(Duration),
    #[error("too many TLS handshakes: the oldest gives way")]
    Evicted,
}

impl HandshakePermit {
    /// Runs `handshake` within its time and place.
    ///
    /// # Errors
    /// If it was not let finish.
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
        // The handshakes are in order of their numbers.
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
