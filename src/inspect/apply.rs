//! Applies a plan in transactions that are guarded by each key's `mod_revision`.

use std::collections::VecDeque;

use bytes::Bytes;
use quorate_client::{CallError, ServerError, methods};
use quorate_proto::etcdserverpb as pb;
use quorate_proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use quorate_proto::etcdserverpb::request_op::Request;
use quorate_proto::etcdserverpb::response_op::Response;

use crate::error::{INVALID_ARGUMENT, PERMISSION_DENIED, UNAUTHENTICATED};
use crate::schedule::ordered;
use crate::{Change, Inspector, Outcome, Plan};

/// The initial batch limits, which are within the servers' defaults. A batch that is rejected as
/// too large is halved.
pub(crate) const BATCH_KEYS: usize = 128;
pub(crate) const BATCH_BYTES: usize = 1 << 20;

impl Change {
    /// Returns the `mod_revision` that the key must still have, which is 0 if it must not exist.
    fn guard(&self) -> i64 {
        self.before.as_ref().map_or(0, |before| before.mod_revision)
    }

    /// Estimates the bytes that this change adds to a transaction, which contains the key three
    /// times.
    pub(crate) fn request_bytes(&self) -> usize {
        48 + 3 * self.key.len() + self.after.as_ref().map_or(0, |after| after.value_bytes as usize)
    }

    pub(crate) fn count(&self, [created, updated, deleted]: [&mut u64; 3]) {
        match (&self.before, &self.after) {
            (None, _) => *created += 1,
            (_, Some(_)) => *updated += 1,
            (_, None) => *deleted += 1,
        }
    }
}

pub(crate) fn op(request: Request) -> pb::RequestOp {
    pb::RequestOp { request: Some(request) }
}

/// Builds the reads whose responses [`failed_guards`] takes.
pub(crate) fn reads<'a>(batch: impl IntoIterator<Item = &'a Change>) -> Vec<pb::RequestOp> {
    let read = |key| pb::RangeRequest { key, keys_only: true, ..Default::default() };
    keys(batch).map(|key| op(Request::RequestRange(read(key)))).collect()
}

/// Builds a transaction that writes all of `batch` or, if a guard fails, reads the keys to find
/// which have changed.
pub(crate) fn transaction(batch: &[Change]) -> pb::TxnRequest {
    let mut txn = pb::TxnRequest { failure: reads(batch), ..Default::default() };
    for change in batch {
        let key = || change.key.clone();
        txn.compare.push(pb::Compare {
            key: key(),
            result: CompareResult::Equal.into(),
            target: CompareTarget::Mod.into(),
            target_union: Some(TargetUnion::ModRevision(change.guard())),
            ..Default::default()
        });
        txn.success.push(op(match &change.after {
            Some(after) => {
                let (key, value, lease) = (key(), after.value.clone(), after.lease);
                Request::RequestPut(pb::PutRequest { key, value, lease, ..Default::default() })
            }
            None => Request::RequestDeleteRange(pb::DeleteRangeRequest {
                key: key(),
                ..Default::default()
            }),
        }));
    }
    txn
}

/// Returns, for each key of `batch`, whether its guard failed. Returns `None` if the response shows
/// no changed key.
pub(crate) fn failed_guards(batch: &[&Change], reply: &pb::TxnResponse) -> Option<Vec<bool>> {
    let failed = batch.iter().zip(&reply.responses).map(|(change, read)| {
        let Some(Response::ResponseRange(range)) = &read.response else { return None };
        let now = range.kvs.first().map(|pair| pair.parse()).transpose().ok()?;
        Some(now.map_or(0, |pair| pair.mod_revision) != change.guard())
    });
    let failed: Vec<bool> = failed.collect::<Option<_>>()?;
    (failed.len() == batch.len() && failed.contains(&true)).then_some(failed)
}

fn is_too_large(error: &CallError) -> bool {
    use ServerError::{MessageTooLarge, RequestTooLarge, TooManyOps};
    matches!(error.server_error(), Some(TooManyOps | RequestTooLarge | MessageTooLarge))
}

/// Whether the error proves that the transaction was not applied. "database space exceeded" does
/// not, because etcd may apply the write that crosses its quota.
pub fn is_refusal(error: &CallError) -> bool {
    error.is_before_execution()
        || is_too_large(error)
        || error.is_of_limit()
        || [INVALID_ARGUMENT, PERMISSION_DENIED, UNAUTHENTICATED].contains(&error.code())
        || error.is(ServerError::TooManyRequests)
}

pub(crate) fn keys<'a>(
    changes: impl IntoIterator<Item = &'a Change>,
) -> impl Iterator<Item = Bytes> {
    changes.into_iter().map(|change| change.key.clone())
}

/// Returns how many changes from the front of `left` form the next batch, at least one. A batch
/// attaches at most one lease, so that "lease not found" identifies the expired lease.
pub(crate) fn batch_len(left: &VecDeque<&Change>, keys_max: usize, bytes_max: usize) -> usize {
    let (mut bytes, mut lease) = (0, None);
    let fitting = left.iter().take(keys_max).take_while(|change| {
        bytes += change.request_bytes();
        bytes <= bytes_max
            && (change.lease() == 0 || *lease.get_or_insert(change.lease()) == change.lease())
    });
    fitting.count().max(1)
}

/// Gives up the deletes at the end of `left` if a put was not written, because a deleted key may be
/// the one that the put replaces. Returns whether there were any.
fn hold_back_deletes(plan: &Plan, left: &mut VecDeque<&Change>, done: &mut Outcome) -> bool {
    let puts = left.partition_point(|it| it.after.is_some());
    let is_put = |key: &Bytes| plan.change(key).is_some_and(|it| it.after.is_some());
    let holds = puts < left.len() && done.conflicts.iter().chain(&done.remaining).any(is_put);
    if holds {
        done.remaining.extend(keys(left.drain(puts..)));
        done.error.get_or_insert_with(|| "nothing is deleted unless the rest is written".into());
    }
    holds
}

impl Inspector {
    /// Applies `plan`, except for keys that have changed since it was made. Before each
    /// transaction, `should_continue` receives the outcome so far and can return `false` to stop.
    /// Dropping the future loses the outcome.
    pub async fn apply(
        &self,
        plan: &Plan,
        mut should_continue: impl FnMut(&Outcome) -> bool + Send,
    ) -> Outcome {
        let (mut left, mut done) = (ordered(plan), Outcome::default());
        let (mut keys_max, mut bytes_max) =
            plan.schedule.map_or((BATCH_KEYS, BATCH_BYTES), |it| (it.keys_max, it.bytes_max));
        while !left.is_empty() {
            if !should_continue(&done) {
                done.error = Some("interrupted".into());
                break;
            }
            if plan.schedule.is_some_and(|it| it.is_atomic) {
                return self.apply_atomically(plan, keys_max).await;
            }
            if plan.schedule.is_some() && hold_back_deletes(plan, &mut left, &mut done) {
                continue;
            }
            let len = batch_len(&left, keys_max, bytes_max);
            let batch: Vec<&Change> = left.range(..len).copied().collect();
            let request = match batch.iter().map(|it| plan.load(it)).collect::<Result<Vec<_>, _>>()
            {
                Ok(loaded) => transaction(&loaded),
                Err(error) => {
                    done.error = Some(error.to_string());
                    break;
                }
            };
            let lease = batch.iter().map(|it| it.lease()).find(|lease| *lease != 0);
            let half_bytes = batch.iter().map(|it| it.request_bytes()).sum::<usize>() / 2;
            if let Err(error) = self.check_request(&request) {
                if len == 1 {
                    done.remaining.extend(keys(left.pop_front()));
                    done.error = Some(error.to_string());
                } else {
                    bytes_max = half_bytes;
                }
                continue;
            }
            // This bypasses the response size limit, because rejecting the response would hide what
            // was written.
            match self.client.call(methods::TXN, &request).await {
                Ok(reply) if reply.succeeded => {
                    for change in left.drain(..len) {
                        change.count([&mut done.created, &mut done.updated, &mut done.deleted]);
                    }
                    done.applied += len as u64;
                    done.batches += 1;
                    done.revision = reply.header.map_or(0, |header| header.revision);
                }
                Ok(reply) => {
                    let Some(failed) = failed_guards(&batch, &reply) else {
                        done.error =
                            Some("a guard has failed, but the server names no changed key".into());
                        break;
                    };
                    left.drain(..len);
                    for (change, has_failed) in batch.into_iter().zip(failed).rev() {
                        match has_failed {
                            true => done.conflicts.push(change.key.clone()),
                            false => left.push_front(change),
                        }
                    }
                }
                Err(failed) if is_too_large(&failed.error) && len == 1 => {
                    done.remaining.extend(keys(left.pop_front()));
                    done.error = Some(format!("{failed}: raise the server's --max-request-bytes"));
                }
                Err(failed) if is_too_large(&failed.error) => {
                    match failed.error.is(ServerError::TooManyOps) {
                        true => keys_max = len / 2,
                        false => bytes_max = half_bytes,
                    }
                }
                Err(failed) if lease.is_some() && failed.error.is(ServerError::LeaseNotFound) => {
                    let ended: VecDeque<_>;
                    (ended, left) = left.into_iter().partition(|it| Some(it.lease()) == lease);
                    done.remaining.extend(keys(ended));
                    done.error = Some("a lease has ended since the plan".into());
                }
                Err(failed) => {
                    done.lacks_space = failed.error.is(ServerError::NoSpace);
                    done.is_limited = failed.error.is_of_limit();
                    // etcd may have applied the write despite this error, so a read has to decide.
                    let is_unwritten = done.lacks_space && self.is_unchanged(batch[0]).await;
                    if !is_refusal(&failed.error) && !is_unwritten {
                        done.uncertain.extend(keys(left.drain(..len)));
                    }
                    done.error = Some(failed.to_string());
                    break;
                }
            }
        }
        done.conflicts.sort();
        done.remaining.extend(keys(left));
        done
    }

    /// Whether a read confirms that the key of `change` is unchanged since the plan was made.
    pub(crate) async fn is_unchanged(&self, change: &Change) -> bool {
        let planned = change.before.as_ref().map(|value| value.mod_revision);
        let found = self.get(&change.key, 0).await;
        found.is_ok_and(|pair| pair.map(|pair| pair.mod_revision) == planned)
    }
}
