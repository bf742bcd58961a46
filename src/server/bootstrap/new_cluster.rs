//! Founds a cluster: `--initial-cluster-state=new`.

use quorate_discovery::DiscoveryError;

use super::join::others;
use super::{BootstrapError, discover, prior_run};
use crate::config::Config;
use crate::config::validate::initial_text;
use crate::peer::client::Dialer;
use crate::storage::initial_log::{InitialLog, founders, initial_log, own};

/// Founds the cluster that `config` names. [`super::check_first_start`] has to pass first. The other members need not
/// answer.
///
/// # Errors
/// `MemberId`. `AlreadyBootstrapped` if another member knows that this member has run before: its data is
/// lost, and with it votes and entries that it has confirmed. `Discovery` and `DiscoveredTwice` if the other members are
/// to be found in a registry.
pub async fn found(config: &Config, dialer: &Dialer) -> Result<InitialLog, BootstrapError> {
    let members = founders(&config.cluster.initial, &config.cluster.token)?;
    let own = own(&members, &config.member.name);
    prior_run::check(dialer, &others(&config.cluster.initial, &config.member.name), own).await?;
    match discover::registered(config, own).await? {
        None => Ok(initial_log(&members, own)),
        Some(found) => {
            let members = founders(&found, &config.cluster.token)?;
            if !members.contains_key(&own) {
                let cluster = initial_text(&found);
                let why = format!("member {own} is missing");
                return Err(DiscoveryError::BadCluster { cluster, why }.into());
            }
            // The registry accepts the member's own record of an earlier start.
            prior_run::check(dialer, &others(&found, &config.member.name), own).await?;
            Ok(initial_log(&members, own))
        }
    }
}
