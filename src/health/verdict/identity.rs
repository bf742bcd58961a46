//! Checks that each endpoint is the process that its peers talk to. Member and cluster IDs cannot
//! show that, because clones, restores of one snapshot and founders from one template share them.

use super::{Evidence, names};
use crate::problems::{Problem, critical};
use crate::process::Sameness;
use crate::{Cluster, Member};

fn shared_id(title: String, evidence: &str) -> Problem {
    critical(
        title,
        format!(
            "{evidence} Clones of a disk, restores of one snapshot and members that were founded \
             with the same settings share their IDs. If an endpoint is wrong, correct it. \
             Otherwise, clients may see different data: save a snapshot from each server, and \
             stop those that are wrong. To make one a member, move its data directory aside, and \
             follow docs/operations/members.md."
        ),
    )
}

pub(super) fn processes(cluster: &Cluster, evidence: &mut Evidence) {
    evidence.needs_all(cluster);
    let mut unshown = Vec::new();
    for (member, _) in cluster.inside() {
        addresses(cluster, member, evidence);
        if !is_known_to_peers(cluster, member, evidence) {
            unshown.push(member);
        }
    }
    logs(cluster, evidence);
    evidence.unknown_for(
        "etcd and older releases do not tell which process they talk to, and a clone can have the \
         same indexes and connections. No contradiction was found for",
        unshown,
    );
}

fn address_of(member: &Member) -> String {
    member.endpoint.as_ref().map(ToString::to_string).unwrap_or_default()
}

/// Judges the other endpoints that have answered as `member`.
fn addresses(cluster: &Cluster, member: &Member, evidence: &mut Evidence) {
    let (first, mut others, mut figures) = (address_of(member), Vec::new(), "");
    for endpoint in cluster.endpoints.iter().filter(|it| it.member == Some(member.id)) {
        match endpoint.sameness {
            None | Some(Sameness::Same) => {}
            Some(Sameness::Differ(what)) => {
                others.push(endpoint.address.as_str());
                figures = what;
            }
            Some(Sameness::Unknown(why)) => evidence.unknown(format!(
                "{first} and {} both answer as {}, but {why}",
                endpoint.address,
                member.called()
            )),
        }
    }
    if !others.is_empty() {
        let title = format!(
            "Separate servers answer as member {}: {first}, {}",
            member.id,
            others.join(", ")
        );
        evidence.object(shared_id(title, &format!("Their {figures} differ.")));
    }
}

/// Returns whether no peer of `member` leaves open which process it talks to.
fn is_known_to_peers(cluster: &Cluster, member: &Member, evidence: &mut Evidence) -> bool {
    let (own, mut is_known, mut misled) = (member.process().id, true, Vec::new());
    for (peer, _) in cluster.inside().filter(|(peer, _)| peer.id != member.id) {
        let identity = peer.metrics.as_ref().map(|it| &it.signs.identity);
        match identity.filter(|it| it.own.is_some()).map(|it| it.peers.get(&member.id)) {
            Some(None) => {
                evidence.unknown(format!("{} does not reach {}", peer.called(), member.called()));
            }
            Some(Some(seen)) if member.metrics.is_some() && seen.iter().any(|it| *it != own) => {
                misled.push(peer);
            }
            Some(Some(_)) if own.is_some() => {}
            _ => is_known = false,
        }
    }
    if !misled.is_empty() {
        let (name, at) = (member.called(), address_of(member));
        let title = format!("Another process than that at {at} acts as {name}");
        let seen = format!("The log of {} shows its connections.", names(misled));
        evidence.object(shared_id(title, &seen).of(member));
    }
    is_known
}

/// Compares what one raft log would make equal.
fn logs(cluster: &Cluster, evidence: &mut Evidence) {
    let Some((first, ahead)) = cluster.inside().max_by_key(|(_, status)| status.raft_index) else {
        return;
    };
    for (member, status) in cluster.inside() {
        let (name, other) = (member.called(), first.called());
        let seen = match (status.stays_at, &status.peer_urls, &ahead.peer_urls) {
            (Some(index), _, _) => format!(
                "After a linearizable call, {name} is at raft index {index}, although {other} had \
                 committed {} before.",
                ahead.raft_index
            ),
            (None, Some(own), Some(theirs)) if own != theirs => {
                "They list the same members with different peer URLs.".to_owned()
            }
            _ => continue,
        };
        let title = format!("{name} and {other} are in separate clusters with the same IDs");
        evidence.object(shared_id(title, &seen));
    }
}
