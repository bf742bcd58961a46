//! Lets root create files that are owned by the member's user.
//!
//! A final `chown` would be skipped if the tool were killed, and engines create files wherever they
//! like. The thread therefore changes its file system UID and GID, which the kernel assigns to each
//! new file. Threads that it spawns inherit these IDs.

use std::os::unix::fs::MetadataExt;
use std::path::Path;

use nix::unistd::{Gid, Uid, geteuid, setfsgid, setfsuid};
use rustix::thread::{capabilities, set_capabilities};

use crate::offline::job::Job;

/// A guard that makes the current thread create files as another user. It must be dropped on the
/// same thread.
pub struct AsOwner {
    before: (Uid, Gid),
}

impl AsOwner {
    /// Switches to the owner of the first existing path in `paths` whose user is not root, or
    /// failing that, whose group is not root. Returns `None` if there is no such path, or if the
    /// process is not running as root.
    pub fn of(paths: &[&Path], job: &Job<'_>) -> Option<AsOwner> {
        if !geteuid().is_root() {
            return None;
        }
        let found = paths.iter().filter_map(|path| path.metadata().ok());
        let ids = found.map(|found| (found.uid(), found.gid())).filter(|ids| *ids != (0, 0));
        let (uid, gid) = ids.min_by_key(|(uid, _)| *uid == 0)?;
        let owner = (Uid::from_raw(uid), Gid::from_raw(gid));
        let before = switch_to(owner);
        // `setfsuid` and `setfsgid` report no errors and only return the previous IDs, so a second
        // call checks the result.
        if switch_to(owner) != owner {
            job.progress.warn(format!(
                "cannot create files as {uid}:{gid} without CAP_SETUID and CAP_SETGID: run `chown -R \
                 {uid}:{gid}` on the member's directories afterwards"
            ));
        }
        Some(AsOwner { before })
    }
}

impl Drop for AsOwner {
    fn drop(&mut self) {
        switch_to(self.before);
    }
}

/// Sets the thread's file system IDs, and returns the previous IDs.
fn switch_to((uid, gid): (Uid, Gid)) -> (Uid, Gid) {
    let rights = capabilities(None);
    let before = (setfsuid(uid), setfsgid(gid));
    // The switch drops the capabilities that let root access all files, so they are restored here.
    // Root needs them to read a backup in its home directory. If this fails, opening such a file
    // reports `Permission denied`.
    let _ = rights.and_then(|rights| set_capabilities(None, rights));
    before
}
