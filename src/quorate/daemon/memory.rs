//! Tells the system how to treat the memory of this process.

use nix::errno::Errno;
use nix::sys::resource::{RLIM_INFINITY, Resource, getrlimit, setrlimit};

use super::error::StartError;

/// Turns huge pages off. Each thread's allocator would begin with huge pages of which it uses little: resident
/// memory is a quarter less without them after 100,000 puts, at the same CPU time.
pub(super) fn use_small_pages() {
    // A kernel that refuses only costs memory.
    nix::sys::prctl::set_thp_disable(true).ok();
}

/// Keeps the memory of this process from being swapped out: the map of the engine's file, or its cache. Pages
/// are locked as they are used, so that a map may be larger than the memory.
pub(super) fn lock() -> Result<(), StartError> {
    match lock_all() {
        Ok(()) => {
            tracing::info!("locked the memory of this process");
            Ok(())
        }
        Err(error) => Err(StartError::Refused(format!(
            "--memory-mlock: mlock error: {error}: this process may not lock its memory without a limit; set one of \
             `ulimit -l unlimited`, LimitMEMLOCK=infinity (systemd) or the capability IPC_LOCK (containers)"
        ))),
    }
}

fn lock_all() -> nix::Result<()> {
    const ALL: libc::c_int = libc::MCL_CURRENT | libc::MCL_FUTURE | libc::MCL_ONFAULT;
    let (_, most) = getrlimit(Resource::RLIMIT_MEMLOCK)?;
    // A limit counts mapped memory, used or not, and would end the process as soon as it maps more. A limit of 0
    // makes the system refuse now, unless it does not limit this process at all.
    let limit = if most == RLIM_INFINITY { most } else { 0 };
    setrlimit(Resource::RLIMIT_MEMLOCK, limit, most)?;
    // SAFETY: it changes how the system treats the memory, not its content.
    Errno::result(unsafe { libc::mlockall(ALL) }).map(drop)
}
