//! The verdict on a write under `max-bytes` or `max-keys`.
//!
//! At the limit, creations are refused. Overwrites go on for another quarter, because Kubernetes
//! updates many objects in order to delete them.

use std::collections::BTreeMap;

use smallvec::SmallVec;

use super::demand::directory;
use super::{Each, Excess, Measure, Rule, Tally};

/// The share of a limit up to which values may grow.
const OVERWRITE_SHARE: f64 = 1.25;
/// More than Kubernetes adds to an object when it marks it for deletion.
const MARK_BYTES: u64 = 256;
/// More than the members of any usual cluster.
const ROOM_PARTS: f64 = 8.0;
/// Less would hold ordinary writes up near a limit.
const WINDOW_BYTES_MIN: f64 = (2 << 20) as f64;

/// The keys that one limit counts, and what it counts of them.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Scope {
    pub measure: Measure,
    pub(super) prefix: Vec<u8>,
    is_per_directory: bool,
    /// The longer prefixes that have a limit of their own.
    except: Vec<Vec<u8>>,
}

/// A put of a request.
#[derive(Clone, Copy, Debug)]
pub struct Put<'a> {
    pub key: &'a [u8],
    /// Of the key and the new value.
    pub bytes: u64,
    /// Of the key and its current value. `None` for a creation.
    pub old_bytes: Option<u64>,
}

/// What a request adds to one name of a limit.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Growth<'a> {
    pub name: &'a [u8],
    pub amount: u64,
    pub creates: bool,
}

impl Scope {
    /// The scope of a storage limit of `rule`. The longest prefix among `all` decides on a key. A
    /// rule that only warns takes no key from one that refuses, or adding it would lift a limit.
    pub fn of<'r>(rule: &Rule, measure: Measure, all: impl Iterator<Item = &'r Rule>) -> Scope {
        let prefix = rule.prefix.as_deref().unwrap_or_default();
        let rivals = all.filter(|it| it.max(measure).is_some() && (rule.warns || !it.warns));
        let longer = rivals.filter_map(|rival| rival.prefix.as_deref());
        let longer = longer.filter(|it| it.len() > prefix.len() && it.starts_with(prefix));
        let mut except = Vec::from_iter(longer.map(|it| it.as_bytes().to_vec()));
        except.sort();
        except.dedup();
        let is_per_directory = rule.each == Some(Each::Directory);
        Scope { measure, prefix: prefix.into(), is_per_directory, except }
    }

    /// The name under which `key` is counted, if it is.
    pub fn name_of<'k>(&self, key: &'k [u8]) -> Option<&'k [u8]> {
        let length = self.prefix.len();
        (key.starts_with(&self.prefix) && !self.except.iter().any(|it| key.starts_with(it)))
            .then(|| if self.is_per_directory { directory(key, length) } else { &key[..length] })
    }

    /// What a key of this size counts as. `None` is a key that does not exist.
    pub(super) fn amount(&self, bytes: Option<u64>) -> u64 {
        bytes.map_or(0, |bytes| if self.measure == Measure::Bytes { bytes } else { 1 })
    }

    /// The growth of each name by `puts`, whose keys are distinct.
    pub fn growth<'a>(&self, puts: &[Put<'a>]) -> SmallVec<[Growth<'a>; 1]> {
        let of_put = |put: &Put<'a>| {
            let amount = self.amount(Some(put.bytes)).saturating_sub(self.amount(put.old_bytes));
            let growth =
                Growth { name: self.name_of(put.key)?, amount, creates: put.old_bytes.is_none() };
            (amount > 0).then_some(growth)
        };
        let mut all: SmallVec<[Growth<'a>; 1]> = puts.iter().filter_map(of_put).collect();
        all.sort_by_key(|growth| growth.name);
        all.dedup_by(|next, first| {
            let is_same = next.name == first.name;
            if is_same {
                first.amount += next.amount;
                first.creates |= next.creates;
            }
            is_same
        });
        all
    }
}

/// The growth that a limit has admitted on this member, and that is not applied yet.
#[derive(Default, Debug)]
pub struct Reservations {
    in_flight: BTreeMap<Box<[u8]>, u64>,
    /// For each name that is too full even for overwrites: how far small ones may still take it.
    ceilings: BTreeMap<Box<[u8]>, f64>,
}

impl Reservations {
    /// The use of a name after `growth` and all writes in flight.
    pub fn use_after(&self, tally: &Tally, growth: Growth<'_>) -> f64 {
        let in_flight = self.in_flight.get(growth.name).copied().unwrap_or(0);
        (tally.used(growth.name) + in_flight + growth.amount) as f64
    }

    /// Whether a further write to `name` should wait for those in flight.
    ///
    /// No member sees the writes in flight on another, and each could fill all the room that is left.
    /// So each takes only a part of that room at a time.
    pub fn is_busy(&self, tally: &Tally, max: f64, name: &[u8]) -> bool {
        let window = ((max - tally.used(name) as f64) / ROOM_PARTS).max(WINDOW_BYTES_MIN);
        tally.scope().measure == Measure::Bytes
            && self.in_flight.get(name).is_some_and(|in_flight| *in_flight as f64 >= window)
    }

    /// Decides whether `growth` fits under `max`.
    ///
    /// A prefix can be far above a limit that came after the flood. Kubernetes still has to mark
    /// its objects for deletion, each in a transaction. So such small updates get another quarter
    /// of what the prefix held when the first one came.
    pub fn judge(
        &mut self,
        tally: &Tally,
        max: f64,
        growth: Growth<'_>,
        is_txn: bool,
    ) -> Result<(), Excess> {
        if !tally.counts(growth.name) {
            return if growth.creates { Err(Excess::TooManyNames) } else { Ok(()) };
        }
        let after = self.use_after(tally, growth);
        let ceiling = match growth {
            Growth { creates: true, .. } => max,
            Growth { name, amount: ..=MARK_BYTES, .. }
                if is_txn && after > max * OVERWRITE_SHARE =>
            {
                *self.ceilings.entry(name.into()).or_insert(after * OVERWRITE_SHARE)
            }
            _ => max * OVERWRITE_SHARE,
        };
        if after <= ceiling { Ok(()) } else { Err(Excess::Over(tally.scope().measure)) }
    }

    pub fn reserve(&mut self, name: &[u8], amount: u64) {
        *self.in_flight.entry(name.into()).or_default() += amount;
    }

    /// Ends a reservation, once its write is applied or has failed.
    pub fn release(&mut self, name: &[u8], amount: u64) {
        match self.in_flight.get_mut(name) {
            Some(in_flight) if *in_flight > amount => *in_flight -= amount,
            _ => drop(self.in_flight.remove(name)),
        }
    }

    /// Forgets the ceilings of the names that are within the limit again.
    pub fn tidy(&mut self, tally: &Tally, max: f64) {
        self.ceilings.retain(|name, _| tally.used(name) as f64 > max);
    }
}
