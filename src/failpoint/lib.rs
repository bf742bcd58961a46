//! Places in the code at which a test makes a running process stall, fail or die.
//!
//! ```text
//! failpoint!("walBeforeSync");
//! ```
//!
//! Names, terms and the HTTP endpoint are gofail's, so test suites for etcd can drive this process too. A name has the
//! same place as in etcd. `GOFAIL_FAILPOINTS='walBeforeSync=sleep(500);...'` sets points from the start,
//! `GOFAIL_HTTP=127.0.0.1:PORT` serves them (http.rs). terms.rs has the language.
//!
//! An action runs on the thread that passes the point. So `sleep` stalls the whole thread, as a disk that hangs would.
//! A point that is not set costs a load of an atomic. In a build without debug assertions and without the feature
//! `enabled`, the macro expands to nothing and [`start`] does nothing.

#![forbid(unsafe_code)]

#[cfg(any(debug_assertions, feature = "enabled"))]
mod http;
#[cfg(any(debug_assertions, feature = "enabled"))]
mod points;
#[cfg(any(debug_assertions, feature = "enabled"))]
mod terms;

#[cfg(any(debug_assertions, feature = "enabled"))]
pub use points::{index_of, is_set, pass};

/// Does here the action that a test has set for this point. With a second argument, the action `return(...)` runs
/// this argument with the value's text. The argument mostly returns an error.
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

/// Whether a test has set this point, for code that runs only then.
#[cfg(any(debug_assertions, feature = "enabled"))]
#[macro_export]
macro_rules! is_set {
    ($name:literal) => {{
        const POINT: usize = $crate::index_of($name);
        $crate::is_set(POINT)
    }};
}

/// No: this build has no failpoints.
#[cfg(not(any(debug_assertions, feature = "enabled")))]
#[macro_export]
macro_rules! is_set {
    ($name:literal) => {
        false
    };
}

/// Sets the points of `GOFAIL_FAILPOINTS`, and serves the endpoint of `GOFAIL_HTTP`.
///
/// # Errors
/// Names the variable that cannot be followed, and the reason.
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
    /// The terms in the body of an HTTP request. No point is set.
    pub fn terms(request: &[u8]) -> Option<String> {
        let body = crate::http::read(request).ok()?.body;
        Some(crate::terms::Terms::parse(&body).ok()?.text().to_owned())
    }
}
