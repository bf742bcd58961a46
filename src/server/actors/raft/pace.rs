//! Measures how soon a majority has a leader's entries. If that is soon after the leader's own sync, and there are many
//! requests, the next requests wait for it.
//!
//! Requests that wait leave together with the news of the commit, in a single message to each follower. In a slow
//! network, a message takes longer than a sync, and requests do not wait for it.
//!
//! No timer ends the wait, and new requests of clients do not wake raft meanwhile. If the answers of the others are
//! late or lost, the wait ends with the next tick at the latest: see [`Pace::tick`].

use std::time::Duration;

use tokio::time::Instant;

use crate::core::types::Index;

/// Requests wait for entries that have been under way for less than so many times the time that the leader's own disk
/// took for them. So the wait is shorter than a sync, unless the answers are late.
const PATIENCE: u32 = 2;
/// Requests wait only for a group of at least so many. Meanwhile the disks of the others have nothing to do, so a few
/// clients would wait nearly twice as long. With many clients, processor time is scarce, and larger groups take less of
/// it.
pub(super) const CROWD: usize = 16;

/// Entries that are under way to the disks of a majority.
struct Sent {
    /// The number of their output.
    number: u64,
    last: Index,
    /// The number of entries.
    count: usize,
    at: Instant,
    /// The time that the leader's own disk took.
    written: Option<Duration>,
}

/// The pace of a leader and its followers.
#[derive(Default)]
pub(super) struct Pace {
    sent: Option<Sent>,
    /// The time until a majority had the entries that were measured last.
    took: Option<Duration>,
}

impl Pace {
    /// `count` entries up to `last` leave for all disks as output `number`. Entries that leave before a majority has
    /// them are not measured.
    pub(super) fn sent(&mut self, number: u64, last: Index, count: usize) {
        if self.sent.is_none() {
            self.sent = Some(Sent { number, last, count, at: Instant::now(), written: None });
        }
    }

    /// The leader's own disk has all outputs up to `number`.
    pub(super) fn written(&mut self, number: u64) {
        if let Some(sent) = &mut self.sent
            && sent.number <= number
            && sent.written.is_none()
        {
            sent.written = Some(sent.at.elapsed());
        }
    }

    /// A majority has all entries up to `index`.
    pub(super) fn committed(&mut self, index: Index) {
        if let Some(sent) = self.sent.take_if(|sent| sent.last <= index) {
            self.took = Some(sent.at.elapsed());
        }
    }

    /// A tick has passed. Nothing waits any longer for the entries that are under way.
    pub(super) fn tick(&mut self) {
        self.sent = None;
    }

    /// Whether a majority is about to have the entries that the leader's own disk has, and the next requests should
    /// wait for it.
    pub(super) fn is_commit_near(&self) -> bool {
        let Some(sent) = &self.sent else { return false };
        let Some(written) = sent.written else { return false };
        let patience = written * PATIENCE;
        let is_quick = self.took.is_some_and(|took| took <= patience);
        is_quick && sent.count >= CROWD && sent.at.elapsed() < patience
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn pass(ms: u64) {
        tokio::time::advance(Duration::from_millis(ms)).await;
    }

    #[tokio::test(start_paused = true)]
    async fn a_commit_is_near_if_the_others_are_about_as_quick() {
        let mut pace = Pace::default();
        // The time that the others take for each entry, and whether the leader expects the commit after its own sync of
        // 10 ms. It goes by the entry before.
        let rounds = [(15, false), (20, true), (21, true), (50, false), (5, false), (15, true)];
        for (index, (others, near)) in (1..).zip(rounds) {
            pace.sent(index, Index(index), CROWD);
            assert!(!pace.is_commit_near(), "entry {index}: its own disk writes");
            if others < 10 {
                // Two followers are a majority without the leader.
                pass(others).await;
                pace.committed(Index(index));
                assert!(!pace.is_commit_near(), "entry {index}: nothing is on its way");
                continue;
            }
            pass(10).await;
            pace.written(index);
            assert_eq!(pace.is_commit_near(), near, "entry {index}");
            pass(others - 10).await;
            assert_eq!(pace.is_commit_near(), near && others < 20, "entry {index}: late");
            pace.committed(Index(index));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn entries_behind_others_do_not_change_the_measure() {
        let mut pace = Pace::default();
        pace.sent(1, Index(3), CROWD);
        pass(10).await;
        pace.written(1);
        pace.sent(2, Index(4), CROWD);
        pass(20).await;
        pace.written(2);
        pace.committed(Index(2));
        assert!(pace.sent.is_some(), "entry 3 is on its way");
        pace.committed(Index(4));
        pace.sent(3, Index(5), CROWD);
        pass(14).await;
        pace.written(3);
        assert!(!pace.is_commit_near(), "the last took 30 ms, this one 14 ms");
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_large_group_is_waited_for_and_until_the_next_tick() {
        let mut pace = Pace::default();
        for (index, count) in (1..).zip([CROWD, CROWD - 1, CROWD]) {
            pace.sent(index, Index(index), count);
            pass(10).await;
            pace.written(index);
            assert_eq!(pace.is_commit_near(), index == 3, "entry {index}");
            if index < 3 {
                pace.committed(Index(index));
            }
        }
        pace.tick();
        assert!(!pace.is_commit_near(), "the answers may be lost");
    }
}
