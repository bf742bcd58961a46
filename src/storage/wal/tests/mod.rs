//! Tests of the WAL.

mod damage;
mod directory;
mod scrubbing;

use std::sync::Arc;

use super::read::{allocate_tail, only_zeros, open_listed, repair};
use super::*;
use crate::disk::{Fault, MemDisk, OpenMode, OsDisk};
use crate::test_support::counted;

const SMALL: WalOptions = WalOptions {
    segment_bytes: 4096,
    zero_ahead_bytes: 1024,
    prepare_ahead: false,
    cached: false,
    saves_space: false,
};

fn metadata() -> walpb::Metadata {
    walpb::Metadata { node_id: Some(0x1234), cluster_id: Some(u64::MAX) }
}

fn entry(term: u64, index: u64, bytes: usize) -> raftpb::Entry {
    // No byte is zero, because etcd takes a sector of zeros within a record for a torn write.
    let data = (0..bytes).map(|n| (n as u64 * 7 + index) as u8 | 1).collect::<Vec<u8>>();
    raftpb::Entry { r#type: 0, term, index, data: data.into() }
}

fn state(term: u64, commit: u64) -> raftpb::HardState {
    raftpb::HardState { term, vote: 1, commit }
}

fn snapshot(index: u64, term: u64) -> walpb::Snapshot {
    let conf_state = raftpb::ConfState { voters: vec![1], ..Default::default() };
    walpb::Snapshot { index: Some(index), term: Some(term), conf_state: Some(conf_state) }
}

fn newest(valid: &[walpb::Snapshot]) -> walpb::Snapshot {
    valid.last().cloned().unwrap_or_default()
}

fn beginning(_: &[walpb::Snapshot]) -> walpb::Snapshot {
    walpb::Snapshot::default()
}

fn mem() -> (MemDisk, SharedDisk) {
    let disk = MemDisk::new();
    disk.create_dir_all(Path::new("/m")).unwrap();
    disk.sync_dir(Path::new("/")).unwrap();
    (disk.clone(), Arc::new(disk))
}

fn dir() -> &'static Path {
    Path::new("/m/wal")
}

fn segments(disk: &dyn Disk) -> Vec<String> {
    let mut names = disk.list(dir()).unwrap();
    names.retain(|name| name.ends_with(".wal"));
    names
}

fn open_log(
    disk: SharedDisk,
    dir: &Path,
    options: WalOptions,
    choose: impl FnOnce(&[walpb::Snapshot]) -> walpb::Snapshot,
) -> Result<(Wal, RecoveredWal), WalError> {
    InspectedWal::read(disk, dir, 0, choose)?.open(options)
}

fn reopen(disk: &MemDisk) -> Result<(Wal, RecoveredWal), WalError> {
    open_log(Arc::new(disk.clone()), dir(), SMALL, beginning)
}

#[test]
fn the_log_can_move_to_its_own_thread() {
    fn moves<T: Send + 'static>() {}
    moves::<Wal>();
}

#[test]
fn what_is_appended_is_read_again_over_many_segments() {
    let (mem, disk) = mem();
    let mut log = Wal::create_with(disk, dir(), &metadata(), SMALL).unwrap();
    let mut expected = Vec::new();
    for index in 1..=100 {
        let entries = [entry(1, index, (index as usize * 37) % 900)];
        log.append(&entries, Some(&state(1, index - 1))).unwrap();
        log.sync().unwrap();
        assert!(!log.sync_needed());
        expected.extend(entries);
    }
    assert_eq!(log.last_index(), 100);
    assert!(log.written_bytes() > 100 * 300);
    assert!(segments(&mem).len() > 5);
    log.close().unwrap();

    let (mut log, recovered) = reopen(&mem).unwrap();
    assert_eq!(recovered.entries, expected);
    assert_eq!(recovered.hard_state, state(1, 99));
    assert_eq!(recovered.metadata, metadata());
    assert_eq!(recovered.torn, None);
    assert_eq!(recovered.last_index, 100);

    // Append to the tail written by an earlier process, overwriting the last entries.
    log.append(&[entry(2, 90, 10)], None).unwrap();
    log.sync().unwrap();
    drop(log);
    let (_, recovered) = reopen(&mem).unwrap();
    assert_eq!(recovered.last_index, 90);
    assert_eq!(recovered.entries[..89], expected[..89]);
    assert_eq!(recovered.entries[89], entry(2, 90, 10));
}

#[test]
fn a_log_is_created_with_all_that_it_begins_with_or_not_at_all() {
    let entries = [entry(1, 1, 300), entry(1, 2, 300)];
    let begin = |disk| Wal::create_holding(disk, dir(), &metadata(), &entries, &state(1, 2), SMALL);
    let mut faults = 0;
    loop {
        let (mem, disk) = mem();
        mem.fail_from(mem.changes() + faults, Fault::Io);
        let created = begin(disk).is_ok();
        for seed in 0..8 {
            let after = mem.crash(seed);
            if has_log(&after, dir()).unwrap() {
                let (_, recovered) = reopen(&after).unwrap();
                assert_eq!(recovered.entries, entries, "fault at {faults}");
                assert_eq!(recovered.hard_state, state(1, 2));
            } else {
                assert!(!created);
            }
        }
        if created {
            break;
        }
        faults += 1;
    }
    assert!(faults > 4, "{faults}");

    let (mem, disk) = mem();
    let mut log = begin(disk).unwrap();
    assert_eq!((log.last_index(), log.hard_state()), (2, state(1, 2)));
    log.append(&[entry(2, 3, 5)], None).unwrap();
    log.close().unwrap();
    assert_eq!(reopen(&mem).unwrap().1.last_index, 3);
}

#[test]
fn a_received_snapshot_replaces_the_log_wherever_it_is_cut_short() {
    let (mem, disk) = mem();
    let mut log = Wal::create_with(disk, dir(), &metadata(), SMALL).unwrap();
    // The last entries were never committed, and reach beyond the snapshot.
    let old: Vec<_> = (1..=30).map(|index| entry(1, index, 50)).collect();
    log.append(&old, Some(&state(1, 5))).unwrap();
    log.sync().unwrap();
    log.replace(&snapshot(20, 2)).unwrap();
    assert!(log.sync_needed());
    let new: Vec<_> = (21..=80).map(|index| entry(2, index, 100)).collect();
    let (few, rest) = new.split_at(5);
    let mut outcomes = [0, 0];
    let mut crash = |mem: &MemDisk| {
        for seed in 0..100 {
            let crashed: SharedDisk = Arc::new(mem.crash(seed));
            let (_, found) = open_log(crashed, dir(), SMALL, newest).unwrap();
            let count = found.entries.len();
            match found.start.index() {
                0 => assert_eq!((&found.entries[..], found.hard_state.commit), (&old[..], 5)),
                20 => assert_eq!(found.entries, new[..count], "seed {seed}"),
                other => panic!("a start at {other}"),
            }
            assert!(found.hard_state.commit >= found.start.index());
            assert!(found.hard_state.commit <= found.last_index, "seed {seed}");
            outcomes[usize::from(found.start.index() > 0)] += 1;
        }
    };
    log.append(few, Some(&state(2, 25))).unwrap();
    log.flush().unwrap();
    crash(&mem);
    // These entries are enough to cut a new segment.
    log.append(rest, None).unwrap();
    log.flush().unwrap();
    crash(&mem);
    assert_eq!((log.last_index(), log.hard_state()), (80, state(2, 25)));
    assert!(outcomes[0] > 0 && outcomes[1] > 100, "{outcomes:?}");
    log.sync().unwrap();
    // After a reopen, the WAL still starts from the snapshot, and can be appended to and compacted.
    let (mut log, found) = open_log(Arc::new(mem.crash(0)), dir(), SMALL, newest).unwrap();
    assert_eq!((found.start.index(), found.last_index), (20, 80));
    assert_eq!(found.entries, new);
    log.append(&[entry(2, 81, 10)], Some(&state(2, 81))).unwrap();
    log.save_snapshot(&snapshot(81, 2)).unwrap();
    log.release_to(81);
    log.close().unwrap();
}

/// The abandoned snapshot's record is in the first segment, but starting from it would begin
/// reading at a later segment.
#[test]
fn a_log_that_went_on_without_a_received_snapshot_opens() {
    let (mem, disk) = mem();
    let mut log = Wal::create_with(disk, dir(), &metadata(), SMALL).unwrap();
    log.append(&[entry(1, 1, 8)], Some(&state(1, 1))).unwrap();
    // Simulate a crash before the snapshot's commit index is written.
    log.save_snapshot(&snapshot(20, 1)).unwrap();
    drop(log);
    let open = || open_log(Arc::new(mem.clone()), dir(), SMALL, newest).unwrap();
    let (mut log, found) = open();
    assert_eq!((found.start.index(), found.last_index), (0, 1));
    for index in 2..=30 {
        log.append(&[entry(1, index, 500)], Some(&state(1, index))).unwrap();
    }
    log.close().unwrap();
    let (_, found) = open();
    assert_eq!((found.start.index(), found.last_index), (0, 30));
}

#[test]
fn a_log_opens_alike_near_any_index() {
    needs::require!(Slow);
    let mut spared = 0;
    for seed in 0..40 {
        let mut random = fastrand::Rng::with_seed(seed);
        let (_, disk) = mem();
        let mut log = Wal::create_with(disk.clone(), dir(), &metadata(), SMALL).unwrap();
        // `applied` holds the indexes at which the member may still take a snapshot.
        let (mut commit, mut applied) = (0, Vec::new());
        for _ in 0..80 {
            let last = log.last_index();
            match random.u8(..16) {
                // A member's own snapshot is recorded late, possibly after a snapshot received from
                // the leader.
                0 | 1 if !applied.is_empty() => {
                    let index =
                        applied.drain(..=random.usize(..applied.len())).next_back().unwrap();
                    log.save_snapshot(&snapshot(index, 1)).unwrap();
                }
                2 => {
                    commit = last + random.u64(1..9);
                    log.save_snapshot(&snapshot(commit, 1)).unwrap();
                    log.append(&[], Some(&state(1, commit))).unwrap();
                }
                // The member stops while it is receiving a snapshot.
                3 => {
                    log.save_snapshot(&snapshot(last + random.u64(1..9), 1)).unwrap();
                    log.close().unwrap();
                    log = open_log(disk.clone(), dir(), SMALL, super::newest).unwrap().0;
                    let next = entry(1, log.last_index() + 1, 100);
                    log.append(&[next], None).unwrap();
                }
                _ => {
                    let index = random.u64(commit + 1..=last + 1);
                    if random.bool() {
                        commit = random.u64(commit + 1..=index);
                        applied.push(commit);
                    }
                    let entries = [entry(1, index, random.usize(..1500))];
                    log.append(&entries, Some(&state(1, commit))).unwrap();
                }
            }
        }
        log.close().unwrap();
        let open = |near| {
            InspectedWal::read(disk.clone(), dir(), near, super::newest)
                .and_then(|log| log.open(SMALL))
                .unwrap()
                .1
        };
        let whole = open(0);
        for near in 1..whole.last_index + 10 {
            let found = open(near);
            assert!(whole.snapshots.ends_with(&found.snapshots), "seed {seed}, near {near}");
            spared += usize::from(found.snapshots.len() < whole.snapshots.len());
            assert_eq!(
                (&found.start, &found.entries, found.hard_state, found.last_index),
                (&whole.start, &whole.entries, whole.hard_state, whole.last_index),
                "seed {seed}, near {near}"
            );
        }
    }
    assert!(spared > 100, "{spared}");
}

#[test]
fn damage_counts_only_in_segments_that_are_read() {
    let (mem, disk) = mem();
    let mut log = Wal::create_with(disk.clone(), dir(), &metadata(), SMALL).unwrap();
    for index in 1..=40 {
        log.append(&[entry(1, index, 500)], Some(&state(1, index))).unwrap();
    }
    log.save_snapshot(&snapshot(30, 1)).unwrap();
    log.close().unwrap();
    let oldest = disk.open(&dir().join(&segments(&mem)[0]), OpenMode::Write).unwrap();
    oldest.write_at(b"damage", 300).unwrap();

    let open = |near, choose: fn(&[walpb::Snapshot]) -> walpb::Snapshot| {
        InspectedWal::read(disk.clone(), dir(), near, choose)
            .and_then(|log| log.open(SMALL))
            .map(|(_, found)| found)
    };
    assert_eq!(open(30, newest).unwrap().entries.len(), 10);
    for refused in [open(30, beginning), open(0, newest), open(99, newest)] {
        assert!(matches!(refused, Err(WalError::Corrupt { .. })), "{refused:?}");
    }
}

#[test]
fn a_commit_index_alone_asks_for_no_sync() {
    let (_, disk) = mem();
    let mut log = Wal::create_with(disk, dir(), &metadata(), SMALL).unwrap();
    log.append(&[entry(1, 1, 1)], Some(&state(1, 0))).unwrap();
    log.sync().unwrap();
    log.append(&[], Some(&state(1, 1))).unwrap();
    assert!(!log.sync_needed());
    log.append(&[], Some(&state(2, 1))).unwrap();
    assert!(log.sync_needed());
}

#[test]
fn a_second_opener_is_told_that_the_log_is_locked() {
    let (mem, disk) = mem();
    let log = Wal::create_with(Arc::clone(&disk), dir(), &metadata(), SMALL).unwrap();
    assert!(matches!(reopen(&mem), Err(WalError::Locked { .. })));
    assert!(matches!(
        Wal::create_with(disk, dir(), &metadata(), SMALL),
        Err(WalError::Exists { .. })
    ));
    drop(log);
    reopen(&mem).unwrap();
    assert!(matches!(
        InspectedWal::read(Arc::new(mem.clone()), Path::new("/m/other"), 0, beginning),
        Err(WalError::Missing { .. })
    ));
}

/// A log of many segments with the entries up to 60, and a snapshot at 50.
fn log_with_old_segments() -> (MemDisk, Wal) {
    let (mem, disk) = mem();
    let mut log = Wal::create_with(disk, dir(), &metadata(), SMALL).unwrap();
    for index in 1..=60 {
        log.append(&[entry(1, index, 500)], Some(&state(1, index))).unwrap();
    }
    log.sync().unwrap();
    log.save_snapshot(&snapshot(50, 1)).unwrap();
    (mem, log)
}

#[test]
fn a_purge_of_a_closed_log_leaves_what_a_start_needs() {
    let (mem, log) = log_with_old_segments();
    log.close().unwrap();
    assert_eq!(purge(&mem, dir(), 1, 0).unwrap(), Vec::<PathBuf>::new());
    assert!(!purge(&mem, dir(), 1, 50).unwrap().is_empty());
    let found = read(&mem, dir(), newest).unwrap();
    assert_eq!((found.start.index(), found.entries.len()), (50, 10));
}

#[test]
fn a_reader_goes_on_if_a_purge_follows_its_look_at_the_directory() {
    let (mem, mut log) = log_with_old_segments();
    let listed = segments(&mem).iter().filter_map(|name| SegmentName::parse(name)).collect();
    log.release_to(50);
    assert!(!purge(&mem, dir(), 1, 50).unwrap().is_empty());
    let opened = open_listed(&mem, dir(), listed, OpenMode::Read).unwrap();
    let mut names: Vec<_> = opened.iter().map(|segment| segment.name).collect();
    assert_eq!(names.iter().map(SegmentName::to_string).collect::<Vec<_>>(), segments(&mem));
    // A purge cannot explain a missing later segment, so this is an error.
    names.push(SegmentName { seq: 99, index: 99 });
    assert!(open_listed(&mem, dir(), names, OpenMode::Read).is_err());
}

#[test]
fn released_segments_are_purged_and_the_rest_still_opens() {
    let (mem, mut log) = log_with_old_segments();
    let before = segments(&mem);
    assert_eq!(purge(&mem, dir(), 1, 50).unwrap(), Vec::<PathBuf>::new());
    log.release_to(50);
    assert_eq!(purge(&mem, dir(), 0, 50).unwrap(), Vec::<PathBuf>::new());
    assert_eq!(purge(&mem, dir(), before.len() - 1, 50).unwrap(), [dir().join(&before[0])]);
    purge(&mem, dir(), 1, 50).unwrap();
    let left: Vec<_> =
        segments(&mem).iter().map(|name| SegmentName::parse(name).unwrap()).collect();
    assert!(left.len() < before.len() && left[0].index <= 50 && left[1].index > 46);
    drop(log);

    let (mut log, recovered) = open_log(Arc::new(mem.clone()), dir(), SMALL, newest).unwrap();
    assert_eq!(recovered.start, snapshot(50, 1));
    assert_eq!(recovered.entries.first().unwrap().index, 51);
    assert_eq!(recovered.last_index, 60);
    log.append(&[entry(1, 61, 5)], None).unwrap();
    log.close().unwrap();
    assert!(matches!(reopen(&mem), Err(WalError::Segments { .. })));
    let read = read(&mem, dir(), newest).unwrap();
    assert_eq!(read.last_index, 61);
}

#[test]
fn a_tail_cut_anywhere_is_repaired_with_a_copy() {
    let (mem, disk) = mem();
    let mut log = Wal::create_with(disk, dir(), &metadata(), SMALL).unwrap();
    log.append(&[entry(1, 1, 20), entry(1, 2, 700)], Some(&state(1, 1))).unwrap();
    log.sync().unwrap();
    let sound = log.tail_at;
    log.append(&[entry(1, 3, 600)], None).unwrap();
    log.flush().unwrap();
    let end = log.tail_at;
    drop(log);
    let path = dir().join(&segments(&mem)[0]);
    for cut in sound + 1..end {
        let mem = mem.crash(1);
        mem.open(&path, OpenMode::Write).unwrap().set_size(cut).unwrap();
        let looked_at = read(&mem, dir(), beginning).unwrap();
        assert_eq!(
            looked_at.torn,
            Some(TornWrite { segment: path.clone(), at: sound, copy: None })
        );
        let (mut log, recovered) = reopen(&mem).unwrap();
        assert_eq!(recovered.last_index, 2, "cut at {cut}");
        let copy = recovered.torn.unwrap().copy.unwrap();
        let copy = mem.open(&copy, OpenMode::Read).unwrap();
        assert_eq!(copy.size().unwrap(), cut);
        // In the copy, the valid part of the segment is a hole.
        let mut head = vec![1; sound as usize];
        assert_eq!(copy.read_at(&mut head, 0).unwrap(), head.len());
        assert!(head.iter().all(|byte| *byte == 0));
        log.append(&[entry(2, 3, 30)], None).unwrap();
        log.close().unwrap();
        let (_, recovered) = reopen(&mem).unwrap();
        assert_eq!((recovered.last_index, recovered.torn), (3, None));
        assert_eq!(recovered.entries[2], entry(2, 3, 30));
    }
}

#[test]
fn a_torn_tail_is_cut_off_on_a_full_disk_too() {
    let (mem, disk) = mem();
    let mut log = Wal::create_with(disk, dir(), &metadata(), SMALL).unwrap();
    log.append(&[entry(1, 1, 600)], None).unwrap();
    log.sync().unwrap();
    let torn_at = log.tail_at - 300;
    for full in 0..2 {
        // There may be space to create the copy's file, but not for its content.
        mem.fail_from(mem.changes() + full, Fault::NoSpace);
        assert_eq!(repair(&mem, dir(), log.tail(), torn_at).unwrap(), None);
        mem.heal();
        assert_eq!(mem.list(dir()).unwrap(), [&segments(&mem)[0], SYNC_MARK]);
        assert_eq!(log.tail().file.size().unwrap(), torn_at);
        log.tail().file.write_at(&[1; 300], torn_at).unwrap();
    }
}

#[test]
fn each_write_that_finds_the_disk_full_counts_its_own_failures() {
    let (mem, disk) = mem();
    let mut log = Wal::create_with(disk, dir(), &metadata(), SMALL).unwrap();
    let (healing, (sender, told)) = (mem.clone(), std::sync::mpsc::channel());
    log.wait_when_full(move |failures| {
        if failures == 2 {
            healing.heal();
        }
        sender.send(failures).is_ok()
    });
    let entries = [entry(1, 1, 600), entry(1, 2, 600)];
    for entry in entries.chunks(1) {
        log.append(entry, None).unwrap();
        mem.fail_from(mem.changes(), Fault::NoSpace);
        log.sync().unwrap();
    }
    assert_eq!(Vec::from_iter(told.try_iter()), [1, 2, 1, 2]);
    assert_eq!(reopen(&mem.crash(0)).unwrap().1.entries, entries);
}

#[test]
fn a_flipped_bit_is_refused_by_file_and_offset_and_nothing_is_changed() {
    let (mem, disk) = mem();
    let mut log = Wal::create_with(disk, dir(), &metadata(), SMALL).unwrap();
    for index in 1..=40 {
        log.append(&[entry(1, index, 400)], Some(&state(1, index))).unwrap();
    }
    log.sync().unwrap();
    drop(log);
    let names = segments(&mem);
    for name in &names {
        let mem = mem.crash(1);
        let path = dir().join(name);
        let file = mem.open(&path, OpenMode::Write).unwrap();
        let mut byte = [0];
        file.read_at(&mut byte, 300).unwrap();
        file.write_at(&[byte[0] ^ 4], 300).unwrap();
        drop(file);
        let changes = mem.changes();
        let error = reopen(&mem).unwrap_err();
        assert!(matches!(
            &error,
            WalError::Corrupt { path: at_path, at, damage: Damage::Crc { .. } }
                if *at_path == path && *at < 300
        ));
        assert!(error.to_string().starts_with(&format!("/m/wal/{name} is corrupt at byte ")));
        assert_eq!(mem.changes(), changes);
    }
    // A missing segment is rejected too.
    mem.remove_file(&dir().join(&names[1])).unwrap();
    assert!(matches!(reopen(&mem), Err(WalError::Segments { .. } | WalError::Corrupt { .. })));
}

#[test]
fn old_bytes_behind_the_end_never_come_back() {
    let (mem, disk) = mem();
    let mut log = Wal::create_with(disk, dir(), &metadata(), SMALL).unwrap();
    log.append(&[entry(1, 1, 8)], None).unwrap();
    log.sync().unwrap();
    let end = log.tail_at;
    // Simulate unsynced writes of which the first sector was lost but a later one survived.
    let later = end.next_multiple_of(512);
    let path = log.tail().path.clone();
    drop(log);
    mem.open(&path, OpenMode::Write).unwrap().write_at(&[0xEE; 64], later).unwrap();
    let (log, recovered) = reopen(&mem).unwrap();
    let copy = Some(path.with_extension("wal.broken"));
    assert_eq!(recovered.torn, Some(TornWrite { segment: path, at: end, copy }));
    assert_eq!(recovered.last_index, 1);
    assert!(only_zeros(log.tail(), end).unwrap());
    assert_eq!(log.tail().file.size().unwrap(), SMALL.segment_bytes);
}

/// Linux accounts a small write into a large page of the page cache as a write of the entire page,
/// and `iotop` shows that figure.
#[test]
fn a_small_sync_counts_as_a_few_written_blocks() {
    const SYNCS: u64 = 400;
    let scratch = tempfile::tempdir_in(needs::disk()).unwrap();
    let options = WalOptions { prepare_ahead: false, ..WalOptions::default() };
    let dir = scratch.path().join("wal");
    let mut log = Wal::create_with(Arc::new(OsDisk), &dir, &metadata(), options).unwrap();
    let mut write = |index| {
        log.append(&[entry(1, index, 256)], Some(&state(1, index))).unwrap();
        log.sync().unwrap();
    };
    // The first write also writes the zeros for all later writes.
    write(1);
    let each = counted("write_bytes: ", || (2..2 + SYNCS).for_each(write)) / SYNCS;
    if each == 0 {
        return needs::forbidden("this file system counts no writes");
    }
    // A record may span two blocks, and the file's timestamps are in a third.
    assert!(each <= 3 * BLOCK as u64, "{each} B for a sync");
}

#[test]
fn old_bytes_are_found_behind_space_that_was_never_written() {
    needs::require!(Slow);
    let (scratch, segment_bytes) = (tempfile::tempdir().unwrap(), 16 << 20);
    let dir = scratch.path().join("wal");
    let options = WalOptions { segment_bytes, prepare_ahead: false, ..WalOptions::default() };
    let log = Wal::create_with(Arc::new(OsDisk), &dir, &metadata(), options).unwrap();
    let (tail, end) = (log.tail(), log.tail_at);
    for at in [end, 4096, 5 << 20, segment_bytes - 1] {
        // A killed process may have left its writes only in the page cache.
        for is_synced in [false, true] {
            assert!(only_zeros(tail, end).unwrap());
            tail.file.write_at(&[0xEE], at).unwrap();
            if is_synced {
                tail.file.sync_all().unwrap();
            }
            assert!(!only_zeros(tail, end).unwrap(), "a byte at {at}, synced: {is_synced}");
            repair(&OsDisk, &dir, tail, end).unwrap();
            allocate_tail(tail, &options).unwrap();
        }
    }
}

/// A seeded run of appends, syncs, snapshots.
struct Run {
    /// All appended entries.
    entries: Vec<raftpb::Entry>,
    /// The entries that a sync covers.
    synced: Vec<raftpb::Entry>,
    /// The hard state that was appended last.
    state: raftpb::HardState,
    error: Option<WalError>,
}

fn run(disk: SharedDisk, seed: u64, steps: usize) -> Run {
    let mut random = fastrand::Rng::with_seed(seed);
    let mut next = |bound: u64| random.u64(..bound);
    let mut run = Run { entries: vec![], synced: vec![], state: state(1, 0), error: None };
    let mut log = match Wal::create_with(disk, dir(), &metadata(), SMALL) {
        Ok(log) => log,
        Err(error) => return Run { error: Some(error), ..run },
    };
    let mut term = 1;
    for _ in 0..steps {
        let outcome = match next(10) {
            0..=5 => {
                let mut batch = Vec::new();
                for _ in 0..1 + next(4) {
                    let index = run.entries.len() as u64 + 1;
                    let entry = entry(term, index, next(700) as usize);
                    run.entries.push(entry.clone());
                    batch.push(entry);
                }
                log.append(&batch, None)
            }
            6 => {
                term += 1;
                log.append(&[], Some(&state(term, run.state.commit)))
            }
            7..=8 => log.sync().map(|_| ()),
            _ => match run.synced.last() {
                Some(last) => {
                    let (index, term_of_last) = (last.index, last.term);
                    run.state = state(term, index);
                    log.append(&[], Some(&state(term, index)))
                        .and_then(|()| log.save_snapshot(&snapshot(index, term_of_last)))
                        .map(|_| ())
                }
                None => Ok(()),
            },
        };
        if let Err(error) = outcome {
            // From now on, every call returns the same error.
            let again = log.sync().unwrap_err();
            assert_eq!(again.to_string(), error.to_string());
            assert_eq!(log.append(&[], None).unwrap_err().to_string(), error.to_string());
            run.error = Some(error);
            return run;
        }
        if !log.sync_needed() {
            run.synced = run.entries.clone();
        }
    }
    run
}

/// Checks that every synced entry survived, and that the WAL holds only entries that were appended.
fn check(disk: &MemDisk, run: &Run, what: &str) {
    let opened = match reopen(disk) {
        Ok(opened) => opened,
        Err(error) => {
            assert!(
                matches!(error, WalError::Missing { .. }) && run.synced.is_empty(),
                "{what}: {error}"
            );
            return;
        }
    };
    let (mut log, recovered) = opened;
    let n = recovered.entries.len();
    assert!(n >= run.synced.len(), "{what}: {n} of {} synced", run.synced.len());
    assert_eq!(recovered.entries[..], run.entries[..n], "{what}");
    let next = entry(1000, n as u64 + 1, 2000);
    log.append(std::slice::from_ref(&next), None).unwrap();
    log.sync().unwrap();
    drop(log);
    // Stale bytes after the repaired end must not mix with the new records.
    let (_, recovered) = reopen(&disk.crash(0)).unwrap();
    assert_eq!(recovered.entries.last(), Some(&next), "{what}");
    assert_eq!(recovered.entries.len(), n + 1, "{what}");
}

#[test]
fn a_crash_at_any_change_of_the_disk_loses_nothing_acknowledged() {
    needs::require!(Slow);
    for seed in 1..=3 {
        let (mem, disk) = mem();
        let whole = run(disk, seed, 60);
        assert!(whole.error.is_none());
        check(&mem.crash(0), &whole, "no fault");
        let changes = mem.changes();
        assert!(segments(&mem).len() > 3);
        for n in 2..changes {
            let (mem, disk) = self::mem();
            mem.fail_from(n, Fault::Io);
            let cut = run(disk, seed, 60);
            assert!(cut.error.is_some());
            for crash in [0, 1, 2 + n, 3 + n * 7, 4 + n * 31] {
                let what = format!("seed {seed}, change {n}, crash {crash}");
                check(&mem.crash(crash), &cut, &what);
            }
        }
    }
}

/// A killed process leaves unsynced records and directory entries. The next process must make them
/// durable, because it reports to its peers that it has those records.
#[test]
fn what_an_opened_log_holds_survives_a_loss_of_power() {
    for fault in 0.. {
        let (mem, disk) = mem();
        let mut log = Wal::create_with(disk, dir(), &metadata(), SMALL).unwrap();
        mem.fail_from(mem.changes() + fault, Fault::Io);
        let is_whole = (1..=12).all(|index| {
            log.append(&[entry(1, index, 500)], None).and_then(|()| log.flush()).is_ok()
        });
        drop(log);
        mem.heal();
        let (mut log, found) = reopen(&mem).unwrap();
        let (_, after) = reopen(&mem.crash(0)).unwrap();
        assert_eq!(after.entries, found.entries, "fault at change {fault}");
        let next = entry(2, found.last_index + 1, 10);
        log.append(std::slice::from_ref(&next), None).unwrap();
        log.sync().unwrap();
        let (_, after) = reopen(&mem.crash(0)).unwrap();
        assert_eq!(after.entries.last(), Some(&next), "fault at change {fault}");
        if is_whole {
            break;
        }
    }
}

#[test]
fn a_full_disk_poisons_the_log_and_leaves_what_was_synced() {
    for n in (2..200).step_by(3) {
        let (mem, disk) = mem();
        mem.fail_from(n, Fault::NoSpace);
        let run = run(disk, 4, 60);
        let Some(error) = &run.error else { continue };
        assert!(matches!(error, WalError::Io(error) if error.is_full()), "{error}");
        let text = error.to_string();
        assert!(text.contains("/m/wal") && text.contains("No space left"), "{text}");
        mem.heal();
        check(&mem.crash(n), &run, &format!("change {n}"));
        // Without a crash as well, once there is space again.
        check(&mem, &run, &format!("change {n}, no crash"));
    }
}

/// On some file systems, a failed allocation keeps all the space that was left.
#[test]
fn a_segment_without_room_gives_its_space_back() {
    let (mem, disk) = mem();
    // There is space to create the file, but not for the zeros.
    mem.fail_from(mem.changes() + 1, Fault::NoSpace);
    let options = WalOptions { prepare_ahead: true, ..SMALL };
    let mut preallocator = Preallocator::start(&disk, Path::new("/m"), &options).unwrap().unwrap();
    assert!(preallocator.take().is_none());
    assert_eq!(mem.list(Path::new("/m")).unwrap(), Vec::<String>::new());
}

/// Writing to cached pages that were loaded by a read is much more expensive than writing to other
/// pages.
#[test]
fn an_opened_log_writes_into_no_pages_that_were_read() {
    let (mem, disk) = mem();
    let mut log = Wal::create_with(disk, dir(), &metadata(), SMALL).unwrap();
    log.append(&[entry(1, 1, 100)], None).unwrap();
    log.close().unwrap();
    let (log, _) = reopen(&mem).unwrap();
    assert!(!mem.keeps(&log.tail().path));
    log.tail().file.read_at(&mut [0], 0).unwrap();
    assert!(mem.keeps(&log.tail().path), "reads are noticed");
}

/// On a disk without a write cache, the fsync itself takes no time. Slow-disk alerts rely on the
/// reported duration.
#[test]
fn the_time_of_a_sync_includes_its_writes() {
    const SLOW: Duration = Duration::from_millis(5);
    let (mem, disk) = mem();
    let options = WalOptions { segment_bytes: 4 << 20, zero_ahead_bytes: 0, ..SMALL };
    let mut log = Wal::create_with(disk, dir(), &metadata(), options).unwrap();
    mem.delay_writes(SLOW);
    // The first entry is large enough to be written before the sync is called.
    log.append(&[entry(1, 1, BUFFER_BYTES), entry(1, 2, 10)], None).unwrap();
    assert!(log.sync().unwrap() >= 2 * SLOW);
    assert_eq!(log.waited, Duration::ZERO);
    // Cutting a segment has its own sync, which resets the accumulated time.
    log.append(&[entry(1, 3, 4 << 20)], None).unwrap();
    assert_eq!((log.segments.len(), log.waited), (2, Duration::ZERO));
}

/// Writing zeros takes the disk as long as writing data.
#[test]
fn long_syncs_get_no_zeros() {
    const AHEAD: u64 = 64 << 10;
    let (mem, disk) = mem();
    let options = WalOptions { segment_bytes: 4 << 20, zero_ahead_bytes: AHEAD, ..SMALL };
    let mut log = Wal::create_with(disk, dir(), &metadata(), options).unwrap();
    let mut append = |bytes, syncs: bool| {
        let next = entry(1, log.last_index() + 1, bytes);
        log.append(&[next], None).unwrap();
        log.flush().unwrap();
        if syncs {
            log.sync().unwrap();
        }
        (log.tail_at, log.tail_zeroed)
    };
    let (at, zeroed) = append(1000, true);
    assert!(zeroed >= at + AHEAD);
    assert_eq!(append(400_000, true).1, zeroed);
    // The second of two writes makes the sync a large one.
    let (at, zeroed) = append(150_000, false);
    assert!(zeroed >= at + AHEAD);
    assert_eq!(append(150_000, true).1, zeroed);
    let (at, zeroed) = append(1000, true);
    assert!(zeroed >= at + AHEAD);
    log.close().unwrap();
    let (_, recovered) = open_log(Arc::new(mem), dir(), options, beginning).unwrap();
    assert_eq!(recovered.last_index, 5);
}

#[test]
fn small_writes_get_their_zeros_in_longer_runs() {
    const AHEAD: u64 = 64 << 10;
    let options =
        WalOptions { segment_bytes: 1 << 20, zero_ahead_bytes: AHEAD, ..WalOptions::default() };
    let runs = [300, 3000].map(|bytes| {
        let mut log = Wal::create_with(mem().1, dir(), &metadata(), options).unwrap();
        let mut longest = 0;
        while log.tail_at < 400_000 {
            log.append(&[entry(1, log.last_index() + 1, bytes)], None).unwrap();
            log.sync().unwrap();
            longest = longest.max(log.tail_zeroed - log.tail_at);
        }
        longest / AHEAD
    });
    assert_eq!(runs, [2, 1]);
}

/// Zero-filling for all the bytes of an earlier process would keep the disk busy and delay the
/// WAL's syncs.
#[test]
fn the_next_segment_gets_no_zeros_for_what_an_opened_log_holds() {
    let (mem, disk) = mem();
    let options = WalOptions { prepare_ahead: true, ..SMALL };
    let mut log = Wal::create_with(disk, dir(), &metadata(), options).unwrap();
    log.append(&[entry(1, 1, 2000)], None).unwrap();
    log.close().unwrap();
    let (mut log, _) = open_log(Arc::new(mem), dir(), options, beginning).unwrap();
    let used = |log: &Wal| log.preallocator.as_ref().unwrap().used();
    let opened_at = log.tail_at;
    log.append(&[entry(1, 2, 100)], None).unwrap();
    log.sync().unwrap();
    assert_eq!(used(&log), log.tail_at - opened_at);
    // In a segment that this process has started, all bytes count.
    log.append(&[entry(1, 3, 3000)], None).unwrap();
    assert_eq!(log.tail().name.seq, 1);
    log.append(&[entry(1, 4, 100)], None).unwrap();
    log.sync().unwrap();
    assert_eq!(used(&log), log.tail_at);
}

#[test]
fn after_a_segment_of_long_syncs_the_next_gets_no_zeros_in_advance() {
    let options = WalOptions { segment_bytes: 1 << 20, prepare_ahead: true, ..SMALL };
    let mut log = Wal::create_with(mem().1, dir(), &metadata(), options).unwrap();
    let mut zeros_after_a_segment_of = |bytes| {
        let seq = log.tail().name.seq;
        while log.tail().name.seq == seq {
            log.append(&[entry(1, log.last_index() + 1, bytes)], None).unwrap();
            log.sync().unwrap();
        }
        log.preallocator.as_ref().unwrap().zeros_wanted()
    };
    assert!(zeros_after_a_segment_of(300_000) < 4096);
    assert!(zeros_after_a_segment_of(100_000) >= 1 << 20);
}

#[test]
fn the_real_disk_with_segments_prepared_ahead() {
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path().join("wal");
    let options = WalOptions {
        saves_space: false,
        segment_bytes: 3 << 20,
        zero_ahead_bytes: 64 << 10,
        prepare_ahead: true,
        cached: false,
    };
    let disk: SharedDisk = Arc::new(OsDisk);
    let mut log = Wal::create_with(Arc::clone(&disk), &dir, &metadata(), options).unwrap();
    for index in 1..=200 {
        log.append(&[entry(1, index, 100_000)], Some(&state(1, index))).unwrap();
        log.sync().unwrap();
    }
    assert!(matches!(
        InspectedWal::read(Arc::clone(&disk), &dir, 0, beginning),
        Err(WalError::Locked { .. })
    ));
    log.close().unwrap();
    assert!(
        disk.list(&dir).unwrap().iter().all(|name| name.ends_with(".wal") || name == SYNC_MARK)
    );
    let (log, recovered) = open_log(disk, &dir, options, beginning).unwrap();
    assert_eq!(recovered.last_index, 200);
    assert!(recovered.entries.iter().all(|e| *e == entry(1, e.index, 100_000)));
    assert_eq!(log.tail().file.size().unwrap(), 3 << 20);
}

#[test]
fn a_wal_that_saves_space_has_small_segments_and_no_spare_one() {
    let (disk, dir) = (Arc::new(MemDisk::new()), Path::new("/wal"));
    let options = WalOptions { prepare_ahead: true, ..SMALL };
    let mut log = Wal::create_with(disk.clone(), dir, &metadata(), options).unwrap();
    let tail_bytes = |log: &Wal| log.tail().file.size().unwrap();
    log.append(&[entry(1, 1, 10)], Some(&state(1, 1))).unwrap();
    assert!(releasing_indexes(&*disk, dir).unwrap().is_empty());

    log.save_space(true).unwrap();
    assert_eq!((tail_bytes(&log), releasing_indexes(&*disk, dir).unwrap()), (512, vec![3]));
    assert!(disk.list(dir).unwrap().iter().all(|name| is_part(name)));
    log.append(&[entry(1, 2, 600)], None).unwrap();
    assert_eq!(releasing_indexes(&*disk, dir).unwrap(), [3, 4]);

    log.save_space(false).unwrap();
    assert_eq!(tail_bytes(&log), 4096);
    log.close().unwrap();
    assert_eq!(read(&*disk, dir, newest).unwrap().entries.len(), 2);
}
