//! Builds a member: from the content of its directory to running actors.
//!
//! [`recover_member`] reads the member's state, [`restore_node`] and [`start`] start the member,
//! and [`publish`] announces it to the cluster. The daemon handles sockets, signals and the
//! surrounding process. A simulator builds the same member on its own disk and threads.

mod checks;
mod directory;
mod founder;
mod limits;
mod paths;
mod publish;
mod recovery;
mod start;

pub use checks::{Checks, start_checks};
pub use directory::evidence::{accept_live_copy, check_ledger, check_wal_dir, note_lost_end};
pub use directory::{
    DirectoryError, MemberStorage, RecoveredMember, installer, read_directory, restore_node,
};
pub use founder::check_founder;
pub use limits::{limits_file, start_limits};
pub use paths::watch_paths;
pub use publish::publish;
pub use recovery::{is_force_due, recover_member};
pub use start::{Dependencies, PeerHandles, StartedMember, announcement, start};
