//! Tracks the current keys and bytes under each storage limit, working in bounded slices.
//!
//! The key index holds no sizes, and the applier must not read old values just for accounting. So
//! the ledger scans each prefix once, and then follows the MVCC history. It looks up the old size
//! of a changed key in the store, so it needs no per-key memory.
//!
//! **Invariant**: a tally has the exact sums for the keys that sort before its cursor, and these
//! sums include every change with a revision older than `next`. During a scan the sums are
//! therefore lower bounds, so a refusal based on them is always correct.
//!
//! The tallies of history share one scan of all changes since the last compaction. It begins again
//! after each compaction, so no memory is needed for each revision.

use std::ops::{Bound, ControlFlow};
use std::sync::Arc;

use imbl::OrdMap;
use prost::encoding::{WireType, decode_key, decode_varint};

use super::{Measure, NAMES_MAX, Scope};
use crate::admission::Cost;
use crate::mvcc::{ReadError, Snapshot, ValueReader};
use crate::types::Revision;

/// The most changes that are read in one slice of history. Their values are not copied.
const FOLLOW_SLICE: Cost = Cost { keys: 4096, bytes: 16 << 20 };
/// Field numbers of `mvccpb.KeyValue`.
const KEY_FIELD: u32 = 1;
const VALUE_FIELD: u32 = 5;

/// Returns the key of an encoded `KeyValue`, and the total size of its key and value. Decoding
/// would copy both.
fn measured(mut stored: &[u8]) -> Option<(&[u8], u64)> {
    let (mut key, mut bytes) = (&[][..], 0);
    while !stored.is_empty() {
        let (field, wire_type) = decode_key(&mut stored).ok()?;
        let number = decode_varint(&mut stored).ok()?;
        if wire_type == WireType::LengthDelimited {
            let content = stored.split_off(..usize::try_from(number).ok()?)?;
            key = if field == KEY_FIELD { content } else { key };
            bytes += if matches!(field, KEY_FIELD | VALUE_FIELD) { number } else { 0 };
        }
    }
    Some((key, bytes))
}

fn bytes_at(store: &Snapshot, values: &ValueReader<'_>, at: Revision) -> Result<u64, ReadError> {
    let stored = store.value(values, at)?;
    measured(&stored.0).map(|(_, bytes)| bytes).ok_or(ReadError::Damaged(at))
}

/// Returns the total size of `key` and its value at main revision `at`, or `None` if the key did
/// not exist.
pub fn stored_bytes(
    store: &Snapshot,
    values: &ValueReader<'_>,
    key: &[u8],
    at: i64,
) -> Result<Option<u64>, ReadError> {
    store.find(key, at).map(|found| bytes_at(store, values, found.modified)).transpose()
}

/// Visits one slice of the changes from `from` on, each with its key and its size, which is `None`
/// for a delete. Returns the first change that remains.
fn read_changes(
    store: &Snapshot,
    values: &ValueReader<'_>,
    from: Revision,
    mut each: impl FnMut(Revision, &[u8], Option<u64>),
) -> Result<Option<Revision>, ReadError> {
    let (mut cost, mut result) = (Cost::default(), Ok(None));
    let mut visit = |revision, is_tombstone: bool, stored: &[u8]| {
        if cost.exceeds(FOLLOW_SLICE) {
            result = Ok(Some(revision));
            return ControlFlow::Break(());
        }
        cost += Cost { keys: 1, bytes: stored.len() as u64 };
        let Some((key, bytes)) = measured(stored) else {
            result = Err(ReadError::Damaged(revision));
            return ControlFlow::Break(());
        };
        each(revision, key, (!is_tombstone).then_some(bytes));
        ControlFlow::Continue(())
    };
    store.changes_from(values.view()?, from, store.revision(), &mut visit)?;
    result
}

/// The usage of one scope, summed per *name*. A key's name is its directory if the limit applies
/// per directory, and otherwise the scope's prefix. Clones of a tally share memory.
#[derive(Clone, Debug)]
pub struct Tally {
    scope: Arc<Scope>,
    sums: OrdMap<Arc<[u8]>, u64>,
    /// The total usage of the names that did not fit into `sums`. While this total is not 0, `sums`
    /// accepts no new name: some keys of that name may already be counted here, so its sum would be
    /// too low.
    uncounted: u64,
    /// The first key that is not scanned yet. `None` after the scan.
    cursor: Option<Arc<[u8]>>,
}

impl Tally {
    /// A tally that has counted nothing yet.
    pub fn new(scope: Arc<Scope>) -> Self {
        let cursor = Some(scope.prefix[..].into());
        Tally { scope, sums: OrdMap::new(), uncounted: 0, cursor }
    }

    pub fn scope(&self) -> &Arc<Scope> {
        &self.scope
    }

    pub fn is_complete(&self) -> bool {
        self.cursor.is_none()
    }

    /// Whether the tally accepts no more names.
    pub fn is_full(&self) -> bool {
        self.uncounted > 0 || self.sums.len() >= NAMES_MAX
    }

    /// Whether `name` has its own sum, or can get one.
    pub fn counts(&self, name: &[u8]) -> bool {
        !self.is_full() || self.sums.contains_key(name)
    }

    /// Directories stay in the history after their keys are deleted, so one program could use up
    /// all names. Further ones therefore count together there, instead of being refused.
    pub fn used(&self, name: &[u8]) -> u64 {
        let rest = if self.scope.measure == Measure::History { self.uncounted } else { 0 };
        self.sums.get(name).copied().unwrap_or(rest)
    }

    pub fn sums(&self) -> impl Iterator<Item = (&[u8], u64)> {
        self.sums.iter().map(|(name, sum)| (&**name, *sum))
    }

    fn change(&mut self, name: &[u8], old: u64, new: u64) {
        if old == new {
            return;
        }
        let is_full = self.is_full();
        match self.sums.get_mut(name) {
            Some(sum) if *sum + new > old => *sum = *sum + new - old,
            Some(_) => drop(self.sums.remove(name)),
            None if is_full => self.uncounted = (self.uncounted + new).saturating_sub(old),
            None => drop(self.sums.insert(name.into(), new)),
        }
    }

    fn is_history(&self) -> bool {
        self.scope.measure == Measure::History
    }

    fn scanned_name<'k>(&self, key: &'k [u8]) -> Option<&'k [u8]> {
        self.scope.name_of(key).filter(|_| self.cursor.as_deref().is_none_or(|cursor| key < cursor))
    }

    fn scan(&mut self, store: &Snapshot, values: &ValueReader<'_>) -> Result<(), ReadError> {
        let Some(from) = self.cursor.clone() else { return Ok(()) };
        let scope = self.scope.clone();
        // A prefix is UTF-8, so its last byte is never 0xFF and can be incremented.
        let end = scope.prefix.split_last().map(|(last, rest)| [rest, &[last + 1]].concat());
        let (mut read, mut stopped_at, mut failure) = (0, None, None);
        let (from, keys) = (Bound::Included(&*from), Cost::SLICE.keys as usize);
        let scan =
            store.index().visit_live(from, end.as_deref(), store.revision(), keys, |key, found| {
                if read >= Cost::SLICE.bytes {
                    stopped_at = Some(key.to_vec());
                    return false;
                }
                let Some(name) = scope.name_of(key) else { return true };
                let amount = match scope.measure {
                    Measure::Bytes => bytes_at(store, values, found.modified),
                    _ => Ok(1),
                };
                match amount {
                    Ok(amount) => {
                        read += amount;
                        self.change(name, 0, amount);
                    }
                    Err(error) => failure = Some(error),
                }
                failure.is_none()
            });
        self.cursor = stopped_at.or(scan.resume).map(Arc::from);
        failure.map_or(Ok(()), Err)
    }
}

/// The tallies of all storage limits.
#[derive(Clone, Default, Debug)]
pub struct Ledger {
    /// The first change that is not counted yet.
    next: Revision,
    /// The compaction after which the history is counted.
    compacted: i64,
    /// The first change that the scan of the history has not read. `None` before it begins.
    history_cursor: Option<Revision>,
    tallies: Vec<Tally>,
}

impl Ledger {
    /// The main revision up to which all changes are counted. The history from this revision on
    /// must be kept.
    pub fn revision(&self) -> i64 {
        self.next.main - 1
    }

    pub fn tally(&self, scope: &Scope) -> Option<&Tally> {
        self.tallies.iter().find(|tally| *tally.scope == *scope)
    }

    pub fn is_empty(&self) -> bool {
        self.tallies.is_empty()
    }

    /// Whether the ledger counts history that `store` has compacted.
    pub fn is_outdated(&self, store: &Snapshot) -> bool {
        self.compacted < store.compact_revision() && self.tallies.iter().any(Tally::is_history)
    }

    /// Whether [`Ledger::step`] has nothing to do.
    pub fn is_current(&self, store: &Snapshot) -> bool {
        self.revision() >= store.revision()
            && !self.is_outdated(store)
            && self.tallies.iter().all(Tally::is_complete)
    }

    /// Replaces the counted scopes. Scopes that were already counted keep their sums.
    pub fn set_scopes(&mut self, scopes: impl Iterator<Item = Arc<Scope>>) {
        let before = Ledger { tallies: std::mem::take(&mut self.tallies), ..*self };
        for scope in scopes {
            if self.tally(&scope).is_none() {
                self.tallies
                    .push(before.tally(&scope).cloned().unwrap_or_else(|| Tally::new(scope)));
            }
        }
        if self.tallies.iter().any(|it| it.is_history() && before.tally(&it.scope).is_none()) {
            self.forget_history();
        }
    }

    fn forget_history(&mut self) {
        self.history_cursor = None;
        for tally in self.tallies.iter_mut().filter(|tally| tally.is_history()) {
            *tally = Tally::new(tally.scope.clone());
        }
    }

    /// Forgets all sums, and begins again with a store that is at `revision`.
    pub fn restart(&mut self, revision: i64) {
        self.next = Revision::main(revision + 1);
        self.history_cursor = None;
        self.tallies.iter_mut().for_each(|tally| *tally = Tally::new(tally.scope.clone()));
    }

    /// Counts one slice of the history. If the ledger has then caught up with `store`, also runs
    /// one slice of a scan.
    ///
    /// # Errors
    /// If the store cannot be read. The ledger then needs a [`Ledger::restart`].
    pub fn step(&mut self, store: &Snapshot, values: &ValueReader<'_>) -> Result<(), ReadError> {
        if self.compacted != store.compact_revision() {
            self.compacted = store.compact_revision();
            self.forget_history();
        }
        if self.revision() < store.revision() {
            self.follow(store, values)?;
        }
        if self.revision() != store.revision() {
            return Ok(());
        }
        for tally in &mut self.tallies {
            if tally.uncounted > 0 && tally.sums.len() < NAMES_MAX * 9 / 10 {
                *tally = Tally::new(tally.scope.clone());
            }
        }
        // Key-count limits are scanned first, because they need no values to be read.
        let unfinished = self.tallies.iter_mut().filter(|tally| !tally.is_complete());
        let order = |tally: &Tally| (tally.scope.measure != Measure::Keys, tally.is_history());
        match unfinished.min_by_key(|tally| order(tally)) {
            Some(tally) if tally.is_history() => self.scan_history(store, values),
            Some(tally) => tally.scan(store, values),
            None => Ok(()),
        }
    }

    fn scan_history(
        &mut self,
        store: &Snapshot,
        values: &ValueReader<'_>,
    ) -> Result<(), ReadError> {
        let from = self.history_cursor.unwrap_or(Revision::main(self.compacted + 1));
        let mut tallies = Vec::from_iter(self.tallies.iter_mut().filter(|it| it.is_history()));
        self.history_cursor = read_changes(store, values, from, |_, key, bytes| {
            for tally in &mut tallies {
                if let Some(name) = tally.scope.name_of(key) {
                    tally.change(name, 0, tally.scope.amount(bytes));
                }
            }
        })?;
        if self.history_cursor.is_none() {
            tallies.iter_mut().for_each(|tally| tally.cursor = None);
        }
        Ok(())
    }

    fn follow(&mut self, store: &Snapshot, values: &ValueReader<'_>) -> Result<(), ReadError> {
        let mut changes = Vec::new();
        let rest = read_changes(store, values, self.next, |revision, key, bytes| {
            if self.tallies.iter().any(|tally| tally.scanned_name(key).is_some()) {
                changes.push((revision, key.to_vec(), bytes));
            }
        })?;
        for (revision, key, bytes) in changes {
            // A transaction can change a key twice. Only its last change counts.
            if store.last_change(&key, revision.main).is_some_and(|(last, _)| last == revision) {
                self.count(store, values, &key, revision.main, bytes)?;
            }
        }
        self.next = rest.unwrap_or(Revision::main(store.revision() + 1));
        Ok(())
    }

    /// Updates the tallies for a change of `key` at revision `main`. `new` is its new size, or
    /// `None` if it was deleted.
    fn count(
        &mut self,
        store: &Snapshot,
        values: &ValueReader<'_>,
        key: &[u8],
        main: i64,
        new: Option<u64>,
    ) -> Result<(), ReadError> {
        let previous = store.find(key, main - 1);
        for tally in &mut self.tallies {
            let Some(name) = tally.scanned_name(key) else { continue };
            let old = match (&previous, tally.scope.measure) {
                (Some(found), Measure::Bytes) => bytes_at(store, values, found.modified)?,
                (_, Measure::History) => 0,
                (found, _) => found.is_some().into(),
            };
            tally.change(name, old, tally.scope.amount(new));
        }
        Ok(())
    }
}
