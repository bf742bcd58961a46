//! Tests that files of each format version can be used.

use redb::{ReadableDatabase, ReadableTable, ReadableTableMetadata};

use super::long_values::{delete, get, put};
use super::*;

type Rows<'n> = redb::TableDefinition<'n, &'static [u8], &'static [u8]>;
const OWN: redb::TableDefinition<&str, u64> = redb::TableDefinition::new("quorate");

/// Creates a directory as an earlier release would have left it. `rows` lists each key with the
/// parts of its value.
fn earlier(format: u64, rows: &[(&[u8], Vec<Vec<u8>>)]) -> tempfile::TempDir {
    let dir = tempfile::tempdir().unwrap();
    let file = redb::Database::create(dir.path().join(DATA)).unwrap();
    let (write, mut live) = (file.begin_write().unwrap(), 0);
    for (key, parts) in rows {
        live += key.len() + parts.concat().len() + 8;
        write.open_table(Rows::new("key")).unwrap().insert(key, &parts[0][..]).unwrap();
        for (number, part) in (1..).zip(&parts[1..]) {
            let key = [key, &[number][..]].concat();
            write.open_table(Rows::new("key.parts")).unwrap().insert(&key[..], &part[..]).unwrap();
        }
    }
    for (key, value) in [("format", format), ("live_bytes", live as u64)] {
        write.open_table(OWN).unwrap().insert(key, value).unwrap();
    }
    write.commit().unwrap();
    dir
}

fn look<T>(dir: &Path, look: impl FnOnce(&redb::ReadTransaction) -> T) -> T {
    let file = undisturbed(|dir: &Path| redb::Database::open(dir.join(DATA)).unwrap())(dir);
    look(&file.begin_read().unwrap())
}

fn format(dir: &Path) -> u64 {
    look(dir, |read| read.open_table(OWN).unwrap().get("format").unwrap().unwrap().value())
}

#[test]
fn a_file_of_the_first_format_keeps_it_until_it_gets_a_large_value() {
    // The first row fills its page exactly.
    let rows = [(&b"a"[..], vec![vec![1; (32 << 10) - 13]]), (b"b", vec![vec![2; 70_000]])];
    let dir = earlier(1, &rows);
    for (length, expected) in [(2047, 1), (2048, 4), (100, 4)] {
        let engine = open(dir.path());
        put(&engine, b"c", &vec![3; length], Durability::Durable);
        for (key, parts) in &rows {
            assert!(get(&engine, key) == parts[0]);
        }
        drop(engine);
        assert_eq!(format(dir.path()), expected, "after a value of {length} bytes");
    }
}

#[test]
fn values_in_parts_are_read_moved_and_removed_without_a_rest() {
    let mut rng = Rng::new(1);
    let mut parts = |lengths: &[usize]| lengths.iter().map(|length| rng.bytes(*length)).collect();
    // The second key equals the first key plus a part number, and its last part fills its page
    // exactly.
    let rows: [(&[u8], Vec<_>); 3] = [
        (b"a", parts(&[(64 << 10) - 13, (16 << 10) - 14, 70])),
        (b"a\x01", parts(&[(64 << 10) - 14, (32 << 10) - 15])),
        (b"b", parts(&[(16 << 10) - 13, 1])),
    ];
    for reclaims in [false, true] {
        let dir = earlier(2, &rows);
        let engine = open(dir.path());
        if reclaims {
            engine.reclaim().unwrap();
        }
        for ((key, parts), length) in rows.iter().zip([Some(20_000), Some(5), None]) {
            assert!(get(&engine, key) == parts.concat());
            if let Some(length) = length {
                put(&engine, key, &vec![7; length], Durability::Buffered);
                assert!(get(&engine, key) == vec![7; length]);
            }
            delete(&engine, key, Durability::Buffered);
        }
        assert_eq!(engine.store().live_bytes(), 0);
        drop(engine);
        let left =
            look(dir.path(), |read| read.open_table(Rows::new("key.parts")).ok()?.len().ok());
        assert_eq!(left, (!reclaims).then_some(0));
    }
}

#[test]
fn values_of_the_third_format_stay_beside_packed_ones() {
    let dir = tempfile::tempdir().unwrap();
    // With one commit per value, no two values share a sector, as in format 3.
    (0..3).for_each(|n| put(&open(dir.path()), &[n], &[n; 17_000], Durability::Durable));
    let file = undisturbed(|dir: &Path| redb::Database::open(dir.join(DATA)).unwrap())(dir.path());
    let write = file.begin_write().unwrap();
    write.open_table(OWN).unwrap().insert("format", 3).unwrap();
    write.commit().unwrap();
    drop(file);
    delete(&open(dir.path()), &[1], Durability::Durable);
    assert_eq!(format(dir.path()), 3);

    let mut batch = Batch::default();
    (3..7).for_each(|n| batch.put(Table::Key, vec![n], vec![n; 5000]));
    open(dir.path()).commit(&batch, Durability::Durable).unwrap();
    assert_eq!(format(dir.path()), 4);
    let file = fs::read(dir.path().join("values-0")).unwrap();
    assert!(file[20_480..40_480] == [3, 4, 5, 6].map(|n| [n; 5000]).concat());
    assert!([0, 2].iter().all(|&n| get(&open(dir.path()), &[n])[..] == [n; 17_000]));
}

#[test]
fn an_earlier_file_does_not_remove_the_values_of_a_later_one() {
    let dir = earlier(1, &[]);
    let later = values::path(dir.path(), 3);
    fs::write(&later, "values").unwrap();
    let error = error_of(dir.path());
    assert!(error.to_string().contains("values-3 belongs to another data.redb"), "{error}");
    assert_eq!(values::paths(dir.path()).unwrap(), [later]);
}

#[test]
fn new_files_get_the_owner_of_the_earlier_file() {
    use std::os::unix::fs::{MetadataExt, chown};

    let dir = earlier(1, &[]);
    if chown(dir.path().join(DATA), Some(4711), None).is_err() {
        return needs::forbidden("this user may not give files away");
    }
    let owner = |name| fs::metadata(dir.path().join(name)).unwrap().uid();
    let engine = open(dir.path());
    assert_eq!(owner("values-0"), 4711);
    engine.reclaim().unwrap();
    assert_eq!([owner(DATA), owner("values-1")], [4711; 2]);
}

#[test]
fn a_later_format_is_refused() {
    let error = error_of(earlier(5, &[]).path());
    assert!(error.to_string().ends_with("has format 5; this version reads 1 to 4"), "{error}");
}

#[test]
fn pointers_are_as_documented_and_a_value_may_look_like_one() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open(dir.path());
    put(&engine, b"a", &[1; 0x6001], Durability::Buffered);
    put(&engine, b"b", &[2; 0x5000], Durability::Buffered);
    drop(engine);
    let file = fs::read(dir.path().join("values-0")).unwrap();
    assert!(file == [&[1; 0x6001][..], &[0; 4095], &[2; 0x5000]].concat());
    let pointer = look(dir.path(), |read| {
        read.open_table(Rows::new("key")).unwrap().get(&b"b"[..]).unwrap().unwrap().value().to_vec()
    });
    let numbers = [0x7000, 0x5000, 0x23c3_f14b_ed52_d441].map(u64::to_le_bytes);
    assert_eq!(pointer, [b"\0\xffquorate.value\xfe", numbers.as_flattened()].concat());

    let engine = open(dir.path());
    put(&engine, b"c", &pointer, Durability::Buffered);
    assert_eq!(get(&engine, b"c"), pointer);
}
