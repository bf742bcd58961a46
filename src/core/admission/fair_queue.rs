//! Shares a limited resource, such as bytes of memory or reader threads, with max-min fairness.
//!
//! The next grant goes to the user who holds least, and within that user to the connection that
//! holds least. On a tie, whoever has waited longest since their last grant goes first. The
//! requests of a connection keep their order.
//!
//! If the chosen request does not fit, later requests wait behind it, so that small requests cannot
//! starve a large request. A request larger than the capacity is granted when nothing else is held.
//!
//! The amount that a slow client holds can be moved to an *overdraft*, where it still counts
//! towards the limit of its flow, but not against the capacity.
//!
//! Fairness is based on the amount that a client holds, because the cost of a read is known only
//! afterwards. All slices cost about the same, so CPU time is shared fairly too.

use std::collections::{BTreeMap, BTreeSet};

use rustc_hash::FxHashMap;

/// The requests of a user on a connection.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Debug)]
pub struct Flow {
    pub user: u64,
    pub connection: u64,
}

/// Identifies a queued request.
#[derive(Clone, Copy, Debug)]
pub struct Ticket {
    flow: Flow,
    number: u64,
}

/// A granted request. Its flow holds `amount` until [`FairQueue::release`].
#[derive(Debug)]
pub struct Grant<T> {
    pub flow: Flow,
    pub amount: usize,
    pub request: T,
}

/// Scheduling priority. The lowest rank is served first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    held: usize,
    /// When the user or connection arrived or was served last, by [`FairQueue::clock`].
    since: u64,
}

struct User {
    rank: Rank,
    /// The user's connections that have queued requests and are below `flow_max`.
    ready: BTreeSet<(Rank, u64)>,
}

struct Connection<T> {
    rank: Rank,
    /// The part of `rank.held` that is in the overdraft.
    overdraft: usize,
    /// The queued requests and their amounts, by ticket number.
    waiting: BTreeMap<u64, (usize, T)>,
}

/// Tracks the amount that each flow holds, and its queued requests. An idle flow takes no memory.
pub struct FairQueue<T> {
    capacity: usize,
    flow_max: usize,
    held: usize,
    overdraft: usize,
    waiting: usize,
    /// A logical clock that advances with every change.
    clock: u64,
    users: FxHashMap<u64, User>,
    connections: FxHashMap<Flow, Connection<T>>,
    /// The users with a connection that is ready.
    ready: BTreeSet<(Rank, u64)>,
}

impl<T> FairQueue<T> {
    /// Creates a queue. A flow that holds `flow_max` or more has to wait, so a stalled flow leaves
    /// room for others.
    pub fn new(capacity: usize, flow_max: usize) -> Self {
        FairQueue {
            capacity,
            flow_max: flow_max.max(1),
            held: 0,
            overdraft: 0,
            waiting: 0,
            clock: 0,
            users: FxHashMap::default(),
            connections: FxHashMap::default(),
            ready: BTreeSet::new(),
        }
    }

    /// The sum that all flows hold.
    pub fn held(&self) -> usize {
        self.held
    }

    /// The number of requests that wait.
    pub fn waiting(&self) -> usize {
        self.waiting
    }

    /// Whether any request is waiting for shared capacity, rather than only for its own flow's
    /// limit.
    pub fn is_contended(&self) -> bool {
        !self.ready.is_empty()
    }

    /// Whether `connection` holds anything while another connection waits for the capacity.
    pub fn is_blocked_by(&self, connection: u64) -> bool {
        let mut waiting = self.ready.iter().flat_map(|(_, user)| &self.users[user].ready);
        let mut own = self.flows_of(connection).map(|flow| &self.connections[&flow]);
        waiting.any(|(_, other)| *other != connection) && own.any(|own| own.rank.held > 0)
    }

    /// The part of [`FairQueue::held`] that is in the overdraft.
    pub fn overdraft(&self) -> usize {
        self.overdraft
    }

    /// Returns the total that `connection` holds, or `None` if all of it is in the overdraft.
    pub fn held_against_capacity(&self, connection: u64) -> Option<usize> {
        let own = || self.flows_of(connection).map(|flow| &self.connections[&flow]);
        own().any(|own| own.rank.held > own.overdraft).then(|| own().map(|own| own.rank.held).sum())
    }

    pub fn has_overdraft(&self, connection: u64) -> bool {
        self.flows_of(connection).any(|flow| self.connections[&flow].overdraft > 0)
    }

    /// Moves everything that `connection` holds to the overdraft. Later releases reduce the
    /// overdraft last.
    pub fn move_to_overdraft(&mut self, connection: u64) {
        for flow in self.flows_of(connection).collect::<Vec<_>>() {
            self.update(flow, |connection| connection.overdraft = connection.rank.held);
        }
    }

    fn flows_of(&self, connection: u64) -> impl Iterator<Item = Flow> {
        let flows = self.users.keys().map(move |&user| Flow { user, connection });
        flows.filter(|flow| self.connections.contains_key(flow))
    }

    /// Takes `amount` if it fits and no queued request would be overtaken.
    pub fn try_take(&mut self, flow: Flow, amount: usize) -> bool {
        let held = self.connections.get(&flow).map_or(0, |connection| connection.rank.held);
        let fits = !self.is_contended() && held < self.flow_max && self.has_room(amount);
        if fits {
            self.take(flow, amount);
        }
        fits
    }

    /// Takes `amount` whether or not it fits.
    pub fn take(&mut self, flow: Flow, amount: usize) {
        self.update(flow, |connection| connection.rank.held += amount);
    }

    /// Releases an amount that `flow` has taken or was granted.
    pub fn release(&mut self, flow: Flow, amount: usize) {
        self.update(flow, |connection| {
            let left = connection.rank.held.checked_sub(amount);
            connection.rank.held = left.expect("a flow releases no more than it holds");
        });
    }

    /// Releases everything that any flow holds.
    pub fn release_all(&mut self) {
        let held = self.connections.iter().map(|(flow, connection)| (*flow, connection.rank.held));
        for (flow, amount) in held.collect::<Vec<_>>() {
            self.release(flow, amount);
        }
    }

    /// Queues a request for `amount`.
    pub fn push(&mut self, flow: Flow, amount: usize, request: T) -> Ticket {
        let number = self.clock;
        self.update(flow, |connection| connection.waiting.insert(number, (amount, request)));
        self.waiting += 1;
        Ticket { flow, number }
    }

    /// Removes a queued request. Returns `None` if it has already been granted.
    pub fn cancel(&mut self, Ticket { flow, number }: Ticket) -> Option<T> {
        let (_, request) = self.update(flow, |connection| connection.waiting.remove(&number))?;
        self.waiting -= 1;
        Some(request)
    }

    /// Returns the next request in line.
    pub fn peek(&self) -> Option<Grant<&T>> {
        let &(_, user) = self.ready.first()?;
        let &(_, connection) = self.users[&user].ready.first()?;
        let flow = Flow { user, connection };
        let (_, (amount, request)) = self.connections[&flow].waiting.first_key_value()?;
        Some(Grant { flow, amount: *amount, request })
    }

    /// Grants the next request in line, if it fits.
    pub fn pop(&mut self) -> Option<Grant<T>> {
        let Grant { flow, amount, .. } = self.peek()?;
        if self.held > self.overdraft && !self.has_room(amount) {
            return None;
        }
        let now = self.clock;
        let (_, (_, request)) = self.update(flow, |connection| {
            connection.rank = Rank { held: connection.rank.held + amount, since: now };
            connection.waiting.pop_first()
        })?;
        self.waiting -= 1;
        Some(Grant { flow, amount, request })
    }

    fn has_room(&self, amount: usize) -> bool {
        (self.held - self.overdraft).saturating_add(amount) <= self.capacity
    }

    /// Applies `change` to a connection, and updates its user, the totals and the ranks to match.
    fn update<R>(&mut self, flow: Flow, change: impl FnOnce(&mut Connection<T>) -> R) -> R {
        let rank = Rank { held: 0, since: self.clock };
        self.clock += 1;
        let user = self.users.entry(flow.user).or_insert(User { rank, ready: BTreeSet::new() });
        let connection = self.connections.entry(flow).or_insert(Connection {
            rank,
            overdraft: 0,
            waiting: BTreeMap::new(),
        });
        self.ready.remove(&(user.rank, flow.user));
        user.ready.remove(&(connection.rank, flow.connection));

        let before = connection.rank;
        self.overdraft -= connection.overdraft;
        let result = change(connection);
        let after = connection.rank;
        connection.overdraft = connection.overdraft.min(after.held);
        self.overdraft += connection.overdraft;
        self.held = self.held - before.held + after.held;
        user.rank.held = user.rank.held - before.held + after.held;
        if after.since != before.since {
            user.rank.since = after.since;
        }

        if !connection.waiting.is_empty() && after.held < self.flow_max {
            user.ready.insert((after, flow.connection));
        } else if after.held == 0 {
            self.connections.remove(&flow);
        }
        if !user.ready.is_empty() {
            self.ready.insert((user.rank, flow.user));
        } else if user.rank.held == 0 {
            self.users.remove(&flow.user);
        }
        result
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn flow(user: u64, connection: u64) -> Flow {
        Flow { user, connection }
    }

    fn granted(queue: &mut FairQueue<char>) -> String {
        std::iter::from_fn(|| queue.pop()).map(|grant| grant.request).collect()
    }

    #[test]
    fn users_take_turns_and_so_do_the_connections_of_each() {
        let mut queue = FairQueue::new(1, 1);
        for (flow, requests) in [(flow(1, 1), "abc"), (flow(1, 2), "ABC"), (flow(2, 3), "123")] {
            for request in requests.chars() {
                queue.push(flow, 1, request);
            }
        }
        let mut order = String::new();
        while let Some(grant) = queue.pop() {
            assert!(queue.pop().is_none());
            order.push(grant.request);
            queue.release(grant.flow, 1);
        }
        assert_eq!(order, "a1A2b3BcC");
    }

    #[test]
    fn flows_get_equal_amounts_and_not_equal_numbers_of_requests() {
        let mut queue = FairQueue::new(16, 16);
        for _ in 0..20 {
            queue.push(flow(0, 1), 4, 'L');
            queue.push(flow(0, 2), 1, 's');
        }
        assert_eq!(granted(&mut queue), "LssssLssss");
    }

    #[test]
    fn a_request_above_the_capacity_is_not_overtaken_and_runs_alone() {
        let mut queue = FairQueue::new(10, 10);
        assert!(!queue.try_take(flow(0, 1), 11));
        assert!(queue.try_take(flow(0, 1), 1));
        queue.push(flow(0, 2), 99, 'L');
        assert!(!queue.try_take(flow(0, 3), 1));
        queue.push(flow(0, 3), 1, 's');
        assert_eq!(granted(&mut queue), "");
        queue.release(flow(0, 1), 1);
        assert_eq!(granted(&mut queue), "L");
        queue.release(flow(0, 2), 99);
        assert_eq!(granted(&mut queue), "s");
    }

    #[test]
    fn a_flow_at_its_limit_holds_up_only_itself() {
        let mut queue = FairQueue::new(10, 2);
        for request in "abc".chars() {
            queue.push(flow(0, 1), 1, request);
        }
        assert_eq!(granted(&mut queue), "ab");
        assert!(!queue.is_contended() && !queue.try_take(flow(0, 1), 1));
        assert!(queue.try_take(flow(0, 2), 8));
        queue.release_all();
        assert_eq!(granted(&mut queue), "c");
    }

    #[test]
    fn every_request_is_granted_in_its_flows_order_and_within_the_capacity() {
        for seed in 0..200 {
            let mut random = fastrand::Rng::with_seed(seed);
            let mut queue = FairQueue::new(100, 25);
            let mut waiting = BTreeMap::<u32, Ticket>::new();
            let mut held: Vec<Grant<u32>> = Vec::new();
            for step in 0..600 {
                match if step < 300 { random.u8(..6) } else { 5 } {
                    0..3 => {
                        let flow = flow(random.u64(..3), random.u64(..3));
                        let amount = if random.u8(..20) == 0 { 150 } else { random.usize(..40) };
                        waiting.insert(step, queue.push(flow, amount, step));
                    }
                    3 => {
                        if let Some((request, ticket)) = waiting.remove_entry(&random.u32(..=step))
                        {
                            assert_eq!(queue.cancel(ticket), Some(request), "seed {seed}");
                        }
                    }
                    _ if held.is_empty() => {}
                    _ => {
                        let grant = held.swap_remove(random.usize(..held.len()));
                        queue.release(grant.flow, grant.amount);
                    }
                }
                while let Some(grant) = queue.pop() {
                    let first = waiting.iter().find(|(_, ticket)| ticket.flow == grant.flow);
                    assert_eq!(first.map(|(request, _)| *request), Some(grant.request));
                    assert_eq!(queue.cancel(waiting.remove(&grant.request).unwrap()), None);
                    assert!(queue.held() <= grant.amount.max(100), "seed {seed}");
                    held.push(grant);
                }
                assert_eq!(queue.held(), held.iter().map(|grant| grant.amount).sum::<usize>());
                assert_eq!(queue.waiting(), waiting.len());
            }
            assert!(queue.users.is_empty() && queue.connections.is_empty(), "seed {seed}");
        }
    }

    #[test]
    fn the_overdraft_frees_capacity_for_others_and_shrinks_with_its_holder() {
        let (mut queue, slow, other) = (FairQueue::new(100, 25), flow(0, 1), flow(0, 2));
        queue.take(slow, 90);
        queue.push(slow, 1, "own");
        queue.push(other, 500, "oversize");
        assert!(queue.pop().is_none());
        assert_eq!(queue.held_against_capacity(1), Some(90));
        queue.move_to_overdraft(1);
        assert_eq!(queue.held_against_capacity(1), None);
        assert_eq!(queue.pop().unwrap().request, "oversize");
        queue.release(other, 500);
        assert!(queue.pop().is_none(), "the slow flow is still at its own limit");
        queue.release(slow, 80);
        assert_eq!(queue.pop().unwrap().request, "own");
        assert_eq!((queue.held(), queue.overdraft()), (11, 10));
        assert!(!queue.try_take(other, 100) && queue.try_take(other, 99));
    }
}
