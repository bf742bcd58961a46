//! Measures the index of keys: bytes a key, and the time of puts, lookups and ranges while readers hold clones. A map of
//! `imbl` with an allocation for each key and history is measured beside it, by turns.
//!
//! ```sh
//! cargo run --release -p quorate-core --example index -- 1000000
//! ```

// An example measures time.
#![allow(clippy::disallowed_types)]

use std::hint::black_box;
use std::ops::Bound;
use std::sync::Arc;
use std::time::Instant;

use imbl::OrdMap;
use quorate_core::mvcc::index::Index;
use quorate_core::mvcc::key_index::{KeyIndex, SingleRevision};
use quorate_core::types::Revision;

#[path = "../tests/heap/mod.rs"]
mod heap;

trait Subject: Clone + Default {
    const NAME: &'static str;
    fn put(&mut self, key: &[u8], revision: Revision);
    fn version(&self, key: &[u8]) -> i64;
    fn count(&self) -> usize;
}

impl Subject for Index {
    const NAME: &'static str = "index";

    fn put(&mut self, key: &[u8], revision: Revision) {
        Index::put(self, key, revision);
    }

    fn version(&self, key: &[u8]) -> i64 {
        self.get(key).and_then(|history| history.get(i64::MAX)).map_or(0, |found| found.version)
    }

    fn count(&self) -> usize {
        let mut count = 0;
        self.visit(Bound::Unbounded, None, |_, history| {
            count += usize::from(history.get(i64::MAX).is_some());
            true
        });
        count
    }
}

#[derive(Clone, Default)]
struct Map(OrdMap<Arc<[u8]>, Arc<KeyIndex>>);

impl Subject for Map {
    const NAME: &'static str = "map";

    fn put(&mut self, key: &[u8], revision: Revision) {
        match self.0.get_mut(key) {
            Some(history) => Arc::make_mut(history).put(revision),
            None => {
                drop(self.0.insert(key.into(), Arc::new(SingleRevision::created(revision).into())))
            }
        }
    }

    fn version(&self, key: &[u8]) -> i64 {
        self.0.get(key).and_then(|history| history.get(i64::MAX)).map_or(0, |found| found.version)
    }

    fn count(&self) -> usize {
        self.0.iter().filter(|(_, history)| history.get(i64::MAX).is_some()).count()
    }
}

/// The keys of a load, by number.
type Shape = fn(u64) -> String;

const SHAPES: [(&str, Shape); 3] = [
    ("ascending", |n| format!("key-{n:012}")),
    ("mixed", |n| {
        format!("/registry/pods/team-{}/{:016x}", n % 50, n.wrapping_mul(0x9e37_79b9_7f4a_7c15))
    }),
    ("random", |n| {
        format!("{:032x}", u128::from(n).wrapping_mul(0x9e37_79b9_7f4a_7c15_f39c_c060_5ced_c835))
    }),
];

/// Writes between two clones: the entries of a batch.
const BATCH: u64 = 10;

fn measure<S: Subject>(shape: Shape, keys: u64) {
    let before = heap::held();
    let mut subject = S::default();
    let mut reader = subject.clone();
    let mut revision = 1;
    let mut rng = fastrand::Rng::with_seed(7);
    let mut load = |subject: &mut S, count: u64, pick: &mut dyn FnMut(u64) -> u64| {
        let names: Vec<String> = (0..count).map(|n| shape(pick(n))).collect();
        let started = Instant::now();
        for (n, name) in names.iter().enumerate() {
            revision += 1;
            subject.put(name.as_bytes(), Revision::main(revision));
            if (n as u64).is_multiple_of(BATCH) {
                reader = subject.clone();
            }
        }
        started.elapsed().as_nanos() as u64 / count
    };
    let fresh = load(&mut subject, keys, &mut |n| n);
    let held = heap::held() - before;
    let few = load(&mut subject, 200_000, &mut |_| rng.u64(..keys.min(10_000)));
    let any = load(&mut subject, 200_000, &mut |_| rng.u64(..keys));
    let after = heap::held() - before;
    let names: Vec<String> = (0..200_000).map(|_| shape(rng.u64(..keys))).collect();
    let started = Instant::now();
    for name in &names {
        assert!(black_box(&subject).version(name.as_bytes()) > 0);
    }
    let get = started.elapsed().as_nanos() as usize / names.len();
    let started = Instant::now();
    assert_eq!(subject.count() as u64, keys);
    let scan = started.elapsed().as_nanos() as u64 / keys;
    println!(
        "{:5} {:4} B/key, {:4} after overwrites; ns: new key {fresh}, put to 10,000 keys {few}, to any {any}, get {get}, \
         scan {scan}",
        S::NAME,
        held as u64 / keys,
        after as u64 / keys,
    );
}

fn main() {
    let keys = std::env::args().nth(1).map_or(1_000_000, |n| n.parse().expect("a number of keys"));
    for (name, shape) in SHAPES {
        println!("{keys} {name} keys, such as {}", shape(12_345));
        for _ in 0..2 {
            measure::<Map>(shape, keys);
            measure::<Index>(shape, keys);
        }
    }
}
