//! Tells the processes of one member apart: before and after a restart, or at two addresses.

use serde::{Deserialize, Serialize};

use crate::{Id, Metrics};

/// What the metrics tell of a process.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug, Serialize, Deserialize)]
#[serde(default)]
pub struct Process {
    /// `None` for etcd.
    pub id: Option<Id>,
    /// The start in hundredths of a second of Unix time, as Linux has it.
    pub start: Option<i64>,
}

impl Process {
    pub(crate) fn of(metrics: Option<&Metrics>) -> Self {
        let start = metrics.and_then(|it| it.gauges.get("startTime"));
        Process {
            id: metrics.and_then(|it| it.signs.identity.own),
            start: start.map(|time| (time * 100.0).round() as i64),
        }
    }

    /// Whether the two are known to differ.
    pub fn differs_from(self, other: Process) -> bool {
        match (self.id.zip(other.id), self.start.zip(other.start)) {
            (Some((one, other)), _) => one != other,
            // A start time is derived from the wall clock, so it can move by a whole second.
            (None, Some((one, other))) => !matches!(one.abs_diff(other), 0 | 100),
            (None, None) => false,
        }
    }
}

/// What one address has shown at one moment.
#[derive(Clone, Copy)]
pub(crate) struct Sighting {
    pub process: Process,
    pub raft_index: u64,
    /// The bytes that it has sent to clients, which each sighting raises. `None` without metrics.
    pub sent_bytes: Option<f64>,
}

/// Whether two addresses lead to one process.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Sameness {
    Same,
    /// The figures in which they differ.
    Differ(&'static str),
    Unknown(&'static str),
}

impl Sameness {
    /// `other` was seen between `before` and `after`, which are of the first address. So if there
    /// is only one process, its counters lie between theirs. That also tells apart two processes
    /// with one start time, and two copies of a running virtual machine.
    pub fn of(before: Sighting, other: Sighting, after: Sighting) -> Self {
        if before.process.differs_from(after.process) || after.raft_index < before.raft_index {
            return Sameness::Unknown("it has restarted meanwhile");
        } else if before.process.differs_from(other.process) {
            let has_ids = before.process.id.and(other.process.id).is_some();
            return Sameness::Differ(if has_ids { "process IDs" } else { "start times" });
        } else if !(before.raft_index..=after.raft_index).contains(&other.raft_index) {
            return Sameness::Differ("raft indexes");
        }
        match (before.sent_bytes, other.sent_bytes, after.sent_bytes) {
            (Some(before), Some(other), Some(after)) if before < other && other < after => {
                Sameness::Same
            }
            (Some(_), Some(_), Some(_)) => Sameness::Differ("counts of sent bytes"),
            _ => Sameness::Unknown("one of them serves no metrics"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn seen(id: u64, start: i64, raft_index: u64, sent_bytes: f64) -> Sighting {
        let process = Process { id: Id::some(id), start: Some(start) };
        Sighting { process, raft_index, sent_bytes: Some(sent_bytes) }
    }

    #[test]
    fn two_addresses_are_one_process_only_if_every_figure_fits() {
        let of_etcd = |other| Sameness::of(seen(0, 517, 8, 10.0), other, seen(0, 517, 9, 30.0));
        assert_eq!(of_etcd(seen(0, 517, 8, 20.0)), Sameness::Same);
        assert_eq!(of_etcd(seen(0, 617, 9, 20.0)), Sameness::Same);
        assert_eq!(of_etcd(seen(0, 518, 8, 20.0)), Sameness::Differ("start times"));
        assert_eq!(of_etcd(seen(0, 517, 7, 20.0)), Sameness::Differ("raft indexes"));
        assert_eq!(of_etcd(seen(0, 517, 8, 10.0)), Sameness::Differ("counts of sent bytes"));
        let blind = Sighting { process: Process::default(), raft_index: 8, sent_bytes: None };
        assert!(matches!(of_etcd(blind), Sameness::Unknown(_)));

        let with_ids =
            |other, after| Sameness::of(seen(1, 5, 8, 1.0), seen(other, 5, 8, 2.0), after);
        assert_eq!(with_ids(2, seen(1, 5, 8, 3.0)), Sameness::Differ("process IDs"));
        assert!(matches!(with_ids(2, seen(2, 5, 8, 3.0)), Sameness::Unknown(_)));
    }

    #[test]
    fn a_step_of_the_clock_is_no_restart_of_a_process_with_an_id() {
        let process = |id, start| seen(id, start, 0, 0.0).process;
        assert!(!process(1, 0).differs_from(process(1, 9000)));
        assert!(process(0, 0).differs_from(process(1, 9000)));
        assert!(!process(1, 0).differs_from(Process::default()));
    }
}
