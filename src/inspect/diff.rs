//! Compares two states of a key or a prefix.

use std::cmp::Ordering;

use bytes::Bytes;
use quorate_proto::KeyValue;

use crate::reader::{Budget, Reader};
use crate::scope::Scope;
use crate::{Change, Diff, DiffRequest, Error, Inspector, Value, rows};

/// A page ends once its values have this many bytes.
const PAGE_BYTES: usize = 4 << 20;

/// An earlier state of the keys, from a source such as a backup. Its revisions need not match the
/// cluster's.
pub struct Saved(Vec<KeyValue>);

impl Saved {
    /// `pairs` must contain every key in the compared range exactly once, in any order. Keys
    /// outside the range are ignored.
    pub fn new(mut pairs: Vec<KeyValue>) -> Self {
        pairs.sort_by(|a, b| a.key.cmp(&b.key));
        Saved(pairs)
    }
}

impl Value {
    pub(crate) fn whole(pair: &KeyValue) -> Value {
        Value::of(pair, usize::MAX)
    }

    /// Copies at most `bytes_max` bytes of the value. A slice would keep the entire response in
    /// memory.
    pub(crate) fn of(pair: &KeyValue, bytes_max: usize) -> Value {
        Value {
            value: Bytes::copy_from_slice(&pair.value[..pair.value.len().min(bytes_max)]),
            value_bytes: pair.value.len() as u64,
            create_revision: pair.create_revision,
            mod_revision: pair.mod_revision,
            version: pair.version,
            lease: pair.lease,
        }
    }
}

impl Change {
    /// Returns the total size of the key and both values.
    pub(crate) fn bytes(&self) -> usize {
        self.key.len()
            + self.before.iter().chain(&self.after).map(|it| it.value.len()).sum::<usize>()
    }
}

/// One side of a comparison, which yields its keys in order.
pub(crate) enum Side<'a> {
    Live(Box<Reader<'a>>),
    Saved(&'a [KeyValue], &'a Scope),
}

impl Side<'_> {
    async fn peek(&mut self) -> Result<Option<&KeyValue>, Error> {
        match self {
            Side::Live(reader) => reader.peek().await,
            Side::Saved(pairs, scope) => {
                // Skip the keys that the caller may not read. The cluster hides them, so they would
                // all appear deleted.
                let hidden =
                    pairs.iter().take_while(|it| !scope.readable.contains(&it.key)).count();
                *pairs = &pairs[hidden..];
                Ok(pairs.first())
            }
        }
    }

    fn pop(&mut self) -> Option<KeyValue> {
        match self {
            Side::Live(reader) => reader.pop(),
            Side::Saved(pairs, _) => pairs.split_off_first().cloned(),
        }
    }

    fn should_stop(&self, budget: &Budget) -> bool {
        matches!(self, Side::Live(reader) if reader.should_stop(budget))
    }
}

/// A key that exists in at least one of the two states.
pub(crate) struct Compared {
    key: Bytes,
    before: Option<KeyValue>,
    after: Option<KeyValue>,
}

impl Compared {
    pub async fn next(before: &mut Side<'_>, after: &mut Side<'_>) -> Result<Option<Self>, Error> {
        let (order, key) = match (before.peek().await?, after.peek().await?) {
            (None, None) => return Ok(None),
            (Some(only), None) => (Ordering::Less, only.key.clone()),
            (None, Some(only)) => (Ordering::Greater, only.key.clone()),
            (Some(a), Some(b)) => (a.key.cmp(&b.key), (&a.key).min(&b.key).clone()),
        };
        let before = order.is_le().then(|| before.pop()).flatten();
        Ok(Some(Compared { key, before, after: order.is_ge().then(|| after.pop()).flatten() }))
    }

    /// Returns the change, or `None` if the value and the lease are equal in both states.
    pub fn change(&self) -> Option<Change> {
        let sides = [&self.before, &self.after].map(Option::as_ref);
        let [old, new] = sides.map(|side| side.map(|pair| (&pair.value, pair.lease)));
        (old != new).then(|| {
            let [before, after] = sides.map(|side| side.map(Value::whole));
            Change { key: Bytes::copy_from_slice(&self.key), before, after }
        })
    }
}

impl Inspector {
    /// Opens one side of a comparison at the key `start`. It reads from `saved` if given, otherwise
    /// from the cluster at `revision`.
    pub(crate) async fn side<'a>(
        &'a self,
        scope: &'a Scope,
        start: &Bytes,
        revision: i64,
        saved: Option<&'a Saved>,
    ) -> Result<Side<'a>, Error> {
        match saved {
            Some(Saved(pairs)) => {
                Ok(Side::Saved(&pairs[pairs.partition_point(|it| it.key < *start)..], scope))
            }
            None if revision == 0 => Err(Error::Invalid("no earlier revision is given".into())),
            None => {
                let revision = self.resolve(scope, revision).await?;
                let spans = scope.readable.starting(start);
                Ok(Side::Live(Box::new(Reader::new(self, spans, revision, !scope.is_quorate()))))
            }
        }
    }

    /// Returns a page of the differences between two revisions, or between `old` and a revision.
    ///
    /// # Errors
    /// If the request is invalid, a revision cannot be read, or a call fails.
    pub async fn diff(&self, request: &DiffRequest, old: Option<&Saved>) -> Result<Diff, Error> {
        let (budget, limit) = (Budget::start(), rows(request.limit));
        let scope = self.scope(&request.keys).await?;
        let to = self.resolve(&scope, request.to).await?;
        let mut before = self.side(&scope, &request.start, request.from, old).await?;
        let mut after = self.side(&scope, &request.start, to, None).await?;
        let mut diff = Diff { to, changes: Vec::new(), next: None, restricted: scope.restricted };
        let (mut bytes, mut has_begun) = (0, false);
        while let Some(compared) = Compared::next(&mut before, &mut after).await? {
            let is_late = has_begun && (before.should_stop(&budget) || after.should_stop(&budget));
            let change = compared.change();
            if is_late || change.is_some() && (diff.changes.len() >= limit || bytes >= PAGE_BYTES) {
                diff.next = Some(compared.key);
                break;
            }
            bytes += change.as_ref().map_or(0, Change::bytes);
            diff.changes.extend(change);
            has_begun = true;
        }
        Ok(diff)
    }
}
