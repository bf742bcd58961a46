//! The default settings.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::time::Duration;

use quorate_core::lease::CHECKPOINT_INTERVAL_MS;

use crate::*;

impl Default for Config {
    fn default() -> Self {
        Config {
            member: member(),
            raft: raft(),
            listen: listen(),
            limits: Limits { max_txn_ops: 128, max_request_bytes: 1_572_864 },
            storage: storage(),
            cluster: cluster(),
            discovery: discovery(),
            proxy: proxy(),
            client_tls: Tls::default(),
            peer_tls: Tls::default(),
            tls: tls(),
            auth: Auth { token: AuthToken::Simple, token_ttl_s: 300, bcrypt_cost: 10 },
            compaction: compaction(),
            watch: Watch { progress_notify_interval: Duration::from_secs(600) },
            checks: checks(),
            observe: observe(),
            log: log(),
            tracing: tracing(),
            gates: FeatureGates::default(),
            lease_checkpoint_interval: Duration::from_millis(CHECKPOINT_INTERVAL_MS),
            given: given(),
            allow_new_cluster: true,
            auto_repair_empty: true,
            auto_repair_unmounted: false,
            backup_allow_unencrypted: false,
            backup_check_interval: Duration::from_hours(1),
            backup_check_interval_text: "1h".to_owned(),
            backup_check_bytes: 4 << 30,
            console_allow_cert_common_name: false,
            force_new_cluster_bump_amount: 0,
            founding_record: String::new(),
            hold_cluster_version: false,
            limits_file: PathBuf::new(),
            member_list_without_login: false,
            metrics_top_clients: false,
            proxy_allow_cert_common_name: false,
            recheck_watches: true,
            status_without_login: false,
            under_deployer: false,
            is_called_etcd: false,
            reload: None,
            warnings: Vec::new(),
            audit: Audit::default(),
            wal_direct_io: true,
            enable_console: true,
            console_beyond_loopback: false,
            keeps_revision: false,
            is_hold_given: false,
            auto_repair: true,
            scrub_interval: Duration::from_hours(24),
            compare_interval: Duration::from_hours(1),
            auto_promote: false,
            fast_failover: true,
            leader_priority: 0,
            apply_ahead_bytes: 64 << 20,
            disk_reserve_bytes: 64 << 20,
            auto_defrag: true,
            backup: backup::Backup::default(),
            memory_budget_bytes: 0,
            memory_limit: u64::MAX,
        }
    }
}

fn urls(text: &str) -> Vec<Url> {
    vec![Url::parse(text).expect("the default URLs are valid")]
}

fn member() -> MemberSettings {
    MemberSettings {
        name: DEFAULT_NAME.to_owned(),
        data_dir: Path::new("default.etcd").to_owned(),
        wal_dir: None,
    }
}

fn raft() -> Raft {
    Raft {
        heartbeat_ms: 100,
        election_ms: 1000,
        initial_election_tick_advance: true,
        pre_vote: true,
        snapshot_count: 10_000,
        snapshot_catchup_entries: 5000,
        max_snapshots: 5,
        max_wals: 5,
        read_timeout: Duration::from_secs(5),
        write_timeout: Duration::from_secs(5),
    }
}

fn listen() -> Listen {
    Listen {
        peer_urls: urls(DEFAULT_PEER_URL),
        client_urls: urls(DEFAULT_CLIENT_URL),
        client_http_urls: Vec::new(),
        metrics_urls: Vec::new(),
        reuse_port: false,
        reuse_address: false,
        max_concurrent_streams: u32::MAX,
        keepalive_min_time: Duration::from_secs(5),
        keepalive_interval: Duration::from_secs(2 * 3600),
        keepalive_timeout: Duration::from_secs(20),
        connection_age: Duration::ZERO,
        connection_age_grace: Duration::ZERO,
        grpc_gateway: true,
        v2: false,
        cors: Origins::default(),
        host_whitelist: BTreeSet::from(["*".to_owned()]),
        discovery_service: String::new(),
        transport_threads: 0,
    }
}

fn storage() -> Storage {
    Storage {
        engine: engine_built_in::DEFAULT,
        engine_options: BTreeMap::new(),
        quota_bytes: Some(DEFAULT_QUOTA_BYTES),
        quota_physical: PhysicalQuota::Derived,
        auto_disarm_nospace: true,
        batch_interval: Duration::from_millis(100),
        batch_limit: 10_000,
        freelist_type: "map".to_owned(),
        memory_mlock: false,
        bootstrap_defrag_threshold_mib: 0,
        unsafe_no_fsync: false,
    }
}

fn cluster() -> Cluster {
    Cluster {
        advertise_peer_urls: urls(DEFAULT_PEER_URL),
        advertise_client_urls: urls(DEFAULT_CLIENT_URL),
        initial: BTreeMap::from([(DEFAULT_NAME.to_owned(), urls(DEFAULT_PEER_URL))]),
        state: ClusterState::New,
        token: "etcd-cluster".to_owned(),
        strict_reconfig_check: true,
        max_learners: 1,
        force_new: false,
        downgrade_check_time: Duration::from_secs(5),
    }
}

fn discovery() -> Discovery {
    Discovery {
        url: String::new(),
        proxy: String::new(),
        becomes_proxy: false,
        token: String::new(),
        endpoints: Vec::new(),
        dial_timeout: Duration::from_secs(2),
        request_timeout: Duration::from_secs(5),
        keepalive_time: Duration::from_secs(2),
        keepalive_timeout: Duration::from_secs(6),
        insecure_transport: true,
        insecure_skip_tls_verify: false,
        cert: PathBuf::new(),
        key: PathBuf::new(),
        cacert: PathBuf::new(),
        user: String::new(),
        password: String::new(),
        max_request_bytes: 0,
        max_recv_bytes: 0,
        auth_token: String::new(),
        srv: String::new(),
        srv_name: String::new(),
    }
}

fn proxy() -> Proxy {
    Proxy {
        mode: ProxyMode::Off,
        failure_wait_ms: 5000,
        refresh_interval_ms: 30_000,
        dial_timeout_ms: 1000,
        write_timeout_ms: 5000,
        read_timeout_ms: 0,
    }
}

fn tls() -> TlsPolicy {
    TlsPolicy {
        min_version: "TLS1.2".to_owned(),
        max_version: String::new(),
        cipher_suites: Vec::new(),
        self_signed_validity_years: 1,
    }
}

fn compaction() -> Compaction {
    Compaction {
        auto: Retention::Off,
        batch_limit: 1000,
        sleep_interval: Duration::from_millis(10),
    }
}

fn checks() -> Checks {
    Checks { corrupt_check_time: Duration::ZERO, compact_hash_check_time: Duration::from_secs(60) }
}

fn observe() -> Observe {
    Observe {
        pprof: false,
        metrics: MetricsDetail::Basic,
        warning_apply_duration: Duration::from_millis(100),
        warning_unary_request_duration: Duration::from_millis(300),
    }
}

fn log() -> Log {
    Log {
        outputs: vec![LogOutput::Stderr],
        level: LogLevel::Info,
        format: LogFormat::Json,
        rotation: None,
    }
}

fn tracing() -> Tracing {
    Tracing {
        enabled: false,
        address: "localhost:4317".to_owned(),
        service_name: "etcd".to_owned(),
        instance_id: String::new(),
        sampling_rate: 0,
    }
}

fn given() -> Given {
    Given {
        config_file: String::new(),
        help: false,
        version: false,
        data_dir: PathBuf::new(),
        wal_dir: PathBuf::new(),
        initial_cluster: format!("{DEFAULT_NAME}={DEFAULT_PEER_URL}"),
        initial_cluster_state: "new".to_owned(),
        compaction_mode: "periodic".to_owned(),
        compaction_retention: "0".to_owned(),
        auth_token: "simple".to_owned(),
        bcrypt_cost: 10,
        quota_bytes: DEFAULT_QUOTA_BYTES as i64,
        quota_physical_bytes: 0,
        batch_limit: 10_000,
        compaction_batch_limit: 1000,
        metrics: "basic".to_owned(),
        logger: "zap".to_owned(),
        log_outputs: vec!["default".to_owned()],
        log_level: "info".to_owned(),
        log_format: String::new(),
        log_rotation: false,
        log_rotation_json: types::DEFAULT_ROTATION.to_owned(),
        feature_gates: String::new(),
        discovery_fallback: "exit".to_owned(),
        proxy: "off".to_owned(),
        v2_deprecation: "write-only".to_owned(),
        engine: String::new(),
    }
}
