//! Turns a crash inside the engine into a finding: a panic, a bad memory access or an abort, as after a failed allocation.
//! Any other crash ends the process.
//!
//! The thread that has crashed only writes a byte to a pipe, and never runs again. A thread that waits for this byte does
//! the rest. It may allocate and log, and its exec passes on the main thread's priority and signal mask.

use std::io::{self, PipeWriter, Read};
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use engine_shared::scope::Scope;
use nix::sys::signal::{SaFlags, SigAction, SigHandler, SigSet, Signal, sigaction};
use quorate_core::repair::{DamageKind, Finding};

use super::restart::Restart;

/// Time for the main thread to hand leadership over and restart. It may wait for a lock of the crashed thread instead.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(5);
/// After this time without an exec, the crash takes its normal course.
const EXEC_TIMEOUT: Duration = Duration::from_secs(20);

const SIGNALS: [Signal; 3] = [Signal::SIGBUS, Signal::SIGSEGV, Signal::SIGABRT];
/// The byte for a panic. Any other is the number of a signal.
const PANIC: u8 = 0;

static PIPE: OnceLock<PipeWriter> = OnceLock::new();
static PANIC_MESSAGE: OnceLock<String> = OnceLock::new();
/// The earlier actions of [`SIGNALS`]. Rust's own handler reports stack overflows.
static PREVIOUS: [OnceLock<SigAction>; 3] = [const { OnceLock::new() }; 3];

/// A member that has lost an actor must not go on answering. Release builds abort on a panic anyway;
/// this does the same, after the log line, in builds that unwind.
pub(super) fn end_on_panic() {
    let log = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |info| {
        log(info);
        // A failpoint stands for a kill, also inside an engine.
        let message = info.payload_as_str().unwrap_or_default();
        if Scope::current() == Scope::Engine && !message.starts_with("failpoint panic") {
            PANIC_MESSAGE.get_or_init(|| format!("panic: {message}"));
            report(PANIC);
        }
        Scope::Outside.run(|| std::process::abort())
    }));
}

/// From now on, a crash inside the engine at `files` restarts the member for a repair.
pub(super) fn watch_engine(files: PathBuf, restart: Arc<Restart>) -> io::Result<()> {
    let (mut crashes, pipe) = io::pipe()?;
    std::thread::Builder::new().name("engine-crash".into()).spawn(move || {
        let mut crash = [0];
        if crashes.read_exact(&mut crash).is_ok() {
            handle(crash[0], &files, &restart);
        }
    })?;
    PIPE.set(pipe).map_err(|_| io::Error::other("this process has run a member before"))?;
    // It would replace the handler below when an engine opens.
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
    // Raft may go on only if nothing can have overwritten its memory.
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
    restart.exec(&finding);
    // SAFETY: it ends the process without running anything else of it.
    unsafe { libc::_exit(1) }
}

/// Wakes the waiting thread, if there is one, and waits for its exec. Async-signal-safe.
fn report(crash: u8) {
    // SAFETY: the pipe stays open, and the buffer has a byte.
    let write =
        |pipe: &PipeWriter| unsafe { libc::write(pipe.as_raw_fd(), (&raw const crash).cast(), 1) };
    if PIPE.get().map(write) == Some(1) {
        std::thread::sleep(EXEC_TIMEOUT);
    }
}

extern "C" fn on_signal(number: libc::c_int, info: *mut libc::siginfo_t, _: *mut libc::c_void) {
    // SAFETY: the kernel passes a valid record, which has a PID with SI_TKILL.
    let (is_fault, is_raised) = unsafe {
        let info = &*info;
        (info.si_code > 0, info.si_code == libc::SI_TKILL && info.si_pid() == libc::getpid())
    };
    let is_engines = match Scope::current() {
        Scope::Engine => true,
        Scope::Visitor => number == libc::SIGBUS,
        Scope::Outside => false,
    };
    // A signal from another process says nothing about the thread that it hits.
    if is_engines && (is_fault || is_raised) {
        report(number as u8);
    }
    let Some(at) = SIGNALS.iter().position(|signal| *signal as libc::c_int == number) else {
        return;
    };
    let default = SigAction::new(SigHandler::SigDfl, SaFlags::empty(), SigSet::empty());
    // SAFETY: a handler may make these calls. A fault repeats when it returns.
    unsafe {
        sigaction(SIGNALS[at], PREVIOUS[at].get().filter(|_| is_fault).unwrap_or(&default)).ok();
        if is_fault {
            // Rust aborts on a stack overflow. With large CPU registers, its signal stack has no
            // space for a second handler.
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

    /// Names the crash of a child process.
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
            "failpoint" => || panic!("failpoint panic: any"),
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

    /// A test is another program, so it ends instead of an exec.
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
