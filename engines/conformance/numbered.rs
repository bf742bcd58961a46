//! Batches that are derived from their sequence number, so that an engine's content shows its last
//! batch and whether any batch is torn. Engines use them in their own tests of crashes, full disks
//! and corrupt files.

use std::ops::{Bound, ControlFlow};

use engine_api::{Batch, Engine, Table};

use crate::Rng;

/// The number of live rows. Batch `n` adds a row and deletes the row of batch `n - ROWS`.
const ROWS: u64 = 20;

/// Returns batch `n`, counted from 1. It adds one row and stores `n` in `meta`.
pub fn numbered(n: u64) -> Batch {
    let mut batch = Batch::default();
    batch.put(Table::Key, n.to_be_bytes().to_vec(), numbered_value(n));
    if n > ROWS {
        batch.delete(Table::Key, (n - ROWS).to_be_bytes().to_vec());
    }
    batch.put(Table::Meta, "n", n.to_be_bytes().to_vec());
    batch
}

/// Returns the value of the row that batch `n` adds. Some values are larger than a page.
pub fn numbered_value(n: u64) -> Vec<u8> {
    let mut rng = Rng::new(n);
    let len = rng.below(6_000) as usize;
    rng.bytes(len)
}

/// Checks that the engine holds exactly the batches up to some number, and returns that number.
///
/// # Panics
/// If the check fails. The message includes `context`.
pub fn check_numbered(engine: &dyn Engine, context: &str) -> u64 {
    let view = engine.view().unwrap();
    let n = view.get(Table::Meta, b"n").unwrap();
    let n = n.map_or(0, |n| u64::from_be_bytes(n[..].try_into().expect("8 bytes")));
    let first = (n + 1).saturating_sub(ROWS).max(1);
    let mut expected = (first..=n).map(|n| (n.to_be_bytes(), numbered_value(n)));
    view.scan(Table::Key, Bound::Unbounded, Bound::Unbounded, &mut |key, value| {
        let (expected_key, expected_value) = expected
            .next()
            .unwrap_or_else(|| panic!("{context}: {key:02x?} is too much after {n}"));
        assert!(key == expected_key && value == expected_value, "{context}: torn at {key:02x?}");
        ControlFlow::Continue(())
    })
    .unwrap();
    assert_eq!(expected.next(), None, "{context}: rows are missing after {n}");
    n
}
