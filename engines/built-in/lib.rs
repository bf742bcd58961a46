//! The storage engines of this program: how to open each, and where its files are. A program in
//! another crate can [`add`] its own.

#![forbid(unsafe_code)]

use std::collections::BTreeMap;
use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, RwLock};

use engine_api::{About, Engine, EngineError, OptionError, OptionKind, Options, Survives};
use engine_checked::Checked;
use engine_compressed::{Compressed, Settings};
use engine_shared::compression;
use engine_shared::reclaim::reclaim_rate;

pub use engine_compressed::Estimator;
pub use location::Home;

pub mod list;
mod location;

type Open = &'static (dyn Fn(&Path, &Options) -> Result<Arc<dyn Engine>, EngineError> + Sync);

/// An engine that a configuration can name.
pub struct BuiltIn {
    pub about: &'static About,
    /// The engine's subdirectory of `<data-dir>/member`, or `None` if the engine has no files. In
    /// [`SHARED`], which also holds the snapshots, only [`SHARED_FILE`] belongs to the engine.
    dir: Option<&'static str>,
    open: Open,
    /// The options that size caches and write buffers, each with its memory use as a percentage of
    /// the option's value.
    memory: &'static [(&'static str, u64)],
    overhead: Overhead,
    /// Whether a new engine compresses its values if the options leave that open, or `None` if the
    /// engine is not wrapped for that.
    compresses_new: Option<bool>,
}

/// The disk space that a new engine takes besides its rows.
#[derive(Clone, Copy, Debug)]
pub struct Overhead {
    /// Shorter rows are stored in pages, whose rest may stay empty. Longer ones have no padding.
    pub paged_bytes_max: u64,
    /// The most that a journal takes, or the step by which a file grows.
    pub slack_bytes_max: u64,
}

impl Overhead {
    pub const DEFAULT: Overhead = Overhead { paged_bytes_max: 0, slack_bytes_max: 8 << 20 };
}

/// The directory in which etcd keeps both its database and its snapshots.
const SHARED: &str = "snap";
/// The file name of etcd's database.
const SHARED_FILE: &str = "db";

/// The directory in `member` that keeps the last damaged engine, under its original relative path.
pub const DAMAGED: &str = "damaged";

/// The engine of a member whose configuration does not name one.
pub static DEFAULT: &BuiltIn = &REDB;

static REDB: BuiltIn = BuiltIn {
    about: &engine_redb::ABOUT,
    memory: &[("cache-bytes", 150)],
    dir: Some("engine-redb"),
    overhead: Overhead { paged_bytes_max: 2 << 10, ..Overhead::DEFAULT },
    // The default for new directories. docs/engines.md ("Compression") states it.
    compresses_new: Some(false),
    open: &|dir, options| compressed(&REDB, engine_redb::Redb::open, dir, options),
};

static MEMORY: BuiltIn = BuiltIn {
    about: &engine_memory::ABOUT,
    memory: &[],
    dir: None,
    overhead: Overhead::DEFAULT,
    compresses_new: None,
    open: &|_, _| Ok(Arc::new(engine_memory::Memory::new())),
};

static LMDB: BuiltIn = BuiltIn {
    about: &engine_lmdb::ABOUT,
    memory: &[],
    dir: Some("engine-lmdb"),
    overhead: Overhead { paged_bytes_max: u64::MAX, ..Overhead::DEFAULT },
    compresses_new: Some(false),
    open: &|dir, options| compressed(&LMDB, engine_lmdb::Lmdb::open, dir, options),
};

static FJALL: BuiltIn = BuiltIn {
    about: &engine_fjall::ABOUT,
    memory: &[("cache-bytes", 100), ("memtable-bytes", 300)],
    dir: Some("engine-fjall"),
    overhead: Overhead { paged_bytes_max: 0, slack_bytes_max: 96 << 20 },
    compresses_new: None,
    open: &|dir, options| checked(engine_fjall::Fjall::open(dir, options)?, dir),
};

static BBOLT: BuiltIn = BuiltIn {
    about: &engine_bbolt::ABOUT,
    memory: &[("cache-bytes", 150)],
    dir: Some(SHARED),
    overhead: Overhead { paged_bytes_max: u64::MAX, ..Overhead::DEFAULT },
    compresses_new: None,
    open: &|dir, options| Ok(Arc::new(engine_bbolt::Bbolt::open(dir, options)?)),
};

/// Wraps `engine` with row checksums. bbolt is not wrapped, because the checksums are stored as
/// hidden rows and etcd must be able to read its file.
fn checked(engine: impl Engine, dir: &Path) -> Result<Arc<dyn Engine>, EngineError> {
    Ok(Arc::new(Checked::open_in(Arc::new(engine), dir)?))
}

/// Opens an engine, and wraps it with row checksums and compression.
fn compressed<E: Engine>(
    kind: &BuiltIn,
    open: fn(&Path, &Options) -> Result<E, EngineError>,
    dir: &Path,
    options: &Options,
) -> Result<Arc<dyn Engine>, EngineError> {
    let is_new = dir.read_dir().map_or(true, |mut files| files.next().is_none());
    let settings = Settings {
        is_on: compression::chosen(options).or(kind.compresses_new.filter(|_| is_new)),
        is_alone: options.is_alone(),
        reclaim_rate: reclaim_rate(options),
    };
    let checked = Checked::open_in(Arc::new(open(dir, options)?), dir)?;
    Ok(Arc::new(Compressed::open(checked, dir, settings)?))
}

/// The engines that come with Quorate, the default first.
pub static ALL: &[&BuiltIn] = &[&REDB, &LMDB, &FJALL, &BBOLT, &MEMORY];

static ADDED: RwLock<Vec<&BuiltIn>> = RwLock::new(Vec::new());

/// How the name of an engine's own directory begins.
const DIR_PREFIX: &str = "engine-";

fn is_name(name: &str) -> bool {
    !name.is_empty() && name.bytes().all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9'))
}

/// Adds an engine to this program. Call it at the start of `main`.
///
/// `open` gets a directory that the engine has to itself, and has to create it if it is missing.
/// The member adds row checksums. If the engine has the option `cache-bytes`, its default is
/// lowered to fit the memory budget.
///
/// # Panics
/// If the name is taken or has other characters than `a-z` and `0-9`, or if a member could lose
/// data on this engine: a durable commit has to survive a power loss, and keys have to be able to
/// have 32 KiB.
pub fn add<E: Engine>(about: &'static About, open: fn(&Path, &Options) -> Result<E, EngineError>) {
    let name = about.name;
    assert!(is_name(name), "the name of engine {name:?} may only have a-z and 0-9");
    assert!(find(name).is_none(), "there is an engine named {name} already");
    let is_durable = about.durable_survives == Survives::PowerLoss;
    assert!(is_durable, "the durable commits of engine {name} have to survive a power loss");
    let takes_names = about.key_bytes_max.is_none_or(|most| most >= 32 << 10);
    assert!(takes_names, "engine {name} has to take keys of 32 KiB");
    let has_cache = about.options.iter().any(|option| option.name == "cache-bytes");
    let open = move |dir: &Path, options: &Options| checked(open(dir, options)?, dir);
    ADDED.write().expect("no holder panics").push(Box::leak(Box::new(BuiltIn {
        about,
        dir: Some(format!("{DIR_PREFIX}{name}").leak()),
        open: Box::leak(Box::new(open)),
        memory: if has_cache { &[("cache-bytes", 100)] } else { &[] },
        // Nothing is known of its files, so the estimates of disk space assume the worst.
        overhead: Overhead { paged_bytes_max: u64::MAX, ..Overhead::DEFAULT },
        compresses_new: None,
    })));
}

/// Returns the engines of this program: [`ALL`], and then the added ones.
pub fn all() -> Vec<&'static BuiltIn> {
    [ALL, &ADDED.read().expect("no holder panics")].concat()
}

/// Looks up an engine by name.
pub fn find(name: &str) -> Option<&'static BuiltIn> {
    all().into_iter().find(|engine| engine.name() == name)
}

/// Returns the engine that uses etcd's own database file, if it is built in.
pub fn etcds() -> Option<&'static BuiltIn> {
    ALL.iter().copied().find(|engine| engine.dir == Some(SHARED))
}

/// Returns the engines that have files in this data directory.
///
/// # Errors
/// If the directory cannot be read, or belongs to an engine that this program lacks. Nobody may
/// take such a directory for empty or damaged.
pub fn present(data_dir: &Path) -> std::io::Result<Vec<&'static BuiltIn>> {
    let mut present = Vec::new();
    for engine in all() {
        // After an interrupted install, the old files may exist only under the `.replaced` name.
        if let Some(home) = engine.home(data_dir)
            && (home.exists()? || home.file.is_none() && home.replaced().try_exists()?)
        {
            present.push(engine);
        }
    }
    // An interrupted repair has moved the only engine aside.
    let member = data_dir.join("member");
    match foreign(&member).or_else(|| foreign(&member.join(DAMAGED)).filter(|_| present.is_empty()))
    {
        None => Ok(present),
        Some(name) => Err(std::io::Error::other(format!(
            "it holds the data of engine {name}, which this program does not have: use the program \
             that has written it, which can also convert it to one of {}. If member/{DIR_PREFIX}{name} is only a copy, move it away",
            names()
        ))),
    }
}

/// Returns the name of an unknown engine that has a directory in `dir`. An interrupted install
/// leaves that directory with a suffix.
fn foreign(dir: &Path) -> Option<String> {
    dir.read_dir().ok()?.flatten().find_map(|entry| {
        let file = entry.file_name().into_string().ok()?;
        let name = file.strip_prefix(DIR_PREFIX)?;
        let name = name.strip_suffix(".replaced").unwrap_or(name);
        (is_name(name) && find(name).is_none()).then(|| name.to_owned())
    })
}

/// Returns the names of all engines, comma-separated, for use in messages.
pub fn names() -> String {
    let names: Vec<&str> = all().iter().map(|engine| engine.name()).collect();
    names.join(", ")
}

impl BuiltIn {
    /// Returns the name that selects the engine in the configuration.
    pub fn name(&self) -> &'static str {
        self.about.name
    }

    /// Returns the directory in which to open the engine, given the data directory, or `None` if
    /// the engine has no files.
    pub fn dir(&self, data_dir: &Path) -> Option<PathBuf> {
        self.home(data_dir).map(|home| home.dir)
    }

    /// Returns the location of the engine's files in a data directory, or `None` if the engine has
    /// no files.
    pub fn home(&self, data_dir: &Path) -> Option<Home> {
        self.home_in(&data_dir.join("member"))
    }

    /// Returns the location of the engine's files in a member directory, or `None` if the engine
    /// has no files.
    pub fn home_in(&self, member_dir: &Path) -> Option<Home> {
        let dir = self.dir?;
        Some(Home { dir: member_dir.join(dir), file: (dir == SHARED).then_some(SHARED_FILE) })
    }

    /// Builds options from `given`. The default sizes of caches and write buffers are scaled down
    /// proportionally to fit into `bytes`.
    pub fn options_within(
        &self,
        given: &BTreeMap<String, String>,
        bytes: u64,
    ) -> Result<Options, OptionError> {
        let (defaults, mut all) = (Options::defaults(self.about), given.clone());
        let wanted = self.memory_bytes(&defaults);
        for &(name, _) in self.memory {
            let value = defaults.number(name) * bytes.min(wanted) / wanted.max(1);
            let least = match self.about.options.iter().find(|it| it.name == name).map(|it| it.kind)
            {
                Some(OptionKind::Number { min, .. }) => min,
                _ => 0,
            };
            all.entry(name.to_owned()).or_insert_with(|| value.max(least).to_string());
        }
        Options::new(self.about, &all)
    }

    /// Returns the maximum memory that caches and write buffers use with these options.
    pub fn memory_bytes(&self, options: &Options) -> u64 {
        self.memory
            .iter()
            .map(|&(name, percent)| options.number(name).saturating_mul(percent) / 100)
            .sum()
    }

    /// Returns what a new engine takes besides its rows, for estimates of its size.
    pub fn overhead(&self) -> Overhead {
        self.overhead
    }

    /// Whether the engine has the option [`compression::COMPRESSION`].
    pub fn can_compress(&self) -> bool {
        self.compresses_new.is_some()
    }

    /// Whether a new engine with these options compresses its values.
    pub fn compresses_new(&self, options: &Options) -> bool {
        self.compresses_new.is_some_and(|default| compression::chosen(options).unwrap_or(default))
    }

    /// Opens the engine in a directory, which is created if it is missing. An engine without files
    /// ignores the directory.
    pub fn open(&self, dir: &Path, options: &Options) -> Result<Arc<dyn Engine>, EngineError> {
        engine_shared::scope::open_scoped(|| (self.open)(dir, options))
    }
}

impl PartialEq for BuiltIn {
    fn eq(&self, other: &Self) -> bool {
        self.name() == other.name()
    }
}

impl Eq for BuiltIn {}

impl fmt::Debug for BuiltIn {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "engine {}", self.name())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use engine_api::EngineExt;
    use quorate_core::validate;

    #[test]
    fn caches_follow_the_budget_unless_they_are_set() {
        for engine in ALL {
            let within = |bytes| engine.options_within(&BTreeMap::new(), bytes).unwrap();
            assert_eq!(within(u64::MAX), Options::defaults(engine.about));
            assert!(engine.memory_bytes(&within(16 << 20)) <= 16 << 20, "{engine:?}");
            assert!(engine.memory_bytes(&within(0)) <= 4 << 20, "{engine:?}");
        }
        let given = [("cache-bytes".to_owned(), "99000000".to_owned())].into();
        assert_eq!(REDB.options_within(&given, 0).unwrap().number("cache-bytes"), 99_000_000);
    }

    #[test]
    fn the_directory_of_an_unknown_engine_is_not_taken_for_empty() {
        for place in ["engine-sled", "engine-sled.replaced", "damaged/engine-sled"] {
            let dir = tempfile::tempdir().unwrap();
            std::fs::create_dir_all(dir.path().join("member/engine-redb.old")).unwrap();
            assert!(present(dir.path()).unwrap().is_empty());
            std::fs::create_dir_all(dir.path().join("member").join(place)).unwrap();
            let refusal = present(dir.path()).unwrap_err().to_string();
            assert!(refusal.contains("the data of engine sled, which"), "{refusal}");
        }
    }

    #[test]
    fn names_are_unique_and_found() {
        for engine in ALL {
            assert_eq!(find(engine.name()), Some(*engine));
            // This panics if a default is invalid.
            Options::defaults(engine.about);
        }
        let mut names: Vec<&str> = ALL.iter().map(|engine| engine.name()).collect();
        names.sort_unstable();
        names.dedup();
        assert_eq!(names.len(), ALL.len());
        assert_eq!(ALL.first(), Some(&DEFAULT));
        assert_eq!(find("none"), None);
    }

    #[test]
    fn each_stores_what_the_log_may_hold() {
        for engine in ALL {
            let keys = engine.about.key_bytes_max.unwrap_or(u64::MAX);
            assert!(keys >= validate::NAME_BYTES_MAX as u64, "{engine:?}");
        }
    }

    #[test]
    fn callbacks_are_not_in_the_scope_of_the_engine() {
        use engine_api::{Batch, Durability, Table};
        use engine_shared::scope::Scope;
        use std::ops::{Bound::Unbounded, ControlFlow};

        let engine = MEMORY.open(Path::new(""), &Options::defaults(MEMORY.about)).unwrap();
        let mut batch = Batch::default();
        batch.put(Table::Key, "k", "v");
        engine.commit(&batch, Durability::Buffered).unwrap();
        let mut scopes = Vec::new();
        let mut note = || {
            scopes.push(Scope::current());
            ControlFlow::Break(())
        };
        engine.view().unwrap().scan(Table::Key, Unbounded, Unbounded, &mut |_, _| note()).unwrap();
        engine.scrub(&mut |_| note()).unwrap();
        assert_eq!(scopes, [Scope::Visitor, Scope::Outside]);
        assert_eq!(Scope::current(), Scope::Outside);
    }

    /// A wrapper that does not forward the call would make large lists read each row twice.
    #[test]
    fn the_lengths_of_values_pass_all_wrappers() {
        use engine_api::{Batch, Durability, Table};

        for (engine, word) in [(&REDB, "none"), (&REDB, "zstd"), (&LMDB, "none"), (&LMDB, "zstd")] {
            let dir = tempfile::tempdir().unwrap();
            let given = [("compression".to_owned(), word.to_owned())].into();
            let options = Options::new(engine.about, &given).unwrap();
            let opened = engine.open(dir.path(), &options).unwrap();
            let mut batch = Batch::default();
            batch.put(Table::Key, "short", vec![1; 10]);
            batch.put(Table::Key, "long", vec![2; 10_000]);
            opened.commit(&batch, Durability::Buffered).unwrap();
            let view = opened.view().unwrap();
            let hint = |key: &str| view.length_hint(Table::Key, key.as_bytes()).unwrap();
            assert_eq!(["short", "long", "absent"].map(hint), [Some(10), Some(10_000), None]);
        }
    }

    #[test]
    fn each_opens_in_its_own_directory() {
        for engine in ALL {
            let data = tempfile::tempdir().unwrap();
            let dir = engine.dir(data.path()).unwrap_or_else(|| data.path().to_path_buf());
            let opened = engine.open(&dir, &Options::defaults(engine.about)).unwrap();
            assert_eq!(opened.about().name, engine.name());
        }
    }

    #[test]
    fn compression_lasts_until_it_is_turned_off_and_the_quota_does_not_see_it() {
        use engine_api::{Batch, Durability, Table};

        for kind in ALL.iter().filter(|kind| kind.can_compress()) {
            let dir = tempfile::tempdir().unwrap();
            let (mut sizes, mut batch) = (Vec::new(), Batch::default());
            for n in 0..1000_u32 {
                batch.put(Table::Key, n.to_be_bytes().to_vec(), format!("{n:9}").repeat(900));
            }
            for (word, is_on) in [("none", 0), ("auto", 0), ("zstd", 1), ("auto", 1), ("none", 0)] {
                let given = [("compression".to_owned(), word.to_owned())].into();
                let engine = kind.open(dir.path(), &Options::new(kind.about, &given).unwrap());
                let engine = engine.unwrap();
                engine.commit(&std::mem::take(&mut batch), Durability::Durable).unwrap();
                engine.reclaim().unwrap();
                assert_eq!(
                    engine.space().unwrap().compression.is_some(),
                    is_on == 1,
                    "{kind:?}, {word}"
                );
                assert_eq!(engine.space().unwrap().size < 1 << 20, is_on == 1, "{kind:?}, {word}");
                sizes.push(engine.space().unwrap().in_use);
            }
            assert!(sizes.iter().all(|size| size.abs_diff(sizes[0]) < sizes[0] / 10), "{sizes:?}");
        }
    }

    fn scrub(engine: &dyn engine_api::Engine) -> Result<(), engine_api::EngineError> {
        engine.scrub(&mut |_| std::ops::ControlFlow::Continue(()))
    }

    #[test]
    fn a_scrub_finds_a_deleted_or_replaced_file_but_blames_no_reclaim() {
        for (name, other) in [("redb", None), ("lmdb", Some("head")), ("bbolt", Some("db"))] {
            let Some(kind) = find(name) else { continue };
            let temp = tempfile::tempdir().unwrap();
            let (dir, aside) = (temp.path().join("engine"), temp.path().join("aside"));
            let engine = kind.open(&dir, &Options::defaults(kind.about)).unwrap();
            std::thread::scope(|scope| {
                let reclaims = scope.spawn(|| (0..10).try_for_each(|_| engine.reclaim().map(drop)));
                while !reclaims.is_finished() {
                    scrub(&*engine).unwrap();
                }
                reclaims.join().unwrap().unwrap();
            });
            for path in engine.row_files().into_iter().chain(other.map(|name| dir.join(name))) {
                let finds = |what: &str| {
                    let text = scrub(&*engine).unwrap_err().to_string();
                    let start = format!("corrupt storage at {}", path.display());
                    assert!(text.starts_with(&start) && text.contains(what), "{text}");
                };
                std::fs::rename(&path, &aside).unwrap();
                finds("deleted");
                std::fs::copy(&aside, &path).unwrap();
                finds("replaced");
                std::fs::rename(&aside, &path).unwrap();
            }
        }
    }
}
