//! Tests that every metric changes when the event that it measures happens.

use std::collections::BTreeSet;
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use quorate_proto::etcdserverpb as pb;
use quorate_proto::etcdserverpb::alarm_request::AlarmAction;
use quorate_telemetry::metrics::AT_ZERO;

use crate::kit::deadlines::{ATTEMPT, expiring};
use crate::kit::page::{described, fetch, parse};
use crate::kit::process::use_debug_build;
use crate::kit::rig::client::Client;
use crate::kit::rig::cluster::{Cluster, Options};
use crate::kit::rig::program::Program;
use crate::kit::rig::{self, TIMEOUT, failpoints, wait_for};
use crate::kit::scenario::{fill, others};

/// What takes more than this cluster, and who sees it move.
const ELSEWHERE: &[(&str, &str)] = &[
    ("etcd_debugging_store_reads_total", "tests/compatibility/v2"),
    ("etcd_debugging_store_writes_total", "tests/compatibility/v2"),
    ("etcd_debugging_store_expires_total", "tests/compatibility/v2"),
    ("etcd_debugging_store_watch_requests_total", "tests/compatibility/v2"),
    ("etcd_debugging_store_watchers", "tests/compatibility/v2"),
    ("etcd_http_received_total", "tests/compatibility/v2"),
    ("etcd_http_failed_total", "tests/compatibility/v2"),
    ("etcd_http_successful_duration_seconds", "tests/compatibility/v2"),
    ("quorate_compaction_pending_since_timestamp_seconds", "tests/features/metrics/alerts.rs"),
    ("quorate_cluster_version_held", "tests/features/migration/hold.rs"),
    ("quorate_older_etcd_refusals_total", "tests/compatibility/older"),
    ("quorate_would_found_alone", "tests/features/migration/doctor.rs"),
    ("quorate_started_with_force_new_cluster", "tests/features/maintenance/starts.rs"),
    ("quorate_would_force_new_cluster", "tests/features/maintenance/starts.rs"),
    ("quorate_started_without_listed_peers", "tests/features/maintenance/identity.rs"),
    ("quorate_v2_has_keys", "tests/features/migration/hold.rs"),
    ("quorate_repair_in_progress", "tests/features/metrics/alerts.rs"),
    ("quorate_repair_last_timestamp_seconds", "tests/features/metrics/alerts.rs"),
    ("quorate_repairs_total", "tests/faults/repair/refusals.rs"),
    ("quorate_repair_copies_sent_total", "tests/faults/repair/refusals.rs"),
    ("quorate_audit_lines_written_total", "tests/features/audit"),
    ("quorate_audit_lines_dropped_total", "tests/features/audit"),
    ("quorate_audit_requests_refused_total", "tests/features/audit"),
    ("quorate_audit_pending_since_timestamp_seconds", "tests/features/audit"),
    ("quorate_limit_rules", "tests/features/limits/file.rs"),
    ("quorate_limit_rule_info", "tests/features/migration/doctor.rs"),
    ("quorate_limit_rules_digest", "tests/features/limits/file.rs"),
    ("quorate_limit_file_unusable", "tests/features/limits/file.rs"),
    ("quorate_limit_used_ratio", "tests/features/limits/file.rs"),
    ("quorate_limit_requests_total", "tests/features/limits/file.rs"),
    ("quorate_limit_last_refusal_timestamp_seconds", "tests/features/limits/file.rs"),
    ("quorate_wal_lag_seconds", "tests/features/maintenance/verdict.rs"),
    ("quorate_wal_unsynced_entries", "tests/faults/crash/ahead.rs"),
    ("quorate_snapshot_transfer_bytes", "tests/faults/cluster/transfer.rs"),
    ("quorate_snapshot_transfer_size_bytes", "tests/faults/cluster/transfer.rs"),
    ("quorate_db_dictionaries", "tests/internals/engines/compression.rs"),
    ("quorate_disk_short", "tests/faults/space/cluster.rs"),
    ("quorate_disk_ends_snapshots", "tests/faults/space/snapshots.rs"),
    ("quorate_disk_missing_bytes", "tests/faults/space/cluster.rs"),
    ("quorate_disk_returnable_bytes", "tests/faults/space/shrink.rs"),
    ("quorate_disk_snapshot_room_bytes", "tests/faults/space/shrink.rs"),
    ("quorate_disk_copy_room_bytes", "tests/faults/space/file_systems.rs"),
    ("quorate_disk_waiting", "tests/faults/space/cluster.rs"),
    ("quorate_disk_free_inodes", "tests/faults/space/file_systems.rs"),
    ("quorate_disk_probes_total", "tests/faults/space/file_systems.rs"),
    ("quorate_data_disk_stalled", "tests/faults/space/file_systems.rs"),
    ("quorate_isolated", "tests/faults/cluster/failover.rs"),
    ("quorate_leader_moves_total", "tests/faults/cluster/failover.rs"),
    ("quorate_proposals_retried_total", "tests/faults/cluster/failover.rs"),
    ("quorate_member_diverged", "tests/faults/cluster/compare.rs"),
    ("quorate_members_differ", "tests/faults/cluster/compare.rs"),
    ("quorate_comparisons_total", "tests/faults/cluster/compare.rs"),
    ("quorate_backup_enabled", "tests/faults/backup/outage.rs"),
    ("quorate_backup_shipping", "tests/faults/backup/outage.rs"),
    ("quorate_backup_unshipped_age_seconds", "tests/faults/backup/outage.rs"),
    ("quorate_backup_backlog_bytes", "tests/faults/backup/outage.rs"),
    ("quorate_backup_last_snapshot_timestamp_seconds", "tests/faults/backup/outage.rs"),
    ("quorate_backup_uploaded_bytes_total", "tests/faults/backup/outage.rs"),
    ("quorate_backup_gaps_total", "tests/faults/backup/outage.rs"),
    ("quorate_backup_failures_total", "tests/faults/backup/outage.rs"),
    ("quorate_backup_rival_histories", "tests/faults/backup/second_site.rs"),
    ("quorate_backup_open_history_info", "tests/faults/backup/histories.rs"),
    ("quorate_backup_open_history_first_timestamp_seconds", "tests/faults/backup/histories.rs"),
    ("quorate_backup_open_history_last_timestamp_seconds", "tests/faults/backup/histories.rs"),
    ("quorate_backup_open_history_revision", "tests/faults/backup/histories.rs"),
    ("quorate_backup_open_history_keys", "tests/faults/backup/histories.rs"),
    ("quorate_backup_restorable_timestamp_seconds", "tests/faults/backup/checks.rs"),
    ("quorate_backup_flaws_total", "tests/faults/backup/checks.rs"),
    ("quorate_backup_last_check_timestamp_seconds", "tests/faults/backup/checks.rs"),
    ("quorate_backup_checksums_timestamp_seconds", "tests/faults/backup/checks.rs"),
    ("quorate_scrub_last_success_timestamp_seconds", "tests/faults/repair/scrub.rs"),
    ("quorate_scrub_read_bytes_total", "tests/faults/repair/scrub.rs"),
    ("quorate_scrub_findings_total", "tests/faults/repair/scrub.rs"),
    ("quorate_scrub_unrepaired", "tests/faults/repair/scrub.rs"),
    ("etcd_network_snapshot_send_failures", "tests/features/peer_network.rs"),
    ("quorate_connections_closed_for_room_total", "tests/faults/abuse.rs"),
];

/// The names that were not at zero on some member at some moment.
struct Watcher {
    moved: Arc<Mutex<BTreeSet<String>>>,
    end: Arc<AtomicBool>,
    thread: Option<JoinHandle<()>>,
}

impl Watcher {
    fn start(members: Vec<SocketAddr>) -> Watcher {
        let (moved, end) =
            (Arc::<Mutex<BTreeSet<String>>>::default(), Arc::<AtomicBool>::default());
        let (seen, ended) = (moved.clone(), end.clone());
        let thread = std::thread::spawn(move || {
            while !ended.load(Ordering::Acquire) {
                for member in &members {
                    // One that does not run has nothing to tell.
                    let Ok(page) = fetch(*member, "/metrics") else { continue };
                    let mut seen = seen.lock().unwrap();
                    for (name, family) in parse(&page) {
                        // A gauge with labels comes to be on the page when it is first counted up.
                        let used = family.kind == "gauge" && !family.labels.is_empty();
                        if used || family.samples.values().any(|value| *value != 0.0) {
                            seen.insert(name);
                        }
                    }
                }
                std::thread::sleep(Duration::from_millis(20));
            }
        });
        Watcher { moved, end, thread: Some(thread) }
    }

    fn missing(&self, names: &[&str]) -> Vec<String> {
        let moved = self.moved.lock().unwrap();
        names.iter().filter(|name| !moved.contains(**name)).map(ToString::to_string).collect()
    }

    /// Does `act` again until all of `names` have moved.
    async fn moves(&self, names: &[&str], mut act: impl AsyncFnMut()) {
        let began = Instant::now();
        loop {
            act().await;
            let missing = self.missing(names);
            if missing.is_empty() {
                return;
            }
            assert!(began.elapsed() < TIMEOUT, "{missing:?} stay at zero");
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }
}

impl Drop for Watcher {
    fn drop(&mut self) {
        self.end.store(true, Ordering::Release);
        let ended = self.thread.take().expect("it ends once").join();
        assert!(ended.is_ok() || std::thread::panicking(), "a page could not be read");
    }
}

/// Everything that a client can ask of a store.
async fn everyday(client: &Client) {
    client.put("a", "1").await.unwrap();
    client.get("a").await.unwrap();
    let put = |key: &str| pb::RequestOp {
        request: Some(pb::request_op::Request::RequestPut(pb::PutRequest {
            key: key.to_string().into(),
            ..Default::default()
        })),
    };
    client
        .txn(pb::TxnRequest { success: vec![put("b"), put("c")], ..Default::default() })
        .await
        .unwrap();
    let delete = pb::DeleteRangeRequest { key: "b".into(), ..Default::default() };
    client.delete_range(delete).await.unwrap();
    // One lease is kept alive and revoked, one expires.
    let mut lease = client.lease.clone();
    let grant = |ttl| pb::LeaseGrantRequest { ttl, id: 0 };
    lease.lease_grant(grant(1)).await.unwrap();
    let id = lease.lease_grant(grant(100)).await.unwrap().into_inner().id;
    let renewals = tokio_stream::iter([pb::LeaseKeepAliveRequest { id }]);
    let mut renewed = lease.lease_keep_alive(renewals).await.unwrap().into_inner();
    assert_eq!(renewed.message().await.unwrap().unwrap().ttl, 100);
    lease.lease_revoke(pb::LeaseRevokeRequest { id }).await.unwrap();

    let mut maintenance = client.maintenance.clone();
    maintenance.hash(pb::HashRequest {}).await.unwrap();
    client.hash_kv(0).await.unwrap();
    let snapshot = maintenance.snapshot(pb::SnapshotRequest {}).await.unwrap();
    let mut snapshot = snapshot.into_inner();
    while snapshot.message().await.unwrap().is_some() {}
    let revision = client.revision().await.unwrap();
    client.compact(revision).await.unwrap();
    for action in [AlarmAction::Activate, AlarmAction::Deactivate] {
        let alarm = pb::AlarmType::Corrupt as i32;
        let request = pb::AlarmRequest { action: action as i32, member_id: 1, alarm };
        maintenance.alarm(request).await.unwrap();
    }
}

/// A request to a member's peer port that says it is of the cluster, and is not what it should be.
fn garbage(to: SocketAddr, path: &str, cluster_id: u64) {
    let mut stream = TcpStream::connect(to).unwrap();
    write!(
        stream,
        "POST {path} HTTP/1.1\r\nHost: x\r\nConnection: close\r\nContent-Length: 3\r\n\
         X-Server-From: abc\r\nX-Server-Version: 3.7.1\r\nX-Min-Cluster-Version: 3.0.0\r\n\
         X-Etcd-Cluster-ID: {cluster_id:x}\r\n\r\n\u{1}\u{2}\u{3}"
    )
    .unwrap();
    let mut answer = String::new();
    stream.read_to_string(&mut answer).unwrap();
    assert!(answer.starts_with("HTTP/1.1 400"), "{answer}");
}

#[test]
fn all_metrics_move() {
    needs::require!(Slow);
    use_debug_build();
    if !failpoints::there_are(Program::from_env()) {
        return;
    }
    rig::run(async {
        // Most calls must succeed, and go to the member that led at the start. So there may be no
        // election.
        let options = Options { election_ms: Options::default().election_ms, ..Options::brisk() };
        let options = options.with(&[
            "--snapshot-count=100",
            "--snapshot-catchup-entries=20",
            "--warning-apply-duration=100us",
            // So that watchers and writes soon run out of capacity.
            "--memory-budget-bytes=67108864",
            // Otherwise a member can be added only when all connections are 5 s old.
            "--strict-reconfig-check=false",
        ]);
        let mut cluster = Cluster::start(Program::Quorate, 3, options).await;
        let learner = cluster.place_joining(&[0, 1, 2]);
        let address = |port| SocketAddr::from(([127, 0, 0, 1], port));
        let pages = cluster.members.iter().map(|member| address(member.client_port)).collect();
        let watcher = Watcher::start(pages);

        let leader = cluster.leader().await;
        let client = cluster.client(leader);
        watcher
            .moves(
                &[
                    "etcd_server_request_duration_seconds",
                    "etcd_debugging_mvcc_db_compaction_keys_total",
                    "etcd_server_slow_apply_total",
                    "quorate_overlay_writes",
                ],
                async || everyday(&client).await,
            )
            .await;

        // A watcher whose client does not read, until the stream's deadline.
        let create = pb::watch_request::RequestUnion::CreateRequest(pb::WatchCreateRequest {
            key: "!fill/".into(),
            range_end: "!fill0".into(),
            ..Default::default()
        });
        let progress = pb::watch_request::RequestUnion::ProgressRequest(Default::default());
        watcher
            .moves(
                &[
                    "etcd_debugging_mvcc_slow_watcher_total",
                    "etcd_debugging_mvcc_pending_events_total",
                    "etcd_debugging_server_watch_send_loop_progress_duration_seconds",
                    "etcd_network_server_stream_failures_total",
                ],
                async || {
                    let asked = [create.clone(), progress.clone()]
                        .map(|union| pb::WatchRequest { request_union: Some(union) });
                    let asked = tokio_stream::StreamExt::chain(
                        tokio_stream::iter(asked),
                        tokio_stream::pending(),
                    );
                    let mut request = tonic::Request::new(asked);
                    request.set_timeout(expiring(Duration::from_secs(3)));
                    let unread = client.watch.clone().watch(request).await.unwrap();
                    fill(&client, 1500, 10_000).await;
                    tokio::time::sleep(Duration::from_millis(500)).await;
                    let mut read = unread.into_inner();
                    while let Ok(Some(_)) = read.message().await {}
                },
            )
            .await;
        // The first lease has expired meanwhile.
        let expired = "etcd_debugging_server_lease_expired_total";
        watcher
            .moves(&["etcd_mvcc_db_open_read_transactions", expired], async || {
                client.hash_kv(0).await.unwrap();
            })
            .await;
        cluster.fail(leader, "defragBeforeCopy", "sleep(100)").await;
        watcher
            .moves(&["etcd_disk_defrag_inflight"], async || {
                let request = pb::DefragmentRequest {};
                client.maintenance.clone().defragment(request).await.unwrap();
            })
            .await;
        watcher
            .moves(&["etcd_server_heartbeat_send_failures_total"], async || {
                cluster.fail(leader, "raftBeforeLeaderSend", "1*sleep(200)").await;
                client.put("a", "2").await.unwrap();
            })
            .await;
        watcher
            .moves(&["etcd_server_slow_read_indexes_total"], async || {
                cluster.fail(leader, "raftBeforeLeaderSend", "1*sleep(800)").await;
                cluster.client(others(leader)[0]).get("a").await.unwrap();
            })
            .await;
        watcher
            .moves(
                &[
                    "quorate_applier_queue",
                    "etcd_server_proposals_pending",
                    "quorate_admission_waiting",
                ],
                async || {
                    // The monitor looks once a second.
                    cluster.fail(leader, "beforeApplyOneEntryNormal", "1*sleep(2500)").await;
                    let put = || client.put("a", vec![b'3'; 600_000]);
                    tokio::try_join!(put(), put()).unwrap();
                },
            )
            .await;

        // One falls behind so far that it needs a snapshot.
        let follower = others(leader)[0];
        let installing = "etcd_server_snapshot_apply_in_progress_total";
        watcher
            .moves(
                &[
                    installing,
                    "etcd_network_snapshot_send_success",
                    "etcd_network_snapshot_receive_success",
                    "etcd_snap_db_save_total_duration_seconds",
                    "etcd_network_disconnected_peers_total",
                ],
                async || {
                    cluster.fail(follower, "applyBeforeOpenSnapshot", "1*sleep(500)").await;
                    cluster.net.part(&[follower], &others(follower));
                    let leader = cluster.leader_among(&others(follower)).await;
                    fill(&cluster.client(leader), 300, 10).await;
                    cluster.net.heal();
                    wait_for("the follower to catch up", || async {
                        let read = cluster.client(follower).revision().await;
                        read.map(|_| ()).map_err(|error| error.to_string())
                    })
                    .await;
                },
            )
            .await;

        // Nothing reaches one that does not run.
        cluster.kill(follower);
        let leader = cluster.leader_among(&others(follower)).await;
        let client = cluster.client(leader);
        watcher
            .moves(&["etcd_network_peer_sent_failures_total"], async || {
                client.put("a", "4").await.unwrap();
            })
            .await;
        cluster.run(follower);
        // The learner may ask it for the members.
        cluster.wait_serving(follower).await;

        // A learner is promoted too early, and in time.
        let url = cluster.members[learner].peer_url.clone();
        let added = cluster
            .by_any("a learner to be added", |client| {
                let url = url.clone();
                async move { client.member_add(&url, true).await }
            })
            .await;
        let leader = cluster.leader().await;
        cluster.client(leader).member_promote(added.id).await.expect_err("it does not run");
        cluster.run(learner);
        watcher
            .moves(&["etcd_server_is_learner"], async || {
                let leader = cluster.leader().await;
                cluster.client(leader).revision().await.unwrap();
            })
            .await;
        cluster
            .by_any("the learner to be promoted", |client| async move {
                client.member_promote(added.id).await
            })
            .await;

        let client = cluster.client_within(leader, TIMEOUT);
        let cluster_id = client.status().await.unwrap().header.unwrap().cluster_id;
        let port = address(cluster.members[leader].peer_port);
        garbage(port, "/raft", cluster_id);
        garbage(port, "/raft/snapshot", cluster_id);

        // The probers report only every 30 s.
        watcher.moves(&["etcd_network_peer_round_trip_time_seconds"], async || {}).await;

        // The leader's disk hangs for longer than an election timeout; then it is left alone.
        for path in ["/health", "/readyz"] {
            fetch(address(cluster.members[leader].client_port), path).unwrap();
        }
        cluster.fail(leader, "walBeforeSync", "pause").await;
        cluster.client_within(leader, ATTEMPT).put("a", "4").await.ok();
        watcher.moves(&["quorate_disk_stalled", "quorate_disk_stalls_total"], async || {}).await;
        cluster.fail_no_more(leader, "walBeforeSync").await;
        for node in (0..=learner).filter(|node| *node != leader) {
            cluster.kill(node);
        }
        watcher
            .moves(
                &[
                    "etcd_server_proposals_failed_total",
                    "etcd_server_read_indexes_failed_total",
                    "etcd_server_health_failures",
                ],
                async || {
                    let (written, read) = tokio::join!(client.put("a", "5"), client.get("a"));
                    assert!(written.is_err() && read.is_err(), "it has no quorum");
                    fetch(address(cluster.members[leader].client_port), "/health").unwrap_err();
                },
            )
            .await;

        let elsewhere = |name: &str| ELSEWHERE.iter().any(|(other, _)| *other == name);
        let all: Vec<_> = described().map(|metric| metric.name).collect();
        let still = watcher.missing(&all);
        let still: BTreeSet<_> =
            still.iter().map(String::as_str).filter(|name| !elsewhere(name)).collect();
        let expected: BTreeSet<_> = AT_ZERO.iter().map(|(name, _)| *name).collect();
        assert_eq!(still, expected);
    });
}
