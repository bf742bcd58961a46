//! Reclaims space one table at a time, for a disk that has no room for a copy of all live rows.
//!
//! For each tree, level 0 first goes to a level of its own. Then each table with enough dead rows
//! is replaced by a copy without them, and is deleted before the next step. Finally the levels are
//! merged from the top for as long as that fits. Tombstones stay until they reach the last level.
//! Each merge reads its input first, to learn how much it will write.
//!
//! lsm-tree has no call that rewrites one table, and its strategies cannot be written outside the
//! crate. So a step adds a *bait*, which is a table with one entry in the key range of the table to
//! rewrite. It puts the bait alone into the level above, and has the leveled strategy merge the
//! two. A compaction filter drops the rows that higher levels overwrite or delete.
//!
//! Every change is an atomic change of lsm-tree's manifest, after which reads give the same
//! results and each level but the first is one sorted run. So a crash needs no repair:
//!
//! - The bait is a copy of the newest entry of its key, so it is harmless in any level.
//! - A row is only dropped if a higher table has a newer entry, which stays.
//! - Whole levels move, and keep their order. Only the bait passes other tables.
//!
//! An open view keeps reading the tables that the tree had when the view was opened.

use std::cell::RefCell;
use std::io;
use std::sync::Arc;

use engine_api::EngineError;
use engine_shared::files::failed;
use engine_shared::reclaim::{check_space, reserve};
use fjall::compaction::filter::{
    CompactionFilter, CompactionFilterResult, Context, Factory, ItemAccessor, Verdict,
};
use fjall::{AbstractTree, Keyspace, SeqNo};
use lsm_tree::compaction::{Choice, CompactionStrategy, Leveled, MoveDown, PullDown};
use lsm_tree::merge::Merger;
use lsm_tree::table::filter::standard_bloom::Builder as Bloom;
use lsm_tree::{BoxedIterator, InternalValue, Table, TableId};
use rustc_hash::FxHashSet;

use crate::Fjall;
use crate::space;
use crate::store::Shared;

/// The number of levels of a tree.
const LEVELS: u8 = 7;

/// The number of tables in level 0 at which the leveled strategy merges them.
const CROWDED_TABLES: usize = 4;

/// An allowance for what each step writes apart from rows: manifests, and the ends of tables.
const STEP_BYTES: u64 = 128 << 10;

/// A table is rewritten if at least one in this many of its bytes is dead.
const WORTH_ONE_IN: u64 = 16;

type Keys = FxHashSet<Box<[u8]>>;

thread_local! {
    /// The keys whose values the next merge on this thread drops. lsm-tree makes the filter on the
    /// thread that merges, so no other merge can get them.
    static SHADOWED: RefCell<Keys> = RefCell::default();
}

/// Makes the compaction filters of all trees. They keep everything, except in a step.
pub(crate) struct Filters;

impl Factory for Filters {
    fn name(&self) -> &'static str {
        "shadowed"
    }

    fn make_filter(&self, _: &Context) -> Box<dyn CompactionFilter> {
        Box::new(Filter(SHADOWED.take()))
    }
}

struct Filter(Keys);

impl CompactionFilter for Filter {
    fn filter_item(&mut self, item: ItemAccessor<'_>, _: &Context) -> CompactionFilterResult {
        Ok(if self.0.contains(&item.key()[..]) { Verdict::Destroy } else { Verdict::Keep })
    }
}

/// What a merge would do with its input. Sizes are upper bounds, before compression.
#[derive(Default)]
struct Survey {
    kept: u64,
    dropped: u64,
    /// The keys that have a newer entry in a higher table.
    shadowed: Keys,
    /// The smallest entry that is the newest of its key.
    bait: Option<InternalValue>,
}

/// Returns the most bytes that an entry takes in a table. Its key may be in the index too.
fn entry_bytes(entry: &InternalValue) -> u64 {
    let bytes = (2 * entry.key.user_key.len() + entry.value.len()) as u64 + 24;
    bytes + bytes / 32
}

impl Survey {
    /// Goes through sorted `entries`, until more than `limit` bytes are kept. `above` has the
    /// higher tables, newest first.
    fn of(
        shared: &Shared,
        entries: impl Iterator<Item = lsm_tree::Result<InternalValue>>,
        above: &[Table],
        limit: u64,
    ) -> Result<Survey, EngineError> {
        let unreadable = |error: lsm_tree::Error| shared.convert("read", error.into());
        // The watermark only rises, so the merge drops at least what is counted here.
        let watermark = shared.gc_watermark();
        let mut survey = Survey::default();
        let mut previous = None;
        for entry in entries {
            let entry = entry.map_err(unreadable)?;
            let key = &entry.key.user_key;
            let is_first = previous.as_ref() != Some(key);
            if is_first {
                previous = Some(key.clone());
                let newer = newest_in(above, key).map_err(unreadable)?;
                let newest = newer.as_ref().unwrap_or(&entry);
                if survey.bait.as_ref().is_none_or(|bait| entry_bytes(newest) < entry_bytes(bait)) {
                    survey.bait = Some(newest.clone());
                }
                if newer.is_some() {
                    survey.shadowed.insert(key[..].into());
                }
            }
            let is_filtered = !entry.is_tombstone() && survey.shadowed.contains(&key[..]);
            // The filter keeps a tombstone even if it is outdated.
            let is_outdated =
                !is_first && entry.key.seqno < watermark && !survey.shadowed.contains(&key[..]);
            if is_filtered || is_outdated {
                survey.dropped += entry_bytes(&entry);
            } else {
                survey.kept += entry_bytes(&entry);
            }
            if survey.kept > limit {
                break;
            }
        }
        Ok(survey)
    }

    fn of_tables(
        shared: &Shared,
        tables: &[Table],
        above: &[Table],
        limit: u64,
    ) -> Result<Survey, EngineError> {
        // Unlike a scanner, this iterator does not keep a file open for each of the tables.
        let entries = Merger::new(tables.iter().map(Table::iter).collect());
        Survey::of(shared, entries, above, limit)
    }
}

fn newest_in(tables: &[Table], key: &[u8]) -> lsm_tree::Result<Option<InternalValue>> {
    for table in tables.iter().filter(|table| table.metadata.key_range.contains_key(key)) {
        if let Some(entry) = table.get(key, SeqNo::MAX, Bloom::get_hash(key))? {
            return Ok(Some(entry));
        }
    }
    Ok(None)
}

fn file_bytes(tables: &[Table]) -> u64 {
    tables.iter().map(|table| table.metadata.file_size).sum()
}

/// Returns the most bytes that a copy of `tables` takes, which allows for new indexes and filters.
fn copy_bytes(tables: &[Table]) -> u64 {
    let bytes = file_bytes(tables);
    bytes + bytes / 8
}

/// Returns the most bytes that a merge of `tables` writes. It reads them only if a copy would take
/// more than `room`, and only until it knows that the merge does too.
fn merge_bytes(shared: &Shared, tables: &[Table], room: u64) -> Result<u64, EngineError> {
    let copy = copy_bytes(tables) + STEP_BYTES;
    if copy <= room {
        return Ok(copy);
    }
    Ok(copy.min(Survey::of_tables(shared, tables, &[], room)?.kept + STEP_BYTES))
}

fn tables_in(keyspace: &Keyspace, level: u8) -> Vec<Table> {
    let version = keyspace.tree.current_version();
    let runs = version.level(level.into()).into_iter().flat_map(|level| level.iter());
    runs.flat_map(|run| run.iter().cloned()).collect()
}

/// Returns the levels below level 0 that have tables, from the top.
fn used_levels(keyspace: &Keyspace) -> Vec<u8> {
    let is_used = |level: &u8| keyspace.tree.level_table_count((*level).into()) != Some(0);
    (1..LEVELS).filter(is_used).collect()
}

/// Returns the tables that `strategy` would merge now, which are none if it would not merge.
fn chosen(keyspace: &Keyspace, strategy: &dyn CompactionStrategy) -> Vec<Table> {
    let version = keyspace.tree.current_version();
    // The type of the last argument has no public name. Its default says that no table is busy.
    #[allow(clippy::default_trait_access)]
    let choice = strategy.choose(&version, keyspace.tree.tree_config(), &Default::default());
    let Choice::Merge(input) = choice else { return Vec::new() };
    version.iter_tables().filter(|table| input.table_ids.contains(&table.id())).cloned().collect()
}

/// Whether the disk has room for the next background compaction of a tree.
pub(crate) fn compaction_fits(shared: &Shared, keyspace: &Keyspace) -> Result<bool, EngineError> {
    let Some(free) = space::free(shared) else { return Ok(true) };
    let tables = chosen(keyspace, &*keyspace.config.compaction_strategy);
    let room = free - reserve(free);
    Ok(tables.is_empty() || merge_bytes(shared, &tables, room)? <= room)
}

/// Estimates what the largest unavoidable step writes, given that `live` bytes are in use. It reads
/// no rows, and so takes dead rows to be spread evenly.
pub(crate) fn room(shared: &Shared, live: u64) -> u64 {
    let (mut all, mut largest) = (0, 0);
    for keyspace in &shared.tables {
        let version = keyspace.tree.current_version();
        let sizes = || version.iter_tables().map(|table| table.metadata.file_size);
        let memtable = keyspace.tree.active_memtable().size();
        all += memtable + sizes().sum::<u64>();
        let first_level = memtable + version.l0().size();
        largest = sizes().fold(largest.max(first_level), u64::max);
    }
    let share = u128::from(largest) * u128::from(live.min(all)) / u128::from(all.max(1));
    let share = u64::try_from(share).unwrap_or(largest);
    share + share / 16 + STEP_BYTES
}

/// A reclaim in steps.
pub(crate) struct Steps<'a> {
    engine: &'a Fjall,
    shared: &'a Shared,
    /// The free bytes that are left to commits. They are fixed at the start, because a share of
    /// what is left at each step would dwindle to nothing.
    reserve: u64,
}

/// How an attempt at a step has ended.
enum Step {
    Done,
    Needless,
    /// The step would write this many bytes, which do not fit.
    Needs(u64),
}

impl<'a> Steps<'a> {
    pub(crate) fn reclaim(engine: &'a Fjall, free: u64) -> Result<(), EngineError> {
        let shared = &*engine.shared;
        let mut steps = Steps { engine, shared, reserve: reserve(free) };
        steps.flush()?;
        let result = steps.rewrite_all().and_then(|()| steps.merge_all());
        // Background compaction sizes the levels from the highest one in use, so gaps must close
        // even after a refusal.
        let packed = shared.poison.check().and_then(|()| {
            let _alone = shared.compacting.lock();
            shared.tables.iter().try_for_each(|keyspace| steps.pack(keyspace))
        });
        result.and(packed)
    }

    /// Returns the bytes that a step may write now.
    fn room(&self) -> u64 {
        space::free(self.shared).unwrap_or(u64::MAX).saturating_sub(self.reserve)
    }

    fn refusal(&self, needs: u64) -> EngineError {
        let free = space::free(self.shared).unwrap_or(0);
        check_space(&self.shared.dir, free, needs)
            .err()
            .unwrap_or_else(|| self.full("writes need what is left of the disk"))
    }

    fn full(&self, what: &str) -> EngineError {
        let source = io::Error::new(io::ErrorKind::StorageFull, what);
        failed("reclaim space in", &self.shared.dir, source)
    }

    fn unexpected(&self) -> EngineError {
        let source = io::Error::other("the tables are not arranged as a reclaim in steps expects");
        failed("reclaim space in", &self.shared.dir, source)
    }

    /// Has the replaced tables deleted, because the next step needs their space.
    fn let_go(&self) -> Result<(), EngineError> {
        space::measure(self.shared);
        match space::outlast_views(self.engine)? {
            true => Ok(()),
            false => Err(self.full("a copy does not fit, and a long read keeps the old tables")),
        }
    }

    /// Flushes the memtables, and frees the journal.
    fn flush(&self) -> Result<(), EngineError> {
        let shared = self.shared;
        if self.room() < STEP_BYTES {
            return Err(self.refusal(STEP_BYTES));
        }
        // This lets the flush drop the rows that were deleted while they were in the memtables.
        self.let_go()?;
        let mut needs = STEP_BYTES;
        for keyspace in &shared.tables {
            let memtable = keyspace.tree.active_memtable();
            needs += Survey::of(shared, memtable.iter().map(Ok), &[], u64::MAX)?.kept;
        }
        if needs > self.room() {
            return Err(self.refusal(needs));
        }
        let room = self.room().saturating_add(space::journal_bytes(shared)?).saturating_sub(needs);
        shared.tables.iter().try_for_each(|keyspace| self.check_first_level(keyspace, room))?;
        let fill = space::beginning(&shared.dir)?;
        space::flush(self.engine)?;
        // fjall's own thread compacts each tree once after opening, and takes no lock of ours. It
        // works in order, so that is over now that it has twice flushed our own tree.
        if let Some(fill) = fill {
            space::give_back(self.engine, fill)?;
        }
        self.let_go()
    }

    /// Refuses a flush that crowds level 0 if there would then be no `room` to empty it. After a
    /// restart, fjall merges a crowded level 0 with the next one without regard to the free space.
    fn check_first_level(&self, keyspace: &Keyspace, room: u64) -> Result<(), EngineError> {
        let (memtable, tables) = (keyspace.tree.active_memtable(), tables_in(keyspace, 0));
        if memtable.is_empty() || tables.len() + 1 < CROWDED_TABLES {
            return Ok(());
        }
        let mut sources: Vec<BoxedIterator<'_>> = vec![Box::new(memtable.iter().map(Ok))];
        sources.extend(tables.iter().map(|table| Box::new(table.iter()) as BoxedIterator<'_>));
        let kept = Survey::of(self.shared, Merger::new(sources), &[], u64::MAX)?.kept;
        let needs = kept.min(memtable.size() + copy_bytes(&tables)) + STEP_BYTES;
        if needs > room { Err(self.refusal(needs)) } else { Ok(()) }
    }

    /// Rewrites the tables that are worth it. Those that do not fit wait for the others.
    fn rewrite_all(&self) -> Result<(), EngineError> {
        // A tree without a table stands for all its tables, which are listed once level 0 is empty.
        let mut waiting: Vec<(&Keyspace, Option<TableId>)> =
            self.shared.tables.iter().map(|keyspace| (keyspace, None)).collect();
        while !waiting.is_empty() {
            let (mut least, mut has_advanced) = (u64::MAX, false);
            for (keyspace, table) in std::mem::take(&mut waiting) {
                match self.advance(keyspace, table)? {
                    Step::Needs(bytes) => {
                        least = least.min(bytes);
                        waiting.push((keyspace, table));
                    }
                    _ if table.is_none() => {
                        let version = keyspace.tree.current_version();
                        waiting.extend(version.iter_tables().map(|t| (keyspace, Some(t.id()))));
                        has_advanced = true;
                    }
                    Step::Done => has_advanced = true,
                    Step::Needless => {}
                }
            }
            if !has_advanced && !waiting.is_empty() {
                return Err(self.refusal(least));
            }
        }
        Ok(())
    }

    /// Empties level 0, which commits may have filled again, and then rewrites `table`.
    fn advance(&self, keyspace: &Keyspace, table: Option<TableId>) -> Result<Step, EngineError> {
        // The flush lock below is not fair, so a flush that waits for it goes first.
        self.shared.wait_until_flushed()?;
        self.shared.reclaiming.check()?;
        let before = keyspace.tree.current_version().id();
        let step = {
            let _alone = self.shared.compacting.lock();
            // A newer table must not appear below the bait, nor move along with it.
            let _no_flush = keyspace.tree.get_flush_lock();
            match (self.empty_first_level(keyspace)?, table) {
                (Step::Done | Step::Needless, Some(table)) => self.rewrite(keyspace, table)?,
                (step, _) => step,
            }
        };
        if keyspace.tree.current_version().id() != before {
            self.let_go()?;
        }
        Ok(step)
    }

    fn compact(
        &self,
        keyspace: &Keyspace,
        strategy: impl CompactionStrategy + 'static,
    ) -> Result<(), EngineError> {
        #[cfg(test)]
        self.shared.disk.count_change()?;
        let compacted = keyspace.tree.compact(Arc::new(strategy), self.shared.gc_watermark());
        compacted.map_err(|error| self.shared.failed_change("compact tables in", error.into()))
    }

    /// Moves a level to an empty one, without writing any table.
    fn shift(&self, keyspace: &Keyspace, from: u8, to: u8) -> Result<(), EngineError> {
        let version = keyspace.tree.current_version();
        let runs = |level: u8| version.level(level.into()).map(|level| level.run_count());
        // lsm-tree would take several runs for a single one, and then miss rows.
        if to == 0 || runs(from) != Some(1) || runs(to) != Some(0) {
            return Err(self.unexpected());
        }
        self.compact(keyspace, MoveDown(from, to))
    }

    /// Moves the levels down until there is no empty one between them.
    fn pack(&self, keyspace: &Keyspace) -> Result<(), EngineError> {
        for (from, to) in used_levels(keyspace).into_iter().rev().zip((1..LEVELS).rev()) {
            if from != to {
                self.shift(keyspace, from, to)?;
            }
        }
        Ok(())
    }

    /// Merges two levels that have no tables above or between them, if that fits.
    fn merge(&self, keyspace: &Keyspace, from: u8, to: u8) -> Result<Step, EngineError> {
        let tables = [tables_in(keyspace, from), tables_in(keyspace, to)].concat();
        let needs = merge_bytes(self.shared, &tables, self.room())?;
        if needs > self.room() {
            return Ok(Step::Needs(needs));
        }
        self.shared.reclaiming.check()?;
        self.compact(keyspace, PullDown(from, to))?;
        Ok(Step::Done)
    }

    /// Empties level 0, which is the only way in for a bait.
    fn empty_first_level(&self, keyspace: &Keyspace) -> Result<Step, EngineError> {
        let runs = keyspace.tree.l0_run_count();
        if runs == 0 {
            return Ok(Step::Needless);
        }
        self.pack(keyspace)?;
        match used_levels(keyspace).first().copied().unwrap_or(LEVELS) {
            // One level must stay empty for the bait.
            top @ ..=2 => self.merge(keyspace, 0, top),
            top if runs == 1 => self.shift(keyspace, 0, top - 1).map(|()| Step::Done),
            top => self.merge(keyspace, 0, top - 1),
        }
    }

    /// Replaces a table by a copy without its dead rows. Level 0 must be empty.
    fn rewrite(&self, keyspace: &Keyspace, id: TableId) -> Result<Step, EngineError> {
        let find = || {
            (1..LEVELS).find_map(|level| {
                Some((level, tables_in(keyspace, level).into_iter().find(|t| t.id() == id)?))
            })
        };
        // Another merge may have replaced the table.
        let Some((level, table)) = find() else { return Ok(Step::Needless) };
        let range = &table.metadata.key_range;
        let above: Vec<Table> = (1..level)
            .flat_map(|level| tables_in(keyspace, level))
            .filter(|higher| higher.metadata.key_range.overlaps_with_key_range(range))
            .collect();
        let tables = [table];
        let Survey { kept, dropped, shadowed, bait } =
            Survey::of_tables(self.shared, &tables, &above, u64::MAX)?;
        let Some(bait) = bait.filter(|_| dropped * WORTH_ONE_IN >= kept + dropped) else {
            return Ok(Step::Needless);
        };
        let needs = kept.min(copy_bytes(&tables)) + 2 * entry_bytes(&bait) + STEP_BYTES;
        if needs > self.room() {
            return Ok(Step::Needs(needs));
        }
        self.shared.reclaiming.check()?;

        let used = used_levels(keyspace);
        if used.contains(&(level - 1)) {
            self.pack(keyspace)?;
            let (level, _) = find().ok_or_else(|| self.unexpected())?;
            for higher in used_levels(keyspace).into_iter().filter(|higher| *higher < level) {
                self.shift(keyspace, higher, higher - 1)?;
            }
        }
        let (level, _) = find().ok_or_else(|| self.unexpected())?;
        let top = used_levels(keyspace)[0];
        let bait = self.lay(keyspace, bait)?;
        if level != top {
            self.shift(keyspace, 0, level - 1)?;
        }
        let strategy = baited(level - top);
        // The filter is only right for this very merge, and the room is only known for it.
        if !chosen(keyspace, &strategy).iter().map(Table::id).eq([bait, id]) {
            return Err(self.unexpected());
        }
        SHADOWED.set(shadowed);
        let result = self.compact(keyspace, strategy);
        SHADOWED.take();
        result.map(|()| Step::Done)
    }

    /// Adds a table with one entry to level 0.
    fn lay(&self, keyspace: &Keyspace, bait: InternalValue) -> Result<TableId, EngineError> {
        let unwritten =
            |error: lsm_tree::Error| self.shared.failed_change("write to", error.into());
        let tree = &keyspace.tree;
        let written = tree.flush_to_tables(std::iter::once(Ok(bait))).map_err(unwritten)?;
        let tables = written.map(|(tables, _)| tables).unwrap_or_default();
        let id = tables.first().ok_or_else(|| self.unexpected())?.id();
        let watermark = self.shared.gc_watermark();
        tree.register_tables(&tables, None, None, &[], watermark).map_err(unwritten)?;
        Ok(id)
    }

    /// Merges the two highest levels of each tree for as long as that fits. This undoes the levels
    /// that were added for level 0, and drops the tombstones if it reaches the last level.
    fn merge_all(&mut self) -> Result<(), EngineError> {
        // These merges may be long and are optional, so commits get their share of what was freed.
        self.reserve = self.reserve.max(space::free(self.shared).map_or(0, reserve));
        for keyspace in &self.shared.tables {
            loop {
                let alone = self.shared.compacting.lock();
                let [from, to, ..] = used_levels(keyspace)[..] else { break };
                let Step::Done = self.merge(keyspace, from, to)? else { break };
                drop(alone);
                self.let_go()?;
            }
        }
        Ok(())
    }
}

/// Returns a strategy that merges the bait with a table `depth` levels below the highest level in
/// use. At depth 0 the bait is in level 0, and otherwise in the level above the table.
fn baited(depth: u8) -> Leveled {
    if depth == 0 {
        // One table is too much for level 0, and no other level is ever too large.
        return Leveled::default().with_l0_threshold(1).with_table_target_size(1 << 50);
    }
    // The highest level may hold 255 tables of 64 MiB, which is just under 2^34 bytes. The ratios
    // give the bait's level a limit of one byte, and the levels below it a far higher one again.
    let mut ratios = vec![1.0; usize::from(depth).saturating_sub(2)];
    ratios.extend([2_f32.powi(-33), 2_f32.powi(50), 1.0]);
    Leveled::default()
        .with_l0_threshold(u8::MAX)
        .with_table_target_size(64 << 20)
        .with_level_ratio_policy(ratios)
}
