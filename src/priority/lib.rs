//! Decides which threads go first when several threads want the same CPU.
//!
//! Most threads of a member run for microseconds, and a caller waits for each of them in turn. A few threads work for
//! seconds, and may take a tenth longer without harm. The system cannot know this. Since 6.6, Linux lets a running
//! thread go on for some milliseconds before a thread that wakes up gets its turn. Since 6.12, a thread that asks for
//! short turns gets its turn sooner.

/// Lets the calling thread, and the threads that it starts, run soon after they get work. Use this for threads with
/// short turns.
pub fn prompt() {
    set_turn_ns(100_000);
}

/// Lets the threads with short turns interrupt the calling one, which keeps its share of the CPUs. Use this for a
/// thread that works for milliseconds at a time. With short turns of its own, it would be interrupted only by the next tick.
pub fn patient() {
    set_turn_ns(0);
}

/// Lets other threads go before the calling one, on the CPUs and, where the system can, on the disk.
/// `nice` is added to its niceness: with 5 it gets a third of what another thread gets of a CPU that
/// both want. Much more would starve it, and some locks are shared with threads that are not to wait.
pub fn lower_priority(nice: i32) {
    const IOPRIO_WHO_PROCESS: i32 = 1;
    const BEST_EFFORT_LOWEST: i32 = (2 << 13) | 7;
    patient();
    // SAFETY: the calls take numbers alone; 0 stands for the calling thread. If one fails, the thread is
    // less modest.
    unsafe {
        libc::nice(nice);
        libc::syscall(libc::SYS_ioprio_set, IOPRIO_WHO_PROCESS, 0, BEST_EFFORT_LOWEST);
    }
}

/// Sets the length of the calling thread's turns; 0 is the system's default. Systems without this setting ignore the
/// call.
fn set_turn_ns(turn: u64) {
    const SIZE: usize = size_of::<libc::sched_attr>();
    // SAFETY: all zeros are a value of the type; the calls are given its size, and 0 for the calling thread.
    unsafe {
        let mut now: libc::sched_attr = std::mem::zeroed();
        if libc::syscall(libc::SYS_sched_getattr, 0, &raw mut now, SIZE, 0) == 0 {
            now.sched_runtime = turn;
            libc::syscall(libc::SYS_sched_setattr, 0, &raw const now, 0);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn attributes() -> libc::sched_attr {
        // SAFETY: as in `set_turn_ns`.
        unsafe {
            let mut now: libc::sched_attr = std::mem::zeroed();
            let size = size_of::<libc::sched_attr>();
            assert_eq!(libc::syscall(libc::SYS_sched_getattr, 0, &raw mut now, size, 0), 0);
            now
        }
    }

    /// Priorities cannot be raised again, so this is a thread of its own.
    #[test]
    fn a_thread_keeps_its_policy_and_only_gives_way_when_told() {
        let checked = std::thread::spawn(|| {
            let before = attributes();
            prompt();
            let now = attributes();
            assert_eq!(
                (now.sched_policy, now.sched_nice),
                (before.sched_policy, before.sched_nice)
            );
            patient();
            let now = attributes();
            assert_eq!(
                (now.sched_runtime, now.sched_nice),
                (before.sched_runtime, before.sched_nice)
            );
            lower_priority(5);
            let now = attributes();
            assert_eq!(now.sched_policy, before.sched_policy);
            assert_eq!(now.sched_nice, (before.sched_nice + 5).min(19));
        });
        checked.join().unwrap();
    }
}
