//! Decides how a member begins: it founds a cluster, joins a cluster, or continues its raft log
//! (docs/internals/etcd/operations.md, "Bootstrap").
//!
//! The [`Plan`] depends on the configuration and on whether a log exists. Carrying it out yields an
//! [`InitialLog`]: the IDs and the first entries of the raft log. A function here contacts other
//! members or writes files only if its name says so. The remaining functions depend only on their
//! arguments.

pub mod discover;
pub mod force_new_cluster;
pub mod join;
pub mod lone_founder;
pub mod new_cluster;
pub mod owner;
pub mod prior_run;

use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::time::{Duration, Instant};

use quorate_config::duration::GoDuration;
use quorate_config::{ClusterState, Config, ConfigError};
use quorate_core::cluster::membership::Version;
use quorate_core::raft::confchange::ConfChangeError;
use quorate_core::repair::bump::ADVISED_AMOUNT;
use quorate_core::repair::{DamageKind, Evidence, Finding};
use quorate_core::types::{ClusterId, Index, MemberId};
use quorate_discovery::DiscoveryError;
use quorate_storage::FileError;
use quorate_storage::initial_log::{InitialLog, MemberIdError};
use quorate_storage::wal::WalError;

use self::join::MatchError;
use crate::peer::client::Dialer;
use crate::peer::cluster_info::RemoteError;

/// The timeout and the retry interval for resolving host names at a first start.
pub const RESOLVE_TIMEOUT: Duration = Duration::from_secs(30);
pub const RESOLVE_PAUSE: Duration = Duration::from_secs(1);

/// The reasons why a member cannot start. The operator has to correct the configuration or remove
/// the obstacle.
#[derive(thiserror::Error, Debug)]
pub enum BootstrapError {
    #[error(transparent)]
    Config(#[from] ConfigError),
    #[error(transparent)]
    MemberId(#[from] MemberIdError),
    #[error(
        "member {0} has already been bootstrapped: the cluster knows it, but its WAL is not \
         here. It is lost, or --data-dir or --wal-dir is wrong"
    )]
    AlreadyBootstrapped(MemberId),
    #[error(
        "member {own} was restored from a backup, but member {peer} still runs the cluster that it was in before: \
         their data would differ. To repair this member alone, remove it with `etcdctl member remove {own}`, add it \
         with `etcdctl member add`, and start it with an empty data directory, no WAL in --wal-dir, and \
         --initial-cluster-state=existing. \
         To go back to the backup, stop all members and restore each of them, with a new --initial-cluster-token"
    )]
    RestoredAlone { own: MemberId, peer: MemberId },
    #[error(
        "this member begins at revision {ours}, but member {peer} has begun the same cluster at revision {theirs}: their \
         data would differ. Restore all members from the same backup, with the same --bump-revision. Or start this \
         member with an empty data directory, no WAL in --wal-dir, and \
         --initial-cluster-state=existing, so that it gets the data of the others"
    )]
    OtherBackup { ours: i64, peer: MemberId, theirs: i64 },
    #[error(
        "this member is empty, but member {0} was restored from a backup: their data would differ. Restore this member \
         from the same backup. Or start it with an empty data directory, no WAL in --wal-dir, and \
         --initial-cluster-state=existing, so that it gets the data of the others"
    )]
    NotRestored(MemberId),
    #[error(
        "this member has founded a cluster of its own in {dir}, but member {peer} of cluster {cluster} lists its peer \
         URL as a member. It does not serve, and keeps the writes that it has acknowledged alone. If it \
         is meant to be a cluster of its own, and that list is wrong, start it once with --force-new-cluster \
         --force-new-cluster-bump-amount={ADVISED_AMOUNT}. \
         Otherwise check that its volume is mounted, and that --data-dir and --wal-dir are right. If its earlier data \
         is lost, move this directory and any --wal-dir away, and start it with --allow-new-cluster=false and \
         --auto-repair-empty=true, so that it gets the data of the others",
        dir = dir.display()
    )]
    Contested { dir: PathBuf, cluster: ClusterId, peer: MemberId },
    #[error(
        "{dir} belongs to member {owner}, but the settings are those of member {other}, whose peers would not reach it. \
         Move each directory to the machine of its member, or restore it again with that machine's --name. If the \
         member has moved here for good, start it with its own --name",
        dir = dir.display()
    )]
    OtherMember { dir: PathBuf, owner: String, other: String },
    #[error(transparent)]
    File(#[from] FileError),
    #[error("cannot fetch cluster info from peer urls: {0}")]
    NoCluster(#[source] RemoteError),
    #[error("{0}")]
    NoWalAndNoPeer(String),
    #[error("error validating peerURLs {existing}: {error}")]
    Mismatch { existing: String, error: MatchError },
    #[error("incompatible with current running cluster")]
    Incompatible,
    #[error("membership: too many learner members in cluster")]
    TooManyLearners,
    #[error(
        "member {0} was removed from the cluster: --force-new-cluster cannot bring it back. If no member is left, found a \
         new cluster from this directory: quorate utl snapshot restore DIR --data-dir NEW"
    )]
    RemovedForGood(MemberId),
    #[error(
        "member {0} is a learner and holds no vote: --force-new-cluster needs a member that votes. If none is left, found a \
         new cluster from this directory: quorate utl snapshot restore DIR --data-dir NEW"
    )]
    Learner(MemberId),
    #[error("log entry {index}: {source}")]
    BadChange { index: Index, source: ConfChangeError },
    #[error(transparent)]
    Wal(#[from] WalError),
    #[error("error setting up initial cluster: {0}")]
    Srv(String),
    #[error("failed to join discovery cluster ({0})")]
    Discovery(#[from] DiscoveryError),
    #[error("discovery cluster {0} has duplicate url")]
    DiscoveredTwice(String),
}

impl BootstrapError {
    /// Turns a failed join into a damage error if `--initial-cluster` lists only this member. Such
    /// a member has lost its WAL, and learns of its peers when they dial it during the repair.
    #[must_use]
    pub fn of_joining(self, config: &Config) -> Self {
        let names_no_peer = config.cluster.initial.len() == 1;
        if !matches!(self, Self::NoCluster(_)) || !names_no_peer || !config.auto_repair {
            return self;
        }
        let forbidden = match config.cluster.state {
            ClusterState::New if !config.founding_record.is_empty() => {
                ", the cluster has been founded before"
            }
            ClusterState::New => ", --allow-new-cluster is false (a new cluster needs true once)",
            ClusterState::Existing => "",
        };
        // The message begins with etcd's text, because tools match on it.
        Self::NoWalAndNoPeer(format!(
            "{self}: there is no WAL{forbidden}, and --initial-cluster names no other member to ask"
        ))
    }

    /// Returns the damage that this error indicates, if any. A member that was restored alone does
    /// not count as damaged, because a repair would undo the restore.
    pub fn finding(&self) -> Option<Finding> {
        match self {
            Self::AlreadyBootstrapped(_) => {
                Some(Finding::of_wal(Evidence::AlreadyBootstrapped, self))
            }
            Self::NoWalAndNoPeer(_) => Some(Finding::new(DamageKind::Wal, self)),
            Self::Wal(error) => error.finding(),
            _ => None,
        }
    }
}

/// The ways in which a member can start.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Plan {
    /// There is a log. The member continues at its end, and ignores the settings for a first start.
    Restart,
    /// Found a new cluster with the configured members.
    NewCluster,
    /// Join a running cluster, to which the operator has already added this member.
    Join,
}

impl Plan {
    /// Returns the plan for `config`.
    pub fn of(config: &Config, has_log: bool) -> Self {
        match config.cluster.state {
            _ if has_log => Plan::Restart,
            ClusterState::New if config.allow_new_cluster => Plan::NewCluster,
            ClusterState::New | ClusterState::Existing => Plan::Join,
        }
    }
}

/// Returns the initial log of a member that has no WAL, or `None` for a restart.
/// [`check_first_start`] must have passed.
pub async fn initial_log(
    config: &Config,
    plan: Plan,
    dialer: &Dialer,
    own_version: Version,
) -> Result<Option<InitialLog>, BootstrapError> {
    Ok(match plan {
        Plan::Restart => {
            log_ignored(config);
            None
        }
        Plan::NewCluster => Some(new_cluster::found(config, dialer).await?),
        Plan::Join => {
            let joined = join::join(config, dialer, own_version, &resolve).await;
            Some(joined.map_err(|error| error.of_joining(config))?)
        }
    })
}

fn log_ignored(config: &Config) {
    if !config.discovery.endpoints.is_empty() || !config.discovery.url.is_empty() {
        tracing::warn!(
            "wal-dir" = %config.member.wal_dir().display(),
            "discovery token is ignored since cluster already initialized; valid logs are found"
        );
    }
    // The IDs and members come from the data directory, even if the configuration describes a
    // different cluster.
    tracing::info!(
        "wal-dir" = %config.member.wal_dir().display(),
        "member goes on from its data directory; initial-cluster settings are not looked at"
    );
}

/// Resolves `host` with the system's resolver. Like Go, it prefers an IPv4 address.
pub fn resolve(host: &str) -> std::io::Result<IpAddr> {
    let found = quorate_net::dns::lookup_blocking(host, 0)?;
    let v4 = found.iter().find(|address| address.is_ipv4());
    let none = || std::io::Error::new(std::io::ErrorKind::NotFound, "the name has no address");
    v4.or(found.first()).map(SocketAddr::ip).ok_or_else(none)
}

/// Checks the settings that a first start needs. A host name that does not resolve yet is looked up
/// again, because in many installations the name appears only once the process runs.
///
/// # Errors
/// Returns a [`ConfigError`] with etcd's error text.
pub fn check_first_start(
    config: &Config,
    plan: Plan,
    lookup: &dyn Fn(&str) -> std::io::Result<IpAddr>,
    patience: Duration,
    pause: Duration,
) -> Result<(), ConfigError> {
    let deadline = Instant::now() + patience;
    loop {
        let checked = match plan {
            Plan::Restart => Ok(()),
            Plan::NewCluster => config.check_bootstrap(lookup),
            Plan::Join => config.check_join(),
        };
        match checked {
            Err(error @ ConfigError::Resolve { .. }) if Instant::now() + pause < deadline => {
                tracing::warn!(
                    %error,
                    "retry-interval" = %GoDuration::from(pause),
                    "failed to resolve URL Host"
                );
                std::thread::sleep(pause);
            }
            checked => return checked,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::io;

    use quorate_config::Url;

    use super::*;

    /// Returns a first-start configuration that advertises an IP address, but is listed by host
    /// name in the initial cluster.
    fn named() -> Config {
        let mut config = Config::default();
        let url = |text| Url::parse(text).unwrap();
        config.member.name = "m".to_string();
        config.cluster.advertise_peer_urls = vec![url("http://10.0.0.1:2380")];
        config.cluster.initial =
            std::iter::once(("m".to_string(), vec![url("http://host:2380")])).collect();
        config
    }

    fn check(
        config: &Config,
        lookup: impl Fn(u32) -> io::Result<IpAddr>,
        patience: Duration,
    ) -> (u32, Result<(), String>) {
        let asked = Cell::new(0);
        let count = |_: &str| {
            asked.set(asked.get() + 1);
            lookup(asked.get())
        };
        let checked =
            check_first_start(config, Plan::NewCluster, &count, patience, Duration::from_millis(1));
        (asked.get(), checked.map_err(|error| error.to_string()))
    }

    #[test]
    fn a_name_that_does_not_resolve_yet_is_asked_for_again() {
        let late = |n| match n {
            ..4 => Err(io::Error::other("no such host")),
            _ => Ok(IpAddr::from([10, 0, 0, 1])),
        };
        assert_eq!(check(&named(), late, Duration::from_secs(60)), (4, Ok(())));
        let (asked, checked) =
            check(&named(), |_| Err(io::Error::other("no such host")), Duration::from_millis(20));
        assert!((2..30).contains(&asked), "{asked}");
        assert_eq!(
            checked.unwrap_err(),
            "failed to resolve http://host:2380 to match --initial-cluster=m=http://host:2380 \
             (no such host)"
        );
    }

    #[test]
    fn what_no_retry_repairs_fails_at_once() {
        let (asked, checked) =
            check(&named(), |_| Ok(IpAddr::from([10, 0, 0, 2])), Duration::from_secs(60));
        assert_eq!(asked, 1);
        assert!(checked.unwrap_err().starts_with("--initial-cluster has m=http://host:2380 but"));
        let mut config = named();
        config.member.name = "other".to_string();
        let (asked, checked) =
            check(&config, |_| Err(io::Error::other("never asked")), Duration::from_secs(60));
        assert_eq!(asked, 0);
        assert!(checked.unwrap_err().starts_with("couldn't find local name \"other\""));
    }

    #[test]
    fn addresses_resolve_to_themselves_and_localhost_to_the_loopback() {
        assert_eq!(resolve("192.0.2.1").unwrap(), IpAddr::from([192, 0, 2, 1]));
        assert!(resolve("localhost").unwrap().is_loopback());
        // A DNS label is at most 63 bytes long, so this lookup fails without querying a DNS server.
        assert!(resolve(&"x".repeat(64)).is_err());
    }
}
