//! Tests that batches are atomic, and that a view is not affected by later commits.

use super::*;

pub fn never_written_tables_are_empty<E: Engine>(open: impl Fn(&Path) -> E) {
    let dir = temp_dir();
    let engine = open(dir.path());
    let view = engine.view().unwrap();
    for table in Table::ALL {
        assert_eq!(view.get(table, b"key").unwrap(), None, "{table}");
        assert_eq!(view.last(table).unwrap(), None, "{table}");
        assert!(all_rows(&*view, table).is_empty(), "{table}");
    }
}

pub fn batch_is_visible_whole<E: Engine>(open: impl Fn(&Path) -> E) {
    let dir = temp_dir();
    let engine = open(dir.path());
    buffered(&engine, |batch| {
        for table in Table::ALL {
            batch.put(table, "a", format!("a of {table}"));
            batch.put(table, "b", format!("b of {table}"));
        }
    });
    let view = engine.view().unwrap();
    for table in Table::ALL {
        let expected: Rows =
            ["a", "b"].map(|k| (k.into(), format!("{k} of {table}").into())).into();
        assert_eq!(all_rows(&*view, table), expected);
        assert_eq!(view.get(table, b"b").unwrap().unwrap(), format!("b of {table}"));
    }
}

pub fn later_operations_of_a_batch_win<E: Engine>(open: impl Fn(&Path) -> E) {
    let dir = temp_dir();
    let engine = open(dir.path());
    for table in [Table::Key, Table::Lease] {
        buffered(&engine, |batch| {
            batch.put(table, "put twice", "1");
            batch.put(table, "put twice", "2");
            batch.put(table, "put, deleted", "1");
            batch.delete(table, "put, deleted");
            batch.put(table, "put, deleted, put", "1");
            batch.delete(table, "put, deleted, put");
            batch.put(table, "put, deleted, put", "2");
            batch.delete(table, "deleted, put");
            batch.put(table, "deleted, put", "1");
        });
        let view = engine.view().unwrap();
        let expected: Rows =
            [("deleted, put", "1"), ("put twice", "2"), ("put, deleted, put", "2")]
                .map(|(key, value)| (key.into(), value.into()))
                .into();
        assert_eq!(all_rows(&*view, table), expected, "{table}");
    }
}

pub fn tables_are_separate<E: Engine>(open: impl Fn(&Path) -> E) {
    let dir = temp_dir();
    let engine = open(dir.path());
    buffered(&engine, |batch| {
        for table in Table::ALL {
            batch.put(table, "same key", table.name());
        }
    });
    buffered(&engine, |batch| batch.delete(Table::Auth, "same key"));
    let view = engine.view().unwrap();
    for table in Table::ALL {
        let expected = (table != Table::Auth).then(|| Bytes::from(table.name()));
        assert_eq!(view.get(table, b"same key").unwrap(), expected, "{table}");
    }
}

pub fn deleting_an_absent_key_changes_nothing<E: Engine>(open: impl Fn(&Path) -> E) {
    let dir = temp_dir();
    let engine = open(dir.path());
    buffered(&engine, |batch| batch.delete(Table::Key, "absent"));
    assert!(all_rows(&*engine.view().unwrap(), Table::Key).is_empty());
    buffered(&engine, |batch| batch.put(Table::Key, "present", "1"));
    buffered(&engine, |batch| {
        batch.delete(Table::Key, "absent");
        batch.delete(Table::Key, "zz");
    });
    let expected: Rows = vec![("present".into(), "1".into())];
    assert_eq!(all_rows(&*engine.view().unwrap(), Table::Key), expected);
}

pub fn view_ignores_later_commits<E: Engine>(open: impl Fn(&Path) -> E) {
    let dir = temp_dir();
    let engine = open(dir.path());
    let empty = engine.view().unwrap();
    buffered(&engine, |batch| {
        batch.put(Table::Key, "kept", "old");
        batch.put(Table::Key, "deleted", "old");
    });
    let before = engine.view().unwrap();
    buffered(&engine, |batch| {
        batch.put(Table::Key, "kept", "new");
        batch.delete(Table::Key, "deleted");
        batch.put(Table::Key, "new", "new");
        batch.put(Table::Meta, "new", "new");
    });
    let after = engine.view().unwrap();

    assert!(all_rows(&*empty, Table::Key).is_empty());
    let old: Rows = vec![("deleted".into(), "old".into()), ("kept".into(), "old".into())];
    assert_eq!(all_rows(&*before, Table::Key), old);
    assert_eq!(before.get(Table::Key, b"kept").unwrap().unwrap(), "old");
    assert_eq!(before.last(Table::Key).unwrap().unwrap().0, "kept");
    assert_eq!(before.get(Table::Meta, b"new").unwrap(), None);
    let new: Rows = vec![("kept".into(), "new".into()), ("new".into(), "new".into())];
    assert_eq!(all_rows(&*after, Table::Key), new);
}

pub fn view_outlives_many_commits<E: Engine>(open: impl Fn(&Path) -> E) {
    let dir = temp_dir();
    let engine = open(dir.path());
    buffered(&engine, |batch| {
        for n in 0..500 {
            batch.put(Table::Key, revision_key(n, 0), vec![n as u8; 100]);
        }
    });
    let view = engine.view().unwrap();
    let before = all_rows(&*view, Table::Key);
    // Every row is rewritten and deleted, in small commits that are a mix of buffered and durable.
    for round in 0..100 {
        let durability = if round % 10 == 9 { Durability::Durable } else { Durability::Buffered };
        commit(&engine, durability, |batch| {
            for n in (round % 5..500).step_by(5) {
                match round % 3 {
                    0 => batch.delete(Table::Key, revision_key(n, 0)),
                    _ => batch.put(Table::Key, revision_key(n, 0), vec![round as u8; 120]),
                }
            }
        });
    }
    assert!(all_rows(&*view, Table::Key) == before, "the view has changed");
    assert_eq!(view.get(Table::Key, &revision_key(499, 0)).unwrap().unwrap(), vec![243; 100]);
}

pub fn views_of_several_ages_agree_with_their_moment<E: Engine>(open: impl Fn(&Path) -> E) {
    let dir = temp_dir();
    let engine = open(dir.path());
    let mut views = Vec::new();
    for n in 0..50_u64 {
        commit(
            &engine,
            if n % 7 == 0 { Durability::Durable } else { Durability::Buffered },
            |batch| {
                batch.put(Table::Meta, "n", n.to_be_bytes().to_vec());
                batch.put(Table::Key, revision_key(n, 0), n.to_string());
                if n >= 10 {
                    batch.delete(Table::Key, revision_key(n - 10, 0));
                }
            },
        );
        views.push(engine.view().unwrap());
    }
    for (n, view) in views.iter().enumerate().rev() {
        let n = n as u64;
        assert_eq!(view.get(Table::Meta, b"n").unwrap().unwrap(), n.to_be_bytes().to_vec());
        let expected: Rows =
            (n.saturating_sub(9)..=n).map(|n| (revision_key(n, 0), n.to_string().into())).collect();
        assert_eq!(all_rows(&**view, Table::Key), expected, "view {n}");
    }
}

/// One thread commits numbered batches. The other threads check that no view sees a partial batch,
/// and that views never go back in time.
pub fn threads_see_whole_batches_in_order<E: Engine>(open: impl Fn(&Path) -> E) {
    const BATCHES: u64 = 300;
    const KEYS: u64 = 20;
    let dir = temp_dir();
    let engine = open(dir.path());
    let committed = AtomicU64::new(0);
    let put_all = |n: u64| {
        buffered(&engine, |batch| {
            for key in 0..KEYS {
                batch.put(Table::Key, format!("{key:02}"), n.to_be_bytes().to_vec());
            }
            batch.put(Table::Meta, "n", n.to_be_bytes().to_vec());
        });
    };
    put_all(0);
    thread::scope(|scope| {
        for _ in 0..3 {
            scope.spawn(|| {
                let mut seen = 0;
                while seen < BATCHES {
                    let acknowledged = committed.load(Ordering::Acquire);
                    let view = engine.view().unwrap();
                    let value = view.get(Table::Meta, b"n").unwrap().unwrap();
                    let n = u64::from_be_bytes(value[..].try_into().unwrap());
                    assert!(n >= seen, "a view of batch {n} after one of {seen}");
                    assert!(n >= acknowledged, "batch {acknowledged} is missing: at {n}");
                    let rows = all_rows(&*view, Table::Key);
                    assert_eq!(rows.len() as u64, KEYS);
                    assert!(rows.iter().all(|(_, v)| v[..] == n.to_be_bytes()), "torn batch {n}");
                    seen = n;
                }
            });
        }
        for n in 1..=BATCHES {
            put_all(n);
            committed.store(n, Ordering::Release);
        }
    });
}

pub fn large_batches_apply_whole<E: Engine>(open: impl Fn(&Path) -> E) {
    const OPS: u64 = 10_000;
    let dir = temp_dir();
    let engine = open(dir.path());
    let value = |n: u64, round: u64| Bytes::from(format!("{n} in round {round}"));
    for (round, durability) in [(0, Durability::Buffered), (1, Durability::Durable)] {
        commit(&engine, durability, |batch| {
            for n in 0..OPS {
                batch.put(Table::Key, revision_key(n, 0), value(n, round));
            }
        });
        let expected: Rows = (0..OPS).map(|n| (revision_key(n, 0), value(n, round))).collect();
        assert!(all_rows(&*engine.view().unwrap(), Table::Key) == expected, "round {round}");
    }
    buffered(&engine, |batch| {
        for n in 0..OPS {
            batch.delete(Table::Key, revision_key(n, 0));
        }
    });
    assert!(all_rows(&*engine.view().unwrap(), Table::Key).is_empty());
}

pub fn empty_batches_commit<E: Engine>(open: impl Fn(&Path) -> E) {
    let dir = temp_dir();
    let engine = open(dir.path());
    buffered(&engine, |_| {});
    commit(&engine, Durability::Durable, |_| {});
    buffered(&engine, |batch| batch.put(Table::Key, "a", "1"));
    commit(&engine, Durability::Durable, |_| {});
    commit(&engine, Durability::Durable, |_| {});
    assert_eq!(get(&engine, Table::Key, b"a").unwrap(), "1");
}
