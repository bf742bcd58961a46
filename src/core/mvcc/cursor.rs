//! A position in a key range, from which a scan can resume on a later snapshot.

use std::ops::Bound;

use super::key_index::KeyRevision;
use super::{KeyRange, ReadError, Snapshot};
use crate::admission::Cost;

/// The approximate memory overhead of a row. It is charged to the work budget, so that a scan step
/// over many tiny values takes no longer than other steps.
pub const ROW_OVERHEAD: usize = 64;

/// The work budget of one scan step. A step may exceed the budget by the size of one value.
pub(super) struct Meter {
    limit: Cost,
    pub spent: Cost,
}

impl Meter {
    pub fn new(limit: Cost) -> Self {
        let limit = Cost { keys: limit.keys.max(1), bytes: limit.bytes.max(1) };
        Meter { limit, spent: Cost::default() }
    }

    pub fn unlimited() -> Self {
        Meter::new(Cost { keys: u64::MAX, bytes: u64::MAX })
    }

    pub fn is_spent(&self) -> bool {
        self.spent.keys >= self.limit.keys || self.spent.bytes >= self.limit.bytes
    }

    pub fn add_row(&mut self, bytes: usize) {
        self.spent.bytes += (ROW_OVERHEAD + bytes) as u64;
    }

    fn keys_left(&self) -> usize {
        usize::try_from(self.limit.keys - self.spent.keys).unwrap_or(usize::MAX)
    }
}

/// The keys in a request's range, as of main revision `at`.
#[derive(Clone, Copy)]
pub(super) struct Keys<'a> {
    pub store: &'a Snapshot,
    pub key: &'a [u8],
    pub range_end: &'a [u8],
    pub at: i64,
}

#[derive(Default, PartialEq)]
pub(super) enum Cursor {
    #[default]
    Start,
    At(Vec<u8>),
    After(Vec<u8>),
    End,
}

impl Cursor {
    fn bound<'a>(&'a self, start: &'a [u8]) -> Option<Bound<&'a [u8]>> {
        match self {
            Cursor::Start => Some(Bound::Included(start)),
            Cursor::At(key) => Some(Bound::Included(key)),
            Cursor::After(key) => Some(Bound::Excluded(key)),
            Cursor::End => None,
        }
    }

    /// Calls `visit` with each remaining key until `visit` returns false. Returns false if the
    /// budget in `meter` ran out first.
    pub fn visit(
        &mut self,
        Keys { store, key, range_end, at }: Keys<'_>,
        meter: &mut Meter,
        mut visit: impl FnMut(&[u8], KeyRevision, &mut Meter) -> Result<bool, ReadError>,
    ) -> Result<bool, ReadError> {
        let Some(from) = self.bound(key) else { return Ok(true) };
        if meter.is_spent() {
            return Ok(false);
        }
        let Some(range) = KeyRange::of(key, range_end) else {
            if let Some(found) = store.find(key, at) {
                visit(key, found, meter)?;
            }
            meter.spent.keys += 1;
            *self = Cursor::End;
            return Ok(true);
        };
        let mut next = Ok(Cursor::End);
        let scan = store.index.visit_live(from, range.to, at, meter.keys_left(), |key, found| {
            if meter.is_spent() {
                next = Ok(Cursor::At(key.to_vec()));
                return false;
            }
            match visit(key, found, meter) {
                Ok(true) => return true,
                stop => next = stop.map(|_| Cursor::After(key.to_vec())),
            }
            false
        });
        meter.spent.keys += scan.examined as u64;
        *self = scan.resume.map_or(next?, Cursor::At);
        Ok(!matches!(self, Cursor::At(_)))
    }

    /// Adds the number of remaining keys to `count`. Returns false if the budget in `meter` ran out
    /// first.
    pub fn count(&mut self, keys: Keys<'_>, meter: &mut Meter, count: &mut usize) -> bool {
        let Keys { store, key, range_end, at } = keys;
        let Some(from) = self.bound(key) else { return true };
        if meter.is_spent() {
            return false;
        }
        let (live, examined, resume) = match KeyRange::of(key, range_end) {
            Some(range) => {
                let scan = store.index.count_live(from, range.to, at, meter.keys_left());
                (scan.live, scan.examined, scan.resume)
            }
            None => (usize::from(store.find(key, at).is_some()), 1, None),
        };
        *count += live;
        meter.spent.keys += examined as u64;
        *self = resume.map_or(Cursor::End, Cursor::At);
        *self == Cursor::End
    }
}
