//! A reference model of etcd's keys, with digests in place of their values. It shares no code with
//! Quorate's MVCC store, so it can be used to check that store.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher};

use quorate_proto::{KeyValue, KeyValueBytes};

use crate::report::{Stop, failed};

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct KeyState {
    pub revision: i64,
    pub lease: i64,
    pub value_bytes: usize,
    /// A hash of the value, the version and the create revision.
    digest: u64,
}

impl KeyState {
    fn of(pair: &KeyValue) -> Self {
        let mut hasher = DefaultHasher::new();
        (&pair.value, pair.version, pair.create_revision).hash(&mut hasher);
        let (revision, value_bytes) = (pair.mod_revision, pair.value.len());
        KeyState { revision, lease: pair.lease, value_bytes, digest: hasher.finish() }
    }
}

/// A put, or a delete if `state` is `None`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Change {
    pub revision: i64,
    /// A copy, so that the buffer with the value can be freed.
    pub key: Box<[u8]>,
    pub state: Option<KeyState>,
}

impl Change {
    pub fn new(pair: &KeyValue, is_delete: bool) -> Self {
        let state = (!is_delete).then(|| KeyState::of(pair));
        Change { revision: pair.mod_revision, key: pair.key[..].into(), state }
    }

    /// Returns the failure for a mismatch at this change.
    pub fn differs(&self, how: &str) -> Stop {
        failed(format!("key \"{}\" at revision {}: {how}", self.key.escape_ascii(), self.revision))
    }
}

/// Fails at the first difference between two lists of changes.
pub fn compare(etcd: &[Change], copy: &[Change]) -> Result<(), Stop> {
    let equal = etcd.iter().zip(copy).take_while(|(a, b)| a == b).count();
    let is_in_etcd = |ours: &Change| etcd.iter().any(|theirs| theirs.key == ours.key);
    Err(match (etcd.get(equal), copy.get(equal)) {
        (None, None) => return Ok(()),
        (Some(theirs), Some(ours)) if theirs.key == ours.key => {
            theirs.differs("the copy has another value, version, revision or lease than etcd")
        }
        (Some(theirs), Some(ours)) if is_in_etcd(ours) => theirs.differs("the copy lacks it"),
        (Some(theirs), Some(ours)) => {
            theirs.differs(&format!("the copy has \"{}\" in its place", ours.key.escape_ascii()))
        }
        (Some(theirs), None) => theirs.differs("the copy lacks it"),
        (None, Some(ours)) => ours.differs("only the copy has it"),
    })
}

/// The live keys at `revision`.
pub struct Expected {
    pub revision: i64,
    pub keys: BTreeMap<Box<[u8]>, KeyState>,
}

impl Expected {
    pub fn apply(&mut self, Change { revision, key, state }: Change) {
        self.revision = self.revision.max(revision);
        match state {
            // A restore bumps the revision with a row that has an empty key.
            Some(state) if !key.is_empty() => self.keys.insert(key, state),
            _ => self.keys.remove(&key),
        };
    }

    /// Compares all keys with what `range` returns for a key and a range end. The key space is
    /// split into bounded ranges instead of using a limit, because etcd counts all remaining keys
    /// for each limited page.
    pub fn compare(
        &self,
        mut range: impl FnMut(&[u8], &[u8]) -> Result<Vec<KeyValueBytes>, Stop>,
    ) -> Result<(), Stop> {
        const PAGE_KEYS: usize = 1000;
        const PAGE_BYTES: usize = 2 << 20;
        let (mut keys, mut from) = (self.keys.iter().peekable(), &[0][..]);
        loop {
            let (mut page, mut bytes) = (Vec::new(), 0);
            while let Some((key, state)) =
                keys.next_if(|_| page.len() < PAGE_KEYS && bytes < PAGE_BYTES)
            {
                bytes += state.value_bytes;
                page.push(Change {
                    revision: state.revision,
                    key: key.clone(),
                    state: Some(*state),
                });
            }
            let end = keys.peek().map(|&(key, _)| &key[..]);
            let mut found = Vec::new();
            for pair in range(from, end.unwrap_or(&[0]))? {
                found.push(Change::new(&pair.parse()?, false));
            }
            compare(&page, &found)?;
            let Some(end) = end else { return Ok(()) };
            from = end;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_changed_missing_or_extra_key_is_named_on_any_page() {
        let pair = |n: i64| KeyValue {
            key: format!("k{n:04}").into(),
            mod_revision: n,
            ..KeyValue::default()
        };
        let mut expected = Expected { revision: 1, keys: BTreeMap::new() };
        (1..=2500).for_each(|n| expected.apply(Change::new(&pair(n), false)));
        let with = |change: &dyn Fn(&mut Vec<KeyValue>)| {
            let mut copy = Vec::from_iter((1..=2500).map(pair));
            change(&mut copy);
            let compared = expected.compare(|from, end| {
                let inside =
                    copy.iter().filter(|it| it.key >= from && (end == [0] || it.key < end));
                Ok(inside.map(KeyValueBytes::from).collect())
            });
            compared.err().map(|stop| stop.reason).unwrap_or_default()
        };
        assert_eq!(with(&|_| ()), "");
        assert!(with(&|copy| copy[1000].value = "x".into()).contains("\"k1001\" at revision 1001"));
        assert!(with(&|copy| copy[5].lease = 1).contains("k0006"));
        assert!(with(&|copy| drop(copy.remove(1999))).contains("2000: the copy lacks it"));
        assert!(with(&|copy| copy.insert(0, pair(0))).contains("k0000"));
        assert!(with(&|copy| copy.push(pair(9999))).contains("9999: only the copy has it"));
    }
}
