//! Failpoints: places in the code at which a test can make a running process stall, fail or panic.
//!
//! ```text
//! failpoint!("walBeforeSync");
//! ```
//!
//! The names, the term syntax and the HTTP endpoint are gofail's, so etcd's test suites can drive
//! this process too. Each name marks the same place as in etcd.
//! `GOFAIL_FAILPOINTS='walBeforeSync=sleep(500);...'` sets failpoints at startup, and
//! `GOFAIL_HTTP=127.0.0.1:PORT` enables the endpoint (http.rs). terms.rs describes the syntax.
//!
//! An action runs on the thread that reaches the failpoint, so `sleep` blocks that thread as a hung
//! disk would. A failpoint that is not set costs one atomic load. In a build without debug
//! assertions and without the feature `enabled`, the macro expands to nothing and [`start`] does
//! nothing.

#![forbid(unsafe_code)]

#[cfg(any(debug_assertions, feature = "enabled"))]
mod http;
mod kill;
#[cfg(any(debug_assertions, feature = "enabled"))]
mod points;
#[cfg(any(debug_assertions, feature = "enabled"))]
mod terms;

pub use kill::{is_panicking, panic_at};
#[cfg(any(debug_assertions, feature = "enabled"))]
pub use points::{index_of, is_set, pass};
// Only `terms` needs this crate, and a manifest cannot make it depend on debug assertions.
#[cfg(not(any(debug_assertions, feature = "enabled")))]
use quorate_flags as _;

/// Runs the action that a test has set for this failpoint. The action `return(...)` calls the
/// optional second argument with the value as a string. That closure usually returns an error from
/// the enclosing function.
#[cfg(any(debug_assertions, feature = "enabled"))]
#[macro_export]
macro_rules! failpoint {
    ($name:literal) => {{
        const POINT: usize = $crate::index_of($name);
        $crate::pass(POINT);
    }};
    ($name:literal, |$value:pat_param| $then:expr) => {{
        const POINT: usize = $crate::index_of($name);
        if let Some($value) = $crate::pass(POINT) {
            $then
        }
    }};
}

/// Does nothing, because this build has no failpoints.
#[cfg(not(any(debug_assertions, feature = "enabled")))]
#[macro_export]
macro_rules! failpoint {
    ($($anything:tt)*) => {{}};
}

/// Whether a test has set this failpoint. Guards code that should run only in that case.
#[cfg(any(debug_assertions, feature = "enabled"))]
#[macro_export]
macro_rules! is_set {
    ($name:literal) => {{
        const POINT: usize = $crate::index_of($name);
        $crate::is_set(POINT)
    }};
}

/// Always `false`, because this build has no failpoints.
#[cfg(not(any(debug_assertions, feature = "enabled")))]
#[macro_export]
macro_rules! is_set {
    ($name:literal) => {
        false
    };
}

/// Sets the failpoints listed in `GOFAIL_FAILPOINTS`, and serves the endpoint at `GOFAIL_HTTP`.
///
/// # Errors
/// If a variable cannot be applied. The message names the variable and the reason.
#[cfg(any(debug_assertions, feature = "enabled"))]
pub fn start() -> Result<(), String> {
    if let Ok(all) = std::env::var("GOFAIL_FAILPOINTS") {
        points::set_all(&all).map_err(|error| format!("GOFAIL_FAILPOINTS: {error}"))?;
    }
    match std::env::var("GOFAIL_HTTP") {
        Ok(address) if !address.is_empty() => {
            http::serve(&address).map_err(|error| format!("GOFAIL_HTTP={address}: {error}"))
        }
        _ => Ok(()),
    }
}

/// Does nothing, because this build has no failpoints.
///
/// # Errors
/// Never.
#[cfg(not(any(debug_assertions, feature = "enabled")))]
pub fn start() -> Result<(), String> {
    Ok(())
}

/// Parsers for tests/faults/fuzz.
#[cfg(debug_assertions)]
#[doc(hidden)]
pub mod fuzzing {
    /// Parses the terms in the body of an HTTP request, without setting a failpoint.
    pub fn terms(request: &[u8]) -> Option<String> {
        let body = crate::http::read(request).ok()?.body;
        Some(crate::terms::Terms::parse(&body).ok()?.text().to_owned())
    }
}
