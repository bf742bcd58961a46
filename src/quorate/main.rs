//! The entry point: runs the program that the command line selects, and exits with its exit code.

#![allow(unexpected_cfgs, reason = "scripts/heap-profile sets one for this file alone")]

#[cfg(target_env = "musl")]
mod error_texts;

use std::process::ExitCode;

// A heap profile needs an allocator that can be preloaded: see scripts/heap-profile.
#[cfg(not(system_allocator))]
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    // SAFETY: nothing has run yet.
    unsafe { quorate::main() }
}
