//! Exports and imports the keys of a prefix as a file. docs/files.md describes the formats.

mod consul;
mod export;
mod import;
mod item;
mod json_map;
mod lines;
mod read;
mod subject;
#[cfg(test)]
mod tests;
mod text;
mod yaml;

pub use export::Exported;
pub use import::ImportRequest;
pub use read::Imported;
pub use subject::{Overreach, Subject};

/// The version in the header of an export.
const VERSION: u32 = 1;

/// The formats that are both written and read.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub enum Format {
    /// JSON Lines, with an object for each key. Only this format holds leased keys.
    #[default]
    Lines,
    /// One map of keys to values.
    Yaml,
    Json,
}
