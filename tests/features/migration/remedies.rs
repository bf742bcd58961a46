//! Tests that the commands which `doctor` suggests match the problem, and fix it when run verbatim
//! in a shell.

use std::process::Command;

use super::{ctl, etcd, must, start};
use crate::kit::process::binary;
use crate::kit::rig;
use crate::kit::rig::cluster::Cluster;

const QUOTA: &str = "--quota-backend-bytes=4000000";

/// Overwrites one key until the member refuses.
async fn fill_with_history(cluster: &Cluster) {
    cluster.client(0).put("/quiet/key", vec![0; 300_000]).await.unwrap();
    let mut values = (0..=u8::MAX).map(|byte| vec![byte; 100_000]);
    while cluster.client(0).put("/busy/key", values.next().unwrap()).await.is_ok() {}
    // Quorate's gauge of its size is up to a second old.
    for problem in ["has no space", "% of its space quota"] {
        super::doctor::wait_for_problem(&cluster.client_ports(), "", problem);
    }
}

/// Runs the commands of the report. Returns the word behind `quorate ctl` of each.
fn follow_doctor(ports: &[u16]) -> Vec<String> {
    let report = String::from_utf8(ctl(ports, "doctor", "").stdout).unwrap();
    let run = |words: &str| {
        let mut shell = Command::new("sh");
        shell.env_clear().args(["-c", &format!("\"$0\" ctl {words}"), binary()]);
        let output = launcher::run(shell, "");
        assert!(output.status.success(), "{words}: {output:?}");
        words.split(' ').find(|word| !word.starts_with('-')).unwrap().to_owned()
    };
    let lines = report.lines().map(|line| line.trim_start_matches([' ', '$']));
    lines.filter_map(|line| line.strip_prefix("quorate ctl ")).map(run).collect()
}

#[test]
fn history_is_shown_by_prefix_and_compacted() {
    rig::run(async {
        let cluster = start(None, 1, &[QUOTA]).await;
        let ports = cluster.client_ports();
        fill_with_history(&cluster).await;
        let usage = super::json(&ctl(&ports, "du / --history --largest -w json", ""));
        let history = usage["history"]["total"]["bytes"].as_u64().unwrap();
        assert!(history > 5 * usage["total"]["bytes"].as_u64().unwrap(), "{usage:#}");
        let table = must(&ports, "du / --history");
        let (_, old) = table.split_once("HISTORY").unwrap();
        assert!(old.contains("busy/") && !old.contains("quiet/"), "{table}");

        let undo = ctl(&ports, "undo 4 --yes --overwrite-all", "");
        assert!(String::from_utf8_lossy(&undo.stderr).contains("export --rev=3"), "{undo:?}");

        assert_eq!(follow_doctor(&ports), ["du", "compaction", "alarm"]);
        cluster.client(0).put("/busy/key", vec![0; 100_000]).await.unwrap();
        launcher::wait_for("room in the quota", || {
            let output = ctl(&ports, "doctor --strict", "");
            if output.status.success() { Ok(()) } else { Err(super::flowed(&output)) }
        });
    });
}

#[test]
fn free_pages_of_etcd_are_defragmented() {
    let Some(etcd) = etcd("3.5.18") else { return };
    rig::run(async {
        let cluster = start(Some(&etcd), 1, &[QUOTA, "--backend-batch-limit=1"]).await;
        let (ports, client) = (cluster.client_ports(), cluster.client(0));
        fill_with_history(&cluster).await;
        must(&ports, &format!("compaction --physical {}", client.revision().await.unwrap()));
        assert!(super::flowed(&ctl(&ports, "doctor", "")).contains("defrag --cluster"));
        // etcd counts pages as free only after a later commit.
        let mut roles = 0..;
        launcher::wait_for("free pages", || {
            must(&ports, &format!("role add r{}", roles.next().unwrap()));
            let report = super::doctor::doctor(&ports, "").to_string();
            if report.contains("is free pages") { Ok(()) } else { Err(report) }
        });
        assert_eq!(follow_doctor(&ports), ["defrag", "alarm"]);
        client.put("/busy/key", vec![0; 100_000]).await.unwrap();
    });
}
