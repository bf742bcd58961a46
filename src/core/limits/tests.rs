//! Tests of rules, buckets and the verdict on a write. The ledger is tested with its actor.

use std::sync::Arc;
use std::time::Duration;

use super::*;

const SECOND: Duration = Duration::from_secs(1);

/// Parses a rule from `key=value` pairs separated by semicolons. The quota is 1000 bytes.
fn try_rule(words: &str) -> Result<Rule, String> {
    let settings = words.split(';').map(|word| word.split_once('=').expect(words));
    Rule::parse(&Vec::from_iter([("name", "r")].into_iter().chain(settings)), Some(1000))
        .map_err(|error| error.to_string())
}

fn rule(words: &str) -> Rule {
    try_rule(words).unwrap()
}

fn client(user: &'static str, address: &str) -> Client<'static> {
    Client { user, address: address.parse().ok() }
}

#[test]
fn amounts_are_read_as_people_type_them() {
    use Measure::*;
    for (measure, text, value) in [
        (Bytes, "512Mi", 536_870_912.0),
        (Bytes, "512 mib", 536_870_912.0),
        (Bytes, "1.5 GB", 1.5e9),
        (Bytes, "1.5\u{a0}G", 1.5e9),
        (Bytes, "25%", 250.0),
        (Bytes, "12.5 %", 125.0),
        (Bytes, "100 bytes", 100.0),
        (Bytes, "1.234e+06", 1_234_000.0),
        (Keys, "50k", 50_000.0),
        (Keys, "50,000", 50_000.0),
        (Keys, "1 000 000", 1e6),
        (Keys, "1_000", 1000.0),
        (Keys, "0", 0.0),
        (Watches, "10.0", 10.0),
        (Writes, ".5", 0.5),
        (Writes, "0.125", 0.125),
        (Writes, "600/min", 10.0),
        (Reads, "2k per second", 2000.0),
        (ReadBytes, "10 MiB/s", 10_485_760.0),
    ] {
        assert_eq!(amount::parse(measure, text, Some(1000)), Ok(value), "{text}");
    }
}

#[test]
fn an_amount_that_could_mean_something_else_is_refused() {
    use Measure::*;
    for (measure, texts) in [
        (Bytes, &["1,5 GB", "1,500 GB", "1.500 GB", "0.25", "101%", "-1", "", "Mi", "5 Mbit"][..]),
        (Bytes, &["1Gi/s", "1.2.3", "0x10", "1 2", "1e99", "NaN", "inf", "1i", "1e-3"]),
        (Keys, &["1.000", "50.000", "1.5", "5%", "10kb", "1,00"]),
        (Writes, &["1,000", "0,5", "100m", "5/day", "10%", "1MB"]),
    ] {
        for text in texts {
            amount::parse(measure, text, Some(1000)).expect_err(text);
        }
    }
    assert!(amount::parse(Bytes, "25%", None).unwrap_err().contains("switched off"));
}

#[test]
fn a_rule_that_could_not_work_is_refused() {
    for (words, why) in [
        ("prefix=/a/", "it limits nothing"),
        ("block=true", "a block needs"),
        ("prefix=;block=true", "a block needs"),
        ("user=a;block=true;max-watches=1", "takes no limit"),
        ("user=a;prefix=/a/;max-keys=1", "keys have no owner"),
        ("max-bytes=1", "need a prefix"),
        ("prefix=/a;each=directory;max-keys=1", "ends with /"),
        ("prefix=/a/*;max-keys=1", "no wildcards"),
        ("prefix=“/a/”;max-keys=1", "straight quotes"),
        ("prefix=/a/\u{a0};max-keys=1", "invisible"),
        ("address=10.0.0.1:2379;block=true", "without a port"),
        ("address=10.0.3.7/24;block=true", "10.0.3.7 for the host, or 10.0.3.0/24"),
        ("address=010.0.0.0/8;block=true", "without a port"),
        ("user=a;block=true;mode=audit", "enforce or warn"),
    ] {
        let error = try_rule(words).unwrap_err();
        assert!(error.contains(why), "{words}: {error}");
    }
}

#[test]
fn the_digest_depends_on_meaning_alone() {
    let of = |words: &[&str]| digest(Vec::from_iter(words.iter().map(|it| rule(it))).iter());
    let (a, b) = ("prefix=/a/;max-bytes=25%", "user=b;block=true");
    assert_eq!(of(&[a, b]), of(&["Block=yes;user=b", "max_bytes=250 B;prefix=/a/;mode=enforce"]));
    for other in ["prefix=/a/;max-bytes=251", "prefix=/a/;max-keys=250", "prefix=/a;max-bytes=250"]
    {
        assert_ne!(of(&[a, b]), of(&[other, b]), "{other}");
    }
    assert_eq!(of(&[]), 0);
}

#[test]
fn a_request_is_charged_once_to_each_name_that_it_touches() {
    let charges = |words: &str, client, operations: &[Operation<'_>]| {
        let shown = |it: &Charge<'_>| {
            let kind = if it.is_write { "write" } else { "read" };
            format!("{} {kind} {}", it.name.escape_ascii(), it.written_bytes)
        };
        let rule = rule(&format!("{words};reads-per-second=1"));
        Vec::from_iter(rule.charges(client, operations).iter().map(shown))
    };
    let ann = client("ann", "10.0.3.7");
    let txn = [
        Operation::read(b"/r/a/1", b""),
        Operation::put(b"/r/b/1", b"v"),
        Operation::put(b"/r/a/1", b"vv"),
        Operation::read(b"/r/c/1", b""),
        Operation::delete(b"/r/c/1", b""),
        Operation::read(b"/r/loose", b""),
        Operation::put(b"/other", b""),
    ];
    let each = charges("prefix=/r/;each=directory", ann, &txn);
    assert_eq!(each, ["/r/ read 0", "/r/a/ write 8", "/r/b/ write 7"]);
    assert_eq!(charges("each=user", ann, &txn), ["ann write 21"]);
    assert_eq!(charges("address=10.0.3.0/24;each=address", ann, &txn[3..5]), ["10.0.3.7 write 0"]);
    for words in ["user=an", "address=10.0.3.8", "user=ann;prefix=/s/"] {
        assert_eq!(charges(words, ann, &txn), [""; 0], "{words}");
    }
    let grant = [Operation::without_key(Action::Put)];
    assert_eq!(charges("user=ann", ann, &grant), [" write 0"]);
    assert_eq!(charges("prefix=", ann, &grant), [""; 0]);
}

#[test]
fn only_health_checks_and_compaction_are_exempt() {
    let compaction = Operation::put(b"compact_rev_key", b"7");
    assert!(is_exempt(&[compaction, Operation::read(b"/registry/health", b"")]));
    for other in [Operation::put(b"health", b""), Operation::read(b"health", b"\0")] {
        assert!(!is_exempt(&[compaction, other]));
    }
}

fn charge(name: &str, written_bytes: u64) -> Charge<'_> {
    Charge { name: name.as_bytes().into(), is_write: written_bytes > 0, written_bytes }
}

fn admit(
    buckets: &mut Buckets,
    rule: &Rule,
    now: Duration,
    charge: &Charge<'_>,
) -> Result<Duration, Excess> {
    let wait = buckets.wait(now, rule, charge, Duration::MAX)?;
    buckets.take(now, rule, charge, wait);
    Ok(wait)
}

#[test]
fn calls_pass_for_a_second_then_wait_and_then_are_refused() {
    let (rule, mut buckets) = (rule("writes-per-second=10"), Buckets::new(Duration::ZERO));
    let waits =
        Vec::from_iter((0..70).map(|_| admit(&mut buckets, &rule, SECOND, &charge("a", 1))));
    assert_eq!(waits[9..=11], [Duration::ZERO, SECOND / 10, SECOND / 5].map(Ok));
    assert_eq!(waits[58..=59], [Ok(WAIT_MAX - SECOND / 10), Err(Excess::Over(Measure::Writes))]);
    assert_eq!(admit(&mut buckets, &rule, SECOND, &charge("b", 1)), Ok(Duration::ZERO));
    assert_eq!(admit(&mut buckets, &rule, SECOND, &charge("a", 0)), Ok(Duration::ZERO), "a read");
    assert!(buckets.wait(5 * SECOND, &rule, &charge("a", 1), SECOND / 2).is_err(), "its deadline");
    assert_eq!(buckets.rates(5 * SECOND, Measure::Writes).next(), Some((&b"a"[..], 71.0 / 5.0)));
    assert_eq!(buckets.rates(20 * SECOND, Measure::Writes).count(), 0);
}

#[test]
fn no_pattern_of_calls_gets_more_than_the_rate() {
    let mut random = fastrand::Rng::with_seed(seeded::seed("LIMITS_SEED"));
    for _ in 0..50 {
        let rate = random.u64(1000..100_000);
        let rule = rule(&format!("write-bytes-per-second={rate}"));
        let (mut buckets, mut now, mut passed) = (Buckets::new(Duration::ZERO), Duration::ZERO, 0);
        for _ in 0..2000 {
            now += Duration::from_millis(random.u64(..20));
            let bytes = random.u64(1..rate / 10);
            if let Ok(wait) = admit(&mut buckets, &rule, now, &charge("", bytes)) {
                passed += bytes;
                assert!(passed as f64 <= (now + wait + SECOND).as_secs_f64() * rate as f64 + 1.0);
            }
        }
        assert!(passed as f64 >= now.as_secs_f64() * rate as f64, "the whole rate is given out");
    }
}

#[test]
fn large_requests_and_responses_leave_a_debt() {
    let rule = rule("write-bytes-per-second=100;read-bytes-per-second=100");
    let mut buckets = Buckets::new(Duration::ZERO);
    assert_eq!(admit(&mut buckets, &rule, SECOND, &charge("", 300)), Ok(Duration::ZERO));
    assert_eq!(admit(&mut buckets, &rule, SECOND, &charge("", 300)), Ok(3 * SECOND));
    assert_eq!(admit(&mut buckets, &rule, SECOND, &charge("", 0)), Ok(Duration::ZERO));
    buckets.take_read_bytes(SECOND, &rule, b"", 400);
    assert_eq!(admit(&mut buckets, &rule, SECOND, &charge("", 0)), Ok(3 * SECOND));
}

#[test]
fn waiting_calls_and_names_are_bounded() {
    let passing = |words, charge: &Charge<'_>| {
        let (rule, mut buckets) = (rule(words), Buckets::new(Duration::ZERO));
        (0..).take_while(|_| admit(&mut buckets, &rule, SECOND, charge).is_ok()).count()
    };
    assert_eq!(passing("reads-per-second=1000", &charge("", 0)), 1000 + 1000);
    assert_eq!(passing("write-bytes-per-second=8Mi", &charge("", 1 << 20)), 8 + 4);
    assert_eq!(passing("reads-per-second=0", &charge("", 0)), 0);

    let (rule, mut buckets) = (rule("reads-per-second=1"), Buckets::new(Duration::ZERO));
    for n in 0..NAMES_MAX {
        admit(&mut buckets, &rule, SECOND, &charge(&n.to_string(), 0)).unwrap();
    }
    assert_eq!(admit(&mut buckets, &rule, SECOND, &charge("new", 0)), Err(Excess::TooManyNames));
    assert_eq!(admit(&mut buckets, &rule, 2 * SECOND, &charge("new", 0)), Ok(Duration::ZERO));
}

#[test]
fn the_longest_prefix_decides_but_a_warning_lifts_no_limit() {
    let rules = [
        rule("prefix=/r/;each=directory;max-bytes=1;max-keys=1"),
        rule("prefix=/r/pods/;max-bytes=1"),
        rule("prefix=/r/new/;max-bytes=1;mode=warn"),
    ];
    let name = |measure, key: &'static str| {
        Scope::of(&rules[0], measure, rules.iter()).name_of(key.as_bytes())
    };
    assert_eq!(name(Measure::Bytes, "/r/pods/a"), None);
    assert_eq!(name(Measure::Keys, "/r/pods/a"), Some(&b"/r/pods/"[..]));
    assert_eq!(name(Measure::Bytes, "/r/new/a/b"), Some(&b"/r/new/"[..]));
    assert_eq!(name(Measure::Bytes, "/s/a"), None);
}

#[test]
fn creations_end_at_the_limit_and_overwrites_a_quarter_later() {
    let rule = rule("prefix=/a/;max-bytes=1000");
    let scope = Arc::new(Scope::of(&rule, Measure::Bytes, std::iter::empty()));
    let (tally, mut room) = (Tally::new(scope.clone()), Reservations::default());
    let fits = |room: &mut Reservations, bytes, old_bytes, is_txn| {
        let growth = scope.growth(&[Put { key: b"/a/k", bytes, old_bytes }]);
        growth.iter().all(|growth| room.judge(&tally, 1000.0, *growth, is_txn).is_ok())
    };
    room.reserve(b"/a/", 900);
    assert!(fits(&mut room, 100, None, false) && !fits(&mut room, 101, None, true));
    assert!(fits(&mut room, 360, Some(10), false) && !fits(&mut room, 361, Some(10), true));

    // Far above the limit, only small updates in transactions are allowed, and only up to a
    // ceiling.
    room.reserve(b"/a/", 7000);
    assert!(fits(&mut room, 10, Some(10), false) && !fits(&mut room, 11, Some(10), false));
    assert!(fits(&mut room, 110, Some(10), true));
    room.reserve(b"/a/", 2001);
    assert!(!fits(&mut room, 110, Some(10), true));
    room.release(b"/a/", 9901);
    assert!(fits(&mut room, 1000, None, false));

    // The bytes in flight are limited to a part of the remaining room, but the minimum window is
    // always allowed.
    let is_busy = |room: &Reservations, mebibytes: i32| {
        room.is_busy(&tally, f64::from(mebibytes << 20), b"/a/")
    };
    room.reserve(b"/a/", 1 << 20);
    assert!(!is_busy(&room, 1));
    room.reserve(b"/a/", 7 << 20);
    assert!(is_busy(&room, 64) && !is_busy(&room, 65));
}
