//! A plan, its warnings and its outcome as text.

use bytes::Bytes;
use quorate_flags::amount::counted;
use quorate_inspect::{Change, Outcome, Plan, Reason, Risk, Summary, Warning};

use super::text::{DiffWriter, escaped};
use crate::failure::Failure;

/// The maximum number of keys that each list shows without `--dry-run`.
const PREVIEW_KEYS: usize = 20;
/// The number of keys that are shown for each reason to leave keys out. A live store has many such
/// keys, and they would push the changes off the screen.
const SKIPPED_EXAMPLES: usize = 3;

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Verb {
    Revert,
    Undo,
    Import,
    /// An import with `--prune`.
    Prune,
}

impl Verb {
    pub fn name(self) -> &'static str {
        match self {
            Verb::Revert => "revert",
            Verb::Undo => "undo",
            Verb::Import | Verb::Prune => "import",
        }
    }

    pub fn question(self) -> &'static str {
        match self {
            Verb::Import => "Import",
            Verb::Prune => "Change",
            Verb::Revert | Verb::Undo => "Revert",
        }
    }
}

type Out<'a> = dyn FnMut(&str) -> Result<(), Failure> + 'a;

pub struct PlanText<'a> {
    pub plan: &'a Plan,
    pub verb: Verb,
    pub writer: DiffWriter,
    pub lists_all: bool,
}

fn explained(risk: Risk, count: u64) -> String {
    let (keys, objects) = (counted(count, "key"), counted(count, "Kubernetes object"));
    match risk {
        Risk::DeletesObject => {
            format!("this deletes {objects} without finalizers or cleanup. Prefer kubectl delete")
        }
        Risk::Marked => format!(
            "this restores {objects} with a deletionTimestamp, which Kubernetes deletes again \
             within seconds"
        ),
        Risk::Encrypted => format!(
            "{objects} cannot be checked for a deletionTimestamp, being encrypted or unreadable"
        ),
        Risk::EmptyNamespace => format!(
            "this brings back {} empty, without the objects that were in it. For those, see \
             docs/inspect.md, \"Bring back a Kubernetes namespace\"",
            counted(count, "Kubernetes namespace")
        ),
        Risk::RevivesLease => {
            format!("this attaches {keys} to a lease again, which can revive a lock")
        }
        Risk::DeletesLeased => {
            format!("this deletes {keys} with a lease, which can take a lock from its holder")
        }
        Risk::DiscardsWrite => format!("this discards later changes of {keys}"),
        Risk::DetachesLease => format!("{keys} with a lease will have none, and will not expire"),
    }
}

impl PlanText<'_> {
    fn limit(&self) -> usize {
        if self.lists_all { usize::MAX } else { PREVIEW_KEYS }
    }

    /// Returns the "... and N more" line for a list of `len` keys, or an empty string if the list
    /// is not truncated.
    fn more(&self, len: usize, what: &str) -> String {
        match len.saturating_sub(self.limit()) {
            0 => String::new(),
            more => format!("... and {more} more {what}; --dry-run prints all\n"),
        }
    }

    fn note(&self, key: &[u8], note: &str) -> String {
        format!("! {}  ({note})\n", escaped(key, self.writer.hex))
    }

    fn reason(&self, reason: Reason) -> &'static str {
        match reason {
            Reason::Leased if self.verb == Verb::Import => "had a lease, and --drop-leases is off",
            Reason::Leased if self.verb == Verb::Prune => "has a lease, so --prune leaves it alone",
            Reason::Leased => "had or has a lease, and --with-leases is off",
            Reason::LeaseEnded => "had a lease, which has ended",
            Reason::Newer => "is newer, and --delete-newer is off",
            Reason::ReadOnly => "may not be written with your roles",
            Reason::Exists => "exists, and --only-missing is on",
            Reason::Excluded => "is excluded",
        }
    }

    fn changes<'c>(
        &self,
        changes: impl Iterator<Item = &'c Change>,
        what: &str,
        out: &mut Out,
    ) -> Result<(), Failure> {
        let changes = Vec::from_iter(changes);
        for change in changes.iter().take(self.limit()) {
            let mut text = String::new();
            self.writer.write(&mut text, &self.plan.load(change)?);
            out(&text)?;
        }
        out(&self.more(changes.len(), what))
    }

    fn skipped(&self, out: &mut Out) -> Result<(), Failure> {
        let mut groups: Vec<(Reason, Vec<&Bytes>)> = Vec::new();
        for skipped in self.plan.skipped_by_urgency() {
            match groups.iter_mut().find(|group| group.0 == skipped.reason) {
                Some(group) => group.1.push(&skipped.key),
                None => groups.push((skipped.reason, vec![&skipped.key])),
            }
        }
        for (reason, keys) in groups {
            // The user has to know which of the wanted writes their roles refuse.
            let limit = if reason == Reason::ReadOnly { self.limit() } else { SKIPPED_EXAMPLES };
            for key in keys.iter().take(limit) {
                out(&self.note(key, self.reason(reason)))?;
            }
            if let more @ 1.. = keys.len().saturating_sub(limit) {
                out(&format!("! ... and {more} more like these; -w json lists all\n"))?;
            }
        }
        Ok(())
    }

    /// Writes the plan incrementally, because an import's plan may not fit in memory.
    pub fn write(&self, title: &str, out: &mut Out) -> Result<(), Failure> {
        let (plan, sum) = (self.plan, self.plan.summary);
        self.changes(plan.destructive().filter(|it| it.after.is_none()), "to delete", out)?;
        self.changes(plan.destructive().filter(|it| it.after.is_some()), "to overwrite", out)?;
        self.changes(plan.creates(), "to create", out)?;
        if !plan.conflicts.is_empty() {
            out(
                "These keys have changed since. Only --overwrite KEY or --overwrite-all does this:\n",
            )?;
            let mut marked = |text: &str| text.lines().try_for_each(|it| out(&format!("! {it}\n")));
            self.changes(plan.conflicts.iter(), "in conflict", &mut marked)?;
        }
        self.skipped(out)?;
        let Summary { create, update, delete, .. } = sum;
        out(&format!("{title}: {create} to create, {update} to update, {delete} to delete.\n"))?;
        match plan.schedule.map(|it| it.transactions) {
            None | Some(0) => {}
            Some(1) => out("It takes 1 transaction.\n")?,
            Some(count) => out(&format!(
                "It takes {count} transactions, and clients see the states between them. --atomic \
                 takes one.\n"
            ))?,
        }
        let counts = [
            (sum.conflict, "in conflict"),
            (sum.leased + sum.lease_ended, "leased"),
            (sum.newer, "newer"),
            (sum.read_only, "read-only"),
            (sum.exists, "existing"),
            (sum.excluded, "excluded"),
        ];
        let counts =
            counts.iter().filter(|it| it.0 > 0).map(|(count, why)| format!("{count} {why}"));
        let counts = Vec::from_iter(counts).join(", ");
        if counts.is_empty() { Ok(()) } else { out(&format!("Left out: {counts}.\n")) }
    }

    fn warned_key(&self, warning: &Warning) -> String {
        let key = escaped(&warning.key, self.writer.hex);
        match (warning.risk, warning.unmarked_revision) {
            (Risk::Marked, 0) => format!("  {key}  (take it from an earlier backup or export)\n"),
            (Risk::Marked, revision) => {
                format!("  {key}  (--unmarked takes revision {revision}, the last without it)\n")
            }
            (Risk::EmptyNamespace, revision @ 1..) => {
                format!("  {key}  (revision {revision} has its objects)\n")
            }
            _ => format!("  {key}\n"),
        }
    }

    /// Returns a paragraph for each risk of the plan.
    pub fn warnings(&self) -> impl Iterator<Item = String> {
        Risk::ALL.into_iter().filter_map(|risk| {
            let count = self.plan.at_risk(risk).count();
            let mut text = format!("Warning: {}:\n", explained(risk, count as u64));
            text.extend(self.plan.at_risk(risk).take(self.limit()).map(|it| self.warned_key(it)));
            (count > 0).then(|| (text + &self.more(count, "like these")).trim_end().to_owned())
        })
    }

    /// Returns the final report. It lists every conflicting or uncertain key, but may truncate the
    /// list of keys that were not written.
    pub fn report(&self, outcome: &Outcome) -> String {
        let Outcome { applied, created, updated, deleted, remaining, .. } = outcome;
        let list =
            |keys: &[Bytes], note| String::from_iter(keys.iter().map(|it| self.note(it, note)));
        let mut text = list(&outcome.conflicts, "has changed meanwhile, and is left alone")
            + &list(&outcome.uncertain, "may or may not be written")
            + &list(&remaining[..remaining.len().min(self.limit())], "is not written")
            + &self.more(remaining.len(), "that are not written");
        let done =
            if matches!(self.verb, Verb::Import | Verb::Prune) { "Imported" } else { "Reverted" };
        let asked_for =
            counted(self.plan.changes.len() as u64 + self.plan.summary.left_out(), "key");
        text += &format!("{done} {applied} of {asked_for}: ");
        text += &format!("{created} created, {updated} updated, {deleted} deleted.\n");
        if *applied > 0 {
            let (batches, base, last) =
                (counted(outcome.batches, "transaction"), self.plan.base, outcome.revision);
            text +=
                &format!("{batches} up to revision {last}. The state before is revision {base}.\n");
        }
        text
    }

    /// Returns all reasons why the result is incomplete.
    pub fn shortfall(&self, outcome: &Outcome) -> String {
        let (left_out, marked) =
            (self.plan.summary.left_out(), self.plan.at_risk(Risk::Marked).count() as u64);
        let reasons = [
            outcome.error.clone(),
            (!outcome.conflicts.is_empty()).then(|| "some keys have changed meanwhile".into()),
            (left_out > 0).then(|| format!("it leaves out {}", counted(left_out, "key"))),
            (marked > 0)
                .then(|| format!("Kubernetes will delete {} again", counted(marked, "object"))),
            self.plan.at_risk(Risk::Encrypted).next().map(|_| {
                "unreadable or encrypted objects were not checked, so see with kubectl that they \
                 stay"
                    .into()
            }),
            self.plan.restricted.then(|| {
                "keys that you may not read were not checked, so name a prefix of your own".into()
            }),
        ];
        Vec::from_iter(reasons.into_iter().flatten()).join("; ")
    }
}
