//! The view of the store that a member publishes to its readers.

use super::store::Numbering;
use super::tree::Tree;

/// How many bytes the state may take in a snapshot before writes are refused. Members send it in a single message, which
/// may have 512 MiB; the rest is for what the members write of themselves.
pub const TEXT_BYTES_MAX: u64 = 448 << 20;

/// Whether requests are looked at before they are done. It is known without a look at the tree.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum AuthMode {
    /// There have never been users or roles.
    Never,
    /// There are users and roles, or there were. They do not count.
    Off,
    /// Users and roles count.
    On,
}

/// The tree at one index, with what has to be known before it is read or written.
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

    /// Whether clients have used the store: it has something of theirs, or its last events are about something of theirs.
    pub fn is_used(&self) -> bool {
        self.is_used
    }

    /// Whether any node has a TTL.
    pub fn has_deadlines(&self) -> bool {
        self.has_deadlines
    }

    /// Whether users and roles count.
    pub fn guard(&self) -> AuthMode {
        self.guard
    }

    /// Whether the index counts every change since the cluster was founded. A snapshot of etcd 3.6 and later, and of the
    /// first release of this server, has an index that follows from the members alone. Members would come to differ if
    /// they went on from there.
    pub fn is_counted(&self) -> bool {
        self.numbering.is_counted
    }

    /// Whether the raft log has had a write of a client, or an index that all members took over.
    pub fn has_begun(&self) -> bool {
        self.numbering.has_begun
    }

    /// Whether this member missed writes of clients: they came to a tree whose index was not that of the others. Its tree
    /// must not be shown, nor sent to other members.
    pub fn is_astray(&self) -> bool {
        self.numbering.is_astray()
    }

    /// The bytes that the state takes in a snapshot, about.
    pub fn text_bytes(&self) -> u64 {
        self.text_bytes
    }
}
