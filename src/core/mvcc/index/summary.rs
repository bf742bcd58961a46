//! What a node knows of all its keys, so that a count or a visit need not look at them.

use super::History;

/// The live keys of a subtree, a leaf or a single history. An overwrite does not change it.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub(super) struct Summary {
    /// The number of keys that exist now.
    pub(super) live: usize,
    /// The same keys exist at each main revision from this one on. It is the last creation or deletion, or later: a
    /// compaction raises it to the change that it keeps, and both halves of a leaf inherit it.
    pub(super) stable_since: i64,
}

impl Summary {
    pub(super) fn of(history: History<'_>) -> Self {
        match history {
            History::Single(only) => Summary { live: 1, stable_since: only.modified.main },
            History::Long(history) => Summary {
                live: usize::from(history.is_alive()),
                stable_since: history.stable_since(),
            },
        }
    }

    /// The number of keys that exist at main revision `at`, if it is known.
    pub(super) fn live_at(self, at: i64) -> Option<usize> {
        (self.stable_since <= at).then_some(self.live)
    }

    pub(super) fn add(&mut self, part: Summary) {
        self.live += part.live;
        self.stable_since = self.stable_since.max(part.stable_since);
    }

    /// Follows the change of a part.
    pub(super) fn replace(&mut self, before: Summary, after: Summary) {
        self.live -= before.live;
        self.add(after);
    }
}
