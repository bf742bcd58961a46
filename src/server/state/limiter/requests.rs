//! Checks a request against block rules and rate limits.

use std::sync::Arc;
use std::time::Duration;

use quorate_core::limits::{Client, Excess, Measure, Operation, is_exempt};
use smallvec::SmallVec;
use tonic::Status;

use super::{ActiveRule, Outcome, Policy};

/// Admits a request, which must first be delayed by `wait`.
#[derive(Default)]
pub struct Turn {
    pub wait: Duration,
    pub receipt: Receipt,
}

/// The rate buckets, by rule and name, to which the bytes of a response are charged.
#[derive(Clone, Default)]
pub struct Receipt(Vec<(Arc<ActiveRule>, Box<[u8]>)>);

impl Receipt {
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn charge(&self, now: Duration, bytes: u64) {
        for (active, name) in &self.0 {
            active.buckets.lock().take_read_bytes(now, &active.rule, name, bytes);
        }
    }
}

impl Policy {
    /// Whether a block rule withholds the events of a watch from its client.
    pub fn blocks_watch(&self, client: Client<'_>, watch: Operation<'_>) -> bool {
        let applies =
            |it: &Arc<ActiveRule>| it.enforces() && it.rule.name_of(client, watch.key).is_some();
        self.blocks.iter().any(applies) && !is_exempt(&[watch])
    }

    pub fn check_blocks(
        &self,
        client: Client<'_>,
        operations: &[Operation<'_>],
    ) -> Result<(), Status> {
        let mut blocks =
            self.blocks.iter().filter(|it| !it.rule.charges(client, operations).is_empty());
        blocks.try_for_each(|active| active.exceeded(b"", Excess::Blocked))
    }

    /// Admits and charges a request under all rules, or refuses it and charges none. `now` is the
    /// member's uptime, and `patience` is the time until the request's deadline.
    ///
    /// Writes are authorised only when they are applied. So a rate that clients share is charged
    /// only if the request `is_permitted`, or else an unauthorised client could exhaust it.
    pub fn turn(
        &self,
        now: Duration,
        client: Client<'_>,
        operations: &[Operation<'_>],
        patience: Duration,
        is_permitted: impl Fn() -> bool,
    ) -> Result<Turn, Status> {
        if is_exempt(operations) {
            return Ok(Turn::default());
        }
        self.check_blocks(client, operations)?;
        let mut permitted = None;
        let mut accepted = SmallVec::<[_; 2]>::new();
        for active in &self.rates {
            let rule = &active.rule;
            for charge in rule.charges(client, operations) {
                if !rule.is_per_client() && !*permitted.get_or_insert_with(&is_permitted) {
                    break;
                }
                let verdict = active.buckets.lock().wait(now, rule, &charge, patience);
                match verdict {
                    Ok(wait) => accepted.push((active, charge, wait)),
                    Err(excess) => active.exceeded(&charge.name, excess)?,
                }
            }
        }
        let mut turn = Turn::default();
        for (active, charge, wait) in accepted {
            active.buckets.lock().take(now, &active.rule, &charge, wait);
            if !wait.is_zero() {
                active.count(Outcome::Delayed);
            }
            if active.enforces() {
                turn.wait = turn.wait.max(wait);
            }
            if active.rule.max(Measure::ReadBytes).is_some() {
                turn.receipt.0.push((active.clone(), charge.name.into()));
            }
        }
        Ok(turn)
    }
}
