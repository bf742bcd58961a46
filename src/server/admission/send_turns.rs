//! Keeps large responses out of h2's queue, so that small ones go first.
//!
//! h2 sends a frame of each stream in turn, and gives the connection window to whoever asked first.
//! Beside 50 lists, the three frames of a small reply would wait for megabytes. So a large response
//! hands over one slice in a turn, and the next turn begins when h2 has written all that it may. A
//! stream whose own window is full therefore delays no other.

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

    /// Waits in order for a turn.
    pub async fn take(&self) {
        self.next.acquire().await.expect("the semaphore is never closed").forget();
        if let Some(connection) = self.connection.get() {
            connection.wake_by_ref();
        }
    }
}
