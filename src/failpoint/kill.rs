//! The panic of a failpoint, which a panic hook must tell from a real one.
//!
//! A flag of the thread marks it. A typed payload would do that too, but the hooks that log a panic
//! can only print a string.

use std::cell::Cell;

thread_local! {
    static IS_PANICKING: Cell<bool> = const { Cell::new(false) };
}

/// Clears the flag during unwinding, so that a thread that catches the panic does not keep it.
struct ClearOnDrop;

impl Drop for ClearOnDrop {
    fn drop(&mut self) {
        IS_PANICKING.set(false);
    }
}

/// Runs the action `panic` of the failpoint `name`.
///
/// # Panics
/// Always.
pub fn panic_at(name: &str) -> ! {
    IS_PANICKING.set(true);
    let _clear = ClearOnDrop;
    panic!("failpoint panic: {name}")
}

/// Whether the panic that a hook is handling on this thread comes from a failpoint.
pub fn is_panicking() -> bool {
    IS_PANICKING.get()
}
