//! The queues in which clients' work waits for memory and for reader threads.
//! `quorate_core::admission` decides their order.
//!
//! Raft and the applier never wait here.

mod pool;
mod readers;

use std::num::NonZero;
use std::sync::Arc;

use metrics::{Gauge, Histogram};

pub use self::pool::{Pool, Reservation};
use quorate_core::admission::{Flow, Lane, MemoryPlan};
use quorate_telemetry::metrics::Metrics;

use self::readers::Readers;

/// The bytes that each lane may have in flight in raft. In raft a write waits for all earlier
/// proposals, so the excess waits here instead, where the order is fair. Even with the smallest
/// writes, the window holds fewer entries than etcd's limit on unapplied entries.
const PROPOSAL_WINDOW: usize = 8 << 20;
/// Threads for small reads. They mostly wait for the disk.
const SMALL_READERS: usize = 8;
const BULK_READERS_MAX: usize = 8;

/// The pools and reader threads of a member.
pub struct Scheduler {
    plan: MemoryPlan,
    /// Memory for large replies.
    pub replies: Pool,
    /// Admits one at a time the replies that would take most of `replies`, where they would block
    /// all other lists.
    pub oversize_replies: Pool,
    /// Memory for the responses of watch streams. The rest of their share is for the hub's mailbox.
    pub watch: Pool,
    /// Admits one revision at a time whose events do not fit in `watch`.
    pub oversize_scans: Pool,
    /// Admits one watch response at a time whose encoding does not fit in `watch`.
    pub oversize_responses: Pool,
    small_writes: Pool,
    bulk_writes: Pool,
    small_readers: Readers,
    bulk_readers: Readers,
}

impl Scheduler {
    /// Creates the scheduler. Unless `has_threads` is set, reads run on the caller's thread, as the
    /// simulator requires.
    pub fn new(plan: MemoryPlan, has_threads: bool) -> Arc<Self> {
        let metrics = Metrics::global();
        for (share, bytes) in plan.shares() {
            metrics.memory_budget.with(&[share]).set(bytes as f64);
            metrics.memory_used.with(&[share]).increment(0.0);
        }
        let cpus = std::thread::available_parallelism().map_or(1, NonZero::get);
        let (small, bulk) = match has_threads {
            true => (SMALL_READERS, (cpus / 2).clamp(1, BULK_READERS_MAX)),
            false => (0, 0),
        };
        let window = (plan.proposals / 2).min(PROPOSAL_WINDOW);
        Arc::new(Scheduler {
            plan,
            replies: Pool::new("replies", "replies", plan.replies),
            oversize_replies: Pool::new("oversize_replies", "replies", 1),
            watch: Pool::new("watch", "watch", plan.watch / 4 * 3),
            oversize_scans: Pool::new("oversize_scans", "watch", 1),
            oversize_responses: Pool::new("oversize_responses", "watch", 1),
            small_writes: Pool::new("small_writes", "proposals", window),
            bulk_writes: Pool::new("bulk_writes", "proposals", window),
            small_readers: Readers::new("small_reads", small, quorate_priority::prompt),
            bulk_readers: Readers::new("bulk_reads", bulk, quorate_priority::steady),
        })
    }

    /// The shares of the memory budget.
    pub fn plan(&self) -> &MemoryPlan {
        &self.plan
    }

    /// Waits until memory is reserved for a sort, or for a reply that cannot be split.
    pub async fn reserve_indivisible(&self, flow: Flow, bytes: usize) -> Reservation {
        match bytes > self.replies.capacity() / 2 {
            true => &self.oversize_replies,
            false => &self.replies,
        }
        .reserve(flow, bytes)
        .await
    }

    /// The memory for proposals.
    pub fn writes(&self, lane: Lane) -> &Pool {
        match lane {
            Lane::Small => &self.small_writes,
            Lane::Bulk => &self.bulk_writes,
        }
    }

    /// Runs `read` on a reader thread when it is the turn of `flow`.
    ///
    /// The read runs without being polled, so a stalled client holds no thread. It is skipped if
    /// the future is dropped before it starts.
    pub fn read<T: Send + 'static, R: FnOnce() -> T + Send + 'static>(
        &self,
        lane: Lane,
        flow: Flow,
        read: R,
    ) -> impl Future<Output = T> + Send + Unpin + use<T, R> {
        match lane {
            Lane::Small => self.small_readers.run(flow, read),
            Lane::Bulk => self.bulk_readers.run(flow, read),
        }
    }
}

struct QueueMetrics {
    waiting: Gauge,
    wait_seconds: Histogram,
}

impl QueueMetrics {
    fn of(queue: &str) -> Self {
        let metrics = Metrics::global();
        QueueMetrics {
            waiting: metrics.admission_waiting.with(&[queue]),
            wait_seconds: metrics.admission_wait_seconds.with(&[queue]),
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    /// A higher nice value would let every other program on the host delay lists.
    #[tokio::test]
    async fn reads_have_the_cpu_share_of_their_caller() {
        let scheduler = Scheduler::new(MemoryPlan::default(), true);
        for lane in [Lane::Small, Lane::Bulk] {
            let nice = scheduler.read(lane, Flow::default(), quorate_priority::nice).await;
            assert_eq!(nice, quorate_priority::nice(), "{lane:?}");
        }
    }

    #[test]
    fn oversize_replies_wait_for_each_other_and_hold_up_no_list() {
        let scheduler = Scheduler::new(MemoryPlan::default(), false);
        let reserve = |connection, bytes| {
            Box::pin(scheduler.reserve_indivisible(Flow { user: 0, connection }, bytes))
        };
        let _slow = reserve(1, 1 << 20).now_or_never().unwrap();
        let first = reserve(2, 1 << 30).now_or_never().unwrap();
        let mut second = reserve(3, 1 << 30);
        assert!((&mut second).now_or_never().is_none());
        assert!(reserve(4, 1 << 20).now_or_never().is_some());
        drop(first);
        assert!(second.now_or_never().is_some());
    }
}
