//! Lets the first signal stop long-running work gracefully.

use std::sync::atomic::{AtomicI32, Ordering};

use nix::sys::signal::{SaFlags, SigAction, SigHandler, SigSet, Signal, raise, sigaction};

/// The number of the termination signal that was received, or 0.
static SIGNALLED: AtomicI32 = AtomicI32::new(0);

extern "C" fn on_signal(number: libc::c_int) {
    SIGNALLED.store(number, Ordering::Relaxed);
}

/// Whether a termination signal has been received since [`note_signals`].
pub fn is_signalled() -> bool {
    SIGNALLED.load(Ordering::Relaxed) != 0
}

/// Installs handlers so that the first signal stops the work gracefully, and a second one kills the
/// process.
pub fn note_signals() {
    let action =
        SigAction::new(SigHandler::Handler(on_signal), SaFlags::SA_RESETHAND, SigSet::empty());
    for signal in [Signal::SIGINT, Signal::SIGTERM, Signal::SIGHUP] {
        // SAFETY: the handler does nothing but store to an atomic.
        let before = unsafe { sigaction(signal, &action) };
        if let Ok(before) = before
            && signal == Signal::SIGHUP
            && matches!(before.handler(), SigHandler::SigIgn)
        {
            // SAFETY: this restores the previous action. Under `nohup`, SIGHUP has to stay ignored.
            unsafe { sigaction(signal, &before) }.ok();
        }
    }
}

/// Terminates by re-raising the received signal, so that a calling shell loop stops too.
pub fn end_by_signal() {
    // `SA_RESETHAND` restored the default action when the signal was first handled.
    if let Ok(signal) = Signal::try_from(SIGNALLED.load(Ordering::Relaxed)) {
        raise(signal).ok();
    }
}
