//! Tests row checksums on the real files of redb, lmdb and fjall.

use std::fs::{self, File};
use std::ops::{Bound, ControlFlow, Range};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::Arc;

use engine_api::{Batch, Durability, Engine, EngineError, EngineExt, Options, Table};
use engine_built_in::find;
use engine_conformance::Rng;
use quorate_core::apply::StoredState;
use quorate_core::cluster::membership::Membership;
use quorate_core::cluster::storage_version;
use quorate_core::types::{ClusterId, MemberId};

use crate::kit::process::{Setup, copy_dir, files, runtime};

const ENGINES: [&str; 3] = ["redb", "lmdb", "fjall"];

fn open(name: &str, dir: &Path) -> Result<Arc<dyn Engine>, EngineError> {
    let built_in = find(name).unwrap();
    built_in.open(dir, &Options::defaults(built_in.about))
}

/// The engine as releases before format 9 use it.
fn open_unchecked(name: &str, dir: &Path) -> Box<dyn Engine> {
    let options = &Options::defaults(find(name).unwrap().about);
    match name {
        "redb" => Box::new(engine_redb::Redb::open(dir, options).unwrap()),
        "lmdb" => Box::new(engine_lmdb::Lmdb::open(dir, options).unwrap()),
        _ => Box::new(engine_fjall::Fjall::open(dir, options).unwrap()),
    }
}

fn puts(revisions: Range<u64>) -> Batch {
    let mut batch = Batch::default();
    for n in revisions {
        let key = [&n.to_be_bytes()[..], b"_", &[0; 8]].concat();
        batch.put(Table::Key, key, Rng::new(n).bytes(100));
    }
    batch
}

/// An engine whose rows are all in its main files.
fn filled(name: &str, dir: &Path) -> Arc<dyn Engine> {
    let engine = open(name, dir).unwrap();
    engine.commit(&puts(0..1000), Durability::Durable).unwrap();
    engine.reclaim().unwrap();
    engine
}

fn scrub(engine: &dyn Engine) -> Result<(), EngineError> {
    engine.scrub(&mut |_| ControlFlow::Continue(()))
}

#[test]
fn a_scrub_finds_a_flipped_bit_behind_the_cache_of_the_engine() {
    for name in ENGINES {
        let dir = tempfile::tempdir().unwrap();
        drop(filled(name, dir.path()));
        let engine = open(name, dir.path()).unwrap();
        scrub(&*engine).unwrap();
        let value = Rng::new(500).bytes(100);
        for (path, bytes) in files(dir.path()) {
            for (at, _) in bytes.windows(100).enumerate().filter(|(_, bytes)| *bytes == value) {
                let file = File::options().write(true).open(dir.path().join(&path)).unwrap();
                file.write_all_at(&[value[0] ^ 1], at as u64).unwrap();
            }
        }
        let error = scrub(&*engine).expect_err(name);
        let dir = dir.path().to_str().unwrap();
        assert!(matches!(&error, EngineError::Corrupt { at, .. } if at.contains(dir)), "{error}");
    }
}

#[test]
fn a_scrub_beside_commits_and_reclaims_finds_nothing() {
    for name in ENGINES {
        let dir = tempfile::tempdir().unwrap();
        let engine = open(name, dir.path()).unwrap();
        std::thread::scope(|scope| {
            let writer = scope.spawn(|| {
                for n in 0..200 {
                    let durability =
                        if n % 5 == 0 { Durability::Durable } else { Durability::Buffered };
                    engine.commit(&puts(n * 20..n * 20 + 50), durability).unwrap();
                    if n % 80 == 40 {
                        engine.reclaim().unwrap();
                    }
                }
            });
            while !writer.is_finished() {
                scrub(&*engine).expect(name);
            }
        });
    }
}

/// Only `Corrupt` leads to a repair.
#[test]
fn a_lost_empty_or_zeroed_file_is_harmless_or_corrupt() {
    let mut others = Vec::new();
    for name in ENGINES {
        let dir = tempfile::tempdir().unwrap();
        drop(filled(name, dir.path()));
        for (path, mut bytes) in files(dir.path()) {
            let path = path.strip_prefix(dir.path()).unwrap_or(&path);
            // Of fjall's trees, its catalogue and the table `key`.
            let tree = path.iter().nth(2).and_then(|tree| tree.to_str());
            if !matches!(tree, None | Some("0" | "7")) {
                continue;
            }
            bytes.iter_mut().take(4096).for_each(|byte| *byte = 0);
            for content in [None, Some(&bytes[..0]), Some(&bytes[..])] {
                let temp = tempfile::tempdir().unwrap();
                let copy = temp.path().join("copy");
                copy_dir(dir.path(), &copy);
                match content {
                    None => fs::remove_file(copy.join(path)).unwrap(),
                    Some(content) => fs::write(copy.join(path), content).unwrap(),
                }
                match open(name, &copy).and_then(|engine| scrub(&*engine)) {
                    Ok(()) | Err(EngineError::Corrupt { .. }) => {}
                    Err(error) => others.push(format!("{name}, {}: {error}", path.display())),
                }
            }
        }
    }
    assert!(others.is_empty(), "{others:#?}");
}

#[test]
fn a_migration_takes_nothing_of_the_quota_and_locks_older_releases_out() {
    needs::require!(Slow);
    for name in ENGINES {
        let dir = tempfile::tempdir().unwrap();
        open_unchecked(name, dir.path()).commit(&puts(0..60_000), Durability::Durable).unwrap();
        let engine = open(name, dir.path()).unwrap();
        let before = engine.space().unwrap().in_use;
        while engine.add_checksums(1 << 20).unwrap().is_continue() {}
        let after = engine.space().unwrap().in_use;
        assert!(after <= before && after > before / 20 * 19, "{name}: {before} to {after}");
        drop(engine);
        let old = open_unchecked(name, dir.path());
        let view = old.view().unwrap();
        assert!(storage_version::detect(&*view).is_err());
        assert!(StoredState::read(&*view, Membership::new(ClusterId(0), MemberId(0), 0)).is_err());
    }
}

#[test]
fn an_idle_member_adds_checksums_durably() {
    needs::require!(Slow);
    for name in ENGINES {
        let (setup, runtime) = (Setup::new(&[&format!("--engine={name}")]), runtime());
        let daemon = setup.start();
        for n in 0..4 {
            let put = async { daemon.client().put(&format!("k{n}"), vec![n; 1 << 20]).await };
            runtime.block_on(put).unwrap();
        }
        assert_eq!(daemon.logged("adding checksums to the storage engine"), None);
        daemon.stop();
        let dir = find(name).unwrap().dir(&setup.data).unwrap();
        strip_checksums(name, &dir);
        assert!(!open(name, &dir).unwrap().has_checksums());

        let mut daemon = setup.start();
        daemon.wait_logged("added checksums to the storage engine");
        let page = crate::kit::page::parse(&daemon.http("/metrics").body);
        assert_eq!(page["quorate_engine_has_checksums"].samples[""], 1.0);
        let found = runtime.block_on(async { daemon.client().get("k3").await }).unwrap();
        assert!(found.unwrap().value == vec![3_u8; 1 << 20]);
        daemon.kill();
        let engine = open(name, &dir).unwrap();
        assert!(engine.has_checksums());
        scrub(&*engine).unwrap();
    }
}

fn strip_checksums(name: &str, dir: &Path) {
    let (engine, mut batch) = (open(name, dir).unwrap(), Batch::default());
    for table in Table::ALL {
        let mut keep = |key: &[u8], value: &[u8]| {
            batch.put(table, key.to_vec(), value.to_vec());
            ControlFlow::Continue(())
        };
        engine.view().unwrap().scan(table, Bound::Unbounded, Bound::Unbounded, &mut keep).unwrap();
    }
    drop(engine);
    fs::remove_dir_all(dir).unwrap();
    open_unchecked(name, dir).commit(&batch, Durability::Durable).unwrap();
}
