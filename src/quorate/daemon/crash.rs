//! Reports a crash inside the storage engine as damage, so that the member repairs itself. This
//! covers panics, invalid memory accesses and aborts, such as after a failed allocation. A crash
//! anywhere else terminates the process.
//!
//! The crashed thread only writes a byte to a pipe, and never resumes. A watcher thread reads that
//! byte and does the rest. The watcher can safely allocate and log, and its exec passes on the main
//! thread's priority and signal mask.

use std::io::{self, PipeWriter, Read};
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use engine_shared::scope::Scope;
use nix::sys::signal::{SaFlags, SigAction, SigHandler, SigSet, Signal, sigaction};
use quorate_core::repair::{DamageKind, Finding};

use super::restart::Restart;

/// How long the main thread gets to transfer leadership and restart. The main thread may never
/// finish, because it may block on a lock that the crashed thread holds.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(5);
/// If no exec has happened after this time, the crash terminates the process as usual.
const EXEC_TIMEOUT: Duration = Duration::from_secs(20);

const SIGNALS: [Signal; 3] = [Signal::SIGBUS, Signal::SIGSEGV, Signal::SIGABRT];
/// The byte that reports a panic. Any other value is a signal number.
const PANIC: u8 = 0;

static PIPE: OnceLock<PipeWriter> = OnceLock::new();
static PANIC_MESSAGE: OnceLock<String> = OnceLock::new();
/// The handlers that [`SIGNALS`] had before ours. Rust's own handler reports stack overflows.
static PREVIOUS: [OnceLock<SigAction>; 3] = [const { OnceLock::new() }; 3];

/// Aborts the process after a panic has been logged, because a member that has lost an actor must
/// not keep serving. Release builds abort anyway, so this matters for builds that unwind.
pub(super) fn end_on_panic() {
    let log = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |info| {
        log(info);
        // A failpoint panic simulates a kill, even inside an engine.
        if Scope::current() == Scope::Engine && !failpoint::is_panicking() {
            let message = info.payload_as_str().unwrap_or_default();
            PANIC_MESSAGE.get_or_init(|| format!("panic: {message}"));
            report(PANIC);
        }
        Scope::Outside.run(|| std::process::abort())
    }));
}

/// Installs handlers so that a crash inside the engine at `files` restarts the member for a repair.
pub(super) fn watch_engine(files: PathBuf, restart: Arc<Restart>) -> io::Result<()> {
    let (mut crashes, pipe) = io::pipe()?;
    std::thread::Builder::new().name("engine-crash".into()).spawn(move || {
        let mut crash = [0];
        if crashes.read_exact(&mut crash).is_ok() {
            handle(crash[0], &files, &restart);
        }
    })?;
    PIPE.set(pipe).map_err(|_| io::Error::other("this process has run a member before"))?;
    // Stop the engines from installing their own SIGBUS handler, which would replace the handler
    // that is installed below.
    engine_shared::sigbus::leave_to_caller();
    let action =
        SigAction::new(SigHandler::SigAction(on_signal), SaFlags::SA_ONSTACK, SigSet::empty());
    for (signal, previous) in SIGNALS.into_iter().zip(&PREVIOUS) {
        // SAFETY: the handler is async-signal-safe.
        previous.set(unsafe { sigaction(signal, &action) }?).ok();
    }
    Ok(())
}

fn handle(crash: u8, files: &Path, restart: &Restart) -> ! {
    // Raft may keep running only if the crash cannot have corrupted its memory.
    let (how, memory_is_intact) = match Signal::try_from(i32::from(crash)) {
        Ok(Signal::SIGBUS) => ("a page of a mapped file cannot be read (SIGBUS)", true),
        Ok(signal) => (signal.as_str(), false),
        Err(_) => (PANIC_MESSAGE.get().map_or("panic", String::as_str), true),
    };
    let cause = format!("storage engine in {} has crashed: {how}", files.display());
    let mut finding = Finding::new(DamageKind::Engine, cause);
    tracing::error!(path = %files.display(), how, "storage engine has crashed");
    if let Some(exit) = restart.running_member() {
        if !memory_is_intact {
            exit.halt();
        }
        exit.damaged(finding.clone());
        std::thread::sleep(HANDOVER_TIMEOUT);
        finding = exit.finding().unwrap_or(finding);
    }
    restart.record(&finding);
    restart.exec(Some(&finding));
    // SAFETY: `_exit` terminates the process without running any more of its code.
    unsafe { libc::_exit(1) }
}

/// Wakes the watcher thread, if there is one, and waits for it to exec. Async-signal-safe.
fn report(crash: u8) {
    // SAFETY: the pipe stays open, and the buffer is one byte long.
    let write =
        |pipe: &PipeWriter| unsafe { libc::write(pipe.as_raw_fd(), (&raw const crash).cast(), 1) };
    if PIPE.get().map(write) == Some(1) {
        std::thread::sleep(EXEC_TIMEOUT);
    }
}

extern "C" fn on_signal(number: libc::c_int, info: *mut libc::siginfo_t, _: *mut libc::c_void) {
    // SAFETY: the kernel passes a valid `siginfo_t`, whose PID is set if the code is `SI_TKILL`.
    let (is_fault, is_raised) = unsafe {
        let info = &*info;
        (info.si_code > 0, info.si_code == libc::SI_TKILL && info.si_pid() == libc::getpid())
    };
    let is_engines = match Scope::current() {
        Scope::Engine => true,
        Scope::Visitor => number == libc::SIGBUS,
        Scope::Outside => false,
    };
    // A signal sent by another process does not mean that the receiving thread has crashed.
    if is_engines && (is_fault || is_raised) {
        report(number as u8);
    }
    let Some(at) = SIGNALS.iter().position(|signal| *signal as libc::c_int == number) else {
        return;
    };
    let default = SigAction::new(SigHandler::SigDfl, SaFlags::empty(), SigSet::empty());
    // SAFETY: these calls are async-signal-safe. A fault recurs when the handler returns.
    unsafe {
        sigaction(SIGNALS[at], PREVIOUS[at].get().filter(|_| is_fault).unwrap_or(&default)).ok();
        if is_fault {
            // Rust's handler aborts on a stack overflow. On CPUs with large registers, the signal
            // stack has no room for a nested SIGABRT handler.
            sigaction(Signal::SIGABRT, &default).ok();
        } else {
            libc::raise(number);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::hint::black_box;
    use std::os::unix::process::ExitStatusExt;
    use std::process::Command;

    use nix::sys::resource::{Resource, setrlimit};
    use quorate_storage::disk::{OsDisk, PinnedDisk};
    use quorate_storage::repair::Marks;

    use super::*;

    /// The environment variable that selects how the child process crashes.
    const CASE: &str = "CRASH_TEST_CASE";

    fn recurse(depth: u64) -> u64 {
        if black_box(depth) == u64::MAX { 0 } else { black_box(recurse(depth + 1)) }
    }

    fn crash_as(case: &str) {
        setrlimit(Resource::RLIMIT_CORE, 0, 0).unwrap();
        let (marks, sockets) = (Marks::new(Arc::new(OsDisk), Path::new(".")), Vec::new().into());
        end_on_panic();
        let disk = PinnedDisk::new(Arc::new(OsDisk), Path::new("."), Path::new("wal"));
        watch_engine(
            "files".into(),
            Restart::new(disk, marks, engine_built_in::DEFAULT, &sockets, 0),
        )
        .unwrap();
        let (place, how) = case.split_once(' ').unwrap();
        let crash: fn() = match how {
            "panic" => || panic!("a bad page"),
            "failpoint" => || failpoint::panic_at("any"),
            "lookalike" => || panic!("failpoint panic: any"),
            "allocation" => || drop(black_box(Vec::<u8>::with_capacity(1 << 62))),
            _ => || assert_eq!(recurse(0), 0),
        };
        match place {
            "engine" => Scope::Engine.run(crash),
            "visitor" => Scope::Visitor.run(crash),
            name => {
                std::thread::Builder::new().name(name.into()).spawn(crash).unwrap().join().unwrap()
            }
        }
    }

    /// The test binary has not enabled re-exec, so the child exits instead.
    #[test]
    fn only_a_crash_inside_the_engine_is_a_finding() {
        if let Ok(case) = std::env::var(CASE) {
            return crash_as(&case);
        }
        for (case, cause) in [
            ("engine panic", Some("panic: a bad page")),
            ("engine allocation", Some("SIGABRT")),
            ("engine recursion", Some("SIGSEGV")),
            ("fjall:worker panic", Some("panic: a bad page")),
            ("engine failpoint", None),
            ("engine lookalike", Some("panic: failpoint panic: any")),
            ("visitor panic", None),
            ("raft allocation", None),
            ("raft recursion", None),
        ] {
            let dir = tempfile::tempdir().unwrap();
            let mut child = Command::new(std::env::current_exe().unwrap());
            child.arg("only_a_crash_inside_the_engine").env(CASE, case).current_dir(&dir);
            let status = child.output().unwrap().status;
            let marked = Marks::new(Arc::new(OsDisk), dir.path()).read().unwrap();
            let expected =
                cause.map(|cause| format!("storage engine in files has crashed: {cause}"));
            assert_eq!(marked.map(|finding| finding.cause), expected, "{case}");
            match cause {
                Some(_) => assert_eq!(status.code(), Some(1), "{case}"),
                None => assert_eq!(status.signal(), Some(libc::SIGABRT), "{case}"),
            }
        }
    }
}
