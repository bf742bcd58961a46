//! Chooses the history to restore for a given moment.

use std::collections::BTreeMap;

use super::layout::HistoryId;
use super::{Cause, Origin, Point, UnixMs};

/// If two histories overlap in time and end less than this far apart, the operator has to choose
/// between them.
pub(super) const RIVALS_WITHIN_MS: i64 = 3_600_000;
/// An upper bound for the number of revisions that any cluster creates per millisecond.
const REVISIONS_PER_MS: i64 = 1000;
/// The smallest revision bump. It allows for a quarter of an hour of clock skew.
const BUMP_MIN: i64 = 1_000_000_000;

/// A restore target given by an operator. It selects the last state at or before that revision,
/// time or index.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Moment {
    Newest,
    Revision(i64),
    Time(UnixMs),
    Index(u64),
}

impl Moment {
    /// Whether `point` is at or before this moment.
    pub fn includes(self, point: Point) -> bool {
        match self {
            Moment::Newest => true,
            Moment::Revision(revision) => point.revision <= revision,
            Moment::Time(time) => point.time <= time,
            Moment::Index(index) => point.index <= index,
        }
    }

    /// Whether `point`, which this moment includes, is an exact match, so that it suffices even if
    /// later entries cannot be read.
    pub fn is_met_by(self, point: Point) -> bool {
        match self {
            Moment::Newest => false,
            Moment::Revision(revision) => point.revision == revision,
            Moment::Time(time) => point.time == time,
            Moment::Index(index) => point.index == index,
        }
    }
}

/// The range of states that a history covers.
#[derive(Clone, Debug)]
pub struct Span {
    pub id: HistoryId,
    /// `None` if the origin object is damaged or missing.
    pub origin: Option<Origin>,
    /// The oldest snapshot. Without one, nothing can be restored.
    pub first: Option<Point>,
    pub last: Point,
}

impl Span {
    pub fn begun(&self) -> UnixMs {
        let start = self.origin.as_ref().map(|origin| origin.start.point());
        start.or(self.first).unwrap_or(self.last).time
    }

    /// Whether this history continues `other` for the same cluster after a gap.
    pub fn follows_gap_in(&self, other: &Span) -> bool {
        self.before_gap() == Some(&other.id)
    }

    fn before_gap(&self) -> Option<&HistoryId> {
        self.origin.as_ref().filter(|origin| origin.cause == Cause::Gap)?.parent.as_ref()
    }

    /// Returns the earliest ancestor that is connected to this history only through gaps. That
    /// ancestor may have expired.
    fn before_gaps<'a>(&'a self, spans: &'a [Span]) -> &'a HistoryId {
        let before = |id: &&HistoryId| spans.iter().find(|span| span.id == **id)?.before_gap();
        let line = std::iter::successors(Some(&self.id), before);
        line.take(spans.len() + 1).last().unwrap_or(&self.id)
    }

    /// Whether this history's cluster was forked from the cluster of `other`, and `other` was still
    /// written after the fork.
    fn has_left_behind(&self, other: &Span, spans: &[Span]) -> bool {
        let parent = |span: &Span| {
            let id = span.origin.as_ref()?.parent.as_ref()?;
            spans.iter().find(|span| span.id == *id)
        };
        let mut line = std::iter::successors(Some(self), |span| parent(span)).take(spans.len());
        line.any(|fork| {
            fork.before_gap().is_none()
                && fork.begun() < other.last.time
                && parent(fork).is_some_and(|it| it.before_gaps(spans) == other.before_gaps(spans))
        })
    }

    fn holds(&self, moment: Moment) -> bool {
        self.first.is_some_and(|first| moment.includes(first))
            && match moment {
                Moment::Newest | Moment::Time(_) => true,
                Moment::Revision(revision) => revision <= self.last.revision,
                Moment::Index(index) => index <= self.last.index,
            }
    }
}

/// Why no history is chosen.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum NoChoice {
    NotHeld,
    /// The histories of two different clusters both contain this moment.
    Ambiguous(HistoryId, HistoryId),
    /// The latest history belongs to a cluster that never had a key, for example one that restarted
    /// after losing its disks.
    Empty {
        latest: HistoryId,
        earlier: HistoryId,
    },
}

/// Returns the histories that `moment` could refer to: one for each cluster whose backup contains
/// it.
pub fn candidates(spans: &[Span], moment: Moment) -> Vec<&Span> {
    // Histories connected by gaps share one raft log. The latest need not be the longest: a member
    // that still had the entries may have continued its predecessor.
    let mut longest: BTreeMap<&HistoryId, &Span> = BTreeMap::new();
    for span in spans.iter().filter(|span| span.holds(moment)) {
        let best = longest.entry(span.before_gaps(spans)).or_insert(span);
        if span.last.index >= best.last.index {
            *best = span;
        }
    }
    longest.into_values().collect()
}

/// Returns the most recently written history as of `moment`.
pub fn choose(spans: &[Span], moment: Moment) -> Result<&Span, NoChoice> {
    let mut holding = candidates(spans, moment);
    let end = |span: &Span| match moment {
        Moment::Time(time) => span.last.time.min(time),
        _ => span.last.time,
    };
    holding.sort_by_key(|span| (end(span), span.begun()));
    let chosen = holding.pop().ok_or(NoChoice::NotHeld)?;
    let is_rival = |other: &&Span| match moment {
        Moment::Revision(_) | Moment::Index(_) => true,
        Moment::Newest | Moment::Time(_) => {
            let forked = |span: &Span| {
                span.origin.as_ref().is_some_and(|origin| origin.cause == Cause::Conflict)
            };
            let overlaps = chosen.begun() < other.last.time || forked(chosen) || forked(other);
            (overlaps && end(chosen).saturating_sub(end(other)) < RIVALS_WITHIN_MS)
                || chosen.has_left_behind(other, spans)
        }
    };
    let is_empty = |span: &Span| span.last.revision <= 1;
    if let Some(earlier) = holding.iter().rfind(|other| is_empty(chosen) && !is_empty(other)) {
        return Err(NoChoice::Empty { latest: chosen.id.clone(), earlier: earlier.id.clone() });
    }
    match holding.into_iter().rfind(is_rival) {
        Some(other) => Err(NoChoice::Ambiguous(other.id.clone(), chosen.id.clone())),
        None => Ok(chosen),
    }
}

/// Returns a revision above any that clients may have seen by `now`, given that any of the clusters
/// may have kept running without shipping. The result grows with `now`, so it is also above the
/// revisions of an earlier restore that has shipped nothing.
pub fn safe_revision(spans: &[Span], now: UnixMs) -> i64 {
    let reach = |span: &Span| {
        let unshipped = now.saturating_sub(span.last.time).max(0).saturating_mul(REVISIONS_PER_MS);
        span.last.revision.saturating_add(unshipped)
    };
    spans.iter().map(reach).max().unwrap_or(0).saturating_add(BUMP_MIN)
}

#[cfg(test)]
pub(super) mod tests {
    use super::super::Head;
    use super::*;

    const HOUR: i64 = 3_600_000;

    pub fn id(number: u32) -> HistoryId {
        HistoryId::new(0, number)
    }

    /// Builds a span whose revisions and indexes equal its times.
    pub fn span(number: u32, cause: Cause, parent: Option<u32>, from: i64, to: i64) -> Span {
        let point = |time| Point { index: time as u64, revision: time, time };
        let start = Head { time: from, ..Head::default() };
        let origin = Some(Origin { cluster: 1, cause, parent: parent.map(id), start });
        Span { id: id(number), origin, first: Some(point(from)), last: point(to) }
    }

    fn chosen(spans: &[Span], moment: Moment) -> Result<HistoryId, NoChoice> {
        choose(spans, moment).map(|span| span.id.clone())
    }

    #[test]
    fn a_moment_lies_in_the_history_of_its_time() {
        let spans = [
            span(1, Cause::Founding, None, 10, 20),
            span(2, Cause::Gap, Some(1), 30, 40),
            span(3, Cause::Restore, Some(1), 50, 60),
            Span { first: None, ..span(4, Cause::Gap, Some(3), 70, 80) },
        ];
        for (moment, number) in [
            (Moment::Newest, Some(3)),
            (Moment::Time(9), None),
            (Moment::Time(15), Some(1)),
            (Moment::Time(25), Some(1)),
            (Moment::Time(45), Some(2)),
            (Moment::Revision(25), None),
            (Moment::Revision(40), Some(2)),
            (Moment::Revision(75), None),
        ] {
            assert_eq!(chosen(&spans, moment), number.map(id).ok_or(NoChoice::NotHeld));
        }
    }

    #[test]
    fn a_drill_beside_the_cluster_is_never_taken_for_it() {
        let with_drill = |cause, end| {
            [span(1, Cause::Founding, None, 0, 9 * HOUR), span(2, cause, Some(1), HOUR, end)]
        };
        let ambiguous = |found| matches!(found, Err(NoChoice::Ambiguous(..)));
        assert_eq!(chosen(&with_drill(Cause::Restore, 2 * HOUR), Moment::Newest), Ok(id(1)));
        assert!(ambiguous(chosen(&with_drill(Cause::Restore, 2 * HOUR), Moment::Time(HOUR + 1))));
        assert!(ambiguous(chosen(&with_drill(Cause::Restore, 9 * HOUR + 1), Moment::Newest)));
        assert!(ambiguous(chosen(&with_drill(Cause::Conflict, 9 * HOUR - 1), Moment::Newest)));
    }

    #[test]
    fn a_copy_is_not_chosen_if_its_parent_went_on() {
        let mut spans = [
            span(1, Cause::Founding, None, 0, 2 * HOUR),
            span(2, Cause::Restore, Some(1), HOUR, 3 * HOUR),
            span(3, Cause::Gap, Some(2), 4 * HOUR, 9 * HOUR),
        ];
        assert_eq!(chosen(&spans, Moment::Newest), Err(NoChoice::Ambiguous(id(1), id(3))));
        spans[0].last.time = HOUR - 1;
        assert_eq!(chosen(&spans, Moment::Newest), Ok(id(3)));
        assert_eq!(candidates(&spans, Moment::Newest).len(), 2);
    }

    #[test]
    fn an_empty_refounding_is_not_chosen() {
        let mut spans =
            [span(1, Cause::Founding, None, 0, 9), span(2, Cause::Founding, None, 20, 30)];
        assert_eq!(chosen(&spans, Moment::Newest), Ok(id(2)));
        spans[1].last.revision = 1;
        assert_eq!(
            chosen(&spans, Moment::Newest),
            Err(NoChoice::Empty { latest: id(2), earlier: id(1) })
        );
        assert_eq!(chosen(&spans, Moment::Time(15)), Ok(id(1)));
        assert_eq!(chosen(&spans[1..], Moment::Newest), Ok(id(2)));
    }

    #[test]
    fn across_gaps_the_longest_history_is_chosen() {
        let mut spans = [
            span(1, Cause::Founding, None, 0, 90),
            span(2, Cause::Gap, Some(1), 30, 40),
            span(3, Cause::Gap, Some(1), 35, 50),
        ];
        for moment in [Moment::Newest, Moment::Time(60), Moment::Revision(38)] {
            assert_eq!(chosen(&spans, moment), Ok(id(1)), "{moment:?}");
        }
        assert_eq!(chosen(&spans[1..], Moment::Revision(38)), Ok(id(3)));
        // The clocks of two leaders differ.
        spans[1].last.index = 91;
        assert_eq!(chosen(&spans, Moment::Newest), Ok(id(2)));
    }

    #[test]
    fn a_second_restore_is_above_the_writes_of_the_first() {
        let spans = [span(1, Cause::Founding, None, 0, 5000), span(2, Cause::Founding, None, 0, 9)];
        let first = safe_revision(&spans, 6000);
        assert!(first >= 5000 + BUMP_MIN);
        assert!(safe_revision(&spans, 6000 + 10 * HOUR) > first + 10 * 3600 * 500_000);
    }
}
