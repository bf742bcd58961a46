//! The checks of space that a write passes before it is proposed.

use std::sync::Arc;

use quorate_core::command::Command;
use quorate_core::mvcc::write_cost::{Tombstones, deletes_range, tombstones, write_cost};
use quorate_core::space::quota::{self, Sizes};
use quorate_core::space::space_account::{SMALL_DELETE_BYTES, Writer};
use quorate_core::v2::TEXT_BYTES_MAX;
use quorate_proto::etcdserverpb as pb;
use tonic::Status;

use super::Member;
use crate::actors::request::RequestError;
use crate::runtime::spawn::blocking;
use crate::state::shared::SpaceReservation;
use crate::status;

/// The estimated size of a v2 node without its path and value.
const NODE_OVERHEAD: u64 = 256;
/// The keys of a larger delete are visited on the blocking pool.
const KEYS_HERE_MAX: u64 = 1000;

impl Member {
    /// Rejects a put, a transaction, a lease grant or a v2 write for which there is no space. As in
    /// etcd, an exceeded quota takes precedence over the error of `validate`, and that over the
    /// NOSPACE alarm.
    pub async fn check_write<E: From<RequestError>>(
        self: &Arc<Self>,
        command: &Command,
        validate: impl FnOnce() -> Result<(), E>,
    ) -> Result<(), E> {
        let cost = self.check_quota(command).await?;
        validate()?;
        if cost == 0 {
            return Ok(());
        }
        if self.shared.disk.is_full() {
            return Err(RequestError::OverQuota.into());
        }
        // The alarm does not apply to v2.
        if matches!(command, Command::V2(_)) {
            return Ok(());
        }
        Ok(self.check_alarm().await?)
    }

    /// Returns the cost of a command. Rejects one that would exceed a quota, and raises the alarm.
    async fn check_quota(&self, command: &Command) -> Result<u64, RequestError> {
        if let Command::V2(request) = command {
            let (quota, sizes) = (self.shared.quota(self.limits.quota), self.shared.sizes());
            // Deletes and TTL refreshes need no space.
            if !matches!(&*request.method, "PUT" | "POST") || request.refresh == Some(true) {
                return Ok(0);
            }
            // The v2 tree has to fit in a snapshot, and with the engine into the quota.
            let cost = NODE_OVERHEAD + (request.path.len() + request.value.len()) as u64;
            let held = self.published().v2.text_bytes();
            let sizes = Sizes { live: sizes.live + held, ..sizes };
            let is_over = held + cost > TEXT_BYTES_MAX || quota.exceeded(sizes, cost).is_some();
            return if is_over { Err(RequestError::OverQuota) } else { Ok(cost) };
        }
        let cost = quota::cost(command);
        self.check_cost(cost).await.map(|()| cost)
    }

    /// Rejects a v3 write whose `cost` would exceed a quota, and raises the alarm.
    pub async fn check_cost(&self, cost: u64) -> Result<(), RequestError> {
        let (quota, sizes) = (self.shared.quota(self.limits.quota), self.shared.sizes());
        let Some(limit) = quota.exceeded(sizes, cost) else { return Ok(()) };
        let is_raised = self.published().alarms.has(self.id(), pb::AlarmType::Nospace);
        if !is_raised && self.check_serving().is_ok() {
            self.shared.raise_nospace(limit).await;
        }
        Err(RequestError::OverQuota)
    }

    /// Rejects a command early if the NOSPACE alarm would reject it when it is applied. Proposing
    /// it would only waste space in every member's WAL.
    async fn check_alarm(self: &Arc<Self>) -> Result<(), RequestError> {
        let is_refused = || {
            let alarms = &self.shared.published.load().alarms;
            // The CORRUPT alarm takes precedence at apply, so let the command through to fail with
            // that error.
            alarms.any(pb::AlarmType::Nospace) && !alarms.any(pb::AlarmType::Corrupt)
        };
        if !is_refused() {
            return Ok(());
        }
        // Catch up and check again, because the caller may just have disarmed the alarm through
        // another member.
        Box::pin(self.read_index()).await?;
        if is_refused() { Err(RequestError::OverQuota) } else { Ok(()) }
    }

    /// Asks for the disk space of a temporary copy of the engine's rows.
    pub async fn reserve_for_snapshot(&self) -> Option<SpaceReservation> {
        self.shared.reserve_for_snapshot().await
    }

    /// Whether [`Member::reserve_for_tombstones`] could refuse a delete.
    pub fn limits_deletes(&self) -> bool {
        self.shared.disk.limits_deletes()
    }

    /// Reserves disk space for the tombstones of a delete or a transaction. Keep the reservation
    /// until the write has its result.
    ///
    /// # Errors
    /// If no quorum has room for them.
    pub async fn reserve_for_tombstones(
        self: &Arc<Self>,
        command: &Command,
    ) -> Result<Option<SpaceReservation>, Status> {
        // Writes through other members count only once this member has applied them.
        if deletes_range(command) {
            self.read_index().await?;
        }
        let store = self.published().store.clone();
        let may_compact = store.compact_revision() < store.revision();
        let Tombstones { keys, bytes } = if write_cost(command, &store).keys <= KEYS_HERE_MAX {
            tombstones(command, &store)
        } else {
            let command = command.clone();
            blocking(move || tombstones(&command, &store)).await.map_err(|_| status::stopped())?
        };
        // Without history to compact, a small delete is the only way to free space.
        if keys > 0 && may_compact && self.shared.disk.is_reserve_used_up() {
            return Err(status::no_room_to_delete(keys, 0));
        }
        if keys <= 1 || bytes <= SMALL_DELETE_BYTES {
            return Ok(None);
        }
        let reserved = self.shared.reserve_space(Writer::Tombstones, bytes).await;
        reserved.map(Some).map_err(|room| {
            let fit = room.max(SMALL_DELETE_BYTES) / bytes.div_ceil(keys);
            status::no_room_to_delete(keys, fit.max(1))
        })
    }
}
