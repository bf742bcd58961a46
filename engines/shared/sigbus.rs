//! Says why a process ends when a page of a mapped file cannot be read.
//!
//! The disk has then failed, or another program has cut the file short. The system sends SIGBUS, which ends a process
//! without a word.

use std::path::Path;
use std::sync::OnceLock;

static MESSAGE: OnceLock<String> = OnceLock::new();

/// From now on, a SIGBUS leaves a message on the standard error before it ends the process. The message names `dir`,
/// where the mapped file lies. The directory of the first call stays.
pub fn explain_faults(dir: &Path) {
    let message = format!(
        "storage engine in {}: a page of a mapped file cannot be read (SIGBUS). The disk has failed, or another program \
         has cut the file short. The kernel's log says more: journalctl -k\n",
        dir.display()
    );
    if MESSAGE.set(message).is_err() {
        return;
    }
    // SAFETY: an action may be all zeros; the handler only does what a signal handler may do.
    unsafe {
        let mut action: libc::sigaction = std::mem::zeroed();
        action.sa_sigaction = on_fault as *const () as usize;
        // Not SA_RESETHAND: a second thread that meets the same page would end the process before the message.
        action.sa_flags = libc::SA_ONSTACK;
        libc::sigemptyset(&raw mut action.sa_mask);
        libc::sigaction(libc::SIGBUS, &raw const action, std::ptr::null_mut());
    }
}

/// Makes later calls of [`explain_faults`] do nothing, for a program that handles SIGBUS itself.
pub fn leave_to_caller() {
    MESSAGE.get_or_init(String::new);
}

extern "C" fn on_fault(signal: libc::c_int) {
    if let Some(message) = MESSAGE.get() {
        // SAFETY: the message stays for good.
        unsafe { libc::write(libc::STDERR_FILENO, message.as_ptr().cast(), message.len()) };
    }
    // SAFETY: a signal handler may call both. The signal comes when this handler returns, and ends the process.
    unsafe {
        libc::signal(signal, libc::SIG_DFL);
        libc::raise(signal);
    }
}
