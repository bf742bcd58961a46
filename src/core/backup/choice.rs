//! Chooses the history to restore for a given moment.

use super::layout::HistoryId;
use super::records::{Beginning, Register};
use super::{Origin, Point, UnixMs};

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
    /// `None` if the history has no record, and its origin is damaged or missing.
    pub origin: Option<Origin>,
    /// The oldest snapshot. Without one, nothing can be restored.
    pub first: Option<Point>,
    pub last: Point,
}

impl Span {
    /// Whether a replay can begin for `moment`. Only the log shows whether it reaches a time.
    pub fn holds(&self, moment: Moment) -> bool {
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
    /// The operator has to name one.
    Question,
}

/// Returns the history that has `moment`: the only open one, or one of its past.
pub fn choose<'a>(
    register: &Register,
    spans: &'a [Span],
    moment: Moment,
) -> Result<&'a Span, NoChoice> {
    let open = register.only_open().ok_or(NoChoice::Question)?;
    let precedes = |later: &Beginning| match moment {
        Moment::Time(time) => time < later.origin.start.time,
        Moment::Revision(revision) => {
            revision <= later.restored_revision.unwrap_or(later.origin.start.revision)
        }
        Moment::Newest | Moment::Index(_) => false,
    };
    let past = register.past(open).take_while(|link| precedes(link.later));
    let mut line = std::iter::once(open).chain(past.map(|link| &link.earlier.history));
    let held = line.find_map(|id| spans.iter().find(|it| it.id == *id && it.holds(moment)));
    held.ok_or(if moment == Moment::Newest { NoChoice::Question } else { NoChoice::NotHeld })
}

/// What an operator needs to know about an open history to choose among several.
#[derive(Clone, PartialEq, Default, Debug)]
pub struct Description {
    pub cluster: Option<u64>,
    /// The members at the newest snapshot, in the form of `--initial-cluster`.
    pub members: String,
    /// The time of the oldest snapshot.
    pub from: Option<UnixMs>,
    /// The time and the revision of the last entry.
    pub last: Option<(UnixMs, i64)>,
    pub keys: Option<u64>,
}

impl Description {
    /// The same words for the tools, `doctor` and the console.
    pub fn text(&self, shown: fn(UnixMs) -> String) -> String {
        let cluster = self.cluster.map_or("unknown".to_owned(), |id| format!("{id:x}"));
        let members = match &*self.members {
            "" => "unknown".into(),
            members => members.escape_debug().to_string(),
        };
        let from = self.from.map_or("no snapshot".to_owned(), |it| format!("from {}", shown(it)));
        let last = self.last.map_or("its end cannot be read".to_owned(), |(time, revision)| {
            format!("last entry at {}, revision {revision}", shown(time))
        });
        let keys = self.keys.map_or("unknown".to_owned(), |keys| keys.to_string());
        format!("cluster {cluster}, members {members}, {from}, {last}, keys: {keys}")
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
mod tests {
    use super::super::records::Closer::{Proof, Restore};
    use super::super::records::tests::{id, register};
    use super::*;

    const HOUR: i64 = 3_600_000;

    /// Builds a span whose revisions and indexes equal its times.
    fn span(number: i64, from: i64, to: i64) -> Span {
        let point = |time| Point { index: time as u64, revision: time, time };
        Span { id: id(number), origin: None, first: Some(point(from)), last: point(to) }
    }

    fn chosen(register: &Register, spans: &[Span], moment: Moment) -> Result<HistoryId, NoChoice> {
        choose(register, spans, moment).map(|span| span.id.clone())
    }

    #[test]
    fn a_moment_lies_in_the_past_of_the_open_history() {
        let register = register(&[
            (10, &[]),
            (30, &[(10, Proof)]),
            (41, &[]),
            (50, &[(30, Restore), (41, Restore)]),
        ]);
        let spans = [span(10, 10, 20), span(30, 31, 40), span(41, 41, 49), span(50, 55, 60)];
        for (moment, number) in [
            (Moment::Newest, Some(50)),
            (Moment::Time(9), None),
            (Moment::Time(15), Some(10)),
            (Moment::Time(30), None),
            (Moment::Time(35), Some(30)),
            // The restored cluster had begun, and its first snapshot is gone.
            (Moment::Time(52), None),
            (Moment::Revision(25), None),
            (Moment::Revision(40), Some(30)),
            (Moment::Revision(45), None),
            (Moment::Revision(75), None),
        ] {
            let expected = number.map(id).ok_or(NoChoice::NotHeld);
            assert_eq!(chosen(&register, &spans, moment), expected, "{moment:?}");
        }
    }

    #[test]
    fn a_revision_that_a_restore_has_discarded_is_not_taken_from_the_old_history() {
        let mut register = register(&[(10, &[]), (18, &[(10, Restore)])]);
        let restored = register.records.get_mut(&1).unwrap().as_mut().unwrap();
        restored.begins.as_mut().unwrap().restored_revision = Some(15);
        let spans = [span(10, 10, 20), span(18, 18, 19)];
        let found = [15, 16, 18, 20].map(|it| chosen(&register, &spans, Moment::Revision(it)).ok());
        assert_eq!(found, [Some(id(10)), None, Some(id(18)), None]);
    }

    #[test]
    fn several_open_histories_or_one_without_a_snapshot_cause_a_question() {
        let spans = [span(1, 1, 90), span(2, 2, 3), Span { first: None, ..span(4, 4, 5) }];
        for moment in [Moment::Newest, Moment::Time(50), Moment::Revision(50)] {
            let found = chosen(&register(&[(1, &[]), (2, &[])]), &spans, moment);
            assert_eq!(found, Err(NoChoice::Question));
        }
        let register = register(&[(1, &[]), (4, &[(1, Proof)])]);
        assert_eq!(chosen(&register, &spans, Moment::Newest), Err(NoChoice::Question));
        assert_eq!(chosen(&register, &spans, Moment::Time(3)), Ok(id(1)));
    }

    #[test]
    fn a_second_restore_is_above_the_writes_of_the_first() {
        let spans = [span(1, 0, 5000), span(2, 0, 9)];
        let first = safe_revision(&spans, 6000);
        assert!(first >= 5000 + BUMP_MIN);
        assert!(safe_revision(&spans, 6000 + 10 * HOUR) > first + 10 * 3600 * 500_000);
    }
}
