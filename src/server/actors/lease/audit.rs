//! Audit log records for expired leases. Only the leader that proposes an expiry logs it, so the
//! cluster logs each expiry once, and a WAL replay logs nothing.

use std::sync::Arc;

use actix::prelude::*;
use quorate_core::apply::Reply;
use quorate_core::types::LeaseId;

use crate::actors::lease::LeaseManager;
use crate::actors::request::{AppliedReply, ProposalResult};
use crate::audit::{AuditLog, Class, Client, Outcome, Record, Subject};
use crate::runtime::spawn::blocking;
use crate::state::shared::PublishedState;

/// For a lease with more keys than this, the audit record is built on another thread, so that
/// keep-alives are not delayed.
const INLINE_KEYS_MAX: usize = 1000;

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

/// The pending audit record of a proposed expiry.
pub(super) struct Expiry {
    record: Box<Record>,
    key_count: usize,
}

impl Expiry {
    pub(super) fn begin(log: &Arc<AuditLog>, id: LeaseId, state: &PublishedState) -> Self {
        let mut subject = Subject::default();
        subject.ending_lease(id, &state.leases);
        let op = ("Lease", "Expire");
        let mut record = Record::new(log, op, Class::Always, Client::default(), subject);
        (record.has_begun, record.revision_before) = (true, Some(state.store.revision()));
        let key_count = state.leases.get(id).map_or(0, |lease| lease.key_count());
        Expiry { record: Box::new(record), key_count }
    }

    /// Completes the audit record. `result` is `None` if the proposal got no reply.
    pub(super) async fn end(self, result: Option<ProposalResult>) {
        if self.key_count <= INLINE_KEYS_MAX {
            self.write(result.as_ref());
        } else {
            blocking(move || self.write(result.as_ref())).await.ok();
        }
    }

    fn write(mut self, result: Option<&ProposalResult>) {
        match result {
            Some(Ok(AppliedReply { reply: Reply::LeaseRevoke(response, keys), .. })) => {
                self.record.subject.ended_lease(keys);
                self.record
                    .subject
                    .number("revision", response.header.unwrap_or_default().revision);
                self.record.finish(Outcome::Ok);
            }
            // The lease was revoked meanwhile, or the expiry will be proposed again.
            Some(_) => self.record.discard(),
            None => self.record.finish(Outcome::Unknown),
        }
    }
}
