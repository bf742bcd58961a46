//! Simulates a preferred leader that fails repeatedly, while the other members take turns leading.

use std::time::Duration;

use fastrand::Rng;
use quorate_core::types::LeaseId;
use quorate_proto::etcdserverpb as pb;
use quorate_proto::etcdserverpb::lease_server::Lease as _;
use quorate_server::api::grpc::lease::Lease;
use tokio::time::{Instant, sleep};

use super::lives::{mend, shuffled};
use super::{Layout, Operator};
use crate::machine::Machine;
use crate::report::{Report, Violation};

/// Long enough that the others have elected a leader, or have noticed a follower's failure.
const FAILS_FOR: Duration = Duration::from_millis(4500);
/// A minute, less the time for which a failure may go unnoticed at its end.
pub const PROBATION: Duration = Duration::from_secs(59);
const TICK: Duration = Duration::from_millis(100);

/// How a member fails.
#[derive(Clone, Copy, Debug)]
pub enum Failure {
    Killed,
    DiskStalled,
    Frozen,
    CutOff,
}

impl Failure {
    pub const ALL: [Failure; 4] = [Self::Killed, Self::DiskStalled, Self::Frozen, Self::CutOff];
}

/// Gives the members at `places` the priorities 1, 0 and -1.
pub fn prepare(machine: &mut Machine, places: [usize; 3]) {
    let rank = places.iter().position(|at| machine.name == format!("m{at}"));
    machine.config.leader_priority = 1 - rank.expect("it is one of three") as i64;
    machine.skip_checks();
}

impl Operator {
    pub fn leads(&self, at: usize) -> bool {
        self.world.process(at).is_some_and(|process| process.shared.is_leading())
    }

    /// Lets a member fail, and returns when it is well again.
    pub async fn fail(&self, at: usize, failure: Failure) {
        let end = Instant::now() + FAILS_FOR;
        match failure {
            Failure::Killed => self.stop([at]),
            Failure::DiskStalled => self.world.stop(at, Some("wal"), FAILS_FOR),
            Failure::Frozen => self.world.stop(at, None, FAILS_FOR),
            Failure::CutOff => self.world.isolate(at),
        }
        // A stalled disk shows only under writes.
        let mut client = self.client();
        tokio::time::timeout_at(end, client.put_at((at + 1) % 3)).await.ok();
        tokio::time::sleep_until(end).await;
        mend(&self.world);
        self.start([at]);
        // A frozen leader still believes that it leads.
        sleep(3 * TICK).await;
        self.world.count("fault: preferred member fails");
    }

    /// The member must not lead for this `time`.
    pub async fn assert_does_not_lead(&self, at: usize, time: Duration) {
        let end = Instant::now() + time;
        while Instant::now() < end {
            if self.leads(at) {
                let early = end - Instant::now();
                self.world
                    .violate(format!("machine {at} leads again at least {early:?} too early"));
            }
            sleep(TICK).await;
        }
    }
}

pub(crate) fn life(seed: u64) -> Result<Report, Violation> {
    let mut random = Rng::with_seed(seed);
    let places: [usize; 3] = shuffled(0..3, &mut random).try_into().expect("there are three");
    let [preferred, others @ ..] = places;
    let steps = async move |operator: &Operator| {
        operator.until("the preferred member leads", || operator.leads(preferred)).await;
        let request = tonic::Request::new(pb::LeaseGrantRequest { ttl: 8, id: 0 });
        let grant = async |access| Lease(access).lease_grant(request).await;
        let lease =
            operator.world.call(preferred, grant).await.expect("all is well").into_inner().id;
        sleep(TICK).await;
        for _ in 0..random.u32(1..5) {
            operator.fail(preferred, Failure::ALL[random.usize(0..4)]).await;
            if random.bool() {
                operator.elect(others[random.usize(0..2)]).await;
            }
            let well_for = Duration::from_millis(random.u64(0..4000));
            operator.assert_does_not_lead(preferred, well_for).await;
        }
        operator.fail(preferred, Failure::ALL[random.usize(0..4)]).await;
        let recovered = Instant::now();
        operator.elect(others[random.usize(0..2)]).await;
        operator.assert_does_not_lead(preferred, PROBATION - 3 * TICK - recovered.elapsed()).await;
        let member = operator.world.process(others[0]).expect("it runs").access.member.clone();
        if member.now().leases.contains(LeaseId(lease)) {
            operator.world.violate("a lease that nobody renews does not end");
        }
        operator.until("the preferred member leads again", || operator.leads(preferred)).await;
        operator.world.count("preferred member leads again");
        operator.finish().await;
    };
    super::run(seed, Layout::Founded(3), move |machine| prepare(machine, places), steps)
}
