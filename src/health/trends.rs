//! Finds problems in counters. There is only one scrape, so each rule covers the entire time since
//! the member started.

use crate::problems::{Problem, warning};
use crate::{Cluster, Member};

const DAY: f64 = 86400.0;
/// With fewer fsyncs, a few slow ones during the start would decide the p99.
pub(super) const FSYNCS_MIN: f64 = 500.0;
/// The default heartbeat interval.
const FSYNC_SECONDS: f64 = 0.1;
/// A rolling restart of five members stays below this rate.
const LEADER_CHANGES_PER_DAY: f64 = 6.0;
const OLD_REVISIONS: f64 = 100_000.0;
const HISTORY_DAYS: f64 = 7.0;

pub(super) fn of(cluster: &Cluster) -> impl Iterator<Item = Problem> {
    let members = || cluster.members.iter();
    members()
        .filter_map(slow_fsyncs)
        .chain(members().find_map(|member| elections(cluster, member)))
        .chain(members().find_map(|member| missing_compaction(cluster, member)))
}

fn uptime_days(cluster: &Cluster, member: &Member) -> Option<f64> {
    let started = member.metrics.as_ref()?.gauges.get("startTime")?;
    Some((cluster.time as f64 / 1000.0 - started) / DAY)
}

fn slow_fsyncs(member: &Member) -> Option<Problem> {
    let fsyncs = member.metrics.as_ref()?.histograms.get("walFsync")?;
    let (name, p99) = (member.called(), fsyncs.p99_above());
    (fsyncs.count >= FSYNCS_MIN && p99 > FSYNC_SECONDS).then(|| {
        warning(
            format!("The WAL fsyncs of {name} are slow: their p99 is above {:.0} ms", p99 * 1000.0),
            "Writes wait for them. Give the WAL an SSD of its own (--wal-dir), and look for other \
             load with iostat -x 1.",
        )
    })
}

fn elections(cluster: &Cluster, member: &Member) -> Option<Problem> {
    // The counter includes the first leader.
    let changes = member.metrics.as_ref()?.counters.get("leaderChanges")? - 1.0;
    let (name, days) = (member.called(), uptime_days(cluster, member)?);
    (changes / days.max(1.0) >= LEADER_CHANGES_PER_DAY).then(|| {
        let hours = (days * 24.0).round().max(1.0);
        warning(
            format!(
                "Elections are frequent: {name} has seen {changes} leader changes in {hours} h"
            ),
            "Unless you have caused them, check the members' disks, CPU and network. Between \
             distant members, raise --election-timeout.",
        )
    })
}

fn missing_compaction(cluster: &Cluster, member: &Member) -> Option<Problem> {
    let (status, metrics) = (member.status.as_ref()?, member.metrics.as_ref()?);
    let compacted = metrics.gauges.get("compactRevision")?.max(0.0);
    let revisions = cluster.revision as f64 - compacted;
    if revisions - metrics.gauges.get("keys")? < OLD_REVISIONS {
        return None;
    }
    let advice = "Old revisions fill the space quota. Set --auto-compaction-retention, for example \
                  to 1h. Under Kubernetes, check --etcd-compaction-interval of the API server.";
    if compacted == 0.0 {
        let title = format!("The history has never been compacted: it has {revisions} revisions");
        return Some(warning(title, advice));
    }
    // A long retention may be intended, so this counts only once the space matters.
    let days = uptime_days(cluster, member).filter(|days| *days > 1.0)?;
    let is_old = revisions > HISTORY_DAYS * metrics.counters.get("puts")? / days;
    let title = format!("Compaction seems to have stopped: the history has {revisions} revisions");
    let in_use = status.db_size_in_use + metrics.saved_bytes() as i64;
    (is_old && in_use > status.quota? / 4).then(|| warning(title, advice))
}
