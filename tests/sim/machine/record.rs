//! What the simulator knows of the damage on a machine.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use quorate::core::repair::DamageKind;

#[derive(Default, Debug)]
pub struct Record {
    /// The worst finding that its faults justify. `None` again once it has passed a scrub.
    pub worst: Option<DamageKind>,
    /// Its directory was replaced, which only its peers can tell. `None` again once it has a new WAL.
    pub loss: Option<Loss>,
    /// The last finding, until a repair.
    pub finding: Option<String>,
    /// All faults so far, and the number of repairs.
    pub faults: Vec<String>,
    pub repairs: usize,
    /// The end of its last scrub, and how many have ended since its last fault or start.
    pub scrubbed: Option<Duration>,
    pub scrubs: usize,
    /// Its next repair loses power at this change of the disk.
    pub power_lost_at: Rc<Cell<Option<u64>>>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Loss {
    Wiped,
    RolledBack,
}
