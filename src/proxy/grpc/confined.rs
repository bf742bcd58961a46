//! The calls beside KV and Watch that a namespace has to rewrite or check: locks, elections, the
//! revocation of leases, and alarms.

use bytes::Bytes;
use prost::Message;
use quorate_client::frame::encoded;
use quorate_client::{Route, methods};
use quorate_proto::etcdserverpb::{self as pb, alarm_request::AlarmAction};
use quorate_proto::methods::Method;
use quorate_proto::{v3electionpb as election, v3lockpb as lock};

use super::calls::{Call, Calls, compressed, read};
use super::namespace::Namespace;
use super::routes::outside_namespace;
use crate::web::status::{Status, code};

/// Decodes a request whose keys are needed.
fn request<M: Message + Default>(frame: &Bytes) -> Result<M, Status> {
    if frame.first() == Some(&0) { read(frame) } else { Err(compressed()) }
}

fn rewritten<M: Message + Default>(
    frame: &Bytes,
    rewrite: impl FnOnce(&mut M),
) -> Result<Bytes, Status> {
    let mut message = request(frame)?;
    rewrite(&mut message);
    Ok(encoded(&message))
}

impl Namespace {
    /// Adds the prefix to a key. An empty one stays empty, for the member to refuse.
    fn enter_key(&self, key: &mut Bytes) {
        if !key.is_empty() {
            *key = self.key(key);
        }
    }

    fn leave_key(&self, key: &mut Bytes) {
        *key = self.own(key).unwrap_or_default();
    }

    fn enter_leader(&self, leader: &mut Option<election::LeaderKey>) {
        if let Some(leader) = leader {
            leader.name = self.key(&leader.name);
            self.enter_key(&mut leader.key);
        }
    }

    /// Rewrites the request of `Leader` or `Observe`.
    pub(super) fn enter_election(&self, frame: &Bytes) -> Result<Bytes, Status> {
        rewritten(frame, |it: &mut election::LeaderRequest| it.name = self.key(&it.name))
    }

    /// Rewrites a response of `Leader` or `Observe`.
    pub(super) fn leave_election(&self, reply: &mut election::LeaderResponse) {
        reply.kv.iter_mut().for_each(|kv| self.strip(kv));
    }
}

impl Calls {
    /// Serves a unary call that [`super::routes::route_in_namespace`] leaves to this file.
    pub(super) async fn confined(
        &self,
        call: &Call<'_>,
        method: Method,
        route: Route,
    ) -> Result<Bytes, Status> {
        let (space, frame) = (&self.namespace, &call.frame);
        match method {
            Method::Lock => {
                let sent =
                    rewritten(frame, |it: &mut lock::LockRequest| it.name = space.key(&it.name))?;
                let reply = call.ask(route, sent).await?;
                rewritten(&reply, |it: &mut lock::LockResponse| space.leave_key(&mut it.key))
            }
            Method::Unlock => {
                let enter = |it: &mut lock::UnlockRequest| space.enter_key(&mut it.key);
                call.ask(route, rewritten(frame, enter)?).await
            }
            Method::Campaign => {
                let enter = |it: &mut election::CampaignRequest| it.name = space.key(&it.name);
                let reply = call.ask(route, rewritten(frame, enter)?).await?;
                rewritten(&reply, |it: &mut election::CampaignResponse| {
                    if let Some(leader) = &mut it.leader {
                        space.leave_key(&mut leader.name);
                        space.leave_key(&mut leader.key);
                    }
                })
            }
            Method::Proclaim => {
                let enter = |it: &mut election::ProclaimRequest| space.enter_leader(&mut it.leader);
                call.ask(route, rewritten(frame, enter)?).await
            }
            Method::Resign => {
                let enter = |it: &mut election::ResignRequest| space.enter_leader(&mut it.leader);
                call.ask(route, rewritten(frame, enter)?).await
            }
            Method::Leader => {
                let reply = call.ask(route, space.enter_election(frame)?).await?;
                rewritten(&reply, |it| space.leave_election(it))
            }
            Method::LeaseRevoke => {
                self.check_lease(call, request::<pb::LeaseRevokeRequest>(frame)?.id).await?;
                self.revoke(call).await
            }
            // A check of an endpoint's health lists the alarms.
            Method::Alarm
                if request::<pb::AlarmRequest>(frame)?.action == AlarmAction::Get as i32 =>
            {
                call.forward(route).await
            }
            _ => Err(outside_namespace(method)),
        }
    }

    /// Fails if the end of a lease would delete keys outside the namespace.
    async fn check_lease(&self, call: &Call<'_>, id: i64) -> Result<(), Status> {
        let question = encoded(&pb::LeaseTimeToLiveRequest { id, keys: true });
        let lease: pb::LeaseTimeToLiveResponse =
            read(&call.ask(methods::LEASE_TIME_TO_LIVE, question).await?)?;
        if lease.keys.iter().all(|key| self.namespace.own(key).is_some()) {
            return Ok(());
        }
        let text = format!(
            "lease {id:016x} has keys outside the namespace of this proxy: let it expire, or revoke \
             it at a member"
        );
        Err(Status::new(code::PERMISSION_DENIED, text))
    }
}
