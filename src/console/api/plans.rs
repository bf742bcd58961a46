//! The routes for revert and undo, which build a plan, show it, and write the keys that the visitor
//! selects.

use std::sync::Arc;

use bytes::Bytes;
use futures_util::{StreamExt, stream};
use quorate_inspect::{
    self as inspect, Change, Keys, Outcome, Plan, PlanOptions, Reason, Risk, Selection,
};
use quorate_proto::KeyValue;
use serde::Deserialize;
use serde_json::{Map, Value, json};

use super::CALLS_AT_ONCE;
use super::history::{Source, kind, saved, sizes};
use super::keys::{entry, read, selected};
use super::plan_store::Plans;
use crate::error::{Code, Error};
use crate::host::Visitor;
use crate::json::{Base64, Revision};
use quorate_health::Mode;

/// The maximum number of keys listed in a response. The counts include all keys.
const LISTED_MAX: usize = 1000;
const DELETES_OBJECTS: &str = "the plan deletes Kubernetes objects without their finalizers";

/// Returns the memory limit for all plans together. In a member, plans do not count towards the
/// memory budget.
fn capacity(visitor: &Visitor) -> usize {
    if visitor.access.mode == Mode::Member { 128 << 20 } else { 1 << 30 }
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
    #[serde(default)]
    only_missing: bool,
    #[serde(default)]
    with_leases: bool,
    #[serde(default)]
    unmarked: bool,
}

pub async fn revert(
    store: &Plans,
    visitor: &Visitor,
    request: RevertRequest,
) -> Result<Value, Error> {
    let _turn = store.turn().await;
    let RevertRequest { delete_newer, only_missing, with_leases, unmarked, .. } = request;
    let keys = selected(request.key, request.prefix)?;
    let (revision, state) = request.to.load(visitor, &keys).await?;
    let max_bytes = store.owner.share(capacity(visitor)) as u64;
    let options = PlanOptions { only_missing, with_leases, unmarked, max_bytes, is_review: false };
    let request = inspect::RevertRequest { keys, revision, base: 0, delete_newer, options };
    let plan = visitor.access.inspector().plan(&request, saved(state.as_deref()).as_ref()).await?;
    keep(store, visitor, plan, state.as_ref().map(|state| &*state.name))
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub struct UndoRequest {
    revision: Revision,
    last: Option<Revision>,
    key: Option<Base64>,
    #[serde(default)]
    prefix: bool,
    #[serde(default)]
    with_leases: bool,
    #[serde(default)]
    unmarked: bool,
}

pub async fn undo(store: &Plans, visitor: &Visitor, request: UndoRequest) -> Result<Value, Error> {
    let UndoRequest { revision, last, key, prefix, with_leases, unmarked } = request;
    let max_bytes = store.owner.share(capacity(visitor)) as u64;
    let request = inspect::UndoRequest {
        keys: key.map_or(Ok(Keys::default()), |key| selected(key, prefix))?,
        first: revision.0,
        last: last.unwrap_or(revision).0,
        options: PlanOptions { with_leases, unmarked, max_bytes, ..PlanOptions::default() },
    };
    let _turn = store.turn().await;
    keep(store, visitor, visitor.access.inspector().plan_undo(&request).await?, None)
}

fn risk_name(risk: Risk) -> &'static str {
    match risk {
        Risk::DeletesObject => "deletesObject",
        Risk::Marked => "marked",
        Risk::Encrypted => "encrypted",
        Risk::EmptyNamespace => "emptyNamespace",
        Risk::RevivesLease => "revivesLease",
        Risk::DetachesLease => "detachesLease",
        Risk::DeletesLeased => "deletesLeased",
        Risk::DiscardsWrite => "discardsWrite",
    }
}

fn reason_name(reason: Reason) -> &'static str {
    match reason {
        Reason::Leased => "leased",
        Reason::LeaseEnded => "leaseEnded",
        Reason::Newer | Reason::Excluded => "keep",
        Reason::ReadOnly => "readOnly",
        Reason::Exists => "exists",
    }
}

struct Step<'a> {
    key: &'a Bytes,
    action: &'static str,
    sizes: [Option<u64>; 2],
    is_conflict: bool,
}

impl<'a> Step<'a> {
    fn of(change: &'a Change) -> Self {
        let action = ["create", "update", "delete"][kind(change)];
        Step { key: &change.key, action, sizes: sizes(change), is_conflict: false }
    }

    fn json(&self, plan: &Plan) -> Value {
        let warnings = plan.warnings_of(self.key);
        let marked = warnings.iter().find(|it| it.risk == Risk::Marked);
        json!({
            "key": Base64(self.key.clone()),
            "action": self.action,
            "conflict": self.is_conflict,
            "currentSize": self.sizes[0],
            "targetSize": self.sizes[1],
            "warnings": Vec::from_iter(warnings.iter().map(|it| risk_name(it.risk))),
            "unmarkedRevision": marked.map(|it| it.unmarked_revision).filter(|it| *it != 0),
        })
    }
}

fn listed(plan: &Plan, offset: usize) -> Vec<Value> {
    let conflicts = plan.conflicts.iter().map(|it| Step { is_conflict: true, ..Step::of(it) });
    let skipped = plan.skipped_by_urgency().map(|it| Step {
        key: &it.key,
        action: reason_name(it.reason),
        sizes: [None; 2],
        is_conflict: false,
    });
    let writes =
        plan.destructive().map(Step::of).chain(conflicts).chain(plan.creates().map(Step::of));
    writes.chain(skipped).skip(offset).take(LISTED_MAX).map(|step| step.json(plan)).collect()
}

/// Stores a new plan, and returns it as the page shows it.
fn keep(
    store: &Plans,
    visitor: &Visitor,
    plan: Plan,
    backup_state: Option<&str>,
) -> Result<Value, Error> {
    let plan = Arc::new(plan);
    let id = store.insert(visitor.access.user.clone(), plan.clone(), capacity(visitor))?;
    Ok(described(&id, &plan, backup_state))
}

/// Stores a changed plan under its ID, and returns it as the page shows it.
fn keep_changed(store: &Plans, id: &str, plan: Plan) -> Value {
    let reply = described(id, &plan, None);
    store.replace(id, plan);
    reply
}

fn described(id: &str, plan: &Plan, backup_state: Option<&str>) -> Value {
    let summary = plan.summary;
    let count = |risk| plan.warnings.iter().filter(|it| it.risk == risk).count();
    let warnings = Map::from_iter(Risk::ALL.map(|it| (risk_name(it).into(), count(it).into())));
    json!({
        "plan": id,
        "plannedAt": plan.base,
        "backupState": backup_state,
        "create": summary.create,
        "update": summary.update,
        "delete": summary.delete,
        "conflict": summary.conflict,
        "leased": summary.leased,
        "leaseEnded": summary.lease_ended,
        "readOnly": summary.read_only,
        "keep": summary.newer,
        "exists": summary.exists,
        "warnings": warnings,
        "notice": (count(Risk::DeletesObject) > 0).then_some(DELETES_OBJECTS),
        "complete": plan.is_complete(),
        "stepCount": plan.changes.len() + plan.conflicts.len() + plan.skipped.len(),
        "steps": listed(plan, 0),
        "restricted": plan.restricted,
    })
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub struct StepsRequest {
    plan: String,
    offset: usize,
}

pub async fn steps(
    store: &Plans,
    visitor: &Visitor,
    request: StepsRequest,
) -> Result<Value, Error> {
    let plan = store.get(visitor, &request.plan).await?;
    Ok(json!({ "steps": listed(&plan, request.offset) }))
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ValuesRequest {
    plan: String,
    key: Base64,
}

pub async fn values(
    store: &Plans,
    visitor: &Visitor,
    request: ValuesRequest,
) -> Result<Value, Error> {
    let plan = store.get(visitor, &request.plan).await?;
    let change = plan.change(&request.key.0);
    let Change { key, before, after } =
        plan.load(change.ok_or_else(|| Error::invalid("the plan does not write this key"))?)?;
    let shown = |inspect::Value {
                     value, create_revision, mod_revision, version, lease, ..
                 }| {
        entry(KeyValue { key: key.clone(), value, create_revision, mod_revision, version, lease })
    };
    Ok(json!({ "current": before.map(shown), "target": after.map(shown) }))
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub struct ApplyRequest {
    plan: String,
    #[serde(default)]
    exclude: Vec<Base64>,
    #[serde(default)]
    overwrite: Vec<Base64>,
    #[serde(default)]
    overwrite_all: bool,
    /// Whether the visitor has agreed to delete Kubernetes objects.
    #[serde(default)]
    delete_objects: bool,
}

/// Applies a stored plan. An error means that nothing was written; a failed write is reported in
/// the response instead.
pub async fn apply(
    store: &Plans,
    visitor: &Visitor,
    request: ApplyRequest,
) -> Result<Value, Error> {
    let [exclude, overwrite] =
        [request.exclude, request.overwrite].map(|keys| keys.into_iter().map(|it| it.0).collect());
    let selection = Selection { exclude, overwrite, overwrite_all: request.overwrite_all };
    let _turn = store.turn().await;
    let whole = store.get(visitor, &request.plan).await?;
    let plan = Plan::clone(&whole).select(&selection);
    if !request.delete_objects && plan.at_risk(Risk::DeletesObject).next().is_some() {
        return Err(Error::invalid(DELETES_OBJECTS)
            .hint("Use kubectl, untick them, or agree to delete them."));
    }
    let mut outcome = visitor.access.inspector().apply(&plan, |_| true).await;
    credit_earlier_attempts(visitor, &plan, &mut outcome).await;
    let rest = Plan::clone(&whole).rest(&plan, &outcome);
    let rest = if rest.changes.is_empty() && rest.conflicts.is_empty() {
        store.remove(&request.plan);
        None
    } else {
        Some(keep_changed(store, &request.plan, rest))
    };
    Ok(reported(&plan, outcome, rest))
}

/// Counts the conflicts that are as the plan wants them as written. A kept plan can be applied
/// again after an attempt whose answer was lost, and its writes then fail the guards.
async fn credit_earlier_attempts(visitor: &Visitor, plan: &Plan, outcome: &mut Outcome) {
    let as_planned = |key: Bytes| async move {
        let check = async {
            let Some(change) = plan.change(&key) else { return Ok(None) };
            let wanted = plan.load(change)?.after.map(|it| (it.value, it.lease));
            let found = read(visitor, key.clone(), 0).await?.0.map(|it| (it.value, it.lease));
            Ok::<_, Error>((found == wanted).then(|| kind(change)))
        };
        (check.await, key)
    };
    let mut conflicts = std::mem::take(&mut outcome.conflicts);
    let mut checks = stream::iter(conflicts.clone()).map(as_planned).buffered(CALLS_AT_ONCE);
    let mut checked = 0;
    while let Some((found, key)) = checks.next().await {
        match found {
            Ok(None) => outcome.conflicts.push(key),
            Ok(Some(kind)) => {
                outcome.applied += 1;
                *[&mut outcome.created, &mut outcome.updated, &mut outcome.deleted][kind] += 1;
            }
            Err(error) => {
                outcome.uncertain.extend(conflicts.drain(checked..));
                outcome.error.get_or_insert(error.message);
                break;
            }
        }
        checked += 1;
    }
}

/// Returns the outcome of a plan as the page shows it.
fn reported(plan: &Plan, outcome: Outcome, rest: Option<Value>) -> Value {
    let conflicts = outcome.conflicts.iter().take(LISTED_MAX).cloned().map(Base64);
    json!({
        "complete": plan.is_complete() && outcome.is_complete(),
        "created": outcome.created,
        "updated": outcome.updated,
        "deleted": outcome.deleted,
        "rest": rest,
        "encrypted": plan.at_risk(Risk::Encrypted).count(),
        "leftOut": plan.summary.left_out(),
        "excluded": plan.summary.excluded,
        "marked": plan.at_risk(Risk::Marked).count(),
        "conflicts": Vec::from_iter(conflicts),
        "conflictCount": outcome.conflicts.len(),
        "remaining": outcome.remaining.len(),
        "uncertain": outcome.uncertain.len(),
        "error": outcome.error.map(|why| Error::of_server(Code::Failed, &why)),
        "revision": (outcome.revision != 0).then_some(outcome.revision),
    })
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PlanRequest {
    plan: String,
}

pub async fn unmark(
    store: &Plans,
    visitor: &Visitor,
    request: PlanRequest,
) -> Result<Value, Error> {
    let _turn = store.turn().await;
    let plan = store.get(visitor, &request.plan).await?;
    Ok(keep_changed(store, &request.plan, Plan::clone(&plan).unmarked()))
}

pub async fn forget(
    store: &Plans,
    visitor: &Visitor,
    request: PlanRequest,
) -> Result<Value, Error> {
    store.get(visitor, &request.plan).await?;
    store.remove(&request.plan);
    Ok(json!({}))
}
