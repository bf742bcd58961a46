//! The connection's receive window as the client sees it, which is smaller than h2's.
//!
//! h2 needs a large one, because every stream that waits for memory occupies a part of it. A client
//! that had all of it could send that much through wide stream windows, before it learns that they
//! have narrowed. So h2's grants stop here, and reach the client in small portions.

/// The most that a client may send without hearing from the server.
pub const CREDIT_MAX: usize = 4 << 20;
/// The client gets more once it has spent this much.
const GRANT_MIN: usize = 1 << 20;
/// The window of a new connection (RFC 9113, 6.9.2).
const INITIAL: usize = 65_535;

pub(super) struct Credit {
    /// What the client may still send.
    left: usize,
    /// What h2 would accept beyond that.
    withheld: usize,
}

impl Credit {
    pub(super) fn new() -> Self {
        Credit { left: INITIAL, withheld: 0 }
    }

    /// A DATA frame has arrived. One that exceeds the credit is left to h2's own check.
    pub(super) fn spend(&mut self, bytes: usize) {
        self.withheld = self.withheld.saturating_sub(bytes.saturating_sub(self.left));
        self.left = self.left.saturating_sub(bytes);
    }

    /// h2 has granted `bytes`, or will never see them because their stream was reset.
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
