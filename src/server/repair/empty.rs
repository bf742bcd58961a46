//! Handles empty data directories. An empty directory need not mean a lost disk: its volume may be
//! mounted late, its files may be put back, or it may belong to a new member.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::path::{Path, PathBuf};

use quorate_core::repair::mounts::Directory;
use quorate_core::repair::policy::Health;
use quorate_core::repair::{DamageKind, Evidence, Finding};
use quorate_storage::disk::mounts;
use quorate_storage::repair::{DamagedDir, ReplaceError};

use super::cluster::Cluster;
use super::{LOG_EVERY, Repair};
use crate::bootstrap::{BootstrapError, Plan};

impl Repair {
    /// Writes a damage mark into an empty directory, with the member ID by which a healthy peer
    /// knows it.
    pub(super) async fn mark_if_empty(
        &self,
        finding: &Finding,
        cluster: &Cluster<'_>,
    ) -> Result<(), ReplaceError> {
        if !cluster.states.values().any(|state| matches!(state.health, Health::Sound(_))) {
            return Ok(());
        }
        let with_id =
            cluster.own.and_then(|own| BootstrapError::AlreadyBootstrapped(own).finding());
        let finding = with_id.unwrap_or_else(|| finding.clone());
        self.with_dir(move |dir| dir.mark_if_wiped(&finding)).await
    }

    /// Removes the damage mark of an empty directory if it no longer applies. Returns whether it
    /// was removed.
    pub(super) async fn lift_outdated_mark(
        &self,
        finding: &Finding,
        cluster: &mut Cluster<'_>,
    ) -> Result<bool, ReplaceError> {
        if finding.evidence != Evidence::AlreadyBootstrapped || cluster.awaits().is_some() {
            return Ok(false);
        }
        // A complete WAL is not enough, because an interrupted repair leaves one too, after moving
        // the engine aside.
        if cluster.survey.has_whole_wal && self.with_dir(DamagedDir::has_engine).await? {
            tracing::warn!("lifted the mark of an empty directory, whose files were put back");
            self.with_dir(|dir| dir.marks().remove(DamageKind::Wal)).await?;
            return Ok(true);
        }
        cluster.poll(&self.deps.dialer, BTreeMap::new()).await;
        self.lift_mark_of_predecessor(finding, cluster).await
    }

    /// Removes the damage mark of an empty directory if its member was added again under a new ID.
    pub(super) async fn lift_mark_of_predecessor(
        &self,
        finding: &Finding,
        cluster: &Cluster<'_>,
    ) -> Result<bool, ReplaceError> {
        let config = &self.deps.config;
        let may_join = cluster.survey.is_empty
            && finding.evidence == Evidence::AlreadyBootstrapped
            && Plan::of(config, false) == Plan::Join
            && config.check_join().is_ok();
        // The marked ID itself never counts as new, because a lagging peer may not know that it has
        // run.
        let new_id =
            cluster.new_id().filter(|id| may_join && !finding.cause.contains(&id.to_string()));
        let Some(id) = new_id else { return Ok(false) };
        tracing::warn!("local-member-id" = %id, "lifted the mark of an empty directory, whose member is new");
        self.with_dir(DamagedDir::begin_anew).await.map(|()| true)
    }

    /// Returns the directory whose volume is not mounted, according to the peers' records.
    pub(super) async fn unmounted_dir(&self, cluster: &Cluster<'_>) -> Option<PathBuf> {
        // If the directory awaits an accepted copy, the operator has already inspected it.
        if self.deps.config.auto_repair_unmounted || cluster.awaits().is_some() {
            return None;
        }
        let now = self.with_dir(|dir| mounts(&*dir.disk, &dir.data_dir, &dir.wal_dir)).await;
        cluster.missing_mount(now.ok()?).map(|missing| match missing {
            Directory::Data => self.dir.data_dir.clone(),
            Directory::Wal => self.dir.wal_dir.clone(),
        })
    }

    /// Waits for the volume, and never returns. The mount changes where the paths lead, which makes
    /// the process exit.
    pub(super) async fn wait_for_mount(&self, dir: &Path) -> Infallible {
        // This member's files may be intact, so other damaged members must not count it as damaged
        // and give up.
        self.port.lock().health = Health::Unknown;
        quorate_telemetry::systemd::show_status(&format!(
            "waiting for a volume at {}",
            dir.display()
        ));
        loop {
            tracing::warn!(
                dir = %dir.display(),
                reason = "this directory was on a volume of its own, and is on the root file system now",
                remedy = "Mount the volume; the member then exits, to be started on it. If the member is to live \
                          here, start it once with --auto-repair-unmounted",
                "waiting for the volume of this member"
            );
            tokio::time::sleep(LOG_EVERY).await;
        }
    }
}
