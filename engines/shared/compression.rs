//! The option of the engines that the registry wraps with `engine-compressed`.

use engine_api::{OptionKind, OptionSpec, Options};

pub const ON: &str = "zstd";
pub const OFF: &str = "none";
const AUTO: &str = "auto";

pub const COMPRESSION: OptionSpec = OptionSpec {
    name: "compression",
    kind: OptionKind::Choice(&[AUTO, ON, OFF]),
    default: AUTO,
    help: "of new values, and by a defragmentation of the old ones: less space for more work; auto: a \
           directory stays as it is",
};

/// Returns whether compression is asked for, or `None` if the choice is left open.
///
/// # Panics
/// If the engine has no such option.
pub fn chosen(options: &Options) -> Option<bool> {
    Some(options.word(COMPRESSION.name)).filter(|word| *word != AUTO).map(|word| word == ON)
}
