//! The bounded queue before bcrypt, in which no client's logins keep out those of another.
//!
//! Flows take turns. If the queue is full, the newest jobs of the longest flows are dropped, which
//! need not include the job that has just arrived.

use std::collections::{BTreeMap, BinaryHeap, VecDeque};
use std::sync::Weak;

use quorate_core::admission::{FairQueue, Flow, Ticket};

pub struct PasswordQueue<T> {
    jobs: FairQueue<T>,
    /// The queued jobs of each flow, oldest first. A job's caller holds the strong reference for as
    /// long as it waits for the result.
    flows: BTreeMap<Flow, VecDeque<(Ticket, Weak<()>)>>,
}

impl<T> Default for PasswordQueue<T> {
    fn default() -> Self {
        PasswordQueue { jobs: FairQueue::new(usize::MAX, usize::MAX), flows: BTreeMap::new() }
    }
}

impl<T> PasswordQueue<T> {
    pub fn len(&self) -> usize {
        self.jobs.waiting()
    }

    /// Queues a job, and drops some if there are more than `max` then.
    pub fn push(&mut self, flow: Flow, wanted: Weak<()>, job: T, max: usize) {
        let ticket = self.jobs.push(flow, 1, job);
        self.flows.entry(flow).or_default().push_back((ticket, wanted));
        if self.len() <= max {
            return;
        }
        for queued in self.flows.values_mut() {
            queued.retain(|(ticket, wanted)| {
                wanted.strong_count() > 0 || self.jobs.cancel(*ticket).is_none()
            });
        }
        // Finding the jobs to drop takes a pass over the queue, so make room for several.
        self.drop_from_longest(self.len().saturating_sub(max - max / 128));
        self.flows.retain(|_, queued| !queued.is_empty());
    }

    /// Drops `count` jobs, each from the longest flow of the user that has the most.
    fn drop_from_longest(&mut self, count: usize) {
        let mut by_user = BTreeMap::<u64, (usize, BinaryHeap<(usize, Flow)>)>::new();
        for (flow, queued) in &self.flows {
            let (jobs, flows) = by_user.entry(flow.user).or_default();
            *jobs += queued.len();
            flows.push((queued.len(), *flow));
        }
        let mut users = BinaryHeap::from_iter(by_user.iter().map(|(user, it)| (it.0, *user)));
        for _ in 0..count {
            let mut most = users.peek_mut().expect("the queue is full");
            let flows = by_user.get_mut(&most.1).and_then(|(_, flows)| flows.peek_mut());
            let mut longest = flows.expect("the user has a job");
            let newest = self.flows.get_mut(&longest.1).and_then(VecDeque::pop_back);
            self.jobs.cancel(newest.expect("the flow has a job").0);
            most.0 -= 1;
            longest.0 -= 1;
        }
    }

    /// Returns the next job whose caller still waits.
    pub fn pop(&mut self) -> Option<T> {
        loop {
            let grant = self.jobs.pop()?;
            self.jobs.release(grant.flow, grant.amount);
            let queued = self.flows.get_mut(&grant.flow).expect("both list the same jobs");
            let (_, wanted) = queued.pop_front().expect("both list the same jobs");
            if queued.is_empty() {
                self.flows.remove(&grant.flow);
            }
            if wanted.strong_count() > 0 {
                return Some(grant.request);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;

    #[test]
    fn a_full_queue_makes_room_for_several_jobs() {
        let (waits, mut queue) = (Arc::new(()), PasswordQueue::default());
        for job in 0..=1280 {
            let flow = Flow { user: 1, connection: job % 2 };
            queue.push(flow, Arc::downgrade(&waits), job, 1280);
        }
        let mut kept = Vec::from_iter(std::iter::from_fn(|| queue.pop()));
        kept.sort_unstable();
        assert_eq!(kept, Vec::from_iter(0..1270));
    }

    #[test]
    fn a_flood_neither_keeps_out_nor_holds_up_another_flow() {
        let (waits, flow) = (Arc::new(()), |user, connection| Flow { user, connection });
        // The flood has one name, or many. The operator is beside it, or at the same address.
        for (names, operator) in [(1, flow(2, 0)), (500, flow(2, 0)), (1, flow(1, 9))] {
            let mut queue = PasswordQueue::default();
            let mut push = |flow, job| queue.push(flow, Arc::downgrade(&waits), job, 100);
            (0..500).for_each(|n| push(flow(1, n % names), "flood"));
            (0..2).for_each(|_| push(operator, "operator"));
            (0..500).for_each(|n| push(flow(1, n % names), "flood"));
            let order = Vec::from_iter(std::iter::from_fn(|| queue.pop()));
            assert_eq!(order[..5], ["flood", "operator", "flood", "operator", "flood"]);
            assert_eq!((order.len(), queue.flows.len()), (100, 0));
        }
    }
}
