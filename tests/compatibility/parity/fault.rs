//! Injects the faults of the parity suite. Each fault verifies that it took effect, and panics
//! otherwise.

use std::path::Path;
use std::time::Duration;

use tokio::time::{Instant, sleep, sleep_until};

use super::application::Application;
use super::disk;
use super::journal::{Time, now};
use super::observer::Observer;
use crate::kit::rig::cluster::Cluster;
use crate::kit::rig::net::{Node, Rule};
use crate::kit::rig::wait_for;
use crate::kit::scenario::others;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Fault {
    LeaderKilled,
    LeaderFrozen,
    LeaderCutOff,
    FollowerCutOff,
    DiskPause,
    DiskHang,
    QuorumLost,
    RollingRestart,
    LinksReset,
    LargePuts,
}

/// What a fault acts on.
pub struct Target<'a> {
    pub cluster: &'a mut Cluster,
    pub observer: &'a Observer,
    pub applications: &'a [Application],
    /// The member that programs with one endpoint know.
    pub member: Node,
    pub logs: &'a Path,
}

/// The pause between the steps of a fault that has several.
const STEP: Duration = Duration::from_secs(3);

impl Fault {
    /// The name for `PARITY_FAULTS`, files and the table.
    pub fn name(self) -> &'static str {
        match self {
            Fault::LeaderKilled => "leader-killed",
            Fault::LeaderFrozen => "leader-frozen",
            Fault::LeaderCutOff => "leader-cut-off",
            Fault::FollowerCutOff => "follower-cut-off",
            Fault::DiskPause => "disk-pause",
            Fault::DiskHang => "disk-hang",
            Fault::QuorumLost => "quorum-lost",
            Fault::RollingRestart => "rolling-restart",
            Fault::LinksReset => "links-reset",
            Fault::LargePuts => "large-puts",
        }
    }

    pub fn strikes_leader(self) -> bool {
        matches!(self, Fault::LeaderKilled | Fault::LeaderFrozen | Fault::LeaderCutOff)
    }

    /// The proxies between members would accept connections for a dead leader, which delays a fast
    /// election, and they would limit the throughput.
    pub fn is_changed_by_proxies(self) -> bool {
        matches!(self, Fault::LeaderKilled | Fault::LargePuts)
    }

    /// Whether this machine can cause the fault. If not, the calling test is recorded as skipped.
    pub fn is_possible(self) -> bool {
        !matches!(self, Fault::DiskPause | Fault::DiskHang) || disk::can_stall()
    }

    /// Causes the fault, and returns when it is time to heal the cluster. For a follower that is
    /// cut off, it returns the time from which that member knows of it.
    pub async fn cause(self, target: Target<'_>) -> Option<Time> {
        let Target { cluster, observer, applications, member, logs } = target;
        let began = Instant::now();
        let lasts = |seconds| sleep_until(began + Duration::from_secs(seconds));
        let rest = others(member);
        match self {
            Fault::LeaderKilled => {
                cluster.kill(member);
                observer.leader_among(&rest).await;
                lasts(5).await;
            }
            Fault::LeaderFrozen => {
                cluster.pause(member);
                observer.leader_among(&rest).await;
                lasts(10).await;
            }
            Fault::LeaderCutOff => {
                cluster.net.part(&[member], &rest);
                observer.leader_among(&rest).await;
                observer.wait_leaderless(member).await;
                lasts(15).await;
            }
            Fault::FollowerCutOff => {
                cluster.net.part(&[member], &rest);
                observer.wait_leaderless(member).await;
                // It needs another election timeout to find out that it reaches no quorum either.
                sleep(3 * cluster.options.election()).await;
                let noticed = now();
                lasts(25).await;
                return Some(noticed);
            }
            Fault::DiskPause | Fault::DiskHang => {
                let length = Duration::from_secs(if self == Fault::DiskPause { 2 } else { 20 });
                let process = cluster.members[member].process_id();
                disk::stall(process, length, &logs.join("strace.log")).await;
            }
            Fault::QuorumLost => {
                rest.iter().for_each(|node| cluster.kill(*node));
                observer.wait_leaderless(member).await;
                lasts(15).await;
            }
            Fault::RollingRestart => {
                for node in rest.into_iter().chain([member]) {
                    cluster.terminate(node).await;
                    cluster.run(node);
                    observer.wait_serving(node).await;
                    sleep(STEP).await;
                }
            }
            // Whether one reset deposes the leader depends on the moment, so there are several.
            Fault::LinksReset => {
                for _ in 0..4 {
                    let (leader, _) = observer.leader_among(&[0, 1, 2]).await;
                    reset_links(cluster, leader).await;
                    sleep(STEP).await;
                }
            }
            Fault::LargePuts => {
                for application in applications {
                    application.burst(observer).await;
                }
            }
        }
        None
    }
}

/// Resets all links for half an election timeout. The followers reach each other a little earlier
/// than their leader, which is the order that lets them depose it.
async fn reset_links(cluster: &Cluster, leader: Node) {
    let election = cluster.options.election();
    let before = cluster.net.resets();
    cluster.net.set_all(cluster.members.len(), Rule { reset: true, ..Rule::default() });
    sleep(election * 3 / 10).await;
    wait_for("the links to be reset", || async {
        let resets = cluster.net.resets() - before;
        (resets >= cluster.members.len()).then_some(()).ok_or(format!("{resets} connections"))
    })
    .await;
    let followers = others(leader);
    cluster.net.set(followers[0], followers[1], Rule::default());
    cluster.net.set(followers[1], followers[0], Rule::default());
    sleep(election * 2 / 10).await;
    cluster.net.heal();
}
