//! Injects storage damage. A fault does nothing if the machine has no data that it may damage.

use std::fmt::Debug;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use engine_api::Table;
use fastrand::Rng;
use quorate_core::repair::DamageKind;
use quorate_core::repair::progress::Position;
use quorate_core::types::{Index, MemberId, Term};
use quorate_core::wal::SegmentName;
use quorate_storage::disk::{Disk, MemDisk, read_file};
use quorate_storage::wal;

use super::limits;
use crate::engine::RowFault;
use crate::machine::{DATA_DIR, ENGINE_DIR, Loss, SNAP_DIR, Volume, WAL_DIR};
use crate::scenario::age;
use crate::world::World;

/// Takes note of a fault that justifies a finding of `kind`.
pub fn note(world: &World, at: usize, kind: DamageKind, what: &'static str, place: impl Debug) {
    world.count(what);
    let machine = &mut world.machines.borrow_mut()[at];
    world.count(match machine.process {
        Some(_) => "damage in a running member",
        None => "damage in a stopped member",
    });
    let record = &mut machine.damage;
    (record.worst, record.scrubs) = (record.worst.max(Some(kind)), 0);
    record.faults.push(format!("{:?} {what} {place:?}", age()));
}

/// Damages a row of any table, or one of the checksums.
pub fn row(world: &World, random: &mut Rng, at: usize) {
    let Some(rows) = limits::checked_rows(world, at) else { return };
    // The keys count thrice.
    let tables = Table::ALL.into_iter().chain([Table::Key; 2]).map(|table| (table, rows.of(table)));
    let tables: Vec<_> = tables.filter(|(_, rows)| !rows.is_empty()).collect();
    let Some((mut table, all)) = random.choice(tables) else { return };
    let (mut key, value) = random.choice(all).expect("the table has rows");
    let (what, fault) = match (random.u32(0..6), random.choice(rows.stale())) {
        (0, Some(stale)) => {
            (table, key) = (stale.0, stale.1);
            ("fault: row stale", RowFault::Value(stale.2))
        }
        (1, _) => ("fault: row missing", RowFault::Missing),
        (2, _) => ("fault: row unreadable", RowFault::Unreadable),
        (3 | 4, _) if !value.is_empty() => {
            ("fault: row value flipped", RowFault::Value(flipped(&value, random)))
        }
        _ => {
            rows.damage(table, flipped(&key, random), RowFault::Value(value));
            ("fault: row key flipped", RowFault::Missing)
        }
    };
    note(world, at, DamageKind::Engine, what, (table, &key));
    rows.damage(table, key, fault);
}

fn flipped(bytes: &[u8], random: &mut Rng) -> Bytes {
    let mut changed = bytes.to_vec();
    changed[random.usize(0..bytes.len())] ^= 1 << random.u32(0..8);
    changed.into()
}

/// Stops the member, and removes its engine.
pub fn lose_engine(world: &World, at: usize) {
    world.crash(at, false);
    disk(world, at).lose(Path::new(ENGINE_DIR));
    note(world, at, DamageKind::Engine, "fault: engine lost", ());
}

/// Damages the synced part of the WAL, mostly in its last segment.
pub fn wal(world: &World, random: &mut Rng, at: usize) {
    let (disk, dir) = (disk(world, at), Path::new(WAL_DIR));
    let Some(synced) = limits::synced(&disk) else { return };
    let names = disk.list(dir).unwrap_or_default();
    let names = names.iter().filter_map(|name| SegmentName::parse(name));
    let names: Vec<_> = names.filter(|name| name.seq <= synced.segment.seq).collect();
    let Some(name) = (if random.bool() { names.last() } else { random.choice(&names) }) else {
        return;
    };
    let end = if *name == synced.segment { synced.offset as usize } else { usize::MAX };
    let (fault, what) = match random.u32(0..6) {
        // To lose the only segment is a wipe.
        0 if names.len() > 1 || (world.is_down(at) && limits::may_wipe(world, at)) => {
            (FileFault::Missing, "fault: WAL segment missing")
        }
        1 => (FileFault::Zeroed, "fault: WAL block zeroed"),
        2 => (FileFault::Cut, "fault: WAL cut"),
        3 => (FileFault::Unreadable, "fault: WAL unreadable"),
        _ => (FileFault::Flipped, "fault: WAL bit flipped"),
    };
    let path = dir.join(name.to_string());
    let Some(offset) = fault.strike(&disk, random, &path, end) else { return };
    note(world, at, DamageKind::Wal, what, (path, offset));
    if fault == FileFault::Missing && names.len() == 1 {
        lose(world, at, Loss::Wiped);
    }
}

/// Damages the newest snapshot, its copy, a received database or the saved index: one of them, or
/// all.
pub fn snapshot(world: &World, random: &mut Rng, at: usize) {
    use FileFault::{Cut, Flipped, Missing, Unreadable, Zeroed};
    let (disk, dir) = (disk(world, at), Path::new(SNAP_DIR));
    let names = disk.list(dir).unwrap_or_default();
    let newest =
        |suffix: &str| {
            Some(dir.join(
                names.iter().rfind(|name| name.ends_with(suffix) && !name.starts_with("tmp"))?,
            ))
        };
    let mut paths: Vec<PathBuf> = [".snap", ".snap.db"].into_iter().filter_map(newest).collect();
    paths.extend(
        ["member/snap.copy", "member/engine.index"].map(|name| Path::new(DATA_DIR).join(name)),
    );
    random.shuffle(&mut paths);
    if random.bool() {
        paths.truncate(1);
    }
    for path in paths {
        let fault = [Flipped, Zeroed, Cut, Missing, Unreadable][random.usize(0..5)];
        if let Some(offset) = fault.strike(&disk, random, &path, usize::MAX) {
            note(
                world,
                at,
                DamageKind::Engine,
                "fault: snapshot file damaged",
                (fault, path, offset),
            );
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum FileFault {
    Flipped,
    Zeroed,
    Cut,
    Missing,
    Unreadable,
}

impl FileFault {
    /// Damages the data of a file before `end`, and returns where.
    fn strike(self, disk: &MemDisk, random: &mut Rng, path: &Path, end: usize) -> Option<usize> {
        let content = read_file(disk, path).ok()?;
        let last = content.iter().take(end).rposition(|byte| *byte != 0)?;
        // The head of a file and its last record are special.
        let at = match random.u32(0..4) {
            0 => random.usize(0..=last.min(200)),
            1 => random.usize(last.saturating_sub(200)..=last),
            _ => random.usize(0..=last),
        };
        let (bit, block) = (1_u8 << random.u32(0..8), if random.bool() { 512 } else { 4096 });
        match self {
            Self::Flipped => disk.damage(path, |bytes| {
                bytes.iter_mut().skip(at).take(1).for_each(|byte| *byte ^= bit)
            }),
            Self::Zeroed => disk.damage(path, |bytes| {
                bytes.iter_mut().skip(at - at % block).take(block).for_each(|byte| *byte = 0)
            }),
            Self::Cut => disk.damage(path, |bytes| bytes.truncate(at)),
            Self::Missing => disk.lose(path),
            Self::Unreadable => disk.fail_reads(path, Some(at as u64)),
        }
        Some(at)
    }
}

/// A snapshot of a sound member's volume.
pub struct Backup {
    volume: Volume,
    pub(super) log_end: Position,
    /// The members of its time.
    pub(super) members: Vec<MemberId>,
}

impl Backup {
    pub fn take(world: &World, at: usize) -> Option<Backup> {
        let machine = &world.machines.borrow()[at];
        if machine.damage.worst.is_some() || !world.replacing.borrow().is_empty() {
            return None;
        }
        let volume = machine.copy(&mut world.fork(), true).ok()?;
        let log = wal::read(&volume.disk, Path::new(WAL_DIR), wal::newest).ok()?;
        let term = log.entries.last().map_or(log.start.term(), |entry| entry.term);
        let log_end = Position { term: Term(term), index: Index(log.last_index) };
        let members = world.machines.borrow().iter().filter_map(|machine| machine.id).collect();
        Some(Backup { volume, log_end, members })
    }
}

/// Stops the member, and gives it an empty volume.
pub fn wipe(world: &World, at: usize) {
    lose(world, at, Loss::Wiped);
    world.machines.borrow_mut()[at].mount(Volume::default());
    note(world, at, DamageKind::Wal, "fault: directory wiped", ());
}

/// Stops the member, and gives it an old volume.
pub fn roll_back(world: &World, at: usize, backup: Backup) {
    lose(world, at, Loss::RolledBack);
    world.machines.borrow_mut()[at].mount(backup.volume);
    note(world, at, DamageKind::Wal, "fault: directory rolled back", backup.log_end);
}

pub(crate) fn lose(world: &World, at: usize, loss: Loss) {
    world.crash(at, false);
    // These messages carry older reports than new connections would.
    world.network.reset(at);
    let record = &mut world.machines.borrow_mut()[at].damage;
    (record.loss, record.knows_of_loss) = (Some(loss), false);
}

/// The present disk of a machine. Each crash makes another.
pub fn disk(world: &World, at: usize) -> MemDisk {
    world.machines.borrow()[at].disk.clone()
}
