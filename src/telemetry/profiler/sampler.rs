//! Samples the stacks of running threads, using a signal.
//!
//! The thread to sample receives SIGPROF. The signal can arrive anywhere, even inside the
//! allocator, so the handler only copies the registers and the top of the stack into a slot.
//! Another thread unwinds the copy later (stacks.rs). The unwinder therefore never reads a live
//! stack, and cannot crash by misinterpreting a stack.
//!
//! For a CPU profile, each thread gets a timer on its own CPU clock, and the kernel sends the
//! signal to that thread.

use std::cell::UnsafeCell;
use std::collections::BTreeMap;
use std::ffi::{c_int, c_void};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, AtomicU8, Ordering};
use std::time::{Duration, Instant};

use parking_lot::{Mutex, MutexGuard};

/// The CPU time of a thread between two samples, as in Go.
pub const PERIOD: Duration = Duration::from_millis(10);
/// How often the collector drains the slots and refreshes the list of threads.
const COLLECT: Duration = Duration::from_millis(50);
/// How many samples can wait for the collector: enough for 25 CPUs. A sample is dropped if no slot
/// is free.
const SLOTS: usize = 128;
/// The maximum number of stack bytes copied per sample.
const STACK_BYTES: usize = 32 << 10;
const PAGE: usize = 4096;
/// How long to wait for a thread's stack. A thread in uninterruptible sleep, such as on a hung
/// disk, does not respond.
const ANSWER_WITHIN: Duration = Duration::from_millis(50);

/// Registers and stack of a thread.
pub struct StackSample {
    pub thread: i32,
    pub pc: u64,
    pub sp: u64,
    pub fp: u64,
    /// The return address, on CPUs that have a link register.
    #[cfg_attr(target_arch = "x86_64", allow(dead_code, reason = "it is on the stack there"))]
    pub lr: u64,
    length: usize,
    stack: [u8; STACK_BYTES],
}

impl StackSample {
    /// The eight bytes at `address`, if they were copied.
    pub fn word(&self, address: u64) -> Option<u64> {
        let at = usize::try_from(address.checked_sub(self.sp)?).ok()?;
        let bytes = self.stack[..self.length].get(at..)?.first_chunk()?;
        Some(u64::from_ne_bytes(*bytes))
    }
}

const FREE: u8 = 0;
const WRITTEN: u8 = 1;
const FULL: u8 = 2;

struct Slot {
    state: AtomicU8,
    copied: UnsafeCell<StackSample>,
}

// SAFETY: the thread that turns `state` from free to written is the only user of `copied` until the
// slot is full. Then the collector is the only user, until it frees the slot.
unsafe impl Sync for Slot {}

/// The slots. Allocated by the first profile and never freed, because a signal may arrive late.
static ALL: OnceLock<Vec<Slot>> = OnceLock::new();
/// Whether the signal handler should take samples.
static WANTED: AtomicBool = AtomicBool::new(false);
/// Held while a profile is taken.
static TURN: Mutex<()> = Mutex::new(());

extern "C" fn on_signal(_: c_int, _: *mut libc::siginfo_t, context: *mut c_void) {
    if !WANTED.load(Ordering::Acquire) {
        return;
    }
    // `OnceLock::get` is just an atomic load, so it is safe in a signal handler.
    let Some(slots) = ALL.get() else { return };
    let take = |slot: &&Slot| {
        let order = (Ordering::Acquire, Ordering::Relaxed);
        slot.state.compare_exchange(FREE, WRITTEN, order.0, order.1).is_ok()
    };
    let Some(slot) = slots.iter().find(take) else { return };
    // SAFETY: this thread is the only user of the slot (see `Slot`). The kernel passes a valid
    // context to an `SA_SIGINFO` handler. errno is restored for the interrupted code.
    unsafe {
        let errno = libc::__errno_location();
        let before = *errno;
        copy(&mut *slot.copied.get(), &*context.cast::<libc::ucontext_t>());
        *errno = before;
    }
    slot.state.store(FULL, Ordering::Release);
}

fn copy(copied: &mut StackSample, context: &libc::ucontext_t) {
    let machine = &context.uc_mcontext;
    #[cfg(target_arch = "x86_64")]
    {
        let register = |name: c_int| machine.gregs[name as usize] as u64;
        copied.pc = register(libc::REG_RIP);
        copied.sp = register(libc::REG_RSP);
        copied.fp = register(libc::REG_RBP);
    }
    #[cfg(target_arch = "aarch64")]
    {
        copied.pc = machine.pc;
        copied.sp = machine.sp;
        copied.fp = machine.regs[29];
        copied.lr = machine.regs[30];
    }
    // The stack may end within the range to copy. The kernel stops at the first `iovec` that it
    // cannot read, so each page gets its own.
    let mut parts =
        [libc::iovec { iov_base: std::ptr::null_mut(), iov_len: 0 }; STACK_BYTES / PAGE + 1];
    let (mut from, end) = (copied.sp as usize, copied.sp as usize + STACK_BYTES);
    for part in &mut parts {
        let next = end.min((from / PAGE + 1) * PAGE);
        *part = libc::iovec { iov_base: from as *mut c_void, iov_len: next - from };
        from = next;
    }
    let own = libc::iovec { iov_base: copied.stack.as_mut_ptr().cast(), iov_len: STACK_BYTES };
    // SAFETY: `process_vm_readv` writes only within `stack`, and the kernel checks the addresses
    // that it reads.
    copied.length = unsafe {
        copied.thread = libc::gettid();
        let count = parts.len() as libc::c_ulong;
        libc::process_vm_readv(libc::getpid(), &raw const own, 1, parts.as_ptr(), count, 0)
    }
    .try_into()
    .unwrap_or(0);
}

/// A timer on a thread's CPU clock.
struct Timer(libc::timer_t);

impl Timer {
    /// Starts the timer. Returns `None` if the thread has just exited.
    fn start(thread: i32) -> Option<Timer> {
        // This is the clock ID that `pthread_getcpuclockid` would return.
        let clock = (!thread << 3) | 6;
        let every = libc::timespec { tv_sec: 0, tv_nsec: PERIOD.as_nanos() as i64 };
        let times = libc::itimerspec { it_interval: every, it_value: every };
        // SAFETY: the system calls get pointers only to local values.
        unsafe {
            let mut event: libc::sigevent = std::mem::zeroed();
            event.sigev_notify = libc::SIGEV_THREAD_ID;
            event.sigev_signo = libc::SIGPROF;
            event.sigev_notify_thread_id = thread;
            let mut timer: libc::timer_t = std::mem::zeroed();
            if libc::timer_create(clock, &raw mut event, &raw mut timer) != 0 {
                return None;
            }
            let timer = Timer(timer);
            let set = libc::timer_settime(timer.0, 0, &raw const times, std::ptr::null_mut());
            (set == 0).then_some(timer)
        }
    }
}

impl Drop for Timer {
    fn drop(&mut self) {
        // SAFETY: the timer was created, and has not been deleted yet.
        unsafe { libc::timer_delete(self.0) };
    }
}

/// Exclusive access to sampling. At most one exists at a time.
pub struct Sampler {
    slots: &'static [Slot],
    _turn: MutexGuard<'static, ()>,
}

impl Sampler {
    /// Starts sampling. Returns `None` if another profile is in progress.
    pub fn start() -> Option<Sampler> {
        let turn = TURN.try_lock()?;
        let slots = ALL.get_or_init(|| {
            let slot = || Slot {
                state: AtomicU8::new(FREE),
                copied: UnsafeCell::new(StackSample {
                    thread: 0,
                    pc: 0,
                    sp: 0,
                    fp: 0,
                    lr: 0,
                    length: 0,
                    stack: [0; STACK_BYTES],
                }),
            };
            let slots = std::iter::repeat_with(slot).take(SLOTS).collect();
            // The handler is never removed, because a late signal would otherwise terminate the
            // process.
            // SAFETY: the handler is async-signal-safe.
            unsafe {
                let mut action: libc::sigaction = std::mem::zeroed();
                action.sa_sigaction = on_signal as *const () as usize;
                action.sa_flags = libc::SA_SIGINFO | libc::SA_RESTART;
                libc::sigemptyset(&raw mut action.sa_mask);
                libc::sigaction(libc::SIGPROF, &raw const action, std::ptr::null_mut());
            }
            slots
        });
        WANTED.store(true, Ordering::Release);
        Some(Sampler { slots, _turn: turn })
    }

    fn collect(&self, mut each: impl FnMut(&StackSample)) {
        for slot in self.slots {
            if slot.state.load(Ordering::Acquire) == FULL {
                // SAFETY: a full slot belongs to the collector (see `Slot`), and there is a single
                // collector.
                each(unsafe { &*slot.copied.get() });
                slot.state.store(FREE, Ordering::Release);
            }
        }
    }

    /// Calls `each` with a sample for every [`PERIOD`] of CPU time that a thread uses, for
    /// `duration` or until `enough` returns true. The calling thread is not sampled.
    pub fn running(
        &self,
        duration: Duration,
        enough: impl Fn() -> bool,
        mut each: impl FnMut(&StackSample),
    ) {
        let end = Instant::now() + duration;
        let mut timers = BTreeMap::new();
        loop {
            let threads = other_threads();
            timers.retain(|thread, _| threads.contains_key(thread));
            for thread in threads.into_keys() {
                timers.entry(thread).or_insert_with(|| Timer::start(thread));
            }
            std::thread::sleep(COLLECT.min(end.saturating_duration_since(Instant::now())));
            self.collect(&mut each);
            if Instant::now() >= end || enough() {
                break;
            }
        }
        drop(timers);
        self.collect(each);
    }

    /// Calls `each` with the stack of every other thread, or with `None` for a thread that does not
    /// respond.
    pub fn everywhere(&self, mut each: impl FnMut(i32, Option<&StackSample>)) {
        self.collect(|_| {});
        for thread in other_threads().into_keys() {
            // SAFETY: the call takes only integers. If the thread has exited, the signal cannot
            // reach another process.
            unsafe { libc::syscall(libc::SYS_tgkill, libc::getpid(), thread, libc::SIGPROF) };
            let (asked, mut answered) = (Instant::now(), false);
            while !answered && asked.elapsed() < ANSWER_WITHIN {
                std::thread::sleep(Duration::from_micros(100));
                self.collect(|copied| {
                    // A late sample from an earlier thread is ignored.
                    if copied.thread == thread {
                        answered = true;
                        each(thread, Some(copied));
                    }
                });
            }
            if !answered {
                each(thread, None);
            }
        }
    }
}

impl Drop for Sampler {
    fn drop(&mut self) {
        WANTED.store(false, Ordering::Release);
        // Frees the slots of late samples.
        self.collect(|_| {});
    }
}

/// The other threads of this process, with their names.
pub fn other_threads() -> BTreeMap<i32, String> {
    // SAFETY: `gettid` has no preconditions.
    let own = unsafe { libc::gettid() };
    let mut threads = BTreeMap::new();
    for entry in std::fs::read_dir("/proc/self/task").into_iter().flatten().flatten() {
        let Some(thread) = entry.file_name().to_str().and_then(|id| id.parse().ok()) else {
            continue;
        };
        if thread != own {
            let name = std::fs::read_to_string(entry.path().join("comm")).unwrap_or_default();
            threads.insert(thread, name.trim_end().to_string());
        }
    }
    threads
}
