//! Simulates power loss at random points. A writer is traced, and disk images are built from its
//! synced writes and parts of its unsynced writes. On each image, the engine must find everything
//! that it had guaranteed to keep.
//!
//! A life is one run of the writer. Many images are built from its trace, and the next life starts
//! on one of them. This also covers power loss during, and soon after, the recovery from an earlier
//! loss.

use std::io::Read;
use std::path::Path;
use std::process::{Command, Stdio};
use std::thread;

use engine_api::{Durability, Engine, EngineExt};
use engine_powerloss::{Log, Metadata, trace};
use tempfile::TempDir;

use crate::Rng;
use crate::crash::{BEGUN, KEPT, OPEN, SHRINK, SHRINKS, batch, check, writer_command};
use crate::seeds::{crash_rounds, each_seed};
use crate::spawn::spawning;

const ROUNDS: u64 = 30;

/// The number of disk images checked per run of the writer.
const ROUNDS_PER_LIFE: u64 = 10;

/// A crash point in the I/O trace, and the seed that picks which unsynced writes survive.
#[derive(Clone, Copy)]
struct Loss<'a> {
    log: &'a Log,
    cut: usize,
    seed: u64,
}

impl Loss<'_> {
    /// Builds the disk image, and returns the number of unsynced changes that could have been lost.
    fn build(&self, into: &Path) -> usize {
        // POSIX gives the weakest guarantees, so data that survives here also survives on a
        // journalling file system.
        let outcomes = self.log.image(self.cut, &mut Rng::new(self.seed), Metadata::Posix, into);
        outcomes.expect("a disk can be built").all()
    }

    /// Returns the batch number in the last `kind` message that the traced program logged before
    /// the crash point.
    fn last(&self, kind: &str) -> Option<u64> {
        let marks = self.log.marks().take_while(|(at, _)| *at < self.cut);
        marks.filter_map(|(_, mark)| number_in(mark, kind)).last()
    }
}

/// Saves the disk image if the test panics, because a multi-threaded trace cannot be reproduced
/// from a seed.
struct Evidence<'a>(Loss<'a>);

impl Drop for Evidence<'_> {
    fn drop(&mut self) {
        if thread::panicking() {
            let dir = temp_dir().keep();
            self.0.build(&dir);
            eprintln!("the disk as it was is in {}", dir.display());
        }
    }
}

fn temp_dir() -> TempDir {
    tempfile::tempdir().expect("a temporary directory")
}

fn number_in(mark: &[u8], kind: &str) -> Option<u64> {
    let number = std::str::from_utf8(mark).ok()?.strip_prefix(kind)?.trim_start();
    Some(number.parse().expect("a number in a mark"))
}

/// Traces writers, builds disk images and checks them. `module` is the module of the test
/// `crash_writer`.
pub fn power_loss_keeps_what_was_durable<E: Engine>(module: &str, open: impl Fn(&Path) -> E) {
    each_seed([1], |seed| lose_repeatedly(seed, module, &open));
}

fn lose_repeatedly<E: Engine>(seed: u64, module: &str, open: &impl Fn(&Path) -> E) {
    let mut rng = Rng::new(seed);
    let (mut disk, mut base) = (temp_dir(), 0);
    let (mut round, mut risky, mut kept) = (0, 0, 0);
    let rounds = crash_rounds(ROUNDS);
    while round < rounds {
        let log = live(seed, &mut rng, module, disk.path());
        for _ in 0..ROUNDS_PER_LIFE.min(rounds - round) {
            let loss = Loss { log: &log, cut: cut(&log, &mut rng), seed: rng.next_u64() };
            let context =
                format!("seed {seed}, round {round}, cut at {} of {:?}", loss.cut, log.cuts());
            let evidence = Evidence(loss);
            let image = temp_dir();
            risky += u64::from(loss.build(image.path()) > 0);
            let found = examine(loss, base, image.path(), open, &context);
            drop(evidence);
            kept += u64::from(loss.last(KEPT).is_some());
            round += 1;
            if round % ROUNDS_PER_LIFE == 0 {
                disk = temp_dir();
                loss.build(disk.path());
                base = found;
            }
        }
    }
    // Guard against rounds that tested nothing.
    assert!(risky >= rounds / 4, "something was at stake in {risky} of {rounds} losses only");
    assert!(kept >= rounds / 4, "only {kept} of {rounds} losses came after a durable commit");
}

/// Traces a shrink, and cuts the power before and after its syncs. With enough
/// `ENGINE_CRASH_ROUNDS`, it takes each of them.
pub fn power_loss_during_a_shrink_loses_nothing<E: Engine>(
    module: &str,
    open: impl Fn(&Path) -> E,
) {
    if open(temp_dir().path()).in_place().is_none() {
        return;
    }
    each_seed([1], |seed| {
        let (disk, mut rng) = (temp_dir(), Rng::new(seed));
        let mut command = writer_command(module, disk.path(), Some(50 + rng.below(40)), 0);
        command.env(SHRINKS, "1");
        let log = run(seed, command, disk.path());
        let began = log.marks().find(|(_, mark)| number_in(mark, SHRINK).is_some()).unwrap().0;
        let syncs = log.syncs().filter(|at| *at > began);
        let cuts = Vec::from_iter(syncs.flat_map(|at| [at, (at + 1).min(*log.cuts().end())]));
        assert!(cuts.len() > 40, "seed {seed}: the shrink has synced {} times", cuts.len() / 2);
        let stride = (cuts.len() / crash_rounds(ROUNDS / 2) as usize) | 1;
        for &cut in cuts.iter().rev().step_by(stride) {
            let (loss, image) = (Loss { log: &log, cut, seed: rng.next_u64() }, temp_dir());
            let _evidence = Evidence(loss);
            loss.build(image.path());
            examine(loss, 0, image.path(), &open, &format!("seed {seed}, cut at {cut}"));
        }
    });
}

/// Runs the writer once.
fn live(seed: u64, rng: &mut Rng, module: &str, disk: &Path) -> Log {
    let (batches, reclaims) = (5 + rng.below(40), rng.below(4));
    run(seed, writer_command(module, disk, Some(batches), reclaims), disk)
}

fn run(seed: u64, mut command: Command, disk: &Path) -> Log {
    command.stdout(Stdio::null()).stderr(Stdio::piped());
    let mut traced =
        spawning(|| trace(command, disk)).unwrap_or_else(|error| panic!("seed {seed}: {error}"));
    let mut error_text = String::new();
    let mut stderr = traced.stderr.take().expect("a pipe");
    stderr.read_to_string(&mut error_text).expect("what the writer says");
    let (log, status) = traced.wait().unwrap_or_else(|error| panic!("seed {seed}: {error}"));
    assert!(status.success(), "seed {seed}: the writer ended with {status}: {error_text}");
    assert!(log.syncs().next().is_some(), "seed {seed}: the writer has synced nothing");
    log
}

/// Picks a crash point. It can be anywhere, but is often while the engine is opening, during a
/// sync, or just after a commit was acknowledged.
fn cut(log: &Log, rng: &mut Rng) -> usize {
    let places = |kind| -> Vec<usize> {
        log.marks()
            .filter(|(_, mark)| number_in(mark, kind).is_some())
            .map(|(at, _)| at + 1)
            .collect()
    };
    let chosen: Vec<usize> = match rng.below(8) {
        0 => vec![*log.cuts().end()],
        1 => (*log.cuts().start()..places(OPEN)[0]).collect(),
        2 | 3 => places(KEPT),
        4 | 5 => log.syncs().collect(),
        _ => Vec::new(),
    };
    let chosen = if chosen.is_empty() { log.cuts().collect() } else { chosen };
    chosen[rng.below(chosen.len() as u64) as usize]
}

/// Opens the engine on a disk image, checks its content, and checks that it is still usable.
/// Returns the last batch found on opening. `base` is the last batch from before this run of the
/// writer.
fn examine<E: Engine>(
    loss: Loss<'_>,
    base: u64,
    disk: &Path,
    open: &impl Fn(&Path) -> E,
    context: &str,
) -> u64 {
    eprintln!("{context}");
    let engine = open(disk);
    let found = check(&engine, context);
    let kept = loss.last(KEPT).unwrap_or(0).max(base);
    let begun = loss.last(BEGUN).unwrap_or(0).max(base);
    assert!(found >= kept, "{context}: batch {found} is the last, {kept} was durable");
    assert!(found <= begun, "{context}: batch {found} is there, {begun} was the last to begin");
    // The recovered engine must accept new commits and make them durable.
    let last = found + 3;
    for n in found + 1..=last {
        engine.commit(&batch(n), Durability::Durable).unwrap();
    }
    if loss.seed.is_multiple_of(2) {
        engine.reclaim().unwrap();
    }
    assert_eq!(check(&engine, context), last, "{context}, after more commits");
    drop(engine);
    assert_eq!(check(&open(disk), context), last, "{context}, opened again");
    found
}
