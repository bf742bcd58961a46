use std::sync::Arc;

use quorate_core::types::{ClusterId, MemberId, Term};
use quorate_proto::{raftpb, walpb};

use super::*;
use crate::disk::{Fault, MemDisk};
use crate::wal::{Wal, WalOptions};

const OPTIONS: WalOptions = WalOptions {
    segment_bytes: 4096,
    zero_ahead_bytes: 0,
    prepare_ahead: false,
    cached: false,
    saves_space: false,
};
const ENGINE: &str = "/data/member/engine";

fn dir_on(disk: &MemDisk) -> DamagedDir {
    let disk: SharedDisk = Arc::new(disk.clone());
    DamagedDir {
        snapshots: SnapDir::open(disk.clone(), Path::new("/data/member/snap")).unwrap(),
        data_dir: "/data".into(),
        wal_dir: "/data/member/wal".into(),
        home: Some(Home::own(ENGINE.into())),
        disk,
    }
}

/// Creates the directory of member 1, with ten entries of term 2 and a vote for member 3 in that
/// term.
fn member() -> (MemDisk, DamagedDir) {
    let disk = MemDisk::new();
    crate::create_dir_durably(&disk, Path::new(ENGINE)).unwrap();
    let dir = dir_on(&disk);
    let metadata = walpb::Metadata { node_id: Some(1), cluster_id: Some(7) };
    let entries: Vec<_> =
        (1..=10).map(|index| raftpb::Entry { index, term: 2, ..Default::default() }).collect();
    let state = raftpb::HardState { term: 2, vote: 3, commit: 4 };
    let log =
        Wal::create_holding(dir.disk.clone(), &dir.wal_dir, &metadata, &entries, &state, OPTIONS);
    log.unwrap().close().unwrap();
    (disk, dir)
}

fn repair(dir: &DamagedDir, kind: DamageKind, index: u64, term: u64) -> Result<(), ReplaceError> {
    let conf_state = Some(raftpb::ConfState { voters: vec![1, 2, 3], ..Default::default() });
    let metadata = Some(raftpb::SnapshotMetadata { conf_state, index, term });
    let snapshot = raftpb::Snapshot { data: "{}".into(), metadata };
    let copy = ReceivedCopy {
        cluster_id: ClusterId(7),
        member_id: MemberId(1),
        term: Term(term),
        snapshot,
        lineage: Default::default(),
    };
    dir.replace(&Finding::new(kind, "a test"), &copy, OPTIONS, 100)
}

/// The snapshot index, the last index, the term and the vote.
fn promises(dir: &DamagedDir) -> [u64; 4] {
    let log = dir.read_wal().unwrap();
    [log.start.index(), log.last_index, log.hard_state.term, log.hard_state.vote]
}

#[test]
fn a_power_loss_at_any_step_leaves_the_old_wal_a_mark_or_the_result() {
    for (kind, index, term, expected) in [
        (DamageKind::Engine, 6, 2, [6, 10, 2, 3]),
        (DamageKind::Engine, 6, 3, [6, 6, 3, 0]),
        (DamageKind::Engine, 20, 2, [20, 20, 2, 3]),
        (DamageKind::Wal, 20, 2, [20, 20, 2, 1]),
    ] {
        for step in 0.. {
            let (disk, dir) = member();
            disk.fail_from(disk.changes() + step, Fault::Io);
            let is_done = repair(&dir, kind, index, term).is_ok();
            for seed in 0..4 {
                let dir = dir_on(&disk.crash(seed));
                if dir.marks().read().unwrap().is_some() || promises(&dir) == [0, 10, 2, 3] {
                    assert!(!is_done);
                    repair(&dir, kind, index, term).unwrap();
                }
                assert_eq!(promises(&dir), expected, "{kind:?} at {index}, step {step}");
                assert!(!dir.disk.exists(Path::new(ENGINE)).unwrap());
                assert!(dir.disk.exists(Path::new("/data/member/damaged/engine")).unwrap());
            }
            if is_done {
                break;
            }
        }
    }
}

#[test]
fn a_copy_at_a_received_snapshot_keeps_the_entries_behind_it() {
    let (_, dir) = member();
    repair(&dir, DamageKind::Engine, 20, 2).unwrap();
    let inspected =
        crate::wal::InspectedWal::read(dir.disk.clone(), &dir.wal_dir, 0, crate::wal::newest);
    let (mut log, _) = inspected.unwrap().open(OPTIONS).unwrap();
    log.append(&[raftpb::Entry { index: 21, term: 2, ..Default::default() }], None).unwrap();
    log.close().unwrap();

    repair(&dir, DamageKind::Engine, 20, 2).unwrap();
    assert_eq!(promises(&dir), [20, 21, 2, 3]);
}

#[test]
fn the_repair_of_an_engine_leaves_the_mark_of_a_wal() {
    let (_, dir) = member();
    let lost = Finding::new(DamageKind::Wal, "rolled back");
    dir.marks().record(&lost).unwrap();
    repair(&dir, DamageKind::Engine, 6, 2).unwrap();
    dir.recheck_engine().unwrap();
    assert_eq!(dir.marks().read().unwrap(), Some(lost));
}

#[test]
fn no_snapshot_of_an_abandoned_log_passes_for_the_newest() {
    let (_, dir) = member();
    repair(&dir, DamageKind::Engine, 20, 5).unwrap();
    repair(&dir, DamageKind::Wal, 8, 2).unwrap();
    assert_eq!(dir.newest_snapshot().index(), 8);
}

#[test]
fn a_copy_does_not_inherit_the_times_of_the_revisions_that_it_replaces() {
    let (disk, dir) = member();
    let times = Path::new("/data/member").join(crate::times_file::REVISION_TIMES);
    crate::write_durably(&disk, &times, "marks").unwrap();
    repair(&dir, DamageKind::Diverged, 20, 2).unwrap();
    assert!(!dir_on(&disk.crash(0)).disk.exists(&times).unwrap());
}
