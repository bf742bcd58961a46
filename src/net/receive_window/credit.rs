//! The connection-level receive window that the client sees, which is smaller than h2's.
//!
//! h2 needs a large connection window, because every stream that waits for memory occupies part of
//! the window. A client that was granted the entire window could fill it through large stream
//! windows, before learning that the stream windows have shrunk. So h2's window updates are
//! intercepted here, and passed to the client in small portions.

/// The maximum number of bytes that a client may send without a further window update.
pub const CREDIT_MAX: usize = 4 << 20;
/// The client gets a window update once it has used this many bytes.
const GRANT_MIN: usize = 1 << 20;
/// The window of a new connection (RFC 9113, 6.9.2).
const INITIAL: usize = 65_535;

pub(super) struct Credit {
    /// The bytes that the client may still send.
    left: usize,
    /// The further bytes that h2 would accept, but that the client has not been granted.
    withheld: usize,
}

impl Credit {
    pub(super) fn new() -> Self {
        Credit { left: INITIAL, withheld: 0 }
    }

    /// Accounts for a received DATA frame. A frame that exceeds the credit is left to h2's own
    /// check.
    pub(super) fn spend(&mut self, bytes: usize) {
        self.withheld = self.withheld.saturating_sub(bytes.saturating_sub(self.left));
        self.left = self.left.saturating_sub(bytes);
    }

    /// Adds `bytes` to the withheld window, because h2 has granted them, or will never receive them
    /// as their stream was reset.
    pub(super) fn withhold(&mut self, bytes: usize) {
        self.withheld += bytes;
    }

    /// Returns the increment for the client, if one is due.
    pub(super) fn grant(&mut self) -> Option<u32> {
        let room = CREDIT_MAX - self.left;
        let bytes = if room < GRANT_MIN { 0 } else { room.min(self.withheld) };
        self.left += bytes;
        self.withheld -= bytes;
        (bytes > 0).then_some(bytes as u32)
    }
}
