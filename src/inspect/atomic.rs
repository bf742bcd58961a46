//! Applies a whole plan in one transaction.
//!
//! `--max-txn-ops` limits the sum of the lists' lengths along each path through nested
//! transactions, so a tree holds far more changes than a list. Each leaf has the guards of its own
//! keys. A failed guard only selects that leaf's other branch, so that branch has an invalid put.
//! The server checks all selected operations before it runs any, and then writes nothing.

use prost::Message;
use quorate_client::{CallError, ServerError, methods};
use quorate_proto::etcdserverpb as pb;
use quorate_proto::etcdserverpb::request_op::Request;
use quorate_proto::etcdserverpb::response_op::Response;

use crate::apply::{failed_guards, is_refusal, keys, op, reads, transaction};
use crate::{Change, Error, Inspector, Outcome, Plan};

/// At the default `--max-txn-ops`, this many levels hold more changes than any plan has.
const DEPTH_MAX: u32 = 6;
/// A lease that does not exist. Servers choose only positive IDs.
const NO_LEASE: i64 = -0x6174_6f6d_6963_2121;

/// Returns the number of changes in a tree of `depth` levels.
fn capacity(ops_max: usize, depth: u32) -> usize {
    (ops_max / depth as usize).saturating_pow(depth)
}

pub(crate) fn changes_max(ops_max: usize) -> usize {
    (1..=DEPTH_MAX).map(|depth| capacity(ops_max, depth)).max().unwrap_or(0)
}

fn depth(changes: usize, ops_max: usize) -> Option<u32> {
    (1..=DEPTH_MAX).find(|depth| capacity(ops_max, *depth) >= changes)
}

fn tree(changes: &[Change], width: usize, depth: u32) -> pb::TxnRequest {
    if depth == 1 {
        // A read of a future revision would fail too, but etcd drops reads on the members that owe
        // no answer, and all members have to fail alike.
        let key = changes[0].key.clone();
        let put = pb::PutRequest { key, lease: NO_LEASE, ignore_value: true, ..Default::default() };
        let failure = vec![op(Request::RequestPut(put))];
        return pb::TxnRequest { failure, ..transaction(changes) };
    }
    let parts = changes.chunks(width.pow(depth - 1));
    let success = parts.map(|part| op(Request::RequestTxn(tree(part, width, depth - 1))));
    pb::TxnRequest { success: success.collect(), ..Default::default() }
}

/// Whether the server has refused the put that stands for a failed guard.
fn is_invalid_put(error: &CallError) -> bool {
    error.is(ServerError::LeaseNotFound) || error.to_string().ends_with("etcdserver: key not found")
}

/// Whether the guards held in the transaction and in all that it contains.
fn has_succeeded(reply: &pb::TxnResponse) -> bool {
    reply.succeeded
        && reply.responses.iter().all(|it| match &it.response {
            Some(Response::ResponseTxn(nested)) => has_succeeded(nested),
            _ => true,
        })
}

/// Builds the transaction of a plan that has changes.
fn whole(plan: &Plan, ops_max: usize) -> Result<pb::TxnRequest, Error> {
    let depth = depth(plan.changes.len(), ops_max).ok_or_else(|| {
        Error::Invalid("the plan has too many changes for one transaction".into())
    })?;
    // The old values are dropped one by one, because no limit bounds their sum.
    let loaded = plan.changes.iter().map(|change| {
        let mut change = plan.load(change)?;
        change.before.iter_mut().for_each(|before| before.value = bytes::Bytes::new());
        Ok(change)
    });
    Ok(tree(&loaded.collect::<Result<Vec<_>, Error>>()?, ops_max / depth as usize, depth))
}

/// Returns the size of the plan's transaction, or `None` if it has too many changes. Far beyond
/// `bytes_max` the size is estimated, because the values may not fit in memory.
pub(crate) fn request_bytes(
    plan: &Plan,
    ops_max: usize,
    bytes_max: usize,
) -> Result<Option<usize>, Error> {
    let estimate: usize = plan.changes.iter().map(Change::request_bytes).sum();
    Ok(match depth(plan.changes.len(), ops_max) {
        None => None,
        Some(_) if estimate / 4 > bytes_max => Some(estimate),
        Some(_) => Some(whole(plan, ops_max)?.encoded_len()),
    })
}

impl Inspector {
    pub(crate) async fn apply_atomically(&self, plan: &Plan, ops_max: usize) -> Outcome {
        let mut done = Outcome::default();
        let request = whole(plan, ops_max).and_then(|it| self.check_request(&it).map(|()| it));
        let reply = match request {
            Ok(request) => self.client.call(methods::TXN, &request).await,
            Err(error) => {
                done.remaining.extend(keys(&plan.changes));
                done.error = Some(error.to_string());
                return done;
            }
        };
        match reply {
            Ok(reply) if !has_succeeded(&reply) => {
                done.uncertain.extend(keys(&plan.changes));
                done.error =
                    Some("a guard has failed, and the server may have written the rest".into());
            }
            Ok(reply) => {
                for change in &plan.changes {
                    change.count([&mut done.created, &mut done.updated, &mut done.deleted]);
                }
                (done.applied, done.batches) = (plan.changes.len() as u64, 1);
                done.revision = reply.header.map_or(0, |header| header.revision);
            }
            Err(failed) if is_invalid_put(&failed.error) => {
                self.find_conflicts(plan, ops_max, &mut done).await;
                let has_leases = plan.changes.iter().any(|it| it.lease() != 0);
                let why = match done.conflicts.is_empty() && has_leases {
                    true => "a lease has ended since the plan",
                    false => "a guard has failed",
                };
                done.error = Some(format!("{why}, so nothing was written"));
            }
            Err(failed) => {
                done.lacks_space = failed.error.is(ServerError::NoSpace);
                done.is_limited = failed.error.is_of_limit();
                let is_unwritten = done.lacks_space && self.is_unchanged(&plan.changes[0]).await;
                match is_refusal(&failed.error) || is_unwritten {
                    true => done.remaining.extend(keys(&plan.changes)),
                    false => done.uncertain.extend(keys(&plan.changes)),
                }
                done.error = Some(failed.to_string());
            }
        }
        done
    }

    /// Sorts the keys of an unwritten plan into those that have changed, and the others.
    async fn find_conflicts(&self, plan: &Plan, ops_max: usize, done: &mut Outcome) {
        for batch in Vec::from_iter(&plan.changes).chunks(ops_max) {
            let request =
                pb::TxnRequest { success: reads(batch.iter().copied()), ..Default::default() };
            let reply = self.client.call(methods::TXN, &request).await.ok();
            let failed = reply.and_then(|reply| failed_guards(batch, &reply));
            for (at, change) in batch.iter().enumerate() {
                match failed.as_ref().is_some_and(|failed| failed[at]) {
                    true => done.conflicts.push(change.key.clone()),
                    false => done.remaining.push(change.key.clone()),
                }
            }
        }
    }
}
