use std::cell::Cell;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;

use engine_api::{Batch, Durability, Engine, Table};
use engine_memory::Memory;
use quorate_core::bbolt::write_tables;

use super::*;

const MIB: u64 = 1 << 20;

/// Returns an engine with more data than a stream's queue holds, and with values both larger and
/// smaller than a chunk.
fn engine() -> Memory {
    let (engine, mut batch) = (Memory::default(), Batch::default());
    for row in 0..40_usize {
        batch.put(Table::Key, row.to_be_bytes().to_vec(), vec![row as u8; row * 5000]);
    }
    engine.commit(&batch, Durability::Durable).unwrap();
    engine
}

impl Permit for AtomicBool {
    fn is_revoked(&self) -> bool {
        self.load(Ordering::Relaxed)
    }
}

/// Returns a producer whose directory does not exist, so any attempt to spool fails.
fn producer(free_bytes: &dyn Fn() -> Option<u64>) -> Producer<'_> {
    Producer {
        target: ExportTarget::Member,
        dir: Path::new("/dev/null/snap"),
        free_bytes,
        live_bytes: 4 * MIB,
        permit: Cell::new(Some(Arc::new(AtomicBool::new(false)))),
        stall_timeout: Duration::MAX,
        is_wanted: &|| true,
    }
}

/// Checks the database that `producer` makes, and returns whether it was streamed.
fn is_streamed(producer: &Producer<'_>) -> bool {
    let (engine, mut expected, mut reader) = (engine(), Vec::new(), None);
    let view = engine.view().unwrap();
    let size = write_tables(&*view, producer.target, &mut expected).unwrap();
    let check = move |mut db: Database| {
        assert_eq!((db.size, db.crc32c), (size, crc32c::crc32c(&expected)));
        let mut read = Vec::new();
        db.read_to_end(&mut read).unwrap();
        assert!(read == expected);
        matches!(db.source, Source::Streamed(_))
    };
    producer.run(&*view, |db| reader = Some(thread::spawn(move || check(db)))).unwrap();
    reader.unwrap().join().unwrap()
}

/// Reads nothing until `producer` has aborted, and then returns the reader's error.
fn failure(producer: &Producer<'_>, on_delivery: impl FnOnce()) -> String {
    let mut delivered = None;
    let result = producer.run(&*engine().view().unwrap(), |db| {
        delivered = Some(db);
        on_delivery();
    });
    let error = delivered.unwrap().read_to_end(&mut Vec::new()).unwrap_err().to_string();
    assert_eq!(error, result.unwrap_err().to_string());
    error
}

#[test]
fn a_database_is_spooled_only_if_the_reserve_stays_free() {
    let (dir, needed) = (tempfile::tempdir().unwrap(), copy_bytes(4 * MIB) + RESERVE_BYTES);
    for free in [None, Some(needed)] {
        assert!(!is_streamed(&Producer { dir: dir.path(), ..producer(&|| free) }));
    }
    for free in [needed - 1, 90 * MIB, 0] {
        assert!(is_streamed(&producer(&|| Some(free))));
    }
}

#[test]
fn a_temporary_file_needs_a_permit_until_it_is_read() {
    let (dir, permit) = (tempfile::tempdir().unwrap(), Arc::new(AtomicBool::new(false)));
    let with =
        |permit| Producer { dir: dir.path(), permit: Cell::new(permit), ..producer(&|| None) };
    assert!(is_streamed(&with(None)));
    let mut spooled = None;
    with(Some(permit.clone())).run(&*engine().view().unwrap(), |db| spooled = Some(db)).unwrap();
    permit.store(true, Ordering::Relaxed);
    assert_eq!(spooled.unwrap().read_chunk(1).unwrap_err().kind(), ErrorKind::StorageFull);
    assert!(is_streamed(&with(Some(permit))));
}

#[test]
fn a_spool_that_runs_out_of_room_becomes_a_stream() {
    let (dir, checks) = (tempfile::tempdir().unwrap(), Cell::new(0));
    let free = || Some(if checks.replace(checks.get() + 1) < 2 { u64::MAX } else { 100 * MIB });
    assert!(is_streamed(&Producer { dir: dir.path(), ..producer(&free) }));
}

#[test]
fn a_stream_is_given_up_if_its_reader_stalls() {
    let impatient = Producer { stall_timeout: Duration::from_millis(1), ..producer(&|| Some(0)) };
    let error = failure(&impatient, || ());
    assert!(error.contains("has stalled"), "{error}");
}

#[test]
fn a_stream_is_given_up_at_the_reserve_even_while_it_waits() {
    let (free, loss) = (Cell::new(100 * MIB), Cell::new(0));
    // The queue is full after eight checks, and the reserve is reached after ten.
    let shrinking = || Some(free.replace(free.get() - loss.get()));
    let error = failure(&producer(&shrinking), || loss.set(3 * MIB));
    assert!(error.contains("down to 70 MiB"), "{error}");
    for (free, reserve) in [(1000, 128), (200, 100), (90, 72), (3, 3)] {
        assert_eq!(stream::reserve(free * MIB), reserve * MIB);
    }
}

#[test]
fn both_passes_of_a_stream_end_when_the_receiver_is_gone() {
    let engine = engine();
    for is_wanted in [false, true] {
        let producer = Producer { is_wanted: &|| is_wanted, ..producer(&|| Some(0)) };
        let error = producer.run(&*engine.view().unwrap(), |_| assert!(is_wanted)).unwrap_err();
        assert!(error.to_string().contains("receiver is gone"), "{error}");
    }
}
