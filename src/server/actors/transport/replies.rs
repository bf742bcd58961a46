//! Returns the results of proposals to their callers, with one message for each thread.

use std::sync::Arc;

use actix::prelude::*;
use smallvec::SmallVec;
use tokio::sync::oneshot;

use super::Transport;
use crate::actors::answer;
use crate::actors::request::ProposalResult;

/// Results for callers on the receiving actor's thread.
#[derive(Message)]
#[rtype(result = "()")]
struct Replies(Vec<(oneshot::Sender<ProposalResult>, ProposalResult)>);

impl Handler<Replies> for Transport {
    type Result = ();

    fn handle(&mut self, Replies(replies): Replies, _: &mut Self::Context) {
        for (caller, result) in replies {
            answer(caller, result);
        }
    }
}

/// The return address of a proposal. It travels with the proposal to raft and on to the applier.
pub struct Waiter {
    reply: oneshot::Sender<ProposalResult>,
    /// The transport actor that delivers the reply. `None` if another actor made the proposal. It
    /// is in an `Arc`, because cloning an `Addr` allocates.
    transport: Option<Arc<Addr<Transport>>>,
    is_refusable: bool,
}

impl From<oneshot::Sender<ProposalResult>> for Waiter {
    fn from(reply: oneshot::Sender<ProposalResult>) -> Self {
        Waiter { reply, transport: None, is_refusable: false }
    }
}

impl Waiter {
    pub(super) fn via(
        transport: Arc<Addr<Transport>>,
        reply: oneshot::Sender<ProposalResult>,
        is_refusable: bool,
    ) -> Self {
        Waiter { reply, transport: Some(transport), is_refusable }
    }

    /// Whether the caller would rather try another member than wait for this one to recover.
    pub fn is_refusable(&self) -> bool {
        self.is_refusable
    }

    /// Whether the caller has timed out or was cancelled.
    pub fn is_closed(&self) -> bool {
        self.reply.is_closed()
    }

    /// Waits until the caller times out or is cancelled.
    pub async fn closed(&mut self) {
        self.reply.closed().await;
    }

    /// Replies directly, without batching.
    pub fn answer(self, result: ProposalResult) {
        answer(self.reply, result);
    }
}

/// Replies, grouped by the transport actor that delivers them.
#[derive(Default)]
pub struct ReplyBatch(SmallVec<(Arc<Addr<Transport>>, Replies), 2>);

impl ReplyBatch {
    /// Adds a reply to the batch, or sends it immediately if `waiter` has no transport actor.
    pub fn add(&mut self, waiter: Waiter, result: ProposalResult) {
        let Some(transport) = waiter.transport else { return waiter.answer(result) };
        let reply = (waiter.reply, result);
        match self.0.iter_mut().find(|(to, _)| *to == transport) {
            Some((_, Replies(replies))) => replies.push(reply),
            None => self.0.push((transport, Replies(vec![reply]))),
        }
    }

    pub fn send(self) {
        for (transport, replies) in self.0 {
            transport.do_send(replies);
        }
    }

    /// The number of messages that [`ReplyBatch::send`] will send.
    #[cfg(test)]
    pub(super) fn messages(&self) -> usize {
        self.0.len()
    }
}
