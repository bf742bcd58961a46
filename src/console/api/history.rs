//! The routes for key history: revisions, their times, and diffs.

use std::sync::Arc;

use quorate_inspect::{self as inspect, Change, Keys, Saved};
use serde::Deserialize;
use serde_json::{Value, json};

use super::keys::{entry, selected};
use crate::backup::{Backup, State};
use crate::error::{Code, Error};
use crate::host::Visitor;
use crate::json::{Base64, Id, Limit, Revision};

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub struct HistoryRequest {
    key: Base64,
    #[serde(default)]
    prefix: bool,
    #[serde(default)]
    before: Revision,
    #[serde(default)]
    limit: Limit<50, 1000>,
}

pub async fn history(visitor: &Visitor, request: HistoryRequest) -> Result<Value, Error> {
    let request = inspect::HistoryRequest {
        keys: selected(request.key, request.prefix)?,
        revision: request.before.0,
        limit: request.limit.0 as u32,
    };
    let history = visitor.access.inspector().history(&request).await?;
    let (mut revisions, mut changes) = (Vec::new(), Vec::new());
    let numbers = Vec::from_iter(history.revisions.iter().map(|it| it.revision));
    let times = visitor.access.inspector().times_of(&numbers).await?;
    for (found, time) in history.revisions.into_iter().zip(times) {
        let inspect::Revision { revision, puts, deletes, common_prefix, events } = found;
        revisions.push(json!({
            "revision": revision,
            "time": time.ok(),
            "puts": puts,
            "deletes": deletes,
            "prefix": Base64(common_prefix),
        }));
        changes.extend(events.into_iter().map(|inspect::Event { key, put }| {
            json!({
                "type": if put.is_some() { "put" } else { "delete" },
                "key": Base64(key),
                "revision": revision,
                "time": time.ok(),
                "version": put.as_ref().map_or(0, |put| put.version),
                "size": put.as_ref().map_or(0, |put| put.value_bytes),
                "lease": put.and_then(|put| Id::lease(put.lease)),
            })
        }));
    }
    Ok(json!({
        "revisions": revisions,
        "changes": changes,
        "next": (history.next != 0).then_some(history.next),
        "compacted": (history.oldest > 1).then_some(history.oldest),
        "restricted": history.restricted,
    }))
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RevisionRequest {
    time: inspect::times::UnixMs,
}

pub async fn revision(visitor: &Visitor, request: RevisionRequest) -> Result<Value, Error> {
    let at = visitor.access.inspector().revision_at(request.time).await?;
    Ok(json!({ "revision": at.revision, "latest": at.latest }))
}

/// A past state.
#[derive(Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Source {
    Revision(Revision),
    Moment(String),
}

impl Source {
    /// Returns the revision to read, or 0 and the state loaded from the backup.
    pub async fn load(
        &self,
        visitor: &Visitor,
        keys: &Keys,
    ) -> Result<(i64, Option<Arc<State>>), Error> {
        match self {
            Source::Revision(Revision(0)) => Err(Error::invalid("the first revision is 1")),
            Source::Revision(Revision(revision)) => Ok((*revision, None)),
            Source::Moment(moment) => Ok((0, Some(backup(visitor)?.read(moment, keys).await?))),
        }
    }
}

pub fn saved(state: Option<&State>) -> Option<Saved> {
    state.map(|state| Saved::new(state.rows.clone()))
}

pub fn backup(visitor: &Visitor) -> Result<&Arc<Backup>, Error> {
    visitor.backup.as_ref().ok_or_else(|| {
        Error::new(Code::Unsupported, "this console has no backup")
            .hint("Start `quorate console` with --from LOCATION.")
    })
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub struct BackupGetRequest {
    key: Base64,
    moment: String,
}

pub async fn backup_get(visitor: &Visitor, request: BackupGetRequest) -> Result<Value, Error> {
    Ok(json!({ "entry": backup(visitor)?.get(&request.moment, &request.key.0).await?.map(entry) }))
}

/// The sizes of the value before and after.
pub fn sizes(change: &Change) -> [Option<u64>; 2] {
    [&change.before, &change.after].map(|side| side.as_ref().map(|value| value.value_bytes))
}

/// Returns 0 if the key is added, 1 if it is changed, and 2 if it is deleted.
pub fn kind(change: &Change) -> usize {
    match (&change.before, &change.after) {
        (None, _) => 0,
        (Some(_), Some(_)) => 1,
        (Some(_), None) => 2,
    }
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub struct DiffRequest {
    key: Base64,
    #[serde(default)]
    prefix: bool,
    from: Source,
    #[serde(default)]
    to: Revision,
    #[serde(default)]
    limit: Limit<200, 1000>,
}

pub async fn diff(visitor: &Visitor, request: DiffRequest) -> Result<Value, Error> {
    let keys = selected(request.key, request.prefix)?;
    let (from, state) = request.from.load(visitor, &keys).await?;
    let saved = saved(state.as_deref());
    let mut asked =
        inspect::DiffRequest { keys, from, to: request.to.0, limit: 1000, ..Default::default() };
    let (inspector, mut counts, mut changes) = (visitor.access.inspector(), [0_u64; 3], Vec::new());
    let mut restricted = false;
    loop {
        let page = inspector.diff(&asked, saved.as_ref()).await?;
        restricted |= page.restricted;
        for change in page.changes {
            let (kind, [old, new]) = (kind(&change), sizes(&change));
            counts[kind] += 1;
            if changes.len() < request.limit.0 {
                let (kind, key) = (["added", "changed", "deleted"][kind], Base64(change.key));
                changes.push(json!({ "type": kind, "key": key, "oldSize": old, "newSize": new }));
            }
        }
        asked.to = page.to;
        let Some(next) = page.next else { break };
        asked.start = next;
    }
    let [added, changed, deleted] = counts;
    Ok(json!({
        "to": asked.to,
        "added": added,
        "changed": changed,
        "deleted": deleted,
        "changes": changes,
        "restricted": restricted,
    }))
}
