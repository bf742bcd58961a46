//! The table of all failpoints, and the terms that each is set to.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};

use crate::terms::{Action, Terms};

/// All failpoint names, sorted. A failpoint that etcd has in the same place uses etcd's name.
pub const NAMES: [&str; 49] = [
    "afterCommit",
    "afterStartDBTxn",
    "afterWritebackBuf",
    "applyAfterOpenSnapshot",
    "applyBeforeOpenSnapshot",
    "beforeApplyOneConfChange",
    "beforeApplyOneEntryNormal",
    "beforeCheckpointInLeaseRenew",
    "beforeCommit",
    "beforeLookupWhenForwardLeaseTimeToLive",
    "beforeLookupWhenLeaseTimeToLive",
    "beforePublishing",
    "beforeSendWatchResponse",
    "beforeServeHTTPLeaseRenew",
    "beforeStartDBTxn",
    "beforeSyncWatchers",
    "beforeWritebackBuf",
    "commitAfterPreCommitHook",
    "commitBeforePreCommitHook",
    "compactAfterAcquiredBatchTxLock",
    "compactAfterCommitBatch",
    "compactAfterCommitScheduledCompact",
    "compactAfterSetFinishedCompact",
    "compactBeforeCommitBatch",
    "compactBeforeCommitScheduledCompact",
    "compactBeforeSetFinishedCompact",
    "defragBeforeCopy",
    "defragBeforeRename",
    "defragOpenFileError",
    "defragdbFail",
    "raftAfterApplySnap",
    "raftAfterSave",
    "raftAfterSaveSnap",
    "raftAfterWALRelease",
    "raftBeforeAdvance",
    "raftBeforeApplySnap",
    "raftBeforeFollowerSend",
    "raftBeforeLeaderSend",
    "raftBeforeSave",
    "raftBeforeSaveSnap",
    "raftBeforeWALSaveSnaphot",
    "raftDropHeartbeat",
    "snapshotAfterWrite",
    "snapshotBeforePublish",
    "snapshotBeforeSend",
    "snapshotBeforeStep",
    "snapshotBetweenRenames",
    "walAfterSync",
    "walBeforeSync",
];

struct Point {
    /// Whether the failpoint is set. Checked before locking `terms`, because it is nearly always
    /// false.
    set: AtomicBool,
    terms: Mutex<Option<Terms>>,
}

static POINTS: [Point; NAMES.len()] =
    [const { Point { set: AtomicBool::new(false), terms: Mutex::new(None) } }; NAMES.len()];

/// Held while an HTTP request is handled, so that a client that sets `panic` gets its response
/// before the process dies.
static ANSWERING: Mutex<()> = Mutex::new(());

/// Returns a guard that delays failpoint panics until it is dropped.
pub fn answering() -> MutexGuard<'static, ()> {
    ANSWERING.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The position of `name` in the table. The macro calls this at compile time.
///
/// # Panics
/// If `name` is not in the table.
pub const fn index_of(name: &str) -> usize {
    let mut at = 0;
    while at < NAMES.len() {
        if equal(NAMES[at].as_bytes(), name.as_bytes()) {
            return at;
        }
        at += 1;
    }
    panic!("the table of failpoints has no such name")
}

const fn equal(a: &[u8], b: &[u8]) -> bool {
    let mut at = 0;
    while at < a.len() && at < b.len() && a[at] == b[at] {
        at += 1;
    }
    at == a.len() && at == b.len()
}

/// Runs the failpoint's action. Returns the value if the action is `return`.
///
/// # Panics
/// If the action is a panic.
#[inline]
pub fn pass(point: usize) -> Option<String> {
    if POINTS[point].set.load(Ordering::Relaxed) { act(point) } else { None }
}

/// Whether the failpoint is set. Does not run its action.
pub fn is_set(point: usize) -> bool {
    POINTS[point].set.load(Ordering::Relaxed)
}

#[cold]
fn act(point: usize) -> Option<String> {
    // The lock is released first, so that other threads can set the point while this thread sleeps.
    let action = terms(point).as_mut()?.next()?;
    let name = NAMES[point];
    match action {
        Action::Off => None,
        Action::Return(value) => Some(value),
        Action::Sleep(time) => {
            std::thread::sleep(time);
            None
        }
        Action::Pause => {
            while is_set(point) {
                std::thread::sleep(std::time::Duration::from_millis(1));
            }
            None
        }
        Action::Panic => {
            let _answered = answering();
            crate::panic_at(name)
        }
        Action::Print => {
            eprintln!("failpoint print: {name}");
            None
        }
    }
}

fn terms(point: usize) -> MutexGuard<'static, Option<Terms>> {
    POINTS[point].terms.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Why a request is refused. The messages are gofail's.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum PointError {
    Unknown,
    NotSet,
    Terms(String),
}

impl std::fmt::Display for PointError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            PointError::Unknown => "failpoint: failpoint does not exist",
            PointError::NotSet => "failpoint: failpoint is disabled",
            PointError::Terms(what) => what,
        })
    }
}

fn find(name: &str) -> Result<usize, PointError> {
    NAMES.iter().position(|known| *known == name).ok_or(PointError::Unknown)
}

/// Sets a point.
pub fn set(name: &str, text: &str) -> Result<(), PointError> {
    let point = find(name)?;
    *terms(point) = Some(Terms::parse(text).map_err(PointError::Terms)?);
    POINTS[point].set.store(true, Ordering::Relaxed);
    Ok(())
}

/// Sets each `name=terms` in a semicolon-separated list.
///
/// # Errors
/// Fails at the first invalid item. The items before it stay set.
pub fn set_all(all: &str) -> Result<(), PointError> {
    for one in all.split(';').filter(|one| !one.is_empty()) {
        let bad = || PointError::Terms(format!("bad failpoint {one:?}"));
        let (name, text) = one.split_once('=').ok_or_else(bad)?;
        set(name, text).map_err(|error| PointError::Terms(format!("{name}: {error}")))?;
    }
    Ok(())
}

/// Clears a failpoint. A thread that is sleeping in it is not woken.
pub fn clear(name: &str) -> Result<(), PointError> {
    let point = find(name)?;
    POINTS[point].set.store(false, Ordering::Relaxed);
    terms(point).take().map(|_| ()).ok_or(PointError::NotSet)
}

/// Returns the terms of a failpoint, and how many times it has fired.
pub fn status(name: &str) -> Result<(String, usize), PointError> {
    let terms = terms(find(name)?);
    let terms = terms.as_ref().ok_or(PointError::NotSet)?;
    Ok((terms.text().to_string(), terms.done()))
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;
    use crate::failpoint;

    /// Uses only names that no other test uses, because failpoints are global to the process.
    #[test]
    fn a_point_does_what_it_is_set_to() {
        let read = || -> Result<u32, String> {
            failpoint!("defragdbFail", |text| return Err(text));
            Ok(1)
        };
        assert_eq!(read(), Ok(1));
        set("defragdbFail", "1*return(\"no\")->off").unwrap();
        assert_eq!(read(), Err("no".into()));
        assert_eq!(read(), Ok(1));
        assert_eq!(status("defragdbFail"), Ok(("1*return(\"no\")->off".into(), 2)));
        clear("defragdbFail").unwrap();
        assert_eq!(read(), Ok(1));
        assert_eq!(clear("defragdbFail"), Err(PointError::NotSet));
        assert_eq!(status("nowhere"), Err(PointError::Unknown));
    }

    #[test]
    fn a_panic_says_where() {
        set_all("beforePublishing=panic;").unwrap();
        let panic = std::panic::catch_unwind(|| failpoint!("beforePublishing")).unwrap_err();
        assert_eq!(panic.downcast_ref::<String>().unwrap(), "failpoint panic: beforePublishing");
        assert!(!crate::is_panicking());
        clear("beforePublishing").unwrap();
        assert!(set_all("beforePublishing").is_err() && set_all("nowhere=panic").is_err());
    }

    fn sources(dir: &Path, text: &mut String) {
        for entry in std::fs::read_dir(dir).unwrap() {
            let path = entry.unwrap().path();
            if path.is_dir() && !path.ends_with("src/failpoint") {
                sources(&path, text);
            } else if path.extension().is_some_and(|ending| ending == "rs") {
                text.push_str(&std::fs::read_to_string(&path).unwrap());
            }
        }
    }

    /// A test that sets a failpoint which appears nowhere in the code would wait forever.
    #[test]
    fn each_name_has_a_place_in_the_code() {
        assert!(NAMES.is_sorted());
        let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
        let mut text = String::new();
        sources(&root.join("src"), &mut text);
        sources(&root.join("engines"), &mut text);
        for name in NAMES {
            assert!(text.contains(&format!("failpoint!(\"{name}\"")), "{name} is nowhere");
        }
    }
}
