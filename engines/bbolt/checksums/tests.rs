use std::fs::{self, File};
use std::ops::{Bound, ControlFlow};
use std::os::unix::fs::FileExt;
use std::path::Path;

use engine_api::{Batch, Durability, Engine, EngineError, EngineExt, Table};
use engine_conformance::{Rng, check_numbered, numbered};
use tempfile::{TempDir, tempdir};

use crate::format::{Meta, PAGE_BYTES};
use crate::tests::{CHECKSUMS, open_small, scrub, seed, small, try_open};
use crate::{Bbolt, DATA, verify};

fn commit(engine: &Bbolt, numbers: impl IntoIterator<Item = u64>) {
    numbers.into_iter().for_each(|n| engine.commit(&numbered(n), Durability::Durable).unwrap());
}

/// Returns the contents of the database and of its checksum log.
fn files(dir: &Path) -> [Vec<u8>; 2] {
    [DATA, CHECKSUMS].map(|name| fs::read(dir.join(name)).unwrap())
}

fn directory(data: &[u8], checksums: &[u8]) -> TempDir {
    let dir = tempdir().unwrap();
    fs::write(dir.path().join(DATA), data).unwrap();
    fs::write(dir.path().join(CHECKSUMS), checksums).unwrap();
    dir
}

fn rows(engine: &Bbolt) -> Result<Vec<Vec<u8>>, EngineError> {
    let mut rows = Vec::new();
    for table in Table::ALL {
        engine.view()?.scan(table, Bound::Unbounded, Bound::Unbounded, &mut |key, value| {
            rows.push([table.name().as_bytes(), key, value].concat());
            ControlFlow::Continue(())
        })?;
    }
    Ok(rows)
}

/// Returns the offset of the newer meta page, and its meta.
fn newer_meta(data: &[u8]) -> (usize, Meta) {
    let metas = [0, PAGE_BYTES].map(|at| (at, Meta::decode(&data[at..]).unwrap()));
    metas.into_iter().max_by_key(|(_, meta)| meta.transaction).unwrap()
}

/// Flips a bit in all copies of the value of batch `n`.
fn flip_value(data: &mut [u8], n: u64) {
    let value = engine_conformance::numbered_value(n);
    for at in 0..data.len() {
        if data[at..].starts_with(&value) {
            data[at] ^= 1;
        }
    }
}

#[track_caller]
fn assert_corrupt<T>(result: Result<T, EngineError>) {
    let error = result.err().expect("the damage is found");
    let text = error.to_string();
    assert!(matches!(error, EngineError::Corrupt { .. }), "{text}");
    assert!(text.contains("/db, page ") || text.contains("/db: page "), "{text}");
}

#[test]
fn no_random_fault_is_silent() {
    needs::require!(Slow);
    let seed = seed();
    let mut rng = Rng::new(seed);
    for sync_freelist in [false, true] {
        let dir = tempdir().unwrap();
        let engine = open_small(dir.path(), sync_freelist);
        let mut history = Vec::new();
        for n in 1..=60 {
            commit(&engine, [n]);
            history.push(files(dir.path()));
        }
        let expected = rows(&engine).unwrap();
        let [whole, checksums] = files(dir.path());
        let pages = newer_meta(&whole).1.pages;
        let mut found = [0; 5];
        for round in 0..300 {
            let context = format!("seed {seed}, round {round}");
            let mut data = whole.clone();
            let [at, other] = [(); 2].map(|()| (2 + rng.below(pages - 2)) as usize * PAGE_BYTES);
            let (page, byte) = (at..at + PAGE_BYTES, at + rng.below(PAGE_BYTES as u64) as usize);
            let kind = round % found.len();
            match kind {
                0 => data[byte] ^= 1 << rng.below(8),
                1 => data[page].fill(0),
                2 => data.copy_within(other..other + PAGE_BYTES, at),
                3 => data.truncate(byte),
                _ => match history[rng.below(50) as usize][0].get(page.clone()) {
                    Some(stale) => data[page].copy_from_slice(stale),
                    None => continue,
                },
            }
            // Inject the fault into the file of a stopped engine.
            let stopped = directory(&data, &checksums);
            let verified = verify(&stopped.path().join(DATA));
            assert!(files(stopped.path()) == [data.clone(), checksums.clone()], "{context}");
            let read = try_open(stopped.path(), &small(sync_freelist)).and_then(|engine| {
                if rng.one_in(2) {
                    engine.reclaim()?;
                }
                rows(&engine)
            });
            // Inject the fault under a running engine, which has all pages cached.
            let file = File::options().write(true).open(dir.path().join(DATA)).unwrap();
            file.write_all_at(&data, 0).unwrap();
            file.set_len(data.len() as u64).unwrap();
            let scrubbed = scrub(&engine);
            if let Ok(rows) = &read {
                assert!(*rows == expected, "{context}: wrong rows");
                assert!(verified.unwrap() && scrubbed.is_ok(), "{context}: a free page is blamed");
            } else {
                assert_corrupt(read);
                assert_corrupt(verified);
                assert_corrupt(scrubbed);
                found[kind] += 1;
            }
        }
        assert!(found.iter().all(|found| *found > 20), "{found:?}");
    }
}

#[test]
fn a_commit_gives_damage_no_new_checksum() {
    let dir = tempdir().unwrap();
    commit(&open_small(dir.path(), true), 1..=10);
    let [mut data, checksums] = files(dir.path());
    flip_value(&mut data, 10);
    let dir = directory(&data, &checksums);
    assert_corrupt(open_small(dir.path(), true).commit(&numbered(11), Durability::Durable));
    assert_corrupt(verify(&dir.path().join(DATA)));
}

#[test]
fn the_state_of_the_older_meta_page_is_verified_too() {
    let dir = tempdir().unwrap();
    let engine = open_small(dir.path(), false);
    commit(&engine, 1..=2);
    // These commits cause several rewrites of the checksum log.
    for n in 3..30 {
        let [before, _] = files(dir.path());
        commit(&engine, [n]);
        let [whole, checksums] = files(dir.path());
        assert!(checksums.len() < 2_000, "{} bytes of checksums", checksums.len());
        let (at, _) = newer_meta(&whole);
        for page in [&[0; PAGE_BYTES][..], &before[at..at + PAGE_BYTES]] {
            let mut data = whole.clone();
            data[at..at + PAGE_BYTES].copy_from_slice(page);
            let copy = directory(&data, &checksums);
            assert_eq!(check_numbered(&open_small(copy.path(), false), "older meta"), n - 1);
            flip_value(&mut data, n - 1);
            assert_corrupt(try_open(directory(&data, &checksums).path(), &small(false)));
        }
    }
    let [_, outdated] = files(dir.path());
    // After a reclaim, the older meta page also leads to all rows.
    engine.reclaim().unwrap();
    let [mut data, checksums] = files(dir.path());
    let (at, _) = newer_meta(&data);
    data[at..at + PAGE_BYTES].fill(0);
    let copy = directory(&data, &checksums);
    assert_eq!(check_numbered(&open_small(copy.path(), false), "reclaimed"), 29);
    fs::write(dir.path().join(DATA), &data).unwrap();
    assert_corrupt(scrub(&engine));
    // The file counts as damaged if the older meta page has no checksums, or is lost too.
    assert_corrupt(try_open(directory(&data, &outdated).path(), &small(false)));
    data[..2 * PAGE_BYTES].fill(0);
    assert_corrupt(try_open(directory(&data, &checksums).path(), &small(false)));
}

#[test]
fn another_file_of_the_same_shape_is_not_damaged() {
    let [[_, checksums], [data, _]] = ["one", "two"].map(|value| {
        let dir = tempdir().unwrap();
        let mut batch = Batch::default();
        batch.put(Table::Key, "key", value);
        open_small(dir.path(), false).commit(&batch, Durability::Durable).unwrap();
        files(dir.path())
    });
    let dir = directory(&data, &checksums);
    assert!(!verify(&dir.path().join(DATA)).unwrap());
    let engine = open_small(dir.path(), false);
    assert_eq!(engine.view().unwrap().get(Table::Key, b"key").unwrap().unwrap(), "two");
}

#[test]
fn deleted_checksums_are_rebuilt_between_commits() {
    let mut rng = Rng::new(seed());
    for round in 0..40 {
        let sync_freelist = round % 2 == 0;
        let dir = tempdir().unwrap();
        commit(&open_small(dir.path(), sync_freelist), 1..=24);
        fs::remove_file(dir.path().join(CHECKSUMS)).unwrap();
        let path = dir.path().join(DATA);
        let engine = open_small(dir.path(), sync_freelist);
        let mut n = 24;
        assert!(!engine.has_checksums());
        while engine.add_checksums(30_000).unwrap().is_continue() {
            n += 1;
            commit(&engine, [n]);
            // A kill at this point would leave no partial set of checksums.
            assert!(!engine.has_checksums() && !verify(&path).unwrap());
        }
        assert_eq!(n > 24, sync_freelist);
        assert!(engine.has_checksums() && verify(&path).unwrap());
        engine.check().unwrap();
        assert_eq!(check_numbered(&engine, "rebuilt"), n);
        let [mut data, checksums] = files(dir.path());
        flip_value(&mut data, n - rng.below(20));
        assert_corrupt(verify(&directory(&data, &checksums).path().join(DATA)));
    }
}

#[test]
fn a_scrub_reads_all_pages_in_use_and_lets_commits_and_reclaims_go_on() {
    needs::require!(Slow);
    let mut rng = Rng::new(seed());
    for sync_freelist in [false, true] {
        let dir = tempdir().unwrap();
        let engine = open_small(dir.path(), sync_freelist);
        let mut change = |durability| {
            let mut batch = Batch::default();
            batch.put(Table::Lease, vec![rng.below(30) as u8], rng.bytes(150_000));
            engine.commit(&batch, durability).unwrap();
        };
        (0..50).for_each(|_| change(Durability::Durable));
        assert_eq!(scrub(&engine).unwrap() + 2 * PAGE_BYTES as u64, engine.space().unwrap().in_use);
        let mut slices = 0;
        while slices < 60 {
            let scrubbed = engine.scrub(&mut |_| {
                slices += 1;
                change(if slices % 7 == 0 { Durability::Durable } else { Durability::Buffered });
                if slices % 25 == 0 {
                    engine.reclaim_alone().unwrap();
                }
                ControlFlow::Continue(())
            });
            scrubbed.unwrap();
        }
    }
}

#[test]
fn each_flipped_bit_in_the_checksums_is_damage() {
    let dir = tempdir().unwrap();
    commit(&open_small(dir.path(), false), 1..=4);
    let [_, whole] = files(dir.path());
    let flipped = (0..whole.len()).map(|at| {
        let mut checksums = whole.clone();
        checksums[at] ^= 1 << (at % 8);
        checksums
    });
    for checksums in flipped.chain([0, 8, 20].map(|length| whole[..length].to_vec())) {
        fs::write(dir.path().join(CHECKSUMS), checksums).unwrap();
        let error = try_open(dir.path(), &small(false)).err().expect("the damage is found");
        assert!(matches!(&error, EngineError::Corrupt { at, .. } if at.ends_with(CHECKSUMS)));
        assert!(error.to_string().contains("deleting this file accepts"), "{error}");
    }
}

#[test]
fn a_torn_last_record_is_no_damage_even_if_another_program_has_written_since() {
    let dir = tempdir().unwrap();
    let engine = open_small(dir.path(), false);
    commit(&engine, 1..=2);
    let [data, synced] = files(dir.path());
    commit(&engine, [3]);
    let [_, whole] = files(dir.path());
    assert!(whole.starts_with(&synced));
    let (_, ours) = newer_meta(&data);
    let theirs = Meta { transaction: ours.transaction + 1, ..ours };
    for at in synced.len()..whole.len() {
        let mut torn = [whole[..at].to_vec(), whole.clone(), whole.clone()];
        torn[1][at..].fill(0);
        torn[2][synced.len()..at].fill(0);
        for checksums in torn {
            fs::write(dir.path().join(CHECKSUMS), checksums).unwrap();
            let load = |meta| super::log::load(&dir.path().join(DATA), meta).unwrap();
            assert!(load(&ours).is_some() && load(&theirs).is_none(), "byte {at}");
        }
    }
}

#[test]
fn a_replaced_engine_leaves_the_checksums_of_its_successor_alone() {
    let [dir, aside] = [(); 2].map(|()| tempdir().unwrap());
    let old = open_small(dir.path(), false);
    old.commit(&numbered(1), Durability::Buffered).unwrap();
    commit(&open_small(aside.path(), false), 1..=3);
    for name in [DATA, CHECKSUMS] {
        fs::rename(aside.path().join(name), dir.path().join(name)).unwrap();
    }
    drop(old);
    assert!(verify(&dir.path().join(DATA)).unwrap());
}
