//! Tests the order in which a compaction deletes rows, and a crash after each of its batches.

use engine_api::Engine;
use quorate_core::command::Command;
use quorate_proto::etcdserverpb as pb;

use super::rig::Rig;

/// Returns a store whose compaction is about to begin. Its key order is not its revision order.
fn compacting(gathered_max: usize) -> Rig {
    let mut rig = Rig::new();
    (rig.gathered_max, rig.saves_index) = (gathered_max, true);
    // A capital letter deletes its key.
    for letter in "ecadbaaaCedBcaaEfbDBaca".bytes() {
        let key = vec![letter.to_ascii_lowercase()].into();
        let command = if letter.is_ascii_lowercase() {
            Command::Put(pb::PutRequest { key, ..Default::default() })
        } else {
            Command::DeleteRange(pb::DeleteRangeRequest { key, ..Default::default() })
        };
        rig.apply(command, false).0.unwrap();
    }
    let request = pb::CompactionRequest { revision: 21, physical: false };
    rig.apply(Command::Compaction(request), false).0.unwrap();
    rig.flush();
    rig
}

#[test]
fn rows_are_deleted_once_in_revision_order_and_within_the_capacity() {
    for (capacity, limit) in [(1, 100), (3, 100), (3, 1), (15, 2), (16, 2), (100, 1)] {
        let mut rig = compacting(capacity);
        let (mut rows, mut deleted) = (rig.stored(), Vec::new());
        while let Some(slice) = rig.slice(2, limit) {
            rig.flush();
            let (left, before) = (rig.stored(), deleted.len());
            deleted.extend(rows.extract_if(.., |row| !left.contains(row)));
            assert_eq!(deleted.len() - before, slice.dropped);
            assert!(slice.dropped <= capacity.min(limit));
        }
        assert!(deleted.is_sorted(), "{deleted:?}");
        assert_eq!((deleted.len(), rig.machine.store.now().index().revisions()), (16, 7));
    }
}

#[test]
fn a_crash_after_any_slice_leaves_no_row_behind_with_any_saved_index() {
    let run = |rig: &mut Rig, slices_max: usize| {
        let slices = std::iter::from_fn(|| rig.slice(2, 2).map(|_| rig.flush()));
        slices.take(slices_max).count()
    };
    let hash =
        |rig: &Rig| rig.machine.store.now().hash_kv(&*rig.engine.view().unwrap(), 0).unwrap();
    let mut whole = compacting(6);
    for slices in 0..=run(&mut whole, usize::MAX) {
        // Each flush saves the index. The engine accepts the two newest files.
        for newer_files in 0..3 {
            let mut rig = compacting(6);
            run(&mut rig, slices);
            rig.restart_with_file(0, newer_files);
            assert_eq!(rig.resumed[0] == 1, newer_files <= slices.min(1));
            assert_eq!(hash(&rig), hash(&whole));
            run(&mut rig, usize::MAX);
            assert_eq!(rig.stored(), whole.stored(), "{slices} slices, {newer_files} newer files");
            assert_eq!(rig.machine.store.now().index().revisions(), rig.stored().len());
        }
    }
}
