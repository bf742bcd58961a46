//! Tunes the scheduling of threads that compete for a CPU.
//!
//! Most threads of a member run for microseconds, and a request waits for each of them in turn. A
//! few threads run for seconds, and can take 10% longer without harm. The kernel cannot tell them
//! apart. Since 6.6, Linux lets a running thread continue for some milliseconds before it schedules
//! a newly woken thread. Since 6.12, a thread that requests a short time slice is scheduled sooner.

/// Requests a short time slice, so that the calling thread and the threads it spawns are scheduled
/// soon after they wake. Use this for threads that run in short bursts.
pub fn prompt() {
    set_turn_ns(100_000);
}

/// Requests a time slice between that of [`prompt`] and the kernel's default. The calling thread
/// then gives way to this process's prompt threads, but is scheduled before busy programs when it
/// wakes. Its CPU share is unchanged. Use this for bulk work that a client waits for, and that
/// comes in slices of under a millisecond.
pub fn steady() {
    set_turn_ns(500_000);
}

/// Restores the default time slice, so that threads with short slices can preempt the calling
/// thread. Its CPU share is unchanged. Use this for a thread that runs for milliseconds at a time:
/// with a short slice of its own, it would be preempted only at the next scheduler tick.
pub fn patient() {
    set_turn_ns(0);
}

/// Lowers the calling thread's CPU priority and, where supported, its I/O priority. `nice` is added
/// to its niceness: with 5, it gets a third as much of a contended CPU as a normal thread. A much
/// higher value would starve the thread, which shares some locks with latency-sensitive threads.
///
/// The thread then gives way to every other program on the host too. So this is for background
/// work, and not for reads or logins.
pub fn lower_priority(nice: i32) {
    const IOPRIO_WHO_PROCESS: i32 = 1;
    const BEST_EFFORT_LOWEST: i32 = (2 << 13) | 7;
    patient();
    // SAFETY: the calls take only integers, and 0 means the calling thread. If a call fails, the
    // thread just keeps that priority.
    unsafe {
        libc::nice(nice);
        libc::syscall(libc::SYS_ioprio_set, IOPRIO_WHO_PROCESS, 0, BEST_EFFORT_LOWEST);
    }
}

/// Returns the calling thread's nice value.
pub fn nice() -> i32 {
    // SAFETY: the call takes only integers, and 0 means the calling thread.
    unsafe { libc::getpriority(libc::PRIO_PROCESS, 0) }
}

/// Sets the calling thread's time slice. 0 selects the kernel's default. Kernels without this
/// setting ignore the call.
fn set_turn_ns(turn: u64) {
    const SIZE: usize = size_of::<libc::sched_attr>();
    // SAFETY: all zeros is a valid `sched_attr`. The calls get its size, and 0 for the calling
    // thread.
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

    /// Runs on its own thread, because a lowered priority cannot be raised again.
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
            steady();
            assert_eq!(nice(), before.sched_nice);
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
