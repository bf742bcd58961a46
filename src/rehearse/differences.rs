//! Selects the rows of docs/differences.md that apply to a cluster's settings and data.

use quorate_config::{AuthToken, Config};
use quorate_core::apply::StateMachine;
use quorate_core::cluster::cluster_version;
use quorate_core::cluster::membership::server_version;

use crate::settings::Invocation;

fn those_that_apply<const N: usize>(rows: [(bool, &str); N]) -> Vec<String> {
    rows.iter().filter(|(applies, _)| *applies).map(|(_, text)| (*text).to_owned()).collect()
}

pub fn of_settings(config: &Config, invocation: &Invocation) -> Vec<String> {
    let has_variable =
        |names: &[&str]| invocation.env.keys().any(|it| names.contains(&&*it.to_uppercase()));
    those_that_apply([
        (
            has_variable(&["GOMAXPROCS", "GOMEMLIMIT", "GOGC", "GODEBUG"]),
            "Variables of Go's runtime have no effect. Set --memory-budget-bytes, or limit the service.",
        ),
        (
            has_variable(&["HTTP_PROXY", "HTTPS_PROXY"]),
            "Members ignore HTTP_PROXY and HTTPS_PROXY, and dial each other directly.",
        ),
        (
            config.storage.memory_mlock,
            "--memory-mlock locks the whole process, and needs LimitMEMLOCK=infinity.",
        ),
        (
            config
                .listen
                .client_urls
                .iter()
                .chain(&config.listen.peer_urls)
                .any(|it| it.scheme().is_tls()),
            "Server certificates without a SAN, signatures with SHA-1, RSA keys below 2048 bits, and \
             CAs that require explicit policies are refused. The certificates of clients were not checked.",
        ),
        (
            !config.tls.cipher_suites.is_empty(),
            "Of --cipher-suites, only those with ECDHE and GCM or ChaCha20 are offered for TLS 1.2.",
        ),
        (
            matches!(config.auth.token, AuthToken::Jwt(_)),
            "A JWT ends when its user gets another password or is deleted.",
        ),
        (config.observe.pprof, "/debug/pprof/ has no allocs, block, mutex and trace."),
        (
            config.tracing.enabled,
            "Traces have more spans, and most OTEL_ variables have no effect.",
        ),
        (config.listen.v2, "The v2 API has limits on the size of requests and of all its keys."),
    ])
}

pub fn of_data(machine: &StateMachine) -> Vec<String> {
    let has_peers = machine.members.members().len() > 1;
    those_that_apply([
        (
            cluster_version::is_older(machine.members.cluster_version, server_version()),
            "Clients see the behaviour of etcd 3.7. Without --hold-cluster-version, the cluster \
             version rises once the last etcd has gone, and your etcd no longer starts on the data.",
        ),
        (true, "The space quota counts live bytes, and a member lifts its own NOSPACE alarm."),
        (true, "Most go_* metrics are missing. Use process_* in dashboards and alerts."),
        (has_peers, "Requests wait through a leader change, and fail at once without a quorum."),
        (has_peers, "A damaged or wiped member repairs itself from a peer (--auto-repair)."),
        (
            has_peers && !machine.leases.is_empty(),
            "A new leader extends leases by two election timeouts, not one.",
        ),
        (
            machine.auth.enabled(),
            "As in etcd 3.7, the member list and the status need a login. Older releases of etcdctl \
             send none for `endpoint ... --cluster`: list the endpoints, or use `quorate ctl`.",
        ),
        (
            machine.auth.enabled(),
            "A grant that narrows a permission may be refused until the wider one is revoked.",
        ),
    ])
}
