//! Writes the settings in force as a configuration file.
//!
//! A setting that nobody has given is written as a comment. Some defaults depend on the cluster or
//! on other settings, and a key would pin them.

use std::collections::BTreeMap;

use super::Config;
use super::flags::without_passwords;
use super::keys::{self, OWN_SECTION, Setting};
use super::load::Loaded;
use super::origin::Origin;
use super::slot::Slot;
use super::units::Unit;
use super::yaml::{quoted, scalar_of};

/// The settings whose default has another effect than the same value in a key.
const DIFFER_IF_GIVEN: [&str; 4] = [
    "hold-cluster-version",
    "enable-console",
    "force-new-cluster-bump-amount",
    "discovery-fallback",
];

impl Loaded {
    /// Returns the file. Secrets are masked, and so are the values of the flags in `masked`.
    pub fn show(&self, masked: &[&str]) -> String {
        let (mut config, mut defaults) = (self.config.clone(), Config::default());
        // Each section has its keys together, in the order of `--help`.
        let mut settings = Vec::from_iter(keys::all().map(|it| (sections(it), it)));
        let mut ranks = BTreeMap::new();
        for (rank, (sections, _)) in settings.iter().enumerate() {
            ranks.entry(sections.first().copied()).or_insert(rank);
        }
        settings.sort_by_key(|(sections, _)| (ranks[&sections.first().copied()], sections.clone()));
        let (mut text, mut open) = (String::new(), Vec::new());
        for (sections, setting) in settings {
            let shared = open.iter().zip(&sections).take_while(|(a, b)| a == b).count();
            for (depth, section) in sections.iter().enumerate().skip(shared) {
                text += &format!("{}{section}:\n", "  ".repeat(depth));
            }
            // The path of a discovery URL is its token.
            let is_secret = setting.is_secret()
                || setting.key == "discovery"
                || masked.contains(&setting.name());
            let hide = |text: &str| match is_secret && !text.is_empty() {
                true => "(hidden)".to_owned(),
                false if setting.key.starts_with("discovery") || text.contains("://") => {
                    without_passwords(text)
                }
                false => text.to_owned(),
            };
            let value = written(setting, &mut config, &hide);
            let (mark, source) = match self.origins.get(setting.name()) {
                Some(Origin::File(place)) => ("", format!("  # line {}", place.line)),
                Some(Origin::Flag) => ("", format!("  # flag --{}", setting.name())),
                Some(Origin::Variable(name)) => ("", format!("  # variable {name}")),
                None if value == written(setting, &mut defaults, &hide) => ("# ", String::new()),
                None => ("# ", "  # derived".to_owned()),
            };
            let key = setting.key.rsplit('.').next().unwrap_or_default();
            text += &format!("{}{mark}{key}: {value}{source}\n", "  ".repeat(sections.len()));
            open = sections;
        }
        text
    }

    /// Returns the keys whose settings differ from those of `other`.
    pub fn differences(&self, other: &Loaded) -> Vec<&'static str> {
        let values = |loaded: &Loaded| {
            let mut config = loaded.config.clone();
            Vec::from_iter(keys::all().map(|it| {
                let is_given = loaded.origins.contains_key(it.name());
                ((it.slot)(&mut config).print(), is_given && DIFFER_IF_GIVEN.contains(&it.key))
            }))
        };
        let pairs = keys::all().zip(values(self).into_iter().zip(values(other)));
        pairs.filter(|(_, (a, b))| a != b).map(|(setting, _)| setting.key).collect()
    }
}

fn sections(setting: Setting) -> Vec<&'static str> {
    match setting.key.rsplit_once('.') {
        Some((sections, _)) => sections.split('.').collect(),
        None => Vec::from_iter(setting.is_own().then_some(OWN_SECTION)),
    }
}

/// Returns the value of a setting in YAML. Each text passes through `hide`.
fn written(setting: Setting, config: &mut Config, hide: &dyn Fn(&str) -> String) -> String {
    let slot = (setting.slot)(config);
    let amount =
        |number: i128| setting.unit(&slot).map_or(number.to_string(), |it| it.write(number));
    match &slot {
        Slot::Bool(_) | Slot::Uint32(_) => slot.print(),
        Slot::Uint(number) => amount((**number).into()),
        Slot::Int(number) => amount((**number).into()),
        Slot::Duration(time) => amount(time.as_nanos() as i128),
        Slot::List(items) | Slot::UniqueList(items) => {
            format!("[{}]", Vec::from_iter(items.iter().map(|it| quoted(&hide(it)))).join(", "))
        }
        Slot::Options(options) => {
            let options = options.iter().map(|(name, value)| {
                let size = Unit::of_number(name).zip(value.parse().ok());
                let value = size.map_or(value.clone(), |(unit, number)| unit.write(number));
                format!("{}: {}", quoted(name), quoted(&value))
            });
            format!("{{{}}}", Vec::from_iter(options).join(", "))
        }
        _ => scalar_of(&hide(&slot.print())),
    }
}
