//! Other spellings of `--hold-cluster-version`. They count, because a start without the hold closes
//! the way back to etcd within seconds, and for good.

use std::collections::BTreeMap;

use quorate_flags::value::parse_bool;

use super::renamed::Form;
use super::{Config, flags};

pub(super) const FLAG: &str = "hold-cluster-version";

/// A setting that differs from the hold only in prefix, case or separators.
pub(super) struct Misspelling {
    form: Form,
    name: String,
    /// A value that is no boolean holds, because that can be undone.
    holds: bool,
}

impl Misspelling {
    /// `None` if `name` does not resemble the hold.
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
    // A key may have slipped into a section.
    [name, name.rsplit('.').next().unwrap_or(name)].into_iter().any(|name| {
        let name = letters(name);
        let prefix =
            name.strip_suffix(&letters(FLAG)).map(|it| it.trim_end_matches("experimental"));
        matches!(prefix, Some("" | "etcd" | "quorate" | "etcdquorate"))
    })
}
