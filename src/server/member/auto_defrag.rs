//! Defragments automatically when the policy in `core/policy/auto_defrag.rs` finds it due, and no
//! other member is defragmenting.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use engine_api::Reclaim;
use quorate_core::disk_space::{Reserve, Usage};
use quorate_core::policy::auto_defrag::{AutoDefrag, Sample, until_turn};
use quorate_core::types::MemberId;
use quorate_proto::etcdserverpb as pb;

use super::Member;

impl Member {
    /// Defragments whenever the policy requires it, until the member stops. Returns at once if the
    /// engine cannot defragment online.
    pub async fn defragment_when_due(self: Arc<Self>, reserve: Reserve) {
        if self.published().engine.about().reclaim != Reclaim::Online {
            return;
        }
        let shared = &self.shared;
        let mut rule = AutoDefrag::new(shared.now());
        // Take a sample now, so that the policy sees any growth of the file before this member's
        // first turn to defragment.
        if let Some(first) = self.sample_space(reserve) {
            rule.is_due(first);
        }
        while !self.is_stopping() {
            let members = self.published().members.clone();
            let rank = members.members().filter(|member| member.id < self.id().0).count();
            let now = shared.unix_ms().unsigned_abs();
            tokio::time::sleep(until_turn(now, rank, members.members().count())).await;
            let Some(sample) = self.sample_space(reserve) else { continue };
            if rule.is_due(sample) && self.is_quiet() {
                tracing::info!(
                    "db-size-bytes" = sample.file,
                    "db-size-in-use-bytes" = sample.used,
                    "defragmenting, because much of the file is free (--auto-defrag)"
                );
                // `defragment` logs a failure, and the policy treats it as a run that freed no
                // space.
                self.defragment().await.ok();
                rule.finished(shared.now(), sample.file, shared.sizes().physical);
            }
        }
    }

    fn sample_space(&self, reserve: Reserve) -> Option<Sample> {
        let (shared, now) = (&self.shared, self.now());
        let is_disk_short = shared.disk.notice().is_short;
        // The defragmentation's copy of the file must not make the member short of disk space. If
        // the member is already short, the copy may use half of the free space.
        let copy_bytes_max = |usage: Usage| match is_disk_short {
            true => usage.data.free / 2,
            false => reserve.room(Usage { reusable: 0, ..usage }),
        };
        Some(Sample {
            now: shared.now(),
            file: shared.sizes().physical,
            used: now.engine.size_after_reclaim().ok()?,
            physical_quota: self.limits.quota.physical,
            copy_bytes_max: shared.disk.usage().map(copy_bytes_max),
            is_disk_short,
            are_writes_refused: now.alarms.any(pb::AlarmType::Nospace),
        })
    }

    /// Whether no member is defragmenting, and this member is not sending a snapshot or a copy of
    /// its data for a peer's repair.
    fn is_quiet(&self) -> bool {
        let shared = &self.shared;
        let is_busy = |id| shared.disk_of(MemberId(id)).is_defragmenting(shared.now());
        !self.is_defragmenting()
            && shared.disk.exports.load(Ordering::Relaxed) == 0
            && !self.published().members.members().any(|member| is_busy(member.id))
    }
}
