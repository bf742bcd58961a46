//! Tells the space manager of exceeded quotas and large writes, and grants extra quota after a
//! NOSPACE alarm is disarmed.

use quorate_core::space::disk_space::engine_bytes;
use quorate_core::space::quota::Limit;
use quorate_core::space::space_account::SMALL_DELETE_BYTES;
use quorate_proto::etcdserverpb as pb;

use super::Applier;
use crate::actors::request::ProposalResult;
use crate::runtime::spawn::task;
use crate::state::shared::{Overlay, SpaceEvent};

impl Applier {
    /// Raises the NOSPACE alarm, because request `id` exceeded `limit`. The caller gets `result`
    /// only once the alarm is active, so that its next write is refused. etcd returns an error
    /// instead, although the request took effect.
    pub(super) fn raise_nospace(&mut self, id: u64, limit: Limit, result: ProposalResult) {
        let Some(mut waiter) = self.waiters.remove(id) else { return };
        let raised = self.deps.shared.raise_nospace(limit);
        task(async move {
            tokio::select! {
                biased;
                // Reply even if raising the alarm failed, because the request took effect.
                () = raised => waiter.answer(result),
                () = waiter.closed() => {}
            }
        });
    }

    /// Reports what the overlay has gained since `before`, if that is much. This has to precede the
    /// replies, with which the reservations of deletes end.
    pub(super) fn report_spent(&self, before: Overlay) {
        let Overlay { index, rows, bytes } = self.overlay();
        let bytes =
            engine_bytes(rows.saturating_sub(before.rows), bytes.saturating_sub(before.bytes));
        if bytes > SMALL_DELETE_BYTES / 2 {
            self.deps.shared.tell_space(SpaceEvent::Spent(index, bytes));
        }
    }

    /// Call this when alarms were raised or disarmed. After a NOSPACE alarm, clients need extra
    /// quota for the requests that free space: see
    /// [`Quota::disarmed`](quorate_core::space::quota::Quota::disarmed).
    pub(super) fn alarms_changed(&mut self) {
        let (kind, local) = (pb::AlarmType::Nospace, self.machine.members.local);
        let nospace = self.machine.alarms.any(kind);
        // Alarms are disarmed one member at a time. This member needs the extra quota as soon as
        // its own alarm is disarmed, or it would raise that alarm again.
        let own = self.machine.alarms.has(local, kind);
        let was_own = std::mem::replace(&mut self.own_nospace, own);
        let was_raised = std::mem::replace(&mut self.nospace, nospace);
        if (was_raised && !nospace) || (was_own && !own) {
            let shared = &self.deps.shared;
            shared.set_disarmed(self.options.quota.disarmed(shared.sizes().live));
        }
        self.applier_metrics.alarms(&self.machine.alarms);
    }
}
