//! Leaves time between groups of requests while processors are busy.
//!
//! Each group costs every member some wake-ups, a sync and messages. If threads have to wait for a processor, these cost
//! all clients more time than a short wait for a larger group.
//!
//! A member without others needs no messages, and a wait would only let its processors rest.

use std::time::Duration;

use tokio::time::Instant;

use super::pace::CROWD;
use super::waits::Waits;

/// The time between groups.
pub(super) const SPACE: Duration = Duration::from_millis(2);
/// Processors are busy if the raft thread waits for one as long as this, on average. On an idle machine, it waits for
/// some 20 microseconds.
const BUSY: Duration = Duration::from_micros(100);

/// The time between the groups of a member.
#[derive(Default)]
pub(super) struct Spacing {
    waits: Waits,
    is_busy: bool,
    /// Whether the last group had many requests.
    is_crowd: bool,
    /// When the next group may leave, if it has to wait.
    until: Option<Instant>,
}

impl Spacing {
    /// Spacing by the waits of the raft thread.
    pub(super) fn by(waits: Waits) -> Self {
        Spacing { waits, ..Spacing::default() }
    }

    /// Looks at the processors again.
    pub(super) fn tick(&mut self) {
        self.is_busy = self.waits.look() >= BUSY;
    }

    /// A group of so many requests has left for the log.
    pub(super) fn left(&mut self, count: usize) {
        self.is_crowd = count >= CROWD;
        // After a smaller group, the end of the wait still has to wake raft for those who wait already.
        if self.is_crowd {
            self.until = None;
        }
    }

    /// Lets the next group wait if that is worth it. Then the caller has to call [`Spacing::is_over`] after [`SPACE`].
    pub(super) fn begins(&mut self) -> bool {
        let begins = self.is_busy && self.is_crowd && self.until.is_none();
        if begins {
            self.until = Some(Instant::now() + SPACE);
        }
        begins
    }

    /// Whether the next group has to wait.
    pub(super) fn is_on(&self) -> bool {
        self.until.is_some()
    }

    /// Whether the wait has ended just now. No other begins before a group has left: nothing may be left to wait for.
    pub(super) fn is_over(&mut self) -> bool {
        let is_over = self.until.take_if(|until| *until <= Instant::now()).is_some();
        self.is_crowd &= !is_over;
        is_over
    }

    /// Lets the next group leave at once.
    pub(super) fn end(&mut self) {
        self.until = None;
    }

    /// Counts the processors as busy until the next tick.
    #[cfg(test)]
    pub(super) fn be_busy(&mut self) {
        self.is_busy = true;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_large_groups_on_busy_processors_are_followed_by_a_wait() {
        let mut spacing = Spacing::default();
        spacing.left(CROWD);
        assert!(!spacing.begins(), "the processors are idle");
        spacing.be_busy();
        spacing.left(CROWD - 1);
        assert!(!spacing.begins(), "few requests");
        spacing.left(CROWD);
        assert!(spacing.begins() && spacing.is_on() && !spacing.begins());
        tokio::time::advance(SPACE / 2).await;
        assert!(!spacing.is_over() && spacing.is_on());
        tokio::time::advance(SPACE / 2).await;
        assert!(spacing.is_over() && !spacing.is_on());
        assert!(!spacing.begins(), "no group has left since then");
        spacing.left(CROWD);
        assert!(spacing.begins());
        spacing.left(CROWD);
        assert!(!spacing.is_on() && !spacing.is_over(), "a group has left early");
        assert!(spacing.begins());
        spacing.left(1);
        tokio::time::advance(SPACE).await;
        assert!(spacing.is_over(), "nobody wakes raft for those who wait");
        spacing.left(CROWD);
        spacing.tick();
        assert!(!spacing.begins(), "the processors are idle again");
    }
}
