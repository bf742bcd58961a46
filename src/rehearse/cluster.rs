//! Checks the running cluster with the health model that `ctl doctor` uses.

use quorate_health::Cluster;
use quorate_health::verdict::{Claim, Verdict};

use crate::report::{Stop, failed, not_made};

pub fn check(cluster: &Cluster) -> Result<String, Stop> {
    let doubts = |wanted| {
        let doubts = cluster.health.doubts().filter(|(proof, _)| proof.verdict == wanted);
        // etcd cannot prove these claims. The Settings step tests this member's TLS handshakes.
        let is_beyond_etcd =
            |claim| matches!(claim, Claim::Certificates | Claim::Identity | Claim::Settings);
        let doubts =
            doubts.filter(|(it, _)| wanted == Verdict::Refuted || !is_beyond_etcd(it.claim));
        Vec::from_iter(doubts.map(|(_, text)| text))
    };
    let (refuted, unknown) = (doubts(Verdict::Refuted), doubts(Verdict::Unknown));
    if !refuted.is_empty() {
        return Err(failed(format!("{}. `quorate ctl doctor` has advice", refuted.join("; "))));
    }
    if let Some(first) = unknown.first() {
        let notes = cluster
            .members
            .iter()
            .filter(|it| it.program().is_some())
            .find_map(|it| it.note.as_ref());
        return Err(not_made(
            notes.map_or_else(|| first.clone(), |note| format!("{first}: {note}")),
        ));
    }
    Ok(match cluster.health.may_stop {
        0 => "all members are healthy, but with so few voters the cluster stops during a swap"
            .to_owned(),
        count => format!("all members are healthy and connected, and {count} may stop"),
    })
}
