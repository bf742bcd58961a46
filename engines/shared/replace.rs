//! What a file needs that takes the place of another. A bare rename would change the owner and the mode, and would
//! replace a symlink instead of its target.

use std::fs::{self, File, Metadata, Permissions};
use std::io;
use std::os::unix::fs::{MetadataExt, PermissionsExt, fchown};
use std::path::{Path, PathBuf};

use crate::files::parent;

/// The path to which the symlink `path` leads, or `path` itself if it is no symlink. The result need not exist.
///
/// # Errors
/// If the kernel would not follow the link: a loop, or another user's link in a directory such as `/tmp`.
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

/// `path` with a longer name, so on the same file system.
pub fn beside(path: &Path, suffix: &str) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(suffix);
    name.into()
}

/// The directory that has the name of `path`.
pub fn dir_of(path: &Path) -> &Path {
    parent(path).unwrap_or(Path::new("."))
}

/// Gives a new file the owner, the group and the mode of `other`, if this exists, and as far as the user may and the
/// file system can. Otherwise a tool that root runs would leave a file that its owner cannot open.
pub fn own_like(file: &File, other: &Path) {
    let Ok(old) = fs::metadata(other) else { return };
    if may_be_planted(other, &old) {
        return;
    }
    // The permissions of one group must not go to another.
    let kept = if fchown(file, None, Some(old.gid())).is_ok() { 0o777 } else { 0o707 };
    let _ = file.set_permissions(Permissions::from_mode(old.mode() & kept));
    let _ = fchown(file, Some(old.uid()), None);
}

/// Whether any user could have made the file, to get what is saved under its name. This is the kernel's rule for
/// `fs.protected_regular`.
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
