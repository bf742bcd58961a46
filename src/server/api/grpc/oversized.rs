//! Refuses a transaction that is too large to be valid, without decoding it whole.
//!
//! Its outline takes the place of the request. So the call passes the same checks in the same order
//! as any other invalid transaction, and is counted and audited.

use std::any::Any;

use bytes::Bytes;
use quorate_core::txn_outline::{Fault, Outline};
use quorate_proto::etcdserverpb as pb;
use quorate_telemetry::metrics::Method;
use tonic::Status;

use super::call::{AnyMessage, RequestContext, run_unary};
use crate::access::{Access, Authorize, AuthorizeAt};
use crate::status;

/// An invalid transaction that is nested too deeply, or has more entries than one list may have.
pub struct OversizedTxn {
    outline: Outline,
    fault: Fault,
}

impl OversizedTxn {
    /// Returns `None` if the transaction is to be decoded. A small invalid one is decoded too, so
    /// that the logs can show its keys.
    pub fn of(access: &Access, outline: Outline) -> Option<Self> {
        let ops_max = access.member.limits().txn_ops_max;
        let fault = outline.check(ops_max).err()?;
        (outline.is_too_deep() || outline.entries() > ops_max)
            .then_some(OversizedTxn { outline, fault })
    }

    /// Like [`OversizedTxn::of`], for a request whose gRPC message prefix has been removed.
    pub(super) fn of_message(access: &Access, message: &Bytes) -> Result<Option<Self>, Status> {
        let outline = Outline::of_large(message);
        let outline = outline.map_err(|error| Status::internal(error.to_string()))?;
        Ok(outline.and_then(|outline| OversizedTxn::of(access, outline)))
    }

    /// Runs the call, and returns its error. As in etcd, an exceeded quota takes precedence.
    pub async fn refuse(self, access: &Access, origin: RequestContext<'_>) -> Status {
        let run = |txn: Self, _| async move {
            access.member.check_cost(txn.outline.cost()).await?;
            Err::<pb::TxnResponse, _>(txn.error())
        };
        let answer = run_unary(access, Method::Txn, |_| false, origin, self, run).await;
        answer.err().expect("the handler always fails")
    }

    pub(super) fn error(&self) -> Status {
        status::of(self.fault)
    }

    pub(super) fn entries(&self) -> usize {
        self.outline.entries()
    }

    pub(super) fn writes(&self) -> bool {
        self.outline.writes()
    }
}

impl Authorize for OversizedTxn {
    fn checked_at(&self) -> AuthorizeAt<'_> {
        AuthorizeAt::Apply
    }

    fn check(&self, _: usize) -> Result<(), Status> {
        Err(self.error())
    }
}

impl AnyMessage for OversizedTxn {
    fn length(&self) -> usize {
        self.outline.encoded_len()
    }

    fn message(&self) -> &dyn Any {
        self
    }
}
