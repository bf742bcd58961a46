//! Keeps the opening of engines from overlapping with the spawning of child processes.
//!
//! Between fork and exec, a child holds copies of all open file descriptors, including their locks.
//! An engine that has just been closed would therefore still appear to be open.

use std::cell::Cell;
use std::path::Path;
use std::sync::{PoisonError, RwLock};

static SPAWNING: RwLock<()> = RwLock::new(());

thread_local! {
    static OPENING: Cell<bool> = const { Cell::new(false) };
}

/// Calls `spawn` while no engine is being opened. `spawn` must wait until the child is certain to
/// be running its own program. The return of the call that starts the child does not guarantee
/// that.
pub(crate) fn spawning<T>(spawn: impl FnOnce() -> T) -> T {
    // The lock protects no data, so poisoning is harmless.
    let _alone = SPAWNING.write().unwrap_or_else(PoisonError::into_inner);
    spawn()
}

/// Wraps `open` so that it never runs while a crash case is spawning a process.
/// [`suite!`](crate::suite) does this automatically. Use it in other tests that reopen an engine
/// and run alongside the crash cases.
pub fn undisturbed<E>(open: impl Fn(&Path) -> E) -> impl Fn(&Path) -> E {
    move |dir| {
        // Taking the read lock twice in one thread could deadlock with a waiting writer.
        let _shared =
            (!OPENING.get()).then(|| SPAWNING.read().unwrap_or_else(PoisonError::into_inner));
        let outer = OPENING.replace(true);
        let engine = open(dir);
        OPENING.set(outer);
        engine
    }
}
