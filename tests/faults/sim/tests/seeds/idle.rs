//! Tests the effect of elapsed time on a member that is down or idle.

use std::time::Duration;

use quorate_config::Retention;
use quorate_core::types::LeaseId;
use quorate_proto::etcdserverpb as pb;
use quorate_proto::etcdserverpb::lease_server::Lease as _;
use quorate_server::api::grpc::lease::Lease;
use quorate_sim::machine::Machine;
use quorate_sim::operator::Layout;
use tokio::time::{Instant, sleep};

use super::{A_WHILE, operate};

#[test]
fn an_overdue_lease_gets_its_whole_time_again_after_a_restart() {
    const TTL: Duration = Duration::from_secs(4);
    operate(
        Layout::Founded(1),
        |_| {},
        async |operator| {
            let request = pb::LeaseGrantRequest { ttl: TTL.as_secs().cast_signed(), id: 0 };
            let grant =
                async move |access| Lease(access).lease_grant(tonic::Request::new(request)).await;
            let lease = LeaseId(operator.world.call(0, grant).await.unwrap().into_inner().id);
            let key = operator.lock(0, lease.0, A_WHILE).await.expect("a key on the lease");
            operator.stop([0]);
            sleep(2 * TTL).await;

            let restarted = Instant::now();
            operator.start([0]);
            operator.await_serving([0]).await;
            let member = operator.world.process(0).unwrap().access.member.clone();
            assert!(operator.exists(&key).await);
            operator.until("the lease ends", || !member.now().leases.contains(lease)).await;
            assert!(restarted.elapsed() >= TTL, "{:?}", restarted.elapsed());
            assert!(!operator.exists(&key).await);
        },
    );
}

#[test]
fn a_member_without_traffic_writes_nothing() {
    let compacts = |machine: &mut Machine| {
        machine.config.compaction.auto = Retention::Period(Duration::from_secs(1));
    };
    operate(Layout::Founded(1), compacts, async |operator| {
        let member = operator.world.process(0).unwrap().access.member.clone();
        // The cluster version and the first compaction belong to the start.
        sleep(3 * A_WHILE).await;
        let settled = member.now().applied;
        sleep(Duration::from_secs(60)).await;
        assert_eq!(member.now().applied, settled);
    });
}
