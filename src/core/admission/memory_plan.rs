//! Divides the memory budget.
//!
//! The shares are fixed, so large range reads cannot take the memory that writes need, and no
//! component waits for another's memory.

/// The shares of the memory budget, in bytes. Each is an upper limit: a component that gains
/// nothing from more memory uses less.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct MemoryPlan {
    pub total: usize,
    /// Large replies, from when they are read from the store until they are sent.
    pub replies: usize,
    /// Requests until they are answered, and small replies.
    pub connections: usize,
    /// Events on their way to watchers.
    pub watch: usize,
    /// Clients' writes that are proposed and not yet applied.
    pub proposals: usize,
    /// Writes that are applied and not yet in the engine.
    pub overlay: usize,
    /// The tail of the raft log, for lagging followers.
    pub raft_log: usize,
    pub engine_cache: usize,
    pub value_cache: usize,
}

impl MemoryPlan {
    /// The smallest budget. With less, a share would not hold two requests of etcd's default
    /// maximum size.
    pub const TOTAL_MIN: usize = 64 << 20;
    /// The largest default budget. Further memory serves the member better as page cache.
    const DERIVED_MAX: usize = 1 << 30;

    /// Divides `total` bytes.
    pub fn new(total: usize) -> Self {
        let sixteenth = total / 16;
        MemoryPlan {
            total,
            replies: 3 * sixteenth,
            connections: 3 * sixteenth,
            watch: 3 * sixteenth,
            proposals: sixteenth,
            overlay: 2 * sixteenth,
            raft_log: 2 * sixteenth,
            engine_cache: sixteenth,
            value_cache: sixteenth,
        }
    }

    /// Returns the default plan for a process that may use `limit` bytes. Three quarters are left
    /// to the index and the page cache.
    pub fn within(limit: u64) -> Self {
        let quarter = usize::try_from(limit / 4).unwrap_or(usize::MAX);
        MemoryPlan::new(quarter.clamp(Self::TOTAL_MIN, Self::DERIVED_MAX))
    }

    /// The bytes that slow clients may hold on top of the shares, so that they do not block other
    /// clients.
    pub fn overdraft(&self) -> usize {
        self.total / 2
    }

    /// The maximum number of in-flight appends per follower, each of up to 1 MiB. This window
    /// bounds the send queue without dropping messages: after a drop, raft resends everything
    /// queued, which starves a slow link. Small appends use up the window too, hence the minimum.
    pub fn appends_in_flight(&self) -> usize {
        (self.raft_log >> 20).clamp(32, 512)
    }

    /// A snapshot is taken after this many bytes of applied entries, regardless of
    /// `snapshot-count`, because a start holds all entries after the last snapshot in memory. It is
    /// four times the share of the raft log, so that most restarts find that share filled.
    pub fn snapshot_bytes(&self) -> usize {
        (self.total / 2).min(256 << 20)
    }

    /// Returns each share with its name in the metrics.
    pub fn shares(&self) -> [(&'static str, usize); 8] {
        [
            ("replies", self.replies),
            ("connections", self.connections),
            ("watch", self.watch),
            ("proposals", self.proposals),
            ("overlay", self.overlay),
            ("raft_log", self.raft_log),
            ("engine_cache", self.engine_cache),
            ("value_cache", self.value_cache),
        ]
    }
}

impl Default for MemoryPlan {
    fn default() -> Self {
        MemoryPlan::new(Self::DERIVED_MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_window_of_appends_follows_the_share_of_the_log() {
        for (total, appends) in [(64, 32), (512, 64), (1024, 128), (2048, 256)] {
            assert_eq!(MemoryPlan::new(total << 20).appends_in_flight(), appends);
        }
    }

    #[test]
    fn a_start_reads_at_most_half_of_the_budget() {
        for (total, read) in [(64, 32), (512, 256), (4096, 256)] {
            assert_eq!(MemoryPlan::new(total << 20).snapshot_bytes(), read << 20);
        }
    }

    #[test]
    fn the_shares_add_up_to_a_quarter_of_the_limit_within_bounds() {
        for (limit, total) in [(0, 64), (128, 64), (1024, 256), (4096, 1024), (1 << 40, 1024)] {
            let plan = MemoryPlan::within(limit << 20);
            assert_eq!(plan.total, total << 20);
            assert_eq!(plan.shares().iter().map(|(_, bytes)| bytes).sum::<usize>(), plan.total);
        }
    }
}
