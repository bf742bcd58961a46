//! Enforces the limits per prefix, user and client address on a call, and gives access to the actor
//! that changes them (docs/limits.md).

use std::sync::Arc;
use std::time::Duration;

use actix::Addr;
use quorate_core::admission::{Cost, Flow, Lane};
use quorate_core::command::Command;
use quorate_core::limits::{Client, Measure, Operation, Put, WAIT_MAX, is_exempt, stored_bytes};
use quorate_core::mvcc::{ReadError, ReadMode};
use quorate_core::types::LeaseId;
use quorate_proto::etcdserverpb as pb;
use quorate_proto::etcdserverpb::request_op::Request as Op;
use smallvec::SmallVec;
use tokio::sync::oneshot;
use tokio::time::{sleep, timeout};
use tonic::Status;

use super::Member;
use crate::actors::limits::RuleKeeper;
use crate::actors::limits::counter::{CatchUp, PrefixCounter};
use crate::state::limiter::{Limiter, Policy, Receipt, StorageReservation, Turn};
use crate::state::shared::Shared;
use crate::status;

/// The pause before a block rule or a rate limit refuses a call. It slows down a client that
/// retries immediately.
const REFUSAL_PAUSE: Duration = Duration::from_millis(250);
/// How long a write near a storage limit waits for the usage ledger to catch up. After that, the
/// write is checked against the stale counts.
const CATCH_UP_TIMEOUT: Duration = Duration::from_millis(250);
/// The polling interval of a write that waits because too many bytes are in flight under a storage
/// limit.
const BUSY_PAUSE: Duration = Duration::from_millis(10);

/// The actors that keep the limit rules and count storage usage.
pub struct LimitActors {
    pub keeper: Addr<RuleKeeper>,
    pub counter: Addr<PrefixCounter>,
}

type Puts<'a> = SmallVec<Put<'a>, 1>;

impl Member {
    /// Sets the limit actors. Call this once, before any listener accepts connections.
    pub fn set_limit_actors(&self, actors: LimitActors) {
        self.limit_actors.get_or_init(|| actors);
    }

    pub fn rule_keeper(&self) -> Result<&Addr<RuleKeeper>, Status> {
        self.limit_actors.get().map(|actors| &actors.keeper).ok_or_else(status::stopped)
    }

    pub fn limiter(&self) -> &Arc<Limiter> {
        &self.shared.limiter
    }

    /// Applies the block rules and rate limits to a request: delays it as needed, or refuses it.
    /// `deadline` is the time left until the request's deadline, and `is_permitted` returns whether
    /// the client is authorised to make the request.
    pub async fn take_turn(
        &self,
        client: Client<'_>,
        operations: &[Operation<'_>],
        deadline: Option<Duration>,
        is_permitted: impl Fn() -> bool,
    ) -> Result<Turn, Status> {
        let (limiter, patience) = (self.limiter(), deadline.unwrap_or(WAIT_MAX));
        let turn = limiter.policy().turn(self.uptime(), client, operations, patience, is_permitted);
        match &turn {
            Ok(turn) if turn.wait.is_zero() => {}
            Ok(turn) => {
                sleep(turn.wait).await;
                limiter.policy().check_blocks(client, operations)?;
            }
            // Refuse a large request without a pause, because it holds memory that other requests
            // are waiting for.
            Err(_) if operations.iter().map(|op| op.bytes).sum::<u64>() > Cost::SMALL.bytes => {}
            Err(_) => sleep(REFUSAL_PAUSE.min(patience / 2)).await,
        }
        turn
    }

    /// Records that `client` has granted or renewed a lease.
    pub fn note_lease(&self, id: LeaseId, client: Client<'_>) {
        self.limiter().note_lease(id, client, |id| self.published().leases.contains(id));
    }

    /// Charges the size of a response to the rate limits that admitted its request.
    pub fn charge_response(&self, receipt: &Receipt, bytes: usize) {
        if !receipt.is_empty() {
            receipt.charge(self.uptime(), bytes as u64);
        }
    }

    /// Reserves space for a write under the storage limits, or refuses the write. Keep the
    /// reservation until the write has its result. An unauthorised write is let through without a
    /// reservation, so that it fails with a permission error later.
    pub async fn reserve_storage(
        &self,
        command: &Command,
        flow: Flow,
        is_permitted: impl FnOnce() -> bool,
    ) -> Result<StorageReservation, Status> {
        let near = {
            let policy = self.limiter().policy();
            let puts = self.limited_puts(&policy, command);
            if puts.is_empty() || !is_permitted() {
                return Ok(StorageReservation::default());
            }
            if let Some(reservation) = self.limiter().reserve_far(&policy, &puts) {
                return Ok(reservation);
            }
            // Boxed, so that the slow path's timers do not enlarge every write's future.
            let is_txn = matches!(command, Command::Txn(_));
            Box::pin(self.reserve_near(Arc::clone(&policy), puts, is_txn, flow))
        };
        near.await
    }

    /// Returns the puts that count towards a storage limit, from both branches of a transaction.
    /// The sizes of the old values are not read yet, and count as 0.
    fn limited_puts<'a>(&self, policy: &Policy, command: &'a Command) -> Puts<'a> {
        let mut puts = Puts::new();
        let mut add = |put: &'a pb::PutRequest| {
            let (key, operation) = (&put.key[..], Operation::put(&put.key, &put.value));
            let counts_keys = policy.counts(key, Measure::Keys);
            // A put that keeps its value adds only to the history.
            let grows = !put.ignore_value && (counts_keys || policy.counts(key, Measure::Bytes));
            if (grows || policy.counts(key, Measure::History)) && !is_exempt(&[operation]) {
                let exists = counts_keys && self.published().store.find(key, i64::MAX).is_some();
                puts.push(Put { key, bytes: operation.bytes, old_bytes: exists.then_some(0) });
            }
        };
        match command {
            Command::Put(put) => add(put),
            Command::Txn(txn) => visit_puts(txn, &mut add),
            _ => {}
        }
        // If several branches put the same key, keep only the largest put.
        puts.sort_by_key(|put| (put.key, std::cmp::Reverse(put.bytes)));
        puts.dedup_by_key(|put| put.key);
        puts
    }

    async fn reserve_near(
        &self,
        policy: Arc<Policy>,
        mut puts: Puts<'_>,
        is_txn: bool,
        flow: Flow,
    ) -> Result<StorageReservation, Status> {
        let keys = puts.iter().map(|put| put.key);
        let sizes = match current_bytes(&self.shared, keys.clone(), ReadMode::MemoryOnly) {
            Err(ReadError::NotInMemory) => {
                let (shared, keys) =
                    (self.shared.clone(), Vec::from_iter(keys.map(<[u8]>::to_vec)));
                let lane = if keys.len() > 1 { Lane::Bulk } else { Lane::Small };
                let read = move || {
                    current_bytes(&shared, keys.iter().map(Vec::as_slice), ReadMode::FillCache)
                };
                self.scheduler().read(lane, flow, read).await
            }
            sizes => sizes,
        };
        for (put, bytes) in puts.iter_mut().zip(sizes.map_err(status::of)?) {
            put.old_bytes = bytes;
        }
        let adds = |put: &Put<'_>| {
            put.old_bytes.is_none_or(|old| old < put.bytes)
                || policy.counts(put.key, Measure::History)
        };
        if puts.iter().any(adds) {
            let give_up = self.uptime() + WAIT_MAX;
            self.await_ledger(&policy).await;
            while self.limiter().is_busy(&policy, &puts) && self.uptime() < give_up {
                sleep(BUSY_PAUSE).await;
                self.await_ledger(&policy).await;
            }
        }
        self.limiter().reserve_near(&policy, &puts, is_txn)
    }

    /// Waits, for at most `CATCH_UP_TIMEOUT`, until the usage ledger includes all changes applied
    /// so far.
    pub async fn await_ledger(&self, policy: &Policy) {
        let revision = self.published().store.revision();
        let Some(actors) = self.limit_actors.get() else { return };
        if !self.limiter().has_counted(policy, &self.published().store) {
            let (reply, caught_up) = oneshot::channel();
            if actors.counter.try_send(CatchUp { revision, reply: Some(reply) }).is_ok() {
                timeout(CATCH_UP_TIMEOUT, caught_up).await.ok();
            }
        }
    }
}

fn visit_puts<'a>(txn: &'a pb::TxnRequest, visit: &mut impl FnMut(&'a pb::PutRequest)) {
    for op in txn.success.iter().chain(&txn.failure) {
        match &op.request {
            Some(Op::RequestPut(put)) => visit(put),
            Some(Op::RequestTxn(nested)) => visit_puts(nested, visit),
            _ => {}
        }
    }
}

/// Returns the current size of each key plus its value, or `None` for a key that does not exist.
fn current_bytes<'k>(
    shared: &Shared,
    keys: impl Iterator<Item = &'k [u8]> + Clone,
    mode: ReadMode,
) -> Result<Vec<Option<u64>>, ReadError> {
    shared.read(|now, values| {
        let values = values.in_mode(mode);
        keys.clone().map(|key| stored_bytes(&now.store, &values, key, i64::MAX)).collect()
    })
}
