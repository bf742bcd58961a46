//! Lets signals end a process that has no handlers for them.
//!
//! Normally the system does this. But the first process of a PID namespace, such as a container's, gets no signal
//! without a handler. So it could only be killed while it waits for its cluster, for events or for a file.

use nix::sys::signal::{SaFlags, SigAction, SigHandler, SigSet, Signal, sigaction};

/// The exit code of etcd, and of every Go program, after such a signal.
const ENDED: i32 = 2;

/// Lets the signals that end any other process end this process as well, if it is the first process of its namespace.
/// Handlers that the program installs later take the place of this handler.
pub fn end_first_process() -> nix::Result<()> {
    if std::process::id() != 1 {
        return Ok(());
    }
    let action = SigAction::new(SigHandler::Handler(end), SaFlags::SA_RESTART, SigSet::empty());
    for signal in [Signal::SIGHUP, Signal::SIGINT, Signal::SIGQUIT, Signal::SIGTERM] {
        // SAFETY: the handler makes two system calls, which a handler may make.
        unsafe { sigaction(signal, &action)? };
    }
    Ok(())
}

/// Lets SIGINT and SIGTERM end the process again, in place of the handlers that it has installed.
pub(crate) fn stop_handling() -> nix::Result<()> {
    if std::process::id() == 1 {
        return end_first_process();
    }
    for signal in [Signal::SIGINT, Signal::SIGTERM] {
        // SAFETY: the default action runs none of our code.
        unsafe { nix::sys::signal::signal(signal, SigHandler::SigDfl)? };
    }
    Ok(())
}

extern "C" fn end(signal: libc::c_int) {
    // SAFETY: an action may be all zeros.
    let mut current: libc::sigaction = unsafe { std::mem::zeroed() };
    // SAFETY: it reads the action of the signal, and changes nothing.
    let read = unsafe { libc::sigaction(signal, std::ptr::null(), &mut current) };
    // Handlers of tokio also call the handler before them. The signal is theirs then.
    if read == 0 && current.sa_sigaction == end as *const () as usize {
        // SAFETY: it ends the process at once, without running anything else of it.
        unsafe { libc::_exit(ENDED) }
    }
}
