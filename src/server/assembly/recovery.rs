//! Carries out a recovery at startup: `--force-new-cluster`, and the revision bump.
//!
//! The raft log has no entry that raises the revision, and a replayed transaction may compare
//! revisions. So the whole WAL is applied first. The bumped state then becomes a raft snapshot at
//! the next index, exactly as if a leader had sent it:
//!
//! - One WAL record commits it. A crash leaves either the pending bump, or the snapshot, which
//!   every start installs.
//! - No entry has that index. So no start, new member or backup history can replay across it.

use std::io::{BufWriter, Write};

use bytes::Bytes;
use engine_api::{Batch, Op, Table};
use quorate_config::Config;
use quorate_core::backup::backlog::Backlog;
use quorate_core::bbolt::{ExportTarget, write_tables};
use quorate_core::meta::CONSISTENT_INDEX;
use quorate_core::repair::bump::{ADVISED_AMOUNT, PendingBump};
use quorate_core::types::Index;
use quorate_proto::{raftpb, walpb};
use quorate_storage::FileError;
use quorate_storage::anchor_file::AnchorFile;
use quorate_storage::disk::SharedDisk;
use quorate_storage::forced_file::ForcedFile;
use quorate_storage::initial_log::InitialLog;
use quorate_storage::lineage_file::LineageFile;
use quorate_storage::offline::backend::NamedEngine;
use quorate_storage::offline::error::OfflineError;
use quorate_storage::offline::replayer::Replayer;
use quorate_storage::offline::restore::{raise_auth_revision, raise_revision};
use quorate_storage::patched_view::PatchedView;
use quorate_storage::repair::DamagedDir;
use quorate_telemetry::logging::with_causes;

use super::{DirectoryError, MemberStorage, RecoveredMember, read_directory};
use crate::bootstrap::{force_new_cluster, owner};

/// The free space needed, as a multiple of the engine's size. The snapshot's database and the new
/// engine built from it coexist with the old engine.
const SPACE_FACTOR: u64 = 3;

/// Whether this start has to obey `--force-new-cluster`. The flag is left over if every start since
/// the forcing has had it, and the cluster has grown. A start without the flag arms it again. The
/// caller holds the lock of the directory.
///
/// The peers are not asked: after a power cut, they are as silent as after their loss.
///
/// # Errors
/// If the record of the last start cannot be read or removed.
pub fn is_force_due(config: &Config, disk: &SharedDisk) -> Result<bool, FileError> {
    let member = &config.member;
    let file = ForcedFile::new(disk.clone(), &member.data_dir);
    if !config.cluster.force_new {
        return file.remove().map(|()| false);
    } else if !file.exists()? {
        return Ok(true);
    }
    // Damage may hide members. A member that is alone after all loses nothing by a normal start.
    let survey = DamagedDir::new(disk.clone(), &member.data_dir, &member.wal_dir(), None).survey();
    let is_alone = survey.is_only_member();
    if !is_alone {
        tracing::warn!(
            "ignored --force-new-cluster, which is left over: the last start had it too, and other \
             members may have joined since. Remove the flag. To force a new cluster again, start \
             once without the flag, or run `rm {}`, and then start with it",
            quorate_flags::shell::path(&file.path)
        );
    }
    Ok(is_alone)
}

/// Like [`read_directory`], but also completes any recovery that an operator has requested.
///
/// # Errors
/// Returns a [`DirectoryError`]. The next start resumes the recovery.
pub fn recover_member(
    config: &Config,
    storage: &MemberStorage,
    initial_log: Option<&InitialLog>,
) -> Result<RecoveredMember, DirectoryError> {
    let mut found = read_directory(config, storage, initial_log)?;
    if initial_log.is_some() {
        return Ok(found);
    }
    force_new_cluster::drop_unfinished(&mut found.recovered, found.machine.applied());
    let file = LineageFile::new(storage.disk.clone(), &config.member.data_dir);
    if config.cluster.force_new {
        let amount = match config.bump_amount() {
            Some(amount) => amount,
            None => default_amount(&found, &file)?,
        };
        let RecoveredMember { log, recovered, machine, .. } = &mut found;
        force_new_cluster::force(log, recovered, machine, &file, amount)?;
        // Before the WAL is rewritten, the file would make the next start ignore the flag.
        ForcedFile::new(storage.disk.clone(), &config.member.data_dir).create()?;
        if config.bump_amount() == Some(0) {
            tracing::warn!(
                "the revision is not raised, so clients that have seen later revisions keep wrong values: restart \
                 them, or force this member again with --force-new-cluster-bump-amount={ADVISED_AMOUNT}"
            );
        } else if amount == 0 {
            tracing::info!(
                "the revision is not raised, because this member was the only voter. If its directory is an old \
                 copy, force it again with --force-new-cluster-bump-amount={ADVISED_AMOUNT}"
            );
        }
    } else if let Ok(members) = force_new_cluster::at_end(
        &found.machine.members,
        found.machine.applied(),
        &found.recovered.entries,
    ) {
        // The membership at the end of the WAL is used, because a forced start may have removed the
        // other member just before a crash.
        owner::check(config, &members)?;
    }
    let Some(pending) = file.read()?.bump else { return Ok(found) };
    if is_due(pending, &found)? {
        bump(config, storage, found, pending.amount)?;
        found = read_directory(config, storage, None)?;
    }
    file.update(|saved| saved.bump = None)?;
    Ok(found)
}

fn is_due(pending: PendingBump, found: &RecoveredMember) -> Result<bool, DirectoryError> {
    let RecoveredMember { machine, recovered, member_id, .. } = found;
    let members =
        force_new_cluster::at_end(&machine.members, machine.applied(), &recovered.entries)?;
    let is_alone = members.members().map(|member| member.id).eq([member_id.0]);
    Ok(pending.is_due(recovered.end(), Index(recovered.hard_state.commit), is_alone))
}

/// The amount of a forced start that was given none. A sole voter loses nothing, and deployers
/// force one routinely. But it may owe the bump of a recovery that a crash has interrupted.
fn default_amount(found: &RecoveredMember, file: &LineageFile) -> Result<u64, DirectoryError> {
    let RecoveredMember { machine, recovered, member_id, .. } = found;
    let owed = match file.read()?.bump {
        Some(pending) if is_due(pending, found)? => pending.amount,
        _ => 0,
    };
    let votes_alone =
        force_new_cluster::votes_alone(recovered, &machine.members, machine.applied(), *member_id)?;
    Ok(if votes_alone { owed } else { owed.max(ADVISED_AMOUNT) })
}

fn refused(why: impl std::fmt::Display) -> DirectoryError {
    DirectoryError::Refused(format!(
        "cannot raise the revision: {why}. The next start tries again. To go on without it, give \
         --force-new-cluster-bump-amount=0 to --force-new-cluster or accept-rollback, and restart the clients"
    ))
}

fn failed(error: OfflineError) -> DirectoryError {
    match error {
        OfflineError::Engine { source, .. } => source.into(),
        error => refused(with_causes(&error)),
    }
}

/// Applies all of `entries` to the engine.
fn replay(replayer: &mut Replayer, entries: &[raftpb::Entry]) -> Result<(), DirectoryError> {
    for entry in entries {
        let applied = replayer.apply(entry, &mut |_, _| Ok(())).map_err(failed)?;
        applied.map_err(|error| refused(with_causes(&error)))?;
    }
    replayer.commit().map_err(failed)
}

/// Writes the database of the snapshot at `index`. Returns its revision.
fn write_database(
    Replayer { engine, machine, .. }: &Replayer,
    storage: &MemberStorage,
    index: u64,
    amount: u64,
) -> Result<i64, DirectoryError> {
    let needed = SPACE_FACTOR * engine.engine.space()?.in_use;
    let dir = storage.snapshots.dir();
    if let Some(space) = storage.disk.space(dir).filter(|space| space.free < needed) {
        let (dir, free) = (dir.display(), space.free);
        return Err(refused(format_args!(
            "it needs {needed} free bytes in {dir}, which has {free}"
        )));
    }
    let mut batch = Batch::default();
    let revision =
        raise_revision(&mut batch, machine.store.now().revision(), amount).map_err(failed)?;
    raise_auth_revision(&mut batch, &*engine.engine.view()?, amount)?;
    batch.put(Table::Meta, CONSISTENT_INDEX, Bytes::copy_from_slice(&index.to_be_bytes()));
    let rows = batch.ops.into_iter().map(|op| match op {
        Op::Put { table, key, value } => ((table, key), value),
        Op::Delete { .. } => unreachable!("a bump only puts rows"),
    });
    let view = PatchedView { view: &*engine.engine.view()?, rows: rows.collect() };
    let mut database = storage.snapshots.receive_db(index)?;
    let mut out = BufWriter::with_capacity(1 << 20, &mut database);
    write_tables(&view, ExportTarget::Member, &mut out).map_err(|it| refused(with_causes(&it)))?;
    out.flush().map_err(refused)?;
    drop(out);
    database.finish()?;
    Ok(revision)
}

/// Writes the bumped state as a snapshot and closes the directory. The next `read_directory`
/// installs the snapshot.
fn bump(
    config: &Config,
    storage: &MemberStorage,
    found: RecoveredMember,
    amount: u64,
) -> Result<(), DirectoryError> {
    let RecoveredMember { engine, mut log, recovered, mut machine, unfinished, .. } = found;
    machine.now = storage.now;
    let (name, dir) = (engine.about().name, config.member.data_dir.clone());
    let replayer =
        Replayer::new(NamedEngine { engine, name, dir }, machine, unfinished, &mut |_, _| Ok(()));
    let mut replayer = replayer.map_err(failed)?;
    replay(&mut replayer, &recovered.entries)?;
    let (index, term) = (replayer.machine.applied().0 + 1, replayer.machine.term().0);
    let revision = write_database(&replayer, storage, index, amount)?;

    let mut machine = replayer.machine;
    if config.backup().is_some() {
        // The backup can then prove that the raised state follows the history so far.
        let file = AnchorFile::new(storage.disk.clone(), &config.member.data_dir);
        let start = (recovered.start.index(), recovered.start.term());
        let log = Vec::from_iter(recovered.start_entry.into_iter().chain(recovered.entries));
        file.save(
            &Backlog::new(&machine, 0, 0).with_log(start, &log, file.read()).anchor(index, term),
        );
    }
    if machine.v2.shown().has_begun() {
        machine.v2.raise_index(amount);
    }
    let conf_state = Some(machine.members.conf_state());
    let metadata = Some(raftpb::SnapshotMetadata { conf_state: conf_state.clone(), index, term });
    storage
        .snapshots
        .save(&raftpb::Snapshot { data: machine.v2.freeze().to_json().into(), metadata })?;
    log.replace(&walpb::Snapshot { index: Some(index), term: Some(term), conf_state })?;
    log.close()?;
    tracing::info!(
        "old-revision" = machine.store.now().revision(),
        revision,
        "snapshot-index" = index,
        "raised the revision, and marked all below it as compacted"
    );
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use quorate_config::{Asked, Surroundings, Url};
    use quorate_core::command::{Command, LoggedCommand};
    use quorate_core::v2::Timestamp;
    use quorate_proto::etcdserverpb as pb;
    use quorate_storage::disk::{Fault, MemDisk};
    use quorate_storage::initial_log::{founders, initial_log, own};
    use quorate_storage::snap_dir::SnapDir;
    use quorate_storage::wal::WalOptions;

    use super::*;
    use crate::actors::test_support::put;
    use crate::assembly::{installer, restore_node};

    const AMOUNT: i64 = 1_000_000_000;

    fn config(is_forced: bool) -> Config {
        let mut config = Config::default();
        (config.member.name, config.member.data_dir) = ("m1".into(), "/data".into());
        config.storage.engine = engine_built_in::find("memory").unwrap();
        config.cluster.force_new = is_forced;
        config
    }

    /// The configuration that the command line gives with this amount.
    fn with_amount(is_forced: bool, amount: u64) -> Config {
        let env = Default::default();
        let surroundings = Surroundings { env, default_host: &|| Err(String::new()) };
        let flag = format!("--force-new-cluster-bump-amount={amount}");
        let asked = quorate_config::load(&[flag], &surroundings, &mut Vec::new());
        let Ok(Asked::Serve(given)) = asked else { panic!("{asked:?}") };
        let mut config = config(is_forced);
        config.force_new_cluster_bump_amount = given.force_new_cluster_bump_amount;
        config.keeps_revision = given.keeps_revision;
        config
    }

    fn start(
        disk: &MemDisk,
        config: &Config,
        first: Option<&InitialLog>,
    ) -> Result<RecoveredMember, DirectoryError> {
        let disk: SharedDisk = Arc::new(disk.clone());
        let snapshots = SnapDir::open(disk.clone(), &config.member.snap_dir())?;
        let installer = installer(config, &disk, &snapshots)?;
        let wal = WalOptions {
            segment_bytes: 1 << 14,
            zero_ahead_bytes: 1 << 10,
            prepare_ahead: false,
            ..WalOptions::default()
        };
        recover_member(
            config,
            &MemberStorage { disk, snapshots, installer, wal, now: Timestamp(0) },
            first,
        )
    }

    /// Returns the disk of one member of a three-member cluster. Its WAL ends with a put, and a
    /// transaction that compares that put's revision. Neither is known to be committed.
    fn survivor() -> MemDisk {
        let url = |n| vec![Url::parse(&format!("http://10.0.0.{n}:2380")).unwrap()];
        let members = founders(&(1..=3).map(|n| (format!("m{n}"), url(n))).collect(), "").unwrap();
        let mut log = initial_log(&members, own(&members, "m1"));
        let Command::Put(second) = put("b", "2") else { unreachable!() };
        let compare = pb::Compare {
            key: "a".into(),
            target: pb::compare::CompareTarget::Mod.into(),
            target_union: Some(pb::compare::TargetUnion::ModRevision(2)),
            ..Default::default()
        };
        let success =
            vec![pb::RequestOp { request: Some(pb::request_op::Request::RequestPut(second)) }];
        let txn =
            Command::Txn(pb::TxnRequest { compare: vec![compare], success, failure: Vec::new() });
        for (index, command) in (4..).zip([put("a", "1"), txn]) {
            let data = LoggedCommand::new(index, command).encode();
            log.entries.push(raftpb::Entry { term: 2, index, data, ..Default::default() });
        }
        log.hard_state.term = 2;
        let disk = MemDisk::new();
        start(&disk, &config(false), Some(&log)).unwrap().log.close().unwrap();
        disk
    }

    /// Returns whether the revision was bumped. If not, asserts that the member has not been forced
    /// out of its cluster.
    fn is_bumped(found: &RecoveredMember) -> bool {
        let RecoveredMember { machine, recovered, .. } = found;
        if recovered.start.index() == 0 {
            assert!(recovered.hard_state.commit <= 5, "forced without the bump");
            return false;
        }
        let now = machine.store.now();
        assert_eq!((now.revision(), now.compact_revision()), (3 + AMOUNT, 3 + AMOUNT));
        assert_eq!(now.keys_in(&[0], &[0]), 2);
        assert_eq!(machine.members.conf_state().voters, [found.member_id.0]);
        assert!(recovered.entries.is_empty() && recovered.start_entry.is_none());
        true
    }

    #[test]
    fn the_amount_alone_does_nothing() {
        let disk = survivor();
        assert!(!is_bumped(&start(&disk, &with_amount(false, 7), None).unwrap()));
        assert!(is_bumped(&start(&disk, &config(true), None).unwrap()));
        assert!(is_bumped(&start(&disk, &with_amount(false, 7), None).unwrap()));
    }

    #[test]
    fn a_sole_voter_is_raised_only_by_a_given_amount() {
        let disk = survivor();
        let revision = |config| start(&disk, &config, None).unwrap().machine.store.now().revision();
        assert_eq!(revision(config(true)), 3 + AMOUNT);
        assert_eq!(revision(config(true)), 3 + AMOUNT);
        assert_eq!(revision(with_amount(true, 7)), 3 + AMOUNT + 7);
    }

    #[test]
    fn an_amount_of_0_keeps_the_revision() {
        let disk = survivor();
        for config in [with_amount(true, 0), config(true)] {
            let RecoveredMember { recovered, .. } = start(&disk, &config, None).unwrap();
            assert_eq!((recovered.start.index(), recovered.hard_state.commit), (0, 7));
        }
    }

    /// The crash has kept some or all of the removals, and lost the hard state behind them.
    #[test]
    fn half_of_a_forced_start_is_never_committed() {
        for kept in [1, 2] {
            let disk = survivor();
            let RecoveredMember { mut log, mut recovered, machine, member_id, .. } =
                start(&disk, &config(false), None).unwrap();
            let forced =
                force_new_cluster::rewrite(&mut recovered, &machine.members, Index(0), member_id);
            log.append(&forced.unwrap()[..kept], None).unwrap();
            log.close().unwrap();

            for _ in 0..2 {
                let mut found = start(&disk, &config(false), None).unwrap();
                let status = restore_node(&config(false), &mut found, 0).unwrap().status();
                assert_eq!((status.commit, status.last_index), (Index(3), Index(5)), "{kept}");
            }
            assert!(is_bumped(&start(&disk, &config(true), None).unwrap()));
        }
    }

    fn is_due(disk: &MemDisk, has_flag: bool) -> bool {
        is_force_due(&config(has_flag), &(Arc::new(disk.clone()) as SharedDisk)).unwrap()
    }

    #[test]
    fn the_flag_is_left_over_once_the_cluster_has_grown_until_a_start_lacks_it() {
        let disk = survivor();
        assert!(is_due(&disk, true));
        let mut found = start(&disk, &config(true), None).unwrap();
        assert!(is_due(&disk, true), "the member is still alone");

        let url = vec![Url::parse("http://10.0.0.9:2380").unwrap()];
        let joiner = founders(&[("m9".to_owned(), url)].into(), "").unwrap();
        let addition = initial_log(&joiner, own(&joiner, "m9")).entries.remove(0);
        let (index, term) = (found.recovered.last_index + 1, found.recovered.hard_state.term);
        found.log.append(&[raftpb::Entry { index, term, ..addition }], None).unwrap();
        found.log.close().unwrap();
        assert_eq!([true, true].map(|has_flag| is_due(&disk, has_flag)), [false, false]);
        assert_eq!([false, true].map(|has_flag| is_due(&disk, has_flag)), [false, true]);
    }

    #[test]
    fn after_a_power_loss_at_any_step_the_member_is_bumped_once_or_not_forced() {
        needs::require!(Slow);
        let (sound, mut outcomes) = (survivor(), [0, 0]);
        for step in 0.. {
            let disk = sound.crash(1);
            disk.fail_from(disk.changes() + step, Fault::Io);
            drop(start(&disk, &config(true), None));
            for seed in 0..8 {
                let after = disk.crash(seed);
                assert!(is_due(&after, true), "step {step}: the recovery cannot be repeated");
                let forced_again = start(&after.crash(seed), &config(true), None).unwrap();
                assert!(is_bumped(&forced_again), "step {step}");
                let was_bumped = is_bumped(&start(&after, &config(false), None).unwrap());
                outcomes[usize::from(was_bumped)] += 1;
                assert!(
                    is_bumped(&start(&after, &config(!was_bumped), None).unwrap()),
                    "step {step}"
                );
            }
            if !disk.has_failed() {
                break;
            }
        }
        assert!(outcomes.iter().all(|count| *count > 40), "{outcomes:?}");
    }
}
