//! A workload that deletes and creates entire key ranges. The lowest keys are deleted and
//! compacted, and new keys sort below all remaining ones.
//!
//! The keys are long, so that a few hundred of them give the index several levels.

use std::time::Duration;

use bytes::Bytes;
use quorate_proto::etcdserverpb as pb;
use quorate_proto::etcdserverpb::kv_server::Kv as _;
use quorate_proto::etcdserverpb::request_op::Request as Op;
use quorate_server::api::grpc::kv::Kv;
use tokio::time::Instant;

use super::{Client, revision};
use crate::history::{Read, Write};

/// The keys that the cluster begins with.
const FIRST: usize = 120;
/// The keys of each later family.
const LATER: usize = 40;
/// The keys in a revision.
const TOGETHER: usize = 20;
/// The families of later keys, each below the one before. The first family is above them, and the
/// other clients' keys are above all of these.
const FAMILIES: &str = "9876543210";
const FIRST_FAMILY: char = 'A';

/// A leaf of the index has space for three such keys, even if they are deleted.
fn long_key(family: char, n: usize) -> Bytes {
    format!("{family}{n:04}{}", "x".repeat(585)).into()
}

impl Client {
    /// Puts the first family, before any fault.
    pub async fn fill_up(&mut self) {
        for from in (0..FIRST).step_by(TOGETHER) {
            while !self.put_keys(FIRST_FAMILY, from).await {
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
        }
    }

    /// Deletes the lowest keys and puts lower ones, until `end`.
    pub async fn replace_ranges(mut self, end: Instant) {
        let mut lowest = (FIRST_FAMILY, FIRST);
        for family in FAMILIES.chars() {
            tokio::time::sleep(Duration::from_millis(self.random.u64(0..1500))).await;
            if Instant::now() >= end {
                return;
            }
            // A branch of the index has 45 keys of the first family. It goes here, and the next
            // branch stays quite full.
            let (family_above, n) = match self.random.bool() {
                true => (FIRST_FAMILY, self.random.usize(45..60)),
                false => (lowest.0, self.random.usize(0..lowest.1)),
            };
            if let Some(deleted) = self.delete_below(long_key(family_above, n)).await {
                self.compact_at(deleted).await;
            }
            for from in (0..LATER).step_by(TOGETHER) {
                self.put_keys(family, from).await;
            }
            lowest = (family, LATER);
            self.read_all().await;
        }
    }

    /// Puts some keys of a family, in ascending order. Returns whether that is acknowledged.
    async fn put_keys(&mut self, family: char, from: usize) -> bool {
        let before = self.before();
        let mut changes = Vec::new();
        let mut success = Vec::new();
        for n in from..from + TOGETHER {
            let (key, value) = (long_key(family, n), self.value());
            let put =
                pb::PutRequest { key: key.clone(), value: value.clone(), ..Default::default() };
            success.push(pb::RequestOp { request: Some(Op::RequestPut(put)) });
            changes.push((key, Some(value)));
        }
        match self.txn(pb::TxnRequest { success, ..Default::default() }).await {
            Ok(response) => {
                let revision = revision(response.header.as_ref());
                self.answered("range put", before + 1, revision, true);
                self.world.history.borrow_mut().writes.push(Write { revision, changes });
                true
            }
            Err(failure) => {
                let values: Vec<_> = changes.into_iter().filter_map(|(_, value)| value).collect();
                self.failed("range put failed", &failure, &values);
                false
            }
        }
    }

    /// Deletes all keys below `end`. Returns the revision.
    async fn delete_below(&mut self, end: Bytes) -> Option<i64> {
        let (at, user, before) = (self.machine(), self.user, self.before());
        let key = Bytes::from_static(b"\0");
        let request = pb::DeleteRangeRequest { key, range_end: end, ..Default::default() };
        let delete = self.world.call(at, |access| async move {
            Kv(access).delete_range(user.asks(request)).await.map(tonic::Response::into_inner)
        });
        match delete.await {
            Ok(response) => {
                let revision = revision(response.header.as_ref());
                let changed = i64::from(response.deleted > 0);
                self.answered("range deleted", before + changed, revision, true);
                Some(revision)
            }
            Err(failure) => {
                self.failed("range not deleted", &failure, &[]);
                None
            }
        }
    }

    /// Compacts, and waits until the old revisions are gone from the asked member.
    async fn compact_at(&mut self, revision: i64) {
        let (at, user) = (self.machine(), self.user);
        let request = pb::CompactionRequest { revision, physical: true };
        let compact = self.world.call(at, |access| async move {
            Kv(access).compact(user.asks(request)).await.map(tonic::Response::into_inner)
        });
        match compact.await {
            Ok(_) => self.world.count("compaction"),
            Err(failure) => self.failed("compaction failed", &failure, &[]),
        }
    }

    async fn read_all(&mut self) {
        let (at, user, before) = (self.machine(), self.user, self.before());
        let (key, range_end) = (Bytes::from_static(b"\0"), Bytes::from_static(b"\0"));
        let request = pb::RangeRequest {
            key: key.clone(),
            range_end: range_end.clone(),
            ..Default::default()
        };
        let range = self.world.call(at, |access| async move {
            Kv(access).range(user.asks(request)).await.map(tonic::Response::into_inner)
        });
        match range.await {
            Ok(response) => {
                self.answered("range", before, revision(response.header.as_ref()), true);
                let read = Read { key, range_end, at: 0, response };
                self.world.history.borrow_mut().reads.push(read);
            }
            Err(failure) => self.failed("range failed", &failure, &[]),
        }
    }
}
