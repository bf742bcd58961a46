//! Tests the HTTP endpoints of a running member, and scraping by a real Prometheus.

use std::collections::BTreeSet;
use std::process::Command;

use quorate_proto::etcdserverpb as pb;

use crate::kit::Process;
use crate::kit::deadlines::{LONG_TTL, TIMEOUT};
use quorate_telemetry::metrics::Description;

use crate::kit::page::{Prometheus, described, parse};
use crate::kit::peers;
use crate::kit::ports::free_address;
use crate::kit::process::{Client, Daemon, Http, Setup, http, runtime, try_http, wait_for};

fn raise(daemon: &Daemon, kind: pb::AlarmType, action: pb::alarm_request::AlarmAction) {
    runtime().block_on(async {
        let request = pb::AlarmRequest { action: action as i32, member_id: 0, alarm: kind as i32 };
        daemon.client().maintenance.alarm(request).await.unwrap();
    });
}

#[test]
fn version_and_health_and_probes() {
    use pb::alarm_request::AlarmAction::{Activate, Deactivate};
    let setup = Setup::new(&[]);
    let daemon = setup.start();
    // The cluster version is decided soon after the member is ready.
    wait_for("the version", || {
        let version = daemon.http("/version");
        assert_eq!(version.status, 200);
        assert_eq!(version.headers["content-type"], "application/json");
        let decided = r#"{"etcdserver":"3.7.5","etcdcluster":"3.7.0","storage":"3.7.0"}"#;
        if version.body == decided { Ok(()) } else { Err(version.body) }
    });
    let post = http(setup.client, "POST", "/version", &[("Content-Length", "0")]);
    assert_eq!((post.status, post.body.as_str()), (405, "Method Not Allowed\n"));
    assert_eq!(post.headers["allow"], "GET");
    let lost = daemon.http("/nowhere");
    assert_eq!((lost.status, lost.body.as_str()), (404, "404 page not found\n"));

    let healthy = |path: &str| {
        let health = daemon.http(path);
        assert_eq!(
            (health.status, health.body.as_str()),
            (200, r#"{"health":"true","reason":""}"#),
            "{path}"
        );
        assert_eq!(health.headers["content-type"], "text/plain; charset=utf-8");
    };
    for path in [
        "/health",
        "/health?serializable=true",
        "/health?serializable=false",
        "/health?exclude=NOSPACE",
        "/health?exclude=NOSPACE&exclude=CORRUPT&serializable=true",
    ] {
        healthy(path);
    }
    let ok = |path: &str| {
        let page = daemon.http(path);
        assert_eq!((page.status, page.body.as_str()), (200, "ok\n"), "{path}");
        assert_eq!(page.headers["x-content-type-options"], "nosniff");
    };
    let probes = [
        "/livez",
        "/livez/serializable_read",
        "/readyz",
        "/readyz/data_corruption",
        "/readyz/serializable_read",
        "/readyz/linearizable_read",
        "/readyz/non_learner",
    ];
    probes.iter().for_each(|path| ok(path));
    ok("/readyz?exclude=no_such_check");
    let verbose = daemon.http("/readyz?verbose").body;
    let lines: BTreeSet<&str> = verbose.lines().collect();
    let expected = [
        "[+]data_corruption ok",
        "[+]linearizable_read ok",
        "[+]non_learner ok",
        "[+]serializable_read ok",
        "ok",
    ];
    assert_eq!(lines, expected.into_iter().collect());
    assert!(verbose.ends_with("ok\n"), "{verbose}");

    raise(&daemon, pb::AlarmType::Nospace, Activate);
    let ill = daemon.http("/health");
    assert_eq!(
        (ill.status, ill.body.as_str()),
        (503, "{\"health\":\"false\",\"reason\":\"ALARM NOSPACE\"}\n")
    );
    assert_eq!(daemon.http("/health?exclude=CORRUPT").status, 503);
    healthy("/health?exclude=NOSPACE");
    probes.iter().for_each(|path| ok(path));
    raise(&daemon, pb::AlarmType::Nospace, Deactivate);
    healthy("/health");

    raise(&daemon, pb::AlarmType::Corrupt, Activate);
    assert!(daemon.http("/health").body.contains("ALARM CORRUPT"));
    healthy("/health?exclude=CORRUPT");
    let unready = daemon.http("/readyz");
    assert_eq!(unready.status, 503);
    assert!(
        unready.body.contains("[-]data_corruption failed: alarm activated: CORRUPT\n")
            && unready.body.contains("[+]linearizable_read ok\n"),
        "{}",
        unready.body
    );
    ok("/livez");
    ok("/readyz?exclude=data_corruption");
    raise(&daemon, pb::AlarmType::Corrupt, Deactivate);
    ok("/readyz");

    let variables: serde_json::Value =
        serde_json::from_str(&daemon.http("/debug/vars").body).unwrap();
    assert_eq!(variables["raft.status"]["raftState"], "StateLeader");
    assert_eq!(variables["cmdline"][0], crate::kit::process::binary());
    let peer_version = http(setup.peer, "GET", "/version", &[]);
    assert_eq!(peer_version.status, 200);
    let members = http(setup.peer, "GET", "/members", &[]);
    let members: serde_json::Value = serde_json::from_str(&members.body).unwrap();
    assert_eq!(members[0]["name"], "m");
    let downgrading = http(setup.peer, "GET", "/downgrade/enabled", &[]);
    assert_eq!((downgrading.status, downgrading.body.as_str()), (200, "false"));
    assert!(downgrading.headers.contains_key("x-etcd-cluster-id"), "{downgrading:?}");
    daemon.stop();
}

/// While an alarm is in force, an operator's probes get the same answers as from etcd.
#[test]
fn alarms_fail_the_same_probes_as_in_etcd() {
    let Some(release) = peers::release(peers::FOLLOWED) else { return };
    let (ours, theirs) = (Setup::new(&[]), Setup::new(&[]));
    let daemon = ours.start();
    let mut etcd = Command::new(release.join("etcd"));
    etcd.env_clear().current_dir(theirs.temp.path()).args(theirs.command().get_args());
    let _etcd = Process::capture(&mut etcd);
    wait_for("etcd", || match try_http(theirs.client, "GET", "/readyz", &[]) {
        Ok(answer) if answer.status == 200 => Ok(()),
        other => Err(format!("{other:?}")),
    });
    let clients = || [ours.client, theirs.client].map(|it| Client::new(&format!("http://{it}")));
    let paths = [
        "/health",
        "/health?serializable=true",
        "/health?exclude=NOSPACE",
        "/health?exclude=CORRUPT",
        "/livez",
        "/livez?verbose",
        "/readyz",
        "/readyz?verbose",
        "/readyz?exclude=data_corruption",
    ];
    let told = |answer: Http| {
        // etcd runs its checks in any order.
        let lines: BTreeSet<_> = answer.body.lines().map(str::to_string).collect();
        (answer.status, lines)
    };
    use pb::alarm_request::AlarmAction::{Activate, Deactivate};
    for alarm in [None, Some(pb::AlarmType::Nospace), Some(pb::AlarmType::Corrupt)] {
        let set = |action: pb::alarm_request::AlarmAction| {
            let Some(alarm) = alarm else { return };
            runtime().block_on(async {
                for client in clients() {
                    let request = pb::AlarmRequest {
                        action: action as i32,
                        member_id: 1,
                        alarm: alarm as i32,
                    };
                    client.maintenance.clone().alarm(request).await.unwrap();
                }
            });
        };
        set(Activate);
        for path in paths {
            let [ours, theirs] =
                [ours.client, theirs.client].map(|to| told(http(to, "GET", path, &[])));
            assert_eq!(ours, theirs, "{path} with {alarm:?}");
        }
        set(Deactivate);
    }
    daemon.stop();
}

#[test]
fn profiles_are_served_if_asked_for_and_gos_tool_reads_them() {
    needs::require!(Slow);
    let setup = Setup::new(&[]);
    let daemon = setup.start();
    assert_eq!(daemon.http("/debug/pprof/").status, 404);
    daemon.stop();

    let setup = Setup::new(&["--enable-pprof"]);
    let daemon = setup.start();
    assert_eq!(daemon.http("/debug/pprof/").status, 200);
    let threads = daemon.http("/debug/pprof/goroutine?debug=2").body;
    // The stack has to lead through the C library's system call to its caller.
    let raft = threads.split("\n\n").find(|thread| thread.contains("(raft):")).expect(&threads);
    assert!(raft.contains("tokio::runtime"), "{raft}");
    let Some(mut tool) = crate::kit::peers::pprof() else { return };
    let url = format!("http://{}/debug/pprof/profile?seconds=2", setup.client);
    // A debug build takes its time to name functions.
    tool.args(["-top", "-symbolize=none", &format!("-timeout={}", TIMEOUT.as_secs()), &url]);
    let mut tool = Process::capture(tool.env("PPROF_TMPDIR", setup.temp.path()));
    runtime().block_on(async {
        let client = daemon.client();
        while tool.ended().is_none() {
            client.put("a", "1").await.unwrap();
        }
    });
    tool.join();
    let text = tool.log();
    assert!(text.contains("Type: cpu") && text.contains("quorate_server::"), "{text}");
    daemon.stop();
}

#[test]
fn pages_and_the_log_show_no_secret_of_the_command_line() {
    let secrets = ["--discovery-password", "hush", "--discovery-proxy=http://u:hush@127.0.0.1:1"];
    let setup = Setup::new(&[&secrets[..], &["--enable-pprof"]].concat());
    let daemon = setup.start();
    let pages = ["/debug/vars", "/debug/pprof/cmdline"].map(|path| daemon.http(path).body);
    for text in pages.into_iter().chain([daemon.log_text()]) {
        assert!(text.contains("--discovery-password") && !text.contains("hush"), "{text}");
    }
}

#[test]
fn browsers_and_hosts_are_let_in_as_configured() {
    let allow = |answer: &Http| answer.headers.get("access-control-allow-origin").cloned();
    let setup = Setup::new(&["--cors=*"]);
    let daemon = setup.start();
    let answer = http(setup.client, "OPTIONS", "/health", &[("Origin", "http://a.example")]);
    assert_eq!((answer.status, answer.body.as_str()), (200, ""));
    assert_eq!(allow(&answer).as_deref(), Some("*"));
    assert_eq!(answer.headers["access-control-allow-methods"], "POST, GET, OPTIONS, PUT, DELETE");
    assert_eq!(
        answer.headers["access-control-allow-headers"],
        "accept, content-type, authorization"
    );
    assert_eq!(http(setup.client, "GET", "/health", &[("Host", "evil.example")]).status, 200);
    daemon.stop();

    let setup =
        Setup::new(&["--cors=http://a.example:80", "--host-whitelist=good.example,127.0.0.1"]);
    let daemon = setup.start();
    let from = |origin: &str| http(setup.client, "GET", "/health", &[("Origin", origin)]);
    assert_eq!(allow(&from("http://a.example:80")).as_deref(), Some("http://a.example:80"));
    assert_eq!(from("http://b.example:80").status, 403);
    for (host, status) in [
        ("good.example", 200),
        ("good.example:2379", 200),
        ("127.0.0.1:1", 200),
        ("evil.example", 421),
        ("evil.example:2379", 421),
    ] {
        let answer = http(setup.client, "GET", "/health", &[("Host", host)]);
        assert_eq!(answer.status, status, "{host}: {answer:?}");
        assert!(status == 200 || answer.body.contains("CVE-2018-5702"), "{answer:?}");
    }
    // gRPC is not asked for its host.
    runtime().block_on(async { daemon.client().put("a", "1").await.unwrap() });
    daemon.stop();
}

#[test]
fn http_and_grpc_can_have_ports_of_their_own() {
    let (web, metrics) = (free_address(), free_address());
    let setup = Setup::new(&[
        &format!("--listen-client-http-urls=http://{web}"),
        &format!("--listen-metrics-urls=http://{metrics}"),
    ]);
    let daemon = setup.start();
    runtime().block_on(async {
        daemon.client().put("a", "1").await.unwrap();
        let other = crate::kit::process::Client::new(&format!("http://{web}"));
        let error = other.put("a", "2").await.unwrap_err();
        assert_ne!(error.code(), tonic::Code::Ok, "{error}");
        assert_eq!(daemon.client().get("a").await.unwrap().unwrap().value, "1");
    });
    for path in ["/version", "/health", "/metrics", "/readyz", "/debug/vars"] {
        assert_eq!(http(web, "GET", path, &[]).status, 200, "{path}");
        let on_grpc = crate::kit::process::try_http(setup.client, "GET", path, &[]);
        assert!(on_grpc.as_ref().map_or(true, |answer| answer.status >= 400), "{on_grpc:?}");
    }
    for (path, status) in [
        ("/metrics", 200),
        ("/health", 200),
        ("/livez", 200),
        ("/readyz", 200),
        ("/readyz/linearizable_read", 200),
        ("/version", 404),
        ("/debug/vars", 404),
    ] {
        assert_eq!(http(metrics, "GET", path, &[]).status, status, "{path}");
    }
    // This port checks no host, and lets no web page of another origin in.
    let answer = http(metrics, "GET", "/health", &[("Host", "x"), ("Origin", "http://a.example")]);
    assert_eq!(answer.status, 200);
    assert!(!answer.headers.contains_key("access-control-allow-origin"), "{answer:?}");
    daemon.stop();
}

/// Families of which a single member with default settings and without refusals can have no series.
fn is_of_others(name: &str) -> bool {
    [
        "etcd_network_",
        "etcd_server_learner_promote_",
        "etcd_debugging_store_",
        "etcd_http_",
        "quorate_peer_process_info",
        "quorate_peer_reconnectable",
        "quorate_snapshot_transfer_",
        "quorate_limit_rule_info",
        "quorate_limit_used_ratio",
        "quorate_limit_requests_total",
        "quorate_limit_last_refusal_",
        "quorate_older_etcd_refusals_total",
        "quorate_config_restart_pending",
        "quorate_top_",
        "quorate_backup_open_history_",
    ]
    .iter()
    .any(|prefix| name.starts_with(prefix))
}

#[test]
fn after_some_traffic_every_metric_is_there_and_a_prometheus_reads_it() {
    needs::require!(Slow);
    let setup = Setup::new(&["--quota-backend-bytes=1000000000"]);
    let mut daemon = setup.start();
    daemon.wait_logged("cluster version is updated");
    runtime().block_on(async {
        let client = daemon.client();
        for n in 0..20 {
            client.put(&format!("k{n}"), "value").await.unwrap();
        }
        client.delete("k0").await.unwrap();
        client.get("k1").await.unwrap();
        let put = |key: &'static str| pb::RequestOp {
            request: Some(pb::request_op::Request::RequestPut(pb::PutRequest {
                key: key.into(),
                ..Default::default()
            })),
        };
        // A transaction counts as one when it does more than one thing.
        for keys in [&["t1"][..], &["t2", "t3"]] {
            let success = keys.iter().map(|key| put(key)).collect();
            let txn = pb::TxnRequest { success, ..Default::default() };
            client.kv.clone().txn(txn).await.unwrap();
        }
        let (_sender, mut responses) = client.watch_all(1).await.unwrap();
        assert!(responses.message().await.unwrap().unwrap().events.len() > 1);
        let lease = client.grant(LONG_TTL).await.unwrap();
        client.put_with("leased", "v", lease).await.unwrap();
        client.lease.clone().lease_revoke(pb::LeaseRevokeRequest { id: lease }).await.unwrap();
        client.compact(10, true).await.unwrap();
        client.hash_kv(0).await.unwrap();
        client.maintenance.clone().hash(pb::HashRequest {}).await.unwrap();
        client.maintenance.clone().defragment(pb::DefragmentRequest {}).await.unwrap();
        let mut snapshot =
            client.maintenance.clone().snapshot(pb::SnapshotRequest {}).await.unwrap().into_inner();
        while snapshot.message().await.unwrap().is_some() {}
        client.compact(1, false).await.unwrap_err();
    });
    raise(&daemon, pb::AlarmType::Nospace, pb::alarm_request::AlarmAction::Activate);
    raise(&daemon, pb::AlarmType::Nospace, pb::alarm_request::AlarmAction::Deactivate);
    assert_eq!(daemon.http("/readyz").status, 200);
    assert_eq!(daemon.http("/health").status, 200);

    // Some metrics are measured once a second, and no reply waits for those of leases.
    let families = wait_for("the late metrics", || {
        let page = daemon.http("/metrics");
        assert_eq!(page.status, 200);
        assert_eq!(page.headers["content-type"], "text/plain; version=0.0.4; charset=utf-8");
        let families = parse(&page.body);
        let late = [
            "etcd_mvcc_db_total_size_in_use_in_bytes",
            "etcd_debugging_mvcc_events_total",
            "etcd_debugging_lease_revoked_total",
        ];
        let shown = late.iter().all(|name| families[*name].samples[""] > 0.0);
        if shown { Ok(families) } else { Err(page.body) }
    });
    for Description { name, kind, labels, .. } in described() {
        let Some(family) = families.get(*name) else {
            assert!(is_of_others(name) && !labels.is_empty(), "{name} is missing");
            continue;
        };
        assert_eq!(family.kind, *kind, "{name}");
        assert!(!family.samples.is_empty(), "{name}");
    }
    let value = |name: &str, labels: &str| {
        let samples = &families[name].samples;
        *samples.get(labels).unwrap_or_else(|| panic!("{name}{{{labels}}}: {samples:?}"))
    };
    for (name, labels, expected) in [
        ("etcd_server_has_leader", "", 1.0),
        ("etcd_server_is_leader", "", 1.0),
        ("etcd_server_is_learner", "", 0.0),
        ("etcd_cluster_version", "cluster_version=\"3.7\"", 1.0),
        ("etcd_server_version", "server_version=\"3.7.5\"", 1.0),
        ("etcd_server_quota_backend_bytes", "", 1e9),
        ("etcd_server_proposals_pending", "", 0.0),
        ("etcd_server_proposals_failed_total", "", 0.0),
        ("etcd_server_health_success", "", 1.0),
        ("etcd_mvcc_put_total", "", 24.0),
        ("etcd_mvcc_delete_total", "", 1.0),
        ("etcd_mvcc_txn_total", "", 1.0),
        ("etcd_debugging_mvcc_keys_total", "", 22.0),
        ("etcd_debugging_mvcc_current_revision", "", 26.0),
        ("etcd_debugging_mvcc_compact_revision", "", 10.0),
        // Ten keys of two bytes, ten of three, with 5 each; t1 to t3; "leased" with "v".
        ("etcd_debugging_mvcc_total_put_size_in_bytes", "", 150.0 + 6.0 + 7.0),
        ("etcd_debugging_lease_granted_total", "", 1.0),
        ("etcd_debugging_lease_revoked_total", "", 1.0),
        ("etcd_disk_backend_defrag_duration_seconds", "", 1.0),
        ("etcd_disk_backend_snapshot_duration_seconds", "", 1.0),
        ("etcd_mvcc_hash_duration_seconds", "", 1.0),
        ("etcd_mvcc_hash_rev_duration_seconds", "", 1.0),
        ("etcd_debugging_mvcc_db_compaction_total_duration_milliseconds", "", 1.0),
        ("quorate_engine_info", "engine=\"redb\"", 1.0),
        (
            "grpc_server_handled_total",
            "grpc_type=\"unary\",grpc_service=\"etcdserverpb.KV\",grpc_method=\"Put\",grpc_code=\"OK\"",
            21.0,
        ),
    ] {
        let found = if labels.starts_with("grpc_type") {
            // The order of the labels does not matter.
            let wanted: BTreeSet<&str> = labels.split(',').collect();
            let samples = &families[name].samples;
            let found =
                samples.iter().find(|(l, _)| l.split(',').collect::<BTreeSet<_>>() == wanted);
            *found.unwrap().1
        } else {
            value(name, labels)
        };
        assert_eq!(found, expected, "{name}{{{labels}}}");
    }
    for name in [
        "etcd_disk_wal_fsync_duration_seconds",
        "etcd_disk_wal_write_duration_seconds",
        "etcd_disk_wal_write_bytes_total",
        "etcd_disk_backend_commit_duration_seconds",
        "etcd_server_proposals_committed_total",
        "etcd_server_proposals_applied_total",
        "etcd_server_leader_changes_seen_total",
        "etcd_mvcc_range_total",
        "etcd_mvcc_db_total_size_in_bytes",
        "etcd_debugging_mvcc_events_total",
        "etcd_debugging_mvcc_db_compaction_last",
        "etcd_network_client_grpc_sent_bytes_total",
        "etcd_network_client_grpc_received_bytes_total",
        "quorate_wal_batch_entries",
    ] {
        assert!(value(name, "") > 0.0, "{name}");
    }

    needs::require!(Program("prometheus"));
    let prometheus = Prometheus::start(setup.client);
    prometheus.expect("up{job=\"etcd\"}", 1.0);
    prometheus.expect("etcd_server_has_leader", 1.0);
    prometheus.expect("etcd_mvcc_put_total", 24.0);
    prometheus.satisfies("etcd_server_proposals_committed_total", "above 20", |n| n > 20.0);
    runtime().block_on(async {
        let client = daemon.client();
        for n in 0..50 {
            client.put(&format!("more{n}"), "value").await.unwrap();
        }
    });
    // The queries of dashboards.
    prometheus.expect("etcd_mvcc_put_total", 74.0);
    prometheus.satisfies(
        "histogram_quantile(0.99, rate(etcd_disk_wal_fsync_duration_seconds_bucket[1m]))",
        "a time",
        |seconds| seconds > 0.0 && seconds < 60.0,
    );
    prometheus.satisfies(
        "sum(rate(grpc_server_handled_total{grpc_method=\"Put\",grpc_code=\"OK\"}[1m]))",
        "a rate",
        |rate| rate > 0.0,
    );
    daemon.stop();
}
