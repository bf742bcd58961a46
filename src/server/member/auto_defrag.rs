//! Defragments automatically when the policy in `core/space/auto_defrag.rs` finds it due, and no
//! other member is defragmenting.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use engine_api::{EngineExt, Reclaim};
use quorate_core::space::auto_defrag::{AutoDefrag, Sample, until_turn};
use quorate_core::types::MemberId;
use quorate_proto::etcdserverpb as pb;
use quorate_storage::defrag;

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
            if !rule.is_due(sample) {
                continue;
            }
            // A run is repeated only after another compaction, so this one has to be complete. A
            // new dictionary must not learn from its rows either. No wait may follow the look at
            // the other members.
            let space = self.published().engine.space().unwrap_or_default();
            let waits = sample.is_disk_short || space.compression.is_some();
            if waits && self.compacted(sample.compacted).await.is_err() {
                return;
            }
            if self.is_quiet() {
                tracing::info!(
                    "db-size-bytes" = sample.file,
                    "db-size-in-use-bytes" = sample.used,
                    "defragmenting, because much of the file is free or the disk is full (--auto-defrag)"
                );
                // `defragment` logs a failure. A copy that is refused for lack of room is no run.
                let failure = self.defragment().await.err();
                // This run is about space alone.
                let failure = failure.filter(|it| it.message() != defrag::NOT_ERASED);
                let failure = failure.map(|status| status.code());
                if (failure != Some(tonic::Code::ResourceExhausted) || sample.shrinks_in_place)
                    && let Some(after) = self.sample_space()
                {
                    rule.finished(sample, after, failure.is_some());
                }
            }
        }
    }

    fn sample_space(&self) -> Option<Sample> {
        let (shared, now) = (&self.shared, self.now());
        let file = shared.sizes().physical;
        Some(Sample {
            now: shared.now(),
            file,
            used: now.engine.space().ok()?.after_reclaim,
            physical_quota: self.limits.quota.physical,
            returns: defrag::estimate(&*now.engine, file).ok()?.returns(shared.disk.copy_room()),
            shrinks_in_place: now.engine.in_place().is_some(),
            compacted: now.store.compact_revision(),
            is_disk_short: shared.disk.notice().is_short,
            are_writes_refused: now.alarms.any(pb::AlarmType::Nospace),
        })
    }

    /// Whether no member is defragmenting, and this member is not sending a snapshot or a copy of
    /// its data for a peer's repair.
    fn is_quiet(&self) -> bool {
        let shared = &self.shared;
        // A member that waits for space gets nowhere, and must not hold up the others.
        let is_busy = |id| {
            let notice = shared.disk_of(MemberId(id)).current(shared.now());
            notice.is_defragmenting && !notice.is_stalled
        };
        !self.is_defragmenting()
            && !shared.disk.notice().is_stalled
            && shared.disk.exports.load(Ordering::Relaxed) == 0
            && !self.published().members.members().any(|member| is_busy(member.id))
    }
}
