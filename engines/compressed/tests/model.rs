//! Random commits, reclaims, settings and power losses, against a map.
//!
//! An engine loses only its newest commits. So the inner engine records its commits, and a power
//! loss keeps any number of them: also those that a single call of the wrapper makes. The
//! conformance suite shows that redb and LMDB keep that promise.

use std::cell::RefCell;
use std::rc::Rc;

use engine_api::{Abilities, Space};
use engine_shared::reclaim::BETWEEN_SLICES;

use super::*;

const LIVES: u64 = 24;
const STEPS: u64 = 30;
/// The last batch, in the table `meta`.
const NUMBER: &[u8] = b"n";

#[derive(Default)]
struct Recorded {
    rows: Model,
    commits: Mutex<Vec<Batch>>,
}

impl Recorded {
    /// Returns what a power loss after the first `count` commits leaves.
    fn cut(&self, count: usize) -> Arc<Recorded> {
        let left = Recorded::default();
        for batch in &self.commits.lock()[..count] {
            left.commit(batch, Durability::Durable).unwrap();
        }
        Arc::new(left)
    }
}

impl Engine for Recorded {
    fn about(&self) -> &'static About {
        self.rows.about()
    }

    fn view(&self) -> Result<Box<dyn View + '_>, EngineError> {
        self.rows.view()
    }

    fn commit(&self, batch: &Batch, durability: Durability) -> Result<(), EngineError> {
        self.commits.lock().push(batch.clone());
        self.rows.commit(batch, durability)
    }

    fn space(&self) -> Result<Space, EngineError> {
        self.rows.space()
    }

    fn reclaim(&self) -> Result<Reclaimed, EngineError> {
        self.rows.reclaim()
    }

    fn abilities(&self) -> Abilities<'_> {
        self.rows.abilities()
    }
}

/// Makes the batches, and knows the key table after each.
struct Client {
    rng: Rng,
    states: Vec<Rows>,
    kind: u64,
    next_key: u64,
}

impl Client {
    fn value(&mut self) -> Vec<u8> {
        let (rng, kind) = (&mut self.rng, self.kind);
        let length = rng.below(3000) as usize;
        match rng.below(100) {
            0..5 => rng.bytes(length),
            5..8 => rng.bytes(length / 50),
            8 => (0..length / 50).flat_map(|_| object(kind, rng)).collect(),
            _ => object(kind, rng),
        }
    }

    fn commit(&mut self, engine: &Compressed) {
        let (mut state, mut batch) = (self.states.last().unwrap().clone(), Batch::default());
        self.kind += u64::from(self.rng.one_in(12));
        if state.len() > 900 || self.rng.one_in(15) {
            // A compaction deletes most of the oldest rows.
            for key in state.keys().take(self.rng.below(state.len() as u64 + 1) as usize) {
                if !self.rng.one_in(8) {
                    batch.delete(Table::Key, key.clone());
                }
            }
        }
        for _ in 0..self.rng.below(80) {
            self.next_key += 1;
            let recent = self.next_key.saturating_sub(self.rng.below(400));
            match self.rng.below(10) {
                0 => batch.delete(Table::Key, key(recent)),
                1 => batch.put(Table::Key, key(recent), self.value()),
                _ => batch.put(Table::Key, key(self.next_key), self.value()),
            }
        }
        if self.rng.one_in(40) {
            let frame = Encoder::default().frame(&self.value());
            let length = 4 + self.rng.below(frame.len() as u64 - 3) as usize;
            batch.put(Table::Key, key(self.next_key), frame.slice(..length));
        }
        for op in &batch.ops {
            match op.clone() {
                Op::Put { key, value, .. } => state.insert(key, value),
                Op::Delete { key, .. } => state.remove(&key),
            };
        }
        batch.put(Table::Meta, NUMBER, key(self.states.len() as u64));
        engine.commit(&batch, Durability::Buffered).unwrap();
        self.states.push(state);
    }

    /// Checks that the engine has the state after some batch, and returns its number.
    fn check(&self, engine: &Compressed) -> usize {
        let view = engine.view().unwrap();
        let number = view.get(Table::Meta, NUMBER).unwrap();
        let number = number.map_or(0, |n| u64::from_be_bytes(n[..].try_into().unwrap())) as usize;
        let state = &self.states[number];
        assert!(try_rows(&*view, Table::Key).unwrap() == *state, "after batch {number}");
        for (key, value) in state.iter().step_by(17) {
            assert_eq!(view.get(Table::Key, key).unwrap().as_ref(), Some(value));
        }
        assert_eq!(view.last(Table::Key).unwrap(), state.clone().pop_last());
        audit(engine);
        number
    }
}

/// Reclaims, with commits between the slices. Returns false if it was cancelled.
fn reclaim(engine: &Rc<Compressed>, client: &Rc<RefCell<Client>>) -> bool {
    let (first_new, (shared, writer)) =
        (catalog(engine).last_id + 1, (engine.clone(), client.clone()));
    BETWEEN_SLICES.set(Some(Box::new(move || {
        writer.borrow_mut().commit(&shared);
        if writer.borrow_mut().rng.one_in(6) {
            shared.cancel_reclaim();
        }
    })));
    let result = engine.reclaim();
    BETWEEN_SLICES.set(None);
    assert!(matches!(result, Ok(_) | Err(EngineError::Cancelled)), "{result:?}");
    assert!(result.is_err() || catalog(engine).dictionaries().all(|id| id >= first_new));
    result.is_ok()
}

#[test]
fn any_power_loss_leaves_the_state_after_a_batch() {
    needs::require!(Slow);
    let seed = seeded::seed("ENGINE_SEED");
    let client = Client { rng: Rng::new(seed), states: vec![Rows::new()], kind: 0, next_key: 0 };
    let (client, mut rng) = (Rc::new(RefCell::new(client)), Rng::new(!seed));
    let mut disk = Arc::new(Recorded::default());
    let (mut reclaims, mut cancelled, mut learned) = (0, 0, 0);
    for _ in 0..LIVES {
        let engine = Rc::new(over(&disk, [ON, ON, ON, KEEP, OFF][rng.below(5) as usize]));
        let number = client.borrow().check(&engine);
        client.borrow_mut().states.truncate(number + 1);
        let mut cuts = vec![disk.commits.lock().len()];
        for _ in 0..STEPS {
            let (before, last_id) = (disk.commits.lock().len(), catalog(&engine).last_id);
            if rng.one_in(12) {
                reclaims += 1;
                cancelled += u64::from(!reclaim(&engine, &client));
            } else {
                client.borrow_mut().commit(&engine);
                learned += catalog(&engine).last_id - last_id;
            }
            // The points within a call are the risky ones.
            cuts.extend(before + 1..disk.commits.lock().len());
        }
        assert_eq!(client.borrow().check(&engine), client.borrow().states.len() - 1);
        let all = disk.commits.lock().len();
        let running = disk.cut(cuts[0]);
        for count in cuts[0]..all {
            running.commit(&disk.commits.lock()[count], Durability::Durable).unwrap();
            if cuts.contains(&(count + 1)) {
                client.borrow().check(&over(&running, KEEP));
            }
        }
        disk = disk.cut(match rng.one_in(2) {
            true => cuts[rng.below(cuts.len() as u64) as usize],
            false => cuts[0] + rng.below((all - cuts[0]) as u64 + 1) as usize,
        });
    }
    let counts = format!("{reclaims} reclaims, {cancelled} cancelled, {learned} dictionaries");
    println!("{counts}");
    assert!(cancelled > 0 && reclaims > cancelled && learned > 3, "{counts}");
}

#[test]
fn a_rewrite_neither_revives_nor_reverts_a_row_of_a_concurrent_commit() {
    let engine = over(&Arc::new(Model::default()), ON);
    put_objects(&engine, 1, 0..400);
    std::thread::scope(|scope| {
        let reclaims = scope.spawn(|| (0..8).try_for_each(|_| engine.reclaim().map(drop)));
        let (mut state, rng) = (rows(&engine, Table::Key), &mut Rng::new(1));
        while !reclaims.is_finished() {
            let (gone, new, value) = (key(rng.below(400)), key(rng.below(400)), object(1, rng));
            commit(&engine, |batch| {
                batch.delete(Table::Key, gone.clone());
                batch.put(Table::Key, new.clone(), value.clone());
            });
            state.remove(&gone);
            state.insert(new, value.into());
            assert!(rows(&engine, Table::Key) == state);
        }
        reclaims.join().unwrap().unwrap();
    });
    audit(&engine);
}
