//! A summary of the keys below a node, which lets counts and visits skip the subtree.

use super::History;

/// Summarises the live keys of a subtree, a leaf or a single history. Overwriting a live key does
/// not change the summary.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub(super) struct Summary {
    /// The number of keys that exist now.
    pub(super) live: usize,
    /// The set of live keys has not changed after this main revision. The value may be later than
    /// the last creation or deletion, because compaction raises it to the revision of the change
    /// that it keeps, and both halves of a split leaf inherit it.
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

    /// The number of keys that exist at main revision `at`, or `None` if the set of live keys may
    /// have changed since.
    pub(super) fn live_at(self, at: i64) -> Option<usize> {
        (self.stable_since <= at).then_some(self.live)
    }

    pub(super) fn add(&mut self, part: Summary) {
        self.live += part.live;
        self.stable_since = self.stable_since.max(part.stable_since);
    }

    /// Updates the summary after a child or key changed from `before` to `after`.
    pub(super) fn replace(&mut self, before: Summary, after: Summary) {
        self.live -= before.live;
        self.add(after);
    }
}
