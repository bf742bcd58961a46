//! How writers ask the space manager (`actors/space_manager.rs`) for disk space. Writers on nearly
//! every thread do, so its address is part of the shared state.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use actix::prelude::*;
use quorate_core::alarm::Alarms;
use quorate_core::space::copy_size::copy_bytes;
use quorate_core::space::disk_space::Usage;
use quorate_core::space::quota::Limit;
use quorate_core::space::space_account::Writer;
use quorate_core::types::Index;
use quorate_storage::outgoing::Permit;
use quorate_storage::volumes::Volume;
use tokio::sync::oneshot;

use super::Shared;

/// How often a write that lacks disk space is tried again.
pub const ROOM_POLL: Duration = Duration::from_millis(100);
/// This many failures of a write do not yet prove that the disk is full. XFS fails a write while it
/// cannot take back the blocks that it has set aside for a busy file.
const PASSING_FAILURES: u32 = 3;

/// The messages to the space manager.
#[derive(Message)]
#[rtype(result = "()")]
pub enum SpaceEvent {
    /// `None` if the disk cannot be measured.
    Measured(Option<Usage>),
    /// A write has exceeded a quota. The reply comes once the alarm is active, or could not be
    /// raised.
    QuotaExceeded(Limit, oneshot::Sender<()>),
    /// A refusal has the bytes that there is room for.
    Reserve { writer: Writer, bytes: u64, reply: oneshot::Sender<Result<SpaceReservation, u64>> },
    /// The entries up to this index have added writes that take this much disk space.
    Spent(Index, u64),
    /// A write that cannot be refused needs more space on this volume, or may need it.
    NeedsRoom(Volume),
    /// The member begins to serve, and has these alarms.
    Serving(Arc<Alarms>),
}

/// Disk space that is set aside for a writer, until it drops this.
#[derive(Clone, Default, Debug)]
pub struct SpaceReservation(Arc<AtomicBool>);

impl SpaceReservation {
    /// Whether the writer has to stop and remove its file, because the space is needed.
    pub fn is_revoked(&self) -> bool {
        self.0.load(Ordering::Relaxed)
    }

    pub(crate) fn handle(&self) -> ReservationHandle {
        ReservationHandle(Arc::downgrade(&self.0))
    }
}

impl Permit for SpaceReservation {
    fn is_revoked(&self) -> bool {
        SpaceReservation::is_revoked(self)
    }
}

/// The space manager's end of a [`SpaceReservation`].
pub(crate) struct ReservationHandle(Weak<AtomicBool>);

impl ReservationHandle {
    pub(crate) fn has_ended(&self) -> bool {
        self.0.strong_count() == 0
    }

    pub(crate) fn revoke(&self) {
        if let Some(is_revoked) = self.0.upgrade() {
            is_revoked.store(true, Ordering::Relaxed);
        }
    }
}

impl Shared {
    /// Sends `event` to the space manager. Only unit tests have none.
    pub fn tell_space(&self, event: SpaceEvent) {
        if let Some(manager) = self.space_manager.get() {
            manager.do_send(event);
        }
    }

    /// Lets the space manager disarm alarms from now on. Call this before clients are served,
    /// because the alarms that are active now count as the member's own.
    pub fn begin_disarming_alarms(&self) {
        self.tell_space(SpaceEvent::Serving(self.published.load().alarms.clone()));
    }

    /// Asks for `bytes` of disk space.
    ///
    /// # Errors
    /// The bytes that there is room for, if they are fewer.
    pub async fn reserve_space(&self, writer: Writer, bytes: u64) -> Result<SpaceReservation, u64> {
        let (reply, answer) = oneshot::channel();
        self.tell_space(SpaceEvent::Reserve { writer, bytes, reply });
        answer.await.unwrap_or_else(|_| Ok(SpaceReservation::default()))
    }

    /// Asks for the disk space of a temporary copy of the engine's rows.
    pub async fn reserve_for_snapshot(&self) -> Option<SpaceReservation> {
        self.reserve_space(Writer::Snapshot, copy_bytes(self.sizes().live)).await.ok()
    }

    /// Raises this member's NOSPACE alarm. The future ends once it is active, or that has failed.
    pub fn raise_nospace(&self, exceeded: Limit) -> impl Future<Output = ()> + use<> {
        let (reply, raised) = oneshot::channel();
        self.tell_space(SpaceEvent::QuotaExceeded(exceeded, reply));
        async { raised.await.unwrap_or_default() }
    }

    /// Reports that a write has found the disk full for this many `failures` in a row. A member
    /// that waits may raise NOSPACE for the whole cluster, so the first ones only ask for room.
    pub fn found_disk_full(&self, volume: Volume, failures: u32) {
        if failures > PASSING_FAILURES {
            self.wait_for_room(volume);
        } else {
            self.tell_space(SpaceEvent::NeedsRoom(volume));
        }
    }

    /// Reports that a write waits for space. Repeat this with each try, after [`ROOM_POLL`].
    pub fn wait_for_room(&self, volume: Volume) {
        self.disk.note_waiting(self.now());
        self.tell_space(SpaceEvent::NeedsRoom(volume));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::shared::tests::Bench;

    #[test]
    fn only_a_write_that_keeps_failing_waits_for_space() {
        let shared = Bench::new().shared;
        let waits = [1, 2, 3, 4].map(|failures| {
            let before = shared.now();
            shared.found_disk_full(Volume::Wal, failures);
            shared.disk.is_waiting(before)
        });
        assert_eq!(waits, [false, false, false, true]);
    }
}
