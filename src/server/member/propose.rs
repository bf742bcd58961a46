//! How commands and linearizable reads reach raft.
//!
//! Each transport thread gathers its requests. The first request of a loop turn schedules a flush behind everything
//! that is ready to run, and the flush hands all of them to the raft actor together. A hop to another thread costs more
//! than a put, so a turn pays for it once at most: commands go into a queue, and the actor gets a message only if it
//! would not look there by itself. The answers come back in the same way: see actors/reply_batching.rs.
//!
//! A command is encoded once, and the WAL and all members use these bytes. The entry of a put of
//! more than 16 KiB is built around the value, in the request's own memory. While the leader's WAL
//! is syncing, transport threads wake raft only if 1 MiB waits.

use std::cell::RefCell;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Poll, ready};
use std::time::Duration;

use actix::prelude::*;
use bytes::Bytes;
use futures_util::future::Either;
use quorate_proto::etcdserverpb as pb;
use smallvec::SmallVec;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, Sleep, sleep_until};

use super::Member;
use super::timeout_waiters::{Ticket, WaitList};
use crate::actors::lease::{RenewResult, Renewals, renew_now};
use crate::actors::raft::{AwaitApplied, Requests};
use crate::actors::reply_batching::{Inbox, Waiter};
use crate::actors::request::{AppliedReply, NoReadIndex, Proposal, ProposalResult, RequestError};
use crate::actors::spawn::task;
use crate::auth::identity::Principal;
use crate::core::auth::access::Caller;
use crate::core::command::{Command, LoggedCommand};
use crate::core::quota;
use crate::core::reconfig::{self, TimeoutCause};
use crate::core::types::LeaseId;
use crate::metrics::RequestKind;
use crate::spans::{self, TracedProposal};

/// Entries committed but not applied above which new proposals are refused.
pub(super) const APPLY_LAG_MAX: u64 = 5000;
/// The same for revokes of leases, if they go first: they relieve an overloaded cluster.
pub(super) const PRIORITY_LAG_MAX: u64 = 10_000;
/// Bytes of proposals that may wait for their result. Above that, new proposals are refused: the lag bounds only
/// the number of entries, and each may be as large as a request.
const PROPOSED_BYTES_MAX: usize = 256 << 20;
/// The time that a lease or a promotion waits until the committed entries are applied.
const APPLIED_WAIT: Duration = Duration::from_secs(1);
/// How often [`Member::wait_replayed`] looks.
const REPLAY_POLL: Duration = Duration::from_millis(10);
/// The pause before a batch that found the raft actor's mailbox full is handed over again.
const RETRY_FULL: Duration = Duration::from_millis(1);

/// A linearizable read that waits until this member is up to date.
type Reader = oneshot::Sender<Result<(), RequestError>>;

/// The requests that a thread has gathered in this turn of its loop.
struct RequestBatch {
    /// Where the answers arrive.
    inbox: Inbox,
    /// Tells the task that hands the requests over.
    flushes: mpsc::UnboundedSender<Arc<Member>>,
    proposals: Vec<Proposal>,
    readers: Vec<Reader>,
    renewals: Vec<(LeaseId, oneshot::Sender<RenewResult>)>,
    flush_due: bool,
    /// Whether [`Member::keep_timer`] runs for this thread.
    has_timer: bool,
    /// Whether there were requests since the timer's last look.
    is_used: bool,
    /// The callers who wait for the result of a proposal since then.
    waiting: WaitList,
}

impl RequestBatch {
    fn new(inbox: Inbox) -> Self {
        RequestBatch {
            inbox,
            flushes: start_flushes(),
            proposals: Vec::new(),
            readers: Vec::new(),
            renewals: Vec::new(),
            flush_due: false,
            has_timer: false,
            is_used: false,
            waiting: WaitList::default(),
        }
    }

    fn requests(&self) -> usize {
        self.proposals.len() + self.readers.len() + self.renewals.len()
    }
}

/// Counts a proposal until it is answered or its caller drops it: a client that cancels drops the call.
struct PendingGuard<'m> {
    member: &'m Member,
    bytes: usize,
}

impl<'m> PendingGuard<'m> {
    /// `None` if too much waits already. A proposal that waits alone may have any size.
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

/// A command that waits for its result.
struct ProposalFuture<'m> {
    pending: PendingGuard<'m>,
    answer: oneshot::Receiver<ProposalResult>,
    followed: Option<TracedProposal<'m>>,
    kind: RequestKind,
    started: Instant,
    timer: Timer,
}

/// What ends the wait for an answer, see [`Member::keep_timer`].
enum Timer {
    NotYet,
    OfThread(Ticket),
    Own(Pin<Box<Sleep>>),
}

impl ProposalFuture<'_> {
    /// Ready when the time for the answer is over.
    fn poll_timeout(&mut self, cx: &mut std::task::Context<'_>) -> Poll<()> {
        if let Timer::Own(timer) = &mut self.timer {
            return timer.as_mut().poll(cx);
        }
        let member = self.pending.member;
        let ticket = member.with_batch(|batch| match self.timer {
            Timer::OfThread(ticket) => batch.waiting.renew(ticket, cx.waker()).then_some(ticket),
            _ => batch.has_timer.then(|| batch.waiting.add(cx.waker().clone())),
        });
        if let Some(ticket) = ticket {
            self.timer = Timer::OfThread(ticket);
            return Poll::Pending;
        }
        self.timer =
            Timer::Own(Box::pin(sleep_until(self.started + member.limits.request_timeout)));
        self.poll_timeout(cx)
    }
}

impl Drop for ProposalFuture<'_> {
    fn drop(&mut self) {
        let Timer::OfThread(ticket) = self.timer else { return };
        let forget = |batches: &RefCell<RequestBatches>| {
            let mut batches = batches.borrow_mut();
            let batch = batches.iter_mut().find(|(of, _)| *of == self.pending.member.number);
            batch.and_then(|(_, batch)| batch.waiting.remove(ticket))
        };
        // A thread that ends has dropped its batches already.
        BATCHES.try_with(forget).ok();
    }
}

impl Future for ProposalFuture<'_> {
    type Output = ProposalResult;

    fn poll(mut self: Pin<&mut Self>, cx: &mut std::task::Context<'_>) -> Poll<ProposalResult> {
        let member = self.pending.member;
        let result = match Pin::new(&mut self.answer).poll(cx) {
            Poll::Ready(answer) => answer.unwrap_or(Err(RequestError::Stopped)),
            Poll::Pending => {
                ready!(self.poll_timeout(cx));
                member.metrics.proposals_failed.increment(1);
                Err(member.timeout_cause(self.started))
            }
        };
        if let Some(followed) = self.followed.take() {
            followed.arrived();
        }
        member.metrics.request_seconds(self.kind, result.is_ok()).record(self.started.elapsed());
        Poll::Ready(result)
    }
}

/// The result of a command that was proposed, or the reason why it was not.
fn await_result(
    proposed: Result<ProposalFuture<'_>, RequestError>,
) -> impl Future<Output = ProposalResult> {
    match proposed {
        Ok(proposed) => Either::Left(proposed),
        Err(refusal) => Either::Right(std::future::ready(Err(refusal))),
    }
}

/// Starts the task that hands the gathered requests of this thread over. A task for each turn would cost more than that.
fn start_flushes() -> mpsc::UnboundedSender<Arc<Member>> {
    // Unbounded as a type: the member is in it once at most.
    let (sender, mut due) = mpsc::unbounded_channel::<Arc<Member>>();
    task(async move {
        let mut is_lone = false;
        while let Some(member) = due.recv().await {
            // All other tasks that are ready in this turn add to the batch first. That takes a system call, which a lone
            // client would wait for in vain.
            if !is_lone || member.with_batch(|batch| batch.requests()) > 1 {
                tokio::task::yield_now().await;
            }
            is_lone = member.with_batch(|batch| batch.requests()) == 1;
            member.flush();
        }
    });
    sender
}

/// By the member's number: a process has one member as a rule.
type RequestBatches = SmallVec<[(u64, RequestBatch); 1]>;

thread_local! {
    static BATCHES: RefCell<RequestBatches> = RefCell::default();
}

impl Drop for Member {
    fn drop(&mut self) {
        // A thread that ends has dropped its batches already.
        BATCHES.try_with(|batches| batches.borrow_mut().retain(|(of, _)| *of != self.number)).ok();
    }
}

impl Member {
    /// Works on the requests that this thread gathers for this member.
    fn with_batch<T>(&self, work: impl FnOnce(&mut RequestBatch) -> T) -> T {
        BATCHES.with_borrow_mut(|batches| {
            let at = batches.iter().position(|(of, _)| *of == self.number).unwrap_or_else(|| {
                batches.push((self.number, RequestBatch::new(Inbox::open())));
                batches.len() - 1
            });
            work(&mut batches[at].1)
        })
    }

    fn add_to_batch(self: &Arc<Self>, add: impl FnOnce(&mut RequestBatch)) {
        let has_timer = self.with_batch(|batch| {
            add(batch);
            batch.is_used = true;
            if !std::mem::replace(&mut batch.flush_due, true) {
                // This fails only at the thread's end.
                batch.flushes.send(self.clone()).ok();
            }
            std::mem::replace(&mut batch.has_timer, true)
        });
        if !has_timer {
            self.keep_timer();
        }
    }

    /// Keeps a timer on this thread as long as there are requests, each of which has a timeout. A proposal gets a timer of
    /// its own only if this one finds it waiting: nearly all are answered long before, and their timers would cost as much
    /// as their encoding.
    ///
    /// It also spares reads a system call, which the runtime makes for a timeout that ends before all others.
    fn keep_timer(&self) {
        let (number, period) = (self.number, self.limits.request_timeout / 2);
        task(async move {
            let mut goes_on = true;
            while goes_on {
                tokio::time::sleep(period).await;
                let mut waiting = Vec::new();
                goes_on = BATCHES.with_borrow_mut(|batches| {
                    let batch = batches.iter_mut().find(|(of, _)| *of == number);
                    batch.is_some_and(|(_, batch)| {
                        waiting = batch.waiting.take();
                        batch.has_timer = std::mem::replace(&mut batch.is_used, false);
                        batch.has_timer
                    })
                });
                for caller in waiting {
                    caller.wake();
                }
            }
        });
    }

    fn flush(self: &Arc<Self>) {
        let (proposals, readers, renewals) = self.with_batch(|batch| {
            batch.flush_due = false;
            // The next batch has about as many.
            let next = Vec::with_capacity(batch.proposals.len());
            let proposals = std::mem::replace(&mut batch.proposals, next);
            let readers = std::mem::take(&mut batch.readers);
            (proposals, readers, std::mem::take(&mut batch.renewals))
        });
        if !renewals.is_empty() {
            self.actors.leases.do_send(Renewals(renewals));
        }
        let mut reads = Vec::new();
        if !readers.is_empty() {
            let (waiter, known) = oneshot::channel();
            reads.push(waiter);
            let member = self.clone();
            task(async move { member.tell(readers, known).await });
        }
        // Proposals travel through the queue. The message only wakes raft, and carries the reads.
        let wakes = !proposals.is_empty() && self.shared.raft.proposals.push(proposals);
        if wakes || !reads.is_empty() {
            self.ask_raft(Requests { proposals: Vec::new(), reads });
        }
    }

    fn ask_raft(&self, requests: Requests) {
        let raft = &self.actors.raft;
        let mut requests = match raft.try_send(requests) {
            Ok(()) => return,
            Err(SendError::Full(requests)) => requests,
            // The actor is gone. This drops the reply channels, which tells the callers that the member has stopped.
            Err(SendError::Closed(_)) => return self.shared.raft.proposals.close(),
        };
        let raft = raft.clone();
        task(async move {
            loop {
                tokio::time::sleep(RETRY_FULL).await;
                match raft.try_send(requests) {
                    Err(SendError::Full(back)) => requests = back,
                    _ => return,
                }
            }
        });
    }

    /// Lets the reads of a batch go on when this member is up to date, or fails them.
    async fn tell(&self, readers: Vec<Reader>, known: oneshot::Receiver<Result<(), NoReadIndex>>) {
        let known = tokio::time::timeout(self.limits.request_timeout, known).await;
        if known.is_err() {
            self.metrics.read_indexes_failed.increment(readers.len() as u64);
        }
        for reader in readers {
            let answer = match known {
                Ok(Ok(answer)) => answer.map_err(RequestError::from),
                Ok(Err(_)) => Err(RequestError::Stopped),
                Err(_) => Err(RequestError::TimedOut),
            };
            // A client that has given up needs no answer.
            reader.send(answer).ok();
        }
    }

    /// Proposes a client's command and waits until this member has applied it. Every member checks the client's
    /// permission when it applies the entry.
    ///
    /// # Errors
    /// Any [`RequestError`].
    pub fn propose(
        self: &Arc<Self>,
        principal: &Principal,
        request: Command,
    ) -> impl Future<Output = Result<AppliedReply, RequestError>> {
        self.propose_reusing(principal, request, Bytes::new())
    }

    /// As [`Member::propose`], for a command that has come in `memory`, see [`LoggedCommand::encode_in`].
    ///
    /// # Errors
    /// Any [`RequestError`].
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
        await_result(self.enqueue_proposal(caller, request, |logged| logged.encode_in(memory)))
    }

    /// Proposes a command of this member itself, which needs no permission.
    ///
    /// # Errors
    /// Any [`RequestError`].
    pub fn propose_own(
        self: &Arc<Self>,
        request: Command,
    ) -> impl Future<Output = Result<AppliedReply, RequestError>> {
        await_result(self.enqueue_proposal(Caller::NOBODY, request, |logged| logged.encode()))
    }

    /// As [`Member::propose_own`], with the entry's bytes made by `encode`.
    ///
    /// # Errors
    /// Any [`RequestError`].
    pub async fn propose_own_as(
        self: &Arc<Self>,
        request: Command,
        encode: impl FnOnce(&LoggedCommand) -> Bytes,
    ) -> Result<AppliedReply, RequestError> {
        await_result(self.enqueue_proposal(Caller::NOBODY, request, |logged| encode(&logged))).await
    }

    /// Proposes a command. This is no part of the future that waits for the answer: each function on the way to it would
    /// keep room for the command.
    fn enqueue_proposal(
        self: &Arc<Self>,
        caller: Caller,
        request: Command,
        encode: impl FnOnce(LoggedCommand) -> Bytes,
    ) -> Result<ProposalFuture<'_>, RequestError> {
        if self.shared.is_fenced() {
            return Err(RequestError::Fenced);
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
        let (reply, answer) = oneshot::channel();
        let pending = PendingGuard::new(self, data.len()).ok_or(RequestError::TooManyRequests)?;
        let followed = self.shared.tracer.as_ref().and_then(|tracer| tracer.follow(id));
        self.add_to_batch(|batch| {
            let reply = Waiter::at(batch.inbox.clone(), reply);
            batch.proposals.push(Proposal { id, data, reply });
        });
        Ok(ProposalFuture { pending, answer, followed, kind, started, timer: Timer::NotYet })
    }

    /// Why a command that was proposed at `started` got no answer.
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

    /// Refuses a command that no longer fits the space quota, and raises the alarm for that.
    ///
    /// # Errors
    /// Any [`RequestError`].
    pub async fn check_quota(self: &Arc<Self>, command: &Command) -> Result<(), RequestError> {
        let cost = quota::cost(command);
        let quota = self.shared.quota(self.limits.quota);
        let Some(limit) = quota.exceeded(self.shared.sizes(), cost) else {
            return Ok(());
        };
        let raised =
            self.shared.published.load().alarms.has(self.shared.member_id, pb::AlarmType::Nospace);
        if !raised {
            let alarm = self.shared.raise_nospace(limit);
            // Whether or not the alarm went through, there is no room for this request.
            if let Err(error) = self.propose_own(alarm).await {
                tracing::warn!(%error, "failed to raise alarm");
            }
        }
        Err(RequestError::OverQuota)
    }

    /// Waits until everything that was committed before this call can be read here.
    ///
    /// # Errors
    /// `TimedOut`, `LeaderChanged`, `Fenced`, `Stopped`.
    pub async fn read_index(self: &Arc<Self>) -> Result<(), RequestError> {
        if self.shared.is_fenced() {
            return Err(RequestError::Fenced);
        }
        let _step = spans::step(self.shared.tracer.as_ref(), "read_index");
        if self.shared.is_current() {
            return Ok(());
        }
        let (reply, known) = oneshot::channel();
        self.add_to_batch(|batch| batch.readers.push(reply));
        known.await.unwrap_or(Err(RequestError::Stopped))
    }

    /// Renews a lease if this member leads.
    ///
    /// # Errors
    /// `Stopped`.
    pub(super) async fn renew(self: &Arc<Self>, id: LeaseId) -> Result<RenewResult, RequestError> {
        if let Some(ttl) = renew_now(&self.shared, id) {
            return Ok(RenewResult::Ttl(ttl));
        }
        let (reply, renewed) = oneshot::channel();
        self.add_to_batch(|batch| batch.renewals.push((id, reply)));
        renewed.await.map_err(|_| RequestError::Stopped)
    }

    /// Waits until the entries that the log held as committed at the start are applied again.
    pub async fn wait_replayed(&self) {
        while self.shared.published.load().applied < self.shared.committed_at_start {
            tokio::time::sleep(REPLAY_POLL).await;
        }
    }

    /// Waits until the entries that were committed before this call are applied here, at most a second.
    ///
    /// # Errors
    /// `NotApplied`, `Stopped`.
    pub async fn wait_applied(&self) -> Result<(), RequestError> {
        if self.shared.apply_lag() == 0 {
            return Ok(());
        }
        let (reply, applied) = oneshot::channel();
        let waiting = async {
            let sent = self.actors.raft.send(AwaitApplied(reply)).await;
            sent.map_err(|_| RequestError::Stopped)?;
            applied.await.map_err(|_| RequestError::Stopped)?.map_err(RequestError::from)
        };
        tokio::time::timeout(APPLIED_WAIT, waiting).await.unwrap_or(Err(RequestError::NotApplied))
    }
}

/// The reads that this thread is about to ask raft for, taken away.
#[cfg(test)]
pub fn asked_reads() -> Vec<Reader> {
    BATCHES.with_borrow_mut(|batches| {
        batches.iter_mut().flat_map(|(_, batch)| std::mem::take(&mut batch.readers)).collect()
    })
}
