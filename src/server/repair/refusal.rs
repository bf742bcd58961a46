//! Why a member is not repaired, and the commands that an operator runs instead.

use std::path::{Path, PathBuf};

use quorate_config::{Config, url};
use quorate_core::repair::bump::ADVISED_AMOUNT;
use quorate_core::repair::history::{REPAIRS_MAX, WINDOW_S};
use quorate_core::repair::policy::Obstacle;
use quorate_core::repair::{DamageKind, Evidence, Finding};
use quorate_core::types::MemberId;
use quorate_flags::shell::{path, word};
use quorate_storage::repair::{DamagedDir, ReplaceError, history_path};
use quorate_storage::wal::{SYNC_MARK, is_live_copy};

#[derive(thiserror::Error, Debug)]
pub enum Refusal {
    #[error("--auto-repair is false")]
    Disabled,
    #[error("its directory is empty, and --auto-repair-empty is false")]
    Empty,
    #[error("--force-new-cluster asks to keep its data")]
    Forced,
    #[error("it was repaired {REPAIRS_MAX} times within {} minutes, so its disk is probably failing", WINDOW_S / 60)]
    TooOften,
    #[error("the repair needs {needed} bytes of disk space, and {free} are free")]
    NoSpace { dir: PathBuf, needed: u64, free: u64 },
    #[error("the member has been permanently removed from the cluster")]
    Removed,
    #[error(transparent)]
    Peers(#[from] Obstacle),
    #[error(transparent)]
    Disk(#[from] ReplaceError),
}

/// The fatal error of a member that cannot be repaired.
#[derive(thiserror::Error, Debug)]
#[error("{finding}. This member cannot repair itself: {refusal}. {remedy}")]
pub struct RepairError {
    pub finding: Finding,
    pub refusal: Refusal,
    pub(super) remedy: String,
}

impl RepairError {
    pub fn is_removed(&self) -> bool {
        matches!(self.refusal, Refusal::Removed)
    }
}

/// Builds the operator's recovery commands, with this member's names and paths filled in.
pub(super) struct Remedies<'a> {
    pub(super) config: &'a Config,
    pub(super) dir: &'a DamagedDir,
    pub(super) id: Option<MemberId>,
}

impl Remedies<'_> {
    pub(super) fn of(&self, finding: &Finding, refusal: &Refusal) -> String {
        let commands = self.commands(finding, refusal);
        if self.config.founding_record.is_empty() {
            return commands;
        }
        // A pod has no shell, and all pods have the same flags.
        format!(
            "Under the Helm chart, follow {} in deploy/README.md. Otherwise: {commands}",
            recipe(refusal)
        )
    }

    fn commands(&self, finding: &Finding, refusal: &Refusal) -> String {
        let (replace, restore) = (self.replace(), self.restore());
        // The member may be the only voter of an old copy, which the flag alone does not raise.
        let forced =
            format!("--force-new-cluster --force-new-cluster-bump-amount={ADVISED_AMOUNT}");
        let force = format!(
            "restart the sound member with the newest data once with --force-new-cluster, which gives up the writes \
             that it lacks. Then, for each other member as for this one, {}",
            self.add()
        );
        let remedy = match refusal {
            Refusal::Disabled => format!(
                "Start it with --auto-repair=true, or {replace}. If it is the only member, {restore}"
            ),
            Refusal::Empty => format!(
                "Check that its volume is mounted. If its data is lost, start it once with --auto-repair-empty=true, or {replace}"
            ),
            Refusal::Forced => format!(
                "Force a sound member instead, or start this one without that flag, or {restore}"
            ),
            Refusal::TooOften => format!(
                "Replace the disk and start the member with an empty data directory. To try this disk again, wait an hour or run `rm {}`",
                path(&history_path(&self.dir.data_dir))
            ),
            Refusal::NoSpace { dir, .. } => format!(
                "Enlarge the disk of {} or free space on it, and start the member again. Or {replace}",
                path(dir)
            ),
            Refusal::Disk(_) => {
                format!("Repair or replace the disk and start the member again, or {replace}")
            }
            Refusal::Removed => format!("To bring it back, {}", self.add()),
            Refusal::Peers(Obstacle::Alone) => format!(
                "If it is the only member, {restore}. Otherwise start its peers first, or {replace}"
            ),
            Refusal::Peers(Obstacle::Unsupported) => format!("To replace it, {replace}"),
            Refusal::Peers(Obstacle::AllDamaged) => {
                format!("Stop all members, {restore}, and add the others with `etcdctl member add`")
            }
            Refusal::Peers(Obstacle::NoMajority) => {
                format!("Stop all members, and {force}. Or {restore}")
            }
            Refusal::Peers(Obstacle::Unreachable | Obstacle::NoLeader | Obstacle::Behind) => {
                format!(
                    "Start the other members. If a majority is lost for good, {force}. If all are lost, {restore}"
                )
            }
            // One of the other members may have writes that the accepted copy lacks. So the command
            // must not be run on this member alone.
            Refusal::Peers(Obstacle::GoneOn(_) | Obstacle::NotNamed(_)) => {
                return format!(
                    "Start the other members. If they cannot elect a leader, choose a copy anew, which gives up the \
                     writes that it lacks: stop all members, check their clocks, and run {} here, and likewise on \
                     every other member, also on the one that you name",
                    self.accept_rollback()
                );
            }
        };
        let mark = self.dir.marks().path(finding.kind);
        let remedy = self.for_copies(finding) + &remedy;
        if finding.is_founded_apart() {
            format!(
                "{remedy}. If it is meant to be an empty cluster of its own, run `rm {}`, and start it once with \
                 {forced}",
                path(&mark)
            )
        } else if finding.kind != DamageKind::Engine && self.dir.disk.exists(&mark).unwrap_or(false)
        {
            format!(
                "{remedy}. If its files are the best that are left, stop all other members, run `rm {}`, and \
                 start it once with {forced}",
                path(&mark)
            )
        } else if finding.evidence == Evidence::SyncMark {
            format!(
                "{remedy}. If all members were restored over their old files, or if the only member is to go on without \
                 the lost writes, delete {}",
                self.dir.wal_dir.join(SYNC_MARK).display()
            )
        } else {
            remedy
        }
    }

    /// Returns the advice to print first if the files are intact, but older than the peers expect.
    fn for_copies(&self, finding: &Finding) -> String {
        let is_copy = || {
            finding.evidence == Evidence::SyncMark
                && is_live_copy(&*self.dir.disk, &self.dir.wal_dir)
        };
        if !finding.is_rollback() && !is_copy() {
            return String::new();
        }
        let is_restored =
            self.dir.lineage_file().read().is_ok_and(|saved| saved.lineage.restore.is_some());
        let restored = is_restored.then(|| {
            format!(
                "If a peer is left from an earlier restore of the same backup, stop that peer, run `rm {}`, and start \
                 this member again. ",
                path(&self.dir.marks().path(finding.kind))
            )
        });
        format!(
            "{}If all members were put back to copies, such as VM snapshots, stop them all, and run {} here, and \
             likewise on the others. Otherwise: ",
            restored.unwrap_or_default(),
            self.accept_rollback()
        )
    }

    fn accept_rollback(&self) -> String {
        let wal = self.own_wal_dir().map(|dir| format!(" --wal-dir {}", path(dir)));
        format!(
            "`quorate utl accept-rollback {}{}`",
            path(&self.dir.data_dir),
            wal.unwrap_or_default()
        )
    }

    fn replace(&self) -> String {
        let remove = match self.id {
            Some(id) => format!("run `etcdctl member remove {id}`"),
            None => {
                "find its ID with `etcdctl member list`, run `etcdctl member remove ID`".to_owned()
            }
        };
        format!("{remove}, {}", self.add())
    }

    fn add(&self) -> String {
        format!(
            "run `etcdctl member add {} --peer-urls={}`, {}, and start it with the printed initial cluster and \
             --initial-cluster-state=existing",
            word(&self.config.member.name),
            word(&url::join(&self.config.cluster.advertise_peer_urls)),
            self.clear()
        )
    }

    fn restore(&self) -> String {
        let (name, urls) = (&self.config.member.name, &self.config.cluster.advertise_peer_urls);
        let cluster: Vec<String> = urls.iter().map(|url| format!("{name}={url}")).collect();
        let wal = self.own_wal_dir().map(|dir| format!(" --wal-dir {}", path(dir)));
        let engine = self
            .dir
            .home
            .as_ref()
            .map(|_| format!(" --engine {}", self.config.storage.engine.name()));
        format!(
            "restore a backup: {}, and run `quorate utl snapshot restore BACKUP --data-dir {}{}{} --name {} \
             --initial-cluster {} --initial-advertise-peer-urls {} --initial-cluster-token restored-$(date +%s)`",
            self.clear(),
            path(&self.dir.data_dir),
            wal.unwrap_or_default(),
            engine.unwrap_or_default(),
            word(name),
            word(&cluster.join(",")),
            word(&url::join(urls))
        )
    }

    fn clear(&self) -> String {
        let wal = self.own_wal_dir().map(|dir| format!(" and {}", path(dir)));
        format!("move all files out of {}{}", path(&self.dir.data_dir), wal.unwrap_or_default())
    }

    fn own_wal_dir(&self) -> Option<&Path> {
        Some(&*self.dir.wal_dir).filter(|dir| *dir != self.dir.data_dir.join("member").join("wal"))
    }
}

/// The headings of the chart's recipes that help after `refusal`.
fn recipe(refusal: &Refusal) -> &'static str {
    match refusal {
        Refusal::Peers(Obstacle::Alone | Obstacle::AllDamaged) => "\"All volumes lost\"",
        Refusal::Peers(Obstacle::NoMajority) => "\"A lost majority\"",
        Refusal::Peers(
            Obstacle::Unreachable
            | Obstacle::NoLeader
            | Obstacle::Behind
            | Obstacle::GoneOn(_)
            | Obstacle::NotNamed(_),
        ) => "\"A lost majority\", if the other pods do not come back with their volumes,",
        _ => "\"Replacing a member\"",
    }
}
