//! Lists, measures, compares and reverts the keys of a cluster. `quorate ctl` and the console both
//! show its results.
//!
//! On Quorate, lists, sizes and searches run in the server (`quoratepb.Inspect`). Any other server
//! of etcd's v3 API is read with paginated ranges. Both paths build their pages with [`page`], so
//! their results are identical.
//!
//! A caller whose roles allow only some keys gets results for those keys. Dropping a future cancels
//! its work.
//!
//! The RPCs return bounded pages rather than streams, so they pin no revision and work through
//! proxies. In exchange, a compaction past their revision aborts a scan.

#![forbid(unsafe_code)]

mod apply;
mod atomic;
mod diff;
mod error;
pub mod file;
mod history;
mod json;
pub mod kubernetes;
mod list;
mod lookup;
mod old_versions;
pub mod page;
mod plan;
mod reader;
mod replay;
mod revert;
mod schedule;
mod scope;
pub mod span;
mod spool;
pub mod times;
mod types;
mod undo;
mod usage;

use prost::Message;
use quorate_client::{Client, Method, methods};
use quorate_proto::etcdserverpb::{RangeRequest, RangeResponse};

pub use apply::is_refusal;
pub use diff::Saved;
pub use error::Error;
pub use schedule::{ByteLimit, Fit, Misfit, Schedule};
pub use types::*;

/// Inspects a cluster with the credentials of its client. Cheap to clone.
#[derive(Clone)]
pub struct Inspector {
    client: Client,
    user: Option<String>,
    serializable: bool,
    request_bytes_max: usize,
    reply_bytes_max: usize,
}

impl Inspector {
    pub fn new(client: Client) -> Self {
        Inspector {
            client,
            user: None,
            serializable: false,
            request_bytes_max: usize::MAX,
            reply_bytes_max: usize::MAX,
        }
    }

    /// Sets the client's user name, which is needed to look up the user's permissions on etcd.
    #[must_use]
    pub fn with_user(self, name: impl Into<String>) -> Self {
        Inspector { user: Some(name.into()), ..self }
    }

    /// Uses serializable reads for lists and searches. They need no quorum, but may be stale.
    #[must_use]
    pub fn serializable(self) -> Self {
        Inspector { serializable: true, ..self }
    }

    /// Limits the size of messages. Transactions and range pages shrink to fit, and any other
    /// oversized call fails.
    #[must_use]
    pub fn with_limits(self, request_bytes_max: usize, reply_bytes_max: usize) -> Self {
        Inspector { request_bytes_max, reply_bytes_max, ..self }
    }

    fn check_request(&self, request: &impl Message) -> Result<(), Error> {
        let (bytes, limit) = (request.encoded_len(), self.request_bytes_max);
        if bytes > limit { Err(Error::RequestTooLarge { bytes, limit }) } else { Ok(()) }
    }

    async fn call<Q: Message, R: Message + Default>(
        &self,
        method: Method<Q, R>,
        request: &Q,
    ) -> Result<R, Error> {
        self.check_request(request)?;
        let reply = self.client.call(method, request).await?;
        let (bytes, limit) = (reply.encoded_len(), self.reply_bytes_max);
        if bytes > limit { Err(Error::ReplyTooLarge { bytes, limit }) } else { Ok(reply) }
    }

    async fn range(&self, request: &RangeRequest) -> Result<RangeResponse, Error> {
        let serializable = self.serializable || request.serializable;
        self.call(methods::RANGE, &RangeRequest { serializable, ..request.clone() }).await
    }

    /// Calls one of Quorate's own RPCs. Returns `None` if the server lacks it, which can happen on
    /// any call because a cluster may include etcd members.
    async fn call_extension<Q: Message, R: Message + Default>(
        &self,
        method: Method<Q, R>,
        request: &Q,
    ) -> Result<Option<R>, Error> {
        // Quorate's own RPCs are always linearizable, so they cannot serve a serializable read.
        if self.serializable {
            return Ok(None);
        }
        match self.call(method, request).await {
            Err(error) if error.code() == error::UNIMPLEMENTED => Ok(None),
            done => done.map(Some),
        }
    }
}

/// Returns the page size for a request's `limit`, applying the default and the maximum.
fn rows(limit: u32) -> usize {
    if limit == 0 { 100 } else { (limit as usize).min(page::ROWS_MAX) }
}
