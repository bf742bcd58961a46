//! Raises this member's NOSPACE alarm, and grants extra quota after such an alarm is lifted.

use quorate_core::quota::Limit;
use quorate_proto::etcdserverpb as pb;

use super::Applier;
use crate::actors::monitor::QuotaExceeded;
use crate::actors::raft::Requests;
use crate::actors::request::ProposalResult;
use crate::runtime::spawn::task;

impl Applier {
    /// Raises the NOSPACE alarm, because request `id` exceeded `limit`. The caller gets `result`
    /// only once the alarm is active, so that its next write is refused. etcd returns an error
    /// instead, although the request took effect.
    pub(super) fn raise_nospace(&mut self, id: u64, limit: Limit, result: ProposalResult) {
        let Some(mut waiter) = self.waiters.remove(id) else { return };
        let alarm = self.deps.shared.next_id();
        self.deps.monitor.do_send(QuotaExceeded(limit));
        let (request, raised) = Requests::own(alarm, self.deps.shared.nospace_alarm());
        self.deps.raft.do_send(request);
        task(async move {
            tokio::select! {
                biased;
                // Reply even if raising the alarm failed, because the request took effect.
                _ = raised => waiter.answer(result),
                () = waiter.closed() => {}
            }
        });
    }

    /// Call this when alarms were raised or lifted. After a NOSPACE alarm, clients need extra quota
    /// for the requests that free space: see [`Quota::lifted`](quorate_core::quota::Quota::lifted).
    pub(super) fn alarms_changed(&mut self) {
        let (kind, local) = (pb::AlarmType::Nospace, self.machine.members.local);
        let nospace = self.machine.alarms.any(kind);
        // Alarms are lifted one member at a time. This member needs the extra quota as soon as its
        // own alarm is lifted, or it would raise that alarm again.
        let own = self.machine.alarms.has(local, kind);
        let was_own = std::mem::replace(&mut self.own_nospace, own);
        if std::mem::replace(&mut self.nospace, nospace) && !nospace || was_own && !own {
            let shared = &self.deps.shared;
            shared.set_lifted(self.options.quota.lifted(shared.sizes().live));
        }
        self.applier_metrics.alarms(&self.machine.alarms);
    }
}
