//! Makes signals terminate a process that has no handlers for them, even if it is PID 1.
//!
//! Normally the kernel terminates such a process. But PID 1 of a namespace, such as a container's
//! first process, receives only the signals that it has handlers for. Without this module, only
//! SIGKILL could stop a PID 1 that is waiting for its cluster, for events or for a file.

use nix::sys::signal::{SaFlags, SigAction, SigHandler, SigSet, Signal, sigaction};

/// The exit code of etcd, and of every Go program, after such a signal.
const ENDED: i32 = 2;

/// If this process is PID 1, installs handlers that exit on the signals which would terminate any
/// other process. Handlers that the program installs later take precedence.
pub fn end_first_process() -> nix::Result<()> {
    if std::process::id() != 1 {
        return Ok(());
    }
    let action = SigAction::new(SigHandler::Handler(end), SaFlags::SA_RESTART, SigSet::empty());
    for signal in [Signal::SIGHUP, Signal::SIGINT, Signal::SIGQUIT, Signal::SIGTERM] {
        // SAFETY: the handler makes two system calls, both async-signal-safe.
        unsafe { sigaction(signal, &action)? };
    }
    Ok(())
}

/// Removes the program's handlers for SIGINT and SIGTERM, so that these signals terminate the
/// process again.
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
    // SAFETY: all zeros is a valid `sigaction`.
    let mut current: libc::sigaction = unsafe { std::mem::zeroed() };
    // SAFETY: the call only reads the signal's current action.
    let read = unsafe { libc::sigaction(signal, std::ptr::null(), &mut current) };
    // tokio's handlers chain to the previous handler. In that case tokio handles the signal, so we
    // must not exit.
    if read == 0 && current.sa_sigaction == end as *const () as usize {
        // SAFETY: `_exit` terminates the process without running any more of its code.
        unsafe { libc::_exit(ENDED) }
    }
}
