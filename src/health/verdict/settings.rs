//! Checks the settings that do no harm yet, but fail a later join or a roll.

use super::Evidence;
use crate::problems::warning;
use crate::{Cluster, Member};

/// The advice for a member that is alone, although its settings name others.
pub const HOW_TO_JOIN: &str = "--initial-cluster counts only in an empty data directory, so this \
    member shares no data with those that it names. If they should join it, run `member add` for \
    each. If it should join them, save a snapshot, stop it, and move its data directory aside. \
    Then run `member add` at their cluster, and start it with the printed settings. To found one \
    cluster, start all with empty directories. If it should stay alone, correct --initial-cluster.";

pub(super) fn membership(cluster: &Cluster, evidence: &mut Evidence) {
    evidence.needs_all(cluster);
    for (name, ids) in cluster.shared_names() {
        evidence.refute(warning(
            format!("Several members are named {name}: {ids}"),
            "A script that finds a host by the member's name acts on the wrong one, and the \
             settings that `member add` prints do not work. Give each its own --name, and restart \
             it.",
        ));
    }
    for (member, _) in cluster.inside() {
        peer_urls(cluster, member, evidence);
        let pending = member.metrics.as_ref().map(|it| it.signs.restart_pending.join(", "));
        if let Some(keys) = pending.filter(|keys| !keys.is_empty()) {
            let problem = warning(
                format!("{} has changed settings that wait for a restart: {keys}", member.called()),
                "Restart the members one at a time. Or undo the change, and reload the file.",
            );
            evidence.refute(problem.of(member));
        }
        let is_alone = member.metrics.as_ref().is_some_and(|it| it.signs.started_alone);
        if is_alone && cluster.members.len() == 1 {
            let title = format!(
                "{} is a cluster of its own, although its --initial-cluster names others",
                member.called()
            );
            evidence.refute(warning(title, HOW_TO_JOIN).of(member));
        }
    }
}

fn peer_urls(cluster: &Cluster, member: &Member, evidence: &mut Evidence) {
    let (name, stored) = (member.called(), member.peer_urls.join(","));
    let is_dialled_by = |peer: &Member| {
        peer.metrics.as_ref().is_some_and(|it| it.signs.connected.contains(&member.id))
    };
    match member.configured_peer_urls() {
        Some(configured) if configured.iter().all(|url| member.peer_urls.contains(url)) => {}
        Some(configured) => {
            let configured = configured.join(",");
            let mut problem = warning(
                format!(
                    "The stored peer URL of {name} is {stored}, not the configured {configured}"
                ),
                "Other members dial the stored one, also one that joins later. If the member has \
                 moved or was restored, store the configured one. Otherwise, correct its \
                 --initial-advertise-peer-urls.",
            );
            let (id, urls) = (member.id.to_string(), format!("--peer-urls={configured}"));
            problem.add_words(["member", "update", &id, &urls]);
            evidence.refute(problem.of(member));
        }
        None if member.is_at_peer_url || cluster.members.iter().any(is_dialled_by) => {}
        None => evidence.unknown(format!(
            "{name} does not report its settings, and was not reached at its stored peer URL \
             {stored}. If other members could not reach it there either, none can join until \
             `member update {}` corrects it",
            member.id
        )),
    }
}
