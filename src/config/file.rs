//! Parses the YAML (or JSON) configuration file, as leniently as etcd does.
//!
//! Unknown keys are logged and skipped, because the file may be for another release. Quorate's own
//! settings go at the top level or in a `quorate` section. In that section, an unknown key is an
//! error.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use serde_json::{Map, Value};

use super::error::ConfigError;
use super::flags::{BUMP_AMOUNT, FILE_ONLY, FLAGS, Flag, Group};
use super::load::{Sources, set_negative};
use super::notice::Notice;
use super::renamed::{self, Form};
use super::slot::{Refusal, Slot};
use super::{Config, DEFAULT_NAME, DEFAULT_PEER_URL, ProxyMode, deployer, hold, yaml};

/// The section that may only contain Quorate's own keys.
const OWN_SECTION: &str = "quorate";

/// A key and its value. The key is a dotted path that includes its sections.
struct Entry<'a> {
    key: String,
    value: &'a Value,
}

/// Reads the file at `path`, and applies its settings to `config`.
pub(super) fn read(
    path: &Path,
    config: &mut Config,
    sources: &mut Sources,
) -> Result<(), ConfigError> {
    let bytes =
        fs::read(path).map_err(|source| ConfigError::ReadFile { path: path.to_owned(), source })?;
    let text = yaml::decode(&bytes)
        .map_err(|source| ConfigError::Yaml { path: path.to_owned(), source: Box::new(source) })?;
    parse(path, &text, config, sources)
}

/// Applies the settings in `text` to `config`. `path` is only used in messages.
pub(super) fn parse(
    path: &Path,
    text: &str,
    config: &mut Config,
    sources: &mut Sources,
) -> Result<(), ConfigError> {
    let document = document(path, text)?;
    let mut entries = Vec::new();
    flatten(path, "", &document, &mut entries)?;
    let mut seen = BTreeSet::new();
    for Entry { key, value } in entries {
        let Some(setting) = find(&key) else {
            if let Some(own) = own_key(&key) {
                return Err(ConfigError::UnknownOwnKey {
                    path: path.to_owned(),
                    key: own.to_owned(),
                    known: own_keys().collect::<Vec<_>>().join(", "),
                });
            }
            match renamed::find(&key.to_ascii_lowercase()) {
                Some(old) => sources.renamed.record_old(old, Form::Key, value.clone()),
                None => sources.notices.push(Notice::KeyUnknown { key }),
            }
            continue;
        };
        if !seen.insert(setting.key) {
            return Err(ConfigError::Twice { path: path.to_owned(), key: setting.key.to_owned() });
        }
        let mut slot = (setting.slot)(config);
        let is_urls = matches!(slot, Slot::Urls(_));
        match slot.set_value(value) {
            Ok(()) => {}
            Err(Refusal::Form(what)) if is_urls && value.is_string() => {
                // etcd's message names the wrong key here. We repeat the mistake, because people
                // search for etcd's text.
                let key = match setting.key {
                    "advertise-client-urls" => "advertise-peer-urls",
                    key => key,
                };
                return Err(ConfigError::FileUrls { key, what });
            }
            Err(Refusal::Form(what)) => {
                let (path, key) = (path.to_owned(), setting.key.to_owned());
                return Err(ConfigError::KeyValue { path, key, what });
            }
            Err(Refusal::Negative(value)) => set_negative(setting.key, &mut slot, value)?,
        }
        if let Some(flag) = setting.flag {
            // A key without a value must not open the console to the network, end the hold,
            // override the defaults of `--under-deployer`, or keep the revision after a recovery.
            let needs_value = ["enable-console", hold::FLAG, deployer::REPAIR_EMPTY, BUMP_AMOUNT];
            if !needs_value.contains(&flag) || !value.is_null() {
                sources.set.insert(flag);
            }
            sources.renamed.record_new(flag, value);
        }
    }
    settle(config);
    Ok(())
}

/// Normalises the values that mean something different in a file than on the command line.
fn settle(config: &mut Config) {
    let discovered = !config.discovery.srv.is_empty()
        || !config.discovery.endpoints.is_empty()
        || !config.discovery.url.is_empty();
    if discovered && config.given.initial_cluster == format!("{DEFAULT_NAME}={DEFAULT_PEER_URL}") {
        config.given.initial_cluster.clear();
    }
    if config.given.initial_cluster_state.is_empty() {
        config.given.initial_cluster_state = "new".to_owned();
    }
    // YAML reads `off` without quotes as false.
    if ["", "false"].contains(&&*config.given.proxy) {
        config.given.proxy = ProxyMode::Off.name().to_owned();
    }
    if config.tls.self_signed_validity_years == 0 {
        config.tls.self_signed_validity_years = 1;
    }
}

/// Parses the document as a map. An empty document is an empty map.
fn document(path: &Path, text: &str) -> Result<Map<String, Value>, ConfigError> {
    let document = yaml::parse(text)
        .map_err(|source| ConfigError::Yaml { path: path.to_owned(), source: Box::new(source) })?;
    match document {
        Value::Null => Ok(Map::new()),
        Value::Object(map) => Ok(map),
        other => Err(ConfigError::NoMap { path: path.to_owned(), found: other.to_string() }),
    }
}

/// Appends the keys of `map` and of its nested sections to `entries`. A key that differs from a
/// setting's name only in case is skipped if the exact key is present too.
fn flatten<'a>(
    path: &Path,
    prefix: &str,
    map: &'a Map<String, Value>,
    entries: &mut Vec<Entry<'a>>,
) -> Result<(), ConfigError> {
    for (name, value) in map {
        let key = format!("{prefix}{name}");
        if !is_section(&key) {
            // If a key has two spellings, etcd's decoder takes the exact spelling.
            let exact = find(&key).filter(|s| s.key != key).map(|s| s.key);
            let shadowed = exact
                .and_then(|key| key.strip_prefix(prefix))
                .is_some_and(|name| map.contains_key(name));
            if !shadowed {
                entries.push(Entry { key, value });
            }
            continue;
        }
        match value {
            Value::Null => {}
            Value::Object(inner) => flatten(path, &format!("{key}."), inner, entries)?,
            _ => {
                return Err(ConfigError::Section {
                    path: path.to_owned(),
                    section: key,
                    found: value.to_string(),
                });
            }
        }
    }
    Ok(())
}

/// The setting that a key refers to.
struct Setting {
    /// The key in its exact spelling.
    key: &'static str,
    flag: Option<&'static str>,
    slot: fn(&mut Config) -> Slot<'_>,
}

/// Looks up the setting for `key`, ignoring case.
fn find(key: &str) -> Option<Setting> {
    let own = own_key(key);
    if own.is_some_and(|own| !own_keys().any(|known| known.eq_ignore_ascii_case(own))) {
        return None;
    }
    let key = own.unwrap_or(key);
    let of_flag = |flag: &'static Flag| {
        flag.key().map(|key| Setting { key, flag: Some(flag.name), slot: flag.slot })
    };
    let of_file =
        FILE_ONLY.iter().map(|only| Setting { key: only.key, flag: None, slot: only.slot });
    FLAGS.iter().filter_map(of_flag).chain(of_file).find(|s| s.key.eq_ignore_ascii_case(key))
}

/// Strips the `quorate` section from `key`. Returns `None` if the key is not in that section.
fn own_key(key: &str) -> Option<&str> {
    let (section, own) = key.split_once('.')?;
    section.eq_ignore_ascii_case(OWN_SECTION).then_some(own)
}

/// Returns the keys that are allowed in the `quorate` section.
fn own_keys() -> impl Iterator<Item = &'static str> {
    FLAGS.iter().filter(|flag| flag.group == Group::Own).filter_map(Flag::key)
}

/// Whether `key` is the name of a section, whatever its case.
fn is_section(key: &str) -> bool {
    let begins = |setting: &str| {
        setting.len() > key.len()
            && setting.as_bytes()[key.len()] == b'.'
            && setting.as_bytes()[..key.len()].eq_ignore_ascii_case(key.as_bytes())
    };
    key.eq_ignore_ascii_case(OWN_SECTION)
        || FLAGS.iter().filter_map(Flag::key).any(begins)
        || FILE_ONLY.iter().any(|only| begins(only.key))
}

/// Returns the keys in a file's text as dotted paths, spelled as in the file.
///
/// # Errors
/// If the text is not a map in YAML, or the value of a section is not a map.
pub fn keys(path: &Path, text: &str) -> Result<Vec<String>, ConfigError> {
    let document = document(path, text)?;
    let mut entries = Vec::new();
    flatten(path, "", &document, &mut entries)?;
    Ok(entries.into_iter().map(|entry| entry.key).collect())
}
