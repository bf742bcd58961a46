//! A simulated storage engine that, in a crash, loses everything that its durability contract
//! allows it to lose.
//!
//! Its rows are kept outside the simulated disk, on a [`Shelf`], and a file on the disk refers to
//! them. The engine's directory can therefore be renamed, replaced or lost like a real one.

mod faults;
mod migration;

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use engine_api::{
    Abilities, About, Batch, Durability, Engine, EngineError, EngineExt, Reclaim, Reclaimed, Space,
    Survives, View,
};
use engine_checked::Checked;
use engine_memory::Memory;
use parking_lot::Mutex;
use quorate_storage::disk::{MemDisk, OpenMode, SharedDisk, read_file};

use self::faults::Faults;
pub use self::faults::{RowFault, without_faults};
pub use self::migration::checked;

/// The promises of the engine, which are those of the default engine.
pub const ABOUT: About = About {
    name: "simulated",
    summary: "loses at a crash what it may lose",
    buffered_survives: Survives::OrderlyEnd,
    durable_survives: Survives::PowerLoss,
    reclaim: Reclaim::Online,
    key_bytes_max: None,
    value_bytes_max: None,
    memory: "all data, twice",
    files: "one that names the rows",
    options: &[],
};

/// The file that names the rows.
const NAME: &str = "rows";

/// The rows of an engine.
#[derive(Default, Debug)]
pub struct Rows {
    /// The rows after the last durable commit.
    durable: Memory,
    /// The batches since the last durable commit, in order.
    buffered: Mutex<Vec<Batch>>,
    durable_commits: AtomicU64,
    /// The rows after all commits.
    live: Memory,
    faults: Mutex<Faults>,
}

impl Rows {
    /// The durable rows, with the first `kept` buffered batches.
    fn after_crash(&self, kept: usize) -> Result<Rows, EngineError> {
        let left = Rows::default();
        for batch in [contents(&self.durable)?].iter().chain(&self.buffered.lock()[..kept]) {
            left.commit(batch, Durability::Durable)?;
        }
        *left.faults.lock() = self.faults.lock().clone();
        Ok(left)
    }

    /// Whether the migration has reached all rows.
    pub fn has_checksums(self: &Arc<Self>) -> bool {
        let engine = Arc::new(Simulated { rows: self.clone(), ballast: Arc::default() });
        without_faults(|| Checked::open(engine).is_ok_and(|engine| engine.has_checksums()))
    }

    fn commit(&self, batch: &Batch, durability: Durability) -> Result<(), EngineError> {
        self.live.commit(batch, durability)?;
        self.faults.lock().overwrite(batch);
        let mut buffered = self.buffered.lock();
        buffered.push(batch.clone());
        if durability == Durability::Durable {
            self.durable_commits.fetch_add(1, Ordering::Relaxed);
            for batch in buffered.drain(..) {
                self.durable.commit(&batch, durability)?;
            }
        }
        Ok(())
    }
}

/// All rows as one batch.
fn contents(engine: &Memory) -> Result<Batch, EngineError> {
    use std::ops::{Bound::Unbounded, ControlFlow};
    let (view, mut batch) = (engine.view()?, Batch::default());
    for table in engine_api::Table::ALL {
        view.scan(table, Unbounded, Unbounded, &mut |key, value| {
            batch.put(table, key.to_vec(), value.to_vec());
            ControlFlow::Continue(())
        })?;
    }
    Ok(batch)
}

/// The rows of every engine that a machine has had.
#[derive(Clone, Default, Debug)]
pub struct Shelf {
    rows: Arc<Mutex<BTreeMap<u64, Arc<Rows>>>>,
    /// The number of the engine that was opened last.
    open: Arc<AtomicU64>,
    ballast: Arc<Ballast>,
}

/// The bytes that an engine occupies beyond its rows.
#[derive(Default, Debug)]
struct Ballast {
    used: AtomicU64,
    /// These make a defragmentation due.
    free: AtomicU64,
}

impl Shelf {
    /// Opens the engine in `dir` of `disk`; a new one if there is none.
    pub fn open(&self, disk: &SharedDisk, dir: &Path) -> Result<Arc<dyn Engine>, EngineError> {
        let failed = |source| EngineError::Io { what: format!("open {}", dir.display()), source };
        let name = dir.join(NAME);
        // A loss of power may keep the synced file, and lose the name of its directory.
        let known = match disk.exists(dir).map_err(failed)? && disk.exists(&name).map_err(failed)? {
            true => read_file(&**disk, &name).map_err(failed)?.try_into().ok(),
            false => None,
        };
        let mut shelf = self.rows.lock();
        let known = known.map(u64::from_le_bytes);
        if let Some((id, rows)) = known.and_then(|id| shelf.get_key_value(&id)) {
            self.open.store(*id, Ordering::Relaxed);
            return Ok(Arc::new(self.engine(rows.clone())));
        }
        let id = shelf.last_key_value().map_or(1, |(last, _)| last + 1);
        disk.create_dir_all(dir).map_err(failed)?;
        let file = disk.open(&name, OpenMode::Truncate).map_err(failed)?;
        file.write_at(&id.to_le_bytes(), 0).map_err(failed)?;
        file.sync_all().map_err(failed)?;
        for dir in dir.ancestors().filter(|dir| dir.parent().is_some()) {
            disk.sync_dir(dir).map_err(failed)?;
        }
        let rows = shelf.entry(id).or_default().clone();
        self.open.store(id, Ordering::Relaxed);
        Ok(Arc::new(self.engine(rows)))
    }

    /// The rows of the engine in `dir` of `disk`, whether it is open or not.
    pub fn rows_in(&self, disk: &MemDisk, dir: &Path) -> Option<Arc<Rows>> {
        let id = read_file(disk, &dir.join(NAME)).ok()?.try_into().ok()?;
        self.rows.lock().get(&u64::from_le_bytes(id)).cloned()
    }

    fn engine(&self, rows: Arc<Rows>) -> Simulated {
        Simulated { rows, ballast: self.ballast.clone() }
    }

    /// Lets the engine occupy this many bytes beyond its rows.
    pub fn load(&self, bytes: u64) {
        self.ballast.used.store(bytes, Ordering::Relaxed);
    }

    /// Lets the engine's file have this many free bytes.
    pub fn fragment(&self, bytes: u64) {
        self.ballast.free.store(bytes, Ordering::Relaxed);
    }

    /// If the engine that was opened last would lose anything in a crash: its number of durable
    /// commits.
    pub fn buffered_since(&self) -> Option<u64> {
        let rows = self.rows.lock().get(&self.open.load(Ordering::Relaxed))?.clone();
        let is_buffered = !rows.buffered.lock().is_empty();
        is_buffered.then(|| rows.durable_commits.load(Ordering::Relaxed))
    }

    /// The engines after a crash. For each engine, `pick` gets the number of buffered commits and
    /// chooses how many survive.
    ///
    /// # Errors
    /// The errors of an engine in memory, which never occur.
    pub fn crash(&self, mut pick: impl FnMut(usize) -> usize) -> Result<Shelf, EngineError> {
        let mut left = BTreeMap::new();
        for (id, rows) in &*self.rows.lock() {
            let buffered = rows.buffered.lock().len();
            left.insert(*id, Arc::new(rows.after_crash(pick(buffered))?));
        }
        let rows = Arc::new(Mutex::new(left));
        Ok(Shelf { rows, open: Arc::default(), ballast: self.ballast.clone() })
    }
}

struct Simulated {
    rows: Arc<Rows>,
    ballast: Arc<Ballast>,
}

impl Engine for Simulated {
    fn about(&self) -> &'static About {
        &ABOUT
    }

    fn view(&self) -> Result<Box<dyn View + '_>, EngineError> {
        Ok(self.rows.faults.lock().over(self.rows.live.view()?))
    }

    fn commit(&self, batch: &Batch, durability: Durability) -> Result<(), EngineError> {
        self.rows.commit(batch, durability)
    }

    fn space(&self) -> Result<Space, EngineError> {
        let in_use = self.rows.live.space()?.size + self.ballast.used.load(Ordering::Relaxed);
        Ok(Space::new(in_use + self.ballast.free.load(Ordering::Relaxed), in_use))
    }

    fn reclaim(&self) -> Result<Reclaimed, EngineError> {
        self.rows.commit(&Batch::default(), Durability::Durable)?;
        self.rows.live.reclaim()
    }

    fn abilities(&self) -> Abilities<'_> {
        Abilities::default()
    }
}

/// The disk of a machine as actors know it.
pub fn shared(disk: &MemDisk) -> SharedDisk {
    Arc::new(disk.clone())
}

#[cfg(test)]
mod tests {
    use engine_api::Table;

    use super::*;

    fn put(key: &str) -> Batch {
        let mut batch = Batch::default();
        batch.put(Table::Key, key.to_owned(), "v");
        batch
    }

    #[test]
    fn a_crash_loses_buffered_commits_from_the_end_and_no_durable_one() {
        let (disk, shelf, dir) = (MemDisk::new(), Shelf::default(), Path::new("/m/engine"));
        let engine = shelf.open(&shared(&disk), dir).unwrap();
        engine.commit(&put("a"), Durability::Buffered).unwrap();
        engine.commit(&put("b"), Durability::Durable).unwrap();
        engine.commit(&put("c"), Durability::Buffered).unwrap();
        engine.commit(&put("d"), Durability::Buffered).unwrap();
        for (kept, expected) in [(0, "ab"), (1, "abc"), (2, "abcd")] {
            let shelf = shelf.crash(|buffered| kept.min(buffered)).unwrap();
            let engine = shelf.open(&shared(&disk.crash(0)), dir).unwrap();
            let view = engine.view().unwrap();
            for key in ["a", "b", "c", "d"] {
                let there = view.get(Table::Key, key.as_bytes()).unwrap().is_some();
                assert_eq!(there, expected.contains(key), "{key} of {expected}");
            }
        }
    }
}
