//! Simulates clients that abandon lock calls, and retry them on another member with the same lease.

use std::cell::Cell;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::{join, join_all};
use quorate_proto::etcdserverpb as pb;
use quorate_proto::etcdserverpb::kv_server::Kv as _;
use quorate_proto::etcdserverpb::lease_server::Lease as _;
use quorate_proto::v3lockpb::LockRequest;
use quorate_proto::v3lockpb::lock_server::Lock as _;
use quorate_server::api::grpc::kv::Kv;
use quorate_server::api::grpc::lease::Lease;
use quorate_server::api::grpc::lock::Lock;
use quorate_server::status;
use tokio::time::{Instant, sleep, timeout};
use tonic::{Request, Status};

use super::lives::{mend, pause};
use super::{Layout, Operator};
use crate::report::{Report, Violation};
use crate::scenario::{crash, partition};
use crate::world::Failure;

/// No lease of a life expires.
const TTL: i64 = 3600;
/// How long the faults of a life strike.
const FAULTY: Duration = Duration::from_secs(12);
const AGAIN: Duration = Duration::from_millis(100);

impl Operator {
    /// Makes `call` on random members until it succeeds.
    async fn until_answered<T>(&self, call: impl AsyncFn(usize) -> Result<T, Failure>) -> T {
        let mut random = self.world.fork();
        loop {
            if let Ok(Ok(answer)) = timeout(10 * AGAIN, call(random.usize(self.all()))).await {
                return answer;
            }
            sleep(AGAIN).await;
        }
    }

    pub async fn grant_for_lock(&self) -> i64 {
        self.until_answered(async |at| {
            let request = Request::new(pb::LeaseGrantRequest { ttl: TTL, id: 0 });
            self.world.call(at, async |access| Lease(access).lease_grant(request).await).await
        })
        .await
        .into_inner()
        .id
    }

    /// Releases a lock by revoking its lease, which a late repetition cannot turn against a later
    /// lock.
    pub async fn release_lock(&self, id: i64) {
        self.until_answered(async |at| {
            let revoke = async move |access| match Lease(access)
                .lease_revoke(Request::new(pb::LeaseRevokeRequest { id }))
                .await
            {
                Err(error) if error.message() != status::lease_not_found().message() => Err(error),
                _ => Ok(()),
            };
            self.world.call(at, revoke).await
        })
        .await;
    }

    /// Calls `Lock`, and returns the key. The member abandons the call after `limit`.
    pub async fn lock(&self, at: usize, lease: i64, limit: Duration) -> Option<Bytes> {
        let request = Request::new(LockRequest { name: "lock".into(), lease });
        let call = self.world.call(at, async move |access| {
            let locked = timeout(limit, Lock(access).lock(request)).await;
            locked.unwrap_or_else(|_| Err(Status::cancelled("the client has gone")))
        });
        Some(call.await.ok()?.into_inner().key)
    }

    /// Whether a key exists, by a linearizable read.
    pub async fn exists(&self, key: &Bytes) -> bool {
        let found = self.until_answered(async |at| {
            let request = Request::new(pb::RangeRequest { key: key.clone(), ..Default::default() });
            self.world.call(at, async |access| Kv(access).range(request).await).await
        });
        found.await.into_inner().count == 1
    }
}

/// Takes and releases the lock until `end`. `is_held` is what all clients believe together.
async fn contend(operator: &Operator, is_held: &Cell<bool>, end: Instant) {
    let mut random = operator.world.fork();
    while Instant::now() < end {
        let lease = operator.grant_for_lock().await;
        let key = loop {
            let limit = Duration::from_millis(random.u64(1..1500));
            // A member may learn much later that its client has given up.
            let late = Duration::from_millis(if random.bool() { random.u64(0..3000) } else { 0 });
            let call = operator.lock(random.usize(operator.all()), lease, limit + late);
            if let Ok(Some(key)) = timeout(limit, call).await {
                break key;
            }
            operator.world.count("lock call abandoned");
            pause(&mut random, 100).await;
        };
        if is_held.replace(true) {
            operator.world.violate("two clients hold the lock");
        }
        operator.world.count("lock held");
        pause(&mut random, 2500).await;
        if !operator.exists(&key).await {
            operator.world.violate(format!("the key {key:?} of the lock's holder is gone"));
        }
        is_held.set(false);
        operator.release_lock(lease).await;
    }
}

async fn faults(operator: &Operator, end: Instant) {
    let world = &operator.world;
    let mut random = world.fork();
    while Instant::now() < end {
        pause(&mut random, 1000).await;
        let at = random.usize(operator.all());
        let time = Duration::from_millis(random.u64(100..3000));
        match random.u32(0..8) {
            0 => crash(world, &mut random, at, false),
            1 => world.stop(at, None, time),
            2..4 => world.stop(at, Some("wal"), time),
            4 => world.network.delay_proposals(time),
            _ => partition(world, &mut random),
        }
        sleep(time).await;
        world.network.delay_proposals(Duration::ZERO);
        mend(world);
    }
}

pub(crate) fn life(seed: u64) -> Result<Report, Violation> {
    let steps = async |operator: &Operator| {
        let end = Instant::now() + FAULTY;
        let is_held = Cell::new(false);
        let clients = (0..3).map(|_| contend(operator, &is_held, end));
        join(join_all(clients), faults(operator, end)).await;
        operator.finish().await;
    };
    super::run(seed, Layout::Founded(3), |_| {}, steps)
}
