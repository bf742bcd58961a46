//! Replaces members while the simulated cluster is running.

use std::rc::Rc;
use std::time::Duration;

use futures_util::future;
use quorate_core::types::MemberId;
use quorate_proto::etcdserverpb as pb;
use quorate_proto::etcdserverpb::cluster_server::Cluster as _;
use quorate_server::actors::raft::TransferLeader;
use quorate_server::api::grpc::cluster::Cluster;
use tokio::time::Instant;

use crate::damage::limits;
use crate::machine::{Aim, Machine};
use crate::scenario::heal;
use crate::users::User;
use crate::world::{Failure, World};

/// The pause before something is asked for again.
const AGAIN: Duration = Duration::from_millis(200);
/// After this time without new faults, no thread hangs any more, and the members have been in
/// contact for long enough to let one of them go.
const CALM: Duration = Duration::from_millis(5500);
/// By when a member leads that is alone.
const LEADS_WITHIN: Duration = Duration::from_secs(30);

macro_rules! ask {
    ($world:expr, $at:expr, $method:ident, $request:expr) => {{
        let (user, request) = (supervisor($world), $request);
        let asked = $world.call($at, |access| async move {
            Cluster(access).$method(user.asks(request)).await.map(tonic::Response::into_inner)
        });
        asked.await
    }};
}

fn supervisor(world: &World) -> User {
    if world.users.get() { User::Root } else { User::Anyone }
}

/// The list of members from any member except `without`, confirmed by a quorum.
async fn list(world: &World, without: usize) -> Option<(usize, Vec<pb::Member>)> {
    for at in world.running().into_iter().filter(|at| *at != without) {
        let request = pb::MemberListRequest { linearizable: true };
        if let Ok(list) = ask!(world, at, member_list, request) {
            return Some((at, list.members));
        }
    }
    None
}

/// Replaces members by new ones until `end`. Now and then a single member stays behind for a while.
/// Each step is repeated until the list of members shows it, because an answer may be lost although
/// its request was not.
pub async fn replace(world: Rc<World>, mut random: fastrand::Rng, end: Instant) {
    let size = world.machines.borrow().len();
    let mut generation = 0;
    loop {
        world.replacing.borrow_mut().clear();
        tokio::time::sleep(Duration::from_millis(random.u64(500..5000))).await;
        if Instant::now() >= end {
            return;
        }
        let at = random.usize(0..size);
        let url = world.machines.borrow()[at].peer_url();
        if !limits::may_replace(&world, at) {
            continue;
        }
        world.replacing.borrow_mut().insert(at);
        world.replacements.update(|count| count + 1);
        if random.bool() {
            world.machines.borrow()[(at + random.usize(1..size)) % size]
                .tear
                .arm(Aim::Change, random.fork());
        }
        let late = if random.bool() { fall_silent(&world, at).await } else { None };
        // Some operators insist, until the cluster is healthy enough.
        let removed = remove(&world, at, &url, (random.u32(0..3) > 0).then_some(end)).await;
        if let Some(id) = late {
            if removed {
                hand_over(&world).await;
            }
            world.network.release(id);
        }
        if !removed {
            world.changing.borrow_mut().remove(&at);
            continue;
        }
        // From here on it has to come to an end, or the cluster lacks a member.
        world.changing.borrow_mut().insert(at);
        world.crash(at, random.bool());
        let mut left = vec![at];
        if size == 3 && random.bool() {
            let next = (at + random.usize(1..size)) % size;
            world.replacing.borrow_mut().insert(next);
            leave_alone(&world, next, &mut random).await;
            left.push(next);
            tokio::time::sleep(Duration::from_millis(random.u64(0..1000))).await;
        }
        let mut joining: Vec<(usize, String)> = Vec::new();
        for at in left {
            generation += 1;
            joining.push((at, format!("m{at}.{generation}")));
        }
        // The other one can join only when the one that was let in runs.
        if joining.len() == 2 && random.bool() && add_both(&world, &joining).await == Some(1) {
            joining.swap(0, 1);
        }
        for (at, name) in joining {
            let learner = random.bool();
            let members = add(&world, at, &name, learner).await;
            world.count("member added");
            let mut heir = world.machines.borrow()[at].heir(&name, &members);
            // With authentication, a promotion needs the certificate of a peer, and pipes have
            // none.
            heir.config.auto_promote = !world.users.get() && random.bool();
            world.machines.borrow_mut()[at] = heir;
            while world.process(at).is_none() {
                world.start(at);
                tokio::time::sleep(AGAIN).await;
            }
            if learner {
                promote(&world, at, &name).await;
            }
            world.changing.borrow_mut().remove(&at);
            world.count("member replaced");
        }
        while !all_know_the_voters(&world) {
            tokio::time::sleep(AGAIN).await;
        }
    }
}

/// Whether each member has applied the changes that have made all machines voters.
fn all_know_the_voters(world: &World) -> bool {
    let machines = world.machines.borrow();
    let mut voters: Vec<u64> = machines.iter().filter_map(|machine| Some(machine.id?.0)).collect();
    voters.sort_unstable();
    machines.iter().all(|machine| {
        machine.newest.as_ref().is_some_and(|state| state.members.conf_state().voters == voters)
    })
}

/// Ends a member whose last messages are still under way. They arrive when the network releases
/// them.
async fn fall_silent(world: &World, at: usize) -> Option<MemberId> {
    let id = world.process(at)?.access.member.id();
    world.network.hold(id);
    tokio::time::sleep(Duration::from_millis(500)).await;
    world.changing.borrow_mut().insert(at);
    world.crash(at, false);
    Some(id)
}

/// Lets another member lead. The old leader then passes on what still comes to it.
async fn hand_over(world: &World) {
    let Some(leader) = world.leader() else { return };
    let next = world.running().into_iter().find(|at| *at != leader);
    let next = next.and_then(|at| world.process(at));
    if let (Some(process), Some(next)) = (world.process(leader), next) {
        process.actors.raft.do_send(TransferLeader(next.access.member.id()));
        tokio::time::sleep(Duration::from_millis(300)).await;
    }
}

/// Removes one of the last two members. Often the other one loses power right after, and then has
/// to lead alone.
///
/// Until the removal is answered there are no other faults. With raft, a member that does not learn
/// that the other one has left for good waits for its vote for ever.
async fn leave_alone(world: &World, at: usize, random: &mut fastrand::Rng) {
    let size = world.machines.borrow().len();
    let stays = |other: &usize| *other != at && !world.changing.borrow().contains(other);
    let last = (0..size).find(stays).expect("two of three members are left");
    world.calm.set(true);
    heal(world);
    tokio::time::sleep(CALM).await;
    let url = world.machines.borrow()[at].peer_url();
    remove(world, at, &url, None).await;
    world.changing.borrow_mut().insert(at);
    world.crash(at, random.bool());
    if random.u32(0..4) > 0 {
        world.count("fault: power lost when left alone");
        world.crash(last, true);
    }
    let leads = async {
        loop {
            heal(world);
            if list(world, at).await.is_some() {
                return;
            }
            tokio::time::sleep(AGAIN).await;
        }
    };
    if tokio::time::timeout(LEADS_WITHIN, leads).await.is_err() {
        world.violate(format!("machine {last} has the only member, which does not lead"));
    }
    world.calm.set(false);
    world.count("member left alone");
}

/// Asks a member that is alone for two more voters at the same moment. It may let in only one of
/// them: with the other one, it would need the votes of members that have never run. Returns the
/// place of the one that it has let in.
async fn add_both(world: &World, joining: &[(usize, String)]) -> Option<usize> {
    let alone = world.running().first().copied()?;
    let urls: Vec<String> = joining.iter().map(|(_, name)| peer_url_of(name)).collect();
    let ask = |url: &String| {
        let request = pb::MemberAddRequest { peer_ur_ls: vec![url.clone()], is_learner: false };
        async move { ask!(world, alone, member_add, request) }
    };
    drop(future::join(ask(&urls[0]), ask(&urls[1])).await);
    world.count("two members added at once");
    loop {
        let is_in = |at: &usize| members_with(world, &urls[*at]).is_some();
        let places: Vec<usize> = (0..urls.len()).filter(is_in).collect();
        if places.len() > 1 {
            world.violate("a member alone has let in two voters that have never run");
        }
        if let Some(first) = places.first() {
            return Some(*first);
        }
        // It has a quorum by itself, so it knows for certain that it has let in nobody.
        if list(world, usize::MAX).await.is_some_and(|(_, members)| members.len() == 1) {
            return None;
        }
        tokio::time::sleep(AGAIN).await;
    }
}

fn peer_url_of(name: &str) -> String {
    Machine::new(name, &[], true).peer_url()
}

/// The names of all members, by somebody who knows the member at `url`. There may be no quorum
/// before this member runs, so nobody else is asked.
fn members_with(world: &World, url: &str) -> Option<Vec<String>> {
    world.running().into_iter().find_map(|at| {
        let now = world.process(at)?.access.member.now();
        let urls: Vec<&String> = now.members.members().flat_map(|m| &m.peer_urls).collect();
        let host = |url: &&String| {
            let host = url.trim_start_matches("http://").trim_end_matches(":2380");
            host.to_owned()
        };
        urls.iter().any(|known| *known == url).then(|| urls.iter().map(host).collect())
    })
}

/// Removes the member at `url`. An unhealthy cluster refuses this, and then the member stays.
/// Without `end`, the removal is repeated until it succeeds.
pub(crate) async fn remove(world: &World, at: usize, url: &str, end: Option<Instant>) -> bool {
    let mut asked = false;
    while asked || end.is_none_or(|end| Instant::now() < end) {
        let Some((teller, members)) = list(world, at).await else {
            tokio::time::sleep(AGAIN).await;
            continue;
        };
        let Some(member) = members.iter().find(|member| member.peer_ur_ls == [url]) else {
            return true;
        };
        let removed = ask!(world, teller, member_remove, pb::MemberRemoveRequest { id: member.id });
        match removed {
            Ok(_) => return true,
            Err(Failure::Status(status)) if !asked && end.is_some() && is_final(&status) => {
                world.count("removal refused");
                return false;
            }
            // The change may still happen.
            Err(_) => asked = true,
        }
        tokio::time::sleep(AGAIN).await;
    }
    false
}

/// Whether the change was refused before it was proposed.
fn is_final(status: &tonic::Status) -> bool {
    use tonic::Code;
    matches!(status.code(), Code::FailedPrecondition | Code::InvalidArgument | Code::NotFound)
        || status.message().contains("unhealthy cluster")
}

/// Adds a member of this name; returns the names of all.
pub(crate) async fn add(world: &World, at: usize, name: &str, is_learner: bool) -> Vec<String> {
    let url = peer_url_of(name);
    loop {
        if let Some(members) = members_with(world, &url) {
            return members;
        }
        if let Some((teller, _)) = list(world, at).await {
            let request = pb::MemberAddRequest { peer_ur_ls: vec![url.clone()], is_learner };
            if ask!(world, teller, member_add, request).is_err() {
                world.count("addition refused or lost");
            }
        }
        tokio::time::sleep(AGAIN).await;
    }
}

/// Makes a voter of a learner, as soon as it has caught up.
pub(crate) async fn promote(world: &World, at: usize, name: &str) {
    let url = peer_url_of(name);
    let by_itself = world.machines.borrow()[at].config.auto_promote;
    loop {
        if let Some((teller, members)) = list(world, at).await {
            let member = members.iter().find(|member| member.peer_ur_ls == [url.as_str()]);
            match member {
                Some(member) if member.is_learner && by_itself => {}
                Some(member) if member.is_learner => {
                    let request = pb::MemberPromoteRequest { id: member.id };
                    // A follower hands tokens on, and no certificates.
                    let teller = world.leader().unwrap_or(teller);
                    if ask!(world, teller, member_promote, request).is_err() {
                        world.count("promotion refused or lost");
                    }
                }
                _ if by_itself => return world.count("learner promoted by itself"),
                _ => return,
            }
        }
        // No other task starts the member of this machine meanwhile.
        world.start(at);
        tokio::time::sleep(AGAIN).await;
    }
}
