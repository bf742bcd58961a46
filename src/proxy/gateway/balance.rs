//! Chooses the server for each connection, by SRV priority and weight.

use crate::discovery::Record;

/// The percentage of connections that go to servers with weight 0 when other servers have a weight.
const UNWEIGHTED_PERCENT: u32 = 1;

/// The servers, and which of them can be reached.
pub(super) struct Balancer {
    servers: Vec<Server>,
    turn: usize,
}

struct Server {
    record: Record,
    active: bool,
}

impl Balancer {
    pub(super) fn new(records: Vec<Record>) -> Self {
        let servers = records.into_iter().map(|record| Server { record, active: true }).collect();
        Balancer { servers, turn: 0 }
    }

    pub(super) fn record(&self, server: usize) -> &Record {
        &self.servers[server].record
    }

    /// Records whether a server is reachable. Returns whether its state changed.
    pub(super) fn set_active(&mut self, server: usize, active: bool) -> bool {
        std::mem::replace(&mut self.servers[server].active, active) != active
    }

    pub(super) fn inactive(&self) -> Vec<usize> {
        (0..self.servers.len()).filter(|&at| !self.servers[at].active).collect()
    }

    /// Picks one of the active servers with the lowest priority value, or returns `None` if none is
    /// active. `random(n)` returns a number below `n`.
    pub(super) fn pick(&mut self, mut random: impl FnMut(u32) -> u32) -> Option<usize> {
        let active = || self.servers.iter().enumerate().filter(|(_, server)| server.active);
        let best = active().map(|(_, server)| server.record.priority).min()?;
        let (weighted, plain): (Vec<_>, Vec<_>) = active()
            .filter(|(_, server)| server.record.priority == best)
            .map(|(at, server)| (at, u32::from(server.record.weight)))
            .partition(|(_, weight)| *weight > 0);
        let among_plain =
            !plain.is_empty() && (weighted.is_empty() || random(100) < UNWEIGHTED_PERCENT);
        if among_plain {
            self.turn = self.turn.wrapping_add(1);
            return Some(plain[self.turn % plain.len()].0);
        }
        let mut chosen = random(weighted.iter().map(|(_, weight)| weight).sum());
        weighted.into_iter().find_map(|(at, weight)| match chosen.checked_sub(weight) {
            Some(rest) => {
                chosen = rest;
                None
            }
            None => Some(at),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record(port: u16, priority: u16, weight: u16) -> Record {
        Record { scheme: "", host: "h".into(), port, priority, weight }
    }

    /// Returns how often each server is chosen in 10,000 picks.
    fn counts(balance: &mut Balancer) -> Vec<u32> {
        let mut random = fastrand::Rng::with_seed(7);
        let mut counts = vec![0; balance.servers.len()];
        for _ in 0..10_000 {
            if let Some(server) = balance.pick(|below| random.u32(..below)) {
                counts[server] += 1;
            }
        }
        counts
    }

    #[test]
    fn servers_without_weights_take_turns_and_failed_servers_are_left_out() {
        let mut balance = Balancer::new((1..=3).map(|port| record(port, 0, 0)).collect());
        assert_eq!(counts(&mut balance).iter().min(), Some(&3333));
        assert!(balance.set_active(1, false));
        assert!(!balance.set_active(1, false), "that is known");
        assert_eq!(counts(&mut balance), [5000, 0, 5000]);
        assert_eq!(balance.inactive(), [1]);
        balance.set_active(0, false);
        balance.set_active(2, false);
        assert_eq!(balance.pick(|_| 0), None);
    }

    #[test]
    fn the_lowest_priority_gets_all_and_weights_share_it() {
        let records = vec![record(1, 5, 1), record(2, 1, 30), record(3, 1, 10), record(4, 1, 0)];
        let mut balance = Balancer::new(records);
        let found = counts(&mut balance);
        assert_eq!(found[0], 0);
        assert!((7000..7900).contains(&found[1]) && (2200..2800).contains(&found[2]), "{found:?}");
        assert!((50..200).contains(&found[3]), "{found:?}");
        for server in 1..4 {
            balance.set_active(server, false);
        }
        assert_eq!(counts(&mut balance), [10_000, 0, 0, 0]);
    }
}
