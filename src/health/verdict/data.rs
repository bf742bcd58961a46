//! Checks that the members keep up and hold the same data.

use quorate_proto::PROBE_FAILED;

use super::{Evidence, names};
use crate::problems::{critical, warning};
use crate::{Cluster, ELECTION_TIMEOUT, Member, Progress, Status};

/// The WAL lag above which a member is reported: half the default heartbeat interval. A member that
/// is usually part of the quorum has no lag at all.
const WAL_LAG_SECONDS: f64 = 0.05;

const CHECK_DISK: &str = "Look for disk errors and other load: journalctl -k, iostat -x 1.";

/// Judges the probes that a survey has asked for.
pub(super) fn disks(cluster: &Cluster, evidence: &mut Evidence) {
    evidence.needs_all(cluster);
    let mut unprobed = Vec::new();
    for (member, status) in cluster.inside() {
        if let Some(why) = status.errors.iter().find_map(|error| error.strip_prefix(PROBE_FAILED)) {
            let title = format!("A disk of {} does not write: {why}", member.called());
            evidence.disqualify(member, critical(title, CHECK_DISK));
        } else if !member.metrics.as_ref().is_some_and(|metrics| metrics.signs.has_probed_disks) {
            unprobed.push(member);
        }
    }
    evidence.unknown_for("no probe of the disks is reported by", unprobed);
}

/// Returns the members that took too long to answer, each with a sentence that says so.
pub(super) fn slow_answers(cluster: &Cluster) -> impl Iterator<Item = (&Member, String)> {
    let limit = match cluster.election_timeout() {
        Some(limit) => format!("the election timeout of {limit:?}"),
        None => format!("the default election timeout of {ELECTION_TIMEOUT:?}"),
    };
    cluster.slow_members().map(move |member| {
        let (name, seconds) = (member.called(), member.slowest.as_secs_f64());
        (member, format!("{name} took {seconds:.1}s to answer, longer than {limit}"))
    })
}

fn latencies(cluster: &Cluster, evidence: &mut Evidence) {
    for (member, title) in slow_answers(cluster) {
        let problem = warning(
            title,
            "Without another member, all writes would wait for it. Check whether its machine \
             swaps, is paused or lacks CPU time, its disk, and the network from here.",
        );
        evidence.disqualify(member, problem);
    }
}

pub(super) fn progress(cluster: &Cluster, evidence: &mut Evidence) {
    evidence.needs_all(cluster);
    for (member, status) in cluster.inside() {
        let name = member.called();
        match &status.progress {
            Progress::CaughtUp => {}
            Progress::NotAsked => evidence.unknown(format!("{name} has no leader to keep up with")),
            Progress::Behind(why) => {
                let title = match status.lag {
                    0 => format!("{name} answers no linearizable call"),
                    lag => format!("{name} is {lag} entries behind"),
                };
                let advice = format!(
                    "Its reads and watch events are late ({why}). Unless it has just started, \
                     check its CPU, disk and network."
                );
                evidence.disqualify(member, warning(title, advice));
            }
        }
        let Some(metrics) = &member.metrics else { continue };
        if metrics.signs.disk.is_some_and(|disk| disk.is_waiting) {
            // The claim about space has the cause and the advice.
            evidence.unknown(format!("{name} waits for disk space"));
        } else if metrics.signs.disk_stalled {
            let disk = if metrics.signs.data_disk_stalled { "data" } else { "WAL" };
            let title = format!("The {disk} disk of {name} is stalled");
            evidence.disqualify(member, critical(title, CHECK_DISK));
        } else if metrics.signs.wal_lag_seconds > WAL_LAG_SECONDS {
            let lag_ms = metrics.signs.wal_lag_seconds * 1000.0;
            let problem = warning(
                format!("The WAL disk of {name} is {lag_ms:.0} ms behind the quorum"),
                "It does not help to commit writes. Without another member, all writes would wait \
                 for it. Look for disk errors and other load: journalctl -k, iostat -x 1.",
            );
            evidence.disqualify(member, problem);
        }
        if metrics.repair.as_ref().is_some_and(|repair| repair.in_progress) {
            let advice = "It repairs itself from a peer. If this lasts, its log says what the repair waits for.";
            evidence.disqualify(member, critical(format!("{name} has corrupt files"), advice));
        }
    }
    // This comes last, because a member's first flaw is the one that a refusal names.
    latencies(cluster, evidence);
}

/// Whether the two revisions prove that the members' data differs. An entry raises the revision by
/// at most one and never lowers it, so the lead of `ahead` in revisions cannot exceed its possible
/// lead in applied entries. This also holds while both members apply writes.
fn is_too_far_ahead(ahead: &Status, other: &Status) -> bool {
    let entries = ahead.revision_within.1.saturating_sub(other.revision_within.0);
    u64::try_from(ahead.revision.saturating_sub(other.revision)).is_ok_and(|lead| lead > entries)
}

pub(super) fn revisions(cluster: &Cluster, evidence: &mut Evidence) {
    evidence.needs_all(cluster);
    let conflicts = |own: &Status| {
        let differs = |other: &Status| is_too_far_ahead(own, other) || is_too_far_ahead(other, own);
        cluster.inside().filter(|(_, other)| differs(other)).count()
    };
    let most = cluster.inside().map(|(_, status)| conflicts(status)).max().unwrap_or(0);
    if most > 0 {
        let odd = cluster.inside().filter(|(_, status)| conflicts(status) == most);
        let position = |(member, status): (&Member, &Status)| {
            let (name, revision, index) = (member.called(), status.revision, status.applied_index);
            format!("{name} has revision {revision} at applied index {index}")
        };
        let problem = critical(
            format!("Members hold different data: {}", names(odd.map(|(member, _)| member))),
            format!(
                "{}. Save a snapshot from each side. Then replace the members that differ from the \
                 majority.",
                Vec::from_iter(cluster.inside().map(position)).join(", ")
            ),
        );
        evidence.object(problem.command("endpoint status --cluster --write-out=table"));
    }
    for (member, _) in cluster.inside() {
        if member.metrics.as_ref().is_some_and(|metrics| metrics.signs.data_differs) {
            let problem = critical(
                format!("{} has found that members hold different data", member.called()),
                "Save a snapshot from each side, and see QuorateMembersDiffer in \
                 docs/operations/alerts.md.",
            );
            evidence.object(problem.of(member));
        }
    }
}
