//! Accepts misspellings of the settings that hold the cluster version, because starting without the
//! hold makes a rollback to etcd permanently impossible within seconds.

use std::collections::{BTreeMap, BTreeSet};

use quorate_flags::value::parse_bool;

use super::renamed::Form;
use super::{Config, deployer, flags};

pub(super) const FLAG: &str = "hold-cluster-version";

/// The name of the hold as people remember it, without separators.
const OTHER_WORDS: [&str; 6] =
    ["hold", "holdversion", "holdcluster", "holdetcdversion", "versionhold", "clusterversionhold"];

/// A setting whose name resembles that of such a flag.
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
        meant_by(form, name).map(|flag| Misspelling { flag, form, name: name.to_owned(), is_on })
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
pub(super) fn meant_by(form: Form, name: &str) -> Option<&'static str> {
    let letters = |text: &str| text.to_lowercase().replace(|it: char| !it.is_alphanumeric(), "");
    // A file key may have been put in a section by mistake.
    [name, name.rsplit('.').next().unwrap_or(name)].map(letters).iter().find_map(|name| {
        let rest = ["etcd", "quorate"].iter().fold(&**name, |it, own| it.trim_start_matches(own));
        // A variable without our prefix may be another program's, so it needs all letters right.
        // An unknown flag stops the start anyway.
        let is_ours = rest != name || form == Form::Key;
        let rest = rest.trim_start_matches("experimental");
        let exact = [FLAG, deployer::FLAG].into_iter().find(|flag| rest == letters(flag));
        let is_near = || OTHER_WORDS.contains(&rest) || is_one_typo_apart(rest, &letters(FLAG));
        exact.or((is_ours && is_near()).then_some(FLAG))
    })
}

/// Whether one letter is missing, added or wrong, or two neighbours are swapped.
fn is_one_typo_apart(written: &str, right: &str) -> bool {
    let (written, right) = (written.as_bytes(), right.as_bytes());
    let same = written.iter().zip(right).take_while(|(a, b)| a == b).count();
    match (&written[same..], &right[same..]) {
        ([a, b, rest @ ..], [c, d, other @ ..]) if (a, b) == (d, c) && rest == other => true,
        (written, right) => [(1, 0), (0, 1), (1, 1)].into_iter().any(|(extra, missing)| {
            written.get(extra..).is_some_and(|rest| Some(rest) == right.get(missing..))
        }),
    }
}
