//! Checks that each member is connected to every other member, and could reconnect.

use super::{Evidence, names};
use crate::metrics::Signs;
use crate::problems::critical;
use crate::{Cluster, Member};

fn signs(member: &Member) -> Option<&Signs> {
    Some(&member.metrics.as_ref()?.signs)
}

/// Returns the other members that respond. A missing member is reported once elsewhere, rather than
/// for each pair.
fn peers<'a>(cluster: &'a Cluster, of: &'a Member) -> impl Iterator<Item = &'a Member> {
    cluster.inside().map(|(member, _)| member).filter(|peer| peer.id != of.id)
}

fn has_tls(member: &Member) -> bool {
    member.peer_urls.iter().any(|url| url.starts_with("https://"))
}

pub(super) fn connections(cluster: &Cluster, evidence: &mut Evidence) {
    evidence.needs_all(cluster);
    let mut silent = Vec::new();
    for (member, _) in cluster.inside().filter(|_| cluster.members.len() > 1) {
        let Some(signs) = signs(member) else {
            let (name, note) = (member.called(), member.note.as_deref().unwrap_or_default());
            let reason = format!("the connections of {name} cannot be seen: {note}");
            evidence.unhealthy.push((member.id, reason));
            silent.push(member);
            continue;
        };
        let missing = names(peers(cluster, member).filter(|it| !signs.connected.contains(&it.id)));
        let unheard = names(peers(cluster, member).filter(|it| signs.unheard.contains(&it.id)));
        let missing = match (missing.is_empty(), signs.unheard.len()) {
            (true, 1) => unheard,
            (true, 2..) => format!("one of {unheard}"),
            _ => missing,
        };
        if !missing.is_empty() {
            let problem = critical(
                format!("{} has no connection to {missing}", member.called()),
                "The cluster may still serve, but the next stop can cost its quorum. The member's \
                 log says why its dials fail: check the network, the peer URLs and the peer \
                 certificates.",
            );
            evidence.object(problem.of(member));
        }
    }
    evidence.unknown_for("there are no metrics from", silent);
}

pub(super) fn certificates(cluster: &Cluster, evidence: &mut Evidence) {
    evidence.needs_all(cluster);
    let has_fault =
        |it: &Member| signs(it).is_some_and(|it| it.invalid.iter().any(|it| it.side == "peer"));
    let mut silent = Vec::new();
    for (member, _) in cluster.inside() {
        let (name, own) = (member.called(), signs(member));
        let (mut refused, mut is_silent) = (Vec::new(), false);
        for peer in peers(cluster, member) {
            // The result of a real handshake takes precedence over the peer's check against its own
            // CA file.
            match own.and_then(|signs| signs.reconnectable.get(&peer.id)) {
                Some(true) => {}
                Some(false) => refused.push(peer),
                None if !has_tls(peer) => {}
                None if has_fault(peer) => refused.push(peer),
                None => is_silent = true,
            }
        }
        silent.extend(is_silent.then_some(member));
        if !refused.is_empty() {
            let problem = critical(
                format!("{name} could not connect to {} again", names(refused)),
                "A new connection fails, so the next restart can cost the quorum. The logs of both \
                 have the reason. Correct the peer certificates, CA files or peer URLs before you \
                 stop any member.",
            );
            evidence.object(problem.of(member));
        }
    }
    evidence.unknown_for(
        "etcd and older releases test no handshakes, as `quorate rehearse` does, so there is no \
         result from",
        silent,
    );
}
