//! Builds a disk image that a power loss could have left behind.
//!
//! The page cache and the disk are replayed side by side. Every change reaches the cache. A change
//! reaches the disk if a sync made it durable, and otherwise at random. Sectors are copied to the
//! disk *as they are in the cache at that moment*, so each sector on disk holds a version that it
//! had since its last sync, never a mix of versions.

use std::collections::{BTreeMap, HashMap};
use std::fs::{self, File};
use std::io;
use std::path::Path;

use crate::Rng;
use crate::log::{Event, Kind, Log, Name, Node, ROOT, Scope};
use crate::sparse::{SECTOR, SparseFile};

/// What happens to unsynced directory changes (create, rename, remove) in a power loss.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Metadata {
    /// The guarantees of POSIX. Syncing a directory makes its entries durable, but syncing a file
    /// does not. Any subset of the unsynced changes may survive. A rename is atomic.
    Posix,
    /// The guarantees of a journalling file system (ext4 in ordered mode, XFS). Directory changes
    /// reach the disk in order, and any sync makes all earlier ones durable.
    Journaled,
}

/// Counts the unsynced changes by outcome.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct WriteOutcomes {
    pub kept: usize,
    pub torn: usize,
    pub lost: usize,
}

impl WriteOutcomes {
    /// The number of changes that could be lost.
    pub fn all(self) -> usize {
        self.kept + self.torn + self.lost
    }
}

/// Selects which unsynced changes are lost. It is drawn anew for each image, because some bugs only
/// show if almost all changes are lost, and others if almost none are.
enum LossPolicy {
    /// Each change is lost with this probability, in eighths.
    Lose(u64),
    /// All changes but one reach the disk.
    LoseOne(usize),
    /// A single change reaches the disk.
    KeepOne(usize),
    /// Changes reach the disk in order. This change and all later ones are lost.
    LoseFrom(usize),
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum WriteOutcome {
    Durable,
    Kept,
    Torn,
    Lost,
}

impl Log {
    /// Writes a disk image that a power loss at `cut` could have left into the empty directory
    /// `into`.
    ///
    /// # Panics
    /// If `cut` is not one of [`Log::cuts`].
    pub fn image(
        &self,
        cut: usize,
        rng: &mut Rng,
        metadata: Metadata,
        into: &Path,
    ) -> io::Result<WriteOutcomes> {
        assert!(self.cuts().contains(&cut), "a cut at {cut} is not within {:?}", self.cuts());
        let outcomes = self.outcomes(cut, rng, metadata);
        let disk = self.replay(&outcomes, rng);
        store(&self.kinds, &disk, ROOT, into)?;
        let count = |outcome| outcomes.iter().filter(|(_, f)| *f == outcome).count();
        Ok(WriteOutcomes {
            kept: count(WriteOutcome::Kept),
            torn: count(WriteOutcome::Torn),
            lost: count(WriteOutcome::Lost),
        })
    }

    /// Returns the changes that had begun at `cut`, each with its outcome.
    fn outcomes(
        &self,
        cut: usize,
        rng: &mut Rng,
        metadata: Metadata,
    ) -> Vec<(usize, WriteOutcome)> {
        let is_change = |at: &usize| {
            matches!(
                self.events.get(*at),
                Some(Event::Write { .. } | Event::Resize { .. } | Event::Names(_))
            )
        };
        let durable = DurableEvents::at(self, cut);
        let mut outcomes: Vec<(usize, WriteOutcome)> = (0..=cut)
            .filter(is_change)
            .map(|at| {
                let durable = at < cut && durable.covers(at, &self.events[at], metadata);
                (at, if durable { WriteOutcome::Durable } else { WriteOutcome::Lost })
            })
            .collect();
        let at_stake: Vec<usize> =
            (0..outcomes.len()).filter(|&place| outcomes[place].1 == WriteOutcome::Lost).collect();
        if at_stake.is_empty() {
            return outcomes;
        }
        let one = rng.below(at_stake.len() as u64) as usize;
        let loss_policy = match rng.below(8) {
            0 => LossPolicy::LoseOne(one),
            1 => LossPolicy::KeepOne(one),
            2 => LossPolicy::LoseFrom(one),
            3 => LossPolicy::Lose(0),
            4 => LossPolicy::Lose(8),
            _ => LossPolicy::Lose(1 + rng.below(7)),
        };
        let tears = !rng.one_in(3);
        for (n, &place) in at_stake.iter().enumerate() {
            let lost = match loss_policy {
                LossPolicy::Lose(eighths) => rng.below(8) < eighths,
                LossPolicy::LoseOne(one) => n == one,
                LossPolicy::KeepOne(one) => n != one,
                LossPolicy::LoseFrom(one) => n >= one,
            };
            let (at, outcome) = &mut outcomes[place];
            let torn = match (&self.events[*at], &loss_policy) {
                (Event::Write { data, .. }, _) if data.len() as u64 <= SECTOR => false,
                (Event::Write { .. }, LossPolicy::Lose(0 | 8)) => false,
                (Event::Write { .. }, LossPolicy::Lose(_)) => tears && rng.one_in(2),
                (Event::Write { .. }, LossPolicy::LoseOne(one) | LossPolicy::LoseFrom(one)) => {
                    tears && n == *one
                }
                _ => false,
            };
            *outcome = match (torn, lost) {
                (true, _) => WriteOutcome::Torn,
                (false, true) => WriteOutcome::Lost,
                (false, false) => WriteOutcome::Kept,
            };
        }
        self.keep_order_of_metadata(&mut outcomes, metadata, rng);
        outcomes
    }

    /// Removes impossible combinations. No file system loses a truncation but keeps a later change
    /// to the same file, because later writes do not go to the truncated blocks.
    fn keep_order_of_metadata(
        &self,
        outcomes: &mut [(usize, WriteOutcome)],
        metadata: Metadata,
        rng: &mut Rng,
    ) {
        let mut written: HashMap<Node, bool> = HashMap::new();
        for (at, outcome) in outcomes.iter_mut().rev() {
            match &self.events[*at] {
                Event::Resize { file, from, to } => {
                    let later = written.entry(*file).or_default();
                    if *later && to < from && *outcome == WriteOutcome::Lost {
                        *outcome = WriteOutcome::Kept;
                    }
                    *later |= *outcome != WriteOutcome::Lost;
                }
                Event::Write { file, .. } => {
                    *written.entry(*file).or_default() |= *outcome != WriteOutcome::Lost;
                }
                _ => {}
            }
        }
        if metadata == Metadata::Journaled {
            let names: Vec<usize> = (0..outcomes.len())
                .filter(|&place| {
                    outcomes[place].1 != WriteOutcome::Durable
                        && matches!(self.events[outcomes[place].0], Event::Names(_))
                })
                .collect();
            let kept = rng.below(names.len() as u64 + 1) as usize;
            for (n, place) in names.into_iter().enumerate() {
                outcomes[place].1 = if n < kept { WriteOutcome::Kept } else { WriteOutcome::Lost };
            }
        }
    }

    fn replay(&self, outcomes: &[(usize, WriteOutcome)], rng: &mut Rng) -> Disk {
        let mut cache: HashMap<Node, SparseFile> = HashMap::new();
        let mut disk = Disk::default();
        for &(at, outcome) in outcomes {
            match &self.events[at] {
                Event::Write { file, offset, data, .. } => {
                    let cache = cache.entry(*file).or_default();
                    cache.write(*offset, data);
                    let end = offset + data.len() as u64;
                    let disk = disk.files.entry(*file).or_default();
                    let mut start = *offset;
                    while start < end {
                        let reaches = match outcome {
                            WriteOutcome::Durable | WriteOutcome::Kept => true,
                            WriteOutcome::Torn => rng.one_in(2),
                            WriteOutcome::Lost => false,
                        };
                        if reaches {
                            disk.copy_sector(cache, start);
                        }
                        start += SECTOR - start % SECTOR;
                    }
                    // The new file length can reach the disk before the data does.
                    if matches!(outcome, WriteOutcome::Torn | WriteOutcome::Lost)
                        && end > disk.len()
                        && end <= cache.len()
                        && rng.one_in(4)
                    {
                        disk.resize(end);
                    }
                }
                Event::Resize { file, to, .. } => {
                    cache.entry(*file).or_default().resize(*to);
                    if outcome != WriteOutcome::Lost {
                        disk.files.entry(*file).or_default().resize(*to);
                    }
                }
                Event::Names(names) if outcome != WriteOutcome::Lost => {
                    for (name, node) in names {
                        disk.name(name, *node);
                    }
                }
                _ => {}
            }
        }
        disk
    }
}

/// The events that are durable at a crash point, because a sync covering them had completed.
struct DurableEvents<'a> {
    /// For each node, the event index below which its events are durable.
    nodes: HashMap<Node, usize>,
    all: usize,
    /// The event index at which the latest completed sync of any kind began.
    journal: usize,
    ranges: Vec<(usize, &'a Scope)>,
}

impl<'a> DurableEvents<'a> {
    fn at(log: &'a Log, cut: usize) -> Self {
        let mut durable =
            DurableEvents { nodes: HashMap::new(), all: 0, journal: 0, ranges: Vec::new() };
        for event in &log.events[..cut] {
            let Event::SyncEnd(began) = event else {
                continue;
            };
            durable.journal = durable.journal.max(*began);
            match &log.events[*began] {
                Event::SyncBegin(Scope::Node(node)) => {
                    let reach = durable.nodes.entry(*node).or_default();
                    *reach = (*reach).max(*began);
                }
                Event::SyncBegin(Scope::All) => durable.all = durable.all.max(*began),
                Event::SyncBegin(range) => durable.ranges.push((*began, range)),
                other => unreachable!("a sync began at {other:?}"),
            }
        }
        durable
    }

    fn covers(&self, at: usize, event: &Event, metadata: Metadata) -> bool {
        let node = |node: &Node| self.nodes.get(node).is_some_and(|reach| at < *reach);
        at < self.all
            || match event {
                Event::Write { file, offset, data, durable } => {
                    let end = offset + data.len() as u64;
                    *durable
                        || node(file)
                        || self.ranges.iter().any(|(began, range)| {
                            matches!(range, Scope::Range { file: f, from, to }
                                if f == file && from <= offset && end <= *to && at < *began)
                        })
                }
                Event::Resize { file, .. } => node(file),
                Event::Names(names) => {
                    names.iter().any(|(name, _)| node(&name.dir))
                        || (metadata == Metadata::Journaled && at < self.journal)
                }
                _ => false,
            }
    }
}

#[derive(Default)]
struct Disk {
    files: HashMap<Node, SparseFile>,
    dirs: HashMap<Node, BTreeMap<std::ffi::OsString, Node>>,
}

impl Disk {
    fn name(&mut self, name: &Name, node: Option<Node>) {
        let names = self.dirs.entry(name.dir).or_default();
        match node {
            Some(node) => names.insert(name.name.clone(), node),
            None => names.remove(&name.name),
        };
    }
}

/// Writes the directory `node` with its files and subdirectories.
fn store(kinds: &[Kind], disk: &Disk, node: Node, into: &Path) -> io::Result<()> {
    for (name, child) in disk.dirs.get(&node).into_iter().flatten() {
        let path = into.join(name);
        match kinds[child.0 as usize] {
            Kind::Dir => {
                fs::create_dir(&path)?;
                store(kinds, disk, *child, &path)?;
            }
            Kind::File => {
                let file = File::create_new(&path)?;
                if let Some(content) = disk.files.get(child) {
                    content.store(&file)?;
                }
            }
        }
    }
    Ok(())
}
