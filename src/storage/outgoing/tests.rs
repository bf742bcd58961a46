use std::io::{ErrorKind, Read};
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;

use engine_api::{Batch, Durability, Engine, Table};
use engine_memory::Memory;
use quorate_core::bbolt::write_tables;

use super::*;
use crate::spool::RESERVE_BYTES;

const MIB: u64 = 1 << 20;
const FORMS: [Form; 2] = [Form::File, Form::HeadLast];

/// Returns an engine with more data than a stream's queue holds, and with values both larger and
/// smaller than a chunk.
fn engine() -> Memory {
    let (engine, mut batch) = (Memory::default(), Batch::default());
    for row in 0..30_usize {
        batch.put(Table::Key, row.to_be_bytes().to_vec(), vec![row as u8; row * 10_000]);
    }
    engine.commit(&batch, Durability::Durable).unwrap();
    engine
}

fn expected(form: Form) -> Vec<u8> {
    let (engine, mut bytes) = (engine(), Vec::new());
    let view = engine.view().unwrap();
    match form {
        Form::HeadLast => write_tables_head_last(&*view, ExportTarget::Member, &mut bytes).unwrap(),
        _ => drop(write_tables(&*view, ExportTarget::Member, &mut bytes).unwrap()),
    }
    bytes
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
        form: Form::File,
        dir: Path::new("/dev/null/snap"),
        free_bytes,
        engine_bytes: &|| 0,
        unused_bytes: &|| 0,
        free_bytes_min: 32 * MIB,
        on_full: &|| (),
        live_bytes: 4 * MIB,
        permit: Cell::new(Some(Arc::new(AtomicBool::new(false)))),
        slow_after: Duration::MAX,
        stall_timeout: Duration::MAX,
        is_wanted: &|| true,
    }
}

/// Returns a producer that gives a reader no time.
fn impatient<'a>(dir: &'a Path, free_bytes: &'a dyn Fn() -> Option<u64>) -> Producer<'a> {
    let stall_timeout = Duration::from_millis(1);
    Producer { dir, slow_after: Duration::ZERO, stall_timeout, ..producer(free_bytes) }
}

/// Reads nothing until `producer` has closed its view, and then returns what a reader gets.
fn read_late(producer: &Producer<'_>, on_delivery: impl FnOnce()) -> Result<Vec<u8>, String> {
    let (mut delivered, mut bytes) = (None, Vec::new());
    let result = producer.run(&*engine().view().unwrap(), |db| {
        delivered = Some(db);
        on_delivery();
    });
    let read = delivered.unwrap().read_to_end(&mut bytes).map_err(|error| error.to_string());
    assert_eq!(read.as_ref().err(), result.err().map(|error| error.to_string()).as_ref());
    read.map(|_| bytes)
}

#[test]
fn a_reader_that_keeps_up_needs_no_file() {
    for form in FORMS {
        let check = move |mut db: Database| {
            let (expected, mut read) = (expected(form), Vec::new());
            db.read_to_end(&mut read).unwrap();
            assert!(read == expected);
            let size = if form == Form::HeadLast { 4 * MIB } else { expected.len() as u64 };
            assert_eq!(db.size, size);
        };
        let (producer, mut reader) = (Producer { form, ..producer(&|| None) }, None);
        let deliver = |db| reader = Some(thread::spawn(move || check(db)));
        producer.run(&*engine().view().unwrap(), deliver).unwrap();
        reader.unwrap().join().unwrap();
    }
}

#[test]
fn a_reader_that_pauses_keeps_no_view_open() {
    let dir = tempfile::tempdir().unwrap();
    for form in FORMS {
        let producer = Producer { form, ..impatient(dir.path(), &|| None) };
        assert!(read_late(&producer, || ()).unwrap() == expected(form));
    }
}

#[test]
fn a_reader_keeps_no_view_open_once_the_engine_has_grown() {
    let (dir, size) = (tempfile::tempdir().unwrap(), Cell::new(4 * MIB));
    let engine_bytes = &|| size.get();
    let producer = Producer { dir: dir.path(), engine_bytes, ..producer(&|| None) };
    let grow = || size.set(5 * MIB + writer::GROWTH_BYTES);
    assert!(read_late(&producer, grow).unwrap() == expected(Form::File));
}

#[test]
fn without_room_or_a_permit_a_stream_is_given_up_if_its_reader_stalls() {
    let dir = tempfile::tempdir().unwrap();
    let stalls = |producer: &Producer<'_>| {
        let error = read_late(producer, || ()).err().unwrap();
        assert!(error.contains("has stalled"), "{error}");
    };
    for free in [RESERVE_BYTES + MIB, 90 * MIB, 0] {
        stalls(&impatient(dir.path(), &|| Some(free)));
    }
    for permit in [None, Some(Arc::new(AtomicBool::new(true)) as Arc<dyn Permit>)] {
        stalls(&Producer { permit: Cell::new(permit), ..impatient(dir.path(), &|| None) });
    }
    assert!(read_late(&impatient(dir.path(), &|| Some(RESERVE_BYTES + 4 * MIB)), || ()).is_ok());
}

#[test]
fn a_temporary_file_needs_its_permit_until_it_is_read() {
    let (dir, permit) = (tempfile::tempdir().unwrap(), Arc::new(AtomicBool::new(false)));
    let producer =
        Producer { permit: Cell::new(Some(permit.clone())), ..impatient(dir.path(), &|| None) };
    let mut spooled = None;
    producer.run(&*engine().view().unwrap(), |db| spooled = Some(db)).unwrap();
    let mut db = spooled.unwrap();
    assert!(!db.is_revoked());
    permit.store(true, Ordering::Relaxed);
    assert!(db.is_revoked());
    assert_eq!(db.read_to_end(&mut Vec::new()).unwrap_err().kind(), ErrorKind::StorageFull);
    drop(db);
    assert_eq!(Arc::strong_count(&permit), 1);
}

#[test]
fn a_steady_but_slow_reader_counts_as_slow() {
    let slow_after = Duration::from_millis(250);
    // The writer asks for the engine's size while its queue is full, so the reader cannot catch up.
    let (is_full, turns) = std::sync::mpsc::sync_channel(1);
    let engine_bytes = &|| {
        is_full.try_send(()).ok();
        0
    };
    let read = move |mut db: Database| {
        while turns.recv().is_ok() && matches!(db.read_chunk(1 << 20), Ok(Some(_))) {
            thread::sleep(slow_after / 2);
        }
    };
    let producer = Producer { slow_after, engine_bytes, ..producer(&|| None) };
    let result =
        producer.run(&*engine().view().unwrap(), |db| drop(thread::spawn(move || read(db))));
    assert!(result.unwrap_err().to_string().contains("snapshot in /dev/null/snap"));
}

#[test]
fn a_temporary_file_that_runs_out_of_room_leaves_the_rest_to_the_stream() {
    let (dir, checks) = (tempfile::tempdir().unwrap(), Cell::new(None));
    let (start_reading, started) = std::sync::mpsc::channel();
    // After eight chunks in memory, the ninth check finds the queue full, the tenth begins the
    // file, and two chunks fit.
    let free = || {
        checks.set(checks.get().map(|checks: u32| checks + 1));
        if checks.get() < Some(13) {
            return Some(200 * MIB);
        }
        start_reading.send(()).ok();
        Some(RESERVE_BYTES)
    };
    let producer = Producer { stall_timeout: Duration::MAX, ..impatient(dir.path(), &free) };
    let mut reader = None;
    let deliver = |mut db: Database| {
        checks.set(Some(0));
        reader = Some(thread::spawn(move || {
            let mut bytes = Vec::new();
            started.recv().unwrap();
            db.read_to_end(&mut bytes).map(|_| bytes)
        }));
    };
    producer.run(&*engine().view().unwrap(), deliver).unwrap();
    assert!(reader.unwrap().join().unwrap().unwrap() == expected(Form::File));
}

#[test]
fn a_temporary_file_that_cannot_be_made_names_its_directory() {
    let error = read_late(&impatient(Path::new("/dev/null/snap"), &|| None), || ()).err().unwrap();
    assert!(error.starts_with("write database: snapshot in /dev/null/snap: "), "{error}");
}

#[test]
fn a_stream_is_given_up_only_if_it_holds_pages_that_writes_lack() {
    let outcome = |free: u64, grown: u64, unused: u64| {
        let (has_begun, is_full) = (Cell::new(false), Cell::new(false));
        let since_start = |mib| if has_begun.get() { (100 + mib) * MIB } else { 100 * MIB };
        let free = || Some(free * MIB);
        let producer = Producer {
            engine_bytes: &|| since_start(grown),
            unused_bytes: &|| since_start(unused),
            on_full: &|| is_full.set(true),
            stall_timeout: Duration::ZERO,
            ..producer(&free)
        };
        let error = read_late(&producer, || has_begun.set(true)).err().unwrap();
        assert!(
            error.contains(if is_full.get() { "down to 31 MiB" } else { "stalled" }),
            "{error}"
        );
        is_full.get()
    };
    assert!(outcome(31, 1, 1));
    assert!(!outcome(32, 40, 40), "writes have room");
    assert!(!outcome(31, 40, 0), "new data has filled the disk");
    assert!(!outcome(31, 0, 40), "writes have found free pages");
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
