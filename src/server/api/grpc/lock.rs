//! `v3lockpb.Lock`: clients queue under a name, and the first in the queue holds the lock.
//!
//! A client holds the lock as long as the key in its response exists, so it can make transactions
//! conditional on that key. Each holder's key has a higher create revision than the previous
//! holder's, which makes that revision a fencing token.

use std::sync::Arc;

use quorate_proto::etcdserverpb as pb;
use quorate_proto::v3lockpb::{
    LockRequest, LockResponse, UnlockRequest, UnlockResponse, lock_server,
};
use quorate_telemetry::metrics::Method;
use tonic::{Request, Response, Status};

use super::call::{RequestContext, unary};
use super::concurrency::{Caller, Queue, WaitOutcome, to_unknown_status};
use crate::access::Access;

#[derive(Clone)]
pub struct Lock(pub Arc<Access>);

async fn lock(caller: Caller, request: LockRequest) -> Result<LockResponse, Status> {
    let queue = Queue::of(&request.name);
    let entry = caller.enter(queue, request.lease, None).await?;
    let mut contender = entry.contender;
    match contender.turn().await? {
        WaitOutcome::Head(seen) => {
            Ok(LockResponse { header: seen.or(entry.header), key: contender.keep() })
        }
        WaitOutcome::Lost => Err(Status::unknown("mutex: session is expired")),
    }
}

async fn unlock(caller: Caller, request: UnlockRequest) -> Result<UnlockResponse, Status> {
    let request = pb::DeleteRangeRequest { key: request.key, ..Default::default() };
    let reply = caller.delete(request).await?;
    Ok(UnlockResponse { header: reply.header })
}

#[async_trait::async_trait]
impl lock_server::Lock for Lock {
    /// Dropping the future removes the client from the lock's queue.
    async fn lock(&self, request: Request<LockRequest>) -> Result<Response<LockResponse>, Status> {
        let caller = Caller::of(&self.0, RequestContext::of(&request));
        let run = |request, _| async { lock(caller, request).await.map_err(to_unknown_status) };
        unary(&self.0, Method::Lock, |_| false, request, run).await
    }

    async fn unlock(
        &self,
        request: Request<UnlockRequest>,
    ) -> Result<Response<UnlockResponse>, Status> {
        let caller = Caller::of(&self.0, RequestContext::of(&request));
        let run = |request, _| async { unlock(caller, request).await.map_err(to_unknown_status) };
        unary(&self.0, Method::Unlock, |_| false, request, run).await
    }
}
