//! A client's calls about leases.

use std::time::Duration;

use quorate_core::types::LeaseId;
use quorate_proto::etcdserverpb as pb;
use quorate_proto::etcdserverpb::lease_server::Lease as _;
use quorate_server::api::grpc::lease::Lease;
use tokio::time::{Instant, sleep};

use super::Client;
use crate::links;

impl Client {
    /// Holds one lease after the other, for as long as it is polled. It renews each on a single
    /// member, and gives it up at the first failure. A renewal on the next leader would hide that
    /// the last one has promised too much.
    pub async fn hold_leases(mut self) {
        loop {
            let (at, ttl) = (links::target(&self.world, &mut self.random), self.random.i64(2..5));
            let end = Instant::now() + Duration::from_millis(self.random.u64(0..20_000));
            let mut held = self.grant_at(at, ttl).await;
            loop {
                sleep(Duration::from_millis(self.random.u64(50..500))).await;
                let Some(id) = held.take().filter(|_| Instant::now() < end) else { break };
                held = self.keep_alive_at(at, id).await.then_some(id);
            }
        }
    }

    fn renewed(&self, what: &'static str, id: i64, ttl: i64, asked: Instant) {
        self.world.count(what);
        self.world.history.borrow_mut().lease_renewed(id, ttl, asked);
    }

    pub(super) async fn grant(&mut self) {
        let (at, ttl) = (self.machine(), self.random.i64(2..8));
        self.grant_at(at, ttl).await;
    }

    /// Returns the ID of the lease, if the grant is acknowledged.
    async fn grant_at(&mut self, at: usize, ttl: i64) -> Option<i64> {
        let (request, user, asked) =
            (pb::LeaseGrantRequest { ttl, id: 0 }, self.user, Instant::now());
        let grant = self.world.call(at, |access| async move {
            Lease(access).lease_grant(user.asks(request)).await.map(tonic::Response::into_inner)
        });
        let granted = grant.await.inspect_err(|it| self.failed("grant failed", it, &[])).ok()?;
        self.renewed("lease granted", granted.id, granted.ttl, asked);
        self.leases.push((granted.id, granted.ttl));
        Some(granted.id)
    }

    pub(super) async fn keep_alive(&mut self) {
        let Some((id, _)) = self.random.choice(self.leases.iter()).copied() else { return };
        let at = self.machine();
        self.keep_alive_at(at, id).await;
    }

    /// Returns whether the renewal is acknowledged.
    async fn keep_alive_at(&mut self, at: usize, id: i64) -> bool {
        let asked = Instant::now();
        let renewed = self
            .world
            .call(at, |access| async move { access.member.keep_alive(LeaseId(id)).await });
        match renewed.await {
            Ok(ttl) if ttl > 0 => {
                self.renewed("lease renewed", id, ttl, asked);
                return true;
            }
            Ok(_) => {
                self.world.count("lease found ended");
                self.leases.retain(|(known, _)| *known != id);
            }
            Err(failure) => self.failed("keep-alive failed", &failure, &[]),
        }
        false
    }

    pub(super) async fn revoke(&mut self) {
        let Some((id, _)) = self.leases.pop() else { return };
        let at = self.machine();
        self.world.history.borrow_mut().lease_revoked(id);
        let request = pb::LeaseRevokeRequest { id };
        let user = self.user;
        let revoke = self.world.call(at, |access| async move {
            Lease(access).lease_revoke(user.asks(request)).await.map(tonic::Response::into_inner)
        });
        match revoke.await {
            Ok(_) => self.world.count("lease revoked"),
            Err(failure) => self.failed("revoke failed", &failure, &[]),
        }
    }
}
