//! Checks the backup's invariants after each request to the store: one chain of segments, no
//! unnecessary history, and no deletion of objects that the newest state needs.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use quorate_backup::frame::{Content, Frame};
use quorate_backup::store::MemoryStore;
use quorate_core::backup::layout::{HistoryId, LogName, Name, RECORDS};
use quorate_core::backup::records::{Beginning, Record};

use crate::machine::connection::Caller;
use crate::world::World;

/// All that was ever written to the store.
pub(super) struct Ledger {
    /// For each history, its start and the ends of its segments.
    ends: BTreeMap<HistoryId, BTreeSet<u64>>,
    /// Whether only one cluster ships, so that its log only grows.
    pub has_one_cluster: bool,
    /// Manifests that arrived behind a later snapshot. Retention may have taken their parts and
    /// their log.
    pub overtaken: BTreeSet<String>,
    /// Whether a fault has given a member a reason to begin again.
    may_have_gaps: bool,
}

/// The history of an object, and its name there.
pub(super) fn parse(name: &str) -> (HistoryId, Name) {
    let parsed =
        name.split_once('/').and_then(|(id, it)| Some((id.parse().ok()?, Name::parse(it)?)));
    parsed.unwrap_or_else(|| panic!("{name} is no name of a backup's object"))
}

fn contents(name: &str, object: &Bytes) -> impl Iterator<Item = Content> + use<> {
    let frames = Frame::all(&parse(name).0, name, object.clone());
    frames.unwrap_or_else(|bad| panic!("{bad}")).into_iter().map(|frame| frame.content)
}

/// For each history with a complete snapshot, the last entry that can be restored.
pub(super) fn restorable(store: &MemoryStore) -> BTreeMap<HistoryId, u64> {
    let objects = store.0.lock();
    let (mut reached, mut segments) = (BTreeMap::<HistoryId, u64>::new(), BTreeSet::new());
    for (name, object) in objects.iter().filter(|(name, _)| !name.starts_with(RECORDS)) {
        let (id, parsed) = parse(name);
        for content in contents(name, object) {
            match (parsed, content) {
                (_, Content::Segment(it)) => {
                    segments.insert((id.clone(), it.after.index, it.head.entry.index));
                }
                (Name::Snapshot(snapshot), Content::Snapshot(it))
                    if (0..it.parts).all(|n| objects.contains_key(&snapshot.part(n).of(&id))) =>
                {
                    // The newest comes last.
                    reached.insert(id.clone(), it.point.index);
                }
                _ => {}
            }
        }
    }
    for (id, after, last) in segments {
        if let Some(index) = reached.get_mut(&id).filter(|index| after <= **index) {
            *index = last.max(*index);
        }
    }
    reached
}

impl Ledger {
    pub fn new(has_small_backlog: bool) -> Self {
        let (ends, overtaken) = Default::default();
        Ledger { ends, has_one_cluster: true, overtaken, may_have_gaps: has_small_backlog }
    }

    /// The number of histories that were begun.
    pub fn histories(&self) -> usize {
        self.ends.len()
    }

    /// Checks a put that has just been carried out.
    pub fn put(
        &mut self,
        world: &World,
        store: &MemoryStore,
        from: Caller,
        name: &str,
        is_created: bool,
    ) -> Result<(), String> {
        let objects = store.0.lock();
        if name.starts_with(RECORDS) {
            return match Frame::first(name, objects[name].clone()).map(|frame| frame.content) {
                Ok(Content::Record(Record { begins: Some(it), .. })) if is_created => {
                    self.begin(world, from, it)
                }
                _ => Ok(()),
            };
        }
        let (id, parsed) = parse(name);
        let is_segment = matches!(parsed, Name::Log(LogName { level: 0, .. }));
        if !is_created {
            if is_segment {
                world.count("backup: segment lost its race");
            }
            return Ok(());
        }
        match contents(name, &objects[name]).next().expect("an object has a frame") {
            Content::Segment(segment) if is_segment => {
                let ends = self.ends.entry(id).or_default();
                if ends.last() == Some(&segment.after.index) {
                    ends.insert(segment.head.entry.index);
                } else if ends.contains(&segment.after.index) {
                    world.count("backup: segment took a merged name");
                } else {
                    return Err(format!(
                        "{name} forks its history, whose segments end at {ends:?}"
                    ));
                }
                let process = world.process(from.at);
                if process.is_some_and(|process| !process.access.member.is_leading()) {
                    world.count("backup: segment shipped by a follower");
                }
            }
            Content::Segment(_) => world.count("backup: segments merged"),
            Content::Snapshot(manifest) => {
                world.count("backup: snapshot saved");
                let index = manifest.point.index;
                if self.ends.get(&id).and_then(BTreeSet::last).is_none_or(|end| *end < index) {
                    return Err(format!("{name} is ahead of its history"));
                }
                let is_later = |other: &String| {
                    !other.starts_with(RECORDS)
                        && matches!(parse(other), (of, Name::Snapshot(it)) if of == id && it.point.index > index)
                };
                if objects.keys().any(is_later) {
                    self.overtaken.insert(name.to_owned());
                }
            }
            Content::Record(_) | Content::Origin(_) | Content::Rows { .. } | Content::Clock(_) => {}
            // Nothing here damages an object. Only the retention of another history can take one
            // away.
            Content::Check(check) if check.flaws > 0 && self.histories() == 1 => {
                return Err(format!("{name} reports a flaw in a sound backup"));
            }
            Content::Check(_) => world.count("backup: check passed"),
        }
        Ok(())
    }

    fn begin(&mut self, world: &World, from: Caller, begun: Beginning) -> Result<(), String> {
        // A member has no entries from before its WAL, or from before a snapshot that it has
        // received.
        self.may_have_gaps |=
            from.has_restarted || world.network.summary().0.0.contains_key("snapshot sent");
        if !self.ends.is_empty() && self.has_one_cluster {
            if !self.may_have_gaps {
                return Err(format!("no fault explains {begun:?}"));
            }
            world.count("backup: gap");
        }
        self.ends.insert(begun.history, [begun.origin.start.entry.index].into());
        Ok(())
    }

    /// Checks a deletion that has just been carried out. `before` is what was [`restorable`].
    pub fn deleted(
        &self,
        world: &World,
        store: &MemoryStore,
        names: &[String],
        before: &BTreeMap<HistoryId, u64>,
    ) -> Result<(), String> {
        for name in names {
            match parse(name).1 {
                Name::Snapshot(_) => world.count("backup: snapshot expired"),
                Name::Origin => world.count("backup: history expired"),
                _ => {}
            }
        }
        let after = restorable(store);
        match after.values().max() >= before.values().max() || !self.has_one_cluster {
            true => Ok(()),
            false => Err(format!("deleting {names:?} leaves {after:?} of {before:?} to restore")),
        }
    }
}
