//! The table of all flags, with their names, types, destination fields and help texts. Parsing,
//! `--help`, the environment variables, the keys of the configuration file and
//! docs/reference/flags.md are all derived from it.
//!
//! CONTRIBUTING.md, "A flag", lists the files to change for a new flag.

use quorate_flags::address::without_password;

use super::renamed::{self, Form};
use super::slot::Slot;
use super::{Config, hold};

/// A flag, together with the environment variable and the file key for the same setting.
pub struct Flag {
    /// The name without leading dashes.
    pub name: &'static str,
    pub group: Group,
    key: Key,
    /// Returns the field that stores the value.
    pub slot: fn(&mut Config) -> Slot<'_>,
    /// The `--help` text. It gives the unit, the meaning of 0 or empty, and any risk.
    pub help: &'static str,
}

/// The key of a setting in a configuration file.
enum Key {
    /// The same as the flag's name.
    Same,
    /// A dotted path of sections and key.
    At(&'static str),
    /// The setting is not available in a file.
    None,
}

quorate_flags::words! {
    /// The sections of `--help`.
    Group {
        Member = "Member and storage",
        Clustering = "Clustering",
        Proxy = "Proxy",
        Security = "Security",
        PeerSecurity = "Security between members",
        Auth = "Authentication",
        Observe = "Logging, metrics, tracing",
        Checks = "Consistency, compaction, unsafe",
        Process = "Process",
        /// Settings that etcd does not have.
        Own = "Quorate",
    }
}

impl Flag {
    /// The environment variable.
    pub fn env(&self) -> String {
        let prefix = match self.group {
            Group::Own => OWN_PREFIX,
            _ => ETCD_PREFIX,
        };
        format!("{prefix}{}", self.name.to_ascii_uppercase().replace('-', "_"))
    }

    /// Returns the environment variable from older etcd releases, for a setting that etcd has since
    /// removed.
    pub fn old_env(&self) -> Option<&'static str> {
        (self.name == "enable-v2").then_some("ETCD_ENABLE_V2")
    }

    /// Returns the dotted key in a configuration file, if there is one.
    pub fn key(&self) -> Option<&'static str> {
        match self.key {
            Key::Same => Some(self.name),
            Key::At(key) => Some(key),
            Key::None => None,
        }
    }

    /// Returns the default in the flag's syntax. It is empty if no value has the same effect as
    /// leaving the flag out.
    #[doc(hidden)]
    pub fn default_text(&self) -> String {
        match self.name {
            BUMP_AMOUNT | hold::FLAG => String::new(),
            _ => (self.slot)(&mut Config::default()).print(),
        }
    }

    /// Whether the value must not be shown.
    pub fn is_secret(&self) -> bool {
        // The backup flags are rejected if they contain a secret, but their values are logged
        // before that check.
        matches!(self.name, "discovery-password" | "backup-to" | "backup-public-key")
    }
}

/// The prefix of etcd's variables.
pub const ETCD_PREFIX: &str = "ETCD_";
/// The prefix of the variables for Quorate's own settings.
pub const OWN_PREFIX: &str = "QUORATE_";

/// The flag of this name.
pub fn find(name: &str) -> Option<&'static Flag> {
    FLAGS.iter().find(|flag| flag.name == name)
}

/// Hides the passwords in a value, which may be a list of URLs.
pub(super) fn without_passwords(value: &str) -> String {
    // A malformed URL may have a comma in its password. So only a scheme begins the next one.
    let mut urls: Vec<String> = Vec::new();
    for part in value.split(',') {
        match urls.last_mut().filter(|_| !part.contains("://")) {
            Some(url) => url.extend([",", part]),
            None => urls.push(part.to_owned()),
        }
    }
    Vec::from_iter(urls.iter().map(|url| without_password(url))).join(",")
}

/// Hides the secrets in a member's arguments. They are visible on this machine anyway, but logs and
/// pages are read elsewhere.
#[doc(hidden)]
pub fn shown_args(args: &[String]) -> Vec<String> {
    let is_secret = |flag: &str| {
        flag.starts_with('-') && find(flag.trim_start_matches('-')).is_some_and(Flag::is_secret)
    };
    let previous = std::iter::once("").chain(args.iter().map(String::as_str));
    let shown = previous.zip(args).map(|(previous, arg)| match arg.split_once('=') {
        _ if is_secret(previous) => "(hidden)".to_owned(),
        Some((flag, _)) if is_secret(flag) => format!("{flag}=(hidden)"),
        _ => without_passwords(arg),
    });
    shown.collect()
}

/// Old flags that are accepted and ignored. They take no value, or a value after `=`.
pub const IGNORED: &[&str] = &[
    "cluster-active-size",
    "cluster-remove-delay",
    "cluster-sync-interval",
    "config",
    "force",
    "max-result-buffer",
    "max-retry-attempts",
    "next-cluster-version-compatible",
    "peer-heartbeat-interval",
    "peer-election-timeout",
    "retry-interval",
    "snapshot",
    "v",
    "vv",
    "test.coverprofile",
    "test.outputdir",
];

/// Flags whose use gives a warning.
pub const DEPRECATED: &[(&str, &str)] = &[
    ("max-snapshots", "--max-snapshots is deprecated in 3.6 and will be decommissioned in 3.8."),
    (
        "v2-deprecation",
        "--v2-deprecation is deprecated and scheduled for removal in v3.8. The default value is enforced, \
         ignoring user input.",
    ),
];

/// The log line about `--v2-deprecation` with the value [`DROP_V2`].
pub const DROPS_V2: &str = "--v2-deprecation is deprecated and scheduled for removal in v3.8. The default value is enforced, \
                            ignoring user input, with one exception: if the snapshot file with the keys of the v2 API is \
                            lost, this member starts without these keys. Remove the flag after this start.";

/// Returns the command-line replacement for the flag `name` of an older release. `None` if no
/// release had the flag, or if it has no replacement.
pub fn successor(name: &str) -> Option<String> {
    if let Some(old) = renamed::find(name) {
        return Some(old.replacement(Form::Flag, true));
    }
    find(name.strip_prefix("experimental-")?).map(|flag| format!("--{}", flag.name))
}

/// A setting that only a configuration file can hold.
pub struct FileOnly {
    /// A dotted path of sections and key.
    pub key: &'static str,
    /// Returns the field that stores the value.
    pub slot: fn(&mut Config) -> Slot<'_>,
}

/// Settings without a flag.
pub const FILE_ONLY: &[FileOnly] = &[
    FileOnly {
        key: "discovery-config.client.max-request-bytes",
        slot: |c| Slot::Int(&mut c.discovery.max_request_bytes),
    },
    FileOnly {
        key: "discovery-config.client.max-recv-bytes",
        slot: |c| Slot::Int(&mut c.discovery.max_recv_bytes),
    },
    FileOnly {
        key: "discovery-config.client.auth.token",
        slot: |c| Slot::Text(&mut c.discovery.auth_token),
    },
    FileOnly {
        key: "client-transport-security.allowed-cn",
        slot: |c| Slot::List(&mut c.client_tls.allowed_cn),
    },
    FileOnly {
        key: "client-transport-security.skip-client-san-verification",
        slot: |c| Slot::Bool(&mut c.client_tls.skip_client_san_verification),
    },
];

/// The flag whose default depends on the number of voters, so that a given 0 differs from none.
pub(crate) const BUMP_AMOUNT: &str = "force-new-cluster-bump-amount";

const CLUSTER_STATES: &[&str] = &["new", "existing"];
const FALLBACKS: &[&str] = &["exit", "proxy"];
const PROXY_MODES: &[&str] = &["off", "readonly", "on"];
const V2_STAGES: &[&str] = &["not-yet", "write-only", "write-only-skip-check", DROP_V2, "gone"];

/// The value of `--v2-deprecation` that discards the v2 API's keys if their snapshot file is lost.
/// Other values have no effect.
pub const DROP_V2: &str = "write-only-drop-data";

const fn flag(
    name: &'static str,
    group: Group,
    key: Key,
    slot: fn(&mut Config) -> Slot<'_>,
    help: &'static str,
) -> Flag {
    Flag { name, group, key, slot, help }
}

/// Every flag: etcd's, then Quorate's own.
#[rustfmt::skip] // Keep each flag on one line.
pub const FLAGS: &[Flag] = &[
    flag("name", Group::Member, Key::Same, |c| Slot::Text(&mut c.member.name), "Human-readable name of this member. Must match its entry in --initial-cluster."),
    flag("data-dir", Group::Member, Key::Same, |c| Slot::Path(&mut c.given.data_dir), "Directory for the WAL, snapshots and storage engine. Empty: <name>.etcd in the working directory."),
    flag("wal-dir", Group::Member, Key::Same, |c| Slot::Path(&mut c.given.wal_dir), "Separate directory for the WAL (write-ahead log). Every write waits for its fsync, so a dedicated disk is best. Empty: member/wal in the data directory."),
    flag("snapshot-count", Group::Member, Key::Same, |c| Slot::Uint(&mut c.raft.snapshot_count), "Applied entries between two raft snapshots on disk; 0 stands for the default."),
    flag("snapshot-catchup-entries", Group::Member, Key::Same, |c| Slot::Uint(&mut c.raft.snapshot_catchup_entries), "Raft log entries kept in memory for slow followers; 0 stands for the default."),
    flag("heartbeat-interval", Group::Member, Key::Same, |c| Slot::Uint(&mut c.raft.heartbeat_ms), "Time between raft heartbeats, in milliseconds."),
    flag("election-timeout", Group::Member, Key::Same, |c| Slot::Uint(&mut c.raft.election_ms), "Time without a leader before an election, in milliseconds; at least 5 heartbeats, at most 50000."),
    flag("initial-election-tick-advance", Group::Member, Key::Same, |c| Slot::Bool(&mut c.raft.initial_election_tick_advance), "Skip most of the first election wait after a start."),
    flag("pre-vote", Group::Member, Key::Same, |c| Slot::Bool(&mut c.raft.pre_vote), "Run raft's pre-vote phase, so that a member that was partitioned does not disrupt the cluster when it returns."),
    flag("listen-peer-urls", Group::Member, Key::Same, |c| Slot::Urls(&mut c.listen.peer_urls), "URLs to listen on for other members."),
    flag("listen-client-urls", Group::Member, Key::Same, |c| Slot::Urls(&mut c.listen.client_urls), "URLs to listen on for clients: gRPC, and HTTP too unless --listen-client-http-urls is set."),
    flag("listen-client-http-urls", Group::Member, Key::Same, |c| Slot::Urls(&mut c.listen.client_http_urls), "URLs to listen on for HTTP only; --listen-client-urls then serve only gRPC."),
    flag("listen-metrics-urls", Group::Member, Key::Same, |c| Slot::Urls(&mut c.listen.metrics_urls), "Additional URLs that serve only Prometheus metrics and health checks."),
    flag("max-snapshots", Group::Member, Key::Same, |c| Slot::Uint(&mut c.raft.max_snapshots), "Raft snapshot files to keep; 0 keeps all."),
    flag("max-wals", Group::Member, Key::Same, |c| Slot::Uint(&mut c.raft.max_wals), "WAL files to keep; 0 keeps all."),
    flag("quota-backend-bytes", Group::Member, Key::Same, |c| Slot::Int(&mut c.given.quota_bytes), "Live bytes in the backend, MVCC history included, at which writes are refused with NOSPACE; 0 stands for the default, less than 0 for no limit."),
    flag("backend-bbolt-freelist-type", Group::Member, Key::Same, |c| Slot::Text(&mut c.storage.freelist_type), "No effect: Quorate has a single way to track the free pages of a bbolt file."),
    flag("backend-batch-interval", Group::Member, Key::Same, |c| Slot::Duration(&mut c.storage.batch_interval), "Longest wait before applied writes are committed to the storage engine, as one batch. They are already durable in the WAL. 0 stands for the default."),
    flag("backend-batch-limit", Group::Member, Key::Same, |c| Slot::Int(&mut c.given.batch_limit), "Operations after which a batch is committed early; 0 stands for the default."),
    flag("memory-mlock", Group::Member, Key::Same, |c| Slot::Bool(&mut c.storage.memory_mlock), "Lock the memory of the process, so that it is never swapped out."),
    flag("max-txn-ops", Group::Member, Key::Same, |c| Slot::Uint(&mut c.limits.max_txn_ops), "Maximum number of operations in a transaction."),
    flag("max-request-bytes", Group::Member, Key::Same, |c| Slot::Uint(&mut c.limits.max_request_bytes), "Maximum size of a request that goes through raft, in bytes. Raise it for large values."),
    flag("max-concurrent-streams", Group::Member, Key::Same, |c| Slot::Uint32(&mut c.listen.max_concurrent_streams), "Maximum number of HTTP/2 streams per client connection; 0 and the default, which mean no limit in etcd, stand for 16384."),
    flag("grpc-keepalive-min-time", Group::Member, Key::Same, |c| Slot::Duration(&mut c.listen.keepalive_min_time), "A client that pings more often than this is disconnected, whether or not it has calls under way."),
    flag("grpc-keepalive-interval", Group::Member, Key::Same, |c| Slot::Duration(&mut c.listen.keepalive_interval), "Idle time after which a client is pinged, at least 1s; 0 never pings."),
    flag("grpc-keepalive-timeout", Group::Member, Key::Same, |c| Slot::Duration(&mut c.listen.keepalive_timeout), "How long to wait for the reply to a ping before closing the connection; 0 never closes it."),
    flag("socket-reuse-port", Group::Member, Key::At("socket-options.reuse-port"), |c| Slot::Bool(&mut c.listen.reuse_port), "Set SO_REUSEPORT on listeners, so that several processes can share a port."),
    flag("socket-reuse-address", Group::Member, Key::At("socket-options.reuse-address"), |c| Slot::Bool(&mut c.listen.reuse_address), "Set SO_REUSEADDR on listeners, so that a port can be taken while old connections linger."),
    flag("enable-grpc-gateway", Group::Member, Key::Same, |c| Slot::Bool(&mut c.listen.grpc_gateway), "Serve the v3 API as JSON over HTTP at /v3/."),
    flag("raft-read-timeout", Group::Member, Key::None, |c| Slot::Duration(&mut c.raft.read_timeout), "Timeout of a read from a peer connection; less than 5s counts as 5s."),
    flag("raft-write-timeout", Group::Member, Key::None, |c| Slot::Duration(&mut c.raft.write_timeout), "Timeout of a write to a peer connection; less than 5s counts as 5s."),
    flag("feature-gates", Group::Member, Key::Same, |c| Slot::Gates(&mut c.gates), "Features to turn on or off, such as InitialCorruptCheck=true."),
    flag("initial-advertise-peer-urls", Group::Clustering, Key::Same, |c| Slot::Urls(&mut c.cluster.advertise_peer_urls), "Peer URLs of this member to advertise to the cluster."),
    flag("initial-cluster", Group::Clustering, Key::Same, |c| Slot::Text(&mut c.given.initial_cluster), "Members of a new cluster, as comma-separated name=URL pairs."),
    flag("initial-cluster-state", Group::Clustering, Key::Same, |c| Slot::Choice(&mut c.given.initial_cluster_state, CLUSTER_STATES), "new bootstraps a cluster, existing joins one; ignored once the member has data."),
    flag("initial-cluster-token", Group::Clustering, Key::Same, |c| Slot::Text(&mut c.cluster.token), "Token that tells apart clusters bootstrapped with the same peer URLs."),
    flag("advertise-client-urls", Group::Clustering, Key::Same, |c| Slot::Urls(&mut c.cluster.advertise_client_urls), "Client URLs of this member to advertise in the member list."),
    flag("strict-reconfig-check", Group::Clustering, Key::Same, |c| Slot::Bool(&mut c.cluster.strict_reconfig_check), "Refuse membership changes that would lose the quorum."),
    flag("max-learners", Group::Clustering, Key::Same, |c| Slot::Int(&mut c.cluster.max_learners), "Maximum number of learners in the cluster."),
    flag("discovery", Group::Clustering, Key::Same, |c| Slot::Text(&mut c.discovery.url), "URL of a new token of a v2 discovery service, such as http://HOST/v2/keys/_etcd/registry/TOKEN. The members of a new cluster find each other there."),
    flag("discovery-proxy", Group::Clustering, Key::Same, |c| Slot::Text(&mut c.discovery.proxy), "HTTP proxy for requests to --discovery, as http://host:port."),
    flag("discovery-token", Group::Clustering, Key::At("discovery-config.token"), |c| Slot::Text(&mut c.discovery.token), "Name of the new cluster at the discovery service."),
    flag("discovery-endpoints", Group::Clustering, Key::At("discovery-config.client.endpoints"), |c| Slot::UniqueList(&mut c.discovery.endpoints), "Addresses of the cluster that serves discovery."),
    flag("discovery-dial-timeout", Group::Clustering, Key::At("discovery-config.client.dial-timeout"), |c| Slot::Duration(&mut c.discovery.dial_timeout), "Timeout for connecting to the discovery service."),
    flag("discovery-request-timeout", Group::Clustering, Key::At("discovery-config.client.request-timeout"), |c| Slot::Duration(&mut c.discovery.request_timeout), "Timeout of a request to the discovery service."),
    flag("discovery-keepalive-time", Group::Clustering, Key::At("discovery-config.client.keepalive-time"), |c| Slot::Duration(&mut c.discovery.keepalive_time), "Time between pings to the discovery service."),
    flag("discovery-keepalive-timeout", Group::Clustering, Key::At("discovery-config.client.keepalive-timeout"), |c| Slot::Duration(&mut c.discovery.keepalive_timeout), "Timeout of a ping to the discovery service."),
    flag("discovery-insecure-transport", Group::Clustering, Key::At("discovery-config.client.secure.insecure-transport"), |c| Slot::Bool(&mut c.discovery.insecure_transport), "Connect to the discovery service without TLS."),
    flag("discovery-insecure-skip-tls-verify", Group::Clustering, Key::At("discovery-config.client.secure.insecure-skip-tls-verify"), |c| Slot::Bool(&mut c.discovery.insecure_skip_tls_verify), "Accept any certificate of the discovery service. For tests only."),
    flag("discovery-cert", Group::Clustering, Key::At("discovery-config.client.secure.cert"), |c| Slot::Path(&mut c.discovery.cert), "Client certificate for the discovery service (mTLS)."),
    flag("discovery-key", Group::Clustering, Key::At("discovery-config.client.secure.key"), |c| Slot::Path(&mut c.discovery.key), "Private key of --discovery-cert."),
    flag("discovery-cacert", Group::Clustering, Key::At("discovery-config.client.secure.cacert"), |c| Slot::Path(&mut c.discovery.cacert), "CA certificates that verify the discovery service."),
    flag("discovery-user", Group::Clustering, Key::At("discovery-config.client.auth.username"), |c| Slot::Text(&mut c.discovery.user), "User at the discovery service."),
    flag("discovery-password", Group::Clustering, Key::At("discovery-config.client.auth.password"), |c| Slot::Text(&mut c.discovery.password), "Password of --discovery-user."),
    flag("discovery-fallback", Group::Clustering, Key::Same, |c| Slot::Choice(&mut c.given.discovery_fallback, FALLBACKS), "What to do if discovery finds the cluster full: exit, or become a proxy for it. With --discovery the default is proxy."),
    flag("discovery-srv", Group::Clustering, Key::Same, |c| Slot::Text(&mut c.discovery.srv), "DNS domain whose SRV records name the members."),
    flag("discovery-srv-name", Group::Clustering, Key::Same, |c| Slot::Text(&mut c.discovery.srv_name), "Suffix of the service name in the SRV records of --discovery-srv."),
    flag("auto-compaction-mode", Group::Clustering, Key::Same, |c| Slot::Text(&mut c.given.compaction_mode), "Unit of --auto-compaction-retention: periodic (time) or revision (count)."),
    flag("auto-compaction-retention", Group::Clustering, Key::Same, |c| Slot::Text(&mut c.given.compaction_retention), "MVCC history that automatic compaction keeps: hours or a duration, or a number of revisions; 0 never compacts."),
    flag("v2-deprecation", Group::Clustering, Key::Same, |c| Slot::Choices(&mut c.given.v2_deprecation, V2_STAGES), "With write-only-drop-data, start even if the snapshot file with the keys of the v2 API is lost. Other values have no effect."),
    flag("proxy", Group::Proxy, Key::Same, |c| Slot::Choice(&mut c.given.proxy, PROXY_MODES), "Forward requests to the members of --initial-cluster instead of being a member: off, readonly or on."),
    flag("proxy-failure-wait", Group::Proxy, Key::Same, |c| Slot::Uint(&mut c.proxy.failure_wait_ms), "How long a member gets no requests after a failure, in milliseconds."),
    flag("proxy-refresh-interval", Group::Proxy, Key::Same, |c| Slot::Uint(&mut c.proxy.refresh_interval_ms), "How often the proxy looks up the members, in milliseconds."),
    flag("proxy-dial-timeout", Group::Proxy, Key::Same, |c| Slot::Uint(&mut c.proxy.dial_timeout_ms), "Timeout for connecting to a member, in milliseconds."),
    flag("proxy-write-timeout", Group::Proxy, Key::Same, |c| Slot::Uint(&mut c.proxy.write_timeout_ms), "Timeout of a write to a member, in milliseconds; 0 is no limit."),
    flag("proxy-read-timeout", Group::Proxy, Key::Same, |c| Slot::Uint(&mut c.proxy.read_timeout_ms), "Timeout of a read from a member, in milliseconds; 0 is no limit. Any other value ends idle watches."),
    flag("cert-file", Group::Security, Key::At("client-transport-security.cert-file"), |c| Slot::Path(&mut c.client_tls.cert_file), "TLS server certificate for client connections."),
    flag("key-file", Group::Security, Key::At("client-transport-security.key-file"), |c| Slot::Path(&mut c.client_tls.key_file), "Private key of --cert-file."),
    flag("client-cert-file", Group::Security, Key::At("client-transport-security.client-cert-file"), |c| Slot::Path(&mut c.client_tls.client_cert_file), "Client certificate with which the member calls itself; empty: --cert-file."),
    flag("client-key-file", Group::Security, Key::At("client-transport-security.client-key-file"), |c| Slot::Path(&mut c.client_tls.client_key_file), "Private key of --client-cert-file; empty: --key-file."),
    flag("client-cert-auth", Group::Security, Key::At("client-transport-security.client-cert-auth"), |c| Slot::Bool(&mut c.client_tls.client_cert_auth), "Require client certificates (mTLS), and take the user from the common name (CN)."),
    flag("client-crl-file", Group::Security, Key::None, |c| Slot::Path(&mut c.client_tls.crl_file), "Certificate revocation list (CRL) for clients, in DER or PEM."),
    flag("client-cert-allowed-hostname", Group::Security, Key::At("client-transport-security.allowed-hostname"), |c| Slot::List(&mut c.client_tls.allowed_hostname), "Host names, of which a client certificate must have at least one."),
    flag("trusted-ca-file", Group::Security, Key::At("client-transport-security.trusted-ca-file"), |c| Slot::Path(&mut c.client_tls.trusted_ca_file), "CA certificates that verify clients. Setting it requires client certificates (mTLS)."),
    flag("auto-tls", Group::Security, Key::At("client-transport-security.auto-tls"), |c| Slot::Bool(&mut c.client_tls.auto), "Serve clients over TLS with a self-signed certificate."),
    flag("tls-min-version", Group::Security, Key::Same, |c| Slot::Text(&mut c.tls.min_version), "Minimum TLS version: TLS1.2 or TLS1.3."),
    flag("tls-max-version", Group::Security, Key::Same, |c| Slot::Text(&mut c.tls.max_version), "Maximum TLS version; empty: the newest supported."),
    flag("cipher-suites", Group::Security, Key::Same, |c| Slot::List(&mut c.tls.cipher_suites), "TLS 1.2 cipher suites to offer, except weak ones; empty: a safe selection."),
    flag("cors", Group::Security, Key::Same, |c| Slot::Origins(&mut c.listen.cors), "Origins whose pages may call from a browser, as scheme://host:port. Default: none. With *, every site that a user visits may read and write."),
    flag("host-whitelist", Group::Security, Key::Same, |c| Slot::Set(&mut c.listen.host_whitelist), "Host names under which plain HTTP is served. With *, these are all, but a loopback listener serves v2's reads and WebSockets only under an address, localhost, an advertised name, or a name beside the *."),
    flag("self-signed-cert-validity", Group::Security, Key::Same, |c| Slot::Uint(&mut c.tls.self_signed_validity_years), "Years for which the certificates of --auto-tls and --peer-auto-tls are valid."),
    flag("peer-cert-file", Group::PeerSecurity, Key::At("peer-transport-security.cert-file"), |c| Slot::Path(&mut c.peer_tls.cert_file), "TLS certificate for peer connections."),
    flag("peer-key-file", Group::PeerSecurity, Key::At("peer-transport-security.key-file"), |c| Slot::Path(&mut c.peer_tls.key_file), "Private key of --peer-cert-file."),
    flag("peer-client-cert-file", Group::PeerSecurity, Key::At("peer-transport-security.client-cert-file"), |c| Slot::Path(&mut c.peer_tls.client_cert_file), "Client certificate for dialing peers; empty: --peer-cert-file."),
    flag("peer-client-key-file", Group::PeerSecurity, Key::At("peer-transport-security.client-key-file"), |c| Slot::Path(&mut c.peer_tls.client_key_file), "Private key of --peer-client-cert-file; empty: --peer-key-file."),
    flag("peer-client-cert-auth", Group::PeerSecurity, Key::At("peer-transport-security.client-cert-auth"), |c| Slot::Bool(&mut c.peer_tls.client_cert_auth), "Require client certificates from peers (mTLS)."),
    flag("peer-trusted-ca-file", Group::PeerSecurity, Key::At("peer-transport-security.trusted-ca-file"), |c| Slot::Path(&mut c.peer_tls.trusted_ca_file), "CA certificates that verify peers. Setting it requires peer certificates (mTLS)."),
    flag("peer-cert-allowed-cn", Group::PeerSecurity, Key::At("peer-transport-security.allowed-cn"), |c| Slot::List(&mut c.peer_tls.allowed_cn), "Common names (CN), of which a peer certificate must have one."),
    flag("peer-cert-allowed-hostname", Group::PeerSecurity, Key::At("peer-transport-security.allowed-hostname"), |c| Slot::List(&mut c.peer_tls.allowed_hostname), "Host names, of which a peer certificate must have at least one."),
    flag("peer-skip-client-san-verification", Group::PeerSecurity, Key::At("peer-transport-security.skip-client-san-verification"), |c| Slot::Bool(&mut c.peer_tls.skip_client_san_verification), "Do not check the SANs of a peer's certificate against the address that it dials from."),
    flag("peer-auto-tls", Group::PeerSecurity, Key::At("peer-transport-security.auto-tls"), |c| Slot::Bool(&mut c.peer_tls.auto), "Use TLS between members with a self-signed certificate. Peers are not verified."),
    flag("peer-crl-file", Group::PeerSecurity, Key::None, |c| Slot::Path(&mut c.peer_tls.crl_file), "Certificate revocation list (CRL) for peers, in DER or PEM."),
    flag("auth-token", Group::Auth, Key::Same, |c| Slot::Text(&mut c.given.auth_token), "Type of auth tokens: simple, or jwt with options."),
    flag("auth-token-ttl", Group::Auth, Key::Same, |c| Slot::Uint(&mut c.auth.token_ttl_s), "Seconds after which an unused simple token expires; 0 stands for the default."),
    flag("bcrypt-cost", Group::Auth, Key::Same, |c| Slot::Uint(&mut c.given.bcrypt_cost), "Cost of hashing a password, 4 to 31; each step doubles the CPU time."),
    flag("enable-pprof", Group::Observe, Key::Same, |c| Slot::Bool(&mut c.observe.pprof), "Serve CPU profiles at /debug/pprof/."),
    flag("metrics", Group::Observe, Key::Same, |c| Slot::Text(&mut c.given.metrics), "Detail of the metrics: basic, or extensive for a latency histogram of every gRPC method."),
    flag("logger", Group::Observe, Key::Same, |c| Slot::Text(&mut c.given.logger), "Logger format; only zap is supported."),
    flag("log-outputs", Group::Observe, Key::Same, |c| Slot::UniqueList(&mut c.given.log_outputs), "Where log lines go: default (stderr), stderr, stdout, systemd/journal or files."),
    flag("log-level", Group::Observe, Key::Same, |c| Slot::Text(&mut c.given.log_level), "Minimum log level: debug, info, warn, error, dpanic, panic or fatal."),
    flag("log-format", Group::Observe, Key::Same, |c| Slot::Text(&mut c.given.log_format), "json, or console for lines in columns. Empty: json, but human-readable at a terminal."),
    flag("enable-log-rotation", Group::Observe, Key::Same, |c| Slot::Bool(&mut c.given.log_rotation), "Rotate the log file; needs a single file in --log-outputs."),
    flag("log-rotation-config-json", Group::Observe, Key::Same, |c| Slot::Text(&mut c.given.log_rotation_json), "When to rotate: maxsize (MB), maxage (days), maxbackups, localtime, compress."),
    flag("warning-apply-duration", Group::Observe, Key::Same, |c| Slot::Duration(&mut c.observe.warning_apply_duration), "An apply or read slower than this is logged."),
    flag("warning-unary-request-duration", Group::Observe, Key::Same, |c| Slot::Duration(&mut c.observe.warning_unary_request_duration), "A request slower than this is logged; 0 stands for the default."),
    flag("enable-distributed-tracing", Group::Observe, Key::Same, |c| Slot::Bool(&mut c.tracing.enabled), "Send spans to OpenTelemetry."),
    flag("distributed-tracing-address", Group::Observe, Key::Same, |c| Slot::Text(&mut c.tracing.address), "Address of the collector, as host:port or unix:///path."),
    flag("distributed-tracing-service-name", Group::Observe, Key::Same, |c| Slot::Text(&mut c.tracing.service_name), "Name of the service in spans; the same for all members."),
    flag("distributed-tracing-instance-id", Group::Observe, Key::Same, |c| Slot::Text(&mut c.tracing.instance_id), "Name of this member in spans; different for each."),
    flag("distributed-tracing-sampling-rate", Group::Observe, Key::Same, |c| Slot::Int(&mut c.tracing.sampling_rate), "Calls per million that start a trace."),
    flag("corrupt-check-time", Group::Checks, Key::Same, |c| Slot::Duration(&mut c.checks.corrupt_check_time), "Time between corruption checks, which compare the MVCC hashes of all members; 0 never checks."),
    flag("compact-hash-check-time", Group::Checks, Key::Same, |c| Slot::Duration(&mut c.checks.compact_hash_check_time), "Time between comparisons of the members' compaction hashes. Needs the feature gate CompactHashCheck."),
    flag("compaction-batch-limit", Group::Checks, Key::Same, |c| Slot::Int(&mut c.given.compaction_batch_limit), "MVCC revisions deleted in one batch of a compaction; 0 stands for the default."),
    flag("compaction-sleep-interval", Group::Checks, Key::Same, |c| Slot::Duration(&mut c.compaction.sleep_interval), "Pause between the batches of a compaction; 0 stands for the default."),
    flag("watch-progress-notify-interval", Group::Checks, Key::Same, |c| Slot::Duration(&mut c.watch.progress_notify_interval), "Time between progress notifications to an idle watch that asked for them; 0 stands for the default."),
    flag("downgrade-check-time", Group::Checks, Key::Same, |c| Slot::Duration(&mut c.cluster.downgrade_check_time), "Time between checks whether a downgrade is complete; 0 never checks."),
    flag("bootstrap-defrag-threshold-megabytes", Group::Checks, Key::Same, |c| Slot::Uint(&mut c.storage.bootstrap_defrag_threshold_mib), "Defragment at startup if this many MiB are free in the backend; 0 never does."),
    flag("force-new-cluster", Group::Checks, Key::Same, |c| Slot::Bool(&mut c.cluster.force_new), "Turn this member into a single-node cluster, and keep its data. Unsafe."),
    flag("force-new-cluster-bump-amount", Group::Checks, Key::Same, |c| Slot::Uint(&mut c.force_new_cluster_bump_amount), "With --force-new-cluster, raise the revision by this much and mark all below as compacted, so that watchers list again. If this is not set, the amount is 1000000000, or 0 for a cluster that already has one voter. Setting it to 0 keeps the revision."),
    flag("unsafe-no-fsync", Group::Checks, Key::Same, |c| Slot::Bool(&mut c.storage.unsafe_no_fsync), "Skip every fsync, also of the WAL. A crash of the machine loses acknowledged writes."),
    flag("config-file", Group::Process, Key::None, |c| Slot::Text(&mut c.given.config_file), "YAML file with all settings; etcd's other flags and variables are then ignored. Quorate's own outrank the file. `quorate config check` tests it, and SIGHUP reloads it."),
    flag("version", Group::Process, Key::None, |c| Slot::Bool(&mut c.given.version), "Print the version and exit."),
    flag("enable-v2", Group::Own, Key::Same, |c| Slot::Bool(&mut c.listen.v2), "Serve the v2 API of etcd 3.5 and older below /v2/, with users of its own."),
    flag("enable-console", Group::Own, Key::Same, |c| Slot::Bool(&mut c.enable_console), "Serve the web console at /console/. The default holds only if all listen URLs are loopback addresses or unix sockets; otherwise the console is off unless this is set."),
    flag("engine", Group::Own, Key::Same, |c| Slot::Text(&mut c.given.engine), "Storage engine; `quorate engines` lists the engines. Empty: the engine that made the data directory, or the default for a new directory."),
    flag("engine-options", Group::Own, Key::Same, |c| Slot::Options(&mut c.storage.engine_options), "Settings of the engine, which `quorate engines` lists."),
    flag("quota-physical-bytes", Group::Own, Key::Same, |c| Slot::Int(&mut c.given.quota_physical_bytes), "Disk usage of the backend, free space included, at which writes are refused; 0 stands for twice --quota-backend-bytes and at least 1 GiB more, less than 0 for no limit."),
    flag("auto-disarm-nospace", Group::Own, Key::Same, |c| Slot::Bool(&mut c.storage.auto_disarm_nospace), "Disarm this member's NOSPACE alarm once its live and physical sizes are below 90% of their quotas, and the disks have room."),
    flag("max-connection-age", Group::Own, Key::Same, |c| Slot::Duration(&mut c.listen.connection_age), "Age at which a client connection is asked to close, so that clients rebalance across the members; 0 never asks."),
    flag("max-connection-age-grace", Group::Own, Key::Same, |c| Slot::Duration(&mut c.listen.connection_age_grace), "Time that open calls have to finish after --max-connection-age; 0 sets no limit."),
    flag("transport-threads", Group::Own, Key::Same, |c| Slot::Uint(&mut c.listen.transport_threads), "Threads that serve client connections; 0 stands for the number of CPUs minus one, from 1 to 8. A thread for each CPU raises read throughput, but also write latency."),
    flag("discovery-service", Group::Own, Key::Same, |c| Slot::Text(&mut c.listen.discovery_service), "URL of a discovery service that this member offers to other clusters, as http://host:port: GET /new?size=3 answers a URL for their --discovery. Empty: no service."),
    flag("audit-log", Group::Own, Key::Same, |c| Slot::Path(&mut c.audit.path), "File that gets a JSON line for each write, administrative call, login and refusal; or stdout. Empty: no audit log."),
    flag("audit-log-reads", Group::Own, Key::Same, |c| Slot::Bool(&mut c.audit.reads), "Also write an audit line for each read and each new watcher."),
    flag("audit-log-strict", Group::Own, Key::Same, |c| Slot::Bool(&mut c.audit.strict), "Acknowledge a change only once its line is synced, and refuse requests while the audit log cannot be written; false drops their lines and counts them."),
    flag("audit-log-maxsize", Group::Own, Key::Same, |c| Slot::Uint(&mut c.audit.rotation.maxsize), "MiB at which the audit log is rotated; 0 stands for the default."),
    flag("audit-log-maxbackup", Group::Own, Key::Same, |c| Slot::Uint(&mut c.audit.rotation.maxbackups), "Rotated audit logs kept; 0 keeps all."),
    flag("audit-log-maxage", Group::Own, Key::Same, |c| Slot::Uint(&mut c.audit.rotation.maxage), "Days after which a rotated audit log is deleted; 0 sets no limit."),
    flag("audit-log-compress", Group::Own, Key::Same, |c| Slot::Bool(&mut c.audit.rotation.compress), "Compress rotated audit logs with gzip."),
    flag("audit-log-rotate", Group::Own, Key::Same, |c| Slot::Bool(&mut c.audit.rotate), "Rotate the audit log and delete old ones; false leaves that to another program, such as logrotate, and the file grows without a limit."),
    flag("wal-direct-io", Group::Own, Key::Same, |c| Slot::Bool(&mut c.wal_direct_io), "Write the WAL with direct I/O (O_DIRECT) where the file system supports it; false writes through the page cache. Both are equally durable."),
    flag("auto-repair", Group::Own, Key::Same, |c| Slot::Bool(&mut c.auto_repair), "Replace damaged or lost data (engine or WAL) with a copy from a peer; false stops the member instead."),
    flag("scrub-interval", Group::Own, Key::Same, |c| Slot::Duration(&mut c.scrub_interval), "Time between background scrubs, which verify engine, WAL and snapshots; 0 never scrubs."),
    flag("compare-interval", Group::Own, Key::Same, |c| Slot::Duration(&mut c.compare_interval), "Time between comparisons of keys, leases, users and members with the peers, which raise no alarm; 0 never compares."),
    flag("auto-promote", Group::Own, Key::Same, |c| Slot::Bool(&mut c.auto_promote), "As a learner, ask to become a voter once this member has caught up."),
    flag("fast-failover", Group::Own, Key::Same, |c| Slot::Bool(&mut c.fast_failover), "Replace a dead leader at once, move the leadership off a slow disk, and send etcd's Go client elsewhere while cut off."),
    flag("leader-priority", Group::Own, Key::Same, |c| Slot::Int(&mut c.leader_priority), "A leader hands over to a voter with a higher number. It may be negative; members that run etcd count as 0."),
    flag("apply-ahead-bytes", Group::Own, Key::Same, |c| Slot::Uint(&mut c.apply_ahead_bytes), "Bytes of committed entries that are applied before this member's own WAL has synced them, at most an eighth of --memory-budget-bytes. With 0, its clients wait for its disk."),
    flag("disk-reserve-bytes", Group::Own, Key::Same, |c| Slot::Uint(&mut c.disk_reserve_bytes), "Disk space that is kept for deletes and compaction, at most a quarter of the file system. NOSPACE is raised when no quorum has it. With 0, members write until their disks are full."),
    flag("auto-defrag", Group::Own, Key::Same, |c| Slot::Bool(&mut c.auto_defrag), "Defragment online, one member at a time, when much of the engine's file is free and stays so."),
    flag("hold-cluster-version", Group::Own, Key::Same, |c| Slot::Bool(&mut c.hold_cluster_version), "Keep the cluster version, so that the former etcd can take the data directory back. If this is not set, a version below 3.7 is kept. Set it to false on all members to end the hold. True also keeps 3.7, and at 3.4 lets new passwords enter the WAL in clear."),
    flag("backup-to", Group::Own, Key::Same, |c| Slot::Text(&mut c.backup.to), "URL for continuous backup, the same on all members: file:///DIR, s3://BUCKET/PREFIX?region=REGION or az://CONTAINER/PREFIX. Empty: no backup."),
    flag("backup-interval", Group::Own, Key::Same, |c| Slot::Text(&mut c.backup.interval_text), "Shortest time between two segments of the backup, from 10ms to 1h. A disaster loses the writes of this time and of one upload."),
    flag("backup-retention", Group::Own, Key::Same, |c| Slot::Text(&mut c.backup.retention_text), "How far back the backup can be restored, such as 36h, 7d, 4w or 1y; 0 deletes nothing."),
    flag("backup-public-key", Group::Own, Key::Same, |c| Slot::Text(&mut c.backup.public_key), "Public key to encrypt the backup to, from `quorate utl backup keygen`, or a file with it. Empty: no encryption."),
    flag("backup-backlog-bytes", Group::Own, Key::Same, |c| Slot::Uint(&mut c.backup.backlog_bytes), "Memory for entries that wait for the backup's store; beyond it, the backup has a gap. 0 stands for a quarter of --memory-budget-bytes, on top of it."),
    flag("memory-budget-bytes", Group::Own, Key::Same, |c| Slot::Uint(&mut c.memory_budget_bytes), "Memory for requests, replies, watch backlogs, proposals and caches. Backpressure: when it is used up, requests wait. At least 64 MiB; 0 stands for a quarter of the cgroup's limit or of RAM, at most 1 GiB."),
    flag("auto-repair-empty", Group::Own, Key::Same, |c| Slot::Bool(&mut c.auto_repair_empty), "Also repair an empty directory; false stops the member instead, as in etcd. Use false in a container whose host may mount the volume late."),
    flag("auto-repair-unmounted", Group::Own, Key::Same, |c| Slot::Bool(&mut c.auto_repair_unmounted), "Repair a member on the root file system although its directory was on a volume before; false waits for the mount."),
    flag("backup-allow-unencrypted", Group::Own, Key::Same, |c| Slot::Bool(&mut c.backup_allow_unencrypted), "Continue an encrypted backup in clear if this member has no --backup-public-key; false refuses to ship."),
    flag("backup-check-interval", Group::Own, Key::Same, |c| Slot::Text(&mut c.backup_check_interval_text), "Time between two checks that the backup has all that a restore of the newest state reads, from 100ms to 1h."),
    flag("backup-check-bytes", Group::Own, Key::Same, |c| Slot::Uint(&mut c.backup_check_bytes), "Bytes a day that the checks download to verify the backup's checksums in rotation; 0 checks only names, sizes and the chain."),
    flag("allow-new-cluster", Group::Own, Key::Same, |c| Slot::Bool(&mut c.allow_new_cluster), "Let a member without a WAL found a cluster; false makes it act as with --initial-cluster-state=existing, whatever that flag says."),
    flag("limits-file", Group::Own, Key::Same, |c| Slot::Path(&mut c.limits_file), "YAML file with limits on the storage, rates and watches of prefixes, users and addresses. It is read again when it changes. Empty: no limits."),
    flag("recheck-watches", Group::Own, Key::Same, |c| Slot::Bool(&mut c.recheck_watches), "Send a watch no events once its login or its right to read has ended, and end it within 30s; false checks only new watches, as etcd does."),
    flag("under-deployer", Group::Own, Key::Same, |c| Slot::Bool(&mut c.under_deployer), "Use the defaults for a member that kubeadm, an operator or the like manages: --hold-cluster-version=true and --auto-repair-empty=false. A refused start is logged as fatal only if the data is damaged."),
    flag("member-list-without-login", Group::Own, Key::Same, |c| Slot::Bool(&mut c.member_list_without_login), "Serve the member list to any client while authentication is on, as older releases of etcd do. It shows the names, IDs and URLs of the members."),
    flag("proxy-allow-cert-common-name", Group::Own, Key::Same, |c| Slot::Bool(&mut c.proxy_allow_cert_common_name), "Let gRPC and v2 clients of --proxy act as the user that the proxy's certificate names. Whoever reaches the proxy then has that user's rights."),
    flag("founding-record", Group::Own, Key::Same, |c| Slot::Text(&mut c.founding_record), "In a pod: the name of a ConfigMap in which the members record that their cluster is founded. While it exists, no member founds one. Empty: no record."),
    flag("status-without-login", Group::Own, Key::Same, |c| Slot::Bool(&mut c.status_without_login), "Serve the status to any client while authentication is on, as older releases of etcd do. It shows the version, the leader, the revision, the sizes and the alarms."),
    flag("console-allow-cert-common-name", Group::Own, Key::Same, |c| Slot::Bool(&mut c.console_allow_cert_common_name), "Let visitors of the console act as the user that their client certificate names, without a login. Behind a reverse proxy, that is the certificate of the proxy."),
    flag("metrics-top-clients", Group::Own, Key::Same, |c| Slot::Bool(&mut c.metrics_top_clients), "Name the costliest users, addresses and key prefixes in the metrics. /metrics needs no login, so whoever reaches it reads these names."),
];

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn all_flags_of_etcd_are_there_once() {
        let old = ["discovery", "discovery-proxy"];
        let is_old = |flag: &Flag| flag.group == Group::Proxy || old.contains(&flag.name);
        let etcd = FLAGS.iter().filter(|flag| flag.group != Group::Own && !is_old(flag));
        // The extra flag is from OpenShift's etcd.
        assert_eq!(etcd.count(), 113 + 1);
        let names: BTreeSet<_> = FLAGS.iter().map(|flag| flag.name).collect();
        assert_eq!(names.len(), FLAGS.len());
        let keys: BTreeSet<_> = FLAGS
            .iter()
            .filter_map(Flag::key)
            .chain(FILE_ONLY.iter().map(|only| only.key))
            .collect();
        let keyless = FLAGS.iter().filter(|flag| flag.key().is_none()).count();
        assert_eq!(keyless, 6);
        assert_eq!(keys.len(), FLAGS.len() - keyless + FILE_ONLY.len());
        assert!(IGNORED.iter().all(|name| find(name).is_none()));
        assert!(DEPRECATED.iter().all(|(name, _)| find(name).is_some()));
    }

    #[test]
    fn no_two_flags_share_a_place() {
        let mut places = BTreeSet::new();
        for flag in FLAGS {
            let mut config = Config::default();
            let address = match (flag.slot)(&mut config) {
                Slot::Bool(v) => std::ptr::from_mut(v) as usize,
                Slot::Uint(v) => std::ptr::from_mut(v) as usize,
                Slot::Uint32(v) => std::ptr::from_mut(v) as usize,
                Slot::Int(v) => std::ptr::from_mut(v) as usize,
                Slot::Duration(v) => std::ptr::from_mut(v) as usize,
                Slot::Text(v) | Slot::Choice(v, _) | Slot::Choices(v, _) => {
                    std::ptr::from_mut(v) as usize
                }
                Slot::Path(v) => std::ptr::from_mut(v) as usize,
                Slot::Urls(v) => std::ptr::from_mut(v) as usize,
                Slot::Origins(v) => std::ptr::from_mut(v) as usize,
                Slot::Set(v) => std::ptr::from_mut(v) as usize,
                Slot::UniqueList(v) | Slot::List(v) => std::ptr::from_mut(v) as usize,
                Slot::Gates(v) => std::ptr::from_mut(v) as usize,
                Slot::Options(v) => std::ptr::from_mut(v) as usize,
            };
            let offset = address - std::ptr::from_ref(&config) as usize;
            assert!(places.insert(offset), "{} writes where another flag does", flag.name);
        }
    }

    #[test]
    fn flags_of_older_releases_have_successors() {
        for old in renamed::all().map(|old| old.name) {
            let now = successor(old).unwrap();
            assert!(find(old).is_none(), "{old} is a flag");
            let name = now.trim_start_matches('-').split(['=', ' ']).next().unwrap();
            assert!(find(name).is_some(), "{now} is none");
            if let Some(gates) = now.strip_prefix("--feature-gates=") {
                super::super::FeatureGates::default().set_text(gates).unwrap();
            }
        }
        let successor = |name| successor(name).unwrap_or_default();
        assert_eq!(successor("experimental-memory-mlock"), "--memory-mlock");
        assert_eq!(successor("debug"), "--log-level=debug");
        assert_eq!(successor("experimental-nothing"), "");
        assert_eq!(successor("name"), "");
    }

    #[test]
    fn variables_are_named_after_flags() {
        assert_eq!(find("listen-client-urls").unwrap().env(), "ETCD_LISTEN_CLIENT_URLS");
        assert_eq!(find("engine").unwrap().env(), "QUORATE_ENGINE");
        assert_eq!(
            find("peer-cert-file").unwrap().key(),
            Some("peer-transport-security.cert-file")
        );
        assert_eq!(find("raft-read-timeout").unwrap().key(), None);
    }

    #[test]
    fn shown_arguments_hold_no_password() {
        for line in [
            "--discovery http://u:P@h/t --discovery-proxy=u:P@h:1 --discovery-password P --name m",
            "-discovery-password=P --discovery-endpoints=https://u:P@a:1,b:1 --name=u@h",
            "--initial-cluster a=http://a:1,b=http://u:P@b:1,c=http://u:P@c:1",
        ] {
            let args = Vec::from_iter(line.split(' ').map(|arg| arg.replace('P', "x,y=z")));
            assert_eq!(shown_args(&args).join(" "), line.replace('P', "(hidden)"));
        }
    }
}
