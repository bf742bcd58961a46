//! The records of a backup, which say which histories are open and how they follow each other.
//!
//! Records are numbered, and written by conditional puts, so all members and tools see the same
//! sequence. They are never deleted. A history is *open* unless a record closes it.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::layout::HistoryId;
use super::{Cause, Head, Origin};

/// One step in the life of a backup.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
pub struct Record {
    /// `None` for `backup close`.
    pub begins: Option<Beginning>,
    pub closes: Vec<Closure>,
}

#[derive(Clone, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
pub struct Beginning {
    pub history: HistoryId,
    pub origin: Origin,
    /// After a restore, the first revision of the new cluster. The parent's later revisions were
    /// discarded, and their numbers may be in use again.
    pub restored_revision: Option<i64>,
}

#[derive(Clone, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
pub struct Closure {
    pub history: HistoryId,
    pub by: Closer,
    /// The head at which the history was sealed. `None` if an operator has closed a history whose
    /// end could not be read.
    pub head: Option<Head>,
}

/// What has closed a history.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Closer {
    /// A cluster that has the history's head in its log.
    Proof,
    /// A restored cluster, because the head had not moved since the restore.
    Restore,
    /// `backup close`.
    Command,
}

/// The records and the folders of a store.
#[derive(Clone, PartialEq, Eq, Hash, Default, Debug)]
pub struct Register {
    /// `None` for a record that cannot be read.
    pub records: BTreeMap<u64, Option<Record>>,
    /// A backup of format 1 has only these.
    pub folders: BTreeSet<HistoryId>,
}

/// What the register says about a history.
#[derive(Clone, Copy, Debug)]
pub struct Registered<'a> {
    pub id: &'a HistoryId,
    /// `None` if it has no record.
    pub origin: Option<&'a Origin>,
    /// The first record that closes it.
    pub closure: Option<&'a Closure>,
}

/// The step from a history back to the one that holds its past.
#[derive(Clone, Copy, Debug)]
pub struct Link<'a> {
    pub later: &'a Beginning,
    pub earlier: &'a Closure,
}

impl Register {
    pub fn next_number(&self) -> u64 {
        self.records.last_key_value().map_or(0, |(last, _)| last.wrapping_add(1))
    }

    fn readable(&self) -> impl DoubleEndedIterator<Item = &Record> {
        self.records.values().flatten()
    }

    /// The numbers of the records that cannot be read.
    pub fn unreadable(&self) -> impl Iterator<Item = u64> {
        self.records.iter().filter(|(_, record)| record.is_none()).map(|(number, _)| *number)
    }

    /// All histories: those without a record by name, and then the others in their order.
    pub fn histories(&self) -> Vec<Registered<'_>> {
        let closures = self.readable().rev().flat_map(|record| &record.closes);
        let closures = BTreeMap::from_iter(closures.map(|it| (&it.history, it)));
        let begun = || self.readable().filter_map(|record| record.begins.as_ref());
        let recorded = BTreeSet::from_iter(begun().map(|it| &it.history));
        let unrecorded = self.folders.iter().filter(|id| !recorded.contains(id));
        let all = unrecorded.map(|id| (id, None));
        all.chain(begun().map(|it| (&it.history, Some(&it.origin))))
            .map(|(id, origin)| Registered { id, origin, closure: closures.get(id).copied() })
            .collect()
    }

    pub fn find(&self, id: &HistoryId) -> Option<Registered<'_>> {
        self.histories().into_iter().find(|it| it.id == id)
    }

    pub fn open(&self) -> Vec<&HistoryId> {
        self.histories().iter().filter(|it| it.closure.is_none()).map(|it| it.id).collect()
    }

    /// The history that readers take without asking.
    pub fn only_open(&self) -> Option<&HistoryId> {
        match self.open()[..] {
            [only] if self.unreadable().next().is_none() => Some(only),
            _ => None,
        }
    }

    /// The links from `id` back through its past. Each leads to a history that was closed by proof,
    /// or that a restore has both read and closed.
    pub fn past<'a>(&'a self, mut id: &'a HistoryId) -> impl Iterator<Item = Link<'a>> {
        let links = self.readable().rev().map(move |record| {
            let Some(later) = record.begins.as_ref().filter(|it| it.history == *id) else {
                return Some(None);
            };
            let Origin { cause, parent, .. } = &later.origin;
            let is_read =
                |it: &Closure| *cause == Cause::Restore && parent.as_ref() == Some(&it.history);
            let earlier = record.closes.iter().find(|it| it.by == Closer::Proof || is_read(it))?;
            id = &earlier.history;
            Some(Some(Link { later, earlier }))
        });
        links.map_while(|link| link).flatten()
    }

    /// The histories whose every entry is proven to precede `id`, newest first. Only these may
    /// expire. The data of any other may be the data that matters.
    pub fn ancestors<'a>(&'a self, id: &'a HistoryId) -> impl Iterator<Item = &'a HistoryId> {
        let proven = self.past(id).take_while(|link| link.earlier.by == Closer::Proof);
        proven.map(|link| &link.earlier.history)
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    pub fn id(number: i64) -> HistoryId {
        HistoryId::new(0, number as u32)
    }

    /// Each row is the number of a history, which is also the time and revision of its start, and
    /// the histories that it closes. A restore has read the first of those.
    pub fn register(rows: &[(i64, &[(i64, Closer)])]) -> Register {
        let record = |&(number, closes): &(i64, &[(i64, Closer)])| {
            let cause = match closes.first() {
                None => Cause::Founding,
                Some((_, Closer::Restore)) => Cause::Restore,
                Some(_) => Cause::Gap,
            };
            let start = Head { time: number, revision: number, ..Head::default() };
            let origin =
                Origin { cluster: 1, cause, parent: closes.first().map(|it| id(it.0)), start };
            let closes = closes.iter().map(|&(of, by)| Closure { history: id(of), by, head: None });
            let begins = Some(Beginning { history: id(number), origin, restored_revision: None });
            Some(Record { begins, closes: closes.collect() })
        };
        Register { records: (0..).zip(rows.iter().map(record)).collect(), ..Register::default() }
    }

    #[test]
    fn a_folder_is_open_until_a_record_closes_it() {
        let mut register = register(&[(2, &[])]);
        assert_eq!(register.only_open(), Some(&id(2)));
        register.folders = [id(2), id(3)].into();
        assert_eq!((register.open(), register.only_open()), (vec![&id(3), &id(2)], None));
        let closes = vec![Closure { history: id(3), by: Closer::Command, head: None }];
        register.records.insert(register.next_number(), Some(Record { begins: None, closes }));
        assert_eq!(register.only_open(), Some(&id(2)));
        register.records.insert(7, None);
        assert_eq!((register.only_open(), register.next_number()), (None, 8));
    }

    #[test]
    fn only_proven_links_lead_to_ancestors() {
        use Closer::{Proof, Restore};
        let register = register(&[
            (1, &[]),
            (2, &[(1, Proof)]),
            (3, &[]),
            (4, &[(2, Restore), (3, Restore)]),
            (5, &[(4, Proof)]),
            (6, &[(1, Proof)]),
            (7, &[(5, Proof)]),
        ]);
        let past = Vec::from_iter(register.past(&id(7)).map(|it| it.earlier.history.clone()));
        assert_eq!(past, [5, 4, 2, 1].map(id));
        let ancestors = |of| Vec::from_iter(register.ancestors(&id(of)).cloned());
        assert_eq!([7, 6, 4].map(ancestors), [vec![id(5), id(4)], vec![id(1)], vec![]]);
    }
}
