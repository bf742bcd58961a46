//! Finds the histories of other clusters that share an ancestor with this cluster's history, as
//! after a restore at a second site. If both are being written, clients are split between two
//! clusters.

use std::collections::BTreeMap;

use super::choice::RIVALS_WITHIN_MS;
use super::layout::HistoryId;
use super::{Cause, Origin, UnixMs};

pub struct Origins(pub BTreeMap<HistoryId, Origin>);

impl Origins {
    /// Returns the earliest ancestor of `id`, following only the causes that `counts` accepts. That
    /// ancestor may have expired.
    fn root<'a>(&'a self, id: &'a HistoryId, counts: fn(Cause) -> bool) -> &'a HistoryId {
        let parent =
            |id: &&HistoryId| self.0.get(*id).filter(|it| counts(it.cause))?.parent.as_ref();
        std::iter::successors(Some(id), parent).take(self.0.len() + 1).last().unwrap_or(id)
    }

    fn first_of_cluster<'a>(&'a self, id: &'a HistoryId) -> &'a HistoryId {
        self.root(id, |cause| cause == Cause::Gap)
    }

    /// Returns the histories of other clusters that share an ancestor with `own`.
    pub fn relatives<'a>(
        &'a self,
        own: &'a HistoryId,
    ) -> impl Iterator<Item = (&'a HistoryId, &'a Origin)> {
        self.0.iter().filter(move |(id, _)| {
            self.root(id, |_| true) == self.root(own, |_| true)
                && self.first_of_cluster(id) != self.first_of_cluster(own)
        })
    }

    /// Returns the cutoff time: a related history written after it counts as running concurrently
    /// with `own`.
    ///
    /// The cutoff is normally an hour ago. For an hour after its start, a member also looks back to
    /// `first_head`, the end of its history at that start, because an old site that comes back may
    /// find its successor idle.
    pub fn rivals_after(
        &self,
        own: &HistoryId,
        now: UnixMs,
        started: UnixMs,
        first_head: UnixMs,
    ) -> UnixMs {
        let recent = now.saturating_sub(RIVALS_WITHIN_MS);
        let recent = if started > recent { recent.min(first_head) } else { recent };
        self.0.get(self.first_of_cluster(own)).map_or(recent, |first| recent.max(first.start.time))
    }
}

#[cfg(test)]
mod tests {
    use super::super::{DAY, Head};
    use super::*;

    fn id(day: i64) -> HistoryId {
        HistoryId::new(day * DAY, 0)
    }

    #[test]
    fn only_another_cluster_with_the_same_past_is_a_rival_and_only_while_it_writes() {
        let origin = |(day, cause, parent): (i64, Cause, Option<i64>)| {
            let start = Head { time: day * DAY, ..Head::default() };
            (id(day), Origin { cluster: 1, cause, parent: parent.map(id), start })
        };
        // History 1 has expired.
        let all = [
            (2, Cause::Gap, Some(1)),
            (3, Cause::Restore, Some(2)),
            (4, Cause::Gap, Some(3)),
            (5, Cause::Founding, None),
        ];
        let origins = Origins(all.map(origin).into());
        let relatives = |day| Vec::from_iter(origins.relatives(&id(day)).map(|(id, _)| id.clone()));
        assert_eq!([2, 4, 5].map(relatives), [vec![id(3), id(4)], vec![id(2)], vec![]]);

        let (now, hour_ago) = (9 * DAY, 9 * DAY - RIVALS_WITHIN_MS);
        assert_eq!(origins.rivals_after(&id(2), now, now, 2 * DAY), 2 * DAY);
        assert_eq!(origins.rivals_after(&id(2), now, hour_ago, 2 * DAY), hour_ago);
        // What the old site wrote before the restore does not count.
        assert_eq!(origins.rivals_after(&id(4), 3 * DAY, 3 * DAY, 3 * DAY), 3 * DAY);
    }
}
