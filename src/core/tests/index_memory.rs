//! Tests how much memory the index uses per key. All keys are held in memory, and there may be ten
//! million.
//!
//! This is a separate test binary, because its allocator counts the allocations of all threads.

use quorate_core::mvcc::index::Index;
use quorate_core::types::Revision;

mod heap;

use heap::held;

const KEYS: u64 = 50_000;
/// The maximum bytes per key that was put once, including its name, its revision and its share of
/// the tree.
const BYTES_MAX: u64 = 100;

#[test]
fn a_key_takes_at_most_100_bytes_in_any_order() {
    needs::require!(Slow);
    let scattered = |n: u64| n.wrapping_mul(0x9e37_79b9_7f4a_7c15);
    let shapes: [&dyn Fn(u64) -> String; 3] = [
        &|n| format!("key-{n:012}"),
        &|n| format!("/registry/pods/team-{}/{:016x}", n % 50, scattered(n)),
        &|n| format!("{:016x}{:016x}", scattered(n), scattered(!n)),
    ];
    for shape in shapes {
        let before = held();
        let mut index = Index::default();
        for n in 0..KEYS {
            // A reader holds a snapshot of the index during each put.
            let _reader = index.clone();
            index.put(shape(n).as_bytes(), Revision::main(n as i64 + 2));
        }
        let bytes = (held() - before) as u64 / KEYS;
        assert!(bytes <= BYTES_MAX, "{bytes} bytes for a key such as {}", shape(1));
    }
}
