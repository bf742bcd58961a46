//! The conformance suite, with its crashes and power losses. Its values are random and would all be
//! stored as they are, so each gets a prefix that compresses.

use std::ops::Bound;

use super::*;
use engine_api::{Abilities, Space};

const PREFIX_BYTES: usize = 576;

struct Prefixed<T>(T);

/// The kind changes with the first number in the key, so that dictionaries come and go.
fn prefixed(key: &[u8], value: &[u8]) -> Vec<u8> {
    let main = key.first_chunk().map_or(0, |main| u64::from_be_bytes(*main));
    [&object(main / 8 % 5, &mut Rng::new(main)), value].concat()
}

fn skipped(table: Table) -> usize {
    if table == Table::Key { PREFIX_BYTES } else { 0 }
}

impl Engine for Prefixed<Compressed> {
    fn about(&self) -> &'static About {
        self.0.about()
    }

    fn view(&self) -> Result<Box<dyn View + '_>, EngineError> {
        Ok(Box::new(Prefixed(self.0.view()?)))
    }

    fn commit(&self, batch: &Batch, durability: Durability) -> Result<(), EngineError> {
        let mut batch = batch.clone();
        for op in &mut batch.ops {
            if let Op::Put { table: Table::Key, key, value } = op {
                *value = prefixed(key, value).into();
            }
        }
        self.0.commit(&batch, durability)
    }

    fn space(&self) -> Result<Space, EngineError> {
        self.0.space()
    }

    fn reclaim(&self) -> Result<Reclaimed, EngineError> {
        self.0.reclaim()
    }

    fn abilities(&self) -> Abilities<'_> {
        self.0.abilities()
    }
}

impl View for Prefixed<Box<dyn View + '_>> {
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        Ok(self.0.get(table, key)?.map(|value| value.slice(skipped(table)..)))
    }

    fn length_hint(&self, table: Table, key: &[u8]) -> Result<Option<usize>, EngineError> {
        Ok(self.0.length_hint(table, key)?.map(|length| length - skipped(table)))
    }

    fn scan(
        &self,
        table: Table,
        from: Bound<&[u8]>,
        to: Bound<&[u8]>,
        visit: &mut dyn FnMut(&[u8], &[u8]) -> ControlFlow<()>,
    ) -> Result<(), EngineError> {
        self.0.scan(table, from, to, &mut |key, value| visit(key, &value[skipped(table)..]))
    }

    fn last(&self, table: Table) -> Result<Option<(Bytes, Bytes)>, EngineError> {
        Ok(self.0.last(table)?.map(|(key, value)| (key, value.slice(skipped(table)..))))
    }
}

#[test]
fn rows_like_those_of_the_crash_cases_get_several_dictionaries() {
    let (engine, rng) = (Prefixed(over(&Arc::new(Model::default()), ON)), &mut Rng::new(1));
    for main in 0..40 {
        commit(&engine, |batch| {
            for sub in 0..30 {
                batch.put(Table::Key, [key(main), key(sub)].concat(), rng.bytes(150));
            }
        });
    }
    assert!(catalog(&engine.0).last_id > 1);
    assert!(rows(&engine, Table::Key).values().all(|value| value.len() == 150));
}

mod redb {
    use super::*;

    fn open(dir: &Path) -> Prefixed<Compressed> {
        Prefixed(over_redb(dir, Settings { is_alone: false, ..ON }))
    }

    engine_conformance::suite!(open, buffered_survives_drop: true);
}

mod lmdb {
    use super::*;

    fn open(dir: &Path) -> Prefixed<Compressed> {
        Prefixed(over_lmdb(dir, ON))
    }

    engine_conformance::suite!(open, buffered_survives_drop: true);
}
