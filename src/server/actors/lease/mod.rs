//! The lease manager: renews and expires leases with a [`Lessor`] while this member is the leader.
//!
//! - in: `LeaseChanges`, `LeasesReplaced` and `Promoted` from the applier; `LeaderChanged` from
//!   raft; `Renewals` from the transport actors; `TryRenew`, `GetTimeToLive` and `ListLeases` from
//!   `member/`; `AuditExpiries` from the daemon
//! - out: `LeaderProposals` (revokes, checkpoints) to raft
//!
//! On the leader, `Member::keep_alive` (`member/lease.rs`) sends `Renew` to its thread's transport
//! actor, which batches it into `Renewals`. The lease manager renews the lease and replies directly
//! to `keep_alive`, once a quorum has confirmed the leadership recently enough (`unconfirmed.rs`).
//!
//! A keep-alive never enters the raft log. The applier sends each grant and revoke here before it
//! replies to the client, so a keep-alive sees every change that was acknowledged earlier. With the
//! feature gate `LeaseCheckpoint`, a lease with a long TTL is assumed to have a checkpoint after a
//! restart. A follower forwards its keep-alives to the leader (`peer/renewals.rs`).
//!
//! The revoke of an expired lease is proposed as the user `root`, because it needs write permission
//! for the lease's keys. A member's other internal proposals carry no user.

pub mod audit;
#[cfg(test)]
mod tests;
mod unconfirmed;

use std::sync::Arc;
use std::time::Duration;

use actix::prelude::*;
use failpoint::failpoint;
use futures_util::FutureExt as _;
use futures_util::future::join_all;
use quorate_core::apply::LeaseChange;
use quorate_core::auth::access::Caller;
use quorate_core::command::{Command, LoggedCommand};
use quorate_core::lease::{
    CHECKPOINT_BATCH, EXPIRY_TICK_MS, LeaseTable, Lessor, LessorError, LessorOptions, Renewal,
    RevokeWindow, TableVersion,
};
use quorate_core::raft::failover::lease_extension_ms;
use quorate_core::types::{LeaseId, Term};
use quorate_proto::etcdserverpb as pb;
use quorate_telemetry::metrics::{Metrics, RequestKind};
use rustc_hash::FxHashMap;
use tokio::sync::oneshot;

use crate::actors::answer;
use crate::actors::lease::audit::Expiry;
use crate::actors::lease::unconfirmed::Unconfirmed;
use crate::actors::raft::{LeaderProposals, RaftActor};
use crate::actors::request::{Proposal, ProposalResult};
use crate::audit::AuditLog;
use crate::runtime::spawn::task;
use crate::state::shared::Shared;

/// Applied grants, revokes and checkpoints, in raft log order.
#[derive(Message)]
#[rtype(result = "()")]
pub struct LeaseChanges(pub Vec<LeaseChange>);

/// A leader's snapshot has replaced all leases.
#[derive(Message)]
#[rtype(result = "()")]
pub struct LeasesReplaced(pub LeaseTable);

/// The first entry of a term was applied. If this member is that term's leader, its lessor becomes
/// the primary and starts to track expiry.
#[derive(Message)]
#[rtype(result = "()")]
pub struct Promoted(pub Term);

/// This member no longer leads.
#[derive(Message)]
#[rtype(result = "()")]
pub struct LeaderChanged {
    pub leading: bool,
    pub term: Term,
}

/// One transport actor's batch of keep-alives.
#[derive(Message)]
#[rtype(result = "()")]
pub struct Renewals(pub Vec<(LeaseId, Reply)>);

/// Renews the leases that need not wait for a raft proposal. Returns the TTL of each renewed
/// lease, and `None` for the others.
#[derive(Message)]
#[rtype(result = "Vec<Option<i64>>")]
pub struct TryRenew(pub Vec<LeaseId>);

/// The lease manager's message to itself, to look for expired leases. The applier sends each change
/// before it publishes the table. So this follows all changes up to the version `seen`.
#[derive(Message)]
#[rtype(result = "()")]
struct Decide {
    seen: TableVersion,
    is_tick: bool,
}

type Reply = oneshot::Sender<RenewResult>;

/// The result of a keep-alive.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum RenewResult {
    /// The lease was renewed for this many seconds, its full TTL.
    Ttl(i64),
    /// The lessor has no such lease. Only `Member::renew_here` finds out whether it is gone.
    Gone,
    /// This member is not the leader, has not applied the first entry of its term, or gets no
    /// confirmation from a quorum. The caller has to ask again.
    NotPrimary,
}

/// Returns a lease's remaining TTL in seconds.
#[derive(Message)]
#[rtype(result = "Result<i64, LessorError>")]
pub struct GetTimeToLive(pub LeaseId);

/// Returns all leases, sorted by expiry.
#[derive(Message)]
#[rtype(result = "Vec<LeaseId>")]
pub struct ListLeases;

/// Owns the lease deadlines.
pub struct LeaseManager {
    lessor: Lessor,
    options: LessorOptions,
    shared: Arc<Shared>,
    raft: Addr<RaftActor>,
    /// The term in which the lessor was last promoted.
    term: Term,
    election_ms: u64,
    fast_elections: bool,
    /// How long to wait for a proposal. The lessor retries a revoke after the same time.
    retry: Duration,
    metrics: &'static Metrics,
    revokes: RevokeWindow,
    /// Keep-alives that wait until the lease is revoked, its checkpoint is cleared, or the
    /// leadership is lost.
    parked: FxHashMap<LeaseId, Vec<Reply>>,
    unconfirmed: Unconfirmed,
    ticking: bool,
    pub(super) audit: Option<Arc<AuditLog>>,
}

/// Returns a lessor with the leases of `table`. The leases get deadlines when the lessor is
/// promoted.
fn restore(options: LessorOptions, table: &LeaseTable) -> Lessor {
    let mut lessor = Lessor::new(options);
    lessor.restored(table.iter().map(|(id, lease)| (id, lease.ttl, lease.remaining)));
    lessor
}

impl LeaseManager {
    /// Starts with the leases of the published state.
    pub fn new(
        shared: Arc<Shared>,
        raft: Addr<RaftActor>,
        options: LessorOptions,
        election: Duration,
        fast_elections: bool,
    ) -> Self {
        let retry = Duration::from_millis(options.retry_ms);
        let lessor = restore(options, &shared.published.load().leases);
        LeaseManager {
            lessor,
            options,
            shared,
            raft,
            term: Term(0),
            election_ms: election.as_millis() as u64,
            fast_elections,
            retry,
            metrics: Metrics::global(),
            revokes: RevokeWindow::default(),
            parked: FxHashMap::default(),
            unconfirmed: Unconfirmed::default(),
            ticking: false,
            audit: None,
        }
    }

    /// Starts the expiry timer. It runs only on a leader that has leases.
    fn schedule(&mut self, ctx: &mut Context<Self>) {
        if self.ticking || !self.lessor.is_primary() || self.lessor.is_empty() {
            return;
        }
        self.ticking = true;
        ctx.run_later(Duration::from_millis(EXPIRY_TICK_MS), |this, ctx| {
            this.ticking = false;
            this.decide_soon(true, ctx);
            this.schedule(ctx);
        });
    }

    fn decide_soon(&self, is_tick: bool, ctx: &Context<Self>) {
        let seen = self.shared.published.load().leases.version();
        ctx.address().do_send(Decide { seen, is_tick });
    }

    fn propose_checkpoints(&mut self, seen: TableVersion) {
        let due = self.lessor.checkpoints_due(self.shared.now(), CHECKPOINT_BATCH);
        if !due.is_empty() && !self.shared.exit.failed() {
            // Await the result only because raft drops a proposal that nobody waits for. A lost
            // checkpoint is repeated in the next interval.
            task(self.checkpoint(seen, due).map(drop));
        }
    }

    fn revoke_expired(&mut self, seen: TableVersion, ctx: &mut Context<Self>) {
        // A damaged member expires no leases: its TTLs may be wrong, and it no longer accepts
        // keep-alives.
        if self.shared.exit.failed() {
            return;
        }
        let (published, now) = (self.shared.published.load(), self.shared.now());
        let batch = self.revokes.start(&mut self.lessor, &published.leases, now);
        let Some(batch) = batch else { return };
        let revoke = |id: &LeaseId| {
            tracing::debug!("lease-id" = %id, "lease expired");
            let command = Command::LeaseRevoke(pb::LeaseRevokeRequest { id: id.0 });
            let expiry = self.audit.as_ref().map(|log| Expiry::begin(log, *id, &published));
            // Propose as `root`, because another user may lack write permission for the lease's
            // keys.
            self.proposal(Caller::root(&published.auth), command, expiry)
        };
        let (proposals, results): (Vec<_>, Vec<_>) = batch.leases.iter().map(revoke).unzip();
        // `do_send` is safe here, because `RevokeWindow` bounds the revokes in flight.
        self.raft.do_send(LeaderProposals(self.term, seen, proposals));
        let asked = tokio::time::Instant::now();
        ctx.spawn(join_all(results).into_actor(self).map(move |applied, this, ctx| {
            for &ok in &applied {
                this.metrics.request_seconds(RequestKind::LeaseRevoke, ok).record(asked.elapsed());
                this.metrics.lease_expired.increment(u64::from(ok));
            }
            this.revokes.finish(batch, applied.contains(&true));
            this.decide_soon(false, ctx);
        }));
    }

    /// Proposes checkpoints. The future resolves to whether they were applied.
    fn checkpoint(
        &self,
        seen: TableVersion,
        due: Vec<(LeaseId, i64)>,
    ) -> impl Future<Output = bool> + use<> {
        let checkpoints = due
            .into_iter()
            .map(|(id, remaining_ttl)| pb::LeaseCheckpoint { id: id.0, remaining_ttl })
            .collect();
        let command = Command::LeaseCheckpoint(pb::LeaseCheckpointRequest { checkpoints });
        let (proposal, applied) = self.proposal(Caller::NOBODY, command, None);
        // `do_send` is safe here: there is at most one message per tick, plus one per lease with
        // parked keep-alives.
        self.raft.do_send(LeaderProposals(self.term, seen, vec![proposal]));
        applied
    }

    /// Parks a keep-alive until the lease's checkpoint is cleared through raft. Otherwise a new
    /// leader would expire the lease early.
    fn clear_checkpoint(&mut self, id: LeaseId, reply: Reply, ctx: &mut Context<Self>) {
        failpoint!("beforeCheckpointInLeaseRenew");
        let parked = self.parked.entry(id).or_default();
        parked.push(reply);
        if parked.len() > 1 {
            return;
        }
        // No change outdates a withdrawal, so the version does not matter.
        let cleared = self.checkpoint(TableVersion::default(), vec![(id, 0)]);
        ctx.spawn(cleared.into_actor(self).map(move |cleared, _, ctx| {
            if !cleared {
                ctx.run_later(Duration::from_millis(EXPIRY_TICK_MS), move |this, ctx| {
                    this.clear_checkpoint_again(id, ctx);
                });
            }
        }));
    }

    /// Retries the keep-alives whose clients still wait. Raft refuses proposals during a leadership
    /// transfer, and this member stays the leader if the transfer fails.
    fn clear_checkpoint_again(&mut self, id: LeaseId, ctx: &mut Context<Self>) {
        let Some(parked) = self.parked.get_mut(&id) else { return };
        parked.retain(|reply| !reply.is_closed());
        if parked.is_empty() {
            self.lessor.abandon_withdrawal(id);
        }
        self.renew_parked(id, ctx);
    }

    /// Sends the waiting keep-alives to the next leader.
    fn redirect_waiting(&mut self) {
        let parked = self.parked.drain().flat_map(|(_, replies)| replies);
        for reply in parked.chain(self.unconfirmed.drain()) {
            answer(reply, RenewResult::NotPrimary);
        }
    }

    fn renew_parked(&mut self, id: LeaseId, ctx: &mut Context<Self>) {
        for reply in self.parked.remove(&id).unwrap_or_default() {
            self.renew(id, reply, ctx);
        }
    }

    /// Returns a proposal, and a future that resolves to whether it was applied successfully.
    fn proposal(
        &self,
        caller: Caller,
        command: Command,
        expiry: Option<Expiry>,
    ) -> (Proposal, impl Future<Output = bool> + use<>) {
        let id = self.shared.next_id();
        let Caller { username, revision: auth_revision } = caller;
        let data = LoggedCommand { id, username, auth_revision, command }.encode();
        let (reply, done) = oneshot::channel::<ProposalResult>();
        // An entry that is lost in a leader change never gets a reply.
        let done = tokio::time::timeout(self.retry, done);
        (Proposal { id, data, reply: reply.into() }, async move {
            let result = done.await.ok().and_then(Result::ok);
            let is_applied = matches!(result, Some(Ok(_)));
            if let Some(expiry) = expiry {
                expiry.end(result).await;
            }
            is_applied
        })
    }

    /// Whether a lease that the lessor has just renewed still exists. Its revoke may have been
    /// acknowledged while `LeaseChanges` is still in the mailbox.
    fn confirm_renewal(&self, id: LeaseId) -> bool {
        failpoint!("beforeCheckpointInLeaseRenew");
        let exists = self.shared.published.load().leases.contains(id);
        self.metrics.lease_renewed.increment(u64::from(exists));
        exists
    }

    /// Answers or parks a keep-alive whose arrival a confirmation has covered.
    fn renew(&mut self, id: LeaseId, reply: Reply, ctx: &mut Context<Self>) {
        let renewal = self.lessor.renew(id, self.shared.now());
        let renewed = match renewal {
            Renewal::Renewed { ttl } if self.confirm_renewal(id) => RenewResult::Ttl(ttl),
            Renewal::Renewed { .. } | Renewal::Unknown => RenewResult::Gone,
            Renewal::NotPrimary => RenewResult::NotPrimary,
            Renewal::Expired => {
                return self.parked.entry(id).or_default().push(reply);
            }
            Renewal::Checkpointed => return self.clear_checkpoint(id, reply, ctx),
        };
        answer(reply, renewed);
    }
}

impl Actor for LeaseManager {
    type Context = Context<Self>;
}

impl Handler<Decide> for LeaseManager {
    type Result = ();

    fn handle(&mut self, Decide { seen, is_tick }: Decide, ctx: &mut Self::Context) {
        if is_tick {
            self.revokes.tick(self.shared.needs_etcd_compat());
            self.propose_checkpoints(seen);
        }
        self.revoke_expired(seen, ctx);
    }
}

impl Handler<LeaseChanges> for LeaseManager {
    type Result = ();

    fn handle(&mut self, LeaseChanges(changes): LeaseChanges, ctx: &mut Self::Context) {
        let now = self.shared.now();
        for change in changes {
            match change {
                LeaseChange::Granted { id, ttl, remaining } => {
                    self.lessor.granted(id, ttl, remaining, now);
                    self.metrics.lease_granted.increment(1);
                    self.metrics.lease_ttl_seconds.record(ttl as f64);
                }
                LeaseChange::Revoked(id) => {
                    self.lessor.revoked(id);
                    self.metrics.lease_revoked.increment(1);
                    for reply in self.parked.remove(&id).unwrap_or_default() {
                        answer(reply, RenewResult::Gone);
                    }
                }
                LeaseChange::Checkpointed { id, remaining } => {
                    self.lessor.checkpointed(id, remaining, now);
                    if remaining == 0 {
                        self.renew_parked(id, ctx);
                    }
                }
            }
        }
        self.schedule(ctx);
    }
}

impl Handler<LeasesReplaced> for LeaseManager {
    type Result = ();

    fn handle(&mut self, LeasesReplaced(leases): LeasesReplaced, _: &mut Self::Context) {
        // Only a follower receives a snapshot, and a follower tracks no deadlines until it is
        // promoted.
        self.lessor = restore(self.options, &leases);
        self.redirect_waiting();
    }
}

impl Handler<Promoted> for LeaseManager {
    type Result = ();

    fn handle(&mut self, Promoted(term): Promoted, ctx: &mut Self::Context) {
        let current = self.shared.term() == term;
        if current && self.shared.is_leading() {
            let members = self.shared.published.load().members.clone();
            let has_peers = members.voters().len() > 1;
            let extension = lease_extension_ms(self.election_ms, self.fast_elections && has_peers);
            let now = self.shared.now();
            self.redirect_waiting();
            self.term = term;
            self.lessor.promote(now, extension);
            // The previous leader may not know yet that it was removed.
            if has_peers || members.removed().next().is_some() {
                self.lessor.expect_overlap(now.plus_ms(extension));
            }
            self.schedule(ctx);
        }
    }
}

impl Handler<LeaderChanged> for LeaseManager {
    type Result = ();

    fn handle(&mut self, change: LeaderChanged, _: &mut Self::Context) {
        if !change.leading {
            self.lessor.demote();
            self.redirect_waiting();
        }
    }
}

impl Handler<Renewals> for LeaseManager {
    type Result = ();

    fn handle(&mut self, Renewals(renewals): Renewals, ctx: &mut Self::Context) {
        for (id, reply) in renewals {
            self.renew_when_covered(id, reply, ctx);
        }
    }
}

impl Handler<TryRenew> for LeaseManager {
    type Result = Response<Vec<Option<i64>>>;

    fn handle(&mut self, TryRenew(ids): TryRenew, ctx: &mut Self::Context) -> Self::Result {
        let now = self.shared.now();
        let is_covered = self.is_covered(now);
        let renew = |id| match self.lessor.renew(id, now) {
            Renewal::Renewed { ttl } => Some((id, ttl)),
            Renewal::Checkpointed => {
                // The follower asks again for this lease alone, and the lease has to last until
                // then.
                self.clear_checkpoint(id, oneshot::channel().0, ctx);
                None
            }
            _ => None,
        };
        let renewed: Vec<_> = ids.into_iter().map(renew).collect();
        if is_covered {
            let exists = |(id, ttl)| self.confirm_renewal(id).then_some(ttl);
            return Response::reply(renewed.into_iter().map(|it| it.and_then(exists)).collect());
        }
        // The batch waits here, because asking again would cross the slow link twice more.
        let wait = |renewed: Option<(LeaseId, i64)>| {
            let (reply, result) = oneshot::channel();
            if let Some((id, _)) = renewed {
                self.renew_when_covered(id, reply, ctx);
            }
            result.map(|result| match result {
                Ok(RenewResult::Ttl(ttl)) => Some(ttl),
                _ => None,
            })
        };
        Response::fut(join_all(renewed.into_iter().map(wait)))
    }
}

impl Handler<GetTimeToLive> for LeaseManager {
    type Result = Result<i64, LessorError>;

    fn handle(&mut self, GetTimeToLive(id): GetTimeToLive, _: &mut Self::Context) -> Self::Result {
        self.lessor.remaining(id, self.shared.now())
    }
}

impl Handler<ListLeases> for LeaseManager {
    type Result = MessageResult<ListLeases>;

    fn handle(&mut self, _: ListLeases, _: &mut Self::Context) -> Self::Result {
        MessageResult(self.lessor.list())
    }
}
