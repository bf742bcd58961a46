//! Decides whether a member appends to a history, or begins one and which it closes then.
//!
//! A store cannot tell a restart from a disk copy, or a recovery from a drill. So every cluster
//! ships, and none takes a history for its own without *proof*: the history's last entry is in the
//! member's log.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::backlog::Relation;
use super::layout::HistoryId;
use super::records::{Closer, Closure};
use super::{EntryId, Head};

const WAIT: Duration = Duration::from_secs(30);

/// What the decision needs of a member's [`Backlog`](super::backlog::Backlog).
pub trait Log {
    fn relation(&self, other: EntryId) -> Relation;

    /// Whether all entries after `index` are held.
    fn continues(&self, index: u64) -> bool;

    /// Whether an entry waits that the other members would ship too.
    fn has_unshipped(&self) -> bool;
}

/// The end of a history.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct End {
    pub head: Head,
    /// Whether a seal has taken the name of the next segment.
    pub is_sealed: bool,
}

/// A history as a member has found it.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct Found {
    pub id: HistoryId,
    /// Whether its cluster has this member's cluster ID, or is not known.
    pub has_own_cluster_id: bool,
    pub is_closed: bool,
    pub end: End,
}

/// The note that a restore leaves for the new cluster.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
pub struct Restored {
    /// The name of the new cluster's first history.
    pub history: HistoryId,
    /// The history that was restored.
    pub parent: HistoryId,
    /// The first revision of the new cluster.
    pub revision: Option<i64>,
    /// The histories that were open, and their last entries.
    #[serde(default)]
    pub open: Vec<(HistoryId, EntryId)>,
}

/// A member that has first read the histories, and then waited for a read index. So its log has
/// every entry that its cluster had shipped to them.
#[derive(Clone, Copy)]
pub struct Member<'a> {
    pub log: &'a dyn Log,
    pub has_peers: bool,
    pub restored: Option<&'a Restored>,
    /// A history with a flaw that no snapshot heals, or one that this member has tried to seal.
    pub leaves: Option<&'a HistoryId>,
    /// Whether [`Step::Wait`] has lasted for the [`patience`].
    pub has_waited: bool,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Step {
    Append(HistoryId),
    /// Another member is about to begin a history, or may have the proof that this one lacks.
    Wait,
    /// Another member may have the proof, but has no reason to show it until the next write.
    WaitForWrite,
    /// Seal these histories, and then write a record that closes them and begins another.
    Begin(Vec<Closure>),
}

/// The proven history with the furthest head. `found` is in the order of the register.
pub fn proven<'a>(found: &'a [Found], log: &dyn Log) -> Option<&'a Found> {
    let is_proven =
        |it: &&Found| it.has_own_cluster_id && log.relation(it.end.head.entry) == Relation::Same;
    found.iter().filter(is_proven).max_by_key(|it| (it.end.head.entry.index, !it.is_closed))
}

/// How long a member lets another one go first.
pub fn patience(found: &[Found], log: &dyn Log) -> Duration {
    // At a seal, the member that has the proof waits too.
    let is_awaited = |it: &Found| {
        it.end.is_sealed && !it.is_closed && log.relation(it.end.head.entry) == Relation::Forgotten
    };
    if found.iter().any(is_awaited) { 2 * WAIT } else { WAIT }
}

pub fn next_step(found: &[Found], member: Member<'_>) -> Step {
    let Member { log, has_peers, restored, leaves, has_waited } = member;
    let index = |it: &Found| it.end.head.entry.index;
    let best = proven(found, log);
    if let Some(best) = best.filter(|it| !it.is_closed && leaves != Some(&it.id)) {
        if !best.end.is_sealed && log.continues(index(best)) {
            return Step::Append(best.id.clone());
        }
        // Its record is on the way. Without the wait, two clusters could seal each other for ever.
        if best.end.is_sealed && !has_waited {
            return Step::Wait;
        }
    }
    let open = || found.iter().filter(|it| !it.is_closed);
    let is_forgotten = |it: &Found| {
        it.has_own_cluster_id
            && Some(index(it)) > best.map(index)
            && log.relation(it.end.head.entry) == Relation::Forgotten
    };
    if has_peers && open().any(is_forgotten) {
        match (log.has_unshipped(), has_waited) {
            (false, _) => return Step::WaitForWrite,
            (true, false) => return Step::Wait,
            (true, true) => {}
        }
    }
    let close = |it: &Found, by| Closure { history: it.id.clone(), by, head: Some(it.end.head) };
    let has_not_moved = |it: &&Found| {
        restored.is_some_and(|note| note.open.contains(&(it.id.clone(), it.end.head.entry)))
    };
    Step::Begin(match best {
        Some(best) => vec![close(best, Closer::Proof)],
        None => open().filter(has_not_moved).map(|it| close(it, Closer::Restore)).collect(),
    })
}
