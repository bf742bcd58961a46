//! Accepts misspellings of `--hold-cluster-version`, because starting without the hold makes a
//! rollback to etcd permanently impossible within seconds.

use std::collections::BTreeMap;

use quorate_flags::value::parse_bool;

use super::renamed::Form;
use super::{Config, flags};

pub(super) const FLAG: &str = "hold-cluster-version";

/// A setting whose name differs from `--hold-cluster-version` only in prefix, case or separators.
pub(super) struct Misspelling {
    form: Form,
    name: String,
    /// Whether the hold is on. A non-boolean value turns it on, because that is the reversible
    /// choice.
    holds: bool,
}

impl Misspelling {
    /// Returns `None` if `name` does not resemble the flag.
    pub fn of(form: Form, name: &str, value: &str) -> Option<Self> {
        let holds = !value.is_empty() && parse_bool(value) != Some(false);
        resembles(name).then(|| Misspelling { form, name: name.to_owned(), holds })
    }

    pub fn all_in(env: &BTreeMap<String, String>) -> impl Iterator<Item = Self> {
        let others = env.iter().filter(|(name, _)| **name != variable());
        others.filter_map(|(name, value)| Misspelling::of(Form::Variable, name, value))
    }

    pub fn apply(self, config: &mut Config) {
        let Misspelling { form, name, holds } = self;
        let (written, right) = match form {
            Form::Flag => (format!("--{name}"), format!("--{FLAG}")),
            Form::Variable => (name, variable()),
            Form::Key => (name, FLAG.to_owned()),
        };
        let extra = config.extra_mut();
        extra.hold_cluster_version |= holds;
        extra.warnings.push(format!("{written} is misspelled, and counts as {right}={holds}"));
    }
}

pub(super) fn variable() -> String {
    flags::find(FLAG).expect("the flag exists").env()
}

pub(super) fn resembles(name: &str) -> bool {
    let letters = |text: &str| text.to_lowercase().replace(|it: char| !it.is_alphanumeric(), "");
    // A file key may have been put in a section by mistake.
    [name, name.rsplit('.').next().unwrap_or(name)].into_iter().any(|name| {
        let name = letters(name);
        let prefix =
            name.strip_suffix(&letters(FLAG)).map(|it| it.trim_end_matches("experimental"));
        matches!(prefix, Some("" | "etcd" | "quorate" | "etcdquorate"))
    })
}
