//! Lets a founding member take part in its cluster, or stops a member that turns out to have run
//! before.

use std::sync::Arc;
use std::time::Duration;

use quorate_config::Config;
use quorate_storage::disk::SharedDisk;
use quorate_storage::lineage_file::LineageFile;

use super::Checks;
use crate::actors::raft::EndQuarantine;
use crate::bootstrap::lone_founder::LoneFounder;
use crate::bootstrap::prior_run::InitialMember;
use crate::peer::context::PeerContext;

/// Returns a task that ends the quarantine of `initial`, a founding member that has not voted yet.
/// If the member founded its cluster alone, the task keeps running until another member is added.
pub fn check_founder(
    config: &Config,
    disk: SharedDisk,
    initial: Option<InitialMember>,
    net: Arc<PeerContext>,
    checks: &Checks,
) -> impl Future<Output = ()> + use<> {
    let heartbeat = Duration::from_millis(config.raft.heartbeat_ms);
    let is_forced = config.cluster.force_new;
    let raft = checks.actors.raft.clone();
    let file = LineageFile::new(disk, &config.member.data_dir);
    let shared = checks.shared.clone();
    let lone = LoneFounder::new(config, file, shared, net.clone(), raft.clone(), checks.log_end);
    async move {
        if let Some(initial) = initial {
            let checked = if initial.is_alone() && is_forced {
                Ok(())
            } else if initial.is_alone() {
                initial.wait_for_dials(&net, heartbeat).await
            } else {
                initial.with_dials(net.founder_dials.clone()).wait_for_quorum(&net.dialer).await
            };
            if let Err(error) = checked {
                return match error.finding() {
                    Some(finding) => net.exit.damaged(finding),
                    None => net.exit.fail("bootstrap", &error),
                };
            }
            if let Some(lone) = &lone
                && lone.examine_last_dial(true).await
            {
                return;
            }
            raft.do_send(EndQuarantine);
        }
        if let Some(lone) = lone {
            lone.run().await;
        }
    }
}
