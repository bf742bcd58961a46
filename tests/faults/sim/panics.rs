//! Fails the run when a task panics. Otherwise the panic would end only that task.

use std::cell::RefCell;
use std::sync::Once;

thread_local! {
    static LAST: RefCell<Option<String>> = const { RefCell::new(None) };
}

/// Begins to keep the first panic of each thread.
pub fn keep() {
    static ONCE: Once = Once::new();
    ONCE.call_once(|| {
        let before = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |info| {
            LAST.with_borrow_mut(|last| last.get_or_insert_with(|| info.to_string()).len());
            before(info);
        }));
    });
}

/// The first panic of this thread since the last look.
pub fn taken() -> Option<String> {
    LAST.take()
}
