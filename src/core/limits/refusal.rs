//! Why a rule refuses a request, and the error message for the client.

use std::fmt;

use super::{Each, Measure, NAMES_MAX, Rule};

/// The limit that a request would exceed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Excess {
    Blocked,
    Over(Measure),
    /// The request needs a new name, but the rule already has [`NAMES_MAX`] names.
    TooManyNames,
}

/// A refusal, with everything needed to format its message.
#[derive(Clone, Copy, Debug)]
pub struct Refusal<'a> {
    pub rule: &'a Rule,
    /// The directory, user or address.
    pub name: &'a [u8],
    pub excess: Excess,
}

impl fmt::Display for Refusal<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Refusal { rule, name, excess } = self;
        let name = name.escape_ascii();
        write!(f, "refused by limit {}: ", rule.name)?;
        let measure = match excess {
            Excess::Over(measure) => *measure,
            Excess::Blocked => {
                let blocked = if rule.is_per_client() { "client" } else { "prefix" };
                return write!(f, "this {blocked} is blocked; ask the cluster's operator");
            }
            Excess::TooManyNames => {
                return write!(
                    f,
                    "it already counts {NAMES_MAX} names, and cannot add \"{name}\"; ask the \
                     cluster's operator"
                );
            }
        };
        match (rule.each, &rule.prefix) {
            (Some(Each::User), _) => write!(f, "user \"{name}\"")?,
            (Some(Each::Address), _) => write!(f, "address \"{name}\"")?,
            (_, Some(_)) => write!(f, "prefix \"{name}\"")?,
            (_, None) if rule.is_per_client() => write!(f, "this client")?,
            (_, None) => write!(f, "this member")?,
        }
        let advice = match measure {
            Measure::Bytes | Measure::Keys => "delete keys there",
            Measure::History => "write less until a compaction frees it",
            Measure::Watches => "cancel watches",
            _ => "slow down",
        };
        let (key, max) = (measure.key(), rule.setting(measure.key()).unwrap_or_default());
        write!(f, " would exceed {key} of {max}; {advice}, or have the limit raised")
    }
}
