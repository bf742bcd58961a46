//! Tests the rules about time in docs/limits.md, with temporary rules on a single member.

use std::cell::Cell;
use std::time::Duration;

use futures_util::future::join_all;
use futures_util::{Stream, StreamExt, stream};
use quorate_proto::etcdserverpb::kv_server::Kv as _;
use quorate_proto::etcdserverpb::watch_request::RequestUnion;
use quorate_proto::quoratepb::limits_server::Limits as _;
use quorate_proto::{etcdserverpb as pb, quoratepb};
use quorate_server::api::grpc::kv::Kv;
use quorate_server::api::grpc::limits::Limits;
use quorate_server::api::grpc::watch::Watch;
use quorate_sim::operator::{self, Layout, Operator};
use quorate_sim::world::{COUNTER, Failure};
use tokio::time::{Instant, sleep, sleep_until};
use tonic::{Code, Request, Status};

use super::{A_WHILE, operate};

const HOUR: Duration = Duration::from_hours(1);

const fn ms(count: u64) -> Duration {
    Duration::from_millis(count)
}

/// What became of a put, and after how many milliseconds. A single member has no network, so only
/// its timers take time.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum Outcome {
    Written(u128),
    Refused(u128),
}

use Outcome::{Refused, Written};

fn alone(steps: impl AsyncFnOnce(&Operator) + Copy + Send + 'static) {
    operate(Layout::Founded(1), |_| {}, steps);
}

/// Adds a rule with one limit for the prefix `/a/`.
async fn add_rule(operator: &Operator, limit: &str, value: &str, duration: Duration) {
    let settings = [("name", "rule"), ("prefix", "/a/"), (limit, value)].map(|(key, value)| {
        quoratepb::limit_rule::Setting { key: key.into(), value: value.into() }
    });
    let request = Request::new(quoratepb::AddLimitRequest {
        rule: Some(quoratepb::LimitRule { settings: settings.into() }),
        duration_ms: duration.as_millis() as u64,
    });
    let added = operator.world.call(0, async |access| Limits(access).add_limit(request).await);
    assert_eq!(added.await.expect("a rule").into_inner().save_error, "");
}

/// Puts the key `/a/NAME`.
async fn put_within(operator: &Operator, name: u64, deadline: Option<Duration>) -> Outcome {
    // The simulator takes a repeated value for a write that was applied twice.
    thread_local!(static VALUES: Cell<u64> = const { Cell::new(0) });
    let value = VALUES.replace(VALUES.get() + 1).to_string().into();
    let key = format!("/a/{name}").into();
    let mut request = Request::new(pb::PutRequest { key, value, ..Default::default() });
    if let Some(deadline) = deadline {
        request.set_timeout(deadline);
    }
    let asked = Instant::now();
    match operator.world.call(0, async |access| Kv(access).put(request).await).await {
        Ok(_) => Written(asked.elapsed().as_millis()),
        Err(Failure::Status(status)) if status.message().starts_with("refused by limit rule") => {
            assert_eq!(status.code(), Code::ResourceExhausted);
            Refused(asked.elapsed().as_millis())
        }
        Err(failure) => panic!("{failure:?}"),
    }
}

async fn put(operator: &Operator, name: u64) -> Outcome {
    put_within(operator, name, None).await
}

/// Makes this many puts of different keys at once, and returns their sorted outcomes.
async fn burst(operator: &Operator, count: u64, deadline: Option<Duration>) -> Vec<Outcome> {
    let mut outcomes = join_all((0..count).map(|name| put_within(operator, name, deadline))).await;
    outcomes.sort();
    outcomes
}

/// Deletes the key `/a/NAME`, which no limit may delay.
async fn delete(operator: &Operator, name: u64) {
    let (key, asked) = (format!("/a/{name}").into(), Instant::now());
    let request = Request::new(pb::DeleteRangeRequest { key, ..Default::default() });
    let answer = operator.world.call(0, async |access| Kv(access).delete_range(request).await);
    assert_eq!(answer.await.expect("a delete").into_inner().deleted, 1);
    assert_eq!(asked.elapsed(), Duration::ZERO, "a delete has waited");
}

/// Allows one key, and puts key 0. The counter has seen it when this returns.
async fn fill(operator: &Operator) {
    add_rule(operator, "max-keys", "1", HOUR).await;
    assert_eq!(put(operator, 0).await, Written(0));
    assert_eq!(put(operator, 1).await, Refused(0), "a write is judged by an old count");
}

#[test]
fn a_delete_makes_room_at_once() {
    alone(async |operator| {
        fill(operator).await;
        // The pauses try each phase of the counter's own interval.
        for name in 0..20 {
            sleep(ms(7)).await;
            delete(operator, name).await;
            assert_eq!(put(operator, name + 1).await, Written(0), "a delete has made no room");
            assert_eq!(put(operator, name + 2).await, Refused(0));
        }
    });
}

#[test]
fn concurrent_writes_fill_a_limit_exactly() {
    alone(async |operator| {
        add_rule(operator, "max-keys", "10", HOUR).await;
        assert_eq!(
            burst(operator, 30, None).await,
            [&[Written(0); 10], &[Refused(0); 20][..]].concat()
        );
    });
}

#[test]
fn a_write_near_a_limit_waits_for_a_late_count() {
    alone(async |operator| {
        fill(operator).await;
        operator.world.stop(0, Some(COUNTER), ms(240));
        delete(operator, 0).await;
        assert_eq!(put(operator, 1).await, Written(240));
    });
}

#[test]
fn a_write_waits_250_ms_for_a_counter_that_hangs_and_then_takes_the_old_count() {
    alone(async |operator| {
        fill(operator).await;
        operator.world.stop(0, Some(COUNTER), A_WHILE);
        delete(operator, 0).await;
        assert_eq!(put(operator, 1).await, Refused(250), "the wait for the count has no bound");
        sleep(A_WHILE).await;
        assert_eq!(put(operator, 1).await, Written(0));

        // An old count can be too low as well. The limit holds again once the counter is back.
        delete(operator, 1).await;
        sleep(ms(101)).await;
        operator.world.stop(0, Some(COUNTER), A_WHILE);
        assert_eq!(put(operator, 2).await, Written(0));
        assert_eq!(put(operator, 3).await, Written(250));
        sleep(A_WHILE).await;
        delete(operator, 3).await;
        assert_eq!(put(operator, 4).await, Refused(0));
    });
}

#[test]
fn a_counter_that_hangs_delays_no_overwrite_and_no_write_far_from_a_limit() {
    alone(async |operator| {
        add_rule(operator, "max-keys", "10", HOUR).await;
        sleep(ms(1)).await;
        operator.world.stop(0, Some(COUNTER), A_WHILE);
        for name in (0..10).chain(0..10) {
            assert_eq!(put(operator, name).await, Written(0), "key {name}");
        }
        assert_ne!(put(operator, 10).await, Written(0), "the counter does not hang");
    });
}

/// Not a multiple of the second in which the rule keeper wakes anyway.
const BLOCK: Duration = ms(7350);

/// Requires that a block refuses a put just before `end`, and none just after it.
async fn block_ends_at(operator: &Operator, end: Instant) {
    let put_at = async |time| {
        sleep_until(time).await;
        put(operator, 0).await
    };
    let outcomes = tokio::join!(put_at(end - ms(1)), put_at(end + ms(1)));
    assert_eq!(outcomes, (Refused(250), Written(0)), "the block does not end at its time");
}

#[test]
fn a_temporary_rule_ends_at_its_time_and_not_before() {
    alone(async |operator| {
        add_rule(operator, "block", "true", BLOCK).await;
        block_ends_at(operator, Instant::now() + BLOCK).await;
    });
}

#[test]
fn a_temporary_rule_ends_at_its_time_after_a_loss_of_power() {
    alone(async |operator| {
        add_rule(operator, "block", "true", BLOCK).await;
        let end = Instant::now() + BLOCK;
        operator.world.crash(0, true);
        operator.await_serving([0]).await;
        block_ends_at(operator, end).await;
    });
}

#[test]
fn a_temporary_rule_ends_while_its_member_is_down() {
    alone(async |operator| {
        add_rule(operator, "block", "true", BLOCK).await;
        operator.stop([0]);
        sleep(BLOCK).await;
        operator.start([0]);
        operator.await_serving([0]).await;
        assert_eq!(put(operator, 0).await, Written(0));
    });
}

/// Creates a watcher for each key on one stream. Returns the stream's responses, after the first
/// one to each.
async fn watch_keys(
    operator: &Operator,
    keys: &[&'static str],
) -> (Vec<pb::WatchResponse>, impl Stream<Item = Result<pb::WatchResponse, Status>> + Unpin) {
    let requests = Vec::from_iter(keys.iter().map(|&key| {
        let create = pb::WatchCreateRequest { key: key.into(), ..Default::default() };
        Ok(pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) })
    }));
    let requests = Request::new(stream::iter(requests).chain(stream::pending()));
    let opened = operator.world.call(0, async |access| Watch(access).open(requests));
    let mut responses = opened.await.expect("a stream");
    (responses.by_ref().take(keys.len()).map(Result::unwrap).collect().await, responses)
}

#[test]
fn a_block_of_a_prefix_delays_no_event() {
    alone(async |operator| {
        assert_eq!(put(operator, 0).await, Written(0));
        let (_, mut responses) = watch_keys(operator, &["/a/0"]).await;
        add_rule(operator, "block", "true", BLOCK).await;
        let blocked = Instant::now();
        delete(operator, 0).await;
        assert_eq!(responses.next().await.unwrap().unwrap().events.len(), 1);
        assert_eq!(blocked.elapsed(), Duration::ZERO);
    });
}

/// The gRPC proxy has the watchers of many clients on one stream.
#[test]
fn a_limited_watcher_takes_no_time_of_its_stream() {
    alone(async |operator| {
        for (limit, value, refused) in [("block", "true", 40), ("reads-per-second", "1", 0)] {
            add_rule(operator, limit, value, HOUR).await;
            let asked = Instant::now();
            let (created, _) = watch_keys(operator, &[&["/a/0"; 40][..], &["/b"]].concat()).await;
            assert_eq!(created.iter().filter(|reply| reply.canceled).count(), refused);
            assert_eq!(asked.elapsed(), Duration::ZERO, "{limit}");
        }
    });
}

#[test]
fn a_refusal_comes_after_250_ms_or_half_of_the_deadline() {
    alone(async |operator| {
        add_rule(operator, "block", "true", HOUR).await;
        assert_eq!(put_within(operator, 0, Some(A_WHILE)).await, Refused(250));
        assert_eq!(put_within(operator, 0, Some(ms(100))).await, Refused(50));
    });
}

/// The outcomes under a rate of 10 a second: some puts pass at once, and others wait their turns.
fn turns(at_once: usize, queued: u128) -> Vec<Outcome> {
    let queued = (1..=queued).map(|place| Written(100 * place));
    std::iter::repeat_n(Written(0), at_once).chain(queued).collect()
}

#[test]
fn a_rate_refills_at_its_rate_and_saves_up_one_second() {
    alone(async |operator| {
        add_rule(operator, "writes-per-second", "10", HOUR).await;
        assert_eq!(burst(operator, 15, None).await, turns(10, 5));
        for (pause, saved) in [(0, 0), (300, 3), (1000, 10), (3000, 10)] {
            sleep(ms(pause)).await;
            assert_eq!(burst(operator, saved as u64 + 2, None).await, turns(saved, 2), "{pause}");
        }
    });
}

#[test]
fn a_call_is_refused_if_its_turn_is_5_s_away_or_beyond_its_deadline() {
    alone(async |operator| {
        add_rule(operator, "writes-per-second", "10", HOUR).await;
        for (deadline, queued) in [(None, 49), (Some(HOUR), 49), (Some(ms(750)), 7)] {
            let mut expected = turns(10, queued);
            expected.resize(62, Refused(250));
            assert_eq!(burst(operator, 62, deadline).await, expected, "{deadline:?}");
            sleep(ms(1000)).await;
        }
    });
}

#[test]
fn a_life_with_limits_repeats_to_the_letter() {
    let steps = async |operator: &Operator| {
        add_rule(operator, "max-keys", "10", A_WHILE).await;
        for round in 0..5 {
            for outcome in burst(operator, 8 + round, None).await {
                let (Written(took) | Refused(took)) = outcome;
                operator.world.note(2 * took as u64 + u64::from(outcome == Refused(took)));
            }
            delete(operator, round).await;
            operator.world.stop(0, Some(COUNTER), ms(100 * round));
        }
    };
    let [first, second] = [(); 2].map(|()| operator::run(0, Layout::Founded(1), |_| {}, steps));
    assert!(first.is_ok(), "{first:?}");
    assert_eq!(first, second);
}
