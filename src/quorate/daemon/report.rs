//! Log lines and metrics that describe this member and its settings.

use std::hash::{BuildHasher, RandomState};
use std::sync::{Arc, LazyLock};

use quorate_config::validate::initial_text;
use quorate_config::{Config, Discovery, Gate, MetricsDetail, Url, url};
use quorate_core::cluster::membership::ETCD_VERSION;
use quorate_discovery::DiscoveryError;
use quorate_flags::address::without_password;
use quorate_health::verdict::HOW_TO_JOIN;
use quorate_server::member::Member;
use quorate_server::peer::cluster_info;
use quorate_server::peer::processes::ProcessId;
use quorate_server::state::shared::Shared;
use quorate_telemetry::logging::{List, list};
use quorate_telemetry::metrics::Metrics;

/// The operating system seeds the hasher. The ID is never 0, which stands for none.
pub(super) static PROCESS_ID: LazyLock<ProcessId> =
    LazyLock::new(|| ProcessId(RandomState::new().hash_one(0) | 1));

fn urls(urls: &[Url]) -> List {
    list(urls.iter().map(Url::as_str))
}

/// Logs the first line of startup, with the same settings as etcd logs.
pub(super) fn settings(config: &Config) {
    tracing::info!(
        "etcd-version" = ETCD_VERSION,
        "quorate-version" = env!("CARGO_PKG_VERSION"),
        name = %config.member.name,
        "data-dir" = %config.member.data_dir.display(),
        "wal-dir" = %config.member.wal_dir().display(),
        "snapshot-count" = config.raft.snapshot_count,
        "max-wals" = config.raft.max_wals,
        "max-snapshots" = config.raft.max_snapshots,
        "snapshot-catchup-entries" = config.raft.snapshot_catchup_entries,
        engine = config.storage.engine.name(),
        "initial-advertise-peer-urls" = urls(&config.cluster.advertise_peer_urls).value(),
        "listen-peer-urls" = urls(&config.listen.peer_urls).value(),
        "advertise-client-urls" = urls(&config.cluster.advertise_client_urls).value(),
        "listen-client-urls" = urls(&config.listen.client_urls).value(),
        "listen-metrics-urls" = urls(&config.listen.metrics_urls).value(),
        "heartbeat-interval" = %format_args!("{}ms", config.raft.heartbeat_ms),
        "election-timeout" = %format_args!("{}ms", config.raft.election_ms),
        "pre-vote" = config.raft.pre_vote,
        "quota-backend-bytes" = config.storage.quota_bytes.map_or(-1, |bytes| bytes as i64),
        "max-request-bytes" = config.limits.max_request_bytes,
        "initial-cluster" = %initial_text(&config.cluster.initial),
        "initial-cluster-state" = %config.cluster.state,
        // With v2 discovery, the token is the discovery URL.
        "initial-cluster-token" = %without_password(&config.cluster.token),
        "force-new-cluster" = config.cluster.force_new,
        "feature-gates" = %config.gates,
        "auto-compaction-retention" = %config.compaction.auto,
        "max-learners" = config.cluster.max_learners,
        // Like etcd, always log the default. A separate warning covers the one other value that has
        // an effect in Quorate.
        "v2-deprecation" = "write-only",
        "starting an etcd server"
    );
    if config.under_deployer {
        tracing::info!(
            "hold-cluster-version" = config.hold_cluster_version,
            "auto-repair-empty" = config.auto_repair_empty,
            "this is Quorate {} in place of etcd, with the defaults of --under-deployer",
            env!("CARGO_PKG_VERSION")
        );
    }
}

/// Logs advice after discovery has failed.
pub(super) fn discovery_failed(config: &Config, error: &DiscoveryError) {
    let Discovery { url, token, endpoints, .. } = &config.discovery;
    let token = if url.is_empty() { token.clone() } else { without_password(url) };
    match error {
        DiscoveryError::DuplicateId { .. } => {
            tracing::warn!(
                name = config.member.name,
                "discovery-token" = token,
                %error,
                "member has been registered with discovery service"
            );
            tracing::warn!(
                "data-dir" = %config.member.data_dir.display(),
                "but could not find valid cluster configuration"
            );
            tracing::warn!("check data dir if previous bootstrap succeeded");
            tracing::warn!("or use a new discovery token if previous bootstrap failed");
        }
        DiscoveryError::DuplicateName { .. } => {
            tracing::warn!(
                "discovery-token" = token,
                %error,
                "member with duplicated name has already been registered"
            );
            tracing::warn!("cURL the discovery token URL for details");
            tracing::warn!(
                "do not reuse discovery token; generate a new one to bootstrap a cluster"
            );
        }
        _ => {
            tracing::warn!(
                "discovery-token" = token,
                "discovery-endpoints" = list(endpoints.iter().map(String::as_str)).value(),
                %error,
                "failed to bootstrap; discovery token was already used"
            );
            tracing::warn!(
                "do not reuse discovery token; generate a new one to bootstrap a cluster"
            );
        }
    }
}

/// Sets the initial values of the metrics that describe this member.
pub(super) fn identity(shared: &Shared, config: &Config) {
    let metrics = Metrics::global();
    metrics.server_version.with(&[ETCD_VERSION]).set(1.0);
    metrics.server_id.with(&[&shared.member_id.to_string()]).set(1.0);
    metrics.build_info.with(&[env!("CARGO_PKG_VERSION")]).set(1.0);
    metrics.process_info.with(&[&PROCESS_ID.to_string()]).set(1.0);
    metrics.election_timeout.set(config.raft.election_ms as f64 / 1000.0);
    metrics.engine_info.with(&[config.storage.engine.name()]).set(1.0);
    for gate in Gate::ALL {
        let on = f64::from(u8::from(config.gates.enabled(*gate)));
        metrics.feature_enabled.with(&[gate.name(), gate.stage().label()]).set(on);
    }
    let or_none = |bytes: Option<u64>| bytes.map_or(-1.0, |bytes| bytes as f64);
    let quota = config.storage.quota();
    metrics.quota_backend_bytes.set(or_none(quota.live));
    metrics.quota_physical_bytes.set(or_none(quota.physical));
    if config.observe.metrics == MetricsDetail::Extensive {
        metrics.time_grpc_calls();
    }
    let now = shared.published.load();
    metrics.current_revision.set(now.store.revision() as f64);
    metrics.auth_revision.set(now.auth.revision() as f64);
    metrics.compact_revision.set(now.store.compact_revision() as f64);
    metrics.keys.set(now.store.live_keys() as f64);
    if let Some(version) = now.members.cluster_version {
        let text = format!("{}.{}", version.major, version.minor);
        metrics.cluster_version.with(&[&text]).set(1.0);
    }
    metrics.cluster_version_held.set(f64::from(u8::from(shared.holds_version())));
    let founds_alone = config.cluster.initial.len() == 1
        && config.cluster.state == quorate_config::ClusterState::New
        && config.allow_new_cluster
        && config.founding_record.is_empty();
    metrics.founds_alone.set(f64::from(u8::from(founds_alone)));
    if shared.holds_version() {
        match now.members.cluster_version {
            Some(version) => {
                tracing::info!(
                    "cluster-version" = %version,
                    "holding the cluster version, until all members run with --hold-cluster-version=false"
                );
            }
            // Under a deployer, every new member holds the version without being asked to.
            None if config.under_deployer => {}
            None => tracing::warn!(
                "--hold-cluster-version finds no cluster version yet: a member that joins holds \
                 that of its cluster, but a new cluster gets that of its members"
            ),
        }
    }
    if let Some(target) = now.members.downgrade {
        tracing::info!(
            "target-cluster-version" = %target,
            "current-server-version" = ETCD_VERSION,
            "cluster is downgrading to target version"
        );
    }
}

/// Logs all addresses, once the sockets are bound.
pub(super) fn addresses(shared: &Shared, config: &Config) {
    let Config { cluster, listen, .. } = config;
    tracing::info!(
        "local-member-id" = %shared.member_id,
        "initial-advertise-peer-urls" = urls(&cluster.advertise_peer_urls).value(),
        "listen-peer-urls" = urls(&listen.peer_urls).value(),
        "advertise-client-urls" = urls(&cluster.advertise_client_urls).value(),
        "listen-client-urls" = urls(&listen.client_urls).value(),
        "listen-metrics-urls" = urls(&listen.metrics_urls).value(),
        "now serving peer/client/metrics"
    );
}

/// Compares the settings of the first start with the membership that is stored.
pub(super) async fn membership(member: Arc<Member>, settings: quorate_config::Cluster) {
    member.wait_replayed().await;
    peer_urls(&member, &settings.advertise_peer_urls);
    let (id, members) = (member.id(), member.now().members.clone());
    // After a removal or --force-new-cluster, a member is alone on purpose.
    let is_alone = members.members().map(|it| it.id).eq([id.0]) && members.removed().count() == 0;
    if is_alone && settings.initial.len() > 1 {
        Metrics::global().started_alone.set(1.0);
        tracing::warn!(
            "initial-cluster" = initial_text(&settings.initial),
            hint = HOW_TO_JOIN,
            "this member is a cluster of its own, although --initial-cluster names others"
        );
    }
}

/// Warns if the configured peer URLs differ from those that the cluster has stored for this member.
fn peer_urls(member: &Member, configured: &[Url]) {
    let id = member.id();
    let stored = member.now().members.get(id).map(cluster_info::peer_urls);
    let differ = |stored: &Vec<Url>| !configured.iter().all(|url| stored.contains(url));
    // Only a first start needs the setting, so later starts may leave it out.
    let is_default = configured == Config::default().cluster.advertise_peer_urls;
    if is_default && stored.as_ref().is_none_or(differ) {
        return;
    }
    for url in configured {
        Metrics::global().configured_peer_url.with(&[url.as_str()]).set(1.0);
    }
    let Some(stored) = stored.filter(differ) else { return };
    tracing::warn!(
        "initial-advertise-peer-urls" = urls(configured).value(),
        "stored-peer-urls" = urls(&stored).value(),
        hint = format!(
            "if this member has moved, run `etcdctl member update {id} --peer-urls={}`. If most members have moved, start \
             one with --force-new-cluster, update it, and add the others again",
            quorate_flags::shell::word(&url::join(configured))
        ),
        "the configured peer URLs are not the stored ones, which the other members dial"
    );
}

/// Logs each client address, with a warning if it is plaintext.
pub(super) fn client_traffic(config: &Config) {
    for url in &config.listen.client_urls {
        let how = if url.scheme().is_tls() {
            "serving client traffic securely"
        } else {
            "serving client traffic insecurely; this is strongly discouraged!"
        };
        tracing::info!(traffic = "grpc+http", address = %super::ports::socket_of(url), "{how}");
    }
}

/// Logs the same lines as etcd does for a member that has been removed from the cluster.
pub(super) fn removed(config: &Config) {
    tracing::warn!(
        error = "the member has been permanently removed from the cluster",
        "server error"
    );
    tracing::warn!(
        "data-dir" = %config.member.data_dir.display(),
        "data-dir used by this member must be removed"
    );
}
