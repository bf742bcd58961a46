//! Tracks which processes act as one peer.
//!
//! Clones, restores of one snapshot and founders from one template share their member and cluster
//! IDs. So each process has a random ID too, and both ends of a stream send theirs in a header.
//! It only feeds a metric, by which `doctor` checks whom it has asked.

use std::collections::BTreeSet;
use std::time::Duration;

use tokio::time::Instant;

pub const HEADER: &str = "X-Quorate-Process";

/// How long a rival counts after its last dial. It dials again far sooner if it still runs.
const RIVAL_FOR: Duration = Duration::from_secs(5);

/// The ID of a process, or 0 for etcd and older releases, which send none.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Debug)]
pub struct ProcessId(pub u64);

impl ProcessId {
    pub fn parse(text: &str) -> Self {
        ProcessId(u64::from_str_radix(text.trim(), 16).unwrap_or_default())
    }
}

impl std::fmt::Display for ProcessId {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

#[derive(Default)]
pub(super) struct Processes {
    /// The process that answers this member's dials.
    dialled: Option<ProcessId>,
    /// The process that has dialled last.
    attached: Option<ProcessId>,
    /// Another process that has dialled while `dialled` answered. Two with one member ID keep
    /// replacing each other's streams, so `attached` shows each only for a moment.
    rival: Option<(ProcessId, Instant)>,
}

impl Processes {
    /// Records who answers this member's dials, or `None` once both streams have ended.
    pub fn dialled(&mut self, process: Option<ProcessId>) {
        if self.dialled != process {
            (self.dialled, self.rival) = (process, None);
        }
    }

    /// Records who has dialled this member, or `None` once both streams have ended.
    pub fn attached(&mut self, process: Option<ProcessId>, now: Instant) {
        self.attached = process;
        if let Some(new) = process.filter(|new| self.dialled.is_some_and(|it| it != *new)) {
            self.rival = Some((new, now));
        }
    }

    /// Returns the processes that act as the peer. It is empty while none can be dialled.
    pub fn acting(&self, now: Instant) -> BTreeSet<ProcessId> {
        let Some(dialled) = self.dialled else { return BTreeSet::new() };
        let rival = self.rival.filter(|(_, at)| now - *at < RIVAL_FOR);
        [dialled].into_iter().chain(self.attached).chain(rival.map(|(id, _)| id)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const OLD: Option<ProcessId> = Some(ProcessId(1));
    const NEW: Option<ProcessId> = Some(ProcessId(2));

    fn connected(now: Instant) -> Processes {
        let mut processes = Processes::default();
        processes.attached(OLD, now);
        processes.dialled(OLD);
        processes
    }

    #[test]
    fn a_restart_leaves_one_process_in_either_order() {
        let now = Instant::now();
        for dials_first in [false, true] {
            let mut processes = connected(now);
            processes.attached(if dials_first { NEW } else { OLD }, now);
            processes.dialled(None);
            assert!(processes.acting(now).is_empty());
            processes.dialled(NEW);
            processes.attached(NEW, now);
            assert_eq!(processes.acting(now), NEW.into_iter().collect());
        }
    }

    #[test]
    fn a_clone_counts_until_it_has_stopped_dialling() {
        let now = Instant::now();
        let mut processes = connected(now);
        processes.attached(NEW, now);
        processes.attached(OLD, now);
        assert_eq!(processes.acting(now).len(), 2);
        assert_eq!(processes.acting(now + RIVAL_FOR), OLD.into_iter().collect());
    }
}
