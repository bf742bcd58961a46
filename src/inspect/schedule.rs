//! Fits a plan to the server's limits before its first write.
//!
//! No call reports `--max-txn-ops` or `--max-request-bytes`. So they are probed with transactions
//! that only compare, which need no right to write and add nothing to the raft log.

use std::collections::VecDeque;

use bytes::Bytes;
use prost::Message;
use quorate_client::{ClientError, ServerError, methods};
use quorate_proto::etcdserverpb as pb;
use quorate_proto::etcdserverpb::compare::{CompareTarget, TargetUnion};

use crate::apply::{BATCH_BYTES, BATCH_KEYS, batch_len, transaction};
use crate::{Change, Error, Inspector, Plan, atomic};

/// A server receives messages of this much more than its `--max-request-bytes`. That limit applies
/// only to writes, so a read has to be larger by this much to find it.
const GRPC_OVERHEAD: usize = 512 << 10;
/// The server counts its raft entry, which adds an ID and the user's name to the request.
const ENTRY_OVERHEAD: usize = 128;

/// How a plan is written: in one transaction, or else the new keys first, then the updates, and
/// the deletes only if all those were written.
#[derive(Clone, Copy, Debug)]
pub struct Schedule {
    pub transactions: u64,
    pub(crate) is_atomic: bool,
    pub(crate) keys_max: usize,
    pub(crate) bytes_max: usize,
}

impl Schedule {
    /// Counts the transactions of a plan that has changes.
    fn count(&self, plan: &Plan) -> u64 {
        if self.is_atomic {
            return 1;
        }
        let (mut left, mut count) = (ordered(plan), 0);
        while !left.is_empty() {
            left.drain(..batch_len(&left, self.keys_max, self.bytes_max));
            count += 1;
        }
        count
    }
}

/// Whose `--max-request-bytes` limits a request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ByteLimit {
    Server(usize),
    /// See [`Inspector::with_limits`].
    Client(usize),
}

/// Why a plan cannot be written.
#[derive(PartialEq, Eq, Debug)]
pub enum Misfit {
    /// The write of this key alone is too large.
    Key { key: Bytes, bytes: usize, limit: ByteLimit },
    /// The one transaction of an atomic plan is too large.
    Bytes { bytes: usize, limit: ByteLimit },
    /// An atomic plan has more changes than the server's `--max-txn-ops` allows.
    Changes { ops_max: usize, changes_max: usize },
}

/// The result of [`Inspector::schedule`].
#[derive(Default, Debug)]
pub struct Fit {
    pub misfits: Vec<Misfit>,
    /// Why a limit of the server is unknown. The plan is then assumed to be within it.
    pub unknown: Option<String>,
}

/// Returns the changes of `plan` in the order in which they are written.
pub(crate) fn ordered(plan: &Plan) -> VecDeque<&Change> {
    let mut changes = Vec::from_iter(&plan.changes);
    if plan.schedule.is_some() {
        changes.sort_by_key(|it| (it.after.is_none(), it.before.is_some()));
    }
    changes.into()
}

/// Returns the limit in gRPC's text for an oversized message, which ends in `(SIZE vs. LIMIT)`.
fn named_limit(error: &str) -> Option<usize> {
    error.split_once(" larger than max (")?.1.split_once(" vs. ")?.1.split_once(')')?.0.parse().ok()
}

impl Inspector {
    async fn probe(&self, compare: Vec<pb::Compare>) -> Result<(), ClientError> {
        let request = pb::TxnRequest { compare, ..Default::default() };
        self.client.call(methods::TXN, &request).await.map(drop)
    }

    /// Returns the server's `--max-txn-ops`, or `wanted` if that is less.
    async fn ops_max(&self, key: &Bytes, wanted: usize) -> Result<usize, ClientError> {
        let compare = pb::Compare { key: key.clone(), ..Default::default() };
        let (mut accepted, mut refused, mut next) = (1, wanted + 1, wanted);
        while accepted + 1 < refused {
            match self.probe(vec![compare.clone(); next]).await {
                Ok(()) => accepted = next,
                Err(failed) if failed.error.is(ServerError::TooManyOps) => refused = next,
                Err(failed) => return Err(failed),
            }
            next = accepted.midpoint(refused);
        }
        Ok(accepted)
    }

    /// Returns the server's `--max-request-bytes`, or `None` if it is at least `wanted`.
    async fn bytes_max(&self, key: &Bytes, wanted: usize) -> Result<Option<usize>, ClientError> {
        let padded = pb::Compare {
            key: key.clone(),
            target: CompareTarget::Value.into(),
            target_union: Some(TargetUnion::Value(vec![0; wanted + GRPC_OVERHEAD].into())),
            ..Default::default()
        };
        let Err(failed) = self.probe(vec![padded]).await else { return Ok(None) };
        match named_limit(&failed.to_string()) {
            Some(limit) if failed.error.is(ServerError::MessageTooLarge) => {
                Ok(Some(limit.saturating_sub(GRPC_OVERHEAD)))
            }
            // A gRPC proxy refuses to send the probe. Its limit has no overhead.
            Some(limit) if limit < wanted => Ok(Some(limit)),
            _ => Err(failed),
        }
    }

    /// Decides in which transactions [`Inspector::apply`] writes `plan`, and reports what the
    /// server would refuse for its size. The plan must not change afterwards.
    ///
    /// # Errors
    /// If the plan's temporary file cannot be read.
    pub async fn schedule(&self, plan: &mut Plan, is_atomic: bool) -> Result<Fit, Error> {
        let (mut fit, count) = (Fit::default(), plan.changes.len());
        let mut schedule =
            Schedule { transactions: 0, is_atomic, keys_max: BATCH_KEYS, bytes_max: BATCH_BYTES };
        plan.schedule = Some(schedule);
        let Some(readable) = plan.readable.0.first().filter(|_| count > 0) else { return Ok(fit) };
        let (key, wanted) = (&readable.from, count.min(BATCH_KEYS));
        let keys_max = self.ops_max(key, wanted).await.unwrap_or_else(|failed| {
            fit.unknown = Some(failed.to_string());
            wanted
        });

        let sizes = || plan.changes.iter().map(Change::request_bytes);
        let (total, largest) = (sizes().sum::<usize>(), sizes().max().unwrap_or(0));
        let whole = match is_atomic {
            true => atomic::request_bytes(plan, keys_max, self.request_bytes_max)?,
            false => None,
        };
        let wanted = whole.unwrap_or(total.min(BATCH_BYTES)).max(largest);
        let wanted = wanted.min(self.request_bytes_max) + ENTRY_OVERHEAD;
        let server = self.bytes_max(key, wanted).await.unwrap_or_else(|failed| {
            fit.unknown = Some(failed.to_string());
            None
        });
        let (room, limit) = match server.map(|it| (it.saturating_sub(ENTRY_OVERHEAD), it)) {
            Some((room, limit)) if room < self.request_bytes_max => {
                (room, ByteLimit::Server(limit))
            }
            _ => (self.request_bytes_max, ByteLimit::Client(self.request_bytes_max)),
        };

        // The estimate only selects the values that are worth loading.
        for change in plan.changes.iter().filter(|it| it.request_bytes() > room / 2) {
            let bytes = transaction(&[plan.load(change)?]).encoded_len();
            if bytes > room {
                fit.misfits.push(Misfit::Key { key: change.key.clone(), bytes, limit });
            }
        }
        match whole {
            Some(bytes) if bytes > room && count > 1 => {
                fit.misfits.push(Misfit::Bytes { bytes, limit });
            }
            None if is_atomic => {
                let changes_max = atomic::changes_max(keys_max);
                fit.misfits.push(Misfit::Changes { ops_max: keys_max, changes_max });
            }
            _ => {}
        }

        (schedule.keys_max, schedule.bytes_max) = (keys_max, room.min(BATCH_BYTES));
        schedule.transactions = schedule.count(plan);
        plan.schedule = Some(schedule);
        Ok(fit)
    }
}
