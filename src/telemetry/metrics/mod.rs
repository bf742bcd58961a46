//! Defines every metric in a single table (name, type, labels, buckets and help), and provides the
//! handles for updating them.
//!
//! Names, types, labels and buckets are etcd's, so that its dashboards and alerts work unchanged. A
//! gauge that etcd named `_total` stays a gauge. Quorate's own metrics begin with `quorate_`.
//!
//! Instrumented code holds a `&'static Metrics` (or an `Arc` in a test) and updates a field, which
//! is an atomic addition of a few nanoseconds. [`Metrics::render`] reads the values at scrape time,
//! so no background task is needed. registry.rs stores the samples.
//!
//! etcd's `etcd_server_go_version` and `go_*` are omitted, because Quorate has no goroutines, Go
//! heap or Go version. Only the two `go_*` metrics about threads and CPUs are kept.
//! `etcd_debugging_store_{reads,writes}_failed_total` are omitted because etcd does not export them
//! either.

mod client_certificates;
mod grpc;
mod process;
mod registry;
mod space;

use std::sync::OnceLock;

use metrics::{Counter, Gauge, Histogram};
use parking_lot::RwLock;
use quorate_proto::etcdserverpb as pb;
use quorate_proto::etcdserverpb::response_op::Response as OpResponse;
use rustc_hash::FxHashMap;

pub use client_certificates::{CertificateInUse, ClientCertificate};
pub use grpc::{CODES, CallType, GrpcCall, Method, ReceivedCounter};
pub use process::{OpenFiles, ProxyPage, anonymous_bytes, resident_bytes};
pub use registry::{CounterVec, FloatCounter, GaugeVec, HistogramVec, Registry};
pub use space::Space;

use registry::{Instrument, exponential};

/// The metrics that stay at zero, each with the reason. They are exported because etcd has them,
/// and dashboards may query them.
pub const AT_ZERO: &[(&str, &str)] = &[
    ("etcd_grpc_proxy_watchers_coalescing_total", PROXY),
    ("etcd_grpc_proxy_events_coalescing_total", PROXY),
    ("etcd_grpc_proxy_cache_keys_total", PROXY),
    ("etcd_grpc_proxy_cache_hits_total", PROXY),
    ("etcd_grpc_proxy_cache_misses_total", PROXY),
    ("etcd_debugging_disk_backend_commit_rebalance_duration_seconds", PHASES),
    ("etcd_debugging_disk_backend_commit_spill_duration_seconds", PHASES),
    ("etcd_debugging_disk_backend_commit_write_duration_seconds", PHASES),
];
const PROXY: &str = "a member is no gRPC proxy, in etcd neither";
const PHASES: &str =
    "engines have no such steps; etcd_disk_backend_commit_duration_seconds has the whole";

/// A row of the metrics table.
pub struct Description {
    pub name: &'static str,
    /// `counter`, `gauge` or `histogram`.
    pub kind: &'static str,
    pub labels: &'static [&'static str],
    pub help: &'static str,
}

/// Generates the struct of handles, and the function that registers them, from the metrics table.
macro_rules! catalogue {
    ($([$group:literal] $($(#[$doc:meta])*
       $field:ident: $type:ty = $name:literal, [$($label:literal),*], $bounds:expr, $help:literal;)*)*
    ) => {
        /// The table by group, from which docs/reference/metrics.md is generated.
        pub const CATALOGUE: &[(&str, &[Description])] = &[$(
            ($group, &[$(Description {
                name: $name,
                kind: <$type as Instrument>::KIND.name(),
                labels: &[$($label),*],
                help: $help,
            },)*]),
        )*];

        /// The handles, one per row of the table. Units are in the metric names. Label values are
        /// passed in the table's order.
        pub struct Metrics {
            $($(#[doc = concat!("`", $name, "`: ", $help)] $(#[$doc])* pub $field: $type,)*)*
            registry: Registry,
            requests: KindTable,
            applies: KindTable,
            ranges: [OnceLock<Histogram>; 2],
            clients: ClientTable,
            grpc: grpc::Table,
            client_certificates: client_certificates::Table,
        }

        impl Metrics {
            /// Registers every line of the table.
            fn registered() -> Self {
                let registry = Registry::default();
                Metrics {
                    $($($field: registry.register($name, &[$($label),*], &$bounds, $help),)*)*
                    registry,
                    requests: KindTable::default(),
                    applies: KindTable::default(),
                    ranges: Default::default(),
                    clients: ClientTable::default(),
                    grpc: grpc::Table::default(),
                    client_certificates: Default::default(),
                }
            }
        }
    };
}

const NONE: [f64; 0] = [];
const GRPC_SECONDS: [f64; 11] = [0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0];

/// Buckets for writes and fsyncs: 1 ms to 8 s.
fn disk() -> Vec<f64> {
    exponential(0.001, 2.0, 14)
}

/// Buckets for applies and reads: 0.1 ms to 52 s.
fn apply() -> Vec<f64> {
    exponential(0.0001, 2.0, 20)
}

/// Buckets for snapshot transfers: 0.1 s to 51 s.
fn transfer() -> Vec<f64> {
    exponential(0.1, 2.0, 10)
}

catalogue! {
    ["Member"]
    cluster_version: GaugeVec = "etcd_cluster_version", ["cluster_version"], NONE,
        "1 for the version that the cluster runs at (major.minor), 0 for earlier ones.";
    server_version: GaugeVec = "etcd_server_version", ["server_version"], NONE,
        "1 for the version whose behaviour this server has.";
    server_id: GaugeVec = "etcd_server_id", ["server_id"], NONE,
        "1 for the ID of this member, in hex.";
    feature_enabled: GaugeVec = "etcd_server_feature_enabled", ["name", "stage"], NONE,
        "Whether a feature gate is on (1) or off (0).";

    ["Raft"]
    has_leader: Gauge = "etcd_server_has_leader", [], NONE,
        "1 while this member knows a leader, else 0.";
    is_leader: Gauge = "etcd_server_is_leader", [], NONE,
        "1 while this member leads, else 0.";
    is_learner: Gauge = "etcd_server_is_learner", [], NONE,
        "1 while this member is a learner, else 0.";
    leader_changes: Counter = "etcd_server_leader_changes_seen_total", [], NONE,
        "Changes of leader that this member saw.";
    learner_promote_failures: CounterVec = "etcd_server_learner_promote_failures", ["Reason"], NONE,
        "Promotions of learners that failed while this member led.";
    learner_promote_successes: Counter = "etcd_server_learner_promote_successes", [], NONE,
        "Promotions of learners that succeeded while this member led.";
    heartbeat_send_failures: Counter = "etcd_server_heartbeat_send_failures_total", [], NONE,
        "Heartbeats that left later than they should, as on an overloaded leader.";
    snapshot_apply_in_progress: Gauge = "etcd_server_snapshot_apply_in_progress_total", [], NONE,
        "Snapshots being applied now: 0 or 1.";
    proposals_committed: Gauge = "etcd_server_proposals_committed_total", [], NONE,
        "Index of the last committed raft entry.";
    proposals_applied: Gauge = "etcd_server_proposals_applied_total", [], NONE,
        "Index of the last applied raft entry.";
    proposals_pending: Gauge = "etcd_server_proposals_pending", [], NONE,
        "Proposals that wait for their result.";
    proposals_failed: Counter = "etcd_server_proposals_failed_total", [], NONE,
        "Proposals that failed or timed out.";
    slow_read_indexes: Counter = "etcd_server_slow_read_indexes_total", [], NONE,
        "Read index rounds answered too late or for an older request.";
    read_indexes_failed: Counter = "etcd_server_read_indexes_failed_total", [], NONE,
        "Read index rounds that failed.";

    ["Requests and health checks"]
    // Use `request_seconds`, `apply_seconds` and `range_seconds` to get the series of these
    // histograms.
    request_duration: HistogramVec = "etcd_server_request_duration_seconds", ["type", "success"],
        exponential(0.001, 2.0, 14),
        "Time from receiving a request to its answer, consensus included.";
    apply_duration: HistogramVec = "etcd_server_apply_duration_seconds",
        ["version", "op", "success"], apply(),
        "Time to apply an entry to the store.";
    range_duration: HistogramVec = "etcd_server_range_duration_seconds", ["success"], apply(),
        "Time to read a range from the store.";
    slow_apply: Counter = "etcd_server_slow_apply_total", [], NONE,
        "Entries whose application took longer than warning-apply-duration.";
    quota_backend_bytes: Gauge = "etcd_server_quota_backend_bytes", [], NONE,
        "Bytes to which etcd_mvcc_db_total_size_in_bytes may come before the store takes no more writes.";
    client_requests: CounterVec = "etcd_server_client_requests_total",
        ["type", "client_api_version"], NONE,
        "Calls by kind (unary, stream) and by the API version that the client names.";
    health_success: Counter = "etcd_server_health_success", [], NONE,
        "Requests to /health answered healthy.";
    health_failures: Counter = "etcd_server_health_failures", [], NONE,
        "Requests to /health answered unhealthy.";
    healthcheck: GaugeVec = "etcd_server_healthcheck", ["type", "name"], NONE,
        "Result of the last run of a livez or readyz check: 1 for success, 0 for an error.";
    healthchecks: CounterVec = "etcd_server_healthchecks_total", ["type", "name", "status"], NONE,
        "Runs of livez and readyz checks by result.";

    ["Network"]
    // Use `peer` to get the series of one peer.
    known_peers: GaugeVec = "etcd_network_known_peers", ["Local", "Remote"], NONE,
        "1 for each member of the cluster, 0 for a removed one.";
    active_peers: GaugeVec = "etcd_network_active_peers", ["Local", "Remote"], NONE,
        "Connections of this member to a peer.";
    disconnected_peers: CounterVec = "etcd_network_disconnected_peers_total", ["Local", "Remote"],
        NONE, "Losses of the connection to a peer.";
    peer_sent_bytes: CounterVec = "etcd_network_peer_sent_bytes_total", ["To"], NONE,
        "Bytes of raft messages sent to a peer.";
    peer_received_bytes: CounterVec = "etcd_network_peer_received_bytes_total", ["From"], NONE,
        "Bytes of raft messages received from a peer.";
    peer_sent_failures: CounterVec = "etcd_network_peer_sent_failures_total", ["To"], NONE,
        "Raft messages that could not be sent to a peer.";
    peer_received_failures: CounterVec = "etcd_network_peer_received_failures_total", ["From"],
        NONE, "Raft messages from an address that could not be taken in.";
    peer_round_trip: HistogramVec = "etcd_network_peer_round_trip_time_seconds", ["To"],
        exponential(0.0001, 2.0, 16), "Round trip of a probe to a peer.";
    snapshot_send_success: CounterVec = "etcd_network_snapshot_send_success", ["To"], NONE,
        "Snapshots sent to a peer.";
    snapshot_send_failures: CounterVec = "etcd_network_snapshot_send_failures", ["To"], NONE,
        "Snapshots that could not be sent to a peer.";
    snapshot_send_inflights: GaugeVec = "etcd_network_snapshot_send_inflights_total", ["To"], NONE,
        "Snapshots being sent to a peer now.";
    snapshot_send_seconds: HistogramVec = "etcd_network_snapshot_send_total_duration_seconds",
        ["To"], transfer(), "Time to send a whole snapshot.";
    snapshot_receive_success: CounterVec = "etcd_network_snapshot_receive_success", ["From"], NONE,
        "Snapshots received from a peer.";
    snapshot_receive_failures: CounterVec = "etcd_network_snapshot_receive_failures", ["From"],
        NONE, "Snapshots from a peer that could not be received.";
    snapshot_receive_inflights: GaugeVec = "etcd_network_snapshot_receive_inflights_total",
        ["From"], NONE, "Snapshots being received from a peer now.";
    snapshot_receive_seconds: HistogramVec =
        "etcd_network_snapshot_receive_total_duration_seconds", ["From"], transfer(),
        "Time to receive a whole snapshot.";
    client_sent_bytes: Counter = "etcd_network_client_grpc_sent_bytes_total", [], NONE,
        "Bytes of gRPC messages sent to clients.";
    client_received_bytes: Counter = "etcd_network_client_grpc_received_bytes_total", [], NONE,
        "Bytes of gRPC messages received from clients.";
    stream_failures: CounterVec = "etcd_network_server_stream_failures_total", ["Type", "API"],
        NONE, "Failures to send or receive on a stream of the watch or lease-keepalive API.";

    ["WAL and disk"]
    wal_fsync_seconds: Histogram = "etcd_disk_wal_fsync_duration_seconds", [], disk(),
        "Time of a WAL fdatasync, with the writes that it covers.";
    wal_write_seconds: Histogram = "etcd_disk_wal_write_duration_seconds", [], disk(),
        "Time of a WAL write call.";
    wal_write_bytes: Gauge = "etcd_disk_wal_write_bytes_total", [], NONE,
        "Bytes written to the WAL.";
    backend_commit_seconds: Histogram = "etcd_disk_backend_commit_duration_seconds", [], disk(),
        "Time of a commit of the storage engine.";
    backend_defrag_seconds: Histogram = "etcd_disk_backend_defrag_duration_seconds", [],
        exponential(0.1, 2.0, 13), "Time of a defragmentation.";
    backend_snapshot_seconds: Histogram = "etcd_disk_backend_snapshot_duration_seconds", [],
        exponential(0.01, 2.0, 17), "Time to stream a snapshot out of the storage engine.";
    defrag_inflight: Gauge = "etcd_disk_defrag_inflight", [], NONE,
        "1 during a defragmentation, else 0.";
    snap_fsync_seconds: Histogram = "etcd_snap_fsync_duration_seconds", [], disk(),
        "Time of the fsync of a .snap file.";
    snap_db_fsync_seconds: Histogram = "etcd_snap_db_fsync_duration_seconds", [], disk(),
        "Time of the fsync of a .snap.db file.";
    snap_db_save_seconds: Histogram = "etcd_snap_db_save_total_duration_seconds", [], transfer(),
        "Time to receive and save a .snap.db file.";
    snap_marshal_seconds: Histogram = "etcd_debugging_snap_save_marshalling_duration_seconds", [],
        disk(), "Time to encode a .snap file.";
    snap_save_seconds: Histogram = "etcd_debugging_snap_save_total_duration_seconds", [], disk(),
        "Time to encode and save a .snap file.";
    commit_rebalance_seconds: Histogram =
        "etcd_debugging_disk_backend_commit_rebalance_duration_seconds", [], disk(),
        "Time that a commit spends merging pages; always 0 here.";
    commit_spill_seconds: Histogram = "etcd_debugging_disk_backend_commit_spill_duration_seconds",
        [], disk(), "Time that a commit spends laying out pages; always 0 here.";
    commit_write_seconds: Histogram = "etcd_debugging_disk_backend_commit_write_duration_seconds",
        [], disk(), "Time that a commit spends writing pages; always 0 here.";

    ["MVCC store"]
    mvcc_range: Counter = "etcd_mvcc_range_total", [], NONE, "Ranges read.";
    mvcc_put: Counter = "etcd_mvcc_put_total", [], NONE, "Keys put.";
    mvcc_delete: Counter = "etcd_mvcc_delete_total", [], NONE, "Ranges deleted.";
    mvcc_txn: Counter = "etcd_mvcc_txn_total", [], NONE,
        "Transactions of more than one operation.";
    db_size: Gauge = "etcd_mvcc_db_total_size_in_bytes", [], NONE,
        "Bytes that the storage engine occupies.";
    db_size_in_use: Gauge = "etcd_mvcc_db_total_size_in_use_in_bytes", [], NONE,
        "Bytes of the storage engine that a defragmentation cannot free.";
    db_open_read_txns: Gauge = "etcd_mvcc_db_open_read_transactions", [], NONE,
        "Read views of the storage engine that snapshots and hashes hold open.";
    hash_seconds: Histogram = "etcd_mvcc_hash_duration_seconds", [], exponential(0.01, 2.0, 15),
        "Time to hash the whole store.";
    hash_rev_seconds: Histogram = "etcd_mvcc_hash_rev_duration_seconds", [],
        exponential(0.01, 2.0, 15), "Time to hash the store up to a revision.";
    keys: Gauge = "etcd_debugging_mvcc_keys_total", [], NONE, "Live keys.";
    watch_streams: Gauge = "etcd_debugging_mvcc_watch_stream_total", [], NONE,
        "Open watch streams.";
    watchers: Gauge = "etcd_debugging_mvcc_watcher_total", [], NONE, "Watchers.";
    slow_watchers: Gauge = "etcd_debugging_mvcc_slow_watcher_total", [], NONE,
        "Watchers that are unsynced: behind the store's revision.";
    events: Counter = "etcd_debugging_mvcc_events_total", [], NONE, "Events sent to watchers.";
    pending_events: Gauge = "etcd_debugging_mvcc_pending_events_total", [], NONE,
        "Events that wait to be sent.";
    index_compaction_pause_ms: Histogram =
        "etcd_debugging_mvcc_index_compaction_pause_duration_milliseconds", [],
        exponential(0.5, 2.0, 14), "Pause that compaction of the key index causes.";
    db_compaction_pause_ms: Histogram =
        "etcd_debugging_mvcc_db_compaction_pause_duration_milliseconds", [],
        exponential(1.0, 2.0, 13), "Pause that one batch of a compaction causes.";
    db_compaction_ms: Histogram = "etcd_debugging_mvcc_db_compaction_total_duration_milliseconds",
        [], exponential(100.0, 2.0, 14), "Time of a whole compaction.";
    db_compaction_last: Gauge = "etcd_debugging_mvcc_db_compaction_last", [], NONE,
        "Unix time of the last compaction, 0 if there was none since the start.";
    db_compaction_keys: Counter = "etcd_debugging_mvcc_db_compaction_keys_total", [], NONE,
        "MVCC revisions that compaction removed.";
    current_revision: Gauge = "etcd_debugging_mvcc_current_revision", [], NONE,
        "Current MVCC revision.";
    compact_revision: Gauge = "etcd_debugging_mvcc_compact_revision", [], NONE,
        "MVCC revision up to which the store is compacted, -1 if it never was.";
    total_put_size: Gauge = "etcd_debugging_mvcc_total_put_size_in_bytes", [], NONE,
        "Bytes of all keys and values put.";
    auth_revision: Gauge = "etcd_debugging_auth_revision", [], NONE,
        "Revision of the auth store.";
    alarms: GaugeVec = "etcd_debugging_server_alarms", ["server_id", "alarm_type"], NONE,
        "1 for an active alarm.";

    ["Leases and watch streams"]
    lease_granted: Counter = "etcd_debugging_lease_granted_total", [], NONE, "Leases granted.";
    lease_revoked: Counter = "etcd_debugging_lease_revoked_total", [], NONE, "Leases revoked.";
    lease_renewed: Counter = "etcd_debugging_lease_renewed_total", [], NONE,
        "Leases renewed while this member led.";
    lease_ttl_seconds: Histogram = "etcd_debugging_lease_ttl_total", [],
        exponential(1.0, 2.0, 24), "TTLs of granted leases in seconds.";
    lease_expired: Counter = "etcd_debugging_server_lease_expired_total", [], NONE,
        "Expired leases that were revoked.";
    watch_loop_stream_seconds: Histogram =
        "etcd_debugging_server_watch_send_loop_watch_stream_duration_seconds", [], disk(),
        "Time to send one watch response.";
    watch_loop_event_seconds: Histogram =
        "etcd_debugging_server_watch_send_loop_watch_stream_duration_per_event_seconds", [], disk(),
        "Time to send one watch response, divided by its events.";
    watch_loop_control_seconds: Histogram =
        "etcd_debugging_server_watch_send_loop_control_stream_duration_seconds", [], disk(),
        "Time to send one created or canceled response.";
    watch_loop_progress_seconds: Histogram =
        "etcd_debugging_server_watch_send_loop_progress_duration_seconds", [], disk(),
        "Time to send one progress notification.";

    ["v2 API"]
    // etcd exports these HTTP metrics only up to 3.5.
    http_received: CounterVec = "etcd_http_received_total", ["method"], NONE,
        "Requests for keys of the v2 API that were well formed and permitted, without watches.";
    http_failed: CounterVec = "etcd_http_failed_total", ["method", "code"], NONE,
        "Requests for keys of the v2 API that failed, by HTTP status.";
    http_seconds: HistogramVec = "etcd_http_successful_duration_seconds", ["method"],
        exponential(0.0005, 2.0, 13), "Time to answer requests for keys of the v2 API that succeeded.";

    // Every etcd release exports these v2 store metrics, and the proxy metrics below.
    store_reads: CounterVec = "etcd_debugging_store_reads_total", ["action"], NONE,
        "Reads of the v2 store.";
    store_writes: CounterVec = "etcd_debugging_store_writes_total", ["action"], NONE,
        "Writes to the v2 store.";
    store_expires: Counter = "etcd_debugging_store_expires_total", [], NONE,
        "Keys of the v2 store that expired.";
    store_watch_requests: Counter = "etcd_debugging_store_watch_requests_total", [], NONE,
        "Watches of the v2 store that were asked for.";
    store_watchers: Gauge = "etcd_debugging_store_watchers", [], NONE,
        "Watchers of the v2 store.";

    ["gRPC proxy"]
    proxy_watchers_coalescing: Gauge = "etcd_grpc_proxy_watchers_coalescing_total", [], NONE,
        "Watchers of the gRPC proxy that share a stream.";
    proxy_events_coalescing: Counter = "etcd_grpc_proxy_events_coalescing_total", [], NONE,
        "Events that the gRPC proxy did not have to receive again.";
    proxy_cache_keys: Gauge = "etcd_grpc_proxy_cache_keys_total", [], NONE,
        "Answers in the gRPC proxy's cache.";
    proxy_cache_hits: Gauge = "etcd_grpc_proxy_cache_hits_total", [], NONE,
        "Requests that the gRPC proxy's cache answered.";
    proxy_cache_misses: Gauge = "etcd_grpc_proxy_cache_misses_total", [], NONE,
        "Requests that the gRPC proxy's cache could not answer.";

    ["gRPC"]
    // `GrpcCall` updates these metrics for each call.
    grpc_started: CounterVec = "grpc_server_started_total",
        ["grpc_type", "grpc_service", "grpc_method"], NONE, "Calls started.";
    grpc_handled: CounterVec = "grpc_server_handled_total",
        ["grpc_type", "grpc_service", "grpc_method", "grpc_code"], NONE,
        "Calls finished, by status code.";
    grpc_received: CounterVec = "grpc_server_msg_received_total",
        ["grpc_type", "grpc_service", "grpc_method"], NONE, "Messages received in calls.";
    grpc_sent: CounterVec = "grpc_server_msg_sent_total",
        ["grpc_type", "grpc_service", "grpc_method"], NONE, "Messages sent in calls.";
    grpc_handling_seconds: HistogramVec = "grpc_server_handling_seconds",
        ["grpc_type", "grpc_service", "grpc_method"], GRPC_SECONDS,
        "Time from the start of a call to its end (metrics=extensive).";

    ["Scrapes"]
    scrapes: CounterVec = "promhttp_metric_handler_requests_total", ["code"], NONE,
        "Scrapes by HTTP status.";
    scrapes_in_flight: Gauge = "promhttp_metric_handler_requests_in_flight", [], NONE,
        "Scrapes being answered now.";

    ["Process"]
    // `render` reads these values from the operating system.
    fd_used: Gauge = "os_fd_used", [], NONE, "Open file descriptors.";
    fd_limit: Gauge = "os_fd_limit", [], NONE, "File descriptors that may be open.";
    process_cpu_seconds: FloatCounter = "process_cpu_seconds_total", [], NONE,
        "CPU time, user and system.";
    process_open_fds: Gauge = "process_open_fds", [], NONE, "Open file descriptors.";
    process_max_fds: Gauge = "process_max_fds", [], NONE, "File descriptors that may be open.";
    process_resident_bytes: Gauge = "process_resident_memory_bytes", [], NONE,
        "Resident memory (RSS).";
    process_virtual_bytes: Gauge = "process_virtual_memory_bytes", [], NONE,
        "Address space in use.";
    process_virtual_max_bytes: Gauge = "process_virtual_memory_max_bytes", [], NONE,
        "Address space that may be used.";
    process_start_time: Gauge = "process_start_time_seconds", [], NONE,
        "Unix time of the start.";
    process_network_received: FloatCounter = "process_network_receive_bytes_total", [], NONE,
        "Bytes that the network namespace of the process received over IP.";
    process_network_sent: FloatCounter = "process_network_transmit_bytes_total", [], NONE,
        "Bytes that the network namespace of the process sent over IP.";
    threads: Gauge = "go_threads", [], NONE, "Threads of the operating system.";
    cpus: Gauge = "go_sched_gomaxprocs_threads", [], NONE,
        "CPUs that the process may use.";

    ["Quorate: storage"]
    db_live_bytes: Gauge = "quorate_db_live_bytes", [], NONE,
        "Bytes of the storage engine that hold data, MVCC history included. Values count uncompressed.";
    db_stored_bytes: Gauge = "quorate_db_stored_bytes", [], NONE,
        "What the live bytes take in the storage engine: less if it compresses values.";
    db_dictionaries: Gauge = "quorate_db_dictionaries", [], NONE,
        "Compression dictionaries in the storage engine. At 24, none is learned until a compaction or a defragmentation frees one.";
    db_physical_bytes: Gauge = "quorate_db_physical_bytes", [], NONE,
        "Bytes that the storage engine takes from the disk.";
    quota_live_bytes: Gauge = "quorate_quota_live_bytes", [], NONE,
        "Live bytes at which the store takes no more writes (quota-backend-bytes); -1 without a limit.";
    quota_physical_bytes: Gauge = "quorate_quota_physical_bytes", [], NONE,
        "Physical bytes at which the store takes no more writes; -1 without a limit.";
    wal_batch_entries: Histogram = "quorate_wal_batch_entries", [], exponential(1.0, 2.0, 14),
        "Size of a group commit: entries that one WAL fdatasync made durable.";
    disk_stalled: Gauge = "quorate_disk_stalled", [], NONE,
        "1 while the WAL has waited for the disk longer than an election timeout, the engine's disk is stalled, or either waits for space, else 0.";
    data_disk_stalled: Gauge = "quorate_data_disk_stalled", [], NONE,
        "1 while a commit of the storage engine is more than five election timeouts late, else 0.";
    disk_probes: Counter = "quorate_disk_probes_total", [], NONE,
        "Times that this member has proved a write on each of its disks, because a maintenance command asked.";
    disk_stalls: Counter = "quorate_disk_stalls_total", [], NONE,
        "Times that the WAL waited for the disk longer than an election timeout.";
    wal_lag_seconds: Gauge = "quorate_wal_lag_seconds", [], NONE,
        "Median time from a commit until this member's WAL had synced it, over the last 10 seconds.";
    wal_unsynced_entries: Gauge = "quorate_wal_unsynced_entries", [], NONE,
        "Committed entries that this member knows of, but its WAL has not synced.";
    disk_free_bytes: GaugeVec = "quorate_disk_free_bytes", ["dir"], NONE,
        "Bytes that this process can write to the file system under the engine's files (data) and the WAL directory (wal).";
    disk_size_bytes: GaugeVec = "quorate_disk_size_bytes", ["dir"], NONE,
        "Size of the file system under the engine's files (data) and the WAL directory (wal).";
    disk_free_inodes: GaugeVec = "quorate_disk_free_inodes", ["dir"], NONE,
        "Free inodes of the file system under the engine's files (data) and the WAL directory (wal); -1 without a limit.";
    disk_room_bytes: Gauge = "quorate_disk_room_bytes", [], NONE,
        "Bytes that can still be written before this member is short of disk space, with the free pages that count as room; -1 if unknown.";
    disk_copy_room_bytes: Gauge = "quorate_disk_copy_room_bytes", [], NONE,
        "The largest copy that a defragmentation may make on this member's disk; -1 if unknown.";
    disk_snapshot_room_bytes: Gauge = "quorate_disk_snapshot_room_bytes", [], NONE,
        "The largest snapshot that this member's disk can receive; -1 if unknown.";
    disk_returnable_bytes: Gauge = "quorate_disk_returnable_bytes", [], NONE,
        "About the least that a defragmentation would now return to the file system; -1 if it has no room.";
    disk_missing_bytes: Gauge = "quorate_disk_missing_bytes", [], NONE,
        "Bytes that the disk of this member's data has to gain until it is no longer short of space.";
    disk_ends_snapshots: Gauge = "quorate_disk_ends_snapshots", [], NONE,
        "1 if this member has given up sending a snapshot for lack of disk space, and still lacks it, else 0.";
    disk_short: Gauge = "quorate_disk_short", [], NONE,
        "1 while this member is short of disk space (disk-reserve-bytes), else 0.";
    disk_waiting: Gauge = "quorate_disk_waiting", [], NONE,
        "1 while a write of the WAL or the engine waits for space on a full disk, else 0.";
    isolated: Gauge = "quorate_isolated", [], NONE,
        "1 while this member cannot serve, because it reaches neither a leader nor a quorum, else 0.";
    voters: Gauge = "quorate_voters", [], NONE,
        "The voters of the cluster, as this member knows them.";
    voters_reachable: Gauge = "quorate_voters_reachable", [], NONE,
        "The voters to which this member is connected, with itself if it is one.";
    leader_moves: CounterVec = "quorate_leader_moves_total", ["cause"], NONE,
        "Fast elections that this member won (link_down), and transfers that it began (stalled_disk, stalled_apply, full_disk, slow_disk, priority).";
    proposals_retried: Counter = "quorate_proposals_retried_total", [], NONE,
        "Writes that were proposed again, because they were lost in a leader change.";
    compaction_pending_since: Gauge = "quorate_compaction_pending_since_timestamp_seconds", [], NONE,
        "Unix time at which the oldest unfinished compaction was queued, 0 if there is none.";
    overlay_writes: Gauge = "quorate_overlay_writes", [], NONE,
        "Writes that are applied but not yet in a commit of the storage engine.";
    applier_queue: Gauge = "quorate_applier_queue", [], NONE,
        "Committed entries that wait to be applied.";
    build_info: GaugeVec = "quorate_build_info", ["version"], NONE,
        "1 for the release of Quorate that runs.";
    process_info: GaugeVec = "quorate_process_info", ["process"], NONE,
        "1 for the random ID of this process, which tells it from another with the same member ID.";
    peer_process: GaugeVec = "quorate_peer_process_info", ["peer", "process"], NONE,
        "1 for each process that acts as a connected peer. The ID is all zeros for etcd.";
    configured_peer_url: GaugeVec = "quorate_configured_peer_url_info", ["url"], NONE,
        "1 for each URL of --initial-advertise-peer-urls, unless a later start has left that setting out.";
    started_alone: Gauge = "quorate_started_without_listed_peers", [], NONE,
        "1 if this member has started as the only one, although --initial-cluster names others and none was removed.";
    election_timeout: Gauge = "quorate_election_timeout_seconds", [], NONE,
        "The value of --election-timeout.";
    cluster_version_held: Gauge = "quorate_cluster_version_held", [], NONE,
        "1 while this member holds the cluster version, by default or by a setting.";
    founds_alone: Gauge = "quorate_would_found_alone", [], NONE,
        "1 if this member's settings would found a cluster of one in an empty data directory.";
    started_forced: Gauge = "quorate_started_with_force_new_cluster", [], NONE,
        "1 if this process was started with --force-new-cluster, whether or not that took effect.";
    would_force: Gauge = "quorate_would_force_new_cluster", [], NONE,
        "1 if a start with the flags of this process would obey --force-new-cluster although the cluster has grown.";
    v2_used: Gauge = "quorate_v2_has_keys", [], NONE,
        "1 if the store has keys, users or roles of the v2 API, which etcd 3.6 and later refuse.";
    engine_info: GaugeVec = "quorate_engine_info", ["engine"], NONE,
        "1 for the storage engine in use.";
    engine_has_checksums: Gauge = "quorate_engine_has_checksums", [], NONE,
        "1 if checksums cover all data of the storage engine; 0 while they are added, and for the engine memory.";

    ["Quorate: configuration"]
    config_restart_pending: GaugeVec = "quorate_config_restart_pending", ["key"], NONE,
        "1 for each key that the last reload of the configuration file found changed, and that waits for a restart.";
    config_file_unusable: Gauge = "quorate_config_file_unusable", [], NONE,
        "1 if the last reload of the configuration file has found an error, so that a start would fail too.";

    ["Quorate: clients"]
    // Use `response_seconds` to get the series of a method.
    response_duration: HistogramVec = "quorate_request_duration_seconds", ["method"], exponential(0.001, 2.0, 16),
        "Time from the headers of a request until the last byte of its response was sent, over gRPC, JSON and v2. Watches, keep-alives, snapshots and waits for locks do not count.";
    top_cost: GaugeVec = "quorate_top_cost_ratio", ["by", "name"], NONE,
        "Share of this member's work in the last 30 to 60 seconds, for each of the ten costliest names (--metrics-top-clients); by is user, address or prefix.";
    top_requests: GaugeVec = "quorate_top_requests_per_second", ["by", "name"], NONE,
        "The requests of such a name.";
    top_bytes: GaugeVec = "quorate_top_bytes_per_second", ["by", "name"], NONE,
        "The bytes that were received, read and sent for such a name.";

    ["Quorate: scrubs and repair"]
    last_scrub: Gauge = "quorate_scrub_last_success_timestamp_seconds", [], NONE,
        "Unix time at which the last scrub ended with all files sound; 0 if there was none.";
    scrub_bytes: CounterVec = "quorate_scrub_read_bytes_total", ["part"], NONE,
        "Bytes that scrubs have read; part is engine, wal or snapshot.";
    scrub_damage: CounterVec = "quorate_scrub_findings_total", ["part"], NONE,
        "Damaged files that scrubs have found; part is engine, wal or snapshot.";
    scrub_unrepaired: Gauge = "quorate_scrub_unrepaired", [], NONE,
        "1 while this member runs with files that a scrub has found damaged, else 0.";
    member_diverged: Gauge = "quorate_member_diverged", [], NONE,
        "1 while a majority of the voters has other data than this member, else 0.";
    members_differ: Gauge = "quorate_members_differ", [], NONE,
        "1 if this member's last comparison found a difference between any members, else 0.";
    comparisons: CounterVec = "quorate_comparisons_total", ["result"], NONE,
        "Comparisons of this member with its peers; result is equal, partial or different.";
    repairing: Gauge = "quorate_repair_in_progress", [], NONE,
        "1 while this member is damaged and waits for a copy from a peer, or receives it, else 0.";
    repairs: CounterVec = "quorate_repairs_total", ["kind"], NONE,
        "Repairs of this data directory from a peer; kind is engine, diverged or wal.";
    last_repair: Gauge = "quorate_repair_last_timestamp_seconds", [], NONE,
        "Unix time of the last repair of this data directory; 0 if there was none.";
    transfer_bytes: GaugeVec = "quorate_snapshot_transfer_bytes", ["direction", "peer"], NONE,
        "Bytes so far of the snapshot or repair copy that is being sent to or received from a peer; 0 if there is none.";
    transfer_size_bytes: GaugeVec = "quorate_snapshot_transfer_size_bytes", ["direction", "peer"], NONE,
        "The size of that snapshot, which may be an estimate; 0 if there is none.";
    repair_copies: CounterVec = "quorate_repair_copies_sent_total", ["result"], NONE,
        "Copies of the data that damaged peers asked for; result is done or failed.";

    ["Quorate: backup"]
    backup_enabled: Gauge = "quorate_backup_enabled", [], NONE,
        "1 if this member has --backup-to, else 0.";
    backup_shipping: Gauge = "quorate_backup_shipping", [], NONE,
        "1 while this member is the one that ships the backup, else 0.";
    backup_unshipped_age: Gauge = "quorate_backup_unshipped_age_seconds", [], NONE,
        "Age of the oldest write that this member does not know to be restorable; 0 if there is none.";
    backup_backlog: Gauge = "quorate_backup_backlog_bytes", [], NONE,
        "Memory of the entries that this member does not know to be shipped.";
    backup_last_snapshot: Gauge = "quorate_backup_last_snapshot_timestamp_seconds", [], NONE,
        "Unix time of the newest snapshot in the backup that this member knows of; 0 if there is none.";
    backup_uploaded: Counter = "quorate_backup_uploaded_bytes_total", [], NONE,
        "Bytes of segments, merges and snapshots that this member has written to the backup's store.";
    backup_gaps: Counter = "quorate_backup_gaps_total", [], NONE,
        "Times that the backup had to begin a new history, after a gap, a conflict with another cluster, or a founding beside an earlier history.";
    backup_failures: Counter = "quorate_backup_failures_total", [], NONE,
        "Attempts to ship, to take a snapshot, to merge, to check or to delete that have failed.";
    backup_flaws: Counter = "quorate_backup_flaws_total", [], NONE,
        "Times that this member has found an object of the backup missing, damaged or archived.";
    backup_rivals: Gauge = "quorate_backup_rival_histories", [], NONE,
        "Open histories in the store besides this cluster's, and unreadable records. Above 0, a restore asks which history is meant. Set on the member that ships.";
    backup_open: GaugeVec = "quorate_backup_open_history_info", ["history", "cluster_id", "members"], NONE,
        "Each open history, while there are several: 1 for that of this cluster, and 0 for the others.";
    backup_open_first: GaugeVec = "quorate_backup_open_history_first_timestamp_seconds", ["history"], NONE,
        "Unix time of the oldest snapshot of such a history.";
    backup_open_last: GaugeVec = "quorate_backup_open_history_last_timestamp_seconds", ["history"], NONE,
        "Unix time of its last entry.";
    backup_open_revision: GaugeVec = "quorate_backup_open_history_revision", ["history"], NONE,
        "Its last revision.";
    backup_open_keys: GaugeVec = "quorate_backup_open_history_keys", ["history"], NONE,
        "Its number of keys at that revision.";
    backup_restorable: Gauge = "quorate_backup_restorable_timestamp_seconds", [], NONE,
        "Unix time of the newest state that this member knows to be restorable; 0 if its history has no snapshot.";
    backup_last_check: Gauge = "quorate_backup_last_check_timestamp_seconds", [], NONE,
        "Unix time of the last check that found all that a restore of the newest state reads; 0 if none is known. Current on the member that ships.";
    backup_checksums: Gauge = "quorate_backup_checksums_timestamp_seconds", [], NONE,
        "Unix time since which each object of the last check was written, or read with right checksums; 0 if no check is known.";

    ["Quorate: audit log"]
    audit_written: Counter = "quorate_audit_lines_written_total", [], NONE,
        "Lines written to the audit log.";
    older_etcd_refusals: CounterVec = "quorate_older_etcd_refusals_total", ["change"], NONE,
        "Refused calls that an older etcd allows, by the change in docs/operations/migration.md.";
    audit_dropped: Counter = "quorate_audit_lines_dropped_total", [], NONE,
        "Lines that the audit log lacks because its disk was too slow or full.";
    audit_refused: Counter = "quorate_audit_requests_refused_total", [], NONE,
        "Requests refused because the audit log could not be written (audit-log-strict).";
    audit_pending_since: Gauge = "quorate_audit_pending_since_timestamp_seconds", [], NONE,
        "Unix time since which a write to the audit log hangs or fails; 0 between writes.";

    ["Quorate: memory and backpressure"]
    memory_budget: GaugeVec = "quorate_memory_budget_bytes", ["share"], NONE,
        "Size of each share of the memory budget.";
    memory_used: GaugeVec = "quorate_memory_used_bytes", ["share"], NONE,
        "Bytes in use of each share of the memory budget.";
    admission_waiting: GaugeVec = "quorate_admission_waiting", ["queue"], NONE,
        "Requests under backpressure: they wait for memory or for a reader thread.";
    admission_wait_seconds: HistogramVec = "quorate_admission_wait_seconds", ["queue"], exponential(0.001, 4.0, 9),
        "Time that requests under backpressure waited in the queue.";
    connections_closed_for_room: Counter = "quorate_connections_closed_for_room_total", [], NONE,
        "Client connections closed because they held up memory, calls or descriptors that others needed.";

    ["Quorate: limits"]
    limit_rules: GaugeVec = "quorate_limit_rules", ["origin"], NONE,
        "Rules in force; origin is file or temporary.";
    limit_rule_info: GaugeVec = "quorate_limit_rule_info", ["rule", "mode"], NONE,
        "1 for each rule in force; mode is warn, block, or enforce for any other.";
    limit_digest: Gauge = "quorate_limit_rules_digest", [], NONE,
        "A number that is equal on members with equal rules; 0 without any.";
    limit_file_unusable: Gauge = "quorate_limit_file_unusable", [], NONE,
        "1 if the limits file has changed and cannot be used; its earlier rules stay in force.";
    limit_used: GaugeVec = "quorate_limit_used_ratio", ["rule", "limit"], NONE,
        "Share of a limit that its fullest directory, user or address uses. A rate also counts refused requests, so it can pass 1.";
    limit_requests: CounterVec = "quorate_limit_requests_total", ["rule", "result"], NONE,
        "Requests that have exceeded a rule; result is refused, delayed, or warned for a rule that only warns.";
    limit_last_refusal: GaugeVec = "quorate_limit_last_refusal_timestamp_seconds", ["rule"], NONE,
        "Unix time at which a rule has last refused a request; 0 if it never has.";

    ["Quorate: TLS"]
    tls_certificate_expiry: GaugeVec = "quorate_tls_certificate_expiry_timestamp_seconds",
        ["side", "use"], NONE,
        "Unix time at which a certificate of this member expires; side is client or peer, use is server \
         for the certificate of incoming connections, client for that of outgoing connections.";
    tls_ca_expiry: GaugeVec = "quorate_tls_ca_expiry_timestamp_seconds", ["side", "use"], NONE,
        "Unix time at which the first CA or intermediate of a chain expires, or 0; use is server or client \
         for this member's own certificates, and remote for those of recent connections.";
    tls_remote_expiry: GaugeVec = "quorate_tls_remote_certificate_expiry_timestamp_seconds", ["side"], NONE,
        "Unix time at which the first certificate expires of the clients or peers that are connected, or \
         were in the last hour; 0 without any.";
    tls_certificate_invalid: GaugeVec = "quorate_tls_certificate_invalid", ["side", "use", "reason"], NONE,
        "1 if others would refuse a certificate of this member; reason is dates, name, usage, signature, \
         issuer or other.";
    peer_reconnectable: GaugeVec = "quorate_peer_reconnectable", ["To"], NONE,
        "1 while a peer answers probes, and 0 after two failures in a row. Over TLS, a probe makes a new handshake every 4 s.";
    tls_reloads: CounterVec = "quorate_tls_reloads_total", ["side", "file", "result"], NONE,
        "TLS files that changed and were reloaded; result is done or failed.";
    tls_files_unusable: GaugeVec = "quorate_tls_files_unusable", ["side", "file"], NONE,
        "TLS files that have changed and cannot be used; the old content is used instead.";
    tls_handshakes: CounterVec = "quorate_tls_handshakes_total", ["side", "result"], NONE,
        "TLS handshakes of incoming connections; result is done, failed or cut_off.";
}

impl Metrics {
    /// Creates a set of metrics independent of [`Metrics::global`]. It contains every series that
    /// etcd exports as zero at startup.
    #[allow(clippy::new_without_default, reason = "a process has one: see global")]
    pub fn new() -> Self {
        let metrics = Metrics::registered();
        for code in ["200", "500", "503"] {
            metrics.scrapes.with(&[code]).increment(0);
        }
        metrics.touch_grpc();
        metrics
    }

    /// Returns the process-wide metrics, which are also the recorder for the `metrics` facade's
    /// macros.
    ///
    /// # Panics
    /// At the first call, if something else has installed a recorder.
    pub fn global() -> &'static Metrics {
        static GLOBAL: OnceLock<Metrics> = OnceLock::new();
        GLOBAL.get_or_init(|| {
            let metrics = Metrics::new();
            metrics::set_global_recorder(metrics.registry.clone())
                .expect("no other recorder is installed");
            metrics
        })
    }

    /// Renders the `/metrics` page in Prometheus' text format 0.0.4, in the same order as etcd.
    /// Reads a few files in /proc first, and takes well under a millisecond.
    pub fn render(&self) -> String {
        self.refresh_process();
        self.refresh_client_certificates();
        self.registry.render()
    }

    /// `etcd_server_request_duration_seconds` of one kind of request.
    pub fn request_seconds(&self, kind: RequestKind, success: bool) -> &Histogram {
        self.requests.get(kind, success, || {
            self.request_duration.with(&[kind.request_type(), flag(success)])
        })
    }

    /// `etcd_server_apply_duration_seconds` of one kind of entry. As in etcd, an entry that
    /// requests a compacted revision counts as a success.
    pub fn apply_seconds(&self, kind: RequestKind, success: bool) -> &Histogram {
        self.applies.get(kind, success, || {
            self.apply_duration.with(&["v3", kind.apply_op(), flag(success)])
        })
    }

    /// `etcd_server_range_duration_seconds`.
    pub fn range_seconds(&self, success: bool) -> &Histogram {
        self.ranges[usize::from(success)].get_or_init(|| self.range_duration.with(&[flag(success)]))
    }

    /// Counts the operations that a transaction has executed, also in nested transactions. As in
    /// etcd, the transaction itself counts if it had more than one operation.
    pub fn count_txn(&self, reply: &pb::TxnResponse) {
        #[derive(Default)]
        struct Done {
            ranges: u64,
            puts: u64,
            deletes: u64,
        }
        fn gather(reply: &pb::TxnResponse, done: &mut Done) {
            for op in &reply.responses {
                match &op.response {
                    Some(OpResponse::ResponseRange(_)) => done.ranges += 1,
                    Some(OpResponse::ResponsePut(_)) => done.puts += 1,
                    Some(OpResponse::ResponseDeleteRange(_)) => done.deletes += 1,
                    Some(OpResponse::ResponseTxn(nested)) => gather(nested, done),
                    None => {}
                }
            }
        }
        let mut done = Done::default();
        gather(reply, &mut done);
        for (counter, count) in [
            (&self.mvcc_range, done.ranges),
            (&self.mvcc_put, done.puts),
            (&self.mvcc_delete, done.deletes),
            (&self.mvcc_txn, u64::from(done.ranges + done.puts + done.deletes > 1)),
        ] {
            if count > 0 {
                counter.increment(count);
            }
        }
    }

    /// Counts a call in `etcd_server_client_requests_total`. `version` is the call's
    /// `client-api-version`. After [`CLIENT_VERSIONS_MAX`] versions, new versions count as unknown.
    /// So do versions of more than [`CLIENT_VERSION_LENGTH_MAX`] bytes.
    pub fn count_client_request(&self, stream: bool, version: Option<&str>) {
        let slot = usize::from(stream);
        let kind = if stream { "stream" } else { "unary" };
        let unknown = || {
            self.clients.unknown[slot].get_or_init(|| self.client_requests.with(&[kind, "unknown"]))
        };
        let is_kept = |v: &&str| *v != "unknown" && v.len() <= CLIENT_VERSION_LENGTH_MAX;
        let Some(version) = version.filter(is_kept) else {
            return unknown().increment(1);
        };
        if let Some(counters) = self.clients.known.read().get(version)
            && let Some(counter) = counters[slot].get()
        {
            return counter.increment(1);
        }
        let mut known = self.clients.known.write();
        if known.len() >= CLIENT_VERSIONS_MAX && !known.contains_key(version) {
            return unknown().increment(1);
        }
        let counters = known.entry(version.into()).or_default();
        counters[slot].get_or_init(|| self.client_requests.with(&[kind, version])).increment(1);
    }

    /// Creates and returns all series of one peer. The IDs are in hex, as in all metric labels.
    pub fn peer(&self, local: &str, remote: &str) -> PeerMetrics {
        PeerMetrics {
            active: self.active_peers.with(&[local, remote]),
            disconnected: self.disconnected_peers.with(&[local, remote]),
            sent_bytes: self.peer_sent_bytes.with(&[remote]),
            received_bytes: self.peer_received_bytes.with(&[remote]),
            sent_failures: self.peer_sent_failures.with(&[remote]),
            reconnectable: self.peer_reconnectable.with(&[remote]),
            round_trip_seconds: self.peer_round_trip.with(&[remote]),
        }
    }
}

/// The metric handles of one peer. Get them once from [`Metrics::peer`], and keep them.
#[derive(Clone)]
pub struct PeerMetrics {
    pub active: Gauge,
    pub disconnected: Counter,
    pub sent_bytes: Counter,
    pub received_bytes: Counter,
    pub sent_failures: Counter,
    pub reconnectable: Gauge,
    pub round_trip_seconds: Histogram,
}

/// A guard that counts a request as in flight. A guard is needed because a request can be dropped
/// at any await.
pub struct InFlight(Gauge);

impl InFlight {
    /// Adds 1 to `gauge` until the value is dropped.
    pub fn new(gauge: Gauge) -> Self {
        gauge.increment(1.0);
        InFlight(gauge)
    }
}

impl Drop for InFlight {
    fn drop(&mut self) {
        self.0.decrement(1.0);
    }
}

/// The maximum number of distinct `client_api_version` values. It is limited because clients choose
/// the values.
pub const CLIENT_VERSIONS_MAX: usize = 100;

/// The maximum length of a `client_api_version` value. Each value stays in memory, and in every
/// scrape, until the process exits.
pub const CLIENT_VERSION_LENGTH_MAX: usize = 64;

/// Indexed by `stream as usize`.
type ClientCounters = [OnceLock<Counter>; 2];

#[derive(Default)]
struct ClientTable {
    unknown: ClientCounters,
    known: RwLock<FxHashMap<Box<str>, ClientCounters>>,
}

fn flag(value: bool) -> &'static str {
    if value { "true" } else { "false" }
}

/// Histograms by kind of request and success. A series appears with its first sample, as in etcd.
struct KindTable([[OnceLock<Histogram>; 2]; RequestKind::ALL.len()]);

impl Default for KindTable {
    fn default() -> Self {
        KindTable(std::array::from_fn(|_| Default::default()))
    }
}

impl KindTable {
    fn get(
        &self,
        kind: RequestKind,
        success: bool,
        make: impl FnOnce() -> Histogram,
    ) -> &Histogram {
        self.0[kind as usize][usize::from(success)].get_or_init(make)
    }
}

macro_rules! request_kinds {
    ($($kind:ident)*) => {
        /// The kind of a request or log entry. The kinds are named after the fields of
        /// `InternalRaftRequest`, except for a few kinds that are not in the raft log.
        #[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
        pub enum RequestKind {
            $($kind,)*
        }

        impl RequestKind {
            /// Every kind, in the order of declaration.
            pub const ALL: &[RequestKind] = &[$(RequestKind::$kind,)*];

            /// Returns the kind of a raft log entry from the name of its request.
            pub fn of(name: &str) -> Self {
                match name {
                    $(stringify!($kind) => RequestKind::$kind,)*
                    _ => RequestKind::Unknown,
                }
            }

            /// The label `type` of `etcd_server_request_duration_seconds`.
            pub const fn request_type(self) -> &'static str {
                match self {
                    $(RequestKind::$kind => stringify!($kind),)*
                }
            }
        }
    };
}

request_kinds! {
    Range ReadonlyTxn Put DeleteRange Txn Compaction
    LeaseGrant LeaseRevoke LeaseCheckpoint Alarm
    AuthEnable AuthDisable AuthStatus Authenticate
    AuthUserAdd AuthUserDelete AuthUserGet AuthUserChangePassword AuthUserGrantRole
    AuthUserRevokeRole AuthUserList
    AuthRoleAdd AuthRoleDelete AuthRoleGet AuthRoleGrantPermission AuthRoleRevokePermission
    AuthRoleList
    ClusterVersionSet ClusterMemberAttrSet DowngradeInfoSet DowngradeVersionTest
    Unknown
}

impl RequestKind {
    /// The label `op` of `etcd_server_apply_duration_seconds`. In this label, etcd writes `unknown`
    /// in lower case, and has no name for `AuthStatus`.
    pub const fn apply_op(self) -> &'static str {
        match self {
            RequestKind::AuthStatus | RequestKind::Unknown => "unknown",
            kind => kind.request_type(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_apply_of_unknown_kind_is_written_small_and_auth_status_has_no_name() {
        let metrics = Metrics::new();
        metrics.request_seconds(RequestKind::Unknown, true).record(0.5);
        metrics.request_seconds(RequestKind::AuthStatus, true).record(0.5);
        metrics.apply_seconds(RequestKind::AuthStatus, false).record(0.5);
        metrics.apply_seconds(RequestKind::Put, true).record(0.5);
        metrics.apply_seconds(RequestKind::Put, true).record(0.5);
        metrics.range_seconds(true).record(0.5);
        let page = metrics.render();
        for line in [
            "etcd_server_request_duration_seconds_count{success=\"true\",type=\"Unknown\"} 1",
            "etcd_server_request_duration_seconds_count{success=\"true\",type=\"AuthStatus\"} 1",
            "etcd_server_apply_duration_seconds_count{op=\"unknown\",success=\"false\",version=\"v3\"} 1",
            "etcd_server_apply_duration_seconds_count{op=\"Put\",success=\"true\",version=\"v3\"} 2",
            "etcd_server_range_duration_seconds_count{success=\"true\"} 1",
        ] {
            assert!(page.lines().any(|l| l == line), "{line}");
        }
    }

    #[test]
    fn clients_cannot_fill_the_page_with_versions() {
        let metrics = Metrics::new();
        for i in 0..CLIENT_VERSIONS_MAX + 5 {
            metrics.count_client_request(false, Some(&format!("9.{i}")));
        }
        metrics.count_client_request(false, Some("9.0"));
        metrics.count_client_request(true, Some("9.0"));
        metrics.count_client_request(true, None);
        metrics.count_client_request(true, Some("unknown"));
        let long = "3".repeat(CLIENT_VERSION_LENGTH_MAX + 1);
        metrics.count_client_request(true, Some(&long));
        let page = metrics.render();
        let name = "etcd_server_client_requests_total";
        for line in [
            format!("{name}{{client_api_version=\"9.0\",type=\"unary\"}} 2"),
            format!("{name}{{client_api_version=\"9.0\",type=\"stream\"}} 1"),
            format!("{name}{{client_api_version=\"unknown\",type=\"unary\"}} 5"),
            format!("{name}{{client_api_version=\"unknown\",type=\"stream\"}} 3"),
        ] {
            assert!(page.lines().any(|l| l == line), "{line}");
        }
    }

    #[test]
    fn the_series_of_a_peer_are_there_before_anything_happens() {
        let metrics = Metrics::new();
        let peer = metrics.peer("a", "b");
        peer.sent_bytes.increment(7);
        let page = metrics.render();
        for line in [
            "etcd_network_active_peers{Local=\"a\",Remote=\"b\"} 0",
            "etcd_network_disconnected_peers_total{Local=\"a\",Remote=\"b\"} 0",
            "etcd_network_peer_sent_bytes_total{To=\"b\"} 7",
            "etcd_network_peer_received_bytes_total{From=\"b\"} 0",
            "etcd_network_peer_sent_failures_total{To=\"b\"} 0",
            "etcd_network_peer_round_trip_time_seconds_count{To=\"b\"} 0",
        ] {
            assert!(page.lines().any(|l| l == line), "{line}");
        }
    }

    #[test]
    fn the_global_set_takes_what_the_macros_of_the_facade_count() {
        let metrics = Metrics::global();
        metrics::counter!("quorate_test_macro_total").increment(3);
        assert!(metrics.render().contains("\nquorate_test_macro_total 3\n"));
        assert!(std::ptr::eq(metrics, Metrics::global()));
    }
}
