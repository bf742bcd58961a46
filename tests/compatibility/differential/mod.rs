//! Sends the same random requests to the program under test and to a real etcd, in lock step.
//! Status codes, error messages, responses, revisions and watch events must be equal.
//!
//! The etcd is the release that Quorate tracks. `rules.rs` lists the intended differences. On any
//! other difference the test fails, and prints the seed and the few steps that cause it.
//!
//! `DIFF_SEED=<seed>` runs only that seed. `DIFF_SECONDS=<seconds>` runs as many seeds as the time
//! allows, starting at `DIFF_SEED` if that is set. `DIFF_STEPS` is the number of steps per seed.
//! `DIFF_ALL=1` continues after the first difference, and lists one of each kind without minimising
//! the steps.

use crate::kit::deadlines::ATTEMPT;
use crate::kit::server;

mod call;
mod generator;
mod minimise;
mod pair;
mod rules;
mod side;
mod step;
mod world;

use std::collections::BTreeSet;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use quorate_proto::etcdserverpb as pb;

use crate::compatibility::differential::call::{Answer, Call, Reply};
use crate::compatibility::differential::generator::Generator;
use crate::compatibility::differential::minimise::{Taken, minimise};
use crate::compatibility::differential::pair::{Difference, Pair, Setting};
use crate::compatibility::differential::side::Patience;
use crate::compatibility::differential::step::{Act, Step};
use crate::kit::server::Kind;

/// The time to look for the shortest steps that show a difference.
const MINIMISING: Duration = Duration::from_secs(300);

fn number(name: &str) -> Option<u64> {
    let text = std::env::var(name).ok()?;
    Some(text.parse().unwrap_or_else(|_| panic!("{name}={text} is no number")))
}

/// Takes the steps of a seed; returns all of them with the first difference.
async fn run(
    setting: Setting,
    seed: u64,
    count: u64,
    steps: &AtomicU64,
    stop: &AtomicBool,
) -> Result<(), (Vec<Taken>, Difference)> {
    let mut pair = Pair::start(setting).await;
    let mut generator = Generator::new(seed);
    let mut taken: Vec<Taken> = Vec::new();
    let mut all = async |pair: &mut Pair, next: Vec<Step>| {
        let revision = pair.world.revision;
        taken.extend(next.iter().map(|step| Taken { step: step.clone(), revision }));
        steps.fetch_add(next.len() as u64, Ordering::Relaxed);
        pair.take(&next).await.map_err(|difference| (std::mem::take(&mut taken), difference))
    };
    let mut done = 0;
    while done < count && !stop.load(Ordering::Relaxed) {
        let next = generator.next(&pair.world);
        done += next.len() as u64;
        all(&mut pair, next).await?;
    }
    for next in generator.finale(&pair.world) {
        all(&mut pair, next).await?;
    }
    pair.settle().await.map_err(|difference| (taken, difference))
}

/// Every kind of difference that was seen, where all are wanted.
static LISTED: Mutex<BTreeSet<String>> = Mutex::new(BTreeSet::new());

fn list(difference: Difference) {
    if LISTED.lock().unwrap().insert(difference.class.clone()) {
        println!("{}:\n{}", difference.class, difference.text);
    }
}

/// The number of seeds that run at once.
const LANES: u64 = 3;

fn runtime() -> tokio::runtime::Runtime {
    tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap()
}

#[test]
fn the_same_requests_have_the_same_answers() {
    needs::require!(Slow);
    let Some(judge) = Kind::etcd() else { return };
    let started = Instant::now();
    let time = Duration::from_secs(number("DIFF_SECONDS").unwrap_or(10));
    let first = number("DIFF_SEED");
    let all = std::env::var_os("DIFF_ALL").is_some();
    let alone = first.is_some() && number("DIFF_SECONDS").is_none();
    let count = number("DIFF_STEPS").unwrap_or(4000);
    let next = AtomicU64::new(first.unwrap_or(0));
    let steps = AtomicU64::new(0);
    let stop = AtomicBool::new(false);
    // While one pair of members waits, another is at work.
    let lane = || loop {
        let seed = next.fetch_add(1, Ordering::Relaxed);
        // The first seeds run however late they begin.
        let is_late = started.elapsed() > time && seed >= first.unwrap_or(0) + LANES;
        if stop.load(Ordering::Relaxed) || is_late || alone && Some(seed) != first {
            return;
        }
        let ours = if seed.is_multiple_of(2) { Kind::Redb } else { Kind::Memory };
        let setting = Setting {
            kinds: [ours, judge],
            patience: Patience(server::TIMEOUT),
            change: |_, _| {},
            aside: all.then_some(list),
        };
        runtime().block_on(async {
            if let Err((taken, difference)) = run(setting, seed, count, &steps, &stop).await {
                println!("DIFF_SEED={seed} ends with a difference after {} steps", taken.len());
                if all {
                    return list(difference);
                }
                stop.store(true, Ordering::Relaxed);
                let setting = Setting { patience: Patience(ATTEMPT), ..setting };
                let found = minimise(setting, taken, difference, MINIMISING).await;
                panic!("DIFF_SEED={seed} has a difference:\n{found}");
            }
        });
    };
    std::thread::scope(|scope| {
        for _ in 0..LANES {
            scope.spawn(lane);
        }
    });
    let steps = steps.into_inner();
    println!("{steps} steps beside {judge:?} in {:?}", started.elapsed());
    for (reason, needed) in rules::needed(judge) {
        println!("{needed:8} times: {reason}");
    }
    assert!(steps > 100, "hardly anything was compared");
    let listed = LISTED.lock().unwrap();
    assert!(listed.is_empty(), "{} kinds of differences: {listed:#?}", listed.len());
}

/// The test changes an answer on its way, as a faulty member might: the count of a range that has a
/// key with a lease. The shortest steps are a lease, a put with this lease, and a range.
#[test]
fn a_changed_answer_is_found_and_minimised() {
    needs::require!(Slow);
    fn change(_: &Call, answer: &mut Answer) {
        if let Ok(Reply::Range(reply)) = answer
            && reply.kvs.iter().any(|pair| server::kv(pair).lease != 0)
        {
            reply.count += 1;
        }
    }
    let setting = Setting {
        kinds: [Kind::Memory, Kind::Memory],
        patience: Patience(server::TIMEOUT),
        change,
        aside: None,
    };
    runtime().block_on(async {
        let (steps, stop) = (AtomicU64::new(0), AtomicBool::new(false));
        let found = run(setting, 0, 1000, &steps, &stop).await;
        let (taken, difference) = found.expect_err("a changed answer is a difference");
        assert!(taken.len() > 10, "{} steps need no minimising", taken.len());
        let minimal = minimise(setting, taken, difference, MINIMISING).await;
        let acts: Vec<&Act> = minimal.steps.iter().map(|step| &step.act).collect();
        let [
            Act::Call(Call::Grant(grant)),
            Act::Call(Call::Put(put)),
            Act::Call(Call::Range(range)),
        ] = &acts[..]
        else {
            panic!("{minimal}");
        };
        let expected =
            pb::PutRequest { key: put.key.clone(), lease: grant.id, ..Default::default() };
        assert_eq!(*put, expected, "{minimal}");
        assert_eq!(
            *range,
            pb::RangeRequest { key: put.key.clone(), ..Default::default() },
            "{minimal}"
        );
    });
}
