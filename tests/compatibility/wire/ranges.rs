//! Checks ranges against a plain sorted list: every sort target, order and limit, by each way of
//! asking. etcd is no judge here, because it sorts too few keys if no order is named.

use std::collections::BTreeMap;

use bytes::Bytes;
use quorate_proto::KeyValue;
use quorate_proto::etcdserverpb as pb;
use quorate_proto::etcdserverpb::response_op::Response;
use seeded::Random;
use tonic::Code;

use crate::features::proxy::grpc::front;
use crate::kit::rig;
use crate::kit::rig::cluster::{Cluster, Options};
use crate::kit::rig::program::Program;
use crate::kit::server::{Api, Kind, Member, get, kv, op, span};

/// The keys, whether more are left, and the count.
type Found = (Vec<KeyValue>, bool, i64);

fn found(reply: pb::RangeResponse) -> Found {
    (reply.kvs.iter().map(kv).collect(), reply.more, reply.count)
}

/// Writes up to 40 keys in random order, several in each revision, so that every target has ties.
async fn fill(api: &mut Api, random: &mut Random) -> Vec<KeyValue> {
    let mut all = BTreeMap::<Bytes, KeyValue>::new();
    for _ in 0..30 {
        let puts: BTreeMap<String, &str> = (0..3)
            .map(|_| (format!("k{:02}", random.below(40)), random.pick(&["", "a", "ab", "b"])))
            .collect();
        let ops = puts.iter().map(|(key, value)| op::put(key, value)).collect();
        let now = api.txn(vec![], ops, vec![]).await.unwrap().header.unwrap().revision;
        for (key, value) in puts {
            let key = Bytes::from(key);
            let new = KeyValue { key: key.clone(), create_revision: now, ..Default::default() };
            let pair = all.entry(key).or_insert(new);
            (pair.value, pair.mod_revision, pair.version) = (value.into(), now, pair.version + 1);
        }
    }
    all.into_values().collect()
}

/// What the API promises. `all` is in the order of the keys, which ties keep.
fn expected(all: &[KeyValue], request: &pb::RangeRequest) -> Found {
    let is_in_range = |it: &&KeyValue| request.key <= it.key && it.key < request.range_end;
    let mut list: Vec<KeyValue> = all.iter().filter(is_in_range).cloned().collect();
    let count = list.len() as i64;
    list.retain(|it| it.mod_revision >= request.min_mod_revision);
    let by = |it: &KeyValue| match request.sort_target {
        0 => (0, it.key.clone()),
        1 => (it.version, Bytes::new()),
        2 => (it.create_revision, Bytes::new()),
        3 => (it.mod_revision, Bytes::new()),
        _ => (0, it.value.clone()),
    };
    match request.sort_order {
        2 => list.sort_by_key(|it| std::cmp::Reverse(by(it))),
        _ => list.sort_by_key(by),
    }
    let limit = if request.limit > 0 { request.limit as usize } else { usize::MAX };
    let more = list.len() > limit;
    list.truncate(limit);
    if request.keys_only {
        list.iter_mut().for_each(|it| it.value.clear());
    }
    (list, more, count)
}

/// Returns the merged chunks and their number, or `None` if the stream does not take the request.
async fn streamed(api: &mut Api, request: pb::RangeRequest) -> Option<(Found, usize)> {
    let mut stream = match api.kv.range_stream(request).await {
        Err(refusal) if refusal.code() == Code::Unimplemented => return None,
        opened => opened.unwrap().into_inner(),
    };
    let (mut whole, mut chunks) = (pb::RangeResponse::default(), 0);
    while let Some(chunk) = stream.message().await.unwrap() {
        assert_eq!((whole.header, whole.more, whole.count), (None, false, 0), "only the last");
        let mut chunk = chunk.range_response.unwrap();
        whole.kvs.append(&mut chunk.kvs);
        (whole, chunks) = (pb::RangeResponse { kvs: whole.kvs, ..chunk }, chunks + 1);
    }
    assert!(whole.header.is_some());
    Some((found(whole), chunks))
}

/// Returns the answer to a range that follows the operations `before` in a transaction.
async fn in_txn(api: &mut Api, before: &[pb::RequestOp], request: pb::RangeRequest) -> Found {
    let ops = [before, &[op::range(request)]].concat();
    let mut reply = api.txn(vec![], ops, vec![]).await.unwrap();
    match reply.responses.pop().and_then(|it| it.response) {
        Some(Response::ResponseRange(range)) => found(range),
        other => panic!("{other:?}"),
    }
}

async fn check(mut api: Api, random: &mut Random) {
    let all = fill(&mut api, random).await;
    let shapes = (0..5).flat_map(|target| (0..3).map(move |order| (target, order)));
    for (sort_target, sort_order) in shapes {
        for limit in [0, 1, random.within(2, 12), random.within(12, 42), i64::MAX] {
            let from = format!("k{:02}", random.below(10));
            let request = pb::RangeRequest {
                sort_target,
                sort_order,
                limit,
                keys_only: random.one_in(3),
                serializable: random.one_in(2),
                min_mod_revision: if random.one_in(5) {
                    random.pick(&all.iter().map(|it| it.mod_revision).collect::<Vec<_>>())
                } else {
                    0
                },
                ..span(&from, &format!("k{}", random.within(25, 45)))
            };
            let (asked, right) = (|| request.clone(), expected(&all, &request));
            assert_eq!(found(api.range(asked()).await.unwrap()), right, "{request:?}");
            assert_eq!(in_txn(&mut api, &[], asked()).await, right, "reading: {request:?}");
            let write = [op::put("other", "")];
            assert_eq!(in_txn(&mut api, &write, asked()).await, right, "writing: {request:?}");
            // As etcd does, a stream refuses filters, and any named order but that of the keys.
            let is_taken = request.min_mod_revision == 0
                && matches!((sort_order, sort_target), (0, _) | (1, 0));
            let merged = streamed(&mut api, asked()).await.map(|(found, _)| found);
            assert_eq!(merged, is_taken.then_some(right), "streamed: {request:?}");
        }
    }
}

#[tokio::test]
async fn ranges_equal_a_sorted_list() {
    let member = Member::start(Kind::Redb).await;
    check(member.api(), &mut Random::new(seeded::seed("RANGES_SEED"))).await;
}

#[tokio::test]
async fn ranges_through_a_proxy_equal_a_sorted_list() {
    let member = Member::start(Kind::Redb).await;
    let random = &mut Random::new(seeded::seed("RANGES_SEED"));
    for flags in
        [&[][..], &["--namespace=n/"], &["--namespace=l/", "--experimental-leasing-prefix=owners/"]]
    {
        check(front(&member, flags).await.api(), random).await;
    }
}

/// The whole answer is larger than the 4 MiB that this client takes in one message.
#[tokio::test]
async fn a_large_sorted_stream_comes_in_chunks() {
    let member = Member::start(Kind::Redb).await;
    let mut api = member.api();
    let names: Vec<String> = (0..300).rev().map(|n| format!("k{n:03}")).collect();
    for name in &names {
        api.put(name, &"v".repeat(20_000)).await;
    }
    for (limit, rows) in [(0, 300), (50, 50)] {
        let request = pb::RangeRequest { sort_target: 3, limit, ..span("k", "l") };
        let ((list, more, count), chunks) = streamed(&mut api, request).await.unwrap();
        assert!(list.iter().map(|it| &it.key).eq(&names[..rows]));
        assert_eq!((more, count), (rows < 300, 300));
        assert!(chunks > 1);
    }
}

/// An etcd before 3.7 checks the outermost ranges of a transaction only if its own client waits.
#[test]
fn a_read_that_refuses_its_transaction_does_so_on_an_older_etcd_too() {
    needs::require!(Slow, Etcd34);
    rig::run(async {
        let own_programs = vec![Program::Quorate, Program::Etcd];
        let options = Options { own_programs, ..Options::default() };
        let cluster = Cluster::start(Program::Quorate, 2, options).await;
        let (ours, etcd) = (cluster.client(0), cluster.client(1));
        let (first, second) =
            (ours.put("k", "1").await.unwrap(), ours.put("k", "2").await.unwrap());
        ours.compact(second).await.unwrap();
        let reading = |revision| {
            let ops = vec![op::put("w", ""), op::range(pb::RangeRequest { revision, ..get("k") })];
            pb::TxnRequest { success: ops, ..Default::default() }
        };
        for revision in [first, second + 100, -5] {
            assert_eq!(ours.txn(reading(revision)).await.unwrap_err().code(), Code::OutOfRange);
            assert_eq!(etcd.get("w").await.unwrap(), None, "at revision {revision}");
        }
        let reply = ours.txn(reading(second)).await.unwrap().responses.pop().unwrap();
        let Some(Response::ResponseRange(range)) = reply.response else { panic!("{reply:?}") };
        assert_eq!(kv(&range.kvs[0]).value, "2");
        assert_eq!(etcd.get("w").await.unwrap(), ours.get("w").await.unwrap());
    });
}
