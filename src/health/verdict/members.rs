//! Checks that all members respond and form one cluster.

use std::collections::BTreeMap;

use super::Evidence;
use crate::problems::{Problem, critical, warning};
use crate::{Cluster, GivenEndpoint, Member, Silence, State, View};

/// Counts the voters that may be able to acknowledge entries. A voter with a stalled disk may
/// respond to calls, but acknowledges nothing, unless only its engine waits.
fn working_voters(cluster: &Cluster) -> usize {
    let is_stalled = |it: &Member| {
        it.metrics.as_ref().map(|it| &it.signs).is_some_and(|signs| {
            let may_be_engine =
                signs.data_disk_stalled || signs.disk.is_some_and(|disk| disk.is_waiting);
            signs.disk_stalled && (signs.unsynced_entries > 0 || !may_be_engine)
        })
    };
    cluster.voters().filter(|voter| voter.state != State::Down && !is_stalled(voter)).count()
}

pub(super) fn answers(cluster: &Cluster, evidence: &mut Evidence) {
    let down = cluster.voters().filter(|voter| voter.state == State::Down).count();
    if down > 0 && working_voters(cluster) == cluster.quorum() {
        evidence.refute(critical(
            "One more failure stops the cluster",
            "Bring the missing members back before you restart or upgrade any other.",
        ));
    }
    for member in &cluster.members {
        let (name, note) = (member.called(), member.note.as_deref().unwrap_or_default());
        match member.state {
            State::Up => {}
            State::Down if member.name.is_empty() => {
                let advice = format!("Start it, or run `quorate ctl member remove {}`.", member.id);
                let title = format!("{name} was added, but has never started");
                evidence.disqualify(member, warning(title, advice));
            }
            State::Down => {
                let advice = "Read its log, and start it. If its machine is lost, replace it with \
                              `quorate ctl member replace --gone`.";
                evidence.disqualify(member, warning(format!("{name} is down"), advice));
            }
            State::Unknown => {
                let reason = format!("{name} cannot be asked: {note}");
                evidence.unhealthy.push((member.id, reason.clone()));
                evidence.unknown(reason);
            }
        }
    }
    for GivenEndpoint { address, member, answer, .. } in &cluster.endpoints {
        match (answer, member.and_then(|id| cluster.member(id))) {
            (Ok(_), Some(_)) | (Err(Silence::Learner), Some(_)) => {}
            (Ok(_), None) => {
                evidence.unknown(format!("{address} answers, but as no listed member"))
            }
            (Err(Silence::Learner), None) => {
                evidence.unknown(format!("{address} is a learner, which takes no login"));
            }
            // The loop above has already reported this member.
            (Err(Silence::Failure(_)), Some(member)) if member.state != State::Up => {}
            (Err(Silence::Failure(why)), _) => evidence.refute(warning(
                format!("The endpoint {address} does not answer"),
                format!(
                    "{why}. If a member should run there, start it, and check that it is still in \
                     the member list. Otherwise, drop it from --endpoints."
                ),
            )),
        }
    }
}

pub(super) fn agreement(cluster: &Cluster, evidence: &mut Evidence) {
    evidence.needs_all(cluster);
    if let Some(problem) = split(cluster) {
        evidence.object(problem);
    }
    let (all, quorum) = (cluster.voters().count(), cluster.quorum());
    let running = working_voters(cluster);
    if running < quorum || cluster.inside().next().is_some() && cluster.leader.is_none() {
        let voters = cluster.inside().filter(|(member, _)| !member.learner);
        let unsynced =
            |member: &Member| member.metrics.as_ref().map_or(0, |it| it.signs.unsynced_entries);
        let indexes = voters
            .map(|(it, status)| (it.called(), status.raft_index.saturating_sub(unsynced(it))));
        return evidence.object(no_quorum(&format!("{quorum} of the {all} voters"), indexes));
    }
    let Some(leader) = cluster.leader else { return };
    let following = || cluster.inside().filter(|(_, status)| status.leader == Some(leader));
    let term = following().map(|(_, status)| status.term).max().unwrap_or_default();
    for (member, status) in cluster.inside() {
        let name = member.called();
        let problem = match status.leader {
            None => warning(
                format!("{name} has no leader"),
                "Check the network between it and the others, and their peer certificates.",
            ),
            Some(other) if other != leader => critical(
                format!(
                    "{name} names {} as the leader, unlike {}",
                    cluster.name_of(other),
                    super::names(following().map(|(member, _)| member))
                ),
                "Unless an election is under way, it is cut off or has other data. Check the \
                 network between it and the others, and its log.",
            ),
            Some(_) if status.term != term => warning(
                format!(
                    "{name} is still in term {}, and the others are in term {term}",
                    status.term
                ),
                "Unless it has just started, check its CPU, disk and network.",
            ),
            Some(_) => continue,
        };
        evidence.disqualify(member, problem);
    }
}

/// Detects a split cluster by grouping all servers by the cluster ID and member list that they
/// report.
fn split(cluster: &Cluster) -> Option<Problem> {
    let mut sides = BTreeMap::<View, Vec<String>>::new();
    let mut add = |view: &View, name: String| {
        let view = if cluster.agrees_with(view) { cluster.view() } else { view.clone() };
        sides.entry(view).or_default().push(name);
    };
    let is_known = |member: &Member, view: &View| member.view.as_ref() == Some(view);
    for member in &cluster.members {
        match (&member.view, member.state) {
            (Some(view), State::Up) => add(view, member.called()),
            // If its peers were connected to the member, it would not be `Down`, and the address
            // would just be wrong from here.
            (Some(view), State::Down) => {
                add(view, format!("the server at the address of {}", member.called()))
            }
            _ => {}
        }
    }
    for endpoint in &cluster.endpoints {
        let member = endpoint.member.and_then(|id| cluster.member(id));
        if let Ok(view) = &endpoint.answer
            && member.is_none_or(|member| !is_known(member, view) && !cluster.agrees_with(view))
        {
            add(view, endpoint.address.clone());
        }
    }
    if sides.keys().all(|view| cluster.agrees_with(view)) {
        return None;
    }
    let mut sides = Vec::from_iter(sides);
    sides.sort_by_key(|(view, names)| (!cluster.agrees_with(view), names.clone()));
    let title = Vec::from_iter(sides.iter().map(|(_, names)| format!("[{}]", names.join(", "))));
    let describe = |(view, names): &(View, Vec<String>)| {
        let members = view.members.iter().flatten().map(|(id, _)| cluster.name_of(*id));
        let mut members = Vec::from_iter(members);
        members.sort();
        let listing = if members.is_empty() { "" } else { ", which lists " };
        format!("{}: cluster {}{listing}{}. ", names.join(", "), view.cluster, members.join(", "))
    };
    Some(critical(
        format!("The servers are split into separate clusters: {}", title.join(" and ")),
        String::from_iter(sides.iter().map(describe))
            + "If an endpoint is wrong, correct it. Otherwise, clients see different data: save a \
               snapshot from each side, stop the side that is wrong, and replace its members.",
    ))
}

/// Builds the problem for a lost quorum. `indexes` has the name of each voter that responds, and
/// the last committed index in its WAL.
pub fn no_quorum(needed: &str, indexes: impl Iterator<Item = (String, u64)>) -> Problem {
    let survivor = indexes.max_by_key(|(_, index)| *index).map(|(name, index)| {
        format!(
            "recover from {name}, which has the highest raft index ({index}) of the voters that \
             answer. Close indexes need a look at the WALs: "
        )
    });
    critical(
        "The cluster has no quorum, or no leader",
        format!(
            "Writes and linearizable reads fail. {needed} have to run and reach each other. If \
             they are lost for good, {}see docs/operations/recovery.md.",
            survivor.unwrap_or_default()
        ),
    )
}
