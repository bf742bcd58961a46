//! Selects what applies to a cluster's release, settings and data: of the rows of
//! docs/differences.md, and of the changes between etcd's releases.

use quorate_config::{AuthToken, Config};
use quorate_core::apply::StateMachine;
use quorate_core::cluster::cluster_version;
use quorate_core::cluster::membership::{Version, server_version};
use quorate_core::etcd_changes::{CHANGES, Change, MEMBER_LIST, STATUS, Scope};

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
            "Clients see the behaviour of etcd 3.7. The members hold the cluster version, so that \
             your etcd can take the data back, until you set --hold-cluster-version=false.",
        ),
        (true, "The space quota counts live bytes, and a member disarms its own NOSPACE alarm."),
        (true, "Most go_* metrics are missing. Use process_* in dashboards and alerts."),
        (has_peers, "Requests wait through a leader change, and fail at once without a quorum."),
        (has_peers, "A damaged or wiped member repairs itself from a peer (--auto-repair)."),
        (
            has_peers && !machine.leases.is_empty(),
            "A new leader extends leases by two election timeouts, not one.",
        ),
        (
            machine.auth.enabled(),
            "A grant that narrows a permission may be refused until the wider one is revoked.",
        ),
    ])
}

/// The warnings for the clients of `release`. Without `config`, the defaults count.
pub fn for_clients(release: Version, config: Option<&Config>, has_auth: bool) -> Vec<String> {
    let is_taken_back = |id: &str| {
        config.is_some_and(|config| match id {
            MEMBER_LIST => config.member_list_without_login,
            STATUS => config.status_without_login,
            _ => false,
        })
    };
    let applies = |change: &&Change| match change.scope {
        _ if !change.is_later_than(release) || is_taken_back(change.id) => false,
        Scope::All => true,
        Scope::Auth => has_auth,
        Scope::Json => config.is_none_or(|it| it.listen.grpc_gateway),
    };
    CHANGES.iter().filter(applies).filter_map(Change::advice).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clients_are_warned_only_of_what_the_settings_leave_open() {
        let warns = |config: &Config, has_auth, text| {
            let release = Version::parse("3.5.21").unwrap();
            for_clients(release, Some(config), has_auth).concat().contains(text)
        };
        let mut config = Config::default();
        assert!(warns(&config, true, "Patroni") && warns(&config, false, "JSON"));
        assert!(!warns(&config, false, "login"));
        config.member_list_without_login = true;
        config.listen.grpc_gateway = false;
        assert!(!warns(&config, true, "Patroni") && !warns(&config, true, "JSON"));
        assert!(warns(&config, true, "compaction"));
        assert!(warns(&config, true, "--status-without-login"));
        config.status_without_login = true;
        assert!(!warns(&config, true, "RabbitMQ"));
    }
}
