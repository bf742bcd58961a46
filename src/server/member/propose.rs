//! Submits commands and linearizable reads to this thread's transport actor, and awaits the result.
//!
//! A command is encoded once, and the WAL and all peers use these bytes. The entry for a put of
//! more than 16 KiB is built in place, around the value in the request's buffer.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use quorate_core::auth::access::Caller;
use quorate_core::cluster::reconfig::{self, TimeoutCause};
use quorate_core::command::{Command, LoggedCommand};
use quorate_telemetry::metrics::RequestKind;
use quorate_telemetry::spans::{self, TracedProposal};
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout_at};

use super::{Member, refusal};
use crate::actors::raft::AwaitApplied;
use crate::actors::request::{AppliedReply, ProposalResult, RequestError};
use crate::actors::transport::{Propose, Read};
use crate::auth::identity::Principal;

/// Proposals are rejected while more than this many committed entries are unapplied.
pub(super) const APPLY_LAG_MAX: u64 = 5000;
/// The higher limit on unapplied entries that applies to lease revokes if `priority_revoke` is set.
/// Revokes relieve an overloaded cluster.
pub(super) const PRIORITY_LAG_MAX: u64 = 10_000;
/// Proposals are rejected once the pending ones would total more than this many bytes. The limit on
/// the apply lag bounds only the number of entries, and each entry may be as large as a request.
const PROPOSED_BYTES_MAX: usize = 256 << 20;
/// How long a lease call or a promotion waits for committed entries to be applied.
const APPLIED_WAIT: Duration = Duration::from_secs(1);
/// How often [`Member::wait_replayed`] polls.
const REPLAY_POLL: Duration = Duration::from_millis(10);

/// Counts a proposal as pending until it completes, or its call is cancelled.
struct PendingGuard<'m> {
    member: &'m Member,
    bytes: usize,
}

impl<'m> PendingGuard<'m> {
    /// Returns `None` if too many bytes are pending. If no other proposal is pending, any size is
    /// accepted.
    fn new(member: &'m Member, bytes: usize) -> Option<Self> {
        let before = member.proposed_bytes.fetch_add(bytes, Ordering::Relaxed);
        if before > 0 && before + bytes > PROPOSED_BYTES_MAX {
            member.proposed_bytes.fetch_sub(bytes, Ordering::Relaxed);
            return None;
        }
        member.metrics.proposals_pending.increment(1.0);
        Some(PendingGuard { member, bytes })
    }
}

impl Drop for PendingGuard<'_> {
    fn drop(&mut self) {
        self.member.proposed_bytes.fetch_sub(self.bytes, Ordering::Relaxed);
        self.member.metrics.proposals_pending.decrement(1.0);
    }
}

/// A command that was handed to the transport actor.
struct Submitted<'m> {
    pending: PendingGuard<'m>,
    result: oneshot::Receiver<ProposalResult>,
    trace: Option<TracedProposal<'m>>,
    kind: RequestKind,
    started: Instant,
}

/// Waits for the result of a command, at most for the request timeout.
async fn await_result(submitted: Result<Submitted<'_>, RequestError>) -> ProposalResult {
    let Submitted { pending, result, trace, kind, started } = submitted?;
    let member = pending.member;
    let result = match timeout_at(started + member.limits.request_timeout, result).await {
        Ok(result) => result.unwrap_or(Err(RequestError::Stopped)),
        Err(_) => {
            member.metrics.proposals_failed.increment(1);
            Err(member.timeout_cause(started))
        }
    };
    if !matches!(result, Err(RequestError::NotServing)) {
        refusal::mark_executed();
    }
    if let Some(trace) = trace {
        trace.arrived();
    }
    member.metrics.request_seconds(kind, result.is_ok()).record(started.elapsed());
    result
}

impl Member {
    /// Proposes a client's command, and waits until this member has applied it. Every member checks
    /// the client's permission when it applies the entry.
    pub fn propose(
        self: &Arc<Self>,
        principal: &Principal,
        request: Command,
    ) -> impl Future<Output = Result<AppliedReply, RequestError>> {
        self.propose_reusing(principal, request, Bytes::new())
    }

    /// Like [`Member::propose`], but may reuse `memory`, the buffer that the request arrived in:
    /// see [`LoggedCommand::encode_in`].
    pub fn propose_reusing(
        self: &Arc<Self>,
        principal: &Principal,
        request: Command,
        memory: Bytes,
    ) -> impl Future<Output = Result<AppliedReply, RequestError>> {
        let caller = match principal.is_nobody() {
            true => Caller::NOBODY,
            false => principal.at(&self.shared.published.load().auth),
        };
        await_result(self.submit(caller, request, |logged| logged.encode_in(memory)))
    }

    /// Proposes a command without a user, for requests that need no permission check at apply.
    pub fn propose_own(
        self: &Arc<Self>,
        request: Command,
    ) -> impl Future<Output = Result<AppliedReply, RequestError>> {
        await_result(self.submit(Caller::NOBODY, request, |logged| logged.encode()))
    }

    /// Like [`Member::propose_own`], with a custom encoding of the entry.
    pub async fn propose_own_as(
        self: &Arc<Self>,
        request: Command,
        encode: impl FnOnce(&LoggedCommand) -> Bytes,
    ) -> Result<AppliedReply, RequestError> {
        await_result(self.submit(Caller::NOBODY, request, |logged| encode(&logged))).await
    }

    /// Checks and encodes a command, and sends it to the transport actor. It is not `async`, so
    /// that the large `Command` is not stored in the future of every caller up the stack.
    fn submit(
        self: &Arc<Self>,
        caller: Caller,
        request: Command,
        encode: impl FnOnce(LoggedCommand) -> Bytes,
    ) -> Result<Submitted<'_>, RequestError> {
        self.check_serving().inspect_err(|_| self.metrics.proposals_failed.increment(1))?;
        if request.changes_keys_or_users() && self.published().is_in_doubt() {
            return Err(if refusal::is_refusable() {
                RequestError::NotServing
            } else {
                RequestError::InDoubt
            });
        }
        let first = self.limits.priority_revoke && matches!(request, Command::LeaseRevoke(_));
        if self.shared.apply_lag() > if first { PRIORITY_LAG_MAX } else { APPLY_LAG_MAX } {
            return Err(RequestError::TooManyRequests);
        }
        let kind = RequestKind::of(request.name());
        let started = Instant::now();
        let id = self.shared.next_id();
        let (username, auth_revision) = (caller.username, caller.revision);
        let data = encode(LoggedCommand { id, username, auth_revision, command: request });
        if data.len() > self.limits.request_bytes_max {
            return Err(RequestError::TooLarge);
        }
        let (reply, result) = oneshot::channel();
        let pending = PendingGuard::new(self, data.len()).ok_or(RequestError::TooManyRequests)?;
        let trace = self.shared.tracer.as_ref().and_then(|tracer| tracer.follow(id));
        self.transports.send(Propose { id, data, reply, is_refusable: refusal::is_refusable() });
        Ok(Submitted { pending, result, trace, kind, started })
    }

    /// Returns the error that best explains why a proposal submitted at `started` timed out.
    pub(super) fn timeout_cause(&self, started: Instant) -> RequestError {
        let shared = &self.shared;
        let since = |id| shared.reachable.since(id).map(|at| shared.uptime_at(at).0);
        let why = reconfig::timeout_cause(
            &shared.published.load().members,
            shared.leadership(),
            shared.uptime_at(started).0,
            self.limits.election.as_millis() as u64,
            since,
        );
        match why {
            TimeoutCause::NeverProposed => RequestError::NoLeader,
            TimeoutCause::LeaderFailed => RequestError::LeaderFailed,
            TimeoutCause::ConnectionLost => RequestError::ConnectionLost,
            TimeoutCause::Slow => RequestError::TimedOut,
        }
    }

    /// Waits until this member has applied every entry that the cluster committed before this call.
    /// A read that follows is linearizable.
    pub async fn read_index(self: &Arc<Self>) -> Result<(), RequestError> {
        self.check_serving().inspect_err(|_| self.metrics.read_indexes_failed.increment(1))?;
        let _step = spans::step(self.shared.tracer.as_ref(), "read_index");
        if self.shared.is_current() {
            return Ok(());
        }
        let started = Instant::now();
        match self.ask_read_index().await {
            Err(RequestError::TimedOut) => Box::pin(self.await_next_round(started)).await,
            known => known,
        }
    }

    pub(super) async fn ask_read_index(&self) -> Result<(), RequestError> {
        let (reply, known) = oneshot::channel();
        self.transports.send(Read(reply));
        self.unless(|| !self.is_serving(), known).await?.unwrap_or(Err(RequestError::Stopped))
    }

    /// Extends the wait of a read that began at `started` and has timed out, so that it waits as
    /// long as it would on etcd. etcd runs one read-index round at a time, each with the request
    /// timeout. So a read that arrives during a failing round also waits for all of the next round.
    async fn await_next_round(&self, started: Instant) -> Result<(), RequestError> {
        let failed = self.read_round_failed.lock().filter(|failed| *failed > started);
        let end = failed.map_or_else(Instant::now, |failed| failed + self.limits.request_timeout);
        if failed.is_some()
            && let Ok(known) = timeout_at(end, self.ask_read_index()).await
            && !matches!(known, Err(RequestError::TimedOut))
        {
            return known;
        }
        *self.read_round_failed.lock() = Some(end);
        Err(RequestError::TimedOut)
    }

    /// Waits until the WAL's committed entries are replayed after startup.
    pub async fn wait_replayed(&self) {
        while self.shared.published.load().applied < self.shared.committed_at_start {
            tokio::time::sleep(REPLAY_POLL).await;
        }
    }

    /// Waits up to a second until this member has applied up to its own commit index. Unlike
    /// `read_index`, it does not contact the leader.
    pub async fn wait_applied(&self) -> Result<(), RequestError> {
        if self.shared.apply_lag() == 0 {
            return Ok(());
        }
        let (reply, applied) = oneshot::channel();
        let waiting = async {
            let sent = self.actors.raft.send(AwaitApplied(reply)).await;
            sent.map_err(|_| RequestError::Stopped)?;
            applied.await.map_err(|_| RequestError::Stopped)
        };
        tokio::time::timeout(APPLIED_WAIT, waiting).await.unwrap_or(Err(RequestError::NotApplied))
    }
}
