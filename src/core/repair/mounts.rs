//! Where a member's directories are mounted. Its peers remember this, to distinguish a missing
//! mount from a new disk.

use serde::{Deserialize, Serialize};

/// How a directory is mounted, relative to `/`.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Debug, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Mount {
    #[default]
    Root,
    /// Another mount of the root file system. systemd's sandbox creates one, whether or not a
    /// volume is mounted there.
    Bind,
    /// Another file system.
    Volume,
}

impl Mount {
    /// In the order of their numbers in the progress ledger.
    pub const ALL: [Mount; 3] = [Self::Root, Self::Bind, Self::Volume];
}

#[derive(Clone, Copy, PartialEq, Eq, Default, Debug, Serialize, Deserialize)]
pub struct Mounts {
    pub data: Mount,
    pub wal: Mount,
}

/// One of a member's two directories.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Directory {
    Data,
    Wal,
}

impl Mounts {
    /// Returns the directory that has lost a mount which it had `before`, if any.
    pub fn missing(self, before: Mounts) -> Option<Directory> {
        let data = (self.data < before.data).then_some(Directory::Data);
        data.or((self.wal < before.wal).then_some(Directory::Wal))
    }
}

#[cfg(test)]
mod tests {
    use super::Mount::{Bind, Root, Volume};
    use super::*;

    #[test]
    fn only_a_step_towards_the_root_is_a_missing_mount() {
        let on = |data, wal| Mounts { data, wal };
        assert_eq!(on(Root, Root).missing(on(Bind, Bind)), Some(Directory::Data));
        assert_eq!(on(Bind, Bind).missing(on(Volume, Volume)), Some(Directory::Data));
        assert_eq!(on(Volume, Root).missing(on(Volume, Volume)), Some(Directory::Wal));
        assert_eq!(on(Volume, Volume).missing(on(Volume, Root)), None);
        assert_eq!(on(Root, Root).missing(on(Root, Root)), None);
    }
}
