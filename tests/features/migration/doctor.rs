//! `ctl doctor` on real members. The unit tests of the console make each rule fire.

use serde_json::{Value, json};

use super::{ROOT, ctl, enable_auth, etcd, must, start};
use crate::kit::scenario::with_own_cluster;

/// Returns the report, whose problems have to agree with the exit code.
pub fn doctor(ports: &[u16], flags: &str) -> Value {
    let output = ctl(ports, &format!("doctor -w json {flags}"), "");
    let report = super::json(&output);
    assert_eq!(output.status.code(), Some(i32::from(report["problems"] != json!([]))));
    report
}

fn wait_for_problem(ports: &[u16], flags: &str, text: &str) -> Value {
    launcher::wait_for(text, || {
        let report = doctor(ports, flags);
        let has_it = report["problems"].to_string().contains(text);
        if has_it { Ok(report) } else { Err(report.to_string()) }
    })
}

#[test]
fn a_sound_cluster_has_no_problem_and_one_without_a_quorum_has_a_survivor() {
    needs::require!(Slow);
    let etcds = ["3.4", "3.5.18", "3.6.14", "3.7.5"].into_iter().filter_map(etcd).map(Some);
    for program in etcds.chain([None]) {
        with_own_cluster(async {
            let mut cluster = start(program.as_deref(), 3, &[]).await;
            let first = &cluster.client_ports()[..1];
            must(first, "put /app/conf/key the-value");
            let before = cluster.client(0).status().await.unwrap();
            let report = doctor(first, "--hash --prefixes");
            assert_eq!(report["problems"], json!([]), "{program:?}");
            assert_eq!(report["largestPrefixes"][0]["prefix"], "/app/conf/");
            assert!(report["notes"][0].as_str().unwrap().starts_with("The hashes are equal"));
            let unchecked = report["unchecked"].as_array().unwrap();
            assert_eq!(unchecked.len(), 5, "backup, trends, and too few fsyncs on each: {report}");
            let text = must(first, "doctor");
            assert!(text.contains("needs --hash") && text.contains("needs --prefixes"), "{text}");
            assert!(!format!("{text}{report}").contains("the-value"));
            let after = cluster.client(0).status().await.unwrap();
            assert!(after.raft_index == before.raft_index || after.raft_term > before.raft_term);

            cluster.kill(2);
            wait_for_problem(first, "", "One more failure stops the cluster");
            cluster.kill(1);
            let survivor = format!("recover from {},", cluster.members[0].name);
            assert_eq!(
                wait_for_problem(first, "", &survivor)["problems"][0]["severity"],
                "critical"
            );
            cluster.kill(0);
            wait_for_problem(first, "", "No member answers");
        });
    }
}

#[test]
fn it_reports_although_a_login_needs_the_lost_quorum() {
    needs::require!(Slow);
    with_own_cluster(async {
        let mut cluster = start(None, 2, &[]).await;
        let ports = cluster.client_ports();
        enable_auth(&ports[..1]);
        wait_for_problem(&ports, "--user=root:wrong", "refuses these credentials");
        cluster.kill(1);
        let survivor = format!("recover from 127.0.0.1:{},", ports[0]);
        let report = wait_for_problem(&ports, &format!("{ROOT} --command-timeout=2s"), &survivor);
        assert_ne!(report["unchecked"], json!([]));
    });
}

#[test]
fn a_full_etcd_shows_its_alarm_its_quota_and_the_prefix_that_fills_it() {
    let Some(etcd) = etcd("3.5.18") else { return };
    with_own_cluster(async {
        let cluster = start(Some(&etcd), 1, &["--quota-backend-bytes=2000000"]).await;
        let mut keys = (0..).map(|n| format!("/registry/events/{n}"));
        while cluster.client(0).put(&keys.next().unwrap(), vec![0; 20_000]).await.is_ok() {}
        for text in ["has no space", "% of its space quota", "/registry/events/"] {
            wait_for_problem(&cluster.client_ports(), "--prefixes", text);
        }
    });
}
