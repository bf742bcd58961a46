//! Tests `/metrics` against the list of etcd's metrics and against a running etcd, and with
//! promtool and a real Prometheus.

mod alerts;
mod buckets;
mod clients;
mod deploy;

use std::collections::BTreeSet;
use std::net::{SocketAddr, TcpListener};
use std::process::Command;
use std::sync::Arc;

use launcher::wait_for;
use quorate_core::types::MemberId;
use quorate_net::sites::Sites;
use quorate_proto::etcdserverpb::AlarmType;
use quorate_server::api::http::pages::{self, PageSource, ReadFuture};
use quorate_server::api::http::rules::ClientRules;
use quorate_telemetry::metrics::{Description, GrpcCall, Method, Metrics, RequestKind};

use crate::kit::page::{Prometheus, described, fetch, parse};
use crate::kit::process::Setup;

fn leaked() -> &'static Metrics {
    Box::leak(Box::new(Metrics::new()))
}

/// Makes one series of each family that has labels.
fn touch_all(m: &Metrics) {
    m.cluster_version.with(&["3.7"]).set(1);
    m.server_version.with(&["3.7.1"]).set(1);
    m.server_id.with(&["8e9e05c52164694d"]).set(1);
    m.feature_enabled.with(&["AllAlpha", "ALPHA"]).set(0);
    m.learner_promote_failures.with(&["not a learner"]).increment(1);
    m.request_seconds(RequestKind::Put, true).record(0.002);
    m.apply_seconds(RequestKind::Put, true).record(0.002);
    m.range_seconds(false).record(0.002);
    m.older_etcd_refusals.with(&["member-list"]).increment(1);
    m.count_client_request(false, Some("3.7"));
    m.healthcheck.with(&["livez", "serializable_read"]).set(1);
    m.healthchecks.with(&["livez", "serializable_read", "success"]).increment(1);
    m.backup_open.with(&["h", "c", "a=http://a"]).set(1);
    for gauge in
        [&m.backup_open_first, &m.backup_open_last, &m.backup_open_revision, &m.backup_open_keys]
    {
        gauge.with(&["h"]).set(1);
    }
    m.known_peers.with(&["a", "b"]).set(1);
    m.peer("a", "b").round_trip_seconds.record(0.01);
    m.peer_received_failures.with(&["127.0.0.1"]).increment(1);
    m.snapshot_send_success.with(&["b"]).increment(1);
    m.snapshot_send_failures.with(&["b"]).increment(1);
    m.snapshot_send_inflights.with(&["b"]).set(0);
    m.snapshot_send_seconds.with(&["b"]).record(1);
    m.snapshot_receive_success.with(&["b"]).increment(1);
    m.snapshot_receive_failures.with(&["b"]).increment(1);
    m.snapshot_receive_inflights.with(&["b"]).set(0);
    m.snapshot_receive_seconds.with(&["b"]).record(1);
    m.stream_failures.with(&["receive", "watch"]).increment(1);
    m.alarms.with(&["a", "NOSPACE"]).set(1);
    m.store_reads.with(&["get"]).increment(1);
    m.store_writes.with(&["set"]).increment(1);
    m.http_received.with(&["PUT"]).increment(1);
    m.http_failed.with(&["PUT", "412"]).increment(1);
    m.http_seconds.with(&["PUT"]).record(0.002);
    m.config_restart_pending.with(&["name"]).set(1);
    m.response_seconds(Method::Put).unwrap().record(0.002);
    for gauge in [&m.top_cost, &m.top_requests, &m.top_bytes] {
        gauge.with(&["user", "root"]).set(1);
    }
    m.build_info.with(&["0.4.0"]).set(1);
    m.engine_info.with(&["redb"]).set(1);
    m.process_info.with(&["1"]).set(1);
    m.peer_process.with(&["2", "3"]).set(1);
    m.configured_peer_url.with(&["http://localhost:2380"]).set(1);
    m.memory_budget.with(&["replies"]).set(1);
    m.memory_used.with(&["replies"]).set(1);
    m.admission_waiting.with(&["replies"]).set(1);
    m.admission_wait_seconds.with(&["replies"]).record(0.002);
    m.limit_rules.with(&["file"]).set(1);
    m.limit_rule_info.with(&["pods", "enforce"]).set(1);
    m.limit_used.with(&["pods", "max-bytes"]).set(1);
    m.limit_requests.with(&["pods", "refused"]).increment(1);
    m.limit_last_refusal.with(&["pods"]).set(1);
    m.disk_free_bytes.with(&["data"]).set(1);
    m.disk_size_bytes.with(&["data"]).set(1);
    m.disk_free_inodes.with(&["data"]).set(1);
    m.leader_moves.with(&["priority"]).increment(1);
    m.comparisons.with(&["equal"]).increment(1);
    m.scrub_bytes.with(&["wal"]).increment(1);
    m.scrub_damage.with(&["wal"]).increment(1);
    m.repairs.with(&["wal"]).increment(1);
    m.transfer_bytes.with(&["send", "b"]).set(0);
    m.transfer_size_bytes.with(&["send", "b"]).set(0);
    m.repair_copies.with(&["done"]).increment(1);
}

#[test]
fn the_page_holds_exactly_the_families_listed() {
    let metrics = Metrics::new();
    touch_all(&metrics);
    let page = metrics.render();
    let families = parse(&page);
    for Description { name, kind, labels, .. } in described() {
        let family = families.get(*name).unwrap_or_else(|| panic!("{name} is missing"));
        assert_eq!(family.kind, *kind, "{name}");
        assert!(family.help, "{name} has no help");
        assert_eq!(family.labels, labels.iter().map(ToString::to_string).collect(), "{name}");
        assert_eq!(family.bounds().is_empty(), *kind != "histogram", "{name}");
        let has_buckets_of_etcd = buckets::OF_ETCD.iter().any(|(listed, _)| listed == name);
        assert_eq!(
            has_buckets_of_etcd,
            *kind == "histogram" && name.starts_with("etcd_"),
            "{name}"
        );
    }
    for (name, (first, factor, count)) in buckets::OF_ETCD {
        let mut found = families[*name].bounds().to_vec();
        assert_eq!(found.pop().as_deref(), Some("+Inf"), "{name}");
        assert_eq!(found.len(), *count as usize, "{name}");
        for (i, bound) in found.iter().enumerate() {
            let bound: f64 = bound.parse().expect("a bound is a number");
            let expected = first * factor.powi(i as i32);
            assert!((bound / expected - 1.0).abs() < 1e-9, "{name}: {bound}, {expected}");
        }
    }
    let listed: BTreeSet<_> = described().map(|metric| metric.name).collect();
    assert_eq!(listed.len(), described().count(), "a name is listed twice");
    let unlisted: Vec<_> = families.keys().filter(|n| !listed.contains(n.as_str())).collect();
    assert!(unlisted.is_empty(), "{unlisted:?}");
}

#[test]
fn at_start_numbers_without_labels_and_all_grpc_methods_are_there_as_zero() {
    let families = parse(&Metrics::new().render());
    for Description { name, labels, .. } in described() {
        let family = families.get(*name);
        match *name {
            "promhttp_metric_handler_requests_total" => {
                let samples = &family.expect("touched").samples;
                let zeros = ["200", "500", "503"].map(|code| (format!("code=\"{code}\""), 0.0));
                assert!(samples.iter().map(|(k, v)| (k.clone(), *v)).eq(zeros));
            }
            grpc if grpc.starts_with("grpc_server_") => {
                let samples = &family.expect("touched").samples;
                // KV 6, Watch 1, Lease 5, Cluster 5, Maintenance 8, Auth 17, Health 3.
                let methods = 45 * if grpc == "grpc_server_handled_total" { 17 } else { 1 };
                assert_eq!(samples.len(), methods, "{name}");
                assert!(samples.values().all(|v| *v == 0.0), "{name}");
            }
            _ if labels.is_empty() => {
                let samples = &family.unwrap_or_else(|| panic!("{name} is missing")).samples;
                let known = ["os_", "process_", "go_"].iter().any(|p| name.starts_with(p));
                assert!(samples.len() == 1 && (known || samples[""] == 0.0), "{name}");
            }
            _ => assert!(family.is_none(), "{name} has a series before its first use"),
        }
    }
    // The process's own numbers cannot be zero, network apart.
    for name in [
        "os_fd_used",
        "os_fd_limit",
        "process_open_fds",
        "process_max_fds",
        "process_resident_memory_bytes",
        "process_virtual_memory_bytes",
        "process_virtual_memory_max_bytes",
        "go_threads",
        "go_sched_gomaxprocs_threads",
    ] {
        assert!(families[name].samples[""] >= 1.0, "{name}");
    }
    let started = families["process_start_time_seconds"].samples[""];
    let expected = start_of_this_process();
    assert!((started - expected).abs() <= 2.0, "started at {expected}, not at {started}");
}

/// The start time of this process in Unix seconds, as the kernel has recorded it.
fn start_of_this_process() -> f64 {
    let system = std::fs::read_to_string("/proc/stat").unwrap();
    let boot = system.lines().find_map(|line| line.strip_prefix("btime ")).unwrap();
    let own = std::fs::read_to_string("/proc/self/stat").unwrap();
    // Field 22, in hundredths of a second. The second field is a name that may contain spaces.
    let ticks = own.rsplit_once(") ").unwrap().1.split(' ').nth(19).unwrap();
    boot.parse::<f64>().unwrap() + ticks.parse::<f64>().unwrap() / 100.0
}

/// A page of etcd 3.4 with a leader.
fn page_of_etcd() -> String {
    let etcd = Setup::of(crate::kit::tools::etcd(), &[]).start();
    wait_for("a leader", || {
        let page = fetch(etcd.client, "/metrics").map_err(|e| e.to_string())?;
        if page.contains("\netcd_server_has_leader 1\n") { Ok(page) } else { Err(page) }
    })
}

#[test]
fn what_a_running_etcd_shows_is_here_with_the_same_type_labels_and_bounds() {
    needs::require!(Etcd34);
    let metrics = Metrics::new();
    touch_all(&metrics);
    let ours = parse(&metrics.render());
    for (name, theirs) in parse(&page_of_etcd()) {
        // Gone after 3.4, where they doubled names without `debugging`; or true of Go alone.
        let gone =
            ["db_total_size_in_bytes", "delete_total", "put_total", "range_total", "txn_total"];
        if name.strip_prefix("etcd_debugging_mvcc_").is_some_and(|n| gone.contains(&n))
            || name == "etcd_server_go_version"
            || name.starts_with("go_") && name != "go_threads"
        {
            continue;
        }
        let ours = ours.get(&name).unwrap_or_else(|| panic!("{name} is missing"));
        assert_eq!((&ours.kind, ours.bounds()), (&theirs.kind, theirs.bounds()), "{name}");
        assert_eq!(ours.labels, theirs.labels, "{name}");
        if name == "grpc_server_handled_total" {
            let ours: BTreeSet<_> = ours.samples.keys().collect();
            let missing: Vec<_> = theirs.samples.keys().filter(|s| !ours.contains(s)).collect();
            assert!(missing.is_empty(), "{missing:?}");
        }
    }
}

#[test]
fn promtool_reads_the_page_and_only_dislikes_names_of_etcd() {
    needs::require!(Program("promtool"));
    let metrics = Metrics::new();
    touch_all(&metrics);
    metrics.time_grpc_calls();
    let mut promtool = Command::new("promtool");
    promtool.args(["check", "metrics"]);
    let output = launcher::run(promtool, &metrics.render());
    let said = String::from_utf8(output.stderr).expect("promtool writes text");
    // The exit code is 0 for a perfect page, and 3 for names or helps against Prometheus's
    // conventions. Any other code means an unreadable page.
    assert!(matches!(output.status.code(), Some(0 | 3)), "{}: {said}", output.status);
    assert_eq!(output.status.code() == Some(3), !said.is_empty(), "{said}");
    for line in said.lines() {
        let naming = ["suffix", "base unit"].iter().any(|w| line.contains(w));
        assert!(line.starts_with("etcd_") && naming, "{line}");
    }
}

struct Healthy;

impl PageSource for Healthy {
    fn server_version(&self) -> String {
        "3.7.1".into()
    }

    fn cluster_version(&self) -> Option<String> {
        Some("3.7.0".into())
    }

    fn storage_version(&self) -> Option<String> {
        None
    }

    fn alarms(&self) -> Vec<AlarmType> {
        Vec::new()
    }

    fn leader(&self) -> Option<MemberId> {
        Some(MemberId(1))
    }

    fn is_learner(&self) -> bool {
        false
    }

    fn auth_enabled(&self) -> bool {
        false
    }

    fn read(&self, _serializable: bool) -> ReadFuture {
        Box::pin(async { Ok(()) })
    }

    fn log_disk(&self) -> ReadFuture {
        Box::pin(async { Ok(()) })
    }

    fn raft_status(&self) -> serde_json::Value {
        serde_json::json!({})
    }
}

/// Serves the pages of a healthy member from a single-threaded runtime until the test process ends.
fn serve(metrics: &'static Metrics) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port is free");
    let address = listener.local_addr().expect("a listener has an address");
    listener.set_nonblocking(true).expect("it can be set");
    let member = Arc::new(Healthy);
    let rules = ClientRules::new(Sites::new(&[], &["127.0.0.1"], &[]), member.clone());
    let router = rules.guard(pages::client_router(member, metrics));
    std::thread::spawn(move || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        runtime.expect("a runtime starts").block_on(async {
            let listener = tokio::net::TcpListener::from_std(listener).expect("it is a listener");
            axum::serve(listener, router).await.expect("it serves");
        });
    });
    address
}

#[test]
fn a_real_prometheus_scrapes_it() {
    needs::require!(Slow, Program("prometheus"));
    let metrics = leaked();
    touch_all(metrics);
    metrics.time_grpc_calls();
    metrics.has_leader.set(1);
    metrics.quota_backend_bytes.set(2_147_483_648.0);
    metrics.proposals_committed.set(42);
    for _ in 0..100 {
        metrics.wal_fsync_seconds.record(0.003);
        let call = GrpcCall::start(Method::Put, metrics);
        call.received(100);
        call.finish(tonic::Code::Ok);
    }
    let target = serve(metrics);

    let prometheus = Prometheus::start(target);
    for (query, expected) in [
        ("up{job=\"etcd\"}", 1.0),
        ("etcd_server_has_leader", 1.0),
        ("etcd_server_quota_backend_bytes", 2_147_483_648.0),
        ("etcd_server_proposals_committed_total", 42.0),
        ("etcd_disk_wal_fsync_duration_seconds_count", 100.0),
        ("etcd_disk_wal_fsync_duration_seconds_bucket{le=\"0.004\"}", 100.0),
        ("etcd_disk_wal_fsync_duration_seconds_bucket{le=\"0.002\"}", 0.0),
        ("etcd_debugging_lease_ttl_total_bucket{le=\"8.388608e+06\"}", 0.0),
        ("etcd_network_client_grpc_received_bytes_total", 10_000.0),
        ("grpc_server_handled_total{grpc_method=\"Put\",grpc_code=\"OK\"}", 100.0),
        ("grpc_server_handling_seconds_count{grpc_method=\"Put\"}", 100.0),
        // 45 methods by 17 codes.
        ("count(grpc_server_handled_total)", 765.0),
        ("count(etcd_server_learner_promote_failures{Reason=\"not a learner\"})", 1.0),
        ("quorate_engine_info{engine=\"redb\"}", 1.0),
    ] {
        prometheus.expect(query, expected);
    }
}
