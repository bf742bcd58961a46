//! Tests the alerts and dashboards in `deploy/`.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

/// The table of all metrics.
const TABLE: &str = include_str!("../../../src/telemetry/metrics/mod.rs");
const RUNBOOK: &str = include_str!("../../../docs/operations/alerts.md");
const PREFIXES: [&str; 7] = ["etcd_", "quorate_", "grpc_", "process_", "os_", "go_", "promhttp_"];

pub fn deploy() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("deploy")
}

pub fn read(path: &Path) -> String {
    fs::read_to_string(path).unwrap_or_else(|error| panic!("{}: {error}", path.display()))
}

/// The metrics that a text names, without the suffixes of histograms.
pub fn metrics_in(text: &str) -> BTreeSet<&str> {
    let words = text.split(|c: char| !c.is_ascii_alphanumeric() && c != '_');
    let named = words.filter(|word| PREFIXES.iter().any(|prefix| word.starts_with(prefix)));
    let listed = |name: &str| TABLE.contains(&format!("\"{name}\""));
    let suffixes = ["_bucket", "_count", "_sum"];
    named
        .map(|name| {
            let family = suffixes.iter().find_map(|suffix| name.strip_suffix(suffix));
            family.filter(|family| listed(family)).unwrap_or(name)
        })
        .collect()
}

#[test]
fn every_alert_fires_on_its_fault_and_on_no_healthy_day() {
    needs::require!(Slow, Program("promtool"));
    let tests = deploy().join("prometheus/quorate.test.yml");
    let output = Command::new("promtool").args(["test", "rules"]).arg(tests).output();
    let output = output.expect("this test needs promtool in PATH");
    let said = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.success(), "{said}{}", String::from_utf8_lossy(&output.stderr));
}

#[test]
fn every_alert_is_tested_and_has_an_entry_in_the_runbook() {
    let rules = read(&deploy().join("prometheus/quorate.rules.yml"));
    let tests = read(&deploy().join("prometheus/quorate.test.yml"));
    let alerts: Vec<_> = rules.lines().filter_map(|l| l.trim().strip_prefix("- alert: ")).collect();
    assert!(!alerts.is_empty());
    for alert in alerts {
        assert!(
            tests.contains(&format!("labels: '{{alertname=\"{alert}\"")),
            "{alert} is not tested"
        );
        assert!(RUNBOOK.contains(&format!("\n## {alert}\n")), "the runbook has no {alert}");
        let link = format!("operations/alerts.md#{}\n", alert.to_lowercase());
        assert!(rules.contains(&link), "{alert} has no link to its entry");
    }
}

#[test]
fn rules_and_dashboards_name_only_metrics_that_exist() {
    let dashboards = fs::read_dir(deploy().join("grafana")).expect("there are dashboards");
    let mut files: Vec<_> = dashboards.map(|entry| entry.expect("an entry").path()).collect();
    files.push(deploy().join("prometheus/quorate.rules.yml"));
    for file in files {
        let text = read(&file);
        let named = metrics_in(&text);
        assert!(!named.is_empty(), "{}", file.display());
        let unknown: Vec<_> =
            named.iter().filter(|name| !TABLE.contains(&format!("\"{name}\""))).collect();
        assert!(unknown.is_empty(), "{}: {unknown:?}", file.display());
    }
}
