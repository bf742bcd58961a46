//! Reads keys at a revision: docs/etcd/api.md, "Range".

use std::ops::Bound;

use bytes::Bytes;
use quorate_proto::KeyValueBytes;
use quorate_proto::etcdserverpb::RangeRequest;
use quorate_proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use quorate_proto::mvccpb::KeyValue;
use smallvec::SmallVec;

use super::encoding::KeyValueRef;
use super::key_index::KeyRevision;
use super::{KeyRange, ReadError, Snapshot, ValueReader};

/// A read of more pairs than this is long. So many take a millisecond or so if they are in memory.
pub const SHORT_KEYS_MAX: usize = 1000;

/// The result of a range read.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct RangeResult {
    /// The encoded pairs, in the requested order.
    pub kvs: Vec<KeyValueBytes>,
    /// Whether more keys than the limit remained after filtering.
    pub more: bool,
    /// Keys in the range at that revision, ignoring limit and filters.
    pub count: i64,
}

struct Row {
    found: KeyRevision,
    /// Only if keys are answered without values.
    key: Option<Box<[u8]>>,
    /// The value, if it was read ahead to sort by it. It is boxed, because most ranges have very many rows without such
    /// a value.
    value: Option<Box<(KeyValueBytes, Bytes)>>,
}

impl Snapshot {
    /// Calls `visit` with each key of the range that exists at main revision `at`, in order, until
    /// it answers false.
    pub fn visit(
        &self,
        range: KeyRange<'_>,
        at: i64,
        mut visit: impl FnMut(&[u8], KeyRevision) -> bool,
    ) {
        let at = at.min(self.revision);
        self.index.visit(Bound::Included(range.from), range.to, |key, history| {
            history.get(at).is_none_or(|found| visit(key, found))
        });
    }

    /// The number of keys between the bounds that exist at main revision `at`.
    pub(crate) fn count(&self, from: Bound<&[u8]>, to: Option<&[u8]>, at: i64) -> usize {
        self.index.count_live(from, to, at, usize::MAX).live
    }

    /// Answers a range request; its `revision` is the caller's to check where it must fail before
    /// the read, but it is checked here too.
    ///
    /// # Errors
    /// `Compacted`, `Future`, `Superseded`, `Storage`.
    pub fn range(
        &self,
        values: &ValueReader<'_>,
        request: &RangeRequest,
    ) -> Result<RangeResult, ReadError> {
        self.select(values, request, true)
    }

    /// Like [`Snapshot::range`], but may skip the keys beyond the limit. So `count` covers the whole range only if
    /// `more` is false.
    ///
    /// # Errors
    /// As [`Snapshot::range`].
    pub fn page(
        &self,
        values: &ValueReader<'_>,
        request: &RangeRequest,
    ) -> Result<RangeResult, ReadError> {
        self.select(values, request, false)
    }

    /// Whether a request may read more than [`SHORT_KEYS_MAX`] pairs. Deleted keys that the index still has count too.
    ///
    /// A low limit makes a request short, even if it has to sort many keys: locks ask so, and the index is enough for that.
    pub fn is_long(&self, request: &RangeRequest) -> bool {
        let Some(range) = KeyRange::of(&request.key, &request.range_end) else { return false };
        let is_limited = (1..=SHORT_KEYS_MAX as i64).contains(&request.limit)
            && request.sort_target != SortTarget::Value as i32;
        if request.count_only || is_limited {
            return false;
        }
        let mut keys = 0;
        self.index.visit(Bound::Included(range.from), range.to, |_, _| {
            keys += 1;
            keys <= SHORT_KEYS_MAX
        });
        keys > SHORT_KEYS_MAX
    }

    fn select(
        &self,
        values: &ValueReader<'_>,
        request: &RangeRequest,
        counted: bool,
    ) -> Result<RangeResult, ReadError> {
        let at = if request.revision <= 0 { self.revision } else { request.revision };
        self.check_readable(at)?;
        let order = SortOrder::try_from(request.sort_order).unwrap_or(SortOrder::None);
        let target = SortTarget::try_from(request.sort_target).unwrap_or(SortTarget::Key);
        let limit = usize::try_from(request.limit).unwrap_or(0);
        let filtered = request.min_mod_revision != 0
            || request.max_mod_revision != 0
            || request.min_create_revision != 0
            || request.max_create_revision != 0;
        let in_key_order =
            order == SortOrder::None || (order == SortOrder::Ascend && target == SortTarget::Key);
        let fetch = if limit > 0 && !filtered && in_key_order { limit + 1 } else { usize::MAX };

        let keys_only = request.keys_only && target != SortTarget::Value;

        let range = KeyRange::of(&request.key, &request.range_end);
        if request.count_only {
            let count = match range {
                Some(range) => self.count(Bound::Included(range.from), range.to, at),
                None => usize::from(self.find(&request.key, at).is_some()),
            };
            return Ok(RangeResult { count: count as i64, ..RangeResult::default() });
        }
        // Most reads are of one key.
        let mut rows: SmallVec<[Row; 1]> = SmallVec::new();
        let mut last = Vec::new();
        let mut add = |key: &[u8], found| {
            rows.push(Row { found, key: keys_only.then(|| key.into()), value: None });
            if rows.len() == fetch {
                last.extend_from_slice(key);
            }
            rows.len() < fetch
        };
        match range {
            Some(range) => self.visit(range, at, add),
            None => {
                if let Some(found) = self.find(&request.key, at) {
                    add(&request.key, found);
                }
            }
        }
        let mut count = rows.len() as i64;
        if counted
            && rows.len() == fetch
            && let Some(range) = range
        {
            count += self.count(Bound::Excluded(&last), range.to, at) as i64;
        }
        if filtered {
            rows.retain(|row| passes(request, &row.found));
        }
        if order != SortOrder::None || target != SortTarget::Key {
            self.sort(values, &mut rows, order, target)?;
        }
        let more = limit > 0 && rows.len() > limit;
        if more {
            rows.truncate(limit);
        }
        let mut kvs = Vec::with_capacity(rows.len());
        for row in rows {
            kvs.push(match (row.key, row.value) {
                (Some(key), _) => {
                    let KeyRevision { modified, created, version } = row.found;
                    let (create_revision, mod_revision) = (created, modified.main);
                    let (key, rest) = (&*key, KeyValueRef::default());
                    KeyValueRef { key, create_revision, mod_revision, version, ..rest }.encode()
                }
                (None, Some(read)) if request.keys_only => {
                    let kv = read.0.parse().map_err(|_| ReadError::Damaged(row.found.modified))?;
                    KeyValueBytes::from(&KeyValue { value: Bytes::new(), ..kv })
                }
                (None, Some(read)) => read.0,
                (None, None) => self.value(values, row.found.modified)?,
            });
        }
        Ok(RangeResult { kvs, more, count })
    }

    /// Sorts rows that are in the order of their keys. Ties stay in this order in both directions.
    fn sort(
        &self,
        values: &ValueReader<'_>,
        rows: &mut [Row],
        order: SortOrder,
        target: SortTarget,
    ) -> Result<(), ReadError> {
        if target == SortTarget::Key {
            if order == SortOrder::Descend {
                rows.reverse();
            }
            return Ok(());
        }
        if target == SortTarget::Value {
            for row in rows.iter_mut() {
                let stored = self.value(values, row.found.modified)?;
                let kv = stored.parse().map_err(|_| ReadError::Damaged(row.found.modified))?;
                row.value = Some(Box::new((stored, kv.value)));
            }
        }
        fn value(row: &Row) -> Option<&Bytes> {
            row.value.as_ref().map(|read| &read.1)
        }
        let compare = |a: &Row, b: &Row| match target {
            SortTarget::Key => std::cmp::Ordering::Equal,
            SortTarget::Version => a.found.version.cmp(&b.found.version),
            SortTarget::Create => a.found.created.cmp(&b.found.created),
            SortTarget::Mod => a.found.modified.main.cmp(&b.found.modified.main),
            SortTarget::Value => value(a).cmp(&value(b)),
        };
        if order == SortOrder::Descend {
            rows.sort_by(|a, b| compare(b, a));
        } else {
            rows.sort_by(compare);
        }
        Ok(())
    }
}

/// Whether a found key lies within the request's revision bounds. A bound of 0 is off.
fn passes(request: &RangeRequest, found: &KeyRevision) -> bool {
    let within =
        |value: i64, min: i64, max: i64| (max == 0 || value <= max) && (min == 0 || value >= min);
    within(found.modified.main, request.min_mod_revision, request.max_mod_revision)
        && within(found.created, request.min_create_revision, request.max_create_revision)
}
