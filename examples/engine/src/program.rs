//! The program `quorate`, with the engine `sqlite` beside the built-in ones.

use std::process::ExitCode;

use quorate_sqlite::{ABOUT, Sqlite};

// A member bounds its memory best with this allocator.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    quorate::engines::add(&ABOUT, Sqlite::open);
    // SAFETY: no thread has started, and no file is open.
    unsafe { quorate::main() }
}
