//! Finds the history that has a moment, or words the question for the operator.

use quorate_core::backup::choice::{Description, Moment, NoChoice, Span, choose};
use quorate_core::backup::layout::HistoryId;
use quorate_flags::shell;
use quorate_storage::offline::job::Job;

use super::{Backup, Listed};
use crate::catalog::{History, if_permitted};
use crate::error::BackupError;
use crate::time::{self, Shown};

impl Backup {
    /// Returns the history that has `moment`. If `named` is given, only that history is considered.
    ///
    /// # Errors
    /// `Refused` if there is none, or if the operator has to choose.
    pub fn find(
        &self,
        named: Option<&HistoryId>,
        moment: Moment,
        job: &Job<'_>,
    ) -> Result<&Listed, BackupError> {
        let mut spans = match named {
            Some(id) => vec![self.history(id)?.span.clone()],
            None => self.spans(),
        };
        if let Moment::Time(time) = moment {
            self.correct_beginnings(&mut spans, time, job)?;
        }
        let chosen = match named {
            Some(_) => spans.iter().find(|span| span.holds(moment)).ok_or(NoChoice::NotHeld),
            None => choose(&self.records.register, &spans, moment),
        };
        let what = match (chosen, moment) {
            (Ok(chosen), _) => return self.history(&chosen.id),
            (Err(NoChoice::Question), _) => {
                return Err(BackupError::Refused(self.question(job)?.unwrap_or_default()));
            }
            (_, Moment::Newest) => "a complete snapshot".to_owned(),
            (_, Moment::Revision(revision)) => format!("revision {revision}"),
            (_, Moment::Time(time)) => time::local(time),
            (_, Moment::Index(index)) => format!("entry {index}"),
        };
        let place = named.or(self.records.register.only_open()).expect("or there is a question");
        let past = if named.is_some() { "" } else { ", with its past," };
        Err(BackupError::Refused(format!(
            "history {place}{past} does not have {what}{}",
            self.held()
        )))
    }

    pub fn describe(&self, id: &HistoryId, job: &Job<'_>) -> Result<Description, BackupError> {
        let origin = self.records.register.find(id).and_then(|it| it.origin.cloned());
        let (store, id) = (self.store.clone(), id.clone());
        let request =
            async move { History { store: &*store, id: &id }.describe(origin.as_ref()).await };
        Ok(if_permitted(self.downloader.start(request).wait(job))?.unwrap_or_default())
    }

    /// Says why a restore of the newest state needs `--history`, and what the choices are. Returns
    /// `None` if it does not.
    pub fn question(&self, job: &Job<'_>) -> Result<Option<String>, BackupError> {
        let register = &self.records.register;
        if choose(register, &self.spans(), Moment::Newest).is_ok() {
            return Ok(None);
        }
        let open = register.open();
        let mut text = match (&self.records.flaws[..], &open[..]) {
            ([flaw, ..], _) => format!(
                "a record of the backup cannot be read, so choose with --history: {flaw}. If it is lost for good, \
                 delete it, and close the histories that are then open again"
            ),
            (_, []) => "all histories are closed, so choose with --history".to_owned(),
            (_, [only]) => format!(
                "the open history {only} has no snapshot, or cannot be read, so choose with --history. Any other \
                 lacks the newest writes"
            ),
            _ => format!(
                "{} histories are open, so choose with --history. To end this question, stop the clusters that are \
                 not production, and close their histories",
                open.len()
            ),
        };
        if open.len() < 2 {
            return Ok(Some(text + &self.held()));
        }
        text += ":";
        for id in open {
            let command = self.command.as_deref().unwrap_or("add");
            let from = shell::word(&self.shown);
            text += &format!(
                "\n  {id}: {}\n    to use it:   {command} --history {id}\n    \
                 to close it: quorate utl backup close --from {from} --history {id}",
                self.describe(id, job)?.text(time::local)
            );
        }
        Ok(Some(text))
    }

    /// Returns the list of restorable ranges that is appended to an error message.
    pub(super) fn held(&self) -> String {
        let line = |Listed { span: Span { id, first, last, .. }, .. }: &Listed| match first {
            Some(first) => {
                format!("\n  --history {id}: from {} to {}", Shown(*first), Shown(*last))
            }
            None => format!("\n  {id}: nothing, because it has no snapshot"),
        };
        format!(". These can be restored:{}", String::from_iter(self.histories.iter().map(line)))
    }
}
