//! Keeps a member that started with an empty directory from serving as a second cluster.
//!
//! With kubeadm, each member's `--initial-cluster` lists only that member. After a late mount or a
//! wipe, the member therefore founds a new cluster, usually with new IDs. Its real peers keep
//! dialling it. A dial alone proves nothing, so the founder fetches the dialler's member list, and
//! `quorate_core::repair::trust` evaluates it.
//!
//! A founder that holds no client data is repaired like an empty directory. Any other founder keeps
//! its data, and refuses to start until an operator has decided what to do.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use actix::Addr;
use quorate_config::{Config, url};
use quorate_core::cluster::membership::MemberRecord;
use quorate_core::repair::Finding;
use quorate_core::repair::trust::{Founder, Founding};
use quorate_core::types::{ClusterId, Index, MemberId};
use quorate_storage::lineage_file::LineageFile;
use tokio::time::{sleep, timeout};

use super::BootstrapError;
use super::prior_run::find_own;
use crate::actors::raft::{GetStatus, RaftActor};
use crate::peer::cluster_info;
use crate::peer::context::PeerContext;
use crate::runtime::spawn::blocking;
use crate::state::shared::Shared;

/// The minimum interval between two queries to diallers. A peer whose member list proves nothing
/// keeps dialling until it is stopped.
const PAUSE: Duration = Duration::from_millis(250);
/// How long to wait for the last committed entries to be applied. After that, they are assumed to
/// contain client writes.
const LAST_ENTRIES: Duration = Duration::from_secs(5);
const APPLIED_POLL: Duration = Duration::from_millis(10);

/// Refuses to start a founder that another cluster has claimed as its member. `--force-new-cluster`
/// disables this check permanently.
pub fn check_start(config: &Config, file: &LineageFile) -> Result<(), BootstrapError> {
    if config.cluster.force_new {
        file.update(|saved| saved.founding = None)?;
    }
    match file.read()?.founding {
        Some(Founding::Contested { cluster, peer }) => Err(contested(config, cluster, peer)),
        _ => Ok(()),
    }
}

fn contested(config: &Config, cluster: ClusterId, peer: MemberId) -> BootstrapError {
    BootstrapError::Contested { dir: config.member.data_dir.clone(), cluster, peer }
}

/// A running member that has founded its cluster alone.
pub struct LoneFounder {
    config: Config,
    file: LineageFile,
    shared: Arc<Shared>,
    net: Arc<PeerContext>,
    raft: Addr<RaftActor>,
    /// The last index in the raft log when this member started.
    log_end: Index,
}

impl LoneFounder {
    /// Returns `None` unless this member founded its cluster alone.
    pub fn new(
        config: &Config,
        file: LineageFile,
        shared: Arc<Shared>,
        net: Arc<PeerContext>,
        raft: Addr<RaftActor>,
        log_end: Index,
    ) -> Option<Self> {
        let is_alone = file.read().is_ok_and(|saved| saved.founding == Some(Founding::Alone));
        is_alone.then(|| LoneFounder { config: config.clone(), file, shared, net, raft, log_end })
    }

    /// Examines each dial, until the member is stopped or its cluster gains a second member.
    pub async fn run(self) {
        let mut dials = self.net.last_dial.subscribe();
        while !self.examine_last_dial(false).await {
            sleep(PAUSE).await;
            if dials.changed().await.is_err() || !self.judge(false, |it| it.may_be_contested()) {
                return;
            }
        }
    }

    fn judge(&self, is_quarantined: bool, rule: impl FnOnce(Founder<'_>) -> bool) -> bool {
        let members = &self.shared.published.load().members;
        rule(Founder { founding: Some(Founding::Alone), members, is_quarantined })
    }

    /// Fetches the member list of the peer that dialled last, and stops this member if that list
    /// claims it. Returns whether the member was stopped.
    pub async fn examine_last_dial(&self, is_quarantined: bool) -> bool {
        let Some(dial) = self.net.last_dial.borrow().clone() else { return false };
        let Ok(cluster) = cluster_info::cluster(&self.net.dialer, &dial.urls, false).await else {
            return false;
        };
        // Until the raft log is applied, the state may lack members and acknowledged writes.
        self.applied(self.log_end).await;
        let own_urls = &self.config.cluster.advertise_peer_urls;
        let is_own =
            |member: &MemberRecord| find_own(std::slice::from_ref(member), own_urls).is_some();
        let is_contested = self
            .judge(is_quarantined, |it| it.is_contested_by(dial.from, &cluster.members, is_own));
        if is_contested {
            tracing::warn!(
                "remote-peer-id" = %dial.from,
                "remote-peer-urls" = url::join(&dial.urls),
                "remote-peer-cluster-id" = %cluster.id,
                "a peer lists this lone founder as a member of its own cluster"
            );
            self.stop(cluster.id, dial.from).await;
        }
        is_contested
    }

    async fn applied(&self, index: Index) {
        while self.shared.published.load().applied < index {
            sleep(APPLIED_POLL).await;
        }
    }

    async fn stop(&self, cluster: ClusterId, peer: MemberId) {
        let exit = &self.shared.exit;
        exit.halt();
        if !self.may_hold_writes().await {
            return exit.damaged(Finding::founded_apart(cluster, peer));
        }
        let file = self.file.clone();
        let verdict = Some(Founding::Contested { cluster, peer });
        if let Ok(Err(error)) =
            blocking(move || file.update(|saved| saved.founding = verdict)).await
        {
            tracing::warn!(%error, "cannot record that this member must not serve");
        }
        exit.fail("bootstrap", &contested(&self.config, cluster, peer));
    }

    /// Returns whether a repair could destroy client writes. Raft must have been halted.
    async fn may_hold_writes(&self) -> bool {
        // Once the halted raft actor has responded, it commits nothing more, so no later write is
        // acknowledged.
        let is_settled = async {
            self.raft.send(GetStatus).await.ok()?;
            let committed = Index(self.shared.raft.committed.load(Ordering::Acquire));
            self.applied(committed).await;
            Some(())
        };
        if timeout(LAST_ENTRIES, is_settled).await != Ok(Some(())) {
            return true;
        }
        self.shared.published.load().has_client_data()
    }
}
