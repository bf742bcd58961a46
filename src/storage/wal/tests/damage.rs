//! Tests corruption that looks like a torn tail but affects synced records.

use super::*;

/// Writes and syncs `entries` without a clean shutdown. Returns the disk, the path of the last
/// segment, and the end offset of its data.
fn killed(entries: impl IntoIterator<Item = raftpb::Entry>) -> (MemDisk, PathBuf, u64) {
    let (mem, disk) = mem();
    let mut log = Wal::create_with(disk, dir(), &metadata(), SMALL).unwrap();
    for entry in entries {
        log.append(&[entry], None).unwrap();
        log.sync().unwrap();
    }
    (mem, log.tail().path.clone(), log.tail_at)
}

/// Asserts that every way of reading rejects the WAL, and that none modifies it.
fn refused(mem: &MemDisk) -> WalError {
    let changes = mem.changes();
    assert!(read(mem, dir(), beginning).is_err_and(|error| error.is_damage()));
    assert!(verify_tail(mem, dir()).is_err_and(|error| error.is_damage()));
    let error = reopen(mem).unwrap_err();
    assert!(error.is_damage(), "{error}");
    assert_eq!(mem.changes(), changes);
    error
}

#[test]
fn zeros_or_a_cut_anywhere_in_synced_records_are_refused() {
    let (sound, path, end) = killed((1..=24).map(|index| entry(1, index, 260)));
    assert!(segments(&sound).len() > 1 && end > 2048);
    for at in (0..end).step_by(8) {
        for zeros in [512, 4096] {
            let mem = sound.crash(1);
            mem.open(&path, OpenMode::Write).unwrap().write_at(&vec![0; zeros], at).unwrap();
            refused(&mem);
        }
        let mem = sound.crash(1);
        mem.open(&path, OpenMode::Write).unwrap().set_size(at).unwrap();
        refused(&mem);
    }
}

#[test]
fn a_flipped_bit_in_a_value_of_zeros_is_refused() {
    let zeros = raftpb::Entry { data: vec![0; 1100].into(), ..entry(1, 1, 0) };
    let (mem, path, end) = killed([zeros, entry(1, 2, 10)]);
    mem.open(&path, OpenMode::Write).unwrap().write_at(&[1], 200).unwrap();
    assert!(matches!(refused(&mem), WalError::Truncated { synced, .. } if synced.offset == end));
}

#[test]
fn a_lost_last_segment_is_refused() {
    let (mem, path, _) = killed((1..=24).map(|index| entry(1, index, 260)));
    mem.remove_file(&path).unwrap();
    let name = path.file_name().unwrap().to_str().unwrap();
    assert!(refused(&mem).to_string().contains(name));
}

#[test]
fn the_mark_costs_no_sync_before_an_orderly_stop() {
    let (mem, _, end) = killed([entry(1, 1, 10)]);
    let durable = || sync_mark::read(&mem.crash(0), dir()).unwrap().map(|mark| mark.offset);
    assert_eq!(durable(), None);
    reopen(&mem).unwrap().0.close().unwrap();
    assert_eq!(durable(), Some(end));
}

#[test]
fn a_log_without_a_sound_mark_opens_and_gets_one() {
    let (mem, path, _) = killed([entry(1, 1, 900)]);
    let mark = dir().join(SYNC_MARK);
    mem.open(&mark, OpenMode::Write).unwrap().write_at(&[0xff], 30).unwrap();
    assert_eq!(reopen(&mem).unwrap().1.last_index, 1);
    mem.remove_file(&mark).unwrap();
    mem.fail_from(mem.changes(), Fault::NoSpace);
    assert_eq!(reopen(&mem).unwrap().1.last_index, 1);
    mem.heal();
    assert_eq!(reopen(&mem).unwrap().1.last_index, 1);
    mem.open(&path, OpenMode::Write).unwrap().set_size(512).unwrap();
    refused(&mem);
}

#[test]
fn a_new_log_is_not_judged_by_the_mark_of_an_earlier_one() {
    let (mem, path, _) = killed([entry(1, 1, 900)]);
    reopen(&mem).unwrap().0.close().unwrap();
    mem.remove_file(&path).unwrap();
    drop(Wal::create_with(Arc::new(mem.clone()), dir(), &metadata(), SMALL).unwrap());
    assert_eq!(reopen(&mem.crash(0)).unwrap().1.last_index, 0);
}

#[test]
fn without_a_sync_mark_no_tail_is_cut_off_before_it_is_copied() {
    let (mem, disk) = mem();
    let mut log = Wal::create_with(disk, dir(), &metadata(), SMALL).unwrap();
    log.append(&[entry(1, 1, 700)], Some(&state(1, 1))).unwrap();
    log.close().unwrap();
    let segment = mem.open(&dir().join(&segments(&mem)[0]), OpenMode::Write).unwrap();
    segment.set_size(512).unwrap();
    remove_mark(&mem, dir()).unwrap();
    mem.fail_from(mem.changes(), Fault::NoSpace);
    assert!(matches!(reopen(&mem), Err(WalError::NoRoomForTail { .. })));
    assert_eq!(segment.size().unwrap(), 512);
    mem.heal();
    assert!(reopen(&mem).unwrap().1.torn.unwrap().copy.is_some());
}
