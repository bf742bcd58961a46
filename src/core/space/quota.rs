//! The space quota: the cost of a request, and the limits at which requests are refused.
//!
//! The quota counts live bytes (`size_in_use`), so deleting and compacting make room without a
//! defragmentation. The committer measures the engine after each commit, so a check costs two
//! loads. `dbSizeInUse` is a different figure, `size_after_reclaim`: it adds the padding that no
//! defragmentation frees.
//!
//! A member disarms the NOSPACE alarm that it raised once both sizes are below 90 % of their
//! limits. `space_account/` combines that with the disks. An alarm that somebody else raised for
//! the member's ID stays.

use quorate_proto::etcdserverpb as pb;
use quorate_proto::etcdserverpb::request_op::Request as Op;

use crate::command::Command;

const PUT_OVERHEAD: u64 = 256;
const LEASE_OVERHEAD: u64 = 64;

/// Returns the bytes that a request counts against the quota; 0 if it never needs space.
pub fn cost(command: &Command) -> u64 {
    match command {
        Command::Put(put) => put_cost(put),
        Command::Txn(txn) => txn_cost(txn),
        Command::LeaseGrant(_) => LEASE_OVERHEAD,
        _ => 0,
    }
}

pub(crate) fn put_cost(put: &pb::PutRequest) -> u64 {
    PUT_OVERHEAD + put.key.len() as u64 + put.value.len() as u64
}

fn txn_cost(txn: &pb::TxnRequest) -> u64 {
    let branch = |ops: &[pb::RequestOp]| {
        ops.iter()
            .map(|op| match &op.request {
                Some(Op::RequestPut(put)) => put_cost(put),
                Some(Op::RequestTxn(nested)) => txn_cost(nested),
                _ => 0,
            })
            .sum::<u64>()
    };
    branch(&txn.success).max(branch(&txn.failure))
}

/// The space that a member's engine occupies, in bytes.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct Sizes {
    /// Bytes that hold data: the rest of `physical` is free for reuse.
    pub live: u64,
    /// All bytes that the files take from the disk.
    pub physical: u64,
}

/// The cause of a NOSPACE alarm: a bound of a [`Quota`], or the disks (`disk_space.rs`).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Limit {
    Live,
    Physical,
    Disk,
}

impl Limit {
    /// The advice for an operator.
    pub fn advice(self) -> &'static str {
        match self {
            Limit::Live => {
                "compact first (etcdctl compact REVISION): until then, what was deleted or overwritten takes \
                 its space; defragmenting alone does not help"
            }
            Limit::Physical => {
                "compact first (etcdctl compact REVISION), then defragment (etcdctl defrag): free space \
                 inside the file counts as well"
            }
            Limit::Disk => {
                "remove other files from the disk, or delete keys and compact (etcdctl compact \
                 REVISION); `quorate ctl doctor` says which helps"
            }
        }
    }
}

impl std::fmt::Display for Limit {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Limit::Live => "live bytes",
            Limit::Physical => "physical bytes",
            Limit::Disk => "disk space",
        })
    }
}

/// The quota in force. A request that needs space is refused when its cost plus the live bytes
/// reaches `live`, or its cost plus the physical bytes reaches `physical`. `None` means no bound.
///
/// etcd has a single bound, on the size of its file, so deleted and compacted data counts until the
/// file is defragmented. Here such data does not count against `live`, because its space is reused.
/// `physical` protects the disk, which free space in a file fills as much as data does. The
/// temporary copy of a defragmentation is not counted.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Quota {
    pub live: Option<u64>,
    pub physical: Option<u64>,
}

impl Quota {
    /// No bounds: every request fits.
    pub const OFF: Quota = Quota { live: None, physical: None };

    /// Space counts as recovered when both sizes are below this percentage of their bounds. The
    /// margin keeps the next writes from filling the quota again at once.
    pub const BACK_PERCENT: u64 = 90;

    /// Returns the default bound on physical bytes for a bound of `live` bytes: twice as much, and
    /// at least 1 GiB more. An engine may hold as much free space as data, plus its own log or
    /// journal.
    pub fn physical_default(live: u64) -> u64 {
        live.saturating_mul(2).max(live.saturating_add(1 << 30))
    }

    /// The bound that a request of this cost would exceed; a cost of 0 always fits.
    pub fn exceeded(self, sizes: Sizes, cost: u64) -> Option<Limit> {
        let full = |bound: Option<u64>, size: u64| {
            bound.is_some_and(|bound| cost > 0 && size.saturating_add(cost) >= bound)
        };
        if full(self.live, sizes.live) {
            Some(Limit::Live)
        } else if full(self.physical, sizes.physical) {
            Some(Limit::Physical)
        } else {
            None
        }
    }

    /// Whether enough space is free to disarm a NOSPACE alarm.
    pub fn is_back(self, sizes: Sizes) -> bool {
        is_back(self.live, sizes.live) && is_back(self.physical, sizes.physical)
    }

    /// Returns the bound on live bytes after an operator has disarmed the NOSPACE alarm, or `None`
    /// if the quota's own bound applies.
    ///
    /// An operator who disarms the alarm may need writes to make space: the Kubernetes API server
    /// puts a key before each of its compactions. In etcd a defragmentation makes this headroom,
    /// because free pages count against the quota until then. Here free pages never count, so when
    /// the alarm is raised the quota is filled with data, and only a compaction can free space.
    /// Each disarming of the alarm therefore gives headroom: half of the quota on top of the bytes
    /// that are live at that moment. Once enough space is free, the quota applies again. The bound
    /// on physical bytes does not change.
    pub fn disarmed(self, live: u64) -> Option<u64> {
        self.live.filter(|_| !is_back(self.live, live)).map(|bound| room(bound, live).max(bound))
    }

    /// Like [`Quota::disarmed`], for a member that starts without an alarm. If the live bytes
    /// exceed the quota but are within the headroom of a disarmed alarm, then an alarm was disarmed
    /// before the restart.
    pub fn disarmed_before(self, live: u64) -> Option<u64> {
        let bound = self.live?;
        (bound..room(bound, bound)).contains(&live).then(|| room(bound, live))
    }
}

/// Whether `size` is far enough below its bound to count as recovered.
fn is_back(bound: Option<u64>, size: u64) -> bool {
    let below = |bound| u128::from(bound) * u128::from(Quota::BACK_PERCENT) / 100;
    bound.is_none_or(|bound| u128::from(size) < below(bound))
}

/// Returns the temporary quota that applies after an alarm is disarmed.
fn room(bound: u64, live: u64) -> u64 {
    live.saturating_add(bound / 2)
}

/// Decides when a member disarms its own NOSPACE alarm: as soon as its space has recovered, if the
/// member raised the alarm itself. An alarm that somebody else has raised for its ID stays until
/// somebody disarms it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Recovery {
    /// Whether this member has raised its alarm itself.
    own: bool,
    /// Whether the alarm was active at the previous step.
    in_force: bool,
}

impl Recovery {
    /// Creates the state at startup. An alarm that is already active counts as raised by this
    /// member.
    pub fn new(in_force: bool) -> Self {
        Recovery { own: in_force, in_force }
    }

    /// Whether the member should disarm its alarm now. The answer stays true until the alarm has
    /// ended.
    ///
    /// `raised` is whether this member has requested the alarm since the last step, `in_force` is
    /// whether the alarm is active, and `is_back` is the result of [`Quota::is_back`].
    pub fn step(&mut self, raised: bool, in_force: bool, is_back: bool) -> bool {
        if self.in_force && !in_force {
            self.own = false;
        }
        self.own |= raised;
        self.in_force = in_force;
        self.own && in_force && is_back
    }

    /// Whether the alarm is active, and somebody else has raised it.
    pub fn is_foreign(&self) -> bool {
        self.in_force && !self.own
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_transaction_costs_its_larger_branch() {
        let put = |len: usize| pb::RequestOp {
            request: Some(Op::RequestPut(pb::PutRequest {
                key: "k".into(),
                value: vec![0; len].into(),
                ..Default::default()
            })),
        };
        let nested = pb::TxnRequest { success: vec![put(9)], ..Default::default() };
        let txn = pb::TxnRequest {
            success: vec![put(9), pb::RequestOp { request: Some(Op::RequestTxn(nested)) }],
            failure: vec![put(99)],
            ..Default::default()
        };
        assert_eq!(cost(&Command::Txn(txn)), 2 * (256 + 10));
        assert_eq!(cost(&Command::LeaseGrant(Default::default())), 64);
        assert_eq!(cost(&Command::DeleteRange(Default::default())), 0);
    }

    #[test]
    fn what_costs_nothing_always_fits() {
        let quota = Quota { live: Some(1000), physical: Some(5000) };
        let exceeded = |live, physical, cost| quota.exceeded(Sizes { live, physical }, cost);
        assert_eq!(exceeded(5000, 9000, 0), None);
        assert_eq!(exceeded(900, 4000, 100), Some(Limit::Live));
        assert_eq!(exceeded(899, 4000, 100), None, "free space is no data");
        assert_eq!(exceeded(100, 4900, 100), Some(Limit::Physical));
        assert_eq!(exceeded(u64::MAX, 0, 1), Some(Limit::Live));
        let all = Sizes { live: u64::MAX, physical: u64::MAX };
        assert_eq!(Quota::OFF.exceeded(all, 1), None);
    }

    #[test]
    fn space_is_back_when_both_sizes_are_well_below_their_bounds() {
        let quota = Quota { live: Some(1000), physical: Some(5000) };
        let is_back = |live, physical| quota.is_back(Sizes { live, physical });
        assert!(is_back(899, 4499));
        assert!(!is_back(900, 4499) && !is_back(899, 4500));
        let huge = Quota { live: Some(u64::MAX), physical: None };
        assert!(huge.is_back(Sizes { live: u64::MAX / 2, physical: u64::MAX }));
        assert!(!huge.is_back(Sizes { live: u64::MAX, physical: 0 }));
        assert!(Quota::OFF.is_back(Sizes { live: u64::MAX, physical: u64::MAX }));
        assert_eq!(Quota::physical_default(4 << 30), 8 << 30);
        assert_eq!(Quota::physical_default(1 << 20), (1 << 20) + (1 << 30));
    }

    /// etcd accepts writes again after each of these sequences, so Quorate has to as well. Sizes
    /// are percentages of the quota.
    #[test]
    fn who_disarms_the_alarm_gets_room_to_compact() {
        let quota = Quota { live: Some(100), physical: Some(300) };
        for (steps, live, bound) in [
            ("delete, defrag, disarm: nothing is compacted yet", 99, Some(149)),
            ("the same where the last write was a large one", 91, Some(141)),
            ("disarm, writes, delete, defrag, disarm", 149, Some(199)),
            ("compact, disarm", 20, None),
            ("compact, defrag, disarm", 2, None),
        ] {
            assert_eq!(quota.disarmed(live), bound, "{steps}");
            let in_force = Quota { live: bound.or(quota.live), ..quota };
            for physical in [live, 299] {
                let fits = in_force.exceeded(Sizes { live, physical }, 1).is_none();
                assert_eq!(fits, physical < 299, "{steps}: {physical} physical bytes");
            }
        }
        for (start, live, bound) in [
            ("disarm, restart", 100, Some(150)),
            ("a member that is nearly full, without an alarm", 99, None),
            ("a quota that was lowered below what there is", 150, None),
        ] {
            assert_eq!(quota.disarmed_before(live), bound, "{start}");
        }
        let huge = Quota { live: Some(u64::MAX), physical: None };
        assert_eq!(huge.disarmed(u64::MAX), Some(u64::MAX));
        assert_eq!((Quota::OFF.disarmed(u64::MAX), Quota::OFF.disarmed_before(1)), (None, None));
    }

    #[test]
    fn a_member_disarms_the_alarm_that_it_has_raised() {
        let mut recovery = Recovery::new(false);
        assert!(!recovery.step(true, false, true), "it is not in force yet");
        assert!(!recovery.step(false, true, false), "nothing is free yet");
        assert!(recovery.step(false, true, true));
        assert!(recovery.step(false, true, true), "it was lost on the way");
        assert!(!recovery.step(false, false, true), "it has ended");
        assert!(!recovery.step(false, true, true), "somebody else has raised this one");
        assert!(!recovery.step(false, false, true));
        assert!(!recovery.step(true, false, true) && recovery.step(false, true, true), "once more");
        // Disarmed by hand and raised again between two steps.
        assert!(!recovery.step(true, true, false) && recovery.step(false, true, true));
        assert!(Recovery::new(true).step(false, true, true), "it was there at the start");
    }
}
