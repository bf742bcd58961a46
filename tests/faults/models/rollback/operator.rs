//! `quorate utl accept-rollback`, as in `src/server/repair/accept.rs`. The operator may run it on
//! any member at any time, forget members, and name another copy later.

use quorate_core::repair::lineage::AcceptedRollback;

use super::state::{Cluster, Name, require};
use super::{Case, Rule};

impl Cluster {
    /// The Unix time in milliseconds. Ten seconds pass before each acceptance.
    pub(super) fn clock(&self) -> u64 {
        10_000 * (self.observer.acceptances() as u64 + 1)
    }

    /// Ends the log of `source` with an entry whose term is the time.
    pub(super) fn accept(&mut self, case: &Case, source: Name, unix_ms: u64) -> Option<()> {
        let old = self[source];
        require(old.log.has_run() && old.has_engine)?;
        let reached = old.reached(case);
        if case.follows(Rule::AcceptanceKeepsReachedTerm) {
            self[source].remember(case, reached);
        }
        let rollback = AcceptedRollback::new(source.id(), old.term.max(reached), unix_ms);
        let log = self.extend(old.log, rollback.term);
        let disk = &mut self[source];
        (disk.log, disk.term, disk.rollback) = (log, rollback.term, Some(rollback));
        (disk.is_marked, disk.awaits, disk.ledger) = (false, None, old.ledger.for_log(log));
        self.observe_acceptance(source);
        Some(())
    }

    /// Marks `member`, and lets it await the copy of `source`.
    ///
    /// A marked member takes no part in anything. So an earlier command on it is no different from
    /// one right after the command on `source`, and the model has only that order.
    pub(super) fn give_way(&mut self, case: &Case, member: Name, source: Name) -> Option<()> {
        require(self[member].log.has_run())?;
        self.observe_giving_way(member, source)?;
        if case.follows(Rule::GivingWayLeavesAMark) {
            (self[member].is_marked, self[member].awaits) = (true, Some(source));
        }
        Some(())
    }

    /// Whether a waiting member's advice works from here: after the command on every member, each
    /// of the others takes the named copy, and can elect a leader with its source.
    pub(super) fn goes_on_from(&self, case: &Case, source: Name) -> bool {
        let mut next = self.clone();
        if next.accept(case, source, self.clock()).is_none() {
            // The command refuses a copy that is empty or damaged.
            return true;
        }
        source.peers().into_iter().all(|member| {
            // An empty member needs no command, and is repaired with a barrier.
            next.give_way(case, member, source).is_none() || {
                next.ask_for_copy(case, member, &[source], false);
                next.admits(case, member, source) && next.admits(case, source, member)
            }
        })
    }
}
