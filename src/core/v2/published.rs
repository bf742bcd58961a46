//! The view of the store that a member publishes to its readers.

use super::store::Numbering;
use super::tree::Tree;

/// The most bytes that the state may take in a snapshot before writes are refused. Members send the
/// snapshot in a single message of up to 512 MiB; the remainder is left for the membership data.
pub const TEXT_BYTES_MAX: u64 = 448 << 20;

/// Whether requests need an authentication check. It is cached, so that readers need not search the
/// tree.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum AuthMode {
    /// There have never been users or roles.
    Never,
    /// Users or roles exist or once existed, but authentication is off.
    Off,
    /// Authentication is on.
    On,
}

/// The tree at one index, with the metadata that is checked before a read or write.
#[derive(Clone, Debug)]
pub struct PublishedTree {
    pub(super) tree: Tree,
    pub(super) numbering: Numbering,
    pub(super) is_used: bool,
    pub(super) has_deadlines: bool,
    pub(super) guard: AuthMode,
    pub(super) text_bytes: u64,
}

impl PublishedTree {
    /// The tree.
    pub fn tree(&self) -> &Tree {
        &self.tree
    }

    /// Whether clients have used the store: the tree or the event history holds client data.
    pub fn is_used(&self) -> bool {
        self.is_used
    }

    /// Whether any node has a TTL.
    pub fn has_deadlines(&self) -> bool {
        self.has_deadlines
    }

    /// The v2 authentication mode.
    pub fn guard(&self) -> AuthMode {
        self.guard
    }

    /// Whether the index counts every change since the cluster was founded. In a snapshot from etcd
    /// 3.6 and later, or from the first release of this server, the index is derived from the
    /// members alone. Members would diverge if they continued from such an index.
    pub fn is_counted(&self) -> bool {
        self.numbering.is_counted
    }

    /// Whether the raft log has contained a client write, or an index that all members adopted.
    pub fn has_begun(&self) -> bool {
        self.numbering.has_begun
    }

    /// Whether this member has missed client writes, because it applied them while its tree index
    /// differed from the other members' index. Its tree must not be served, nor sent to other
    /// members.
    pub fn is_astray(&self) -> bool {
        self.numbering.is_astray()
    }

    /// The approximate size of the state in a snapshot, in bytes.
    pub fn text_bytes(&self) -> u64 {
        self.text_bytes
    }
}
