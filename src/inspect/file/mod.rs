//! A prefix as a file of JSON Lines. docs/inspect.md describes the format.

mod export;
mod import;
mod parse;
#[cfg(test)]
mod tests;
mod text;

pub use export::Exported;
pub use import::{ImportRequest, Imported};

/// The version in the first line of an export.
const VERSION: u32 = 1;
