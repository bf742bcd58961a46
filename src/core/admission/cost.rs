//! The cost of a request: keys visited, and bytes read or written.

use std::ops::AddAssign;

/// The work that a request has done, or may do.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct Cost {
    pub keys: u64,
    pub bytes: u64,
}

/// The scheduling class of a request. Each lane has its own queues, so small requests never wait
/// behind bulk work, and cannot starve it either.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Lane {
    Small,
    Bulk,
}

impl Cost {
    /// The most work that a request may do on a transport thread.
    pub const SMALL: Cost = Cost { keys: 1000, bytes: 64 << 10 };
    /// One scheduling slice of bulk work: under a millisecond of CPU, but far more than the cost of
    /// the context switches around it.
    pub const SLICE: Cost = Cost { keys: 20_000, bytes: 256 << 10 };

    /// Visiting a key takes about as long as reading and sending this many bytes.
    const KEY_WEIGHT: u64 = 16;
    /// The memory that a proposal needs besides its entry: the call, the decoded request and the
    /// reply.
    const PROPOSAL_OVERHEAD: u64 = 2 << 10;
    /// The memory of a deleted key: its tombstone and its event.
    const CHANGE_OVERHEAD: u64 = 128;

    /// Whether either the keys or the bytes exceed `limit`.
    pub fn exceeds(self, limit: Cost) -> bool {
        self.keys > limit.keys || self.bytes > limit.bytes
    }

    pub fn lane(self) -> Lane {
        if self.exceeds(Cost::SMALL) { Lane::Bulk } else { Lane::Small }
    }

    /// Keys and bytes as a single number, in bytes.
    pub fn weight(self) -> u64 {
        self.keys.saturating_mul(Self::KEY_WEIGHT).saturating_add(self.bytes)
    }

    /// The memory that a write of this cost takes until it is applied.
    pub fn proposal_bytes(self) -> usize {
        (Self::PROPOSAL_OVERHEAD + self.keys * Self::CHANGE_OVERHEAD + self.bytes) as usize
    }
}

impl AddAssign for Cost {
    fn add_assign(&mut self, other: Cost) {
        self.keys = self.keys.saturating_add(other.keys);
        self.bytes = self.bytes.saturating_add(other.bytes);
    }
}
