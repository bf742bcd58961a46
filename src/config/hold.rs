//! Accepts misspellings of the settings that hold the cluster version, because starting without the
//! hold makes a rollback to etcd permanently impossible within seconds.

use std::collections::{BTreeMap, BTreeSet};

use quorate_flags::value::parse_bool;

use super::renamed::Form;
use super::{Config, deployer, flags};

pub(super) const FLAG: &str = "hold-cluster-version";

/// A setting whose name differs from such a flag only in prefix, case or separators.
pub(super) struct Misspelling {
    flag: &'static str,
    form: Form,
    name: String,
    /// `None` without a value. A non-boolean value turns the hold on, because that is the
    /// reversible choice.
    is_on: Option<bool>,
}

impl Misspelling {
    /// Returns `None` if `name` resembles no such flag.
    pub fn of(form: Form, name: &str, value: &str) -> Option<Self> {
        let is_on = (!value.is_empty()).then(|| parse_bool(value) != Some(false));
        meant_by(name).map(|flag| Misspelling { flag, form, name: name.to_owned(), is_on })
    }

    pub fn all_in(env: &BTreeMap<String, String>) -> impl Iterator<Item = Self> {
        let all = env.iter().filter_map(|(name, value)| Self::of(Form::Variable, name, value));
        all.filter(|it| it.name != variable(it.flag))
    }

    pub fn apply(self, config: &mut Config, set: &mut BTreeSet<&'static str>) {
        let Misspelling { flag, form, name, is_on } = self;
        let (written, right) = match form {
            Form::Flag => (format!("--{name}"), format!("--{flag}")),
            Form::Variable => (name, variable(flag)),
            Form::Key => (name, flag.to_owned()),
        };
        let extra = config.extra_mut();
        match flag {
            FLAG => extra.hold_cluster_version |= is_on == Some(true),
            _ => extra.under_deployer = is_on.unwrap_or(extra.under_deployer),
        }
        set.extend(is_on.map(|_| flag));
        extra.warnings.push(match is_on {
            Some(is_on) => format!("{written} is misspelled, and counts as {right}={is_on}"),
            None => format!("{written} is misspelled and has no value: write {right}=true"),
        });
    }
}

fn variable(flag: &str) -> String {
    flags::find(flag).expect("the flag exists").env()
}

/// Returns the flag that `name` resembles.
pub(super) fn meant_by(name: &str) -> Option<&'static str> {
    let letters = |text: &str| text.to_lowercase().replace(|it: char| !it.is_alphanumeric(), "");
    // A file key may have been put in a section by mistake.
    let names = [name, name.rsplit('.').next().unwrap_or(name)].map(letters);
    [FLAG, deployer::FLAG].into_iter().find(|flag| {
        names.iter().any(|name| {
            let prefix =
                name.strip_suffix(&letters(flag)).map(|it| it.trim_end_matches("experimental"));
            matches!(prefix, Some("" | "etcd" | "quorate" | "etcdquorate"))
        })
    })
}
