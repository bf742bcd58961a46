//! Limits how often slow disks move the leadership. Equally slow disks sync out of phase, so each
//! leader in turn may seem to be the slowest.
//!
//! The limit has to hold across the cluster, so a leader passes its backoff state to its successor.
//! The state travels in the `context` of `MsgTimeoutNow`, which etcd and the raft crate ignore.

use bytes::Bytes;

/// The pause doubles with each move, from 1 to 64 minutes.
const MOVES_MAX: u8 = 7;
/// A move has helped if no other follows within this many minutes after its pause.
const HELPED_AFTER_MINUTES: u64 = 10;
const TAG: &[u8] = b"moves";

pub struct MoveBackoff {
    ticks_per_minute: u64,
    /// The number of moves since the last one that helped.
    moves: u8,
    /// The ticks since the last move.
    age: u64,
}

impl MoveBackoff {
    pub fn new(ticks_per_minute: usize) -> Self {
        MoveBackoff { ticks_per_minute: ticks_per_minute as u64, moves: 0, age: 0 }
    }

    fn pause(&self) -> u64 {
        self.moves.checked_sub(1).map_or(0, |doublings| self.ticks_per_minute << doublings)
    }

    pub fn tick(&mut self) {
        self.age = self.age.saturating_add(1);
        if self.age >= self.pause() + HELPED_AFTER_MINUTES * self.ticks_per_minute {
            self.moves = 0;
        }
    }

    pub fn is_paused(&self) -> bool {
        self.age < self.pause()
    }

    pub fn moved(&mut self) {
        (self.moves, self.age) = (MOVES_MAX.min(self.moves + 1), 0);
    }

    /// Encodes the state for a successor. The result is empty if there were no recent moves.
    pub fn encode(&self) -> Bytes {
        if self.moves == 0 {
            return Bytes::new();
        }
        [TAG, &[self.moves], &self.age.to_be_bytes()].concat().into()
    }

    /// Takes over a predecessor's state. Ignores any other `context`.
    pub fn inherit(&mut self, context: &[u8]) {
        if let Some([moves @ 1..=MOVES_MAX, age @ ..]) = context.strip_prefix(TAG)
            && let Ok(age) = age.try_into()
        {
            (self.moves, self.age) = (*moves, u64::from_be_bytes(age));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Moves to a member that has never led. Returns its pause in minutes.
    fn hand_over(backoff: &mut MoveBackoff) -> usize {
        backoff.moved();
        let context = backoff.encode();
        *backoff = MoveBackoff::new(1);
        backoff.inherit(&context);
        std::iter::from_fn(|| backoff.is_paused().then(|| backoff.tick())).count()
    }

    #[test]
    fn the_pause_grows_until_a_move_helps() {
        let backoff = &mut MoveBackoff::new(1);
        assert_eq!([(); 8].map(|()| hand_over(backoff)), [1, 2, 4, 8, 16, 32, 64, 64]);
        (0..HELPED_AFTER_MINUTES).for_each(|_| backoff.tick());
        assert!(backoff.encode().is_empty());
        assert_eq!(hand_over(backoff), 1);
    }

    #[test]
    fn a_malformed_context_is_ignored() {
        let mut backoff = MoveBackoff::new(1);
        for context in [&b""[..], b"moves", b"moves\x01\0", b"moves\xff\0\0\0\0\0\0\0\0"] {
            backoff.inherit(context);
            assert!(!backoff.is_paused());
        }
    }
}
