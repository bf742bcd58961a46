//! The steps that turn any set of rows into a member of a new cluster: create a staging directory,
//! rewrite the membership, and write the WAL.

use std::collections::BTreeMap;
use std::ops::{Bound, ControlFlow};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use engine_api::{Batch, Durability, EngineError, EngineExt, Table, View};
use quorate_core::auth;
use quorate_core::cluster::membership::MemberRecord;
use quorate_core::meta::{CONF_STATE, CONSISTENT_INDEX, ETCD_MEMBERS, TERM, conf_state_json};
use quorate_core::mvcc::compact::SCHEDULED;
use quorate_core::mvcc::encoding::{parse_revision_key, revision_key};
use quorate_core::snap::{V2Member, V2Membership};
use quorate_core::types::{MemberId, Revision};
use quorate_core::wal::SegmentName;
use quorate_proto::{raftpb, walpb};

use super::wal_dir::WalDir;
use super::{Plan, Restored};
use crate::disk::{OsDisk, SharedDisk};
use crate::initial_log::{InitialLog, initial_log};
use crate::offline::backend::NamedEngine;
use crate::offline::directory::copy::{remove, sync_below};
use crate::offline::directory::target::{RESTORE, RESTORING, Target, place};
use crate::offline::error::OfflineError;
use crate::offline::job::Job;
use crate::offline::owner::AsOwner;
use crate::snap_dir::SnapDir;
use crate::wal::{self, Wal, WalOptions};

/// A plan whose engine and WAL directory have been validated. Nothing on disk has changed yet.
pub struct Checked<'a> {
    plan: &'a Plan,
    born: InitialLog,
    wal: Option<PathBuf>,
    is_resumed: bool,
}

/// A member directory that is being filled. Dropping it unfinished removes it.
pub struct Staging<'a> {
    checked: Checked<'a>,
    target: Target<'a>,
    // This field is dropped last, because `target` must remove its files as their owner.
    _owner: Option<AsOwner>,
}

/// The result of rewriting the engine's rows for the new member.
pub struct Rewritten {
    revision: i64,
    reuses_ids: bool,
}

impl<'a> Checked<'a> {
    /// Creates the staging directory. Neither `source` nor the data directory may contain the
    /// other.
    pub fn begin(self, source: &Path, job: &Job<'a>) -> Result<Staging<'a>, OfflineError> {
        let (plan, wal) = (self.plan, self.wal.as_deref());
        // If directories were prepared for the member, their owner is the user that the member runs
        // as.
        let prepared: Vec<&Path> = [&*plan.data_dir].into_iter().chain(wal).collect();
        let owner = AsOwner::of(&prepared, job);
        let target =
            Target::begin(&RESTORE, source, &plan.data_dir, wal, plan.engine.name(), job.progress)?;
        if let Some(wal) = wal.filter(|_| self.is_resumed)
            && is_left(wal, &self.born)
        {
            remove(&wal.join(SegmentName { seq: 0, index: 0 }.to_string()))?;
        }
        Ok(Staging { checked: self, target, _owner: owner })
    }
}

impl<'a> Staging<'a> {
    pub fn check(plan: &'a Plan) -> Result<Checked<'a>, OfflineError> {
        let mut born = initial_log(&plan.members, plan.member);
        // Like etcdutl, record a vote for the first member.
        born.hard_state.vote = plan.members.keys().next().map_or(0, |id| id.0);
        if plan.engine.home_in(Path::new("")).is_none() {
            return Err(OfflineError::Refused(format!(
                "engine {} has no files, so nothing can be restored to it",
                plan.engine.name()
            )));
        }
        let is_resumed = plan.data_dir.join(RESTORING).exists();
        let wal =
            plan.wal_dir.as_deref().map(|wal| check_wal_dir(wal, &born, is_resumed)).transpose()?;
        Ok(Checked { plan, born, wal, is_resumed })
    }

    /// The data directory.
    pub fn dir(&self) -> &Path {
        self.target.dir()
    }

    /// The directory that becomes `member`.
    pub fn work(&self) -> PathBuf {
        self.target.work()
    }

    /// Durably rewrites the rows of `engine` for the new member, and raises the revision by `bump`.
    pub fn rewrite(
        &self,
        engine: &NamedEngine,
        bump: u64,
        job: &Job<'_>,
    ) -> Result<Rewritten, OfflineError> {
        job.check()?;
        let Checked { plan, born, .. } = &self.checked;
        let failed = |error| engine.failed(error);
        let view = engine.view()?;
        let mut batch = new_members(born, &plan.members, &*view).map_err(failed)?;
        let newest = match view.last(Table::Key).map_err(failed)? {
            None => 0,
            Some((key, _)) => match parse_revision_key(&key) {
                Some((revision, _)) => revision.main,
                None => {
                    let key = key.escape_ascii();
                    return Err(OfflineError::Refused(format!(
                        "the row {key} of table key is no revision of a key"
                    )));
                }
            },
        };
        let revision = raise_revision(&mut batch, newest, bump)?.max(1);
        // etcd's tool may restore the other members. It keeps the auth revision even with a bump,
        // and this member would then refuse the writes that they apply.
        if plan.members.len() == 1 {
            raise_auth_revision(&mut batch, &*view, bump).map_err(failed)?;
        }
        let reuses_ids = has_any(&*view, &plan.members).map_err(failed)?;
        drop(view);
        engine.engine.commit(&batch, Durability::Durable).map_err(failed)?;
        // A backup that was copied as a file has no checksums yet.
        while engine.engine.add_checksums(8 << 20).map_err(failed)?.is_continue() {
            job.check()?;
        }
        Ok(Rewritten { revision, reuses_ids })
    }

    /// Writes the WAL, and renames the directory into place. The engine must be closed. `v2` is the
    /// v2 state as JSON.
    pub fn finish(
        self,
        Rewritten { revision, reuses_ids }: Rewritten,
        v2: Option<Vec<u8>>,
        job: &Job<'_>,
    ) -> Result<Restored, OfflineError> {
        job.check()?;
        let _owner = self._owner;
        let (Checked { plan, born, wal, .. }, target) = (self.checked, self.target);
        let work = target.work();
        // The WAL is written last, so that an external WAL directory is filled only just before the
        // member directory appears.
        let snapshot = snapshot_of(&born, &plan.members, v2);
        let disk: SharedDisk = Arc::new(OsDisk);
        let snaps = SnapDir::open(disk.clone(), &work.join("snap"))?;
        snaps.save(&snapshot)?;
        let data_dir = target.dir().to_path_buf();
        let member = data_dir.join("member");
        let wal = wal.unwrap_or_else(|| member.join("wal"));
        let mut wal = WalDir::new(
            wal.strip_prefix(&member).map_or_else(|_| wal.clone(), |below| work.join(below)),
        );
        let written = wal
            .fill(|dir| write_log(&disk, dir, &born, &snapshot))
            .and_then(|()| Ok(sync_below(&work)?));
        let undo = |_: &OfflineError| {
            if let Err(error) = wal.undo(&member) {
                job.progress.warn(format!("the WAL of an unfinished restore stays: {error}"));
            }
        };
        written.inspect_err(undo)?;
        target.finish().inspect_err(undo)?;
        Ok(Restored {
            data_dir,
            engine: plan.engine.name(),
            member: born.member_id,
            members: plan.members.values().cloned().collect(),
            revision,
            reuses_ids,
            replayed: None,
        })
    }
}

/// Adds the rows that raise revision `newest` by `bump` and mark all earlier revisions as
/// compacted. Returns the new revision.
///
/// # Errors
/// `Refused` if the new revision would overflow.
pub fn raise_revision(batch: &mut Batch, newest: i64, bump: u64) -> Result<i64, OfflineError> {
    if bump == 0 {
        return Ok(newest);
    }
    let Some(raised) = i64::try_from(bump).ok().and_then(|by| newest.checked_add(by)) else {
        return Err(OfflineError::Refused(format!(
            "--bump-revision {bump}: revision {newest} cannot be raised so far"
        )));
    };
    let revision = revision_key(Revision::main(raised), false);
    batch.put(Table::Key, revision.clone(), Vec::<u8>::new());
    batch.put(Table::Meta, SCHEDULED, revision);
    Ok(raised)
}

/// Adds the row that raises the auth revision together with a `bump` of the revision. No token that
/// was signed before then gives access to keys, whoever has signed it.
///
/// # Errors
/// If `view` cannot be read.
pub fn raise_auth_revision(
    batch: &mut Batch,
    view: &dyn View,
    bump: u64,
) -> Result<(), EngineError> {
    /// A token has the auth revision as a float, which is exact up to 2^53.
    const BUMP_MAX: u64 = 1 << 40;
    if bump > 0
        && let Some(stored) = view.get(Table::Auth, auth::REVISION)?
        && let Ok(stored) = stored[..].try_into()
    {
        let raised = u64::from_be_bytes(stored).saturating_add(bump.min(BUMP_MAX));
        batch.put(Table::Auth, auth::REVISION, raised.to_be_bytes().to_vec());
    }
    Ok(())
}

/// Rejects a WAL directory that already holds a member's WAL. Returns the path with symlinks
/// resolved.
fn check_wal_dir(wal: &Path, born: &InitialLog, is_resumed: bool) -> Result<PathBuf, OfflineError> {
    let (dir, _) = place(wal)?;
    if wal::has_log(&OsDisk, &dir)? && !(is_resumed && is_left(&dir, born)) {
        // The message begins with etcdutl's wording, because scripts match on it.
        return Err(OfflineError::Refused(format!(
            "wal-dir {:?} exists and holds a WAL: move its files away, or name another directory",
            wal.display().to_string()
        )));
    }
    Ok(dir)
}

/// Whether the WAL at `wal` is identical to the one that this restore writes, and thus a leftover
/// of a killed restore.
fn is_left(wal: &Path, born: &InitialLog) -> bool {
    wal::read(&OsDisk, wal, |_| walpb::Snapshot::default()).is_ok_and(|log| {
        log.metadata == born.metadata()
            && log.entries == born.entries
            && log.hard_state == born.hard_state
    })
}

/// Whether the backup has a member with the ID of one of `members`.
fn has_any(
    view: &dyn View,
    members: &BTreeMap<MemberId, MemberRecord>,
) -> Result<bool, EngineError> {
    for id in members.keys() {
        if view.get(Table::Members, id.to_string().as_bytes())?.is_some() {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Returns the changes that store the new cluster's members, applied index and term.
fn new_members(
    born: &InitialLog,
    members: &BTreeMap<MemberId, MemberRecord>,
    view: &dyn View,
) -> Result<Batch, EngineError> {
    let mut batch = Batch::default();
    for table in [Table::Members, Table::MembersRemoved] {
        view.scan(table, Bound::Unbounded, Bound::Unbounded, &mut |key, _| {
            batch.delete(table, key.to_vec());
            ControlFlow::Continue(())
        })?;
    }
    for (id, member) in members {
        let record = serde_json::to_vec(member).expect("a member is always JSON");
        batch.put(Table::Members, id.to_string(), record);
    }
    let number = |number: u64| number.to_be_bytes().to_vec();
    batch.delete(Table::Meta, ETCD_MEMBERS);
    batch.put(Table::Meta, CONSISTENT_INDEX, number(born.hard_state.commit));
    batch.put(Table::Meta, TERM, number(born.hard_state.term));
    batch.put(Table::Meta, CONF_STATE, conf_state_json(&conf_state(members)));
    Ok(batch)
}

fn conf_state(members: &BTreeMap<MemberId, MemberRecord>) -> raftpb::ConfState {
    raftpb::ConfState { voters: members.keys().map(|id| id.0).collect(), ..Default::default() }
}

/// Builds the snapshot that the member's log begins with. Without `v2`, the v2 state holds only the
/// members.
fn snapshot_of(
    born: &InitialLog,
    members: &BTreeMap<MemberId, MemberRecord>,
    v2: Option<Vec<u8>>,
) -> raftpb::Snapshot {
    let listed = members.values().map(|member| V2Member {
        id: member.id,
        peer_urls: member.peer_urls.clone(),
        name: member.name.clone(),
        ..V2Member::default()
    });
    let stored = V2Membership { members: listed.collect(), ..V2Membership::default() };
    raftpb::Snapshot {
        data: v2.map_or_else(|| stored.to_v2_store().into(), Into::into),
        metadata: Some(raftpb::SnapshotMetadata {
            conf_state: Some(conf_state(members)),
            index: born.hard_state.commit,
            term: born.hard_state.term,
        }),
    }
}

fn write_log(
    disk: &SharedDisk,
    dir: &Path,
    born: &InitialLog,
    snapshot: &raftpb::Snapshot,
) -> Result<(), OfflineError> {
    let options = WalOptions { prepare_ahead: false, ..WalOptions::default() };
    let (entries, state) = (&born.entries, &born.hard_state);
    let metadata = born.metadata();
    let mut log = Wal::create_holding(disk.clone(), dir, &metadata, entries, state, options)?;
    let raftpb::SnapshotMetadata { conf_state, index, term } =
        snapshot.metadata.clone().expect("it was just made");
    log.save_snapshot(&walpb::Snapshot { index: Some(index), term: Some(term), conf_state })?;
    Ok(log.close()?)
}
