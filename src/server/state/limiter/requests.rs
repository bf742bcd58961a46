//! Checks a request against block rules and rate limits.

use std::sync::Arc;
use std::time::Duration;

use quorate_core::limits::{Client, Excess, Measure, Operation, WAIT_MAX, is_exempt};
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
    /// Whether a block names `client`, for `key` or else for all keys.
    pub fn blocks_client(&self, client: Client<'_>, key: Option<&[u8]>) -> bool {
        let mut blocks = self.blocks.iter().filter(|it| it.enforces() && it.rule.is_per_client());
        blocks.any(|it| it.rule.name_of(client, key).is_some())
    }

    /// Whether a block withholds the events of a watch from its client. That of a prefix alone does
    /// not: only deletes pass it, and watchers that miss them would trust dead keys.
    pub fn blocks_watch(&self, client: Client<'_>, watch: Operation<'_>) -> bool {
        self.blocks_client(client, watch.key) && !is_exempt(&[watch])
    }

    /// Refuses a new watcher if its client may not read at all.
    pub fn check_new_watch(&self, client: Client<'_>, watch: Operation<'_>) -> Result<(), Status> {
        self.check_blocks(client, &[watch])?;
        for active in &self.rates {
            let mut reads = [Measure::Reads, Measure::ReadBytes].into_iter();
            if let Some(measure) = reads.find(|it| active.rule.max(*it) == Some(0.0))
                && let Some(name) = active.rule.name_of(client, watch.key)
            {
                active.exceeded(&name, Excess::Over(measure))?;
            }
        }
        Ok(())
    }

    /// Charges a watcher as a read, and returns how long its first events have to wait. It is not
    /// refused, because few programs open a watch again.
    pub fn watch_turn(&self, now: Duration, client: Client<'_>, watch: Operation<'_>) -> Duration {
        let mut longest = Duration::ZERO;
        for active in &self.rates {
            for charge in active.rule.charges(client, &[watch]) {
                let mut buckets = active.buckets.lock();
                // Watchers take only half of the time that calls may wait, or a burst of them would
                // get the client's calls refused. They hold no place in the queue.
                let turn = buckets.wait(now, &active.rule, &charge, WAIT_MAX / 2);
                if turn.is_ok() {
                    buckets.take(now, &active.rule, &charge, Duration::ZERO);
                }
                let wait = turn.unwrap_or(WAIT_MAX);
                if !wait.is_zero() {
                    active.count(Outcome::Delayed);
                }
                if active.enforces() {
                    longest = longest.max(wait);
                }
            }
        }
        longest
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
        let mut accepted = SmallVec::<_, 2>::new();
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
