//! Configures how the allocator and the kernel manage this process's memory.

use std::time::Duration;

use actix::Arbiter;
use nix::errno::Errno;
use nix::sys::resource::{RLIM_INFINITY, Resource, getrlimit, setrlimit};

use super::error::StartError;

/// Disables transparent huge pages. Each thread's allocator would start with huge pages and use
/// little of them. Without them, resident memory is 25% lower after 100,000 puts, for the same CPU
/// time.
pub(super) fn use_small_pages() {
    // A failure is ignored, because it only costs memory.
    nix::sys::prctl::set_thp_disable(true).ok();
}

/// Makes each of these threads return its free pages to the kernel now and then. mimalloc does
/// so only during allocations, so an idle member would keep the memory of its last burst.
pub(super) fn release_periodically(arbiters: &[Arbiter]) {
    // Each turn wakes all threads of an idle member, so it is not shorter.
    const INTERVAL: Duration = Duration::from_secs(10);
    for arbiter in arbiters {
        arbiter.spawn(async {
            loop {
                tokio::time::sleep(INTERVAL).await;
                // SAFETY: the call touches only free memory, and any thread may make it.
                unsafe { libmimalloc_sys::mi_collect(false) };
            }
        });
    }
}

/// Prevents this process's memory from being swapped out, including the engine's memory map or
/// cache. Pages are locked on first access, so a map may be larger than RAM.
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
    // A finite limit counts all mapped memory, used or not, and would kill the process once it maps
    // more. Setting the limit to 0 makes `mlockall` fail right away, unless this process is exempt
    // from the limit.
    let limit = if most == RLIM_INFINITY { most } else { 0 };
    setrlimit(Resource::RLIMIT_MEMLOCK, limit, most)?;
    // SAFETY: `mlockall` changes how the kernel pages the memory, not its contents.
    Errno::result(unsafe { libc::mlockall(ALL) }).map(drop)
}

#[cfg(all(test, target_arch = "x86_64"))]
mod tests {
    /// An update of mimalloc could ignore the flags of `.cargo/config.toml` without a word.
    #[test]
    fn the_allocator_has_small_pages() {
        // SAFETY: the call only computes a number.
        let size = unsafe { libmimalloc_sys::mi_good_size(33_000) };
        // With the usual pages, this size belongs to the class of 40 KiB.
        assert_eq!(size, 36 << 10, "a block above 20 KiB gets a page of its own");
    }

    /// If an arena cannot be made, each page becomes a mapping, until the kernel allows no more.
    #[test]
    fn the_allocator_can_make_an_arena_of_its_usual_size() {
        // SAFETY: the call only reserves addresses.
        assert_eq!(unsafe { libmimalloc_sys::mi_reserve_os_memory(1 << 30, false, false) }, 0);
    }
}
