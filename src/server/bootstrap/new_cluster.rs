//! Founds a cluster: `--initial-cluster-state=new`.

use quorate_config::Config;
use quorate_config::validate::initial_text;
use quorate_core::cluster::membership::cluster_id;
use quorate_discovery::DiscoveryError;
use quorate_storage::initial_log::{InitialLog, founders, initial_log, own};

use super::join::others;
use super::{BootstrapError, discover, prior_run};
use crate::peer::client::Dialer;
use crate::peer::cluster_info::RemoteCluster;

/// Founds the cluster that `config` describes. [`super::check_first_start`] must have passed. The
/// other members need not be reachable.
///
/// # Errors
/// Fails with `MemberId` if the member IDs cannot be derived. Fails with `AlreadyBootstrapped` if a
/// peer knows that this member has run before, which means that it has lost its votes and
/// acknowledged entries. With a discovery registry, it can also fail with `Discovery` or
/// `DiscoveredTwice`.
pub async fn found(config: &Config, dialer: &Dialer) -> Result<InitialLog, BootstrapError> {
    let members = founders(&config.cluster.initial, &config.cluster.token)?;
    let own = own(&members, &config.member.name);
    let cluster = cluster_id(members.keys().copied());
    let earlier_run = |running: &RemoteCluster| {
        let at_own_urls = prior_run::has_run_at(running, &config.cluster.advertise_peer_urls);
        let at_own_urls = at_own_urls.filter(|_| running.id == cluster);
        prior_run::has_run(running, own).then_some(own).or(at_own_urls)
    };
    prior_run::check(dialer, &others(&config.cluster.initial, &config.member.name), earlier_run)
        .await?;
    match discover::registered(config, own).await? {
        None => Ok(initial_log(&members, own)),
        Some(found) => {
            let members = founders(&found, &config.cluster.token)?;
            if !members.contains_key(&own) {
                let cluster = initial_text(&found);
                let why = format!("member {own} is missing");
                return Err(DiscoveryError::BadCluster { cluster, why }.into());
            }
            // Check again, because the registry accepts a member that has registered at an earlier
            // start.
            prior_run::check(dialer, &others(&found, &config.member.name), earlier_run).await?;
            Ok(initial_log(&members, own))
        }
    }
}
