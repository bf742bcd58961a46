//! Sets the gauges for the store's size, so that etcd's standard alerts work for Quorate.
//!
//! etcd has a single limit: it compares its file size, including free pages, with the quota. Its
//! alerts use three gauges, which Quorate exports under the same names:
//!
//! - total / quota above 95 %: writes are about to be refused;
//! - total, extrapolated for four hours, above quota: writes will soon be refused;
//! - in use / total below half: a defragmentation would reclaim a lot of space.
//!
//! Quorate refuses writes when the live bytes reach the quota, or when the files reach a separate
//! limit, usually twice as high ([`Quota`]). Compared with the configured quota, a healthy file
//! with many free pages would look full.
//!
//! So the gauges show the true sizes, but an adjusted quota: *the file size at which a limit is
//! reached, if the proportion of free space stays the same*. While the files are smaller than half
//! the configured quota, no alert is close to firing, and the gauge shows the configured quota.
//! Compressed values are the exception: their files are smaller than the live bytes, and the gauge
//! is lower in proportion.
//!
//! The gauges `quorate_db_*` and `quorate_quota_*` show the plain sizes and limits.

use engine_api::{Engine, Reclaim};

use super::Metrics;
use quorate_core::space::quota::{Quota, Sizes};

/// The values of `etcd_mvcc_db_total_size_in_bytes`, `etcd_mvcc_db_total_size_in_use_in_bytes` and
/// `etcd_server_quota_backend_bytes`.
#[derive(Clone, Copy, PartialEq, Debug)]
pub struct Space {
    pub total: f64,
    pub in_use: f64,
    /// Infinite if there is no limit.
    pub quota: f64,
}

impl Space {
    /// Computes the gauges for an engine with the given `sizes` and `reclaim` capability.
    pub fn shown(quota: Quota, sizes: Sizes, reclaim: Reclaim) -> Space {
        let (live, physical) = (sizes.live as f64, sizes.physical as f64);
        let bound = |bytes: Option<u64>| bytes.map_or(f64::INFINITY, |bytes| bytes as f64);
        let configured = bound(quota.live);
        // The file size at which the live bytes reach the quota, if their share of the files stays
        // the same.
        let at_quota = if live > 0.0 { configured * (physical / live) } else { f64::INFINITY };
        let full = at_quota.min(bound(quota.physical));
        // If the engine never reclaims space, a defragmentation would not help, so the
        // fragmentation alert must not fire.
        let kept = if reclaim == Reclaim::Never { physical / 2.0 } else { 0.0 };
        Space {
            total: physical,
            in_use: live.max(kept),
            // While usage is at most half of the limit, the exact value affects no alert, so the
            // gauge shows the configured quota.
            quota: full.min(configured.max(2.0 * physical)),
        }
    }
}

impl Metrics {
    /// Sets all gauges of the store's size.
    pub fn show_space(&self, quota: Quota, sizes: Sizes, engine: &dyn Engine) {
        let Space { total, in_use, quota: shown } =
            Space::shown(quota, sizes, engine.about().reclaim);
        // Padding counts as in use, although it does not count towards the quota. An engine error
        // is ignored here, because the next write reports it.
        let space = engine.space().unwrap_or_default();
        let padded = space.after_reclaim.min(sizes.physical);
        let compression = space.compression.unwrap_or_default();
        let saved = compression.saved_bytes.min(sizes.live) as f64;
        self.db_size.set(total);
        self.db_size_in_use.set((in_use - saved).max(padded as f64));
        self.db_stored_bytes.set(sizes.live as f64 - saved);
        self.db_dictionaries.set(compression.dictionaries as f64);
        self.quota_backend_bytes.set(shown);
        self.db_live_bytes.set(sizes.live as f64);
        self.db_physical_bytes.set(sizes.physical as f64);
        // etcd shows a quota that is switched off as -1.
        let or_none = |bytes: Option<u64>| bytes.map_or(-1.0, |bytes| bytes as f64);
        self.quota_live_bytes.set(or_none(quota.live));
        self.quota_physical_bytes.set(or_none(quota.physical));
    }
}

#[cfg(test)]
mod tests {
    use std::fmt::Write as _;
    use std::process::Command;

    use super::*;

    const GIB: f64 = (1_u64 << 30) as f64;
    const QUOTA: Quota = Quota { live: Some(2 << 30), physical: Some(4 << 30) };

    fn sizes(physical: f64, live: f64) -> Sizes {
        Sizes { live: (live * GIB) as u64, physical: (physical * GIB) as u64 }
    }

    #[test]
    fn the_share_shown_is_that_of_the_nearer_limit() {
        for physical in [0.001, 0.5, 1.0, 1.5, 2.0, 3.0, 3.9, 4.2] {
            for share in [0.01, 0.2, 0.5, 0.9, 1.0, 1.2, 4.0, 14.0] {
                let (live, sizes) = (physical * share, sizes(physical, physical * share));
                let shown = Space::shown(QUOTA, sizes, Reclaim::Online);
                let (used, near) = (shown.total / shown.quota, (live / 2.0).max(physical / 4.0));
                if near > 0.5 {
                    assert!((used / near - 1.0).abs() < 1e-6, "{sizes:?}: {used}, not {near}");
                } else {
                    assert!(used < 0.5 + 1e-6, "{sizes:?}: {used}, not {near}");
                }
                if physical <= 1.0 && live <= physical {
                    assert_eq!(shown.quota, 2.0 * GIB, "{sizes:?}");
                }
            }
        }
    }

    #[test]
    fn with_one_bound_for_both_it_is_the_quota_as_configured() {
        let etcd = Quota { physical: QUOTA.live, ..QUOTA };
        for (physical, live) in [(0.0, 0.0), (0.1, 0.1), (1.9, 0.1), (1.9, 1.9), (2.1, 1.0)] {
            let shown = Space::shown(etcd, sizes(physical, live), Reclaim::Online);
            assert_eq!(shown.quota, 2.0 * GIB, "{physical} {live}");
        }
        assert_eq!(Space::shown(Quota::OFF, sizes(9.0, 9.0), Reclaim::Online).quota, f64::INFINITY);
    }

    const LOW: &str = "LowSpace";
    const GROWS: &str = "Growth";
    const FREE: &str = "Fragmentation";
    /// The conditions of the alerts in etcd's mixin. An alert fires when its condition holds for
    /// ten minutes.
    const ALERTS: [(&str, &str); 3] = [
        (LOW, "last_over_time(TOTAL[5m]) / last_over_time(QUOTA[5m]) * 100 > 95"),
        (GROWS, "predict_linear(TOTAL[4h], 4 * 60 * 60) > QUOTA"),
        (
            FREE,
            "last_over_time(IN_USE[5m]) / last_over_time(TOTAL[5m]) < 0.5 and IN_USE > 104857600",
        ),
    ];
    const STEPS: u32 = 72;
    const MINUTES: u32 = 5;

    /// A scenario of a member's size over six hours.
    struct Case {
        name: &'static str,
        quota: Quota,
        reclaim: Reclaim,
        /// Physical and live GiB after this many hours.
        sizes: fn(f64) -> (f64, f64),
        fires: &'static [&'static str],
    }

    fn case(
        name: &'static str,
        sizes: fn(f64) -> (f64, f64),
        fires: &'static [&'static str],
    ) -> Case {
        Case { name, quota: QUOTA, reclaim: Reclaim::Online, sizes, fires }
    }

    /// No alert fires for a healthy member, and one fires before writes are refused, whichever
    /// limit is nearer.
    #[test]
    fn the_public_alerts_of_etcd_are_right_about_a_member() {
        needs::require!(Program("promtool"));
        let cases = [
            case("new", |_| (0.002, 0.0001), &[]),
            case("much free space, little data", |_| (3.0, 0.05), &[]),
            case("more free space than data", |_| (3.0, 1.0), &[FREE]),
            case("live bytes near the quota", |_| (2.1, 1.96), &[LOW]),
            case("live bytes near the quota in large files", |_| (3.5, 1.96), &[LOW]),
            case("compressed", |_| (0.2, 1.0), &[]),
            case("compressed, live bytes near the quota", |_| (0.3, 1.96), &[LOW]),
            case(
                "compressed, data grows",
                |hours| (0.08 + 0.04 * hours, 0.4 + 0.2 * hours),
                &[GROWS],
            ),
            case("files near their bound", |_| (3.9, 0.8), &[LOW, FREE]),
            case("compacted an hour ago", |hours| (2.1, if hours < 5.0 { 1.96 } else { 1.2 }), &[]),
            case("data grows", |hours| (0.4 + 0.2 * hours, 0.4 + 0.2 * hours), &[GROWS]),
            case("free space grows", |hours| (0.95 + 0.14 * hours, 0.95), &[]),
            case("free space grows to the bound", |hours| (1.8 + 0.28 * hours, 1.8), &[GROWS]),
            Case {
                quota: Quota { physical: None, ..QUOTA },
                reclaim: Reclaim::Never,
                ..case("free space that cannot be given back", |_| (6.0, 1.0), &[])
            },
            Case { quota: Quota::OFF, ..case("no quota", |hours| (1.0 + hours, 1.0 + hours), &[]) },
        ];
        let named = |text: &str| {
            text.replace("TOTAL", "etcd_mvcc_db_total_size_in_bytes")
                .replace("IN_USE", "etcd_mvcc_db_total_size_in_use_in_bytes")
                .replace("QUOTA", "etcd_server_quota_backend_bytes")
        };
        let mut rules = String::from("groups:\n- name: space\n  rules:\n");
        for (alert, expression) in ALERTS {
            let expression = named(expression);
            let _ = writeln!(rules, "  - {{alert: {alert}, expr: '{expression}', for: 10m}}");
        }
        let mut tests = format!(
            "rule_files: [rules.yml]\nevaluation_interval: {MINUTES}m\ntests:\n\
             - interval: {MINUTES}m\n  input_series:\n"
        );
        for case in &cases {
            let shown = |step: u32| {
                let (physical, live) = (case.sizes)(f64::from(step * MINUTES) / 60.0);
                Space::shown(case.quota, sizes(physical, live), case.reclaim)
            };
            let gauges: [(&str, fn(Space) -> f64); 3] = [
                ("TOTAL", |space| space.total),
                ("IN_USE", |space| space.in_use),
                ("QUOTA", |space| space.quota),
            ];
            for (gauge, value) in gauges {
                let values: Vec<_> = (0..=STEPS)
                    .map(|step| value(shown(step)).to_string().replace("inf", "Inf"))
                    .collect();
                let series = format!("{}{{instance=\"{}\"}}", named(gauge), case.name);
                let _ =
                    writeln!(tests, "  - {{series: '{series}', values: '{}'}}", values.join(" "));
            }
        }
        tests.push_str("  alert_rule_test:\n");
        for (alert, _) in ALERTS {
            let firing = cases.iter().filter(|case| case.fires.contains(&alert));
            let firing: Vec<_> = firing
                .map(|case| format!("{{exp_labels: {{instance: '{}'}}}}", case.name))
                .collect();
            let (at, expected) = (STEPS * MINUTES, firing.join(", "));
            let _ = writeln!(
                tests,
                "  - {{eval_time: {at}m, alertname: {alert}, exp_alerts: [{expected}]}}"
            );
        }
        let dir = tempfile::tempdir().expect("a directory can be made");
        std::fs::write(dir.path().join("rules.yml"), rules).expect("it can be written");
        let file = dir.path().join("tests.yml");
        std::fs::write(&file, tests).expect("it can be written");
        let output = Command::new("promtool").args(["test", "rules"]).arg(&file).output();
        let output = output.expect("this test needs promtool in PATH");
        let stdout = String::from_utf8_lossy(&output.stdout);
        assert!(output.status.success(), "{stdout}{}", String::from_utf8_lossy(&output.stderr));
    }
}
