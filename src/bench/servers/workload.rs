//! The workloads, in the order in which they run.

use std::time::Duration;

use quorate_client::Options;

use crate::options::Plan;
use crate::report::model::{Cache, Group};
use crate::session::{Budget, LoadProfile};
use crate::workload::{Keys, RangeShape, Reads, STAMP, WatchLayout, Work};

/// The length of a key, which is the key's number in hexadecimal.
const KEY_BYTES: usize = 16;

const SYNCED: &str = "each write on the disk of the member before the reply";

/// Settings that all workloads share.
pub struct Scale {
    pub keys: u64,
    pub value_bytes: u64,
    /// The number of clients in workloads with many clients.
    pub clients: u32,
    /// Time of each workload on each server.
    pub limit: Duration,
    pub access: Options,
}

/// A load, and the results to report for it.
pub struct Workload {
    pub plan: Plan,
    pub figures: Vec<Figure>,
}

/// Describes how to report one kind of operation.
pub struct Figure {
    /// The index of the figure's kind in [`Work::kinds`].
    pub kind: usize,
    pub name: &'static str,
    pub group: Group,
    pub title: String,
    /// The name of the operations, in the plural.
    pub unit: &'static str,
    pub durability: Option<&'static str>,
    pub cache: Option<Cache>,
}

impl Workload {
    /// The name of its first figure.
    pub fn name(&self) -> &'static str {
        self.figures.first().map_or(self.plan.name, |figure| figure.name)
    }
}

impl Figure {
    fn of(kind: usize, name: &'static str, group: Group, title: String) -> Self {
        let (durability, cache) = (None, None);
        Figure { kind, name, group, title, unit: "requests", durability, cache }
    }

    /// Marks the figure as measuring fsynced writes.
    fn synced(self) -> Self {
        Figure { durability: Some(SYNCED), ..self }
    }
}

impl Scale {
    fn plan(&self, name: &'static str, work: Work, clients: u32, conns: u32) -> Plan {
        let (clients, conns) = (clients as usize, conns as usize);
        Plan {
            name,
            work,
            keys: Keys { size: KEY_BYTES, space: self.keys, sequential: false },
            value_size: self.value_bytes as usize,
            populate: false,
            shape: LoadProfile {
                clients,
                conns,
                client: self.access.clone(),
                ..LoadProfile::default()
            },
            budget: Budget::Time(self.limit),
        }
    }

    /// Returns the plan that writes all keys before anything is measured.
    pub fn populate(&self) -> Plan {
        self.plan("populate", Work::Put { logins: false }, self.clients, 4)
    }

    pub fn workloads(&self) -> Vec<Workload> {
        let many = self.clients;
        let conns = many.div_ceil(10).min(100);
        let put = Work::Put { logins: false };
        vec![
            Workload {
                plan: self.plan("put-1", put.clone(), 1, 1),
                figures: vec![
                    Figure::of(0, "put-1", Group::Writes, "Puts, 1 client".to_owned()).synced(),
                ],
            },
            Workload {
                plan: self.plan("put", put, many, conns),
                figures: vec![
                    Figure::of(0, "put", Group::Writes, format!("Puts, {many} clients")).synced(),
                ],
            },
            self.reads("range-linearizable", "Linearizable reads of one key", false, conns),
            self.reads("range-serializable", "Serializable reads of one key", true, conns),
            self.mixed(conns),
            self.watched(),
        ]
    }

    fn reads(&self, name: &'static str, title: &str, serializable: bool, conns: u32) -> Workload {
        let shape = RangeShape { serializable, ..RangeShape::default() };
        let work = Work::Range { reads: Reads::Neighbours(1), shape };
        let title = format!("{title}, {} clients", self.clients);
        let figure = Figure::of(0, name, Group::Reads, title);
        Workload {
            plan: self.plan(name, work, self.clients, conns),
            figures: vec![Figure { cache: Some(Cache::Warm), ..figure }],
        }
    }

    /// Reads and puts, with four reads for each put.
    fn mixed(&self, conns: u32) -> Workload {
        let many = self.clients;
        let reads = format!("Reads, 4 for a put, {many} clients");
        let puts = format!("Puts beside 4 reads each, {many} clients");
        let work = Work::Mixed { reads: 0.8, shape: RangeShape::default() };
        Workload {
            plan: self.plan("mixed", work, many, conns),
            figures: vec![
                Figure::of(0, "mixed-reads", Group::Mixed, reads),
                Figure::of(1, "mixed-puts", Group::Mixed, puts).synced(),
            ],
        }
    }

    /// Puts to a single key that has many watchers.
    fn watched(&self) -> Workload {
        let watching = WatchLayout { watchers: 100, streams: 10, keys: 1, prev_kv: false };
        let puts = "Puts to a key with 100 watchers, 10 clients".to_owned();
        let events = "Events to 100 watchers, from the put's start".to_owned();
        let plan = self.plan("watch", Work::Watched(watching), 10, 2);
        Workload {
            plan: Plan {
                keys: Keys { size: 2 * KEY_BYTES, space: 1, sequential: false },
                // A watched value has to be long enough for its stamp.
                value_size: plan.value_size.max(STAMP),
                ..plan
            },
            figures: vec![
                Figure::of(0, "watch-puts", Group::Mixed, puts).synced(),
                Figure { unit: "events", ..Figure::of(1, "watch-events", Group::Mixed, events) },
            ],
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_workload_has_a_plan_with_the_kinds_that_are_reported() {
        let limit = Duration::from_secs(1);
        let access = Options::default();
        let scale = Scale { keys: 50, value_bytes: 8, clients: 7, limit, access };
        let workloads = scale.workloads();
        assert_eq!(workloads.len(), 6);
        for Workload { plan, figures } in workloads {
            assert_eq!(plan.budget, Budget::Time(limit));
            for figure in &figures {
                assert!(figure.kind < plan.work.kinds().len(), "{}", figure.name);
            }
            let size = (plan.keys.space, plan.keys.size, plan.value_size);
            let wanted = if plan.name == "watch" { (1, 32, STAMP) } else { (50, 16, 8) };
            assert_eq!(size, wanted, "{}", plan.name);
        }
        assert_eq!(Keys::space_max(KEY_BYTES), u64::MAX);
    }
}
