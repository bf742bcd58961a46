//! The changes in how etcd applies a log entry. Members that disagree on one of them hold different
//! data, so a member follows the etcd in its cluster (`apply/admission.rs`).

use super::table::{GUARDED, v3};
use crate::cluster::membership::Version;

/// A rule that older releases lack.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Rule {
    /// The operations of a nested transaction need their permissions.
    NestedRights,
    /// A put in a transaction needs the permissions for `prev_kv` and for its lease.
    PutRights,
    /// A permission whose range has no key is refused.
    NoEmptyGrants,
    /// Root revokes a lease even with a credential from before the last change of users.
    RootRevokes,
    /// A password in the log is refused if bcrypt would cut it.
    NoLongPasswords,
    /// NOSPACE refuses the puts of a nested transaction too.
    NestedCost,
    /// Permissions are still checked after an alarm was raised.
    RightsUnderAlarms,
    /// All active alarms count, and not only the last that was raised or disarmed.
    AllAlarms,
    /// A read that fails stops its transaction on all members, and not only on the proposer.
    ReadsCountEverywhere,
    /// The limit on learners is a setting, and not always 1.
    SeveralLearners,
    /// A learner that gets new peer URLs is still listed as a learner.
    LearnersStay,
}

impl Rule {
    /// The first release with the rule, for each minor version that got it, ascending.
    pub const fn since(self) -> &'static [Version] {
        match self {
            Rule::NestedRights => GUARDED,
            Rule::PutRights => const { &[v3(4, 44), v3(5, 30), v3(6, 11)] },
            Rule::NoEmptyGrants => const { &[v3(4, 25), v3(5, 8), v3(6, 0)] },
            Rule::RootRevokes => const { &[v3(4, 27), v3(5, 10), v3(6, 0)] },
            Rule::NoLongPasswords => const { &[v3(4, 28), v3(5, 0)] },
            Rule::NestedCost => const { &[v3(5, 33), v3(6, 14), FIRST_WITH_ALL] },
            Rule::RightsUnderAlarms => const { &[v3(5, 36), v3(6, 0)] },
            Rule::AllAlarms | Rule::SeveralLearners => const { &[v3(6, 0)] },
            Rule::LearnersStay => const { &[v3(5, 31), v3(6, 12), v3(7, 0)] },
            Rule::ReadsCountEverywhere => const { &[v3(7, 0)] },
        }
    }

    pub fn is_in(self, release: Version) -> bool {
        !super::predates(release, self.since())
    }
}

/// From this release on, etcd applies entries as Quorate does by itself.
pub const FIRST_WITH_ALL: Version = v3(7, 1);
