//! Prints an explanation when a page of a memory-mapped file cannot be read.
//!
//! That happens if the disk fails or another program truncates the file. The kernel then sends
//! SIGBUS, which by default kills the process without a message.

use std::path::Path;
use std::sync::OnceLock;

static MESSAGE: OnceLock<String> = OnceLock::new();

/// Installs a SIGBUS handler that prints a message to stderr before the process dies. The message
/// names `dir`, the directory of the mapped file. Only the first call has an effect.
pub fn explain_faults(dir: &Path) {
    let message = format!(
        "storage engine in {}: a page of a mapped file cannot be read (SIGBUS). The disk has failed, or another program \
         has cut the file short. The kernel's log says more: journalctl -k\n",
        dir.display()
    );
    if MESSAGE.set(message).is_err() {
        return;
    }
    // SAFETY: a zeroed `sigaction` is valid, and the handler is async-signal-safe.
    unsafe {
        let mut action: libc::sigaction = std::mem::zeroed();
        action.sa_sigaction = on_fault as *const () as usize;
        // No SA_RESETHAND: a second thread that faults on the same page would kill the process
        // before the message is printed.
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
        // SAFETY: the message is in a static, and is never freed.
        unsafe { libc::write(libc::STDERR_FILENO, message.as_ptr().cast(), message.len()) };
    }
    // SAFETY: both calls are async-signal-safe. The signal is delivered when this handler returns,
    // and kills the process.
    unsafe {
        libc::signal(signal, libc::SIG_DFL);
        libc::raise(signal);
    }
}
