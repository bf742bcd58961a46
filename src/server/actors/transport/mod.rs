//! The transport actor: batches one thread's requests to other actors, and delivers their replies.
//!
//! - in: `Propose`, `Read` and `Renew` from the calls on its thread; `Replies` from the applier
//! - out: `Requests` to raft; `Renewals` to the lease manager
//!
//! Waking another thread costs more CPU than a put, so requests cross threads in batches. The first
//! request wakes this actor, whose task is scheduled behind the calls that are ready to run. By the
//! time the actor runs, those calls have added their requests too, and it sends all requests as one
//! message.
//!
//! The actor sends with `do_send`, which ignores mailbox capacity. That is safe because admission
//! control bounds the calls in flight, and neither raft nor the lease manager ever waits for a
//! disk.

mod replies;
#[cfg(test)]
pub(crate) mod tests;

use std::sync::Arc;
use std::thread::{self, ThreadId};
use std::time::Duration;

use actix::prelude::*;
use bytes::Bytes;
use parking_lot::RwLock;
use quorate_core::types::LeaseId;
use quorate_telemetry::metrics::Metrics;
use rustc_hash::FxHashMap;
use tokio::sync::oneshot;

use crate::actors::answer;
use crate::actors::lease::{RenewResult, Renewals};
use crate::actors::raft::Requests;
use crate::actors::request::{Proposal, ProposalResult, ReadWaiter, RequestError};
use crate::runtime::spawn::task;

pub use replies::{ReplyBatch, Waiter};

/// Proposes an encoded command. The reply comes when this member has applied it.
#[derive(Message)]
#[rtype(result = "()")]
pub struct Propose {
    pub id: u64,
    pub data: Bytes,
    pub reply: oneshot::Sender<ProposalResult>,
    /// See [`Waiter::is_refusable`].
    pub is_refusable: bool,
}

/// A linearizable read. The reply comes when this member has applied the read index.
#[derive(Message)]
#[rtype(result = "()")]
pub struct Read(pub oneshot::Sender<Result<(), RequestError>>);

/// A keep-alive.
#[derive(Message)]
#[rtype(result = "()")]
pub struct Renew(pub LeaseId, pub oneshot::Sender<RenewResult>);

/// Makes the actor send its batch. Actix delivers this message once the mailbox is empty, and at
/// the latest after 256 messages.
#[derive(Message)]
#[rtype(result = "()")]
struct Flush;

#[derive(Clone)]
pub struct Dependencies {
    pub raft: Recipient<Requests>,
    pub leases: Recipient<Renewals>,
    /// How long a read waits for its read index.
    pub read_timeout: Duration,
    pub metrics: &'static Metrics,
}

/// The addresses of a member's transport actors, one for each thread that makes requests.
pub struct Transports {
    deps: Dependencies,
    by_thread: RwLock<FxHashMap<ThreadId, Addr<Transport>>>,
}

impl Transports {
    pub fn new(deps: Dependencies) -> Self {
        Transports { deps, by_thread: RwLock::default() }
    }

    /// Sends `request` to the calling thread's actor, which starts on first use.
    pub fn send<M: Message<Result = ()> + Send + 'static>(&self, request: M)
    where
        Transport: Handler<M>,
    {
        let thread = thread::current().id();
        if let Some(transport) = self.by_thread.read().get(&thread) {
            return transport.do_send(request);
        }
        let transport = Transport { deps: self.deps.clone(), batch: None }.start();
        transport.do_send(request);
        self.by_thread.write().insert(thread, transport);
    }
}

/// Owns the requests of its thread until they are sent.
pub struct Transport {
    deps: Dependencies,
    /// `Some` while a `Flush` is scheduled.
    batch: Option<Batch>,
}

#[derive(Default)]
struct Batch {
    proposals: Vec<Propose>,
    reads: Vec<Read>,
    renewals: Vec<(LeaseId, oneshot::Sender<RenewResult>)>,
}

impl Transport {
    /// Returns the open batch, or opens one and schedules its flush.
    fn batch(&mut self, ctx: &mut Context<Self>) -> &mut Batch {
        self.batch.get_or_insert_with(|| {
            ctx.notify(Flush);
            Batch::default()
        })
    }

    /// Returns one waiter that stands for all of `reads`, so that raft wakes this thread once.
    fn share_read_index(&self, reads: Vec<Read>) -> ReadWaiter {
        let Dependencies { read_timeout, metrics, .. } = self.deps;
        let (waiter, result) = oneshot::channel();
        task(async move {
            let result = tokio::time::timeout(read_timeout, result).await;
            if result.is_err() {
                metrics.read_indexes_failed.increment(reads.len() as u64);
            }
            for Read(reply) in reads {
                let result = match result {
                    Ok(Ok(())) => Ok(()),
                    Ok(Err(_)) => Err(RequestError::Stopped),
                    Err(_) => Err(RequestError::TimedOut),
                };
                answer(reply, result);
            }
        });
        waiter
    }
}

impl Actor for Transport {
    type Context = Context<Self>;
}

impl Handler<Propose> for Transport {
    type Result = ();

    fn handle(&mut self, proposal: Propose, ctx: &mut Self::Context) {
        self.batch(ctx).proposals.push(proposal);
    }
}

impl Handler<Read> for Transport {
    type Result = ();

    fn handle(&mut self, read: Read, ctx: &mut Self::Context) {
        self.batch(ctx).reads.push(read);
    }
}

impl Handler<Renew> for Transport {
    type Result = ();

    fn handle(&mut self, Renew(id, reply): Renew, ctx: &mut Self::Context) {
        self.batch(ctx).renewals.push((id, reply));
    }
}

impl Handler<Flush> for Transport {
    type Result = ();

    /// Sends the batch. If a receiving actor has stopped, the message is dropped, and the callers
    /// see their reply channels close.
    fn handle(&mut self, _: Flush, ctx: &mut Self::Context) {
        let Batch { proposals, reads, renewals } = self.batch.take().unwrap_or_default();
        if !renewals.is_empty() {
            self.deps.leases.do_send(Renewals(renewals));
        }
        if proposals.is_empty() && reads.is_empty() {
            return;
        }
        let this = Arc::new(ctx.address());
        let proposals = proposals.into_iter().map(|Propose { id, data, reply, is_refusable }| {
            Proposal { id, data, reply: Waiter::via(this.clone(), reply, is_refusable) }
        });
        let reads = if reads.is_empty() { Vec::new() } else { vec![self.share_read_index(reads)] };
        self.deps.raft.do_send(Requests { proposals: proposals.collect(), reads });
    }
}
