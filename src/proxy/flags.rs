//! The common part of the programs' command lines: help, errors and optional paths.

use std::convert::Infallible;
use std::ffi::OsString;
use std::path::PathBuf;

use clap::Parser;
use clap::error::ErrorKind;
use quorate_flags::command::{parse, with_rules};

/// A command line that is invalid or requests help, so that no proxy starts.
#[derive(Debug, PartialEq, Eq)]
pub struct UsageError {
    pub text: String,
    /// Whether `text` is help that the user requested, which goes to standard output and is not a
    /// failure.
    pub is_help: bool,
}

/// Parses the arguments in `words`, the first of which is the program's name.
///
/// # Errors
/// If an argument is invalid, or help was requested.
pub(crate) fn read<T: Parser>(words: &[OsString]) -> Result<T, UsageError> {
    parse(with_rules(T::command()), words.get(1..).unwrap_or_default()).map_err(|error| {
        let is_help = matches!(
            error.kind(),
            ErrorKind::DisplayHelp
                | ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand
                | ErrorKind::DisplayVersion
        );
        UsageError { text: error.render().to_string(), is_help }
    })
}

/// Parses a path. An empty path is allowed, and means that the flag is not set.
pub(crate) fn path(text: &str) -> Result<PathBuf, Infallible> {
    Ok(PathBuf::from(text))
}
