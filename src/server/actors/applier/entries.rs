//! Runs committed entries through the state machine, and collects their results and effects.

use std::sync::atomic::Ordering;

use failpoint::failpoint;
use quorate_core::apply::{Effects, Fatal, Kind, Outcome};
use quorate_core::backup::backlog::Recorder;
use quorate_core::mvcc::ValueReader;
use quorate_core::types::{Index, Term};
use quorate_proto::raftpb;
use tokio::time::Instant;

use super::Applier;
use crate::actors::raft::ConfChanged;
use crate::actors::request::{AppliedReply, ProposalResult, RequestError};

/// The results and effects of the entries of one `Apply`. None of them is visible to readers yet.
#[derive(Default)]
pub(super) struct AppliedEntries {
    pub(super) effects: Effects,
    /// The result of each request, with its request ID.
    pub(super) results: Vec<(u64, ProposalResult)>,
    pub(super) conf_changes: Vec<ConfChanged>,
    /// The term of the last empty entry, if any. A new leader begins its term with an empty entry.
    pub(super) new_term: Option<Term>,
}

impl Applier {
    /// Applies `entries` in order. A rejected request is an ordinary result. `Err` is fatal, and
    /// leaves the state unusable.
    pub(super) fn apply_entries(
        &mut self,
        entries: &[raftpb::Entry],
    ) -> Result<AppliedEntries, Fatal> {
        let shared = self.deps.shared.clone();
        let published = shared.published.load_full();
        let values = ValueReader::new(&*published.engine).with_cache(&*published.value_cache);
        let mut applied = AppliedEntries::default();
        applied.effects.events.reserve(entries.len());
        applied.results.reserve(entries.len());
        self.machine.now = shared.moment();
        self.machine.hear(&shared.reachable.releases(), &mut applied.effects);
        let mut recorder = self.deps.backup.as_ref().map(|_| Recorder::new(&self.machine));
        let mut recorded = Vec::new();
        // A new leader commits the entries of its term itself.
        let own_term = shared.is_leading().then(|| shared.raft.term.load(Ordering::Acquire));
        let tap = self.deps.backup.as_ref();
        let is_current = tap.and_then(|it| it.is_current(shared.leader_changes(), shared.now()));
        for entry in entries {
            match entry.r#type() {
                raftpb::EntryType::EntryNormal => failpoint!("beforeApplyOneEntryNormal"),
                _ => failpoint!("beforeApplyOneConfChange"),
            }
            self.snapshots.add_bytes(entry.data.len());
            let started = Instant::now();
            let outcome = self.machine.apply(
                &values,
                entry,
                |id| self.waiters.contains(id),
                shared.quota(self.options.quota),
                || shared.sizes(),
                &mut applied.effects,
            )?;
            // The outcome is `None` if the state already contains the entry, as in a WAL replay.
            let Some(outcome) = outcome else { continue };
            self.applier_metrics.entry(entry, &outcome, started.elapsed());
            if let Some(tracer) = &shared.tracer {
                tracer.entry_timings.applied(outcome.id, Index(entry.index));
            }
            if let Some(recorder) = &mut recorder {
                let events = &applied.effects.events;
                let is_late = !is_current.unwrap_or(own_term == Some(entry.term));
                recorded.push(recorder.record(&self.machine, entry, &outcome, events, is_late));
            }
            if std::mem::take(&mut applied.effects.followed_etcd) {
                self.warn_followed_etcd(entry.index);
                // A restore replays by Quorate's own rules, so the backup needs a new snapshot.
                if let Some(backup) = &self.deps.backup {
                    backup.push(std::mem::take(&mut recorded));
                    backup.break_off();
                }
            }
            self.collect_result(entry, outcome, &mut applied);
            if !self.states_wanted.is_empty() {
                self.hand_out_states();
            }
        }
        // Send the entries before publishing, so that the backup never sees a state whose entries
        // it lacks.
        if let Some(backup) = &self.deps.backup {
            backup.push(recorded);
        }
        Ok(applied)
    }

    fn collect_result(
        &mut self,
        entry: &raftpb::Entry,
        outcome: Outcome,
        applied: &mut AppliedEntries,
    ) {
        let term = Term(entry.term);
        let result = outcome.result.map_err(RequestError::Apply);
        let result = result.map(|reply| AppliedReply { reply, term });
        match outcome.kind {
            Kind::Empty => applied.new_term = Some(term),
            Kind::ConfChange(change) => {
                let answer = self.waiters.remove(outcome.id).map(|waiter| (waiter, result));
                applied.conf_changes.push(ConfChanged {
                    index: Index(entry.index),
                    change,
                    answer,
                });
            }
            Kind::Command(_) => match outcome.over_quota {
                Some(limit) => self.raise_nospace(outcome.id, limit, result),
                None => applied.results.push((outcome.id, result)),
            },
        }
    }
}
