//! Tests of ascending deletes, which a compaction produces. Descending deletes are never repacked,
//! so they serve as the control.

use redb::{Database, ReadableDatabase, ReadableTableMetadata, TableDefinition};

use super::*;

const ROWS: u32 = 4000;

fn fill(engine: &Redb, value_bytes: impl Fn(u32) -> usize) {
    let mut batch = Batch::default();
    for n in 0..ROWS {
        batch.put(Table::Key, n.to_be_bytes().to_vec(), vec![n as u8; value_bytes(n)]);
    }
    engine.commit(&batch, Durability::Durable).unwrap();
}

fn deletes(rows: impl Iterator<Item = u32>) -> Batch {
    let mut batch = Batch::default();
    rows.for_each(|n| batch.delete(Table::Key, n.to_be_bytes().to_vec()));
    batch
}

fn rows(view: &dyn View) -> Vec<Vec<u8>> {
    let mut rows = Vec::new();
    let mut visit = |key: &[u8], value: &[u8]| {
        rows.push([key, value].concat());
        ControlFlow::Continue(())
    };
    view.scan(Table::Key, Bound::Unbounded, Bound::Unbounded, &mut visit).unwrap();
    rows
}

#[test]
fn dense_deletes_leave_full_pages_and_sparse_deletes_move_no_rows() {
    let leaves_after = |batch: Batch| {
        let dir = tempfile::tempdir().unwrap();
        let engine = open(dir.path());
        fill(&engine, |_| 480);
        engine.commit(&batch, Durability::Durable).unwrap();
        let copy = long_values::killed(dir.path());
        let database = Database::open(copy.path().join(DATA)).unwrap();
        let table = TableDefinition::<&[u8], &[u8]>::new(Table::Key.name());
        database.begin_read().unwrap().open_table(table).unwrap().stats().unwrap().leaf_pages()
    };
    let full = leaves_after(Batch::default());
    let halved = leaves_after(deletes((0..ROWS).step_by(2)));
    assert!(halved <= full * 55 / 100, "{halved} of {full} pages");
    assert_eq!(leaves_after(deletes((0..ROWS).step_by(2).rev())), full);
    assert_eq!(leaves_after(deletes((0..ROWS).step_by(40))), full);
}

#[test]
fn the_order_of_deletes_changes_neither_rows_nor_counts() {
    let dirs = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let [engine, control] = dirs.each_ref().map(|dir| open(dir.path()));
    let value_bytes = |n| [0, 30, 480, 1900, 5000][n as usize % 5];
    fill(&engine, value_bytes);
    fill(&control, value_bytes);
    // Later rounds also delete missing rows, as a compaction does after a crash.
    for step in [97, 7, 3, 2, 1] {
        let view = engine.view().unwrap();
        let before = rows(&*view);
        let deleted = (0..ROWS + 100).step_by(step);
        engine.commit(&deletes(deleted.clone()), Durability::Durable).unwrap();
        control.commit(&deletes(deleted.rev()), Durability::Durable).unwrap();
        assert!(rows(&*view) == before, "an open view has changed");
        assert!(rows(&*engine.view().unwrap()) == rows(&*control.view().unwrap()), "step {step}");
        assert_eq!(engine.store().usage(), control.store().usage());
    }
    let length = engine.store().values().file.length();
    engine.commit(&Batch::default(), Durability::Durable).unwrap();
    fill(&engine, value_bytes);
    assert!(engine.store().values().file.length() < length * 11 / 10, "large values have leaked");
}
