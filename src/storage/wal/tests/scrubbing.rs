//! Tests scrubbing an open WAL, and recovering from a damaged segment.

use std::ops::ControlFlow;

use super::*;
use crate::disk::read_file;

fn add(log: &mut Wal, entries: u64) -> Result<(), WalError> {
    for _ in 0..entries {
        let index = log.last_index() + 1;
        log.append(&[entry(2, index, 600)], Some(&state(2, index)))?;
        log.sync()?;
    }
    Ok(())
}

/// A log of three segments.
fn filled() -> (MemDisk, Wal) {
    let (mem, disk) = mem();
    let mut log = Wal::create_with(disk, dir(), &metadata(), SMALL).unwrap();
    add(&mut log, 16).unwrap();
    assert_eq!(segments(&mem).len(), 3);
    (mem, log)
}

fn found(disk: &MemDisk, extent: Option<&Extent>) -> Vec<u64> {
    let damaged = scrub(disk, dir(), extent, &mut |_| ControlFlow::Continue(())).unwrap();
    damaged.iter().map(|file| file.number).collect()
}

/// Ways to lose records in which all remaining records match their checksums.
const LOSSES: [fn(&MemDisk, &Path); 4] = [
    |disk, path| disk.remove_file(path).unwrap(),
    |disk, path| disk.open(path, OpenMode::Write).unwrap().write_at(&[0; 512], 0).unwrap(),
    |disk, path| {
        let mut last = 0;
        dump(disk, dir(), |record| last = if record.segment == path { record.at } else { last })
            .unwrap();
        disk.open(path, OpenMode::Write).unwrap().set_size(last).unwrap();
    },
    |disk, path| {
        let mut paths = segments(disk).into_iter().map(|name| dir().join(name));
        let other = read_file(disk, &paths.find(|other| other != path).unwrap()).unwrap();
        disk.remove_file(path).unwrap();
        disk.open(path, OpenMode::Truncate).unwrap().write_at(&other, 0).unwrap();
    },
];

#[test]
fn a_missing_zeroed_cut_or_replaced_segment_is_named() {
    for (lose, seq) in LOSSES.iter().flat_map(|lose| [0, 1, 2].map(|seq| (lose, seq))) {
        let (mem, mut log) = filled();
        lose(&mem, &dir().join(&segments(&mem)[seq]));
        assert_eq!(found(&mem, Some(&log.extent().unwrap())), [seq as u64]);
    }
}

#[test]
fn each_flipped_bit_is_found_or_changes_nothing() {
    needs::require!(Slow);
    let (mem, mut log) = filled();
    let extent = log.extent().unwrap();
    let content = || read(&mem, dir(), newest).map(|log| (log.entries, log.hard_state)).ok();
    let (sound, path) = (content(), dir().join(&segments(&mem)[2]));
    let (bytes, file) =
        (read_file(&mem, &path).unwrap(), mem.open(&path, OpenMode::Write).unwrap());
    for (at, byte) in (0..extent.offset).zip(bytes) {
        for bit in 0..8 {
            file.write_at(&[byte ^ (1 << bit)], at).unwrap();
            assert!(
                found(&mem, Some(&extent)) == [2] || content() == sound,
                "byte {at}, bit {bit}"
            );
        }
        file.write_at(&[byte], at).unwrap();
    }
}

#[test]
fn appends_and_purges_during_a_scrub_are_no_damage() {
    let (mem, mut log) = filled();
    let before = log.extent().unwrap();
    add(&mut log, 9).unwrap();
    assert!(found(&mem, Some(&before)).is_empty());
    let mut damaged = scrub(&mem, dir(), Some(&before), &mut |_| {
        log.release_to(25);
        purge(&mem, dir(), 1, 25).unwrap();
        ControlFlow::Continue(())
    })
    .unwrap();
    assert_eq!(damaged.len(), 2);
    drop_purged(&mem, dir(), &log.extent().unwrap(), &mut damaged).unwrap();
    assert!(damaged.is_empty());
}

#[test]
fn a_crash_during_a_local_repair_leaves_a_whole_log_or_visible_damage() {
    for lose in LOSSES {
        for step in 0.. {
            let (mem, mut log) = filled();
            lose(&mem, &dir().join(&segments(&mem)[2]));
            log.sync_with_mark().unwrap();
            mem.fail_from(mem.changes() + step, Fault::Io);
            let mut is_recorded = false;
            let repaired = log.close_segment(2).and_then(|()| {
                assert_eq!(log.extent()?.releasing_index(2), 18);
                add(&mut log, 2)?;
                log.save_snapshot(&snapshot(18, 2))?;
                is_recorded = true;
                log.release_to(18);
                assert_eq!(log.extent()?.releasing_index(2), 0);
                discard_through(&mem, dir(), 2)
            });
            for seed in 0..8 {
                let after = mem.crash(seed);
                match read_near(&after, dir(), 18, newest) {
                    Ok(log) => assert!(log.last_index >= 16, "step {step}, seed {seed}"),
                    Err(error) => assert!(error.is_damage() && !is_recorded, "{step}: {error}"),
                }
                assert!(repaired.is_err() || found(&after, None).is_empty());
            }
            if repaired.is_ok() {
                break;
            }
        }
    }
}

#[test]
fn a_start_takes_no_entry_for_a_hard_state_nor_the_reverse() {
    let (mem, mut log) = filled();
    log.append(&[entry(2, 17, 0)], None).unwrap();
    log.close().unwrap();
    let mut records = Vec::new();
    dump(&mem, dir(), |it| records.push((it.segment.to_owned(), it.at + 9, it.kind as u8)))
        .unwrap();
    for (path, at, kind) in records.into_iter().rev().take(3) {
        let file = mem.open(&path, OpenMode::Write).unwrap();
        file.write_at(&[kind ^ 1], at).unwrap();
        assert!(matches!(
            reopen(&mem),
            Err(WalError::Corrupt { damage: Damage::WrongKind(_), .. })
        ));
        file.write_at(&[kind], at).unwrap();
    }
}
