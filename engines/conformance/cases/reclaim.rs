//! Tests the reported sizes and the reclaiming of free space.

use engine_shared::reclaim::BETWEEN_SLICES;

use super::random::Twin;
use super::*;

/// Fills the engine with about 8 MiB in rows of 1 KiB.
fn fill(engine: &impl Engine) -> u64 {
    const ROWS: u64 = 8_192;
    let mut rng = Rng::new(3);
    for chunk in 0..8 {
        let last = chunk == 7;
        let durability = if last { Durability::Durable } else { Durability::Buffered };
        commit(engine, durability, |batch| {
            for n in chunk * ROWS / 8..(chunk + 1) * ROWS / 8 {
                batch.put(Table::Key, revision_key(n, 0), rng.bytes(1_007));
            }
        });
    }
    ROWS
}

/// What the live data takes in the engine's files.
fn stored_bytes(engine: &impl Engine) -> u64 {
    engine.space().unwrap().in_use
        - engine.space().unwrap().compression.map_or(0, |now| now.saved_bytes)
}

pub fn sizes_follow_the_content<E: Engine>(open: impl Fn(&Path) -> E) {
    let dir = temp_dir();
    let engine = open(dir.path());
    let check = || {
        let (in_use, size) = (stored_bytes(&engine), engine.space().unwrap().size);
        assert!(in_use <= size, "{in_use} bytes in use of {size}");
        in_use
    };
    let empty = check();
    let rows = fill(&engine);
    let full = check();
    assert!(full > empty + (6 << 20), "8 MiB of rows take {} bytes", full - empty);
    commit(&engine, Durability::Durable, |batch| {
        for n in 0..rows / 2 {
            batch.delete(Table::Key, revision_key(n, 0));
        }
    });
    let half = check();
    assert!(half < full * 3 / 4, "{half} bytes of {full} in use after half is deleted");
    assert!(half > empty + (3 << 20), "4 MiB of rows take {} bytes", half - empty);
}

/// Fills the engine, then deletes all but every 16th row.
fn fill_and_thin(engine: &impl Engine) -> Rows {
    let rows = fill(engine);
    commit(engine, Durability::Durable, |batch| {
        for n in (0..rows).filter(|n| n % 16 != 0) {
            batch.delete(Table::Key, revision_key(n, 0));
        }
        batch.put(Table::Meta, "consistent_index", "12345678");
        batch.put(Table::Alarm, "alarm", "");
    });
    let kept = all_rows(&*engine.view().unwrap(), Table::Key);
    assert_eq!(kept.len() as u64, rows / 16);
    kept
}

pub fn reclaim_gives_space_back<E: Engine>(open: impl Fn(&Path) -> E) {
    let dir = temp_dir();
    let engine = open(dir.path());
    fill(&engine);
    let full = engine.space().unwrap().size;
    let kept = fill_and_thin(&engine);
    let before = engine.space().unwrap().size;
    let reclaimed = engine.reclaim().unwrap();
    // An engine that merges tables in the background temporarily takes up to twice the space.
    assert!(
        (before / 2..=before * 2).contains(&reclaimed.before),
        "{reclaimed:?} where size says {before}"
    );
    // A file system may account for its own blocks with a delay.
    let near = |a: u64, b: u64| a.abs_diff(b) <= a / 8;
    let after = engine.space().unwrap().size;
    assert!(near(reclaimed.after, after), "{reclaimed:?} where size says {after}");
    assert!(reclaimed.after < full / 4, "{} bytes of {full} are left", reclaimed.after);
    assert!(stored_bytes(&engine) <= engine.space().unwrap().size);
    let view = engine.view().unwrap();
    assert!(all_rows(&*view, Table::Key) == kept, "rows differ after reclaim");
    assert_eq!(view.get(Table::Meta, b"consistent_index").unwrap().unwrap(), "12345678");
    assert_eq!(view.get(Table::Alarm, b"alarm").unwrap(), Some(Bytes::new()));
    // The engine is still usable after the reclaim.
    buffered(&engine, |batch| batch.put(Table::Key, revision_key(1 << 40, 0), "later"));
    assert_eq!(engine.view().unwrap().last(Table::Key).unwrap().unwrap().1, "later");
    engine.reclaim().unwrap();
    assert_eq!(engine.view().unwrap().last(Table::Key).unwrap().unwrap().1, "later");
}

pub fn reclaim_of_an_empty_engine<E: Engine>(open: impl Fn(&Path) -> E) {
    let dir = temp_dir();
    let engine = open(dir.path());
    let reclaimed = engine.reclaim().unwrap();
    // The size may differ by a page or so.
    assert!(reclaimed.after <= reclaimed.before + (1 << 20), "{reclaimed:?}");
    assert!(all_rows(&*engine.view().unwrap(), Table::Key).is_empty());
    buffered(&engine, |batch| batch.put(Table::Key, "a", "1"));
    assert_eq!(get(&engine, Table::Key, b"a").unwrap(), "1");
}

pub fn view_outlives_reclaim<E: Engine>(open: impl Fn(&Path) -> E) {
    let dir = temp_dir();
    let engine = open(dir.path());
    fill(&engine);
    let view = engine.view().unwrap();
    let before = all_rows(&*view, Table::Key);
    fill_and_thin(&engine);
    engine.reclaim().unwrap();
    buffered(&engine, |batch| batch.delete(Table::Key, revision_key(0, 0)));
    engine.reclaim().unwrap();
    assert!(all_rows(&*view, Table::Key) == before, "the view has changed");
}

pub fn reclaimed_state_survives_reopening<E: Engine>(open: impl Fn(&Path) -> E) {
    let dir = temp_dir();
    let (kept, size) = {
        let engine = open(dir.path());
        let kept = fill_and_thin(&engine);
        // The reclaim makes buffered batches durable.
        buffered(&engine, |batch| batch.put(Table::Lease, "lease", "1"));
        (kept, engine.reclaim().unwrap().after)
    };
    let engine = open(dir.path());
    assert!(
        engine.space().unwrap().size <= size * 2,
        "{} bytes after {size}",
        engine.space().unwrap().size
    );
    assert!(all_rows(&*engine.view().unwrap(), Table::Key) == kept, "rows differ");
    assert_eq!(get(&engine, Table::Lease, b"lease").unwrap(), "1");
}

/// While reclaims run repeatedly, a committer appends, overwrites and deletes rows, and readers
/// check what they see. No row may be lost, torn or resurrected.
pub fn commits_and_reads_go_on_during_reclaim<E: Engine>(open: impl Fn(&Path) -> E) {
    const BATCHES_MIN: u64 = 200;
    // Each reclaim takes more than a second while commits are running.
    let reclaims = rounds(3);
    let dir = temp_dir();
    let engine = open(dir.path());
    let rows = fill(&engine);
    buffered(&engine, |batch| batch.put(Table::Meta, "n", 0_u64.to_be_bytes().to_vec()));
    let mut twin = Twin::default();
    for table in [Table::Key, Table::Meta] {
        for (key, value) in all_rows(&*engine.view().unwrap(), table) {
            twin.0.entry(table).or_default().insert(key, value);
        }
    }
    let reclaimed = AtomicBool::new(false);
    let acknowledged = AtomicU64::new(0);
    let during_reclaim = AtomicU64::new(0);
    thread::scope(|scope| {
        scope.spawn(|| {
            for _ in 0..reclaims {
                let before = acknowledged.load(Ordering::Acquire);
                engine.reclaim().unwrap();
                let after = acknowledged.load(Ordering::Acquire);
                during_reclaim.fetch_add(after - before, Ordering::AcqRel);
            }
            reclaimed.store(true, Ordering::Release);
        });
        scope.spawn(|| {
            while !reclaimed.load(Ordering::Acquire) {
                let acknowledged = acknowledged.load(Ordering::Acquire);
                let view = engine.view().unwrap();
                let value = view.get(Table::Meta, b"n").unwrap().unwrap();
                let n = u64::from_be_bytes(value[..].try_into().unwrap());
                assert!(n >= acknowledged, "batch {acknowledged} is missing: at {n}");
                if n > 0 {
                    // Each batch appends one such row, and later batches do not touch it.
                    let row = view.get(Table::Key, &revision_key(rows + n, 0)).unwrap();
                    assert_eq!(row.unwrap(), n.to_be_bytes().to_vec());
                    let next = view.get(Table::Key, &revision_key(rows + n + 1, 0)).unwrap();
                    assert_eq!(next, None);
                }
            }
        });
        let mut rng = Rng::new(5);
        let mut n = 0;
        while n < BATCHES_MIN || !reclaimed.load(Ordering::Acquire) {
            n += 1;
            let mut batch = Batch::default();
            batch.put(Table::Key, revision_key(rows + n, 0), n.to_be_bytes().to_vec());
            for _ in 0..20 {
                let old = revision_key(rng.below(rows), 0);
                match rng.below(3) {
                    0 => batch.delete(Table::Key, old),
                    _ => batch.put(Table::Key, old, rng.bytes(300)),
                }
            }
            batch.put(Table::Meta, "n", n.to_be_bytes().to_vec());
            let durability =
                if rng.one_in(10) { Durability::Durable } else { Durability::Buffered };
            engine.commit(&batch, durability).unwrap();
            acknowledged.store(n, Ordering::Release);
            twin.apply(&batch);
        }
    });
    twin.check(&*engine.view().unwrap(), 5, acknowledged.into_inner() as usize);
    eprintln!("{} batches were committed while reclaim ran", during_reclaim.into_inner());
}

/// Tests an engine whose reclaim is rate-limited. `open` must set the limit to 16 MiB per second.
/// While commits are running, the reclaim copies at a quarter of that rate, and commits and reads
/// continue. `reclaim_alone` is not throttled.
pub fn reclaim_keeps_to_its_rate<E: Engine>(open: impl Fn(&Path) -> E) {
    let dir = temp_dir();
    let engine = open(dir.path());
    fill(&engine);
    let kept = all_rows(&*engine.view().unwrap(), Table::Key);
    let mut batches = 0_u64;
    for attempt in 1.. {
        let (before, ended) = (batches, AtomicBool::new(false));
        let (committed, commits) = std::sync::mpsc::channel();
        let took = thread::scope(|scope| {
            let reclaim = scope.spawn(|| {
                // The built-in engines wait for three more commits after each slice.
                BETWEEN_SLICES.set(Some(Box::new(move || {
                    commits.try_iter().count();
                    for _ in 0..3 {
                        let waited = commits.recv_timeout(Duration::from_secs(60));
                        waited.expect("commits go on between two slices");
                    }
                })));
                let started = Instant::now();
                let result = engine.reclaim();
                ended.store(true, Ordering::Release);
                result.map(|_| started.elapsed())
            });
            while !ended.load(Ordering::Acquire) {
                let key = batches.to_be_bytes().to_vec();
                buffered(&engine, |batch| batch.put(Table::Meta, key, "m"));
                batches += 1;
                committed.send(()).ok();
                assert!(get(&engine, Table::Key, &kept[0].0).unwrap() == kept[0].1);
                // Without this pause, the new rows would soon outnumber the old rows.
                thread::sleep(Duration::from_micros(100));
            }
            reclaim.join().expect("reclaim does not panic").unwrap()
        });
        let committed = batches - before;
        // The throttle applies to 8 MiB, minus the slices before the first pause and after the
        // last.
        if took.as_secs_f64() > 1.5 && committed > 100 {
            break;
        }
        // A third-party engine does not wait for the commits, and a busy machine may delay them.
        assert!(attempt < 5, "{took:?}, and {committed} batches were committed meanwhile");
    }
    for context in ["at its rate", "alone"] {
        let view = engine.view().unwrap();
        assert!(all_rows(&*view, Table::Key) == kept, "rows differ after reclaim {context}");
        assert_eq!(all_rows(&*view, Table::Meta).len() as u64, batches, "{context}");
        drop(view);
        engine.reclaim_alone().unwrap();
    }
}

/// A reclaim that is cancelled repeatedly either returns `Cancelled` or completes. Either way the
/// engine keeps all its data, and the next reclaim is not affected.
pub fn cancelled_reclaim_changes_nothing<E: Engine>(open: impl Fn(&Path) -> E) {
    let rounds = rounds(2);
    let dir = temp_dir();
    let engine = open(dir.path());
    if engine.about().reclaim != Reclaim::Online {
        return;
    }
    fill(&engine);
    let mut cancelled = 0;
    for round in 0..rounds {
        let kept = all_rows(&*engine.view().unwrap(), Table::Key);
        let result = thread::scope(|scope| {
            let reclaim = scope.spawn(|| engine.reclaim());
            // Cancel repeatedly, because a cancel before the reclaim starts has no effect.
            while !reclaim.is_finished() {
                engine.cancel_reclaim();
                thread::yield_now();
            }
            reclaim.join().expect("reclaim does not panic")
        });
        match result {
            Ok(_) => {}
            Err(EngineError::Cancelled) => cancelled += 1,
            Err(error) => panic!("round {round}: {error}"),
        }
        assert!(all_rows(&*engine.view().unwrap(), Table::Key) == kept, "round {round}");
        commit(&engine, Durability::Durable, |batch| {
            batch.put(Table::Meta, "round", round.to_be_bytes().to_vec());
        });
        engine.reclaim().unwrap();
        assert!(all_rows(&*engine.view().unwrap(), Table::Key) == kept, "round {round}, reclaimed");
        assert_eq!(get(&engine, Table::Meta, b"round").unwrap(), round.to_be_bytes().to_vec());
    }
    eprintln!("{cancelled} of {rounds} reclaims were cancelled");
}
