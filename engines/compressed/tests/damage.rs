//! Damage to a row, a dictionary or the catalog gives `Corrupt`, and never a wrong value.

use super::*;
use crate::frame::expand;

fn filled() -> (Arc<Model>, Rows) {
    let inner = Arc::new(Model::default());
    let engine = over(&inner, ON);
    put_objects(&engine, 1, 0..120);
    assert!(catalog(&engine).frames.len() == 2, "rows with and without a dictionary");
    (inner, rows(&engine, Table::Key))
}

fn flipped(bytes: &[u8], bit: usize) -> Bytes {
    let mut bytes = bytes.to_vec();
    bytes[bit / 8] ^= 1 << (bit % 8);
    bytes.into()
}

fn is_corrupt<T>(result: Result<T, EngineError>) -> bool {
    matches!(result, Err(EngineError::Corrupt { .. }))
}

/// Checks that each kind of read finds the damaged last row, and that no commit follows.
fn assert_found(engine: &Compressed) {
    let view = engine.view().unwrap();
    assert!(is_corrupt(view.get(Table::Key, &key(119))) && is_corrupt(view.last(Table::Key)));
    assert!(is_corrupt(try_rows(&*view, Table::Key)));
    assert!(is_corrupt(engine.commit(&Batch::default(), Durability::Durable)));
}

#[test]
fn any_changed_bit_of_a_row_on_disk_is_found() {
    let (inner, _) = filled();
    let stored = rows(&*inner, Table::Key)[&key(119)].clone();
    for bit in 0..8 * stored.len() {
        commit(&*inner, |batch| batch.put(Table::Key, key(119), flipped(&stored, bit)));
        assert_found(&over(&inner, KEEP));
    }
    assert!(is_corrupt(over(&inner, KEEP).scrub(&mut |_| ControlFlow::Continue(()))));
    assert!(is_corrupt(over(&inner, KEEP).reclaim()));
}

#[test]
fn a_changed_or_lost_dictionary_or_catalog_is_found_by_a_scrub_and_by_opening() {
    let (inner, _) = filled();
    for key in [COMPRESSION_KEY.to_vec(), dictionary_key(1)] {
        let sound = rows(&*inner, Table::Meta)[&key[..]].clone();
        let changed = (0..8 * sound.len()).step_by(1 + sound.len() / 4);
        for damaged in changed.map(|bit| Some(flipped(&sound, bit))).chain([None]) {
            let running = over(&inner, KEEP);
            commit(&*inner, |batch| match damaged {
                Some(value) => batch.put(Table::Meta, key.clone(), value),
                None => batch.delete(Table::Meta, key.clone()),
            });
            assert!(is_corrupt(running.scrub(&mut |_| ControlFlow::Continue(()))));
            assert!(is_corrupt(wrap(inner.clone(), Path::new("memory"), KEEP)));
            commit(&*inner, |batch| batch.put(Table::Meta, key.clone(), sound.clone()));
        }
    }
}

/// A fault in memory can change bytes before their row checksum is computed.
#[test]
fn damage_with_a_valid_row_checksum_gives_no_wrong_value() {
    let (inner, values) = filled();
    let (stored, mut found) = (rows(&*inner, Table::Key)[&key(119)].clone(), 0);
    // Without its magic number, a frame is an ordinary value.
    for bit in 32..8 * stored.len() {
        let engine = over(&inner, KEEP);
        commit(&engine.inner, |batch| batch.put(Table::Key, key(119), flipped(&stored, bit)));
        match engine.view().unwrap().get(Table::Key, &key(119)) {
            Ok(value) => assert_eq!(value.as_ref(), values.get(&key(119)), "bit {bit}"),
            Err(_) => found += 1,
        }
        if engine.damage.get().is_some() {
            assert_found(&engine);
        }
    }
    assert!(found > 7 * stored.len(), "{found}");

    commit(&over(&inner, KEEP).inner, |batch| batch.put(Table::Key, key(119), stored));
    let mut dictionary = rows(&*inner, Table::Meta)[&dictionary_key(1)[..]].to_vec();
    let half = dictionary.len() / 2;
    dictionary[half..].iter_mut().for_each(|byte| *byte ^= 1);
    commit(&over(&inner, KEEP).inner, |batch| {
        batch.put(Table::Meta, dictionary_key(1), dictionary)
    });
    assert_found(&over(&inner, KEEP));
}

#[test]
fn a_frame_is_not_expanded_beyond_its_recorded_length() {
    let sound = Encoder::default().frame(&[7; 1 << 20]);
    assert_eq!(sound[5..9], (1_u32 << 20).to_le_bytes());
    for (length, allocated) in [(100, 100), (2 << 20, 2 << 20), (u32::MAX, 0)] {
        let (mut damaged, mut buffer) = (sound.to_vec(), Vec::new());
        damaged[5..9].copy_from_slice(&length.to_le_bytes());
        assert!(expand(&damaged, &Decoders::new(), &mut buffer).is_err());
        assert_eq!(buffer.capacity(), allocated);
    }
    let (twice, mut buffer) = ([sound.clone(), sound].concat(), Vec::new());
    assert!(expand(&twice, &Decoders::new(), &mut buffer).is_err());
    assert_eq!(buffer.capacity(), 1 << 20);
}

/// The fuzz suite mutates its corpus further.
#[test]
fn the_fuzz_target_bears_any_changed_bit_of_a_dictionary_and_its_row() {
    let (inner, _) = filled();
    let dictionary = &rows(&*inner, Table::Meta)[&dictionary_key(1)[..]];
    let length = (dictionary.len() as u16).to_le_bytes();
    let input = [&length, &dictionary[..], &rows(&*inner, Table::Key)[&key(119)]].concat();
    (0..8 * input.len()).for_each(|bit| crate::fuzz(&flipped(&input, bit)));
}
