//! Lets root create files in the name of a member's user.
//!
//! A `chown` at the end would not happen if the tool is killed, and engines create files wherever they like. So the
//! thread changes its file system IDs, which the kernel gives to each new file. Threads that it starts inherit them.

use std::os::unix::fs::MetadataExt;
use std::path::Path;

use nix::unistd::{Gid, Uid, geteuid, setfsgid, setfsuid};
use rustix::thread::{capabilities, set_capabilities};

use crate::offline::job::Job;

/// While this lives, the new files of its thread belong to another user. It has to be dropped on that thread.
pub struct AsOwner {
    before: (Uid, Gid),
}

impl AsOwner {
    /// Takes the owner of the first of `paths` that exists and is not root's, or else such a group. `None` if there is
    /// none, or if the process is not root's.
    pub fn of(paths: &[&Path], job: &Job<'_>) -> Option<AsOwner> {
        if !geteuid().is_root() {
            return None;
        }
        let found = paths.iter().filter_map(|path| path.metadata().ok());
        let ids = found.map(|found| (found.uid(), found.gid())).filter(|ids| *ids != (0, 0));
        let (uid, gid) = ids.min_by_key(|(uid, _)| *uid == 0)?;
        let owner = (Uid::from_raw(uid), Gid::from_raw(gid));
        let before = switch_to(owner);
        // The calls report no failure, only the IDs that were in force.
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

/// Returns the previous IDs.
fn switch_to((uid, gid): (Uid, Gid)) -> (Uid, Gid) {
    let rights = capabilities(None);
    let before = (setfsuid(uid), setfsgid(gid));
    // The switch suspends root's access to all files, which it needs for a backup in its home directory. If this fails,
    // the error for such a file says `Permission denied`.
    let _ = rights.and_then(|rights| set_capabilities(None, rights));
    before
}
