//! Sends seeded requests, valid and invalid, into a cluster of one etcd and two Quorate members.
//!
//! The etcd is the judge. After each request, a Quorate member answers a linearizable read as the
//! etcd does, or is unavailable. After each round it has to serve again, and nobody has stopped.
//!
//! `MIXED_SEEDS` sets the number of seeds of each release, and `MIXED_SEED` the first one.
//! `MIXED_RELEASE` names one more folder in `target/peers`.

mod call;
mod doubt;
mod requests;

use std::fmt::Debug;

use quorate_proto::etcdserverpb as pb;
use quorate_proto::etcdserverpb::alarm_request::AlarmAction;
use seeded::Random;
use tonic::{Code, Status};

use self::call::{Caller, Request};
use crate::features::migration::etcd;
use crate::kit::rig::cluster::{Cluster, Options};
use crate::kit::rig::program::Program;
use crate::kit::rig::{self, wait_for};
use crate::kit::scenario::page;

const ETCD: usize = 0;
const ROUNDS: usize = 4;
const STEPS: usize = 15;

/// A cluster with the users of `requests.rs`, and authentication on.
struct Mixed {
    cluster: Cluster,
    /// What was done so far, for the message of a failure.
    story: Vec<String>,
}

impl Mixed {
    /// Starts `etcds` members of this release, and Quorate as the others.
    async fn start(release: &str, etcds: usize) -> Option<Mixed> {
        let options = Options { is_direct: true, ..Options::default() };
        let options = options.with(&["--bcrypt-cost=4", "--max-txn-ops=5000"]);
        let mut cluster = Cluster::prepare(Program::Quorate, 3, options);
        for node in 0..3 {
            cluster.members[node].binary = if node < etcds { Some(etcd(release)?) } else { None };
            cluster.run(node);
        }
        cluster.wait_ready().await;
        let mixed = Mixed { cluster, story: Vec::new() };
        wait_for("the cluster version", || async {
            let (_, page) = page(&mixed.cluster, 2, "/version").await;
            let is_set = page.contains(&format!("\"etcdcluster\":\"{}", &release[..3]));
            is_set.then_some(()).ok_or(page)
        })
        .await;
        let caller = mixed.caller(ETCD, None).await;
        for request in requests::set_up() {
            caller.send::<()>(&request).await.unwrap();
        }
        Some(mixed)
    }

    /// A client of `node` that has logged in at the etcd, unless authentication is off.
    async fn caller(&self, node: usize, user: Option<&str>) -> Caller {
        let ports = self.cluster.client_ports();
        Caller::new(ports[ETCD]).logged_in(user).await.at(ports[node])
    }

    /// The revision and all keys, by a linearizable read.
    async fn keys(root: &Caller) -> Result<impl PartialEq + Debug + use<>, Status> {
        let all = pb::RangeRequest { key: "\0".into(), range_end: "\0".into(), ..<_>::default() };
        let found: pb::RangeResponse = root.send(&Request::of("KV/Range", &all)).await?;
        Ok((found.header.map(|header| header.revision), found.kvs))
    }

    /// The users, the roles, the leases and the members.
    async fn rest(root: &Caller) -> Vec<String> {
        let mut all = Vec::new();
        for name in requests::USERS {
            let user = Request::of("Auth/UserGet", &pb::AuthUserGetRequest { name: name.into() });
            let user = root.send::<pb::AuthUserGetResponse>(&user).await;
            let role = Request::of("Auth/RoleGet", &pb::AuthRoleGetRequest { role: name.into() });
            let role = root.send::<pb::AuthRoleGetResponse>(&role).await;
            all.push(format!("{:?}", (user.ok().map(|it| it.roles), role.ok().map(|it| it.perm))));
        }
        let leases: pb::LeaseLeasesResponse =
            root.send(&Request::of("Lease/LeaseLeases", &())).await.unwrap();
        let members: pb::MemberListResponse =
            root.send(&Request::of("Cluster/MemberList", &())).await.unwrap();
        all.extend(leases.leases.iter().map(|lease| format!("{lease:?}")));
        all.extend(members.members.iter().map(|member| format!("{member:?}")));
        all[requests::USERS.len()..].sort();
        all
    }

    async fn wait_serving(&self, node: usize) {
        wait_for("a member that serves", || async {
            let keys = Self::keys(&self.caller(node, Some("root")).await).await;
            keys.map(drop).map_err(|status| format!("{status} after\n{}", self.story.join("\n")))
        })
        .await;
    }

    fn assert_all_run(&mut self) {
        for node in self.cluster.running() {
            let story = self.story.join("\n");
            assert!(!self.cluster.has_ended(node), "member {node} has stopped after\n{story}");
        }
    }

    /// Checks that no member answers otherwise than the etcd.
    async fn assert_no_other_answer(&mut self) {
        let root = self.caller(ETCD, Some("root")).await;
        let (wanted, ports) = (Self::keys(&root).await, self.cluster.client_ports());
        for node in self.cluster.running().into_iter().filter(|node| *node != ETCD) {
            if let (Ok(wanted), Ok(found)) = (&wanted, Self::keys(&root.at(ports[node])).await) {
                assert_eq!(&found, wanted, "member {node} after\n{}", self.story.join("\n"));
            }
        }
        self.assert_all_run();
    }

    /// Disarms the alarms. Then each member has to serve, have the etcd's state, and take a write
    /// that the etcd applies.
    async fn assert_all_serve(&mut self) {
        let root = self.caller(ETCD, Some("root")).await;
        for kind in [pb::AlarmType::Corrupt, pb::AlarmType::Nospace] {
            root.send::<()>(&requests::alarm(AlarmAction::Deactivate, kind as i32)).await.unwrap();
        }
        // This ends a doubt about users, as the log advises.
        root.send::<()>(&requests::put("through etcd")).await.unwrap();
        let story = self.story.join("\n");
        for node in [1, 2] {
            self.wait_serving(node).await;
            let member = self.caller(node, Some("root")).await;
            // An etcd refuses a token whose login it has yet to apply.
            self.wait_serving(node).await;
            let written = member.send::<pb::PutResponse>(&requests::put("through Quorate")).await;
            let keys = Self::keys(&root).await.unwrap();
            assert!(written.is_ok(), "{written:?} after\n{story}");
            assert_eq!(Self::keys(&member).await.unwrap(), keys, "member {node} after\n{story}");
            assert_eq!(Self::rest(&member).await, Self::rest(&root).await, "after\n{story}");
        }
    }

    async fn step(&mut self, random: &mut Random) {
        let node = if random.percent(70) { ETCD } else { random.pick(&self.cluster.running()) };
        let user = random.pick(&[None, None, Some("root"), Some("w"), Some("w"), Some("rw")]);
        let request = requests::draw(random, user == Some("root"), node == ETCD);
        let answer = self.caller(node, user).await.send::<()>(&request).await;
        let answer = answer.map_err(|status| (status.code(), status.message().to_owned()));
        self.story.push(format!("{user:?} at {node}: {request} -> {answer:?}"));
        if matches!(answer, Err((Code::DeadlineExceeded | Code::Unavailable, _))) {
            // The request may still take effect. A request that is proposed later comes after it.
            self.assert_all_run();
            let barrier = requests::alarm(AlarmAction::Get, 0);
            self.caller(node, Some("root")).await.send::<()>(&barrier).await.unwrap();
        }
        self.assert_no_other_answer().await;
    }
}

async fn run_seed(release: &str, seed: u64, offset: u64) {
    let Some(mut mixed) = Mixed::start(release, 1).await else { return };
    let mut random = Random::new(seed ^ offset << 32);
    mixed.story.push(format!("MIXED_SEED={seed} with etcd {release}"));
    for _ in 0..ROUNDS {
        // A killed member replays its WAL before any peer connects, and then catches up.
        let (_, metrics) = page(&mixed.cluster, 1, "/metrics").await;
        let follower = if metrics.contains("etcd_server_is_leader 1") { 2 } else { 1 };
        let killed_at = random.index(3 * STEPS);
        for step in 0..STEPS {
            if step == killed_at {
                mixed.story.push(format!("member {follower} is killed"));
                mixed.cluster.kill(follower);
            }
            mixed.step(&mut random).await;
        }
        if killed_at < STEPS {
            mixed.cluster.run(follower);
        }
        mixed.assert_all_serve().await;
    }
}

fn run_seeds(release: &str, offset: u64) {
    needs::require!(Slow);
    let first = seeded::seed("MIXED_SEED");
    for seed in first..first + seeded::env_number("MIXED_SEEDS", 2) {
        rig::run(run_seed(release, seed, offset));
    }
}

macro_rules! releases {
    ($($offset:literal $name:ident $release:literal,)*) => {$(
        #[test]
        fn $name() {
            run_seeds($release, $offset);
        }
    )*};
}

releases! {
    0 seeds_beside_the_lax_3_4_23 "3.4",
    1 seeds_beside_the_lax_3_5_18 "3.5.18",
    2 seeds_beside_the_strict_3_5_37 "3.5.37",
    3 seeds_beside_the_lax_3_6_8 "3.6.8",
    4 seeds_beside_the_strict_3_6_14 "3.6.14",
    5 seeds_beside_3_7_5 "3.7.5",
}

#[test]
#[ignore = "needs MIXED_RELEASE"]
fn seeds_beside_another_release() {
    run_seeds(&std::env::var("MIXED_RELEASE").expect("MIXED_RELEASE"), 6);
}
