//! The audit lines of expired leases. The leader that proposes an expiry writes its line, so a
//! cluster has one line for it, and a WAL replay adds none.

use std::sync::Arc;

use actix::prelude::*;

use crate::actors::lease::LeaseManager;
use crate::actors::request::{AppliedReply, ProposalResult};
use crate::actors::shared::PublishedState;
use crate::audit::{AuditLog, Class, Client, Outcome, Record, Subject};
use crate::core::apply::Reply;
use crate::core::types::LeaseId;

/// Makes the lease manager log expiries from now on.
#[derive(Message)]
#[rtype(result = "()")]
pub struct AuditExpiries(pub Arc<AuditLog>);

impl Handler<AuditExpiries> for LeaseManager {
    type Result = ();

    fn handle(&mut self, AuditExpiries(log): AuditExpiries, _: &mut Self::Context) {
        self.audit = Some(log);
    }
}

/// An expiry that is proposed.
pub(super) struct Expiry(Box<Record>);

impl Expiry {
    pub(super) fn begin(log: &Arc<AuditLog>, id: LeaseId, state: &PublishedState) -> Self {
        let mut subject = Subject::default();
        subject.ending_lease(id, &state.leases);
        let op = ("Lease", "Expire");
        let mut record = Record::new(log, op, Class::Always, Client::default(), subject);
        (record.has_begun, record.revision_before) = (true, Some(state.store.revision()));
        Expiry(Box::new(record))
    }

    /// `result` is `None` if the proposal got no answer.
    pub(super) fn end(mut self, result: Option<&ProposalResult>) {
        match result {
            Some(Ok(AppliedReply { reply: Reply::LeaseRevoke(response, keys), .. })) => {
                self.0.subject.ended_lease(keys);
                self.0.subject.number("revision", response.header.unwrap_or_default().revision);
                self.0.finish(Outcome::Ok);
            }
            // The lease was revoked meanwhile, or the expiry will be proposed again.
            Some(_) => self.0.discard(),
            None => self.0.finish(Outcome::Unknown),
        }
    }
}
