//! Tests MVCC on a real member over gRPC: compactions that callers wait for, streamed ranges, and
//! hashes before and after a kill.

use std::path::Path;
use std::process::Command;

use launcher::ports::free_address;
use launcher::{Process, TIMEOUT, sole_member_flags};
use quorate_proto::etcdserverpb as pb;
use quorate_proto::etcdserverpb::kv_client::KvClient;
use quorate_proto::etcdserverpb::maintenance_client::MaintenanceClient;
use tonic::Code;
use tonic::transport::Channel;

/// A running server, killed when dropped.
struct Server {
    _process: Process,
    channel: Channel,
}

impl Server {
    async fn start(dir: &Path) -> Server {
        let (client, peer) =
            (format!("http://{}", free_address()), format!("http://{}", free_address()));
        let flags = sole_member_flags("default", &dir.join("data"), &client, &peer);
        let process = Process::capture(Command::new(env!("CARGO_BIN_EXE_quorate")).args(flags));
        process.wait_ready();
        Server { _process: process, channel: Channel::from_shared(client).unwrap().connect_lazy() }
    }

    fn kv(&self) -> KvClient<Channel> {
        KvClient::new(self.channel.clone())
    }

    async fn put(&self, key: &str, value: &str) -> i64 {
        let put = pb::PutRequest {
            key: key.to_owned().into(),
            value: value.to_owned().into(),
            ..Default::default()
        };
        self.kv().put(put).await.unwrap().into_inner().header.unwrap().revision
    }

    async fn compact(&self, revision: i64, physical: bool) -> Result<i64, Code> {
        let request = pb::CompactionRequest { revision, physical };
        let reply = tokio::time::timeout(TIMEOUT, self.kv().compact(request)).await;
        let reply = reply.unwrap_or_else(|_| panic!("compaction at {revision} is not answered"));
        reply.map(|reply| reply.into_inner().header.unwrap().revision).map_err(|e| e.code())
    }

    async fn hash(&self, revision: i64) -> (u32, i64) {
        let mut client = MaintenanceClient::new(self.channel.clone());
        let reply = client.hash_kv(pb::HashKvRequest { revision }).await.unwrap().into_inner();
        assert!(reply.hash_revision == revision || revision == 0);
        (reply.hash, reply.compact_revision)
    }

    /// A streamed range, its chunks merged.
    async fn stream(&self, request: pb::RangeRequest) -> (pb::RangeResponse, usize) {
        let mut stream = self.kv().range_stream(request).await.unwrap().into_inner();
        let mut whole = pb::RangeResponse::default();
        let mut chunks = 0;
        while let Some(chunk) = stream.message().await.unwrap() {
            assert!(whole.header.is_none(), "only the last chunk has a header");
            let chunk = chunk.range_response.unwrap();
            chunks += 1;
            whole.kvs.extend(chunk.kvs);
            (whole.header, whole.more, whole.count) = (chunk.header, chunk.more, chunk.count);
        }
        (whole, chunks)
    }
}

#[tokio::test]
async fn compactions_that_are_waited_for_are_answered() {
    let dir = tempfile::tempdir().unwrap();
    let server = Server::start(dir.path()).await;
    assert_eq!(server.compact(-1, true).await, Err(Code::OutOfRange), "nothing is under way");
    for n in 0..20 {
        assert_eq!(server.put("k", &n.to_string()).await, n + 2);
    }
    assert_eq!(server.compact(5, true).await, Ok(21));
    // Refused, and refused at once: whatever is under way has an end.
    assert_eq!(server.compact(5, true).await, Err(Code::OutOfRange));
    assert_eq!(server.compact(3, true).await, Err(Code::OutOfRange));
    assert_eq!(server.compact(99, true).await, Err(Code::OutOfRange));
    assert_eq!(server.compact(7, false).await, Ok(21));
    assert_eq!(server.compact(7, true).await, Err(Code::OutOfRange));
    let (first, second, third) =
        tokio::join!(server.compact(9, true), server.compact(11, false), server.compact(11, true));
    // The compactions may be applied in any order, and each gets an answer.
    for result in [first, second, third] {
        assert!(matches!(result, Ok(21) | Err(Code::OutOfRange)), "{result:?}");
    }
    assert_eq!(server.compact(21, true).await, Ok(21));
}

#[tokio::test]
async fn a_streamed_range_is_the_range() {
    let dir = tempfile::tempdir().unwrap();
    let server = Server::start(dir.path()).await;
    for n in 0..75 {
        server.put(&format!("key-{n:02}"), &n.to_string()).await;
    }
    let all = pb::RangeRequest { key: "k".into(), range_end: "l".into(), ..Default::default() };
    for limit in [0, 1, 9, 10, 11, 30, 74, 75, 76, 1000] {
        for count_only in [false, true] {
            let request = pb::RangeRequest { limit, count_only, ..all.clone() };
            let plain = server.kv().range(request.clone()).await.unwrap().into_inner();
            let (streamed, chunks) = server.stream(request).await;
            assert_eq!(streamed, plain, "limit {limit}");
            assert_eq!(chunks > 1, !count_only && (limit == 0 || limit > 10), "limit {limit}");
        }
    }
    let none = pb::RangeRequest { key: "x".into(), ..Default::default() };
    assert_eq!(server.stream(none).await.0.count, 0);
}

#[tokio::test]
async fn a_kill_amid_compaction_changes_no_hash() {
    let dir = tempfile::tempdir().unwrap();
    let server = Server::start(dir.path()).await;
    let mut last = 0;
    for n in 0..120 {
        last = server.put(&format!("key-{}", n % 7), &n.to_string()).await;
    }
    assert_eq!(server.compact(last - 50, false).await, Ok(last));
    // The member remembers a compaction at its own revision, with the keys from before it. A
    // restart forgets this.
    let before = [server.hash(last - 49).await, server.hash(last).await];
    drop(server);
    let server = Server::start(dir.path()).await;
    assert_eq!([server.hash(last - 49).await, server.hash(last).await], before);
    // The next compaction waits for the interrupted one.
    assert_eq!(server.compact(last - 49, true).await, Ok(last));
    let after = server.hash(last).await;
    assert_eq!(after.1, last - 49);
    assert_eq!(server.compact(last, true).await, Ok(last));
    let compacted = server.hash(0).await;
    assert_eq!(compacted.1, last);
    assert_eq!(server.hash(last).await, after, "as it was under the compaction before");
    drop(server);
    let server = Server::start(dir.path()).await;
    assert_eq!(server.hash(last).await, compacted);
    assert_eq!(server.put("key-0", "after").await, last + 1);
}
