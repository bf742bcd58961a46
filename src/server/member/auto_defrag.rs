//! Defragments automatically when the policy in `core/policy/auto_defrag.rs` finds it due, and no
//! other member is defragmenting.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use engine_api::Reclaim;
use quorate_core::policy::auto_defrag::{AutoDefrag, Sample, until_turn};
use quorate_core::types::MemberId;
use quorate_proto::etcdserverpb as pb;

use super::Member;

impl Member {
    /// Defragments whenever the policy requires it, until the member stops. Returns at once if the
    /// engine cannot defragment online.
    pub async fn defragment_when_due(self: Arc<Self>) {
        if self.published().engine.about().reclaim != Reclaim::Online {
            return;
        }
        let shared = &self.shared;
        let mut rule = AutoDefrag::new(shared.now());
        while !self.is_stopping() {
            let members = self.published().members.clone();
            let rank = members.members().filter(|member| member.id < self.id().0).count();
            let now = shared.unix_ms().unsigned_abs();
            tokio::time::sleep(until_turn(now, rank, members.members().count())).await;
            let Some(sample) = self.sample_space() else { continue };
            if rule.is_due(sample) && self.is_quiet() {
                tracing::info!(
                    "db-size-bytes" = sample.file,
                    "db-size-in-use-bytes" = sample.used,
                    "defragmenting, because much of the file is free (--auto-defrag)"
                );
                // `defragment` logs a failure, and the policy treats it as a run that freed no
                // space. A refusal for lack of room is no run.
                let ended = self.defragment().await;
                if !ended.is_err_and(|status| status.code() == tonic::Code::ResourceExhausted) {
                    rule.finished(shared.now(), sample.file, shared.sizes().physical);
                }
            }
        }
    }

    fn sample_space(&self) -> Option<Sample> {
        let (shared, now) = (&self.shared, self.now());
        let room = shared.disk.copy_room().map(|room| room.saturating_sub(shared.rewrite_bytes()));
        Some(Sample {
            now: shared.now(),
            file: shared.sizes().physical,
            used: now.engine.size_after_reclaim().ok()?,
            physical_quota: self.limits.quota.physical,
            copy_bytes_max: room.filter(|_| now.engine.reclaim_room().is_none()),
            is_disk_short: shared.disk.notice().is_short,
            are_writes_refused: now.alarms.any(pb::AlarmType::Nospace),
        })
    }

    /// Whether no member is defragmenting, and this member is not sending a snapshot or a copy of
    /// its data for a peer's repair.
    fn is_quiet(&self) -> bool {
        let shared = &self.shared;
        let is_busy = |id| shared.disk_of(MemberId(id)).current(shared.now()).is_defragmenting;
        !self.is_defragmenting()
            && shared.disk.exports.load(Ordering::Relaxed) == 0
            && !self.published().members.members().any(|member| is_busy(member.id))
    }
}
