//! Tracks which periods the given audit logs cover, and where they have gaps.

use std::collections::{BTreeMap, BTreeSet};

use jiff::Timestamp;
use quorate_flags::amount::counted;

use super::entry::Entry;
use super::filter::Filter;
use super::text::{time, word};

/// The coverage of each member's log. Files may be added in any order.
#[derive(Default)]
pub struct Coverage(BTreeMap<String, MemberLog>);

struct MemberLog {
    first: Timestamp,
    last: Timestamp,
    events: BTreeSet<(Timestamp, Event)>,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Event {
    Start { revision: i64 },
    Stop { revision: i64 },
    Gap { since: Timestamp, dropped: u64 },
}

impl Coverage {
    pub fn add(&mut self, entry: &Entry) {
        let Entry { time, since, dropped, .. } = *entry;
        let new = MemberLog { first: time, last: time, events: BTreeSet::new() };
        let log = self.0.entry(entry.member.clone()).or_insert(new);
        (log.first, log.last) = (log.first.min(time), log.last.max(time));
        let event = match (&*entry.op, entry.revision) {
            ("audit.Start", Some(revision)) => Event::Start { revision },
            // A stop with an error counts as a crash, because it also loses the lines of in-flight
            // requests.
            ("audit.Stop", Some(revision)) if entry.error.is_none() => Event::Stop { revision },
            ("audit.Gap", _) if dropped > 0 => Event::Gap { since, dropped },
            _ => return,
        };
        log.events.insert((time, event));
    }

    /// Returns a line for each member, and a warning for each gap that could hide a match.
    pub fn report(&self, filter: &Filter<'_>) -> Vec<String> {
        let mut lines = Vec::new();
        for (member, log) in &self.0 {
            let (member, first, last) = (word(member), time(log.first), time(log.last));
            lines.push(format!("Searched member {member} from {first} to {last}."));
            let holes = log.holes(filter).chain(log.last_stop(filter));
            lines.extend(holes.map(|hole| format!("warning: {member} {hole}")));
        }
        lines
    }
}

impl MemberLog {
    /// Warns if the log ends with a stop, because the member may since have been running without an
    /// audit log.
    fn last_stop(&self, filter: &Filter<'_>) -> Option<String> {
        let last = self.events.iter().rfind(|(_, event)| !matches!(event, Event::Gap { .. }));
        let (at, Event::Stop { revision }) = *last? else { return None };
        let is_searched = filter.overlaps_times(at, Timestamp::MAX)
            && filter.overlaps_revisions(revision.saturating_add(1)..=i64::MAX);
        is_searched.then(|| {
            format!("has logged no start since its stop at {}, revision {revision}", time(at))
        })
    }

    fn holes(&self, filter: &Filter<'_>) -> impl Iterator<Item = String> {
        // The previous start or stop. It is initially a start, because the files may begin while
        // the member is running.
        let mut last = (self.first, Event::Start { revision: 0 });
        self.events.iter().filter_map(move |&(at, event)| {
            if let Event::Gap { since, dropped } = event {
                let lines = counted(dropped, "line");
                let hole = format!("dropped {lines} between {} and {}", time(since), time(at));
                return filter.overlaps_times(since, at).then_some(hole);
            }
            let (since, previous) = std::mem::replace(&mut last, (at, event));
            let Event::Start { revision: to } = event else { return None };
            let (from, hole) = match previous {
                Event::Start { revision } if since < at => (revision, crash(at, to)),
                Event::Stop { revision } if revision < to => {
                    (revision, pause(since, at, revision, to))
                }
                _ => return None,
            };
            let revisions = from.saturating_add(1)..=to;
            (filter.overlaps_times(since, at) && filter.overlaps_revisions(revisions))
                .then_some(hole)
        })
    }
}

fn crash(start: Timestamp, revision: i64) -> String {
    format!(
        "has no orderly stop before its start at {}: lines up to revision {revision} may be lost",
        time(start)
    )
}

fn pause(stop: Timestamp, start: Timestamp, from: i64, to: i64) -> String {
    format!(
        "logged nothing from {} to {}, while the revision rose from {from} to {to}: \
         it was down, or ran without --audit-log",
        time(stop),
        time(start)
    )
}
