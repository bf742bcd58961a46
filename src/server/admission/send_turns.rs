//! Keeps large responses out of h2's queue, so that small ones go first.
//!
//! h2 sends frames round-robin across streams, and assigns the connection window first come, first
//! served. With 50 large list responses in flight, the three frames of a small reply would wait
//! behind megabytes. So a large response passes only one slice to h2 per turn, and the next turn
//! begins once h2 has written all it can. A stream whose own window is exhausted therefore delays
//! no other stream.

use std::sync::OnceLock;
use std::task::Waker;

use tokio::sync::Semaphore;

/// The queue of a connection's large responses.
pub struct SendTurns {
    /// Has at most one permit.
    next: Semaphore,
    connection: OnceLock<Waker>,
}

impl Default for SendTurns {
    fn default() -> Self {
        SendTurns { next: Semaphore::new(0), connection: OnceLock::new() }
    }
}

impl SendTurns {
    /// Begins the next turn. The task of the connection is woken when the turn is taken.
    pub fn offer(&self, connection: &Waker) {
        if self.next.available_permits() == 0 {
            self.connection.get_or_init(|| connection.clone());
            self.next.add_permits(1);
        }
    }

    /// Waits for a turn, in FIFO order.
    pub async fn take(&self) {
        self.next.acquire().await.expect("the semaphore is never closed").forget();
        if let Some(connection) = self.connection.get() {
            connection.wake_by_ref();
        }
    }
}
