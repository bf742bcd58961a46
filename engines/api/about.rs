//! An engine's description, guarantees and options. Used by the configuration and the list of
//! engines.

use std::collections::BTreeMap;
use std::fmt;

/// The events that a commit survives. Each value includes the values before it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum Survives {
    /// Not even a clean shutdown of the process.
    Nothing,
    /// A clean shutdown of the process.
    OrderlyEnd,
    /// A process that is killed at any moment (SIGKILL, out of memory, a panic).
    Kill,
    /// A power loss, which discards unsynced writes.
    PowerLoss,
}

impl fmt::Display for Survives {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Survives::Nothing => "nothing",
            Survives::OrderlyEnd => "orderly end",
            Survives::Kill => "kill -9",
            Survives::PowerLoss => "power loss",
        })
    }
}

/// How [`Engine::reclaim`](crate::Engine::reclaim) returns free space to the file system.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Reclaim {
    /// Reads and commits continue during the reclaim.
    Online,
    /// There is nothing to reclaim: the space of deleted rows is freed immediately.
    Needless,
    /// The engine cannot shrink its files. Free space is only reused.
    Never,
}

impl fmt::Display for Reclaim {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Reclaim::Online => "online",
            Reclaim::Needless => "not needed",
            Reclaim::Never => "never",
        })
    }
}

/// An engine's guarantees and limits. The conformance suite tests each engine against them.
#[derive(Clone, Copy, Debug)]
pub struct About {
    /// The name that selects the engine in the configuration.
    pub name: &'static str,
    /// A one-line description of the engine and what it is best for.
    pub summary: &'static str,
    /// The events that a [`Buffered`](crate::Durability::Buffered) commit survives.
    pub buffered_survives: Survives,
    /// The events that a [`Durable`](crate::Durability::Durable) commit survives.
    pub durable_survives: Survives,
    pub reclaim: Reclaim,
    /// The maximum key length in bytes, or `None` if every key that fits in a request can be
    /// stored.
    pub key_bytes_max: Option<u64>,
    /// The maximum value length in bytes, or `None` if every value that fits in a request can be
    /// stored.
    pub value_bytes_max: Option<u64>,
    /// A one-line description of the engine's memory use.
    pub memory: &'static str,
    /// A one-line description of the engine's files.
    pub files: &'static str,
    pub options: &'static [OptionSpec],
}

/// An option of an engine.
#[derive(Clone, Copy, Debug)]
pub struct OptionSpec {
    pub name: &'static str,
    pub kind: OptionKind,
    /// The default value, as an operator would write it.
    pub default: &'static str,
    /// A one-line description of the option's effect and risk.
    pub help: &'static str,
}

/// The values that an option takes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum OptionKind {
    /// A decimal number from `min` to `max`, in `unit`.
    Number { min: u64, max: u64, unit: &'static str },
    /// `true` or `false`.
    Flag,
    /// One of these words.
    Choice(&'static [&'static str]),
}

impl OptionKind {
    fn takes(self, value: &str) -> bool {
        match self {
            OptionKind::Number { min, max, .. } => {
                // `parse` alone would accept a leading sign.
                value.bytes().all(|byte| byte.is_ascii_digit())
                    && value.parse().is_ok_and(|number: u64| (min..=max).contains(&number))
            }
            OptionKind::Flag => matches!(value, "true" | "false"),
            OptionKind::Choice(words) => words.contains(&value),
        }
    }
}

impl fmt::Display for OptionKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            OptionKind::Number { min, max: u64::MAX, unit } => {
                write!(f, "a number of {unit}, at least {min}")
            }
            OptionKind::Number { min, max, unit } => {
                write!(f, "a number of {unit} from {min} to {max}")
            }
            OptionKind::Flag => f.write_str("true or false"),
            OptionKind::Choice(words) => write!(f, "one of {}", words.join(", ")),
        }
    }
}

/// An error from validating an engine's options.
#[derive(thiserror::Error, Clone, PartialEq, Eq, Debug)]
pub enum OptionError {
    #[error("unknown option {name:?} of engine {engine}; it has {valid}")]
    Unknown { engine: &'static str, name: String, valid: String },
    #[error("option {name} of engine {engine} is {value:?} but must be {rule}")]
    Value { engine: &'static str, name: &'static str, value: String, rule: String },
}

/// Values for all options of one engine, each within its bounds.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Options {
    values: BTreeMap<&'static str, String>,
    alone: bool,
}

impl Options {
    /// Validates the given values, and fills in the defaults of all other options.
    ///
    /// # Errors
    /// Fails if an option is unknown or a value is invalid. The error lists the valid options or
    /// values.
    pub fn new(about: &About, given: &BTreeMap<String, String>) -> Result<Self, OptionError> {
        let mut values: BTreeMap<&'static str, String> =
            about.options.iter().map(|spec| (spec.name, spec.default.to_owned())).collect();
        for (name, value) in given {
            let Some(spec) = about.options.iter().find(|spec| spec.name == name) else {
                let names: Vec<&str> = about.options.iter().map(|spec| spec.name).collect();
                return Err(OptionError::Unknown {
                    engine: about.name,
                    name: name.clone(),
                    valid: if names.is_empty() { "none".to_owned() } else { names.join(", ") },
                });
            };
            if !spec.kind.takes(value) {
                return Err(OptionError::Value {
                    engine: about.name,
                    name: spec.name,
                    value: value.clone(),
                    rule: spec.kind.to_string(),
                });
            }
            values.insert(spec.name, value.clone());
        }
        Ok(Options { values, alone: false })
    }

    /// Returns the default options.
    ///
    /// # Panics
    /// If one of the engine's defaults is not a valid value for its option.
    pub fn defaults(about: &About) -> Self {
        let defaults = about.options.iter().map(|spec| (spec.name.into(), spec.default.into()));
        Options::new(about, &defaults.collect()).expect("defaults within the bounds")
    }

    /// Marks the options as being for a bulk load, after which the engine is closed and reopened.
    /// Nothing else waits for the disk during the load, so the engine may use the full disk
    /// bandwidth.
    #[must_use]
    pub fn alone(self) -> Self {
        Options { alone: true, ..self }
    }

    /// Whether the engine may use the full disk bandwidth.
    pub fn is_alone(&self) -> bool {
        self.alone
    }

    /// Returns the value of a numeric option.
    ///
    /// # Panics
    /// If the engine has no such option.
    pub fn number(&self, name: &str) -> u64 {
        self.word(name).parse().expect("an option that is a number")
    }

    /// Returns the value of a boolean option.
    ///
    /// # Panics
    /// If the engine has no such option.
    pub fn flag(&self, name: &str) -> bool {
        self.word(name).parse().expect("an option that is true or false")
    }

    /// Returns the value of an option as the unparsed string.
    ///
    /// # Panics
    /// If the engine has no such option.
    pub fn word(&self, name: &str) -> &str {
        self.values.get(name).expect("an option that the engine has")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ABOUT: About = About {
        name: "made-up",
        summary: "",
        buffered_survives: Survives::OrderlyEnd,
        durable_survives: Survives::PowerLoss,
        reclaim: Reclaim::Online,
        key_bytes_max: None,
        value_bytes_max: None,
        memory: "",
        files: "",
        options: &[
            OptionSpec {
                name: "cache-bytes",
                kind: OptionKind::Number { min: 1024, max: u64::MAX, unit: "bytes" },
                default: "4096",
                help: "",
            },
            OptionSpec {
                name: "compression",
                kind: OptionKind::Choice(&["none", "lz4"]),
                default: "lz4",
                help: "",
            },
            OptionSpec { name: "checks", kind: OptionKind::Flag, default: "false", help: "" },
        ],
    };

    fn given(name: &str, value: &str) -> Result<Options, OptionError> {
        Options::new(&ABOUT, &[(name.to_owned(), value.to_owned())].into())
    }

    #[test]
    fn what_is_not_given_is_the_default() {
        let options = given("checks", "true").unwrap();
        assert!(options.flag("checks"));
        assert_eq!(options.number("cache-bytes"), 4096);
        assert_eq!(options.word("compression"), "lz4");
        assert!(!Options::defaults(&ABOUT).flag("checks"));
        assert!(!options.is_alone());
        let alone = options.alone();
        assert!(alone.is_alone() && alone.flag("checks"));
    }

    #[test]
    fn what_is_wrong_is_told_with_what_would_be_right() {
        for (name, value, error) in [
            (
                "cache",
                "1",
                "unknown option \"cache\" of engine made-up; it has cache-bytes, compression, checks",
            ),
            (
                "cache-bytes",
                "1023",
                "option cache-bytes of engine made-up is \"1023\" but must be a number of bytes, at \
                 least 1024",
            ),
            (
                "cache-bytes",
                "+2000",
                "option cache-bytes of engine made-up is \"+2000\" but must be a number of bytes, \
                 at least 1024",
            ),
            (
                "compression",
                "zip",
                "option compression of engine made-up is \"zip\" but must be one of none, lz4",
            ),
            ("checks", "", "option checks of engine made-up is \"\" but must be true or false"),
        ] {
            assert_eq!(given(name, value).unwrap_err().to_string(), error);
        }
        let none = About { options: &[], ..ABOUT };
        let error = Options::new(&none, &[("a".to_owned(), "b".to_owned())].into()).unwrap_err();
        assert_eq!(error.to_string(), "unknown option \"a\" of engine made-up; it has none");
    }
}
