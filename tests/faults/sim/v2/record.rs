//! Records each change to the v2 tree as it was first reported. Every later response must agree
//! with the record.

use std::collections::BTreeMap;
use std::ops::Range;

use quorate_core::v2::{Action, Event, Path, View};

#[derive(Default)]
pub struct Record {
    /// By index. Changes whose answer was lost are missing, until the watcher gets them.
    changes: BTreeMap<u64, (Action, View)>,
    /// The indexes of which the watcher has got all changes.
    watched: Range<u64>,
    /// The highest index that any answer has shown.
    pub seen: u64,
}

/// A node without the remaining seconds, which each member counts by its own clock.
fn timeless(node: &View) -> View {
    View { ttl: 0, ..node.clone() }
}

impl Record {
    /// The answer to a write that began after the index `seen` was shown.
    pub fn written(&mut self, event: &Event, seen: u64) -> Result<(), String> {
        if event.index() <= seen {
            return Err(format!("a write after {seen} has made {event:?}"));
        }
        if self.watched.contains(&event.index()) && !self.changes.contains_key(&event.index()) {
            return Err(format!("the watcher has missed {event:?}"));
        }
        self.add(event)
    }

    /// The next event of a watcher that has asked for all from `since` on.
    pub fn told(&mut self, event: &Event, since: u64) -> Result<(), String> {
        if event.index() < since || self.changes.range(since..event.index()).next().is_some() {
            return Err(format!("{event:?} is not the first change from {since} on"));
        }
        let first = if self.watched.end == since { self.watched.start } else { since };
        self.watched = first..event.index() + 1;
        self.add(event)
    }

    fn add(&mut self, event: &Event) -> Result<(), String> {
        self.found(&event.node.path, event.prev_node.as_ref(), event.index() - 1)?;
        self.seen = self.seen.max(event.index());
        let change = (event.action, timeless(&event.node));
        let first = self.changes.entry(event.index()).or_insert_with(|| change.clone());
        if *first == change { Ok(()) } else { Err(format!("{change:?} was {first:?} before")) }
    }

    /// A tree at `index` had this node at `path`.
    pub fn found(&mut self, path: &Path, node: Option<&View>, index: u64) -> Result<(), String> {
        self.seen = self.seen.max(index);
        let mut before = self.changes.range(..=index).rev().map(|(_, (_, node))| node);
        let Some(last) = before.find(|changed| changed.path == *path) else { return Ok(()) };
        let is_same = node.map_or(last.value.is_none(), |node| timeless(node) == *last);
        let is_unknown = |at: u64| !self.changes.contains_key(&at) && !self.watched.contains(&at);
        let may_be_later = match node {
            Some(node) => node.modified > last.modified && is_unknown(node.modified),
            None => (last.modified..=index).any(is_unknown),
        };
        match is_same || may_be_later {
            true => Ok(()),
            false => Err(format!("{path:?} is {node:?} at {index}, after the change to {last:?}")),
        }
    }
}

#[cfg(test)]
mod tests {
    use quorate_core::v2::{Expiry, Store, Timestamp};

    use super::*;

    #[test]
    fn stale_lost_and_skipped_changes_are_noticed() {
        let (mut store, path) = (Store::new(), Path::new("/1/a"));
        let [one, two, three] = [b"1", b"2", b"3"].map(|value| {
            store.set(&path, Some(value[..].into()), Expiry::default(), Timestamp(0)).unwrap()
        });
        let mut record = Record::default();
        record.written(&one, 0).unwrap();
        record.found(&path, Some(&two.node), 2).expect("the answer to a write may be lost");
        assert!(record.written(&two, 2).is_err(), "it began after it was read");
        record.written(&two, 1).unwrap();
        assert!(record.found(&path, Some(&one.node), 2).is_err(), "stale");
        assert!(record.found(&path, None, 2).is_err(), "lost");
        assert!(record.told(&three, 2).is_err(), "skipped");
        assert!(record.told(&Event { action: Action::Update, ..(*two).clone() }, 2).is_err());

        let mut record = Record::default();
        record.told(&three, 2).unwrap();
        assert!(record.written(&two, 1).is_err(), "skipped before its answer came");
    }
}
