//! The simulator's record of the damage on a machine.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use quorate_core::repair::DamageKind;

#[derive(Default, Debug)]
pub struct Record {
    /// The worst finding that its faults justify. `None` again once it has passed a scrub.
    pub worst: Option<DamageKind>,
    /// Its directory was replaced, which only its peers can tell. `None` again once it has a new
    /// WAL.
    pub loss: Option<Loss>,
    /// Whether its directory has had a damage mark since that loss.
    pub knows_of_loss: bool,
    /// The last finding, until a repair.
    pub finding: Option<String>,
    /// All faults so far, and the number of repairs.
    pub faults: Vec<String>,
    pub repairs: usize,
    /// The end of its last scrub, and how many have ended since its last fault or start.
    pub scrubbed: Option<Duration>,
    pub scrubs: usize,
    /// A part of the error with which a script expects its process to end. `None` again once it
    /// has.
    pub expected_error: Option<&'static str>,
    /// The error with which the last process of a member that is [`Standing::Apart`] has ended.
    pub last_error: Option<String>,
    /// Its next repair loses power at this change of the disk.
    pub power_lost_at: Rc<Cell<Option<u64>>>,
}

impl Record {
    /// Whether its directory was replaced, and it may still take part in raft.
    pub fn is_unaware(&self) -> bool {
        self.loss.is_some() && !self.knows_of_loss
    }
}

/// How a machine's directory relates to the history that is checked.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Standing {
    Current,
    /// It has a history that a restore or a rollback has given up. Clients do not call its member,
    /// which may fail.
    Former,
    /// The same, but its member may only start with the accepted copy.
    Awaiting,
    /// Its member may have founded a cluster of its own. Clients do not call it, and it may fail.
    Apart,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Loss {
    Wiped,
    RolledBack,
}
