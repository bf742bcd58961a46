//! Injects a seeded random sequence of faults, one at a time, while the clients run.

use std::time::{Duration, Instant};

use seeded::Random;

use crate::kit::rig::cluster::Cluster;
use crate::kit::rig::net::{Node, Rule};
use crate::kit::rig::{failpoints, wait_for};

/// Faults, and the members that they hit.
pub struct Nemesis {
    random: Random,
    /// The number of times that each kind was drawn.
    pub done: Vec<(&'static str, usize)>,
}

/// The failpoint before each sync of a member's log.
const SYNC: &str = "walBeforeSync";

const FAULTS: [&str; 14] = [
    "kill the leader",
    "kill a follower",
    "kill a majority",
    "kill all",
    "pause the leader",
    "pause anyone",
    "part the leader",
    "part anyone",
    "part one way",
    "slow links",
    "lossy links",
    "hang the leader's disk",
    "hang anyone's disk",
    "slow disks",
];
/// The number of kinds at the end that need failpoints.
const OF_DISKS: usize = 3;

impl Nemesis {
    pub fn new(seed: u64) -> Nemesis {
        Nemesis { random: Random::new(seed), done: FAULTS.map(|fault| (fault, 0)).to_vec() }
    }

    /// Faults until the time is over; afterwards everything runs and reaches everyone.
    ///
    /// # Panics
    /// If the cluster does not take writes again after one.
    pub async fn rage(&mut self, cluster: &mut Cluster, length: Duration) {
        let possible = match failpoints::there_are(cluster.program) {
            true => FAULTS.len(),
            false => FAULTS.len() - OF_DISKS,
        };
        // Each kind is drawn once before any is drawn again, so that a short run has seen many.
        let mut left: Vec<usize> = Vec::new();
        let began = Instant::now();
        while began.elapsed() < length {
            if left.is_empty() {
                left = (0..possible).collect();
            }
            let drawn = left.swap_remove(self.random.below(left.len() as u64) as usize);
            self.strike(FAULTS[drawn], cluster).await;
            self.done[drawn].1 += 1;
            cluster.heal();
            cluster.wait_ready().await;
            self.pause(200, 800).await;
        }
    }

    /// Brings about one of `FAULTS`, for a while. Some are still there afterwards, until the
    /// cluster is healed.
    pub async fn strike(&mut self, fault: &str, cluster: &mut Cluster) {
        let all: Vec<Node> = (0..cluster.members.len()).collect();
        let leader = cluster.leader().await;
        let anyone = self.random.pick(&all);
        let followers: Vec<Node> = all.iter().copied().filter(|node| *node != leader).collect();
        let follower = self.random.pick(&followers);
        let rest = |one: Node| all.iter().copied().filter(|node| *node != one).collect::<Vec<_>>();
        println!("{fault}: leader {leader}, follower {follower}, anyone {anyone}");
        match fault {
            "kill the leader" => cluster.kill(leader),
            "kill a follower" => cluster.kill(follower),
            "kill a majority" => {
                for node in rest(anyone) {
                    cluster.kill(node);
                }
            }
            "kill all" => {
                for node in all {
                    cluster.kill(node);
                }
            }
            "pause the leader" => return self.stand_still(cluster, leader).await,
            "pause anyone" => return self.stand_still(cluster, anyone).await,
            "part the leader" => cluster.net.part(&[leader], &rest(leader)),
            "part anyone" => cluster.net.part(&[anyone], &rest(anyone)),
            // The leader hears the others, but they do not hear it; or the other way round.
            "part one way" if self.random.percent(50) => cluster.net.cut(&[leader], &rest(leader)),
            "part one way" => cluster.net.cut(&rest(leader), &[leader]),
            "slow links" => {
                let rule = Rule { delay: Duration::from_millis(100), ..Rule::default() };
                cluster.net.set_all(all.len(), rule);
            }
            "lossy links" => {
                cluster.net.set_all(all.len(), Rule { loss_percent: 30, ..Rule::default() });
            }
            "hang the leader's disk" => return self.hang(cluster, leader).await,
            "hang anyone's disk" => return self.hang(cluster, anyone).await,
            "slow disks" => {
                // From unnoticeable delays up to the limit of an election timeout.
                for node in &all {
                    let milliseconds = 10 + self.random.below(600);
                    cluster.fail(*node, SYNC, &format!("sleep({milliseconds})")).await;
                }
                self.pause(1500, 3000).await;
                for node in &all {
                    cluster.fail_no_more(*node, SYNC).await;
                }
                return;
            }
            other => unreachable!("no fault is called {other}"),
        }
        self.pause(500, 2500).await;
    }

    /// Pauses a member for ten election timeouts. The others elect a leader and go on. The paused
    /// member wakes up as if no time had passed.
    async fn stand_still(&self, cluster: &mut Cluster, node: Node) {
        cluster.pause(node);
        tokio::time::sleep(10 * cluster.options.election()).await;
        let others = cluster.running();
        wait_for("writes without the paused member", || async {
            let put = cluster.client(others[0]).put("!paused", "").await;
            put.map(|_| ()).map_err(|error| error.to_string())
        })
        .await;
        cluster.resume(node);
    }

    /// Makes a sync of the WAL take several election timeouts.
    async fn hang(&mut self, cluster: &Cluster, node: Node) {
        let hangs = cluster.options.election() * 3 + Duration::from_millis(self.random.below(1500));
        cluster.fail(node, SYNC, &format!("1*sleep({})", hangs.as_millis())).await;
        tokio::time::sleep(hangs).await;
    }

    async fn pause(&mut self, from_ms: u64, to_ms: u64) {
        let pause = from_ms + self.random.below(to_ms - from_ms);
        tokio::time::sleep(Duration::from_millis(pause)).await;
    }
}
