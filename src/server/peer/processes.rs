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
    /// Whether `attached` has changed later than `dialled`, and when either has last changed.
    changed: Option<(bool, Instant)>,
    /// Two processes with one member ID keep replacing each other's streams, so `attached` shows
    /// each only for a moment. This is the last one that `dialled` has replaced.
    rival: Option<(ProcessId, Instant)>,
}

impl Processes {
    /// Records who answers this member's dials, or `None` once both streams have ended.
    pub fn dialled(&mut self, process: Option<ProcessId>, now: Instant) {
        if self.dialled != process {
            (self.dialled, self.changed, self.rival) = (process, Some((false, now)), None);
        }
    }

    /// Records who has dialled this member, or `None` once both streams have ended.
    pub fn attached(&mut self, process: Option<ProcessId>, now: Instant) {
        if self.attached == process {
            return;
        }
        // The process before a restart has attached earlier than the new one was dialled.
        let has_intruded = self.changed.is_some_and(|(is_attached, _)| is_attached);
        if let Some(other) = self.attached.filter(|_| has_intruded && process == self.dialled) {
            self.rival = Some((other, now));
        }
        (self.attached, self.changed) = (process, Some((true, now)));
    }

    /// Returns the processes that act as the peer. It is empty while none can be dialled.
    /// `read_timeout` is how long the streams of a dead process can seem to be open.
    pub fn acting(&self, now: Instant, read_timeout: Duration) -> BTreeSet<ProcessId> {
        let Some(dialled) = self.dialled else { return BTreeSet::new() };
        let is_settled = self.changed.is_some_and(|(_, at)| now - at > 2 * read_timeout);
        let rival = self.rival.filter(|(_, at)| now - *at < RIVAL_FOR).map(|(id, _)| id);
        [dialled].into_iter().chain(self.attached.filter(|_| is_settled)).chain(rival).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const OLD: Option<ProcessId> = Some(ProcessId(1));
    const NEW: Option<ProcessId> = Some(ProcessId(2));
    const TIMEOUT: Duration = Duration::from_secs(5);

    fn connected(now: Instant) -> Processes {
        let mut processes = Processes::default();
        processes.dialled(OLD, now);
        processes.attached(OLD, now);
        processes
    }

    #[test]
    fn a_restart_never_shows_two_processes() {
        let now = Instant::now();
        for dials_first in [false, true] {
            let mut processes = connected(now);
            processes.attached(if dials_first { NEW } else { OLD }, now);
            assert_eq!(processes.acting(now + TIMEOUT, TIMEOUT), OLD.into_iter().collect());
            processes.dialled(None, now);
            assert!(processes.acting(now, TIMEOUT).is_empty());
            processes.dialled(NEW, now);
            processes.attached(NEW, now);
            assert_eq!(processes.acting(now, TIMEOUT), NEW.into_iter().collect());
        }
    }

    #[test]
    fn a_clone_counts_until_it_has_stopped_dialling() {
        let now = Instant::now();
        let mut processes = connected(now);
        processes.attached(NEW, now);
        assert_eq!(processes.acting(now + 3 * TIMEOUT, TIMEOUT).len(), 2);
        processes.attached(OLD, now);
        assert_eq!(processes.acting(now, TIMEOUT).len(), 2);
        assert_eq!(processes.acting(now + RIVAL_FOR, TIMEOUT), OLD.into_iter().collect());
    }
}
