//! The seeds and the number of rounds of a randomized case, and the environment variables that
//! change them.

/// Parses the environment variable `name` as a number.
pub(crate) fn number(name: &str) -> Option<u64> {
    let text = std::env::var(name).ok()?;
    Some(text.parse().unwrap_or_else(|_| panic!("{name} must be a number, not {text:?}")))
}

/// The number of crashes in a crash case: `ENGINE_CRASH_ROUNDS`, or `default`.
pub(crate) fn crash_rounds(default: u64) -> u64 {
    number("ENGINE_CRASH_ROUNDS").unwrap_or(default)
}

/// The number of rounds in a randomized case without crashes: `ENGINE_ROUNDS`, or `default`.
pub(crate) fn rounds(default: u64) -> u64 {
    number("ENGINE_ROUNDS").unwrap_or(default)
}

/// Calls `run` with the seed in `ENGINE_SEED`, or else with each seed in `default`. Prints each
/// seed, so that a failure can be reproduced.
pub(crate) fn each_seed(default: impl IntoIterator<Item = u64>, run: impl Fn(u64)) {
    let seeds =
        number("ENGINE_SEED").map_or_else(|| default.into_iter().collect(), |seed| vec![seed]);
    for seed in seeds {
        eprintln!("seed {seed}; repeat with ENGINE_SEED={seed}");
        run(seed);
    }
}
