//! Resolves a time to a log entry by reading the timestamps in the log.

use prost::Message;
use quorate_core::backup::UnixMs;
use quorate_core::backup::choice::{Moment, Span};
use quorate_core::backup::layout::Name;
use quorate_core::backup::times::{Meaning, Search, Timing, scope};
use quorate_core::backup::upkeep::Inventory;
use quorate_storage::offline::job::Job;

use super::{Backup, Listed};
use crate::catalog::{self, if_sound};
use crate::error::BackupError;
use crate::payload::Entries;
use crate::time::{self, AHEAD_MS, Shown};

impl Backup {
    /// Resolves a time to the entry up to which a replay must ignore timestamps. Returns other
    /// kinds of moment unchanged.
    ///
    /// # Errors
    /// `Refused` unless the backup shows the state at that time exactly; store errors.
    pub(super) fn resolve(
        &self,
        history: &Listed,
        moment: Moment,
        job: &Job<'_>,
    ) -> Result<Moment, BackupError> {
        let Moment::Time(time) = moment else { return Ok(moment) };
        let Span { id, last, .. } = &history.span;
        let warn = |what: String| {
            job.progress
                .warn(format!("a clock was wrong: {what}. For an exact point, use --revision"))
        };
        if last.time > self.opened + AHEAD_MS {
            warn(format!("the history ends in the future, at {}", Shown(*last)));
        }
        match self.meaning(history, time, job)? {
            Meaning::Nothing => Ok(moment),
            Meaning::Between(one, other) => Err(BackupError::Refused(format!(
                "the writes around {} have no exact times, because they were shipped after a restart or by a member \
                 that was catching up. Choose by the revision, or with these flags:\n  \
                 before them, {}: --history {id} --index {}\n  after them, by {}: --history {id} --index {}",
                time::local(time),
                Shown(one),
                one.index,
                Shown(other),
                other.index
            ))),
            Meaning::Entry { point, is_bounded: false, .. }
                if time > point.time && !self.is_complete_at(history, time, job)? =>
            {
                Err(BackupError::Refused(format!(
                    "history {id} has no write after {}, so it may lack writes from before {}. For that last state, \
                     give --history {id} and --revision {} instead of the time",
                    Shown(point),
                    time::local(time),
                    point.revision
                )))
            }
            Meaning::Entry { point, included, excluded, .. } => {
                if let Some(later) = included {
                    warn(format!(
                        "the state includes writes with later times, from {} on",
                        Shown(later)
                    ));
                }
                if let Some(next) = excluded {
                    warn(format!(
                        "writes from {} on are left out, and may be older than their times",
                        Shown(next)
                    ));
                }
                Ok(Moment::Index(point.index))
            }
            Meaning::Either(one, other) => Err(BackupError::Refused(format!(
                "a clock was wrong, so {} may mean two states. Choose by the revision, or with these flags:\n  \
                 {}: --history {id} --index {}\n  {}: --history {id} --index {}",
                time::local(time),
                Shown(one),
                one.index,
                Shown(other),
                other.index
            ))),
        }
    }

    /// Whether the cluster has recorded, at `time` or later, that it had shipped all its writes.
    fn is_complete_at(
        &self,
        history: &Listed,
        time: UnixMs,
        job: &Job<'_>,
    ) -> Result<bool, BackupError> {
        let check = self.last_check(history, job)?;
        Ok(check
            .is_some_and(|it| it.complete_at >= Some(time) && it.index <= history.span.last.index))
    }

    /// Moves a span's start back to `time` if the history contains that time, but began while the
    /// clock was ahead.
    pub(super) fn correct_beginnings(
        &self,
        spans: &mut [Span],
        time: UnixMs,
        job: &Job<'_>,
    ) -> Result<(), BackupError> {
        let covers =
            |span: &Span| span.first.is_some_and(|it| (it.time..=span.last.time).contains(&time));
        let is_covered = spans.iter().any(covers);
        for span in spans {
            // The previous history may have ended under the same wrong clock, and then only appears
            // to cover the time.
            let future = span.last.time.min(self.opened + AHEAD_MS);
            if span.first.is_some_and(|it| it.time > time && (!is_covered || it.time > future))
                && let Meaning::Entry { point, .. }
                | Meaning::Either(point, _)
                | Meaning::Between(point, _) =
                    self.meaning(self.history(&span.id)?, time, job)?
            {
                span.first.insert(point).time = point.time.min(time);
            }
        }
        Ok(())
    }

    fn meaning(
        &self,
        history: &Listed,
        time: UnixMs,
        job: &Job<'_>,
    ) -> Result<Meaning, BackupError> {
        let Listed { span, inventory, .. } = history;
        match self.search(span, inventory, time, job)? {
            (meaning, true) => Ok(meaning),
            // The cluster may have merged objects since they were listed.
            _ => Ok(self.search(span, &self.list_again(&span.id, job)?, time, job)?.0),
        }
    }

    /// Searches the log for `time`, and also returns whether all objects could be downloaded. Bad
    /// objects are skipped: the replay reports them if it needs them.
    fn search(
        &self,
        span: &Span,
        inventory: &Inventory,
        time: UnixMs,
        job: &Job<'_>,
    ) -> Result<(Meaning, bool), BackupError> {
        let Some((start, log)) = scope(inventory, span.last, time) else {
            return Ok((Meaning::Nothing, true));
        };
        job.progress.step("searching", log.iter().map(|(_, bytes)| bytes).sum());
        let (mut search, mut seen, mut is_whole) = (Search::new(time), start.index, true);
        search.see(start, Timing::Exact);
        let names = log.iter().map(|(name, bytes)| (Name::Log(*name), *bytes));
        for ((name, bytes), (shown, object)) in log.iter().zip(self.download(&span.id, names, job))
        {
            job.progress.add(*bytes);
            let Some(object) = if_sound(object)? else {
                is_whole = false;
                continue;
            };
            for (segment, frame) in catalog::segments(&span.id, *name, object).unwrap_or_default() {
                // A segment after the time may need a private key that the operator has not given.
                let payload = frame.payload(&shown.of(&span.id), &self.keys).ok();
                let entries =
                    payload.and_then(|it| Entries::decode(it).ok()).unwrap_or_default().entries;
                let points = entries.iter().map(|entry| (entry.point(), entry.timing()));
                for (point, timing) in points.chain([(segment.head.point(), Timing::Exact)]) {
                    if point.index > seen && point.index <= span.last.index {
                        search.see(point, timing);
                        seen = point.index;
                    }
                }
            }
        }
        Ok((search.meaning(), is_whole))
    }
}
