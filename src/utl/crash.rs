//! Turns a crash on a damaged engine into an error with advice. Engine libraries trust their files,
//! so they may panic, loop, or follow a wild pointer.

use std::io::{ErrorKind, Read, Write};
use std::os::unix::net::UnixStream;
use std::time::{Duration, Instant};

use nix::sys::resource::{Resource, setrlimit};
use nix::sys::signal::{SaFlags, SigAction, SigHandler, SigSet, Signal, kill, sigaction, signal};
use nix::sys::wait::{WaitStatus, waitpid};
use nix::unistd::{ForkResult, fork};

use crate::signals::is_signalled;
use quorate_storage::offline::check::Crash;
use quorate_storage::offline::error::OfflineError;

/// The signals that are raised by a process's own faults.
const FAULTS: [Signal; 5] =
    [Signal::SIGSEGV, Signal::SIGBUS, Signal::SIGABRT, Signal::SIGILL, Signal::SIGFPE];

/// Installs handlers so that a panic or a fault prints advice and exits with code 1.
pub fn advise_on_crash() {
    extern "C" fn advise(_: libc::c_int) {
        const ADVICE: &str = "Error: the command has crashed, probably on a damaged file: `quorate utl check DIR` says \
                              what is damaged and what to do\n";
        // SAFETY: `write` and `_exit` are async-signal-safe.
        unsafe {
            libc::write(libc::STDERR_FILENO, ADVICE.as_ptr().cast(), ADVICE.len());
            libc::_exit(1);
        }
    }
    let print = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |info| {
        print(info);
        advise(0);
    }));
    engine_shared::sigbus::leave_to_caller();
    let action = SigAction::new(SigHandler::Handler(advise), SaFlags::SA_ONSTACK, SigSet::empty());
    for fault in FAULTS {
        // SAFETY: the handler only writes and exits.
        unsafe { sigaction(fault, &action) }.ok();
    }
}

/// Runs `work` in a child process with the timeout `limit`. It forks without exec, so it needs
/// neither the path nor the name of the program.
///
/// # Safety
/// The process must have no other thread.
/// # Errors
/// `Interrupted` on a signal, or `Refused` if the system cannot start the child or kills it.
pub unsafe fn in_child(
    limit: Duration,
    work: &dyn Fn() -> String,
) -> Result<Result<String, Crash>, OfflineError> {
    let failed = |error: &dyn std::fmt::Display| {
        OfflineError::Refused(format!("the process that reads the engine: {error}"))
    };
    let (mut from_child, to_parent) = UnixStream::pair().map_err(|error| failed(&error))?;
    from_child
        .set_read_timeout(Some(Duration::from_millis(100)))
        .map_err(|error| failed(&error))?;
    // SAFETY: this installs no handler. The default is restored because ignoring `SIGCHLD` would
    // lose the child's exit status.
    unsafe { signal(Signal::SIGCHLD, SigHandler::SigDfl) }.ok();
    // SAFETY: the process has no other thread that could hold a lock.
    let ForkResult::Parent { child } = unsafe { fork() }.map_err(|error| failed(&error))? else {
        run_child(to_parent, work)
    };
    drop(to_parent);
    let (began, mut answer) = (Instant::now(), Vec::new());
    while let Err(error) = from_child.read_to_end(&mut answer) {
        if error.kind() != ErrorKind::WouldBlock || is_signalled() || began.elapsed() > limit {
            kill(child, Signal::SIGKILL).ok();
            break;
        }
    }
    let status = waitpid(child, None);
    let answer = String::from_utf8_lossy(&answer).into_owned();
    let how = match status {
        _ if is_signalled() => return Err(OfflineError::Interrupted),
        Ok(WaitStatus::Exited(_, 0)) => return Ok(Ok(answer)),
        Ok(WaitStatus::Signaled(_, by, _)) if FAULTS.contains(&by) => {
            format!("its reader got {by}")
        }
        _ if began.elapsed() > limit => format!("its reader did not end in {} s", limit.as_secs()),
        Ok(WaitStatus::Signaled(_, by, _)) => {
            return Err(failed(&format_args!("it got {by}; is there enough memory?")));
        }
        Ok(_) => answer,
        Err(error) => return Err(failed(&error)),
    };
    Ok(Err(Crash(how)))
}

fn run_child(parent: UnixStream, work: &dyn Fn() -> String) -> ! {
    fn end(mut parent: &UnixStream, answer: &str, code: libc::c_int) -> ! {
        parent.write_all(answer.as_bytes()).ok();
        // SAFETY: `_exit` runs no destructors, which would touch the parent's files and locks.
        unsafe { libc::_exit(code) }
    }
    nix::sys::prctl::set_pdeathsig(Signal::SIGKILL).ok();
    setrlimit(Resource::RLIMIT_CORE, 0, 0).ok();
    for fault in FAULTS {
        // SAFETY: this installs no handler.
        unsafe { signal(fault, SigHandler::SigDfl) }.ok();
    }
    let parent: &UnixStream = Box::leak(Box::new(parent));
    std::panic::set_hook(Box::new(move |info| {
        end(parent, info.payload_as_str().unwrap_or("its reader has failed"), 1)
    }));
    end(parent, &work(), 0)
}
