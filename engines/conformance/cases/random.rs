//! Runs random operations, and compares the results with a simple model.

use super::*;

/// The expected content of the engine.
#[derive(Clone, Default)]
pub(super) struct Twin(pub(super) BTreeMap<Table, BTreeMap<Bytes, Bytes>>);

impl Twin {
    pub(super) fn apply(&mut self, batch: &Batch) {
        for op in batch.ops.iter().cloned() {
            match op {
                Op::Put { table, key, value } => {
                    self.0.entry(table).or_default().insert(key, value);
                }
                Op::Delete { table, key } => {
                    self.0.entry(table).or_default().remove(&key);
                }
            }
        }
    }

    fn get(&self, table: Table, key: &[u8]) -> Option<Bytes> {
        self.0.get(&table)?.get(key).cloned()
    }

    fn rows(&self, table: Table, from: Bound<&[u8]>, to: Bound<&[u8]>) -> Rows {
        let Some(rows) = self.0.get(&table).filter(|_| !is_empty_range(from, to)) else {
            return Rows::new();
        };
        rows.range::<[u8], _>((from, to)).map(|(key, value)| (key.clone(), value.clone())).collect()
    }

    pub(super) fn check(&self, view: &dyn View, seed: u64, step: usize) {
        for table in Table::ALL {
            let expected = self.rows(table, Unbounded, Unbounded);
            assert!(all_rows(view, table) == expected, "seed {seed}, step {step}: {table} differs");
            let last = view.last(table).unwrap();
            assert_eq!(last, expected.last().cloned(), "seed {seed}, step {step}: last of {table}");
        }
    }
}

/// Uses few tables and short keys, so that operations often hit the same key.
fn random_key(rng: &mut Rng) -> (Table, Bytes) {
    let table =
        [Table::Key, Table::Key, Table::Key, Table::Lease, Table::Meta][rng.below(5) as usize];
    if table == Table::Key && !rng.one_in(4) {
        return (table, revision_key(rng.below(400), rng.below(2)));
    }
    let len = 1 + rng.below(3) as usize;
    (table, rng.bytes(len).iter().map(|byte| byte % 8).collect::<Vec<u8>>().into())
}

fn random_batch(rng: &mut Rng, next_main: &mut u64) -> Batch {
    let mut batch = Batch::default();
    for _ in 0..rng.below(40) {
        match rng.below(10) {
            0..=3 => {
                let len = if rng.one_in(30) { rng.below(20_000) } else { rng.below(200) } as usize;
                *next_main += 1;
                batch.put(Table::Key, revision_key(*next_main, 0), rng.bytes(len));
            }
            4..=6 => {
                let (table, key) = random_key(rng);
                let len = rng.below(100) as usize;
                batch.put(table, key, rng.bytes(len));
            }
            _ => {
                let (table, key) = random_key(rng);
                batch.delete(table, key);
            }
        }
    }
    batch
}

/// The number of seeds per case. `ENGINE_ROUNDS` overrides it.
const SEEDS: u64 = 2;

fn random_operations<E: Engine>(open: impl Fn(&Path) -> E, seed: u64, reopen: bool) {
    let dir = temp_dir();
    let mut rng = Rng::new(seed);
    let mut twin = Twin::default();
    let mut next_main = 0;
    let mut step = 0;
    while step < 200 {
        let engine = open(dir.path());
        twin.check(&*engine.view().unwrap(), seed, step);
        let mut views: Vec<(Box<dyn View + '_>, Twin)> = Vec::new();
        loop {
            step += 1;
            let batch = random_batch(&mut rng, &mut next_main);
            let durable = rng.one_in(4);
            let durability = if durable { Durability::Durable } else { Durability::Buffered };
            engine.commit(&batch, durability).unwrap();
            twin.apply(&batch);
            let view = engine.view().unwrap();
            for _ in 0..5 {
                let (table, key) = random_key(&mut rng);
                let found = view.get(table, &key).unwrap();
                let expected = twin.get(table, &key);
                check_length_hint(&*view, table, &key, expected.as_ref());
                assert_eq!(found, expected, "seed {seed}, step {step}: get {table} {key:02x?}");
                let bound = |rng: &mut Rng, key| match rng.below(3) {
                    0 => Unbounded,
                    1 => Included(key),
                    _ => Excluded(key),
                };
                let (_, other) = random_key(&mut rng);
                let (from, to) = (bound(&mut rng, &key[..]), bound(&mut rng, &other[..]));
                let found = rows_in(&*view, table, from, to);
                let expected = twin.rows(table, from, to);
                assert!(
                    found == expected,
                    "seed {seed}, step {step}: scan {table} {from:02x?} to {to:02x?}"
                );
            }
            if rng.one_in(5) {
                views.push((view, twin.clone()));
            }
            if rng.one_in(8) && !views.is_empty() {
                let (view, twin) = views.swap_remove(rng.below(views.len() as u64) as usize);
                twin.check(&*view, seed, step);
            }
            if rng.one_in(40) {
                engine.reclaim().unwrap();
                twin.check(&*engine.view().unwrap(), seed, step);
            }
            if step >= 200 || (reopen && rng.one_in(25)) {
                break;
            }
        }
        for (view, twin) in views {
            twin.check(&*view, seed, step);
        }
        twin.check(&*engine.view().unwrap(), seed, step);
        if reopen {
            commit(&engine, Durability::Durable, |_| {});
        }
    }
}

pub fn random_operations_match_the_model<E: Engine>(open: impl Fn(&Path) -> E) {
    each_seed(1..1 + rounds(SEEDS), |seed| random_operations(&open, seed, false));
}

pub fn random_operations_with_reopening<E: Engine>(open: impl Fn(&Path) -> E) {
    each_seed(11..11 + rounds(SEEDS), |seed| random_operations(&open, seed, true));
}
