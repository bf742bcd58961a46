use std::io::Read as _;
use std::ops::{Bound, ControlFlow};
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

use bytes::Bytes;
use engine_api::{
    Abilities, About, Batch, Durability, Engine, EngineError, Reclaimed, Space, Table, View,
};
use engine_memory::Memory;
use futures_util::{FutureExt, StreamExt, TryStreamExt};
use prost::Message;
use quorate_core::apply::{Effects, StateMachine};
use quorate_core::cluster::membership::{Membership, Version};
use quorate_core::command::{Command, LoggedCommand};
use quorate_core::mvcc::ValueReader;
use quorate_core::mvcc::range::Cutoff;
use quorate_core::mvcc::write_cost::reply_query;
use quorate_core::space::quota::{Quota, Sizes};
use quorate_core::types::{ClusterId, MemberId};
use quorate_proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use quorate_proto::etcdserverpb::request_op::Request as Op;
use quorate_proto::{etcdserverpb as pb, raftpb};

use super::*;
use crate::access::tests::test_access;
use crate::actors::test_support::put;
use crate::admission::metered_body::PREFIX;
use crate::member::tests::silent_over;
use crate::state::shared::PublishedState;

const KEYS: u64 = 3000;
const OTHER: Flow = Flow { user: 1, connection: 1 };
static NOBODY: Principal = Principal::NOBODY;

/// Returns a member with the keys `0000`, `0001` and so on, whose values have to be read from the
/// engine.
fn member() -> Arc<Access> {
    let members = Membership::new(ClusterId(1), MemberId(1), 1);
    let mut machine = StateMachine::new(members, 2, Version::parse("3.7.1").unwrap());
    let engine = Memory::new();
    for n in 0..KEYS {
        let value = (n * 7 % 1000).to_string().repeat(100);
        let data = LoggedCommand::new(1, put(&format!("{n:04}"), &value)).encode();
        let entry = raftpb::Entry { index: n + 1, term: 1, data, ..Default::default() };
        let (values, effects) = (ValueReader::new(&engine), &mut Effects::default());
        let sizes = || Sizes { live: 0, physical: 0 };
        machine.apply(&values, &entry, |_| false, Quota::OFF, sizes, effects).unwrap();
    }
    let mut batch = Batch::default();
    machine.store.take_batch(&mut batch);
    machine.store.committed();
    let member = silent_over(&machine, launcher::TIMEOUT).member;
    member.now().engine.commit(&batch, Durability::Buffered).unwrap();
    member.now().value_cache.set_budget(16 << 20);
    test_access(member)
}

fn reader(access: &Arc<Access>) -> Reader<'_> {
    let credentials = Credentials::default();
    Reader { access, principal: &NOBODY, credentials, account: None, took: Duration::ZERO }
}

fn range(change: fn(&mut pb::RangeRequest)) -> pb::RangeRequest {
    let mut all = pb::RangeRequest { key: "0".into(), range_end: "9".into(), ..Default::default() };
    change(&mut all);
    all
}

fn query(change: fn(&mut pb::RangeRequest)) -> Query {
    Query::Range(range(change), Cutoff::NONE)
}

fn newest(request: &mut pb::RangeRequest) {
    request.limit = 1;
    request.set_sort_order(SortOrder::Descend);
    request.set_sort_target(SortTarget::Mod);
}

fn by_value(request: &mut pb::RangeRequest) {
    request.set_sort_target(SortTarget::Value);
}

fn whole_pool(access: &Access) -> Reservation {
    let pool = &access.member.scheduler().replies;
    pool.try_reserve(OTHER, pool.capacity()).expect("no reservation is left")
}

async fn encoded<R: QueryResponse>(
    access: &Arc<Access>,
    query: &Query,
    buffer_max: usize,
    encoding: Encoding,
) -> Encoded {
    let read = size_pass::run(&reader(access), query, buffer_max).await.unwrap();
    let answer = Answer::<R>::of_bulk(read, 0).unwrap();
    answer.encode(encoding, access.member.scheduler(), OTHER).await.unwrap()
}

async fn assert_encodings_agree<R: QueryResponse>(access: &Arc<Access>, query: Query) {
    let (now, mut rows) = (access.member.now(), Vec::new());
    let mut scan = QueryScan::new(&now.store, access.member.header_of(&now));
    let all = Cost { keys: u64::MAX, bytes: u64::MAX };
    scan.step(&query, &now.store, &now.leases, &ValueReader::new(&*now.engine), all, &mut rows)
        .unwrap();
    let (expected, mut json) = (R::of(&scan.summary, rows), Vec::new());
    layout::put_json(&expected, &mut json).unwrap();
    for encoding in [Encoding::Grpc, Encoding::GrpcGzip, Encoding::Json, Encoding::JsonWhole] {
        for buffer_max in [0, BUFFER_MAX] {
            let mut bytes = match encoded::<R>(access, &query, buffer_max, encoding).await {
                Encoded::Small(bytes) | Encoded::Reserved(bytes) => bytes.to_vec(),
                Encoded::Pieces(pieces) => pieces.map_ok(Vec::from).try_concat().await.unwrap(),
            };
            drop(whole_pool(access));
            if matches!(encoding, Encoding::Json | Encoding::JsonWhole) {
                assert!(bytes == json, "{encoding:?} of {query:?}");
                continue;
            }
            let mut message = bytes.split_off(PREFIX);
            assert_eq!(bytes[0] == 1, encoding == Encoding::GrpcGzip);
            assert_eq!(bytes[1..], (message.len() as u32).to_be_bytes());
            if encoding == Encoding::GrpcGzip {
                let compressed = std::mem::take(&mut message);
                flate2::read::GzDecoder::new(&compressed[..]).read_to_end(&mut message).unwrap();
            }
            assert!(message == Message::encode_to_vec(&expected), "{encoding:?} of {query:?}");
        }
    }
}

#[test]
fn pieces_add_up_to_the_whole_reply_in_every_encoding() {
    needs::require!(Slow);
    actix::System::new().block_on(async {
        let access = member();
        let ranges = [
            range(|r| r.count_only = true),
            range(|r| r.limit = 1500),
            range(by_value),
            range(|r| r.key = "8".into()),
            range(newest),
            range(|r| r.max_mod_revision = 1),
        ];
        for range in ranges.clone() {
            let query = Query::Range(range, Cutoff::NONE);
            assert_encodings_agree::<pb::RangeResponse>(&access, query).await;
        }
        let success = ranges.map(|r| pb::RequestOp { request: Some(Op::RequestRange(r)) }).into();
        let txn = Query::Txn(pb::TxnRequest { success, ..Default::default() });
        assert_encodings_agree::<pb::TxnResponse>(&access, txn).await;
    });
}

/// Counts the values that are read, and gives length hints that are wrong by `error`.
struct Counted {
    rows: Arc<dyn Engine>,
    error: Option<isize>,
    reads: AtomicU64,
}

impl Engine for Counted {
    fn about(&self) -> &'static About {
        self.rows.about()
    }

    fn view(&self) -> Result<Box<dyn View + '_>, EngineError> {
        Ok(Box::new(CountedView(self.rows.view()?, self)))
    }

    fn commit(&self, _: &Batch, _: Durability) -> Result<(), EngineError> {
        unreachable!("the test only reads")
    }

    fn space(&self) -> Result<Space, EngineError> {
        self.rows.space()
    }

    fn reclaim(&self) -> Result<Reclaimed, EngineError> {
        unreachable!("the test only reads")
    }

    fn abilities(&self) -> Abilities<'_> {
        self.rows.abilities()
    }
}

struct CountedView<'e>(Box<dyn View + 'e>, &'e Counted);

impl View for CountedView<'_> {
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        self.1.reads.fetch_add(1, Relaxed);
        self.0.get(table, key)
    }

    fn length_hint(&self, table: Table, key: &[u8]) -> Result<Option<usize>, EngineError> {
        let hint = self.0.length_hint(table, key)?.zip(self.1.error);
        Ok(hint.map(|(length, error)| length.saturating_add_signed(error)))
    }

    fn scan(
        &self,
        _: Table,
        _: Bound<&[u8]>,
        _: Bound<&[u8]>,
        _: &mut dyn FnMut(&[u8], &[u8]) -> ControlFlow<()>,
    ) -> Result<(), EngineError> {
        unreachable!("a range reads by key")
    }

    fn last(&self, _: Table) -> Result<Option<(Bytes, Bytes)>, EngineError> {
        unreachable!("a range reads by key")
    }
}

#[test]
fn a_long_list_is_read_once_if_the_engine_knows_lengths_and_fails_if_they_are_wrong() {
    actix::System::new().block_on(async {
        let access = member();
        let (now, mut replies) = (access.member.now(), Vec::new());
        for error in [None, Some(0), Some(-1), Some(1), Some(1 << 30)] {
            let engine = Arc::new(Counted { rows: now.engine.clone(), error, reads: 0.into() });
            let state = PublishedState { engine: engine.clone(), ..(*now).clone() };
            access.member.shared().published.store(Arc::new(state));
            let all = query(|_| ());
            let reply = encoded::<pb::RangeResponse>(&access, &all, 0, Encoding::Grpc).await;
            let Encoded::Pieces(pieces) = reply else { panic!("it is long") };
            let reply = pieces.map_ok(Vec::from).try_concat().await;
            let reads = engine.reads.load(Relaxed);
            match error {
                None | Some(2..) => assert_eq!(reads, 2 * KEYS),
                // The first slice is read before the pass knows that the rows do not fit.
                Some(0) => assert!(reads < KEYS + KEYS / 3, "{reads}"),
                Some(_) => assert_eq!(reply.as_ref().unwrap_err().code(), tonic::Code::Internal),
            }
            replies.extend(reply);
            drop(whole_pool(&access));
        }
        assert!(replies.len() == 3 && replies.iter().all(|reply| *reply == replies[0]));
    });
}

#[test]
fn only_small_reads_from_memory_stay_on_the_transport_thread() {
    actix::System::new().block_on(async {
        let access = member();
        let inline = |query: &Query| reader(&access).attempt(query, ReadMode::MemoryOnly).unwrap();
        assert!(matches!(inline(&query(newest)), Attempt::TooLarge));
        assert!(matches!(inline(&query(|r| r.keys_only = true)), Attempt::TooLarge));
        assert!(matches!(inline(&query(|r| r.count_only = true)), Attempt::Complete(..)));
        let get = query(|r| (r.key, r.range_end) = ("2999".into(), Bytes::new()));
        reader(&access).read::<pb::RangeResponse>(&query(|_| ())).await.unwrap();
        assert!(matches!(inline(&get), Attempt::NeedsEngine), "a list does not fill the cache");
        reader(&access).read::<pb::RangeResponse>(&get).await.unwrap();
        assert!(matches!(inline(&get), Attempt::Complete(..)));
    });
}

#[test]
fn a_sort_waits_for_memory_unless_its_limit_is_low() {
    actix::System::new().block_on(async {
        let access = member();
        let (mut reader, taken) = (reader(&access), whole_pool(&access));
        let answer = reader.read::<pb::RangeResponse>(&query(newest)).await.unwrap();
        assert_eq!(answer.outline().kvs[0].parse().unwrap().key, "2999");
        let sorted = query(by_value);
        let mut sorting = Box::pin(reader.read::<pb::RangeResponse>(&sorted));
        while !access.member.scheduler().replies.has_waiters() {
            assert!(sorting.as_mut().now_or_never().is_none());
            tokio::task::yield_now().await;
        }
        drop(taken);
        let (reply, _) = sorting.await.unwrap().into_whole().await.unwrap();
        assert_eq!(reply.kvs.len() as u64, KEYS);
        assert!(reply.kvs.is_sorted_by_key(|kv| kv.parse().unwrap().value));
    });
}

#[test]
fn a_reply_fails_if_its_pin_is_lost_or_its_store_is_replaced() {
    for is_replaced in [false, true] {
        actix::System::new().block_on(async {
            let (access, all) = (member(), query(|_| ()));
            let reply = encoded::<pb::RangeResponse>(&access, &all, 0, Encoding::Grpc).await;
            let Encoded::Pieces(mut pieces) = reply else { panic!("it is long") };
            pieces.next().await.unwrap().unwrap();
            let shared = access.member.shared();
            if is_replaced {
                let (engine, now) = (Arc::new(Memory::new()), (*access.member.now()).clone());
                shared.published.store(Arc::new(PublishedState { engine, ..now }));
            } else {
                tokio::time::pause();
                shared.pins.release_below(i64::MAX, tokio::time::Instant::now()).await;
            }
            assert_eq!(pieces.next().await.unwrap().unwrap_err().code(), tonic::Code::Unavailable);
            assert!(!shared.exit.failed());
            drop(whole_pool(&access));
        });
    }
}

#[test]
fn an_unread_list_keeps_its_rows_when_a_client_waits_for_a_compaction() {
    for list in [query(|_| ()), query(by_value)] {
        actix::System::new().block_on(async {
            let (access, mut replies) = (member(), Vec::new());
            for is_compacted in [false, true] {
                let reply = encoded::<pb::RangeResponse>(&access, &list, 0, Encoding::Grpc).await;
                let Encoded::Pieces(mut pieces) = reply else { panic!("it is long") };
                let mut bytes = pieces.next().await.unwrap().unwrap().to_vec();
                if is_compacted {
                    let pins = &access.member.shared().pins;
                    // Pause the clock, so that the pin cannot expire while this task runs.
                    tokio::time::pause();
                    pins.hurry(i64::MAX);
                    let (since, started) = (tokio::time::Instant::now(), Instant::now());
                    while pins.release_below(i64::MAX, since).now_or_never().is_none() {
                        assert!(started.elapsed() < launcher::TIMEOUT, "the list keeps its pin");
                        tokio::task::yield_now().await;
                    }
                }
                while let Some(piece) = pieces.next().await {
                    bytes.extend_from_slice(&piece.unwrap());
                }
                replies.push(bytes);
            }
            assert!(replies[0] == replies[1]);
            drop(whole_pool(&access));
        });
    }
}

#[test]
fn only_a_write_that_may_return_many_rows_is_measured() {
    actix::System::new().block_on(async {
        let access = member();
        let returned = |end: &'static str, prev_kv| {
            let delete = pb::DeleteRangeRequest { key: "0".into(), range_end: end.into(), prev_kv };
            reply_query(&Command::DeleteRange(delete), &access.member.now().store)
        };
        assert!(returned("9", false).is_none() && returned("0002", true).is_none());
        let bytes = reader(&access).measure(&returned("9", true).unwrap()).await.unwrap();
        assert!((300..400).contains(&(bytes as u64 / KEYS)), "{bytes}");
    });
}
