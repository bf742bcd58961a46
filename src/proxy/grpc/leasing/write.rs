//! Executes writes, but only while no other proxy owns their keys.

use std::time::{Duration, Instant};

use bytes::Bytes;
use quorate_client::frame::encoded;
use quorate_client::methods;
use quorate_proto::etcdserverpb as pb;
use quorate_proto::etcdserverpb::{request_op::Request, response_op::Response};
use tokio::time::timeout;

use super::Leasing;
use super::requests::{self, Guard};
use super::table::Outcome;
use crate::grpc::cache::Keys;
use crate::grpc::caller::Caller;
use crate::grpc::calls::{Call, add_written, read};
use crate::web::status::{Status, code};

/// The maximum wait for an owner before the write is retried, in case the proxy misses the deletion
/// event.
const WAIT: Duration = Duration::from_secs(1);

/// A write in flight.
struct PendingWrite<'a> {
    leasing: &'a Leasing,
    /// The single keys that the write changes, each with the create revision of this proxy's
    /// leasing key, or 0.
    keys: Vec<(&'a Bytes, i64)>,
}

impl<'a> PendingWrite<'a> {
    fn begin(leasing: &'a Leasing, written: &'a [Keys]) -> Self {
        let mut table = leasing.table.lock();
        let keys = written.iter().filter(|keys| keys.end.is_empty());
        let keys = keys.map(|Keys { key, .. }| (key, table.begin_write(key))).collect();
        PendingWrite { leasing, keys }
    }

    fn guards(&self, written: &[Keys]) -> Vec<Guard> {
        let since = |keys: &Keys| {
            let own = self.keys.iter().find(|(key, _)| keys.end.is_empty() && **key == keys.key);
            own.map_or(0, |(_, since)| *since)
        };
        written.iter().map(|keys| self.leasing.names.guard(keys, since(keys))).collect()
    }

    /// Reports the write's outcome for each key to the table.
    fn end<'b>(&mut self, outcome: impl Fn(&Bytes) -> Outcome<'b>) {
        let keys = std::mem::take(&mut self.keys);
        self.leasing.with(|table, now| {
            let ended = keys
                .into_iter()
                .filter_map(|(key, since)| table.end_write(key, since, outcome(key), now));
            ended.collect::<Vec<_>>()
        });
    }
}

impl Drop for PendingWrite<'_> {
    /// Reports an unknown outcome if the client cancelled or the member did not respond.
    fn drop(&mut self) {
        if !self.keys.is_empty() {
            self.end(|_| Outcome::Unknown);
        }
    }
}

fn unexpected() -> Status {
    Status::new(code::INTERNAL, "a member has answered a transaction with an unexpected reply")
}

impl Leasing {
    pub(crate) async fn put(
        &self,
        call: &Call<'_>,
        request: pb::PutRequest,
    ) -> Result<pb::PutResponse, Status> {
        match self.write_one(call, Request::RequestPut(request)).await? {
            (header, Response::ResponsePut(reply)) => Ok(pb::PutResponse { header, ..reply }),
            _ => Err(unexpected()),
        }
    }

    pub(crate) async fn delete(
        &self,
        call: &Call<'_>,
        request: pb::DeleteRangeRequest,
    ) -> Result<pb::DeleteRangeResponse, Status> {
        match self.write_one(call, Request::RequestDeleteRange(request)).await? {
            (header, Response::ResponseDeleteRange(reply)) => {
                Ok(pb::DeleteRangeResponse { header, ..reply })
            }
            _ => Err(unexpected()),
        }
    }

    async fn write_one(
        &self,
        call: &Call<'_>,
        request: Request,
    ) -> Result<(Option<pb::ResponseHeader>, Response), Status> {
        let success = vec![pb::RequestOp { request: Some(request) }];
        let txn = pb::TxnRequest { success, ..pb::TxnRequest::default() };
        let pb::TxnResponse { header, responses, .. } = self.txn(call, txn).await?;
        let reply = responses.into_iter().next().and_then(|answer| answer.response);
        reply.map(|reply| (header, reply)).ok_or_else(unexpected)
    }

    /// Executes a writing transaction as soon as no other proxy owns a key that it may write.
    pub(crate) async fn txn(
        &self,
        call: &Call<'_>,
        txn: pb::TxnRequest,
    ) -> Result<pb::TxnResponse, Status> {
        let mut written = Vec::new();
        add_written(&txn, &mut written);
        written.sort_unstable_by(|one, other| (&one.key, &one.end).cmp(&(&other.key, &other.end)));
        written.dedup();
        let has_ranges = written.iter().any(|keys| !keys.end.is_empty());
        let mut sent = txn.clone();
        self.namespace.enter(&mut sent);
        loop {
            let mut writing = PendingWrite::begin(self, &written);
            let request = requests::guarded(&writing.guards(&written), sent.clone());
            let reply = call.ask(methods::TXN, encoded(&request)).await?;
            let reply: pb::TxnResponse = read(&reply)?;
            self.table.lock().saw(reply.header);
            if !reply.succeeded {
                writing.end(|_| Outcome::Refused);
                self.revoke(call, &reply, has_ranges).await?;
                continue;
            }
            let revision = reply.header.map_or(0, |header| header.revision);
            let mut reply = requests::own_reply(&txn, reply).ok_or_else(unexpected)?;
            let mut changes = Vec::new();
            requests::add_changes(&txn, &reply, &mut changes);
            // An authenticated user's write is not cached, because other clients may lack
            // permission to read it.
            let has_login = Caller::of(call.headers).has_login();
            writing.end(|key| {
                if has_login {
                    return Outcome::Unknown;
                }
                let change = changes.iter().find(|(changed, _)| *changed == key);
                Outcome::Done { revision, change: change.map(|(_, change)| *change) }
            });
            self.namespace.leave(&mut reply);
            return Ok(reply);
        }
    }

    /// Revokes the leasing keys that blocked a write, and waits for their owners to delete them.
    /// `refused` is the response to that write. A range write is also blocked by keys that this
    /// proxy owns.
    async fn revoke(
        &self,
        call: &Call<'_>,
        refused: &pb::TxnResponse,
        has_ranges: bool,
    ) -> Result<(), Status> {
        let (mut deletions, mut success) = (Vec::new(), Vec::new());
        for leasing in requests::found(refused) {
            let Some(key) = self.names.owned_key(&leasing.key) else { continue };
            let mut table = self.table.lock();
            if !has_ranges && table.owns(&key, leasing.create_revision) {
                // This proxy may have just acquired the key itself, so the next attempt will pass
                // the guard.
                continue;
            }
            table.rest(&key, Instant::now());
            drop(table);
            deletions.push(self.until_deleted(&key));
            success.push(requests::revocation(&leasing.key, leasing.create_revision));
        }
        if success.is_empty() {
            return Ok(());
        }
        let request = pb::TxnRequest { success, ..pb::TxnRequest::default() };
        let reply = call.ask(methods::TXN, encoded(&request)).await?;
        let reply: pb::TxnResponse = read(&reply)?;
        let all_deleted = async {
            for (deletion, answer) in deletions.into_iter().zip(&reply.responses) {
                if requests::was_same(answer) {
                    // The result does not matter, because the write is retried either way.
                    let _ = deletion.await;
                }
            }
        };
        // After the timeout, the retried write finds out whether it is still blocked.
        let _ = timeout(WAIT, all_deleted).await;
        Ok(())
    }
}
