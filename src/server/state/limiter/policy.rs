//! The set of active rules, each with its runtime state.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use metrics::Counter;
use parking_lot::Mutex;
use quorate_core::backup::UnixMs;
use quorate_core::limits::{Buckets, Excess, Measure, Refusal, Reservations, Rule, Scope, digest};
use quorate_telemetry::logging::rate_limit::Seldom;
use quorate_telemetry::metrics::Metrics;
use tonic::Status;

use super::watches::WatchCount;

/// The time between two log lines about the refusals of a rule.
const LOG_INTERVAL: Duration = Duration::from_secs(10);

/// Where a rule comes from.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Origin {
    File,
    Temporary {
        expires: UnixMs,
    },
    /// A dry-run rule from `limit list --file`. It refuses nothing, and has no metrics and no log
    /// lines.
    Trial,
}

/// What a rule has done to a request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Outcome {
    Refused,
    Delayed,
    /// The rule only warns, but would have refused or delayed the request.
    Warned,
}

impl Outcome {
    pub const ALL: [Outcome; 3] = [Outcome::Refused, Outcome::Delayed, Outcome::Warned];

    pub fn label(self) -> &'static str {
        match self {
            Outcome::Refused => "refused",
            Outcome::Delayed => "delayed",
            Outcome::Warned => "warned",
        }
    }
}

/// A rule with its counters.
pub struct ActiveRule {
    pub rule: Rule,
    pub origin: Origin,
    pub(super) buckets: Mutex<Buckets>,
    /// The open watches per directory, user or address.
    pub(super) watches: Mutex<BTreeMap<Box<[u8]>, WatchCount>>,
    /// The reservations of in-flight writes, for each limit on storage.
    reservations: [Mutex<Reservations>; 3],
    /// The request count and its metric, indexed by [`Outcome`].
    outcomes: [(AtomicU64, Counter); 3],
    log: Seldom,
}

impl ActiveRule {
    /// Activates `rule`. `now` is the member's uptime.
    pub fn new(rule: Rule, origin: Origin, now: Duration, metrics: &Metrics) -> Arc<Self> {
        let counter = |outcome: Outcome| match origin {
            Origin::Trial => Counter::noop(),
            _ => metrics.limit_requests.with(&[&rule.name, outcome.label()]),
        };
        Arc::new(ActiveRule {
            outcomes: Outcome::ALL.map(|outcome| (AtomicU64::new(0), counter(outcome))),
            rule,
            origin,
            buckets: Mutex::new(Buckets::new(now)),
            watches: Mutex::default(),
            reservations: Default::default(),
            log: Seldom::every(LOG_INTERVAL),
        })
    }

    /// Whether the rule refuses and delays requests, rather than only counting them.
    pub fn enforces(&self) -> bool {
        !self.rule.warns && self.origin != Origin::Trial
    }

    pub fn count_of(&self, outcome: Outcome) -> u64 {
        self.outcomes[outcome as usize].0.load(Ordering::Relaxed)
    }

    pub(super) fn count(&self, outcome: Outcome) {
        let outcome = if self.enforces() { outcome } else { Outcome::Warned };
        let (count, metric) = &self.outcomes[outcome as usize];
        count.fetch_add(1, Ordering::Relaxed);
        metric.increment(1);
    }

    pub(super) fn reservations(&self, measure: Measure) -> &Mutex<Reservations> {
        &self.reservations[match measure {
            Measure::Bytes => 0,
            Measure::Keys => 1,
            _ => 2,
        }]
    }

    /// Records a request that exceeds the rule, and refuses it unless the rule only counts.
    ///
    /// The status code is never `Unavailable`, which etcd's Go client would retry.
    pub(super) fn exceeded(&self, name: &[u8], excess: Excess) -> Result<(), Status> {
        let refusal = Refusal { rule: &self.rule, name, excess };
        self.count(Outcome::Refused);
        if self.origin != Origin::Trial && self.log.is_due() {
            let (rule, error) = (&self.rule.name, refusal.to_string());
            match self.enforces() {
                true => tracing::warn!(rule, error, "a limit has refused a request"),
                false => tracing::warn!(rule, error, "a limit would have refused a request"),
            }
        }
        if self.enforces() { Err(Status::resource_exhausted(refusal.to_string())) } else { Ok(()) }
    }
}

/// One limit on storage of a rule.
pub(super) struct StorageLimit {
    pub active: Arc<ActiveRule>,
    pub scope: Arc<Scope>,
    pub max: f64,
}

/// All active rules, grouped by what they limit.
#[derive(Default)]
pub struct Policy {
    rules: Vec<Arc<ActiveRule>>,
    pub(super) blocks: Vec<Arc<ActiveRule>>,
    pub(super) rates: Vec<Arc<ActiveRule>>,
    pub(super) storage: Vec<StorageLimit>,
    /// Why the current content of the limits file could not be loaded.
    pub file_error: Option<String>,
}

impl Policy {
    pub fn new(rules: Vec<Arc<ActiveRule>>, file_error: Option<String>) -> Self {
        let those = |has: fn(&Rule) -> bool| rules.iter().filter(move |it| has(&it.rule)).cloned();
        let mut storage = Vec::new();
        for active in &rules {
            let is_trial = |of: &ActiveRule| of.origin == Origin::Trial;
            let peers = rules.iter().filter(|other| is_trial(other) == is_trial(active));
            for (measure, max) in active.rule.limits().filter(|(it, _)| it.is_storage()) {
                let scope = Scope::of(&active.rule, measure, peers.clone().map(|it| &it.rule));
                storage.push(StorageLimit { active: active.clone(), scope: Arc::new(scope), max });
            }
        }
        let blocks = those(|rule| rule.blocks).collect();
        let rates = those(|rule| rule.limits().any(|(measure, _)| measure.is_rate())).collect();
        Policy { rules, blocks, rates, storage, file_error }
    }

    /// Returns all rules, including those of a dry run.
    pub fn rules(&self) -> &[Arc<ActiveRule>] {
        &self.rules
    }

    /// Returns the limits file's rules and the temporary rules, but not those of a dry run.
    pub fn in_force(&self) -> impl Iterator<Item = &Arc<ActiveRule>> {
        self.rules.iter().filter(|active| active.origin != Origin::Trial)
    }

    pub fn digest(&self) -> u32 {
        digest(self.in_force().map(|active| &active.rule))
    }

    /// Whether there are block rules or rate limits.
    pub fn judges_requests(&self) -> bool {
        !self.blocks.is_empty() || !self.rates.is_empty()
    }

    pub fn judges_storage(&self) -> bool {
        !self.storage.is_empty()
    }

    pub fn scopes(&self) -> impl Iterator<Item = Arc<Scope>> {
        self.storage.iter().map(|limit| limit.scope.clone())
    }
}
