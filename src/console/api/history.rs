//! The past: revisions, differences, and revert.

use std::sync::Arc;

use quorate_inspect::{self as inspect, Change, Keys, Plan, Reason, Saved};
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::sync::Mutex;

use super::keys::{entry, selected};
use crate::backup::{Backup, State};
use crate::error::{Code, Error};
use crate::host::{Mode, Visitor};
use crate::json::{Base64, Id, Limit, Revision};

/// The keys that a plan or its outcome lists. The counts cover all.
const LISTED_MAX: usize = 1000;
/// A plan holds the old values. In a member they lie outside the memory budget, so it has one small plan at a time.
const MEMBER_PLAN_BYTES: u64 = 128 << 20;
static PLANNING: Mutex<()> = Mutex::const_new(());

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
    let history = visitor.inspector().history(&request).await?;
    let (mut revisions, mut changes) = (Vec::new(), Vec::new());
    for inspect::Revision { revision, puts, deletes, common_prefix, events } in history.revisions {
        let prefix = Base64(common_prefix);
        revisions.push(
            json!({ "revision": revision, "puts": puts, "deletes": deletes, "prefix": prefix }),
        );
        changes.extend(events.into_iter().map(|inspect::Event { key, put }| {
            json!({
                "type": if put.is_some() { "put" } else { "delete" },
                "key": Base64(key),
                "revision": revision,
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

/// A past state.
#[derive(Deserialize)]
#[serde(rename_all = "snake_case")]
enum Source {
    Revision(Revision),
    Moment(String),
}

impl Source {
    /// The revision, or else the state from the backup. With `planned_at`, it is the state of that plan.
    async fn load(
        &self,
        visitor: &Visitor,
        keys: &Keys,
        planned_at: i64,
    ) -> Result<(i64, Option<Arc<State>>), Error> {
        match self {
            Source::Revision(Revision(0)) => Err(Error::invalid("the first revision is 1")),
            Source::Revision(Revision(revision)) => Ok((*revision, None)),
            Source::Moment(moment) if planned_at == 0 => {
                Ok((0, Some(backup(visitor)?.read(moment, keys).await?)))
            }
            Source::Moment(moment) => match backup(visitor)?.shown(moment, keys) {
                Some(state) if state.planned_at.get() == Some(&planned_at) => Ok((0, Some(state))),
                _ => Err(Error::new(
                    Code::Changed,
                    "the console has read the backup again since the plan",
                )
                .hint("Nothing was written. Plan the revert again.")),
            },
        }
    }
}

fn saved(state: Option<&State>) -> Option<Saved> {
    state.map(|state| Saved::new(state.rows.clone()))
}

fn backup(visitor: &Visitor) -> Result<&Arc<Backup>, Error> {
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
fn sizes(change: &Change) -> [Option<u64>; 2] {
    [&change.before, &change.after].map(|side| side.as_ref().map(|value| value.value_bytes))
}

/// 0 if the key comes, 1 if it changes, 2 if it goes.
fn kind(change: &Change) -> usize {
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
    let (from, state) = request.from.load(visitor, &keys, 0).await?;
    let saved = saved(state.as_deref());
    let mut asked =
        inspect::DiffRequest { keys, from, to: request.to.0, limit: 1000, ..Default::default() };
    let (inspector, mut counts, mut changes) = (visitor.inspector(), [0_u64; 3], Vec::new());
    loop {
        let page = inspector.diff(&asked, saved.as_ref()).await?;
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
    }))
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub struct RevertRequest {
    key: Base64,
    #[serde(default)]
    prefix: bool,
    to: Source,
    #[serde(default)]
    delete_newer: bool,
    /// The same revision gives the same plan, so the console keeps none.
    #[serde(default)]
    planned_at: Revision,
}

/// With the name of the backup's state, if the plan goes back to one.
async fn planned(
    visitor: &Visitor,
    request: RevertRequest,
) -> Result<(Plan, Option<String>), Error> {
    let (keys, Revision(base)) = (selected(request.key, request.prefix)?, request.planned_at);
    let (revision, state) = request.to.load(visitor, &keys, base).await?;
    let max_bytes = if visitor.mode == Mode::Member { MEMBER_PLAN_BYTES } else { 0 };
    let delete_newer = request.delete_newer;
    let request = inspect::RevertRequest { keys, revision, base, delete_newer, max_bytes };
    let plan = visitor.inspector().plan(&request, saved(state.as_deref()).as_ref()).await?;
    if let Some(state) = &state {
        state.planned_at.get_or_init(|| plan.base);
    }
    Ok((plan, state.map(|state| state.name.clone())))
}

pub async fn plan(visitor: &Visitor, request: RevertRequest) -> Result<Value, Error> {
    let _turn = PLANNING.lock().await;
    let (plan, backup_state) = planned(visitor, request).await?;
    let Plan { base, summary, changes, skipped, restricted } = plan;
    let step = |action: &str, key, [current, target]: [Option<u64>; 2]| {
        let key = Base64(key);
        json!({ "action": action, "key": key, "currentSize": current, "targetSize": target })
    };
    let changes = changes.iter().map(|change| {
        step(["create", "update", "delete"][kind(change)], change.key.clone(), sizes(change))
    });
    let skipped = skipped.into_iter().map(|skipped| {
        let action = match skipped.reason {
            Reason::Leased => "leased",
            Reason::Newer => "keep",
            Reason::ReadOnly => "readOnly",
        };
        step(action, skipped.key, [None; 2])
    });
    Ok(json!({
        "plannedAt": base,
        "backupState": backup_state,
        "create": summary.create,
        "update": summary.update,
        "delete": summary.delete,
        "keep": summary.newer,
        "leased": summary.leased,
        "readOnly": summary.read_only,
        "steps": Vec::from_iter(changes.chain(skipped).take(LISTED_MAX)),
        "restricted": restricted,
    }))
}

pub async fn apply(visitor: &Visitor, request: RevertRequest) -> Result<Value, Error> {
    if request.planned_at.0 == 0 {
        return Err(Error::invalid("missing field `plannedAt`").hint("Call revert/plan first."));
    }
    let _turn = PLANNING.lock().await;
    let (plan, _) = planned(visitor, request).await?;
    let outcome = visitor.inspector().apply(&plan, |_| true).await;
    let conflicts = outcome.conflicts.iter().take(LISTED_MAX).cloned().map(Base64);
    Ok(json!({
        "created": outcome.created,
        "updated": outcome.updated,
        "deleted": outcome.deleted,
        "conflicts": Vec::from_iter(conflicts),
        "conflictCount": outcome.conflicts.len(),
        "remaining": outcome.remaining.len(),
        "uncertain": outcome.uncertain.len(),
        "error": outcome.error.map(|why| Error::of_server(Code::Failed, &why)),
        "revision": (outcome.revision != 0).then_some(outcome.revision),
    }))
}
