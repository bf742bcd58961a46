//! Counts the faults and calls of a run.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

/// The number of events, by name.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct Counts(pub BTreeMap<&'static str, u64>);

impl Counts {
    pub fn add(&mut self, what: &'static str, count: u64) {
        if count > 0 {
            *self.0.entry(what).or_default() += count;
        }
    }

    pub fn merge(&mut self, other: &Counts) {
        for (what, count) in &other.0 {
            self.add(what, *count);
        }
    }
}

impl fmt::Display for Counts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (what, count) in &self.0 {
            writeln!(f, "  {what:<32} {count:>10}")?;
        }
        Ok(())
    }
}

/// The report of a run without violations.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct Report {
    /// Faults and calls.
    pub counts: Counts,
    /// The life of the cluster by its own clock.
    pub simulated: Duration,
    /// The hash of all requests and answers, which is equal for equal seeds.
    pub trace: u64,
}

/// The error of a run with a violation.
#[derive(thiserror::Error, Clone, PartialEq, Eq, Debug)]
#[error("seed {seed}, after {after:?}: {what}")]
pub struct Violation {
    pub seed: u64,
    pub after: Duration,
    pub what: String,
}
