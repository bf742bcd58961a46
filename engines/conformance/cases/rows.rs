//! Scans, keys and values.

use super::*;

/// Keys in ascending byte order, chosen to expose comparisons that are not bytewise.
const ORDERED: [&[u8]; 11] = [
    b"\x00",
    b"\x00\x00",
    b"\x00\xff",
    b"\x01",
    b"A",
    b"a",
    b"a\x00",
    b"aa",
    b"b",
    b"\x7f\xff",
    b"\xff\xff\xff",
];

fn put_ordered(engine: &impl Engine) {
    buffered(engine, |batch| {
        // The insertion order is neither ascending nor descending.
        for at in [5, 0, 10, 3, 8, 1, 6, 9, 2, 7, 4] {
            batch.put(Table::Key, ORDERED[at], vec![at as u8]);
        }
    });
}

pub fn scan_follows_byte_order<E: Engine>(open: impl Fn(&Path) -> E) {
    let dir = temp_dir();
    let engine = open(dir.path());
    put_ordered(&engine);
    let expected: Rows =
        (0_u8..).zip(ORDERED).map(|(at, key)| (Bytes::from_static(key), vec![at].into())).collect();
    assert_eq!(all_rows(&*engine.view().unwrap(), Table::Key), expected);
}

pub fn scan_respects_every_kind_of_bound<E: Engine>(open: impl Fn(&Path) -> E) {
    let dir = temp_dir();
    let engine = open(dir.path());
    put_ordered(&engine);
    let view = engine.view().unwrap();
    // The bounds lie on keys, between keys and outside all keys. Trying every pair also covers
    // equal and inverted bounds.
    let mut points: Vec<&[u8]> = ORDERED.to_vec();
    points.extend([&b""[..], b"\x00\x80", b"Z", b"ab", b"\xff\xff\xff\xff"]);
    let mut bounds = vec![Unbounded];
    bounds.extend(points.iter().flat_map(|&point| [Included(point), Excluded(point)]));
    for &from in &bounds {
        for &to in &bounds {
            let after = |key: &[u8]| match from {
                Unbounded => true,
                Included(from) => key >= from,
                Excluded(from) => key > from,
            };
            let before = |key: &[u8]| match to {
                Unbounded => true,
                Included(to) => key <= to,
                Excluded(to) => key < to,
            };
            let expected: Vec<Vec<u8>> = ORDERED
                .iter()
                .filter(|key| after(key) && before(key))
                .map(|key| key.to_vec())
                .collect();
            assert_eq!(keys_in(&*view, from, to), expected, "{from:02x?} to {to:02x?}");
            assert!(
                !is_empty_range(from, to) || expected.is_empty(),
                "{from:02x?} to {to:02x?} is not empty"
            );
        }
    }
    assert!(rows_in(&*view, Table::Lease, Included(b"a"), Excluded(b"b")).is_empty());
}

pub fn scan_stops_when_told<E: Engine>(open: impl Fn(&Path) -> E) {
    let dir = temp_dir();
    let engine = open(dir.path());
    put_ordered(&engine);
    let view = engine.view().unwrap();
    for stop_after in 1..=ORDERED.len() {
        let mut seen = 0;
        view.scan(Table::Key, Unbounded, Unbounded, &mut |key, _| {
            assert_eq!(key, ORDERED[seen]);
            seen += 1;
            if seen == stop_after { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
        })
        .unwrap();
        assert_eq!(seen, stop_after);
    }
}

pub fn last_is_the_greatest_key<E: Engine>(open: impl Fn(&Path) -> E) {
    let dir = temp_dir();
    let engine = open(dir.path());
    put_ordered(&engine);
    for at in (0..ORDERED.len()).rev() {
        let last = engine.view().unwrap().last(Table::Key).unwrap().unwrap();
        assert_eq!(last, (Bytes::from_static(ORDERED[at]), vec![at as u8].into()));
        buffered(&engine, |batch| batch.delete(Table::Key, ORDERED[at]));
    }
    assert_eq!(engine.view().unwrap().last(Table::Key).unwrap(), None);
}

pub fn keys_may_hold_any_byte<E: Engine>(open: impl Fn(&Path) -> E) {
    let dir = temp_dir();
    let engine = open(dir.path());
    let long: Vec<u8> = (0..=255).chain(0..=244).collect(); // 501 bytes
    let keys: Vec<Vec<u8>> = (0..=255_u8)
        .flat_map(|byte| [vec![byte], vec![byte, 255 - byte], vec![b'k', byte, 0, byte]])
        .chain([long])
        .collect();
    buffered(&engine, |batch| {
        for key in &keys {
            batch.put(
                Table::AuthUsers,
                key.clone(),
                key.iter().rev().copied().collect::<Vec<u8>>(),
            );
        }
    });
    let view = engine.view().unwrap();
    for key in &keys {
        let value = view.get(Table::AuthUsers, key).unwrap();
        assert!(value.unwrap().iter().eq(key.iter().rev()), "{key:02x?}");
    }
    let mut ordered = keys;
    ordered.sort();
    let found: Vec<Vec<u8>> =
        all_rows(&*view, Table::AuthUsers).into_iter().map(|(key, _)| key.to_vec()).collect();
    assert_eq!(found, ordered);
}

/// Keys of any length must be stored, because the raft log may contain them. The lengths tested are
/// close to the limits of the file formats, and many keys differ only near their end. If an engine
/// declares a maximum key length, no key exceeds it.
pub fn long_keys_are_kept<E: Engine>(open: impl Fn(&Path) -> E) {
    let dir = temp_dir();
    let engine = open(dir.path());
    let mut expected = BTreeMap::new();
    let mut rng = Rng::new(2);
    let most = engine.about().key_bytes_max.map_or(usize::MAX, |most| most as usize);
    let key = |rng: &mut Rng| {
        let limits: [usize; 5] = [511, 1982, 32_768, 65_535, 100_000];
        let length = (limits[rng.below(5) as usize] - 1 + rng.below(3) as usize).min(most);
        let mut key = vec![b'k'; length];
        if rng.one_in(2) {
            let at = length - 1 - rng.below(3) as usize;
            key[at] = b'a' + rng.below(20) as u8;
        }
        Bytes::from(key)
    };
    for round in 0..40_u8 {
        let mut batch = Batch::default();
        batch.put(Table::AuthUsers, "short", vec![round]);
        expected.insert(Bytes::from("short"), Bytes::from(vec![round]));
        for n in 0..4 {
            let key = key(&mut rng);
            if n == 3 {
                batch.delete(Table::AuthUsers, key.clone());
                expected.remove(&key);
            } else {
                let value = Bytes::from(vec![round; rng.below(50) as usize]);
                batch.put(Table::AuthUsers, key.clone(), value.clone());
                expected.insert(key, value);
            }
        }
        let durability = if round % 8 == 7 { Durability::Durable } else { Durability::Buffered };
        engine.commit(&batch, durability).unwrap();
        if round == 20 {
            engine.reclaim().unwrap();
        }
        let view = engine.view().unwrap();
        let last = expected.last_key_value().map(|(key, value)| (key.clone(), value.clone()));
        assert!(view.last(Table::AuthUsers).unwrap() == last, "the last key in round {round}");
        let (from, to) = (key(&mut rng), key(&mut rng));
        assert!(view.get(Table::AuthUsers, &from).unwrap().as_ref() == expected.get(&from));
        check_length_hint(&*view, Table::AuthUsers, &from, expected.get(&from));
        let found = rows_in(&*view, Table::AuthUsers, Included(&from[..]), Excluded(&to[..]));
        let between = |key: &Bytes| from <= key && key < &to;
        let rows: Rows = expected
            .iter()
            .filter(|(key, _)| between(key))
            .map(|(k, v)| (k.clone(), v.clone()))
            .collect();
        assert!(found == rows, "a range in round {round}");
    }
    let rows: Rows = expected.into_iter().collect();
    assert!(rows.len() > 20, "{}", rows.len());
    assert!(all_rows(&*engine.view().unwrap(), Table::AuthUsers) == rows, "all rows");
}

pub fn empty_values_are_kept<E: Engine>(open: impl Fn(&Path) -> E) {
    let dir = temp_dir();
    let engine = open(dir.path());
    buffered(&engine, |batch| {
        batch.put(Table::Key, revision_key(1, 0), "");
        batch.put(Table::Alarm, "alarm", "");
        batch.put(Table::Key, revision_key(2, 0), "emptied later");
    });
    buffered(&engine, |batch| batch.put(Table::Key, revision_key(2, 0), ""));
    let view = engine.view().unwrap();
    assert_eq!(view.get(Table::Alarm, b"alarm").unwrap(), Some(Bytes::new()));
    check_length_hint(&*view, Table::Alarm, b"alarm", Some(&Bytes::new()));
    assert_eq!(view.last(Table::Key).unwrap(), Some((revision_key(2, 0), Bytes::new())));
    let expected: Rows = [1, 2].map(|n| (revision_key(n, 0), Bytes::new())).into();
    assert_eq!(all_rows(&*view, Table::Key), expected);
}

pub fn empty_keys_are_refused<E: Engine>(open: impl Fn(&Path) -> E) {
    let dir = temp_dir();
    let engine = open(dir.path());
    buffered(&engine, |batch| batch.put(Table::Key, "a", "1"));
    let mut put = Batch::default();
    put.put(Table::Key, "b", "1");
    put.put(Table::Meta, "", "1");
    let mut delete = Batch::default();
    delete.delete(Table::Key, "a");
    delete.delete(Table::Key, "");
    for batch in [put, delete] {
        for durability in [Durability::Buffered, Durability::Durable] {
            let error = engine.commit(&batch, durability).unwrap_err();
            assert!(matches!(error, EngineError::Unusable(_)), "{error}");
        }
    }
    assert_eq!(get(&engine, Table::Key, b""), None);
    let expected: Rows = vec![("a".into(), "1".into())];
    assert_eq!(all_rows(&*engine.view().unwrap(), Table::Key), expected);
    // The rejected batches did not poison the engine.
    buffered(&engine, |batch| batch.put(Table::Key, "b", "2"));
    assert_eq!(get(&engine, Table::Key, b"b").unwrap(), "2");
}

pub fn large_values_are_kept<E: Engine>(open: impl Fn(&Path) -> E) {
    const LEN: usize = 3 << 19; // 1.5 MiB, the largest request
    let dir = temp_dir();
    let engine = open(dir.path());
    let mut rng = Rng::new(1);
    let values: Vec<Bytes> =
        [LEN, LEN - 1, LEN + 1, 4096, 4095, 65_536, LEN].map(|len| rng.bytes(len).into()).into();
    for (n, value) in (0..).zip(&values) {
        let durability = if n % 2 == 0 { Durability::Durable } else { Durability::Buffered };
        commit(&engine, durability, |batch| {
            batch.put(Table::Key, revision_key(n, 0), value.clone())
        });
    }
    let view = engine.view().unwrap();
    for (n, value) in (0..).zip(&values) {
        let found = view.get(Table::Key, &revision_key(n, 0)).unwrap().unwrap();
        assert!(found == *value, "value {n} of {} bytes differs", value.len());
        check_length_hint(&*view, Table::Key, &revision_key(n, 0), Some(value));
    }
    let lens: Vec<usize> = all_rows(&*view, Table::Key).iter().map(|(_, v)| v.len()).collect();
    assert_eq!(lens, values.iter().map(Bytes::len).collect::<Vec<_>>());
}

/// Revision keys are ascending, so engines have a fast path for appends. Tests that engines detect
/// when the fast path does not apply.
pub fn appends_mix_with_other_writes<E: Engine>(open: impl Fn(&Path) -> E) {
    let dir = temp_dir();
    let engine = open(dir.path());
    let mut expected = BTreeMap::new();
    for round in 0..60_u64 {
        let mut batch = Batch::default();
        for n in 0..40 {
            let main = round * 40 + n;
            batch.put(Table::Key, revision_key(main, 0), format!("{main}"));
            match (round + n) % 11 {
                // Interrupt the appends with a row of another table, the same key again, a lower
                // key, or a delete of the last key.
                0 => batch.put(Table::Meta, "consistent_index", main.to_be_bytes().to_vec()),
                1 => batch.put(Table::Key, revision_key(main, 0), "again"),
                2 => batch.put(Table::Key, revision_key(main / 2, 1), "between"),
                3 => batch.delete(Table::Key, revision_key(main, 0)),
                4 => batch.delete(Table::Key, revision_key(main / 3, 0)),
                _ => {}
            }
        }
        for op in &batch.ops {
            match op {
                Op::Put { table: Table::Key, key, value } => {
                    expected.insert(key.clone(), value.clone());
                }
                Op::Delete { table: Table::Key, key } => drop(expected.remove(key)),
                _ => {}
            }
        }
        engine.commit(&batch, Durability::Buffered).unwrap();
    }
    let expected: Rows = expected.into_iter().collect();
    assert!(all_rows(&*engine.view().unwrap(), Table::Key) == expected, "rows differ");
}
