//! Divides the connections' share of the memory budget.
//!
//! Half is a pool for long requests, a quarter is for other requests, and a quarter for small
//! replies. A call keeps its request in memory while it waits for reply capacity, so a single
//! shared limit could deadlock.

/// A connection that holds at most this many bytes of requests, or of replies, is never throttled.
pub const HELD_LITTLE: usize = 128 << 10;

/// Buffered bytes that are not charged to any pool.
#[derive(Clone, Copy, Default, Debug)]
pub struct Held {
    pub requests: usize,
    pub replies: usize,
}

/// Limits for all connections of a port together, in bytes.
///
/// In the methods, `own` is what one connection holds, and `all` is the total for the port.
#[derive(Clone, Copy, Debug)]
pub struct ConnectionLimits {
    pub long_requests: usize,
    pub requests: usize,
    pub replies: usize,
}

impl ConnectionLimits {
    /// Hard limit on buffered request bytes. Flow control cannot withhold a stream's initial
    /// window, so only refusing requests bounds the sum of these windows.
    pub const REQUESTS_MAX: usize = 240 << 20;

    pub fn new(share: usize) -> Self {
        ConnectionLimits { long_requests: share / 2, requests: share / 4, replies: share / 4 }
    }

    /// Whether a connection may build another small reply.
    pub fn may_reply(&self, own: Held, all: Held) -> bool {
        own.replies <= HELD_LITTLE || all.replies <= self.replies
    }

    /// Whether a connection may buffer requests of a stream whose service is busy.
    pub fn may_read_ahead(&self, own: Held, all: Held) -> bool {
        own.requests <= HELD_LITTLE || all.requests <= self.requests
    }

    /// Whether a connection's next request is refused. That never happens while it holds at most
    /// `assured` bytes.
    pub fn refuses(own: Held, all: Held, assured: usize) -> bool {
        own.requests > assured && all.requests > Self::REQUESTS_MAX
    }

    /// Whether a connection holds request or reply memory while the port is over its limit for that
    /// kind.
    pub fn is_needed(&self, own: Held, all: Held) -> bool {
        (own.requests > 0 && all.requests > self.requests)
            || (own.replies > 0 && all.replies > self.replies)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_never_delay_replies() {
        let limits = ConnectionLimits::new(16 << 20);
        let flood = Held { requests: 1 << 30, replies: 1 << 20 };
        assert!(limits.may_reply(flood, flood) && !limits.may_read_ahead(flood, flood));
        assert!(limits.is_needed(flood, flood));
        assert!(!limits.is_needed(Held { requests: 0, ..flood }, flood));
    }

    #[test]
    fn a_connection_that_holds_little_always_passes() {
        let limits = ConnectionLimits::new(16 << 20);
        let all = Held { requests: 1 << 30, replies: 1 << 30 };
        for (bytes, passes) in [(HELD_LITTLE, true), (HELD_LITTLE + 1, false)] {
            let own = Held { requests: bytes, replies: bytes };
            assert_eq!(limits.may_reply(own, all), passes);
            assert_eq!(limits.may_read_ahead(own, all), passes);
            assert_eq!(ConnectionLimits::refuses(own, all, HELD_LITTLE), !passes);
        }
    }
}
