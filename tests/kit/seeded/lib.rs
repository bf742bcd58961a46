//! Seeded, reproducible random numbers for tests.

#![forbid(unsafe_code)]

use std::env;

use fastrand::Rng;

/// Returns the number in the environment variable `name`, or `default`.
pub fn env_number(name: &str, default: u64) -> u64 {
    match env::var(name) {
        Ok(text) => text.parse().unwrap_or_else(|_| panic!("{name}={text} is not a number")),
        Err(_) => default,
    }
}

/// Returns a test's seed, and prints how to repeat it.
///
/// It is the number in the variable `name`, or else 1, so that a commit fails only for its own
/// faults. `TEST_SEED=random` draws a new seed for each test of a long run.
pub fn seed(name: &str) -> u64 {
    let default = match env::var("TEST_SEED").as_deref() {
        Ok("random") => fastrand::u64(..),
        _ => env_number("TEST_SEED", 1),
    };
    let seed = env_number(name, default);
    println!("{name}={seed} repeats this seed");
    seed
}

#[derive(Clone, Debug)]
pub struct Random(Rng);

impl Random {
    pub fn new(seed: u64) -> Self {
        Random(Rng::with_seed(seed))
    }

    pub fn draw(&mut self) -> u64 {
        self.0.u64(..)
    }

    /// Returns a number in `0..end`, which must not be empty.
    pub fn below(&mut self, end: u64) -> u64 {
        self.0.u64(..end)
    }

    /// Like [`Self::below`], for positions and lengths. Returns 0 if `end` is 0.
    pub fn index(&mut self, end: usize) -> usize {
        self.0.usize(..end.max(1))
    }

    /// Returns a number in `low..=high`.
    pub fn within(&mut self, low: i64, high: i64) -> i64 {
        self.0.i64(low..=high)
    }

    /// Returns true `percent` times out of a hundred.
    pub fn percent(&mut self, percent: u64) -> bool {
        self.below(100) < percent
    }

    pub fn one_in(&mut self, n: u64) -> bool {
        self.below(n) == 0
    }

    pub fn pick<T: Copy>(&mut self, from: &[T]) -> T {
        from[self.index(from.len())]
    }

    pub fn bytes(&mut self, length: usize) -> Vec<u8> {
        (0..length).map(|_| self.0.u8(..)).collect()
    }
}
