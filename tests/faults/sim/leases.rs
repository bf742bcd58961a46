//! Checks leases once the faults are over: that they end, and their checkpoints, which the leader
//! writes to the raft log if the feature is enabled.

use std::time::Duration;

use quorate_core::types::LeaseId;
use quorate_proto::etcdserverpb as pb;
use quorate_proto::etcdserverpb::lease_server::Lease as _;
use quorate_server::api::grpc::lease::Lease;

use crate::users::User;
use crate::world::World;

/// In seconds. It is long enough for many checkpoints.
const TTL: i64 = 40;
/// The pause before something is asked for again.
const AGAIN: Duration = Duration::from_millis(100);
/// A lease that nobody renews ends this long after its time at the latest, while all is well.
const ENDS_WITHIN: Duration = Duration::from_secs(20);

/// Waits until the leases whose time is up have ended.
pub async fn await_overdue(world: &World) {
    let since = tokio::time::Instant::now();
    let ended = async {
        while !world.history.borrow().overdue(since).is_empty() {
            tokio::time::sleep(AGAIN).await;
        }
    };
    if tokio::time::timeout(ENDS_WITHIN, ended).await.is_err() {
        world.violate("a lease whose time is up does not end");
    }
}

/// Waits until every member knows the time that a new lease has left. Then a keep-alive has to give
/// the lease all of its time back.
pub async fn check(world: &World) {
    let user = if world.users.get() { User::Root } else { User::Anyone };
    let id = loop {
        let request = pb::LeaseGrantRequest { ttl: TTL, id: 0 };
        let granted = world.call(0, |access| async move {
            Lease(access).lease_grant(user.asks(request)).await.map(tonic::Response::into_inner)
        });
        match granted.await {
            Ok(response) => break response.id,
            Err(_) => tokio::time::sleep(AGAIN).await,
        }
    };
    let has_checkpoint = |at: usize| {
        let now = world.process(at).map(|process| process.access.member.now());
        now.is_some_and(|now| now.leases.get(LeaseId(id)).is_some_and(|l| l.remaining > 0))
    };
    let size = world.machines.borrow().len();
    while !(0..size).all(has_checkpoint) {
        tokio::time::sleep(AGAIN).await;
    }
    let ttl = loop {
        let renewed =
            world.call(0, |access| async move { access.member.keep_alive(LeaseId(id)).await });
        match renewed.await {
            Ok(ttl) => break ttl,
            Err(_) => tokio::time::sleep(AGAIN).await,
        }
    };
    if ttl != TTL {
        world.violate(format!("a lease of {TTL} s was kept alive in time, and got {ttl} s"));
    }
    world.count("lease with a checkpoint renewed");
    let revoked = world.call(0, |access| async move {
        let request = pb::LeaseRevokeRequest { id };
        Lease(access).lease_revoke(user.asks(request)).await.map(drop)
    });
    // It may also end by itself.
    revoked.await.ok();
}
