//! Updates the gauges of the limits, and removes the series of deleted rules.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use quorate_core::backup::UnixMs;
use quorate_core::limits::Rule;
use quorate_telemetry::metrics::Metrics;

use crate::state::limiter::{Limiter, Origin, Outcome};

pub(super) struct Gauges {
    metrics: &'static Metrics,
    /// The number of refusals so far of each rule that has metric series.
    refusals: BTreeMap<String, u64>,
    /// The labels of the series of `limit_used`.
    limits: BTreeSet<(String, &'static str)>,
    /// The labels of the series of `limit_rule_info`.
    modes: BTreeSet<(String, &'static str)>,
}

fn mode_of(rule: &Rule) -> &'static str {
    match (rule.warns, rule.blocks) {
        (true, _) => "warn",
        (false, true) => "block",
        (false, false) => "enforce",
    }
}

impl Gauges {
    pub(super) fn new(metrics: &'static Metrics) -> Self {
        Gauges {
            metrics,
            refusals: BTreeMap::new(),
            limits: BTreeSet::new(),
            modes: BTreeSet::new(),
        }
    }

    pub(super) fn show(&mut self, limiter: &Limiter, uptime: Duration, time: UnixMs) {
        let (metrics, policy) = (self.metrics, limiter.policy());
        let in_file = policy.in_force().filter(|active| active.origin == Origin::File).count();
        metrics.limit_rules.with(&["file"]).set(in_file as f64);
        metrics.limit_rules.with(&["temporary"]).set((policy.in_force().count() - in_file) as f64);
        metrics.limit_digest.set(f64::from(policy.digest()));
        metrics.limit_file_unusable.set(f64::from(policy.file_error.is_some()));

        let modes = policy.in_force().map(|it| (it.rule.name.clone(), mode_of(&it.rule)));
        let modes = BTreeSet::from_iter(modes);
        for (rule, mode) in &modes {
            metrics.limit_rule_info.with(&[rule, mode]).set(1.0);
        }
        for (rule, mode) in self.modes.difference(&modes) {
            metrics.limit_rule_info.remove(&[rule, mode]);
        }
        self.modes = modes;

        // A reloaded file can give a rule the name of a temporary rule. The two then share their
        // series.
        let mut refusals = BTreeMap::<String, u64>::new();
        let mut shares = BTreeMap::<(String, &'static str), f64>::new();
        for active in policy.in_force() {
            let name = &active.rule.name;
            *refusals.entry(name.clone()).or_default() += active.count_of(Outcome::Refused);
            for used in limiter.uses(&policy, active, uptime) {
                let share = shares.entry((name.clone(), used.measure.key())).or_default();
                *share = share.max(used.share());
            }
        }
        for ((rule, limit), share) in &shares {
            metrics.limit_used.with(&[rule, limit]).set(*share);
        }
        for (rule, count) in &refusals {
            let last_refusal = metrics.limit_last_refusal.with(&[rule]);
            if *count > 0 && self.refusals.get(rule) != Some(count) {
                last_refusal.set((time / 1000) as f64);
            }
        }

        for (rule, limit) in self.limits.iter().filter(|labels| !shares.contains_key(labels)) {
            metrics.limit_used.remove(&[rule, limit]);
        }
        for rule in self.refusals.keys().filter(|rule| !refusals.contains_key(*rule)) {
            metrics.limit_last_refusal.remove(&[rule]);
            for outcome in Outcome::ALL {
                metrics.limit_requests.remove(&[rule, outcome.label()]);
            }
        }
        (self.refusals, self.limits) = (refusals, shares.into_keys().collect());
    }
}
