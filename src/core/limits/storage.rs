//! Decides whether a write fits under `max-bytes`, `max-keys` or `max-history-bytes`.
//!
//! At the limit, new keys are refused. Overwrites are allowed up to 25 % above it, because
//! Kubernetes updates many objects in order to delete them. Every put adds to the history, so that
//! limit refuses all puts.

use std::collections::BTreeMap;

use smallvec::SmallVec;

use super::demand::directory;
use super::{Each, Excess, Measure, Rule, Tally};

/// What a put adds to the history besides its key and value: the store's own fields and row key,
/// for that revision and for the delete that may follow it.
pub const REVISION_BYTES: u64 = 128;
/// The multiple of a limit up to which overwrites may grow existing values.
const OVERWRITE_SHARE: f64 = 1.25;
/// An upper bound for the bytes that Kubernetes adds when it marks an object for deletion.
const MARK_BYTES: u64 = 256;
/// The remaining quota is divided into this many parts. No usual cluster has that many members.
const ROOM_PARTS: f64 = 8.0;
/// The smallest window of bytes in flight. A smaller one would delay ordinary writes near a limit.
const WINDOW_BYTES_MIN: f64 = (2 << 20) as f64;

/// The keys that one limit covers, and the measure that it counts.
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
    /// The total size of the key and the new value.
    pub bytes: u64,
    /// The total size of the key and its current value, or `None` if the put creates the key.
    pub old_bytes: Option<u64>,
}

/// How much a request adds to the usage of one name under a limit.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Growth<'a> {
    pub name: &'a [u8],
    pub amount: u64,
    pub creates: bool,
}

impl Scope {
    /// Returns the scope of a storage limit of `rule`. Each key belongs to the rule in `all` with
    /// the longest matching prefix. A rule that only warns takes no keys from an enforcing rule, or
    /// adding it would lift a limit.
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

    /// Returns the name under which `key` is counted, or `None` if it is outside this scope.
    pub fn name_of<'k>(&self, key: &'k [u8]) -> Option<&'k [u8]> {
        let length = self.prefix.len();
        (key.starts_with(&self.prefix) && !self.except.iter().any(|it| key.starts_with(it)))
            .then(|| if self.is_per_directory { directory(key, length) } else { &key[..length] })
    }

    /// Returns how much a key of this size counts towards the limit. `None` stands for a key that
    /// does not exist.
    pub(super) fn amount(&self, bytes: Option<u64>) -> u64 {
        bytes.map_or(0, |bytes| match self.measure {
            Measure::Keys => 1,
            Measure::History => bytes + REVISION_BYTES,
            _ => bytes,
        })
    }

    /// Returns how much `puts` add to each name. Their keys must be distinct.
    pub fn growth<'a>(&self, puts: &[Put<'a>]) -> SmallVec<Growth<'a>, 1> {
        let of_put = |put: &Put<'a>| {
            let freed = put.old_bytes.filter(|_| self.measure != Measure::History);
            let amount = self.amount(Some(put.bytes)).saturating_sub(self.amount(freed));
            let growth =
                Growth { name: self.name_of(put.key)?, amount, creates: put.old_bytes.is_none() };
            (amount > 0).then_some(growth)
        };
        let mut all: SmallVec<Growth<'a>, 1> = puts.iter().filter_map(of_put).collect();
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
    /// For each name that is too full even for overwrites, the usage up to which small updates are
    /// still allowed.
    ceilings: BTreeMap<Box<[u8]>, f64>,
}

impl Reservations {
    /// Returns the usage of a name after `growth` and all writes in flight.
    pub fn use_after(&self, tally: &Tally, growth: Growth<'_>) -> f64 {
        let in_flight = self.in_flight.get(growth.name).copied().unwrap_or(0);
        (tally.used(growth.name) + in_flight + growth.amount) as f64
    }

    /// Whether a further write to `name` should wait for the writes in flight.
    ///
    /// No member sees another's writes in flight, so each could use up the entire remaining quota.
    /// Each member therefore uses only a fraction of the remaining quota at a time.
    pub fn is_busy(&self, tally: &Tally, max: f64, name: &[u8]) -> bool {
        let window = ((max - tally.used(name) as f64) / ROOM_PARTS).max(WINDOW_BYTES_MIN);
        tally.scope().measure.is_bytes()
            && self.in_flight.get(name).is_some_and(|in_flight| *in_flight as f64 >= window)
    }

    /// Decides whether `growth` fits under `max`.
    ///
    /// A prefix can be far above a limit that was added after a flood of writes. Kubernetes still
    /// has to mark its objects for deletion, each in a transaction. Such small updates may
    /// therefore add another quarter of what the prefix held when the first one arrived.
    pub fn judge(
        &mut self,
        tally: &Tally,
        max: f64,
        growth: Growth<'_>,
        is_txn: bool,
    ) -> Result<(), Excess> {
        let is_history = tally.scope().measure == Measure::History;
        if !is_history && !tally.counts(growth.name) {
            return if growth.creates { Err(Excess::TooManyNames) } else { Ok(()) };
        }
        let after = self.use_after(tally, growth);
        let ceiling = match growth {
            _ if is_history => max,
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
