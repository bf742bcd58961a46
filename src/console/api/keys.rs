//! The routes that read, write and delete single keys.

use bytes::Bytes;
use quorate_client::{ServerError, methods};
use quorate_health::leader::explain;
use quorate_inspect::{Keys, is_refusal, kubernetes};
use quorate_proto::KeyValue;
use quorate_proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use quorate_proto::etcdserverpb::{self as pb, request_op::Request as Op};
use serde::Deserialize;
use serde_json::{Value, json};

use crate::error::{Code, Error};
use crate::host::Visitor;
use crate::json::{Base64, Id, Revision};

/// Returns the keys that a request's `key` and `prefix` fields select.
pub fn selected(key: Base64, is_prefix: bool) -> Result<Keys, Error> {
    if is_prefix { Ok(Keys::Prefix(key.0)) } else { single(key).map(Keys::Key) }
}

fn single(Base64(key): Base64) -> Result<Bytes, Error> {
    if key.is_empty() { Err(Error::invalid("a key cannot be empty")) } else { Ok(key) }
}

pub fn entry(row: KeyValue) -> Value {
    // The page reads JSON itself.
    let is_json = row.value.starts_with(b"{");
    let object = if is_json { None } else { kubernetes::decode(&row.key, &row.value) };
    json!({
        "key": Base64(row.key),
        "value": Base64(row.value),
        // It is sent as text, so that the page can keep large integers exact.
        "object": object.map(|it| it.to_string()),
        "createRevision": row.create_revision,
        "modRevision": row.mod_revision,
        "version": row.version,
        "lease": Id::lease(row.lease),
    })
}

/// Reads a key at `revision`, and also returns the store's current revision.
pub async fn read(
    visitor: &Visitor,
    key: Bytes,
    revision: i64,
) -> Result<(Option<KeyValue>, i64), Error> {
    let request = pb::RangeRequest {
        key,
        revision,
        serializable: visitor.access.serializable,
        ..Default::default()
    };
    let reply = visitor.access.client.call(methods::RANGE, &request).await?;
    let row = reply.kvs.first().map(|row| row.parse()).transpose().map_err(Error::malformed)?;
    Ok((row, reply.header.map_or(0, |header| header.revision)))
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub struct GetRequest {
    key: Base64,
    #[serde(default)]
    revision: Revision,
}

pub async fn get(visitor: &Visitor, request: GetRequest) -> Result<Value, Error> {
    let Revision(asked) = request.revision;
    let (row, now) = read(visitor, single(request.key)?, asked).await?;
    Ok(json!({ "revision": if asked == 0 { now } else { asked }, "entry": row.map(entry) }))
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub struct PutRequest {
    key: Base64,
    value: Base64,
    mod_revision: Revision,
}

pub async fn put(visitor: &Visitor, request: PutRequest) -> Result<Value, Error> {
    let (key, Revision(seen)) = (single(request.key)?, request.mod_revision);
    refuse_kubernetes(&key, &request.value.0)?;
    let put = pb::PutRequest {
        key: key.clone(),
        value: request.value.0,
        // A plain put would detach the key from its lease, so the key would never expire.
        ignore_lease: seen != 0,
        ..Default::default()
    };
    write(visitor, key, seen, Op::RequestPut(put)).await
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub struct DeleteRequest {
    key: Base64,
    mod_revision: Revision,
}

pub async fn delete(visitor: &Visitor, request: DeleteRequest) -> Result<Value, Error> {
    let key = single(request.key)?;
    let delete = pb::DeleteRangeRequest { key: key.clone(), ..Default::default() };
    write(visitor, key, request.mod_revision.0, Op::RequestDeleteRange(delete)).await
}

/// Runs `op` if the key is still at the revision that the visitor has `seen`.
async fn write(visitor: &Visitor, key: Bytes, seen: i64, op: Op) -> Result<Value, Error> {
    let changed = || match seen {
        0 => Error::new(Code::Changed, "the key exists already").hint("Open it, and edit it."),
        _ => Error::new(Code::Changed, format!("the key has changed since revision {seen}"))
            .hint("Nothing was written. Load the key again."),
    };
    let row = match read(visitor, key.clone(), 0).await {
        Ok((row, _)) => row,
        Err(error) => return Err(explain(&visitor.access, error).await),
    };
    let is_seen = |row: &Option<KeyValue>| row.as_ref().map_or(0, |row| row.mod_revision) == seen;
    if !is_seen(&row) {
        return Err(changed());
    }
    row.map_or(Ok(()), |row| refuse_kubernetes(&key, &row.value))?;
    let guard = pb::Compare {
        result: CompareResult::Equal.into(),
        target: CompareTarget::Mod.into(),
        key: key.clone(),
        target_union: Some(TargetUnion::ModRevision(seen)),
        ..Default::default()
    };
    let success = vec![pb::RequestOp { request: Some(op) }];
    let txn = pb::TxnRequest { compare: vec![guard], success, failure: Vec::new() };
    let reply = match visitor.access.client.call(methods::TXN, &txn).await {
        Ok(reply) => reply,
        Err(failed) if is_refusal(&failed.error) => return Err(failed.into()),
        // etcd may apply the write that crosses its quota, so a read has to decide.
        Err(failed)
            if failed.error.is(ServerError::NoSpace)
                && read(visitor, key, 0).await.is_ok_and(|(row, _)| is_seen(&row)) =>
        {
            return Err(failed.into());
        }
        Err(failed) => {
            let error = Error::from(failed).hint("It may have been written. Load the key again.");
            return Err(error.uncertain());
        }
    };
    if !reply.succeeded {
        return Err(changed());
    }
    Ok(json!({ "revision": reply.header.map_or(0, |header| header.revision) }))
}

/// Refuses to modify a Kubernetes object, because that would bypass the API server's validation,
/// admission and finalizers.
fn refuse_kubernetes(key: &[u8], value: &[u8]) -> Result<(), Error> {
    if kubernetes::is_object(key, value) {
        return Err(Error::invalid("Kubernetes objects are read-only here").hint("Use kubectl."));
    }
    Ok(())
}
