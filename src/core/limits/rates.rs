//! The token buckets of one rule, one set for each name.
//!
//! A bucket holds one second's worth of tokens. It is stored as the time at which it will be full
//! again (the generic cell rate algorithm), so a call's delay is known immediately. A call waits
//! instead of failing, because etcd's Go client does not retry a refused write.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use super::{Charge, Excess, Measure, NAMES_MAX, Rule};

/// A call that would wait longer is refused.
pub const WAIT_MAX: Duration = Duration::from_secs(5);
const BURST: Duration = Duration::from_secs(1);
/// The most waiting calls per name. Waiting calls hold memory that all clients share.
const WAITING_CALLS_MAX: usize = 1000;
const WAITING_BYTES_MAX: u64 = 4 << 20;
/// The longest time for which a single request can drain a bucket.
const COST_MAX: Duration = Duration::from_hours(24);
/// A reported rate covers the current interval and the one before it.
const INTERVAL_SECONDS: u64 = 5;
/// The pause before the next sweep for idle names, after a sweep that removed few.
const SWEEP_PAUSE: Duration = Duration::from_millis(100);
const RATES: [Measure; 4] =
    [Measure::Reads, Measure::Writes, Measure::ReadBytes, Measure::WriteBytes];

fn slot(measure: Measure) -> usize {
    measure as usize - Measure::Reads as usize
}

fn amounts(charge: &Charge<'_>) -> [(Measure, u64); 2] {
    match charge.is_write {
        true => [(Measure::Writes, 1), (Measure::WriteBytes, charge.written_bytes)],
        // A response's bytes are charged after it is built. Later reads wait until that debt is
        // repaid.
        false => [(Measure::Reads, 1), (Measure::ReadBytes, 0)],
    }
}

fn cost(amount: u64, rate: f64) -> Duration {
    Duration::try_from_secs_f64(amount as f64 / rate).map_or(COST_MAX, |cost| cost.min(COST_MAX))
}

#[derive(Default, Debug)]
struct Bucket {
    full_at: [Duration; RATES.len()],
    /// The time at which each waiting call resumes, and its bytes.
    waiting: VecDeque<(Duration, u64)>,
    waiting_bytes: u64,
    interval: u64,
    /// The demand in `interval` and in the previous interval, including refused requests.
    asked: [[u64; RATES.len()]; 2],
}

impl Bucket {
    fn advance(&mut self, now: Duration) {
        while let Some((_, bytes)) = self.waiting.pop_front_if(|(until, _)| *until <= now) {
            self.waiting_bytes -= bytes;
        }
        let interval = now.as_secs() / INTERVAL_SECONDS;
        if interval > self.interval {
            let last = if interval == self.interval + 1 { self.asked[0] } else { [0; RATES.len()] };
            (self.interval, self.asked) = (interval, [[0; RATES.len()], last]);
        }
    }

    fn spend(&mut self, now: Duration, rule: &Rule, measure: Measure, amount: u64) {
        if let Some(rate) = rule.max(measure).filter(|rate| *rate > 0.0) {
            let full_at = &mut self.full_at[slot(measure)];
            *full_at = now.max(*full_at).saturating_add(cost(amount, rate));
        }
    }

    /// Whether the bucket is full, and so behaves like a new one.
    fn is_full(&self, now: Duration) -> bool {
        self.full_at.iter().all(|full_at| *full_at <= now)
    }
}

/// The buckets of a rule. All times are uptimes.
#[derive(Debug)]
pub struct Buckets {
    created: Duration,
    next_sweep: Duration,
    by_name: BTreeMap<Box<[u8]>, Bucket>,
}

impl Buckets {
    pub fn new(now: Duration) -> Self {
        Buckets { created: now, next_sweep: now, by_name: BTreeMap::new() }
    }

    fn bucket(&mut self, now: Duration, name: &[u8]) -> Option<&mut Bucket> {
        if !self.by_name.contains_key(name) {
            if self.by_name.len() >= NAMES_MAX && now >= self.next_sweep {
                self.by_name.retain(|_, bucket| !bucket.is_full(now));
                if self.by_name.len() > NAMES_MAX * 9 / 10 {
                    self.next_sweep = now + SWEEP_PAUSE;
                }
            }
            if self.by_name.len() >= NAMES_MAX {
                return None;
            }
            self.by_name.insert(name.into(), Bucket::default());
        }
        let bucket = self.by_name.get_mut(name)?;
        bucket.advance(now);
        Some(bucket)
    }

    /// Returns how long a call has to wait, or an error if that is not less than its `patience`.
    /// Takes no tokens yet, because another rule may refuse the call.
    pub fn wait(
        &mut self,
        now: Duration,
        rule: &Rule,
        charge: &Charge<'_>,
        patience: Duration,
    ) -> Result<Duration, Excess> {
        if amounts(charge).iter().all(|(measure, _)| rule.max(*measure).is_none()) {
            return Ok(Duration::ZERO);
        }
        let bucket = self.bucket(now, &charge.name).ok_or(Excess::TooManyNames)?;
        let is_crowded =
            bucket.waiting.len() >= WAITING_CALLS_MAX || bucket.waiting_bytes >= WAITING_BYTES_MAX;
        for (measure, amount) in amounts(charge) {
            bucket.asked[0][slot(measure)] += amount;
        }
        let mut longest = Duration::ZERO;
        for (measure, amount) in amounts(charge) {
            let Some(rate) = rule.max(measure) else { continue };
            // A request that is larger than the bucket waits for a full bucket, and leaves a debt.
            let due = bucket.full_at[slot(measure)].saturating_add(cost(amount, rate).min(BURST));
            let wait = due.saturating_sub(now + BURST);
            let is_too_long = !wait.is_zero() && (is_crowded || wait >= patience.min(WAIT_MAX));
            if rate == 0.0 || is_too_long {
                return Err(Excess::Over(measure));
            }
            longest = longest.max(wait);
        }
        Ok(longest)
    }

    /// Takes the tokens for a call that proceeds after `wait`.
    pub fn take(&mut self, now: Duration, rule: &Rule, charge: &Charge<'_>, wait: Duration) {
        let Some(bucket) = self.by_name.get_mut(&*charge.name) else { return };
        for (measure, amount) in amounts(charge) {
            bucket.spend(now, rule, measure, amount);
        }
        if !wait.is_zero() {
            bucket.waiting.push_back((now + wait, charge.written_bytes));
            bucket.waiting_bytes += charge.written_bytes;
        }
    }

    /// Charges the bytes of a response.
    pub fn take_read_bytes(&mut self, now: Duration, rule: &Rule, name: &[u8], bytes: u64) {
        if let Some(bucket) = self.bucket(now, name) {
            bucket.asked[0][slot(Measure::ReadBytes)] += bytes;
            bucket.spend(now, rule, Measure::ReadBytes, bytes);
        }
    }

    /// Removes the buckets of idle names, and the calls that no longer wait.
    pub fn tidy(&mut self, now: Duration) {
        self.by_name.retain(|_, bucket| {
            bucket.advance(now);
            bucket.waiting.shrink_to(2 * bucket.waiting.len());
            !bucket.is_full(now) || bucket.asked.iter().flatten().any(|amount| *amount > 0)
        });
    }

    /// Returns each name's demand per second, averaged over the last 5 to 10 seconds.
    pub fn rates(&mut self, now: Duration, measure: Measure) -> impl Iterator<Item = (&[u8], f64)> {
        self.tidy(now);
        let first = (now.as_secs() / INTERVAL_SECONDS).saturating_sub(1) * INTERVAL_SECONDS;
        let window = now.saturating_sub(self.created.max(Duration::from_secs(first))).max(BURST);
        self.by_name.iter().map(move |(name, bucket)| {
            let asked: u64 = bucket.asked.iter().map(|amounts| amounts[slot(measure)]).sum();
            (&**name, asked as f64 / window.as_secs_f64())
        })
    }
}
