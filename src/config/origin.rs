//! Where a setting was given.

use std::fmt;
use std::path::PathBuf;

/// A key in a configuration file.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Place {
    pub path: PathBuf,
    pub line: usize,
    /// The key as it is written, after its sections and dots.
    pub key: String,
}

impl fmt::Display for Place {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}: {}", self.path.display(), self.line, self.key.escape_debug())
    }
}

/// The source of a setting's value.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Origin {
    File(Place),
    Flag,
    /// The environment variable of this name.
    Variable(String),
}
