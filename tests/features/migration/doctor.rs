//! Tests `ctl doctor` on real members. The individual rules are covered by the console's unit
//! tests.

use serde_json::{Value, json};

use super::{ROOT, ctl, enable_auth, etcd, flowed, must, restore, start};
use crate::features::proxy::Front;
use crate::kit::ports::free_address;
use crate::kit::rig;
use crate::kit::rig::cluster::{Cluster, Options};
use crate::kit::rig::program::Program;
use crate::kit::scenario::wait_metric;

/// Returns the report, whose problems have to agree with the exit code.
pub fn doctor(ports: &[u16], flags: &str) -> Value {
    let output = ctl(ports, &format!("doctor -w json {flags}"), "");
    let report = super::json(&output);
    assert_eq!(output.status.code(), Some(i32::from(report["problems"] != json!([]))));
    report
}

pub fn wait_for_problem(ports: &[u16], flags: &str, text: &str) -> Value {
    launcher::wait_for(text, || {
        let report = doctor(ports, flags);
        let has_it = report["problems"].to_string().contains(text);
        if has_it { Ok(report) } else { Err(report.to_string()) }
    })
}

#[test]
fn a_healthy_cluster_has_no_problem_and_one_without_a_quorum_has_a_survivor() {
    needs::require!(Slow);
    let etcds = ["3.4", "3.5.18", "3.6.14", "3.7.5"].into_iter().filter_map(etcd).map(Some);
    for program in etcds.chain([None]) {
        rig::run(async {
            let mut cluster = start(program.as_deref(), 3, &[]).await;
            let first = &cluster.client_ports()[..1];
            must(first, "put /app/conf/key the-value");
            let before = cluster.client(0).status().await.unwrap();
            let report = doctor(first, "--hash --prefixes");
            assert_eq!(report["problems"], json!([]), "{program:?}");
            for proof in report["health"]["proofs"].as_array().unwrap() {
                let is_beyond_etcd = program.is_some() && proof["claim"] == "identity";
                let verdict = if is_beyond_etcd { "unknown" } else { "proved" };
                assert_eq!(proof["verdict"], verdict, "{report:#}");
            }
            assert_eq!(report["health"]["mayStop"], 1);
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

            // After a power cut, Quorate tells its status, and etcd is silent.
            cluster.run(0);
            let text = if program.is_none() { survivor.as_str() } else { "No member answers" };
            let report = wait_for_problem(first, "--command-timeout=3s", text);
            let advice = report["problems"][0]["advice"].to_string();
            assert!(advice.contains("docs/operations/recovery.md"), "{report:#}");
        });
    }
}

#[test]
fn it_reports_although_a_login_needs_the_lost_quorum() {
    needs::require!(Slow);
    rig::run(async {
        let mut cluster = start(None, 2, &[]).await;
        let ports = cluster.client_ports();
        enable_auth(&ports[..1]);
        wait_for_problem(&ports, "--user=root:wrong", "refuses these credentials");
        cluster.kill(1);
        let survivor = format!("recover from 127.0.0.1:{},", ports[0]);
        let report = wait_for_problem(&ports, &format!("{ROOT} --command-timeout=2s"), &survivor);
        assert_ne!(report["unchecked"], json!([]));
        cluster.kill(0);
        cluster.run(0);
        wait_for_problem(&ports, &format!("{ROOT} --command-timeout=2s"), &survivor);
    });
}

#[test]
fn a_full_etcd_shows_its_alarm_its_quota_and_the_prefix_that_fills_it() {
    let Some(etcd) = etcd("3.5.18") else { return };
    rig::run(async {
        let cluster = start(Some(&etcd), 1, &["--quota-backend-bytes=2000000"]).await;
        let mut keys = (0..).map(|n| format!("/registry/events/{n}"));
        while cluster.client(0).put(&keys.next().unwrap(), vec![0; 20_000]).await.is_ok() {}
        for text in ["has no space", "% of its space quota", "/registry/events/"] {
            wait_for_problem(&cluster.client_ports(), "--prefixes", text);
        }
    });
}

#[test]
fn a_member_that_has_founded_its_own_cluster_is_a_split() {
    needs::require!(Slow);
    // Quorate would stop such a founder.
    let Some(etcd) = etcd("3.5.18") else { return };
    rig::run(async {
        let mut cluster = start(Some(&etcd), 3, &[]).await;
        let ports = cluster.client_ports();
        cluster.let_lead(0).await;
        cluster.kill(2);
        std::fs::remove_dir_all(&cluster.members[2].data).unwrap();
        cluster.members[2].initial_cluster = cluster.initial_cluster(&[2]);
        cluster.run(2);
        cluster.wait_serving(2).await;
        for given in [&ports[..1], &ports[2..], &ports] {
            let report = doctor(given, "");
            assert_eq!(report["endpoints"].as_array().unwrap().len(), given.len());
            assert_eq!(report["health"]["mayStop"], 0);
            // The founder knows nothing of the others.
            let is_split = report["problems"].to_string().contains("split into separate clusters");
            assert_eq!(is_split, given != &ports[2..], "{report:#}");
        }
    });
}

#[test]
fn a_member_that_was_restored_from_an_older_snapshot_differs_without_a_hash() {
    // Quorate would not let such a member join.
    let Some(etcd) = etcd("3.7.5") else { return };
    rig::run(async {
        let mut cluster = start(Some(&etcd), 3, &[]).await;
        let ports = cluster.client_ports();
        let [older, newer] = ["older", "newer"].map(|name| cluster.path().join(name));
        for file in [&older, &newer] {
            must(&ports[..1], "put k v");
            must(&ports[..1], &format!("snapshot save {}", file.display()));
        }
        (0..3).for_each(|node| cluster.kill(node));
        for (node, file) in [&newer, &newer, &older].into_iter().enumerate() {
            restore(&cluster, node, file);
            cluster.run(node);
        }
        cluster.wait_ready().await;
        let report = wait_for_problem(&ports, "--hash", "Members hold different data: m2");
        assert!(!report.to_string().contains("hashes are equal"), "{report:#}");
        assert!(!ctl(&ports, "ok-to-stop m0", "").status.success());
    });
}

#[test]
fn what_is_unknown_has_its_own_last_line_and_fails_only_with_strict() {
    let Some(etcd) = etcd("3.5.18") else { return };
    rig::run(async {
        let metrics = format!("http://{}", free_address());
        let http = format!("--listen-client-http-urls=http://{}", free_address());
        let flags = [&*http, &format!("--listen-metrics-urls={metrics}")];
        let options = Options { binary: Some(etcd), is_direct: true, ..Options::default() };
        let cluster = Cluster::start(Program::Quorate, 1, options.with(&flags)).await;
        let ports = &cluster.client_ports();
        let blind = must(ports, "doctor");
        assert!(blind.lines().last().unwrap().starts_with("UNKNOWN"), "{blind}");
        let strict = ctl(ports, "doctor --strict", "");
        assert!(strict.status.code() == Some(1) && flowed(&strict).contains("--metrics-urls"));
        let seeing = must(ports, &format!("doctor --strict --metrics-urls={metrics}"));
        assert!(seeing.ends_with("are proved. No member may stop.\n"), "{seeing}");
    });
}

#[test]
fn a_learner_that_is_left_alone_is_a_way_to_recover() {
    rig::run(async {
        let mut cluster = start(None, 1, &[]).await;
        let learner = cluster.place_joining(&[0]);
        cluster.client(0).member_add(&cluster.members[learner].peer_url, true).await.unwrap();
        cluster.run_until(learner, "ready to serve client requests").await;
        let notes = doctor(&cluster.client_ports(), "")["notes"].to_string();
        assert!(notes.contains("m0 would found a second cluster"), "{notes}");
        cluster.kill(0);
        wait_for_problem(&cluster.client_ports(), "", "utl snapshot restore");
        cluster.kill(learner);
        cluster.members[learner].args.push("--force-new-cluster".to_owned());
        assert!(cluster.refused(learner).await.1.contains("utl snapshot restore"));
    });
}

#[test]
fn a_grpc_proxy_is_named_as_such() {
    rig::run(async {
        let cluster = start(None, 1, &[]).await;
        let endpoints = super::endpoints(&cluster.client_ports());
        let front = Front::start(&["grpc-proxy", "start", &endpoints]).await;
        let (port, why) = ([front.address.port()], format!("{} is a gRPC proxy", front.address));
        let problems = &doctor(&port, "")["problems"];
        assert!(problems[0]["title"].to_string().contains(&why), "{problems}");
        let asked = ctl(&port, "ok-to-stop m0 --wait=1h", "");
        let said = String::from_utf8_lossy(&asked.stderr);
        assert!(asked.status.code() == Some(1) && said.contains(&why), "{asked:?}");
    });
}

#[test]
fn a_block_and_a_rule_that_only_warns_need_no_action() {
    needs::require!(Slow);
    rig::run(async {
        let cluster = start(None, 1, &[]).await;
        let ports = &cluster.client_ports();
        must(ports, "limit add --name trial --prefix /a/ --max-keys 1 --mode warn --for 1h");
        must(ports, "limit add --name flood --prefix /b/ --block --force --for 1h");
        must(ports, "put /a/1 v");
        assert!(!ctl(ports, "put /b/1 v", "").status.success());
        launcher::wait_for("both notes", || {
            let report = doctor(ports, "");
            assert_eq!(report["problems"], json!([]), "{report:#}");
            let notes = report["notes"].to_string();
            let has_both =
                notes.contains("trial is at 100 %") && notes.contains("flood has refused");
            if has_both { Ok(()) } else { Err(notes) }
        });
        must(ports, "limit remove flood");
        wait_metric(&cluster, 0, "quorate_limit_rule_info", 1.0).await;
    });
}
