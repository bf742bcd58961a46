//! The common part of the programs' command lines: help, errors and optional paths.

use std::convert::Infallible;
use std::path::PathBuf;

use clap::Parser;
use clap::error::ErrorKind;
use quorate_flags::command::{parse, with_rules};

/// A command line that starts no program.
#[derive(Debug, PartialEq, Eq)]
pub struct UsageError {
    pub text: String,
    /// Help that was asked for goes to standard output, and is no failure.
    pub is_help: bool,
}

/// Reads `words`, which begin with the program's name.
///
/// # Errors
/// The help, or what is wrong with a word.
pub(crate) fn read<T: Parser>(words: &[String]) -> Result<T, UsageError> {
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

/// A path, which may be empty: then it is not given.
pub(crate) fn path(text: &str) -> Result<PathBuf, Infallible> {
    Ok(PathBuf::from(text))
}
