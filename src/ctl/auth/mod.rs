//! Commands for authentication, users and roles.

pub mod role;
pub mod switch;
pub mod user;

use std::ffi::OsString;

use crate::failure::Failure;

/// Converts the arguments to UTF-8 names. Fails with the message `wanted` unless there are exactly
/// `N`.
fn names<const N: usize>(args: Vec<OsString>, wanted: &str) -> Result<[String; N], Failure> {
    let names = args.into_iter().map(OsString::into_string).collect::<Result<Vec<_>, _>>();
    let names = names.map_err(|name| Failure::arguments(format!("{name:?} is not UTF-8")))?;
    names.try_into().map_err(|_| Failure::arguments(wanted))
}
