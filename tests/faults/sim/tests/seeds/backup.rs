//! Kills the member that ships the backup at each request to the store.

use quorate_sim::backup::script::{self, AT_A_READ, Kill, REQUEST};

use super::{live_all, number};

const STEPS: [&str; 12] = [
    "a deletion of segments",
    "a manifest",
    "a merge",
    "a part",
    "a record",
    "a second merge",
    "a segment",
    "an origin",
    "the expiry of a snapshot",
    "the expiry of parts",
    "the record of a check",
    "the record of the clock",
];

/// A life for each request to the store. A request that writes has two: it takes effect in one.
#[test]
fn the_shipper_may_die_at_every_request() {
    let seed = number("SIM_FROM", 0);
    let whole = script::run(seed, None).unwrap_or_else(|violation| panic!("{violation}"));
    let requests: Vec<u64> = (0..whole.counts.0[REQUEST]).collect();
    let counts = live_all(&requests, |request| {
        let killed = |takes_effect| {
            let kill = Kill { request, takes_effect };
            script::run(seed, Some(kill)).inspect_err(|_| println!("{kill:?}"))
        };
        let before = killed(false)?;
        if before.counts.0.contains_key(AT_A_READ) { Ok(before) } else { killed(true) }
    });
    println!("{counts}");
    let kills = counts.0.iter().filter(|(what, _)| what.starts_with("fault: killed at"));
    assert_eq!(kills.map(|(_, count)| count).sum::<u64>(), requests.len() as u64);
    for step in STEPS {
        assert!(counts.0.contains_key(&*format!("fault: killed at {step}")), "never at {step}");
    }
}
