//! Closes a history by an operator's command.

use quorate_core::backup::layout::HistoryId;
use quorate_core::backup::records::{Closer, Closure, Record};
use quorate_storage::offline::job::Job;

use super::Backup;
use crate::catalog::{History, if_permitted};
use crate::error::BackupError;
use crate::records::Records;
use crate::store::SharedStore;

/// A running cluster may win the race against a seal this often.
const TRIES: usize = 20;

impl Backup {
    /// Seals the history `id`, and records that it is closed. It deletes nothing. Returns false if
    /// the history was closed before.
    ///
    /// # Errors
    /// `Refused` if there is no such history, or it is the only open one; store errors.
    pub fn close(&mut self, id: &HistoryId, job: &Job<'_>) -> Result<bool, BackupError> {
        let register = &self.records.register;
        match register.find(id) {
            None => return self.history(id).map(|_| false),
            Some(found) if found.closure.is_some() => return Ok(false),
            Some(_) if register.open().len() == 1 => {
                return Err(BackupError::Refused(format!(
                    "history {id} is the only open one, so it causes no question and stays open"
                )));
            }
            Some(_) => {}
        }
        let closing = close(self.store.clone(), self.records.clone(), id.clone());
        self.records = self.downloader.start(closing).wait(job)?;
        Ok(true)
    }
}

async fn close(
    store: SharedStore,
    mut records: Records,
    id: HistoryId,
) -> Result<Records, BackupError> {
    let history = History { store: &*store, id: &id };
    for _ in 0..TRIES {
        let Some(open) = records.register.find(&id).filter(|it| it.closure.is_none()) else {
            return Ok(records);
        };
        let tail = async {
            let start = history.origin_or(open.origin).await?.map(|origin| origin.start);
            history.tail(start, None).await
        };
        let head = if_permitted(tail.await)?.flatten().map(|tail| tail.end.head);
        if let Some(head) = head
            && !history.seal(head, 0).await?
        {
            continue;
        }
        let closes = vec![Closure { history: id.clone(), by: Closer::Command, head }];
        records.append(&*store, &id, Record { begins: None, closes }).await?;
        records = records.reread(&*store).await?;
    }
    Err(BackupError::Refused(format!("history {id} keeps growing: stop its cluster first")))
}
