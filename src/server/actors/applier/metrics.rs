//! The applier's metrics and log messages, with etcd's names and wording.

use std::collections::BTreeSet;
use std::time::Duration;

use metrics::Counter;
use quorate_config::duration::GoDuration;
use quorate_core::alarm::Alarms;
use quorate_core::apply::{Kind, Outcome, Reply};
use quorate_core::cluster::membership::{ChangeContext, Membership, Version};
use quorate_core::command::LoggedCommand;
use quorate_core::mvcc::Snapshot;
use quorate_core::request_summary::RequestSummary;
use quorate_core::types::{ClusterId, Index, MemberId};
use quorate_core::v2;
use quorate_proto::{etcdserverpb as pb, raftpb};
use quorate_telemetry::logging;
use quorate_telemetry::metrics::{Metrics, RequestKind};
use rustc_hash::FxHashMap;

/// Records the applier's metrics. It remembers the labels of the gauges that it has set, so that it
/// can reset those gauges later.
pub(super) struct ApplierMetrics {
    metrics: &'static Metrics,
    cluster_id: ClusterId,
    member_id: MemberId,
    /// A warning is logged if applying an entry takes at least this long.
    warning_apply: Duration,
    cluster_version: Option<Version>,
    /// The labels of the alarm gauges that are set to 1.
    alarms: BTreeSet<[String; 2]>,
    /// The v2 write counters by action, cached because a lookup costs as much as a write.
    store_writes: FxHashMap<&'static str, Counter>,
}

fn major_minor(version: Version) -> String {
    format!("{}.{}", version.major, version.minor)
}

impl ApplierMetrics {
    pub(super) fn new(members: &Membership, warning_apply: Duration) -> Self {
        ApplierMetrics {
            metrics: Metrics::global(),
            cluster_id: members.cluster_id,
            member_id: members.local,
            warning_apply,
            cluster_version: members.cluster_version,
            alarms: BTreeSet::new(),
            store_writes: FxHashMap::default(),
        }
    }

    /// Counts an applied entry, and warns if it was slow.
    pub(super) fn entry(&mut self, entry: &raftpb::Entry, outcome: &Outcome, took: Duration) {
        let Kind::Command(name) = &outcome.kind else { return };
        let kind = RequestKind::of(name);
        self.metrics.apply_seconds(kind, outcome.result.is_ok()).record(took);
        match &outcome.result {
            Ok(Reply::Put(_)) => self.metrics.mvcc_put.increment(1),
            Ok(Reply::DeleteRange(_)) => self.metrics.mvcc_delete.increment(1),
            Ok(Reply::Txn(reply)) => self.metrics.count_txn(reply),
            Ok(Reply::V2(v2::Reply::Event(event))) => {
                let action = event.action.name();
                let writes = self.store_writes.entry(action);
                writes.or_insert_with(|| self.metrics.store_writes.with(&[action])).increment(1);
            }
            Ok(Reply::V2(v2::Reply::Listing(_))) => {
                self.metrics.store_reads.with(&["get"]).increment(1);
            }
            _ => {}
        }
        if took >= self.warning_apply {
            self.metrics.slow_apply.increment(1);
            tracing::warn!(
                took = %GoDuration::from(took),
                "expected-duration" = %GoDuration::from(self.warning_apply),
                prefix = "",
                request = %described(name, entry),
                response = "",
                error = outcome.result.as_ref().err().map(ToString::to_string),
                "apply request took too long"
            );
        }
    }

    /// Updates the store's metrics. `put_bytes` is the size of the keys and values that were put
    /// since the last call.
    pub(super) fn store(&self, now: &Snapshot, put_bytes: usize) {
        self.metrics.current_revision.set(now.revision() as f64);
        self.metrics.keys.set(now.live_keys() as f64);
        self.metrics.total_put_size.increment(put_bytes as f64);
    }

    pub(super) fn compacted(&self, revision: i64) {
        self.metrics.compact_revision.set(revision as f64);
    }

    pub(super) fn auth(&self, revision: u64) {
        self.metrics.auth_revision.set(revision as f64);
    }

    /// Logs an applied conf change. `members` is the membership after the change.
    pub(super) fn conf_change(&self, change: &raftpb::ConfChange, members: &Membership) {
        use raftpb::ConfChangeType as Type;
        let (cluster, local) = (self.cluster_id, self.member_id);
        let id = MemberId(change.node_id);
        let member = members.get(id);
        let urls = logging::list(member.iter().flat_map(|member| &member.peer_urls));
        let promoted = serde_json::from_slice::<ChangeContext>(&change.context)
            .is_ok_and(|context| context.is_promote);
        match change.r#type() {
            Type::AddNode if promoted => tracing::info!(
                "cluster-id" = %cluster,
                "local-member-id" = %local,
                "promoted-member-id" = %id,
                "promote member"
            ),
            Type::AddNode | Type::AddLearnerNode => tracing::info!(
                "cluster-id" = %cluster,
                "local-member-id" = %local,
                "added-peer-id" = %id,
                "added-peer-peer-urls" = urls.value(),
                "added-peer-is-learner" = member.is_some_and(|member| member.is_learner),
                "added member"
            ),
            Type::UpdateNode => tracing::info!(
                "cluster-id" = %cluster,
                "local-member-id" = %local,
                "updated-remote-peer-id" = %id,
                "updated-remote-peer-urls" = urls.value(),
                "updated member"
            ),
            Type::RemoveNode => tracing::info!(
                "cluster-id" = %cluster,
                "local-member-id" = %local,
                "removed-remote-peer-id" = %id,
                "removed member"
            ),
        }
    }

    /// Logs a new cluster version, and updates its gauge.
    pub(super) fn cluster_version_set(&mut self, version: Version) {
        match self.cluster_version {
            None => tracing::info!(
                "cluster-id" = %self.cluster_id,
                "local-member-id" = %self.member_id,
                "cluster-version" = major_minor(version),
                "set initial cluster version"
            ),
            Some(before) => tracing::info!(
                "cluster-id" = %self.cluster_id,
                "local-member-id" = %self.member_id,
                from = major_minor(before),
                to = major_minor(version),
                "updated cluster version"
            ),
        }
        self.cluster_version(Some(version));
    }

    pub(super) fn cluster_version(&mut self, now: Option<Version>) {
        let before = std::mem::replace(&mut self.cluster_version, now);
        for (version, value) in [(before, 0.0), (now, 1.0)] {
            let Some(version) = version else { continue };
            self.metrics.cluster_version.with(&[&major_minor(version)]).set(value);
        }
    }

    /// Updates the alarm gauges. It iterates over alarms, not members, because an alarm may belong
    /// to the whole cluster (member 0) or to a removed member.
    pub(super) fn alarms(&mut self, alarms: &Alarms) {
        let labels = |alarm: pb::AlarmMember| {
            let kind = pb::AlarmType::try_from(alarm.alarm);
            let kind =
                kind.map_or_else(|_| alarm.alarm.to_string(), |kind| kind.as_str_name().into());
            [MemberId(alarm.member_id).to_string(), kind]
        };
        let raised: BTreeSet<_> = alarms.list(None).into_iter().map(labels).collect();
        for labels in raised.union(&self.alarms) {
            let value = f64::from(u8::from(raised.contains(labels)));
            self.metrics.alarms.with(&labels.each_ref().map(String::as_str)).set(value);
        }
        self.alarms = raised;
    }

    /// Reports the start of a snapshot install. `snapshot` is the index of the previous snapshot.
    pub(super) fn installing(
        &self,
        incoming: &raftpb::SnapshotMetadata,
        applied: Index,
        snapshot: Index,
    ) {
        installation("applying snapshot", incoming, applied, snapshot);
        self.metrics.snapshot_apply_in_progress.set(1.0);
    }

    /// Reports the end of a snapshot install.
    pub(super) fn installed(
        &self,
        incoming: &raftpb::SnapshotMetadata,
        applied: Index,
        snapshot: Index,
    ) {
        self.metrics.snapshot_apply_in_progress.set(0.0);
        installation("applied snapshot", incoming, applied, snapshot);
    }
}

fn installation(
    message: &str,
    incoming: &raftpb::SnapshotMetadata,
    applied: Index,
    snapshot: Index,
) {
    tracing::info!(
        "current-snapshot-index" = snapshot.0,
        "current-applied-index" = applied.0,
        "incoming-leader-snapshot-index" = incoming.index,
        "incoming-leader-snapshot-term" = incoming.term,
        "{message}"
    );
}

/// Summarizes an entry's request for a log message. It decodes the entry again, which is acceptable
/// because only slow entries are logged.
fn described(name: &str, entry: &raftpb::Entry) -> String {
    match LoggedCommand::decode(entry.data.clone()) {
        Ok(logged) => RequestSummary(&logged.command).to_string(),
        Err(_) => name.to_string(),
    }
}
