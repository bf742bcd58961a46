//! The decisions that hide the loss of a member from clients. None changes raft's rules for terms,
//! votes or commits. `node/failover.rs` connects them to the raft crate.
//!
//! | type | decides |
//! | --- | --- |
//! | [`PendingProposals`] | which writes were lost with their leader |
//! | `FastElection` | when to replace a leader before the election timeout |
//! | [`Confirmation`] | whether a leader may acknowledge the renewal of a lease |
//! | `Contacts` | whether this member is cut off from a quorum |
//! | `Placement` | when a healthy leader transfers leadership, and to which member |
//! | `Probations` | which members have failed too recently to receive a leadership transfer |
//! | `MoveBackoff` | how often a slow disk may trigger a leadership transfer |
//! | [`Refusals`] | how long a member that cannot serve waits before it refuses a call |

mod backoff;
mod confirmation;
mod contacts;
mod fast_election;
mod pending;
mod placement;
mod probation;
mod refusals;

use serde::{Deserialize, Serialize};

pub use confirmation::{Confirmation, Rounds, lease_extension_ms};
pub(super) use contacts::Contacts;
pub(super) use fast_election::{FastElection, Rank};
pub use pending::{Attempt, PendingProposals};
pub(super) use placement::{Follower, Placement};
pub use refusals::{Call, Refusal, Refusals};

use crate::types::MemberId;

/// The capabilities and settings that a member announces to its peers when they connect. The
/// default applies to etcd and to releases that announce nothing.
#[derive(Serialize, Deserialize, Clone, Copy, PartialEq, Eq, Default, Debug)]
#[serde(default)]
pub struct Announcement {
    /// Whether the member accepts proposals that are stamped with a term: see [`PendingProposals`].
    pub stamped_proposals: bool,
    /// Whether the member takes part in fast elections, and extends leases for them when it becomes
    /// the leader.
    pub fast_elections: bool,
    pub leader_priority: i64,
    /// Whether the member runs with `--hold-cluster-version`.
    pub holds_version: bool,
}

/// A leader change that this member has initiated, and that etcd would not have made.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct LeaderMove {
    pub cause: MoveCause,
    pub from: MemberId,
    pub to: MemberId,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum MoveCause {
    /// This member has won a fast election.
    LinkDown,
    StalledDisk,
    /// The leader applies nothing, but another voter does.
    StalledApply,
    /// The leader has given up a snapshot for lack of disk space.
    FullDisk,
    SlowDisk,
    Priority,
}

impl MoveCause {
    pub const ALL: [MoveCause; 6] = [
        Self::LinkDown,
        Self::StalledDisk,
        Self::StalledApply,
        Self::FullDisk,
        Self::SlowDisk,
        Self::Priority,
    ];

    /// The name in logs and metrics.
    pub fn label(self) -> &'static str {
        match self {
            Self::LinkDown => "link_down",
            Self::StalledDisk => "stalled_disk",
            Self::StalledApply => "stalled_apply",
            Self::FullDisk => "full_disk",
            Self::SlowDisk => "slow_disk",
            Self::Priority => "priority",
        }
    }
}
