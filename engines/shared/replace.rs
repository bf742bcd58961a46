//! Helpers for replacing a file. A plain rename would change its owner and mode, and would replace
//! a symlink instead of its target.

use std::fs::{self, File, Metadata, Permissions};
use std::io;
use std::os::unix::fs::{MetadataExt, PermissionsExt, fchown};
use std::path::{Path, PathBuf};

use crate::files::parent;

/// Resolves `path` if it is a symlink, and otherwise returns it unchanged. The target need not
/// exist.
///
/// # Errors
/// Fails if the kernel would not follow the link: the links form a loop, or one belongs to another
/// user and is in a directory such as `/tmp`.
pub fn follow_links(path: &Path) -> io::Result<PathBuf> {
    let mut path = path.to_path_buf();
    while path.is_symlink() {
        path.try_exists()?;
        let target = fs::read_link(&path)?;
        path.pop();
        path.push(target);
    }
    Ok(path)
}

/// Appends `suffix` to `path`, which gives a sibling on the same file system.
pub fn beside(path: &Path, suffix: &str) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(suffix);
    name.into()
}

/// The directory that contains `path`.
pub fn dir_of(path: &Path) -> &Path {
    parent(path).unwrap_or(Path::new("."))
}

/// Gives `file` the owner, group and mode of the file at `other`, if there is one (best effort).
/// Otherwise a tool run as root would leave a file that the original owner cannot open.
pub fn own_like(file: &File, other: &Path) {
    own(file, other, |mode| mode);
}

/// Like [`own_like`], for a file with secrets. The mode becomes [`private`].
pub fn own_privately_like(file: &File, other: &Path) {
    own(file, other, private);
}

/// Returns a mode without rights for others. One that had some was not chosen for secrets, so the
/// group loses its rights too.
pub fn private(mode: u32) -> u32 {
    if mode & 0o007 == 0 { mode } else { mode & 0o700 }
}

fn own(file: &File, other: &Path, mode: fn(u32) -> u32) {
    let Ok(old) = fs::metadata(other) else { return };
    if may_be_planted(other, &old) {
        return;
    }
    // If the group cannot be preserved, do not grant its permissions to a different group.
    let kept = if fchown(file, None, Some(old.gid())).is_ok() { 0o777 } else { 0o707 };
    let _ = file.set_permissions(Permissions::from_mode(mode(old.mode()) & kept));
    let _ = fchown(file, Some(old.uid()), None);
}

/// Whether another user could have planted the file in a shared directory, to gain access to what
/// is saved under its name. This is the kernel's rule for `fs.protected_regular`.
fn may_be_planted(path: &Path, found: &Metadata) -> bool {
    const STICKY_AND_WORLD_WRITABLE: u32 = 0o1002;
    fs::metadata(dir_of(path)).is_ok_and(|dir| {
        dir.mode() & STICKY_AND_WORLD_WRITABLE == STICKY_AND_WORLD_WRITABLE
            && ![dir.uid(), rustix::process::geteuid().as_raw()].contains(&found.uid())
    })
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn links_are_followed_to_a_file_that_need_not_exist() {
        let temp = tempfile::tempdir().unwrap();
        let at = |name| temp.path().join(name);
        symlink("second", at("first")).unwrap();
        symlink(at("file"), at("second")).unwrap();
        assert_eq!(follow_links(&at("first")).unwrap(), at("file"));
        assert_eq!(follow_links(&at("file")).unwrap(), at("file"));
        symlink("first", at("file")).unwrap();
        follow_links(&at("first")).unwrap_err();
    }
}
