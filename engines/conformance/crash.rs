//! Kills a writer with `kill -9` at random moments. The test binary spawns itself as the writer,
//! kills that process, and checks the files.
//!
//! The operations of batch `n`, and the content of all tables after it, are derived from `n` alone.
//! The checker therefore needs only the batch number that it finds in the engine.

use std::io::{BufRead, BufReader, Write, stdout};
use std::ops::{ControlFlow, Range};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use bytes::Bytes;
use engine_api::{About, Batch, Durability, Engine, EngineExt, Survives, Table};
use engine_powerloss::mark;
use engine_shared::reclaim::BETWEEN_SLICES;

use crate::Rng;
use crate::cases::{Rows, all_rows, revision_key};
use crate::seeds::{crash_rounds, each_seed, number};
use crate::spawn::spawning;

const ROUNDS: u64 = 15;
const DIR: &str = "ENGINE_CRASH_DIR";
const RECLAIMS: &str = "ENGINE_CRASH_RECLAIMS";
/// If this is set, the writer shrinks the engine after its batches.
pub(crate) const SHRINKS: &str = "ENGINE_CRASH_SHRINKS";
const BATCHES: &str = "ENGINE_CRASH_BATCHES";

/// The writer's messages, each followed by a batch number: the last batch found on opening, the
/// batch about to be committed, and a batch that the engine guarantees to keep.
pub(crate) const OPEN: &str = "open";
pub(crate) const BEGUN: &str = "begun";
pub(crate) const KEPT: &str = "kept";
/// The message before a shrink, with the last batch.
pub(crate) const SHRINK: &str = "shrink";

/// Returns the batches whose rows still exist after batch `n`. The rows of older batches have been
/// deleted.
fn live(n: u64) -> Range<u64> {
    n.saturating_sub(39).max(1)..n + 1
}

fn rows_of(n: u64) -> Rows {
    let mut rng = Rng::new(n);
    // A heavy batch overflows a small cache even in an engine that stores large values separately.
    let is_heavy = rng.one_in(40);
    (0..1 + rng.below(if is_heavy { 480 } else { 60 }))
        .map(|sub| {
            let len = match rng.below(1_000) {
                // This overflows a small cache, so that pages are written out before a durable
                // commit forces it.
                0 => rng.below(800_000),
                1..20 => 10_000,
                20..30 => 17_000 + rng.below(20_000),
                _ if is_heavy => 1900,
                _ => rng.below(300),
            } as usize;
            (revision_key(n, sub), rng.bytes(len).into())
        })
        .collect()
}

/// Returns the key that batch `n` overwrites.
fn slot(n: u64) -> Bytes {
    Bytes::from(format!("slot {}", n % 7))
}

pub(crate) fn batch(n: u64) -> Batch {
    let mut batch = Batch::default();
    for (key, value) in rows_of(n) {
        batch.put(Table::Key, key, value);
    }
    if let Some(old) = live(n - 1).next().filter(|old| !live(n).contains(old)) {
        for (key, _) in rows_of(old) {
            batch.delete(Table::Key, key);
        }
    }
    batch.put(Table::Lease, slot(n), n.to_string());
    batch.put(Table::Meta, "n", n.to_be_bytes().to_vec());
    batch
}

fn durability(n: u64) -> Durability {
    if Rng::new(!n).one_in(4) { Durability::Durable } else { Durability::Buffered }
}

/// Checks that the engine holds exactly the state after some batch, and returns that batch's
/// number.
pub(crate) fn check(engine: &impl Engine, context: &str) -> u64 {
    let view = engine.view().unwrap();
    let Some(n) = view.get(Table::Meta, b"n").unwrap() else {
        for table in Table::ALL {
            assert!(all_rows(&*view, table).is_empty(), "{context}: rows without a number");
        }
        return 0;
    };
    let n = u64::from_be_bytes(n[..].try_into().expect("8 bytes"));
    let expected: Rows = live(n).flat_map(rows_of).collect();
    assert!(all_rows(&*view, Table::Key) == expected, "{context}: batch {n} is not whole");
    let mut slots: Rows =
        (n.saturating_sub(6).max(1)..=n).map(|n| (slot(n), Bytes::from(n.to_string()))).collect();
    slots.sort();
    assert!(all_rows(&*view, Table::Lease) == slots, "{context}: slots differ after batch {n}");
    n
}

/// Whether the engine guarantees that the acknowledged batch `n` survives `crash`.
fn outlives(about: &About, n: u64, crash: Survives) -> bool {
    let survives = match durability(n) {
        Durability::Durable => about.durable_survives,
        Durability::Buffered => about.buffered_survives,
    };
    survives >= crash
}

/// The process that crashes. It commits batches in a loop and reports the number of each
/// acknowledged batch: on stdout if the engine guarantees that the batch survives a kill, and as a
/// trace mark if the batch survives a power loss. If no parent process has passed a directory, it
/// prints a notice and returns.
pub fn writer<E: Engine>(open: impl Fn(&Path) -> E) {
    let Some(dir) = std::env::var_os(DIR).map(PathBuf::from) else {
        eprintln!("this test is a process that another test starts");
        return;
    };
    let engine = Arc::new(open(&dir));
    let first = check(&*engine, "at the writer's start") + 1;
    mark(format!("{OPEN} {}", first - 1).as_bytes());
    let end = number(BATCHES).map_or(u64::MAX, |batches| first + batches);
    let done = AtomicBool::new(false);
    thread::scope(|scope| {
        scope.spawn(|| {
            for _ in 0..number(RECLAIMS).unwrap_or(0) {
                if done.load(Ordering::Relaxed) {
                    break;
                }
                engine.reclaim().unwrap();
            }
        });
        (first..end).for_each(|n| commit(&*engine, n));
        done.store(true, Ordering::Relaxed);
    });
    if number(SHRINKS).is_some() {
        shrink(&engine, end);
    }
}

fn commit(engine: &impl Engine, n: u64) {
    mark(format!("{BEGUN} {n}").as_bytes());
    engine.commit(&batch(n), durability(n)).unwrap();
    if outlives(engine.about(), n, Survives::PowerLoss) {
        mark(format!("{KEPT} {n}").as_bytes());
    }
    if outlives(engine.about(), n, Survives::Kill) {
        let mut out = stdout().lock();
        writeln!(out, "\n{KEPT} {n}").and_then(|()| out.flush()).unwrap();
    }
}

/// Shrinks beside commits from batch `next` on, views and a scrub, and then once more alone.
fn shrink<E: Engine>(engine: &Arc<E>, mut next: u64) {
    mark(format!("{SHRINK} {}", next - 1).as_bytes());
    let (done, committer, mut rng) = (AtomicBool::new(false), engine.clone(), Rng::new(next));
    BETWEEN_SLICES.set(Some(Box::new(move || {
        if rng.one_in(3) {
            commit(&*committer, next);
            next += 1;
        }
    })));
    thread::scope(|scope| {
        scope.spawn(|| {
            while !done.load(Ordering::Relaxed) {
                check(&**engine, "during a shrink");
                engine.scrub(&mut |_| ControlFlow::Continue(())).unwrap();
            }
        });
        let shrunk = engine.shrink(false);
        done.store(true, Ordering::Relaxed);
        shrunk.unwrap();
    });
    BETWEEN_SLICES.set(None);
    engine.shrink(true).unwrap();
}

/// Returns a command that runs the test `crash_writer` of `module` on `dir`. The writer commits
/// `batches` batches, or runs until killed if `None`, and concurrently reclaims space `reclaims`
/// times.
pub(crate) fn writer_command(
    module: &str,
    dir: &Path,
    batches: Option<u64>,
    reclaims: u64,
) -> Command {
    // The test harness omits the crate name from test names.
    let (_, module) = module.split_once("::").expect("a module below the crate");
    let mut command = Command::new(std::env::current_exe().expect("the test binary's path"));
    command
        .args([&format!("{module}::crash_writer"), "--exact", "--ignored", "--nocapture"])
        .env(DIR, dir)
        .env(RECLAIMS, reclaims.to_string())
        .stdin(Stdio::null());
    if let Some(batches) = batches {
        command.env(BATCHES, batches.to_string());
    }
    command
}

/// A writer process that is killed on drop, so that it does not outlive a failed test.
struct Writer(Child);

impl Drop for Writer {
    fn drop(&mut self) {
        // Usually the writer has already exited, and both calls fail.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Repeatedly starts a writer, kills it and checks the engine. `module` is the module of the test
/// `crash_writer`.
pub fn kill_keeps_what_was_acknowledged<E: Engine>(module: &str, open: impl Fn(&Path) -> E) {
    each_seed([1], |seed| kill_repeatedly(seed, module, &open));
}

fn kill_repeatedly<E: Engine>(seed: u64, module: &str, open: &impl Fn(&Path) -> E) {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let mut rng = Rng::new(seed);
    let rounds = crash_rounds(ROUNDS);
    let mut batches = 0;
    for round in 0..rounds {
        // Two rounds in three run reclaims, so that kills hit every step of a reclaim.
        let reclaims = if round % 3 == 0 { 0 } else { u64::MAX };
        let mut command = writer_command(module, dir.path(), None, reclaims);
        command.stdout(Stdio::piped());
        let (mut child, mut lines) = spawning(|| {
            let mut child = Writer(command.spawn().expect("the test binary starts again"));
            let stdout = child.0.stdout.take().expect("a pipe");
            let mut lines = BufReader::new(stdout).lines();
            // The first line of output comes from the test harness.
            let _greeting = lines.next();
            (child, lines)
        });
        let mut acknowledged = 0;
        let mut note = |line: &str| {
            if let Some(n) = line.strip_prefix(KEPT) {
                acknowledged = n.trim_start().parse().expect("a number");
                true
            } else {
                false
            }
        };
        // Let the writer make some progress, then kill it at a random point within a commit.
        let mut wanted = rng.below(12);
        let moment = Duration::from_micros(rng.below(8_000));
        while wanted > 0 {
            let Some(Ok(line)) = lines.next() else {
                let status = child.0.wait();
                panic!("seed {seed}, round {round}: the writer ended by itself: {status:?}");
            };
            wanted -= u64::from(note(&line));
        }
        thread::sleep(moment);
        child.0.kill().expect("the writer is still there");
        // The lines that the writer printed just before it died count too.
        for line in lines.map_while(Result::ok) {
            note(&line);
        }
        let status = child.0.wait().expect("the writer has ended");
        assert!(!status.success(), "seed {seed}, round {round}: the writer was not killed");

        let context = format!("seed {seed}, round {round}");
        let engine = open(dir.path());
        let found = check(&engine, &context);
        assert!(
            found >= acknowledged && found >= batches,
            "{context}: batch {found} is the last, {acknowledged} was acknowledged as kept, \
             {batches} was there before"
        );
        eprintln!("{context}: {acknowledged} was acknowledged, {found} is there");
        batches = found;
    }
    assert!(batches >= rounds, "seed {seed}: only {batches} batches in all rounds");
}
