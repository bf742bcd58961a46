//! Stops a member whose actors break an invariant. The checks are in [`quorate_core::invariants`].
//!
//! | hand-over | checked by | in release builds |
//! | --- | --- | --- |
//! | `Append`, `SyncCommit`, `Persisted` | the WAL writer | yes |
//! | `Apply` | raft, and the applier | yes |
//! | `Commit` | the committer | yes |
//! | `BatchCommitted` | the applier | yes |
//! | `Send` | raft | no |
//! | `Replies`, `ConfChanged`, `Applied` | the applier, and raft | no |
//!
//! Release builds have the checks that keep a wrong write from a disk. Each costs a few
//! comparisons for a whole batch, or one for each entry.

use quorate_core::invariants::Violation;

/// # Panics
/// If the check has failed.
#[track_caller]
pub(super) fn uphold(check: Result<(), Violation>) {
    let Err(violation) = check else { return };
    // In a unit test, a panic would end only the actor's task, and the test might not notice.
    if cfg!(test) {
        use std::io::Write;
        writeln!(std::io::stderr(), "{}: {violation}", std::panic::Location::caller()).ok();
        std::process::abort();
    }
    panic!("{violation}");
}

/// Like [`uphold`], but only in debug builds.
#[track_caller]
pub(super) fn debug_uphold(check: impl FnOnce() -> Result<(), Violation>) {
    if cfg!(debug_assertions) {
        uphold(check());
    }
}
