//! Logs and their entries. They are small and live on the stack, because the checker copies and
//! hashes millions of them.

use std::fmt;
use std::hash::{Hash, Hasher};
use std::ops::Deref;

use super::membership::Change;

pub type Id = u8;
pub type Term = u8;
/// The first entry has index 1.
pub type Index = u8;

const ENTRIES_MAX: usize = 16;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Debug)]
pub enum Payload {
    /// A leader's first entry, or a put.
    #[default]
    Plain,
    /// The write of `proposal.rs`.
    Write,
    /// The barrier for the lost WAL with this number.
    Barrier(u8),
    Change(Change),
    /// A removal that `--force-new-cluster` has written into a WAL.
    Forced(Id),
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Debug)]
pub struct Entry {
    pub term: Term,
    pub payload: Payload,
}

/// The log that ends at the greater position is the more up to date.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Position {
    pub term: Term,
    pub index: Index,
}

/// A log from its first entry on, including the entries that a snapshot stands for.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub struct Log {
    last: Index,
    entries: [Entry; ENTRIES_MAX],
}

impl Log {
    pub fn last_index(&self) -> Index {
        self.last
    }

    pub fn at(&self, index: Index) -> Entry {
        self[usize::from(index) - 1]
    }

    pub fn position(&self, index: Index) -> Position {
        Position { term: if index == 0 { 0 } else { self.at(index).term }, index }
    }

    pub fn end(&self) -> Position {
        self.position(self.last)
    }

    pub fn has(&self, position: Position) -> bool {
        position.index <= self.last && self.position(position.index) == position
    }

    /// The entries after `index`, with their indexes.
    pub fn after(&self, index: Index) -> impl DoubleEndedIterator<Item = (Index, Entry)> {
        (index + 1..=self.last).map(|index| (index, self.at(index)))
    }

    pub fn up_to(&self, index: Index) -> Log {
        self[..index.into()].iter().copied().collect()
    }

    /// The last index up to which both logs have the same terms. Raft compares nothing else.
    pub fn agrees_with(&self, other: &Log) -> Index {
        self.iter().zip(other.iter()).take_while(|(ours, theirs)| ours.term == theirs.term).count()
            as Index
    }

    pub fn push(&mut self, entry: Entry) {
        self.entries[usize::from(self.last)] = entry;
        self.last += 1;
    }
}

impl Deref for Log {
    type Target = [Entry];

    fn deref(&self) -> &[Entry] {
        &self.entries[..self.last.into()]
    }
}

impl FromIterator<Entry> for Log {
    fn from_iter<I: IntoIterator<Item = Entry>>(entries: I) -> Log {
        let mut log = Log::default();
        entries.into_iter().for_each(|entry| log.push(entry));
        log
    }
}

impl Hash for Log {
    fn hash<H: Hasher>(&self, hasher: &mut H) {
        (**self).hash(hasher);
    }
}

impl fmt::Debug for Log {
    fn fmt(&self, f: &mut fmt::Formatter) -> fmt::Result {
        f.debug_list().entries(self.iter().map(|it| (it.term, it.payload))).finish()
    }
}
