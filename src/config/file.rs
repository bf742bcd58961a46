//! Reads the YAML (or JSON) configuration file.
//!
//! A file that works with etcd has to work here. So a slip in one of etcd's keys has the effect
//! that it has in etcd, and gives a warning. The same slip in one of Quorate's own keys is an
//! error. These stand at the top level, or in the section `quorate`.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::Read;
use std::path::Path;
use std::time::Duration;

use serde_json::Value;

use super::error::ConfigError;
use super::flags::BUMP_AMOUNT;
use super::keys::{self, OWN_SECTION, Setting};
use super::load::{Sources, set_negative};
use super::notice::Notice;
use super::origin::{Origin, Place};
use super::renamed::{self, Form};
use super::slot::{self, Refusal, Slot};
use super::units::Unit;
use super::yaml::{self, Entry, Node, Shape, YamlError};
use super::{Config, DEFAULT_NAME, DEFAULT_PEER_URL, ProxyMode, deployer, hold};

const FILE_BYTES_MAX: u64 = 4 << 20;

/// Reads the file at `path`, and applies its settings to `config`. The errors of single keys go to
/// `sources`.
pub(super) fn read(
    path: &Path,
    config: &mut Config,
    sources: &mut Sources,
) -> Result<(), ConfigError> {
    let unreadable = |source| ConfigError::ReadFile { path: path.to_owned(), source };
    let mut bytes = Vec::new();
    let file = File::open(path).map_err(unreadable)?;
    if file.take(FILE_BYTES_MAX + 1).read_to_end(&mut bytes).map_err(unreadable)? as u64
        > FILE_BYTES_MAX
    {
        return Err(unreadable(std::io::Error::other("it is larger than 4 MiB")));
    }
    let no_yaml = |it: YamlError| ConfigError::Yaml { path: path.to_owned(), source: Box::new(it) };
    let documents = yaml::documents(&yaml::decode(&bytes).map_err(no_yaml)?).map_err(no_yaml)?;
    let Some((first, later)) = documents.split_first() else { return Ok(()) };
    if !is_map(first) {
        return Err(ConfigError::NoMap { path: path.to_owned(), found: first.value().to_string() });
    }
    let mut reader = Reader { path, config, sources, own_lines: BTreeMap::new() };
    reader.section("", first);
    for entry in later.iter().flat_map(Node::entries) {
        let is_own = keys::meant(&entry.key).is_some_and(|meant| meant.is_own);
        let what = "it is in a second document, which is not read: remove the `---` above it";
        reader.slip(is_own, reader.place(&entry.key, entry), what.to_owned());
    }
    settle(config);
    Ok(())
}

fn is_map(node: &Node) -> bool {
    matches!(node.shape, Shape::Map(_) | Shape::Scalar(Value::Null, _))
}

struct Reader<'a> {
    path: &'a Path,
    config: &'a mut Config,
    sources: &'a mut Sources,
    /// The lines of Quorate's own keys, each of which may stand in two places.
    own_lines: BTreeMap<&'static str, usize>,
}

impl Reader<'_> {
    fn place(&self, key: &str, entry: &Entry) -> Place {
        Place { path: self.path.to_owned(), line: entry.line, key: key.to_owned() }
    }

    fn refuse(&mut self, place: Place, what: String) {
        self.sources.faults.push(ConfigError::Key { place, what });
    }

    /// Reports something that etcd lets pass.
    fn slip(&mut self, is_own: bool, place: Place, what: String) {
        match is_own {
            true => self.refuse(place, what),
            false => self.sources.notices.push(Notice::KeyDoubtful { place, what }),
        }
    }

    fn section(&mut self, prefix: &str, map: &Node) {
        // Of repeated keys, etcd takes the last one that is spelled in lower case.
        let mut winners = BTreeMap::<String, &Entry>::new();
        for entry in map.entries() {
            let lower = entry.key.to_ascii_lowercase();
            if entry.key == lower || winners.get(&lower).is_none_or(|it| it.key != lower) {
                winners.insert(lower, entry);
            }
        }
        for entry in map.entries() {
            let key = format!("{prefix}{}", entry.key);
            let (place, winner) =
                (self.place(&key, entry), winners[&entry.key.to_ascii_lowercase()]);
            let setting = keys::find(&key);
            let is_own =
                key.eq_ignore_ascii_case(OWN_SECTION) || setting.is_some_and(Setting::is_only_own);
            // etcd merges sections that differ in their case.
            let is_merged = !is_own && setting.is_none() && keys::is_section(&key);
            if !std::ptr::eq(entry, winner) && !(is_merged && entry.key != winner.key) {
                let line = winner.line;
                let what =
                    format!("it is repeated in line {line}, which replaces this one: keep one");
                self.slip(is_own, place.clone(), what);
                // The keys of a repeated section may have faults of their own.
                if !is_own || setting.is_some() {
                    continue;
                }
            }
            match setting {
                Some(setting) => self.setting(setting, place, &entry.value),
                None if !keys::is_section(&key) => self.unknown(place, &entry.value),
                None if is_map(&entry.value) => self.section(&format!("{key}."), &entry.value),
                None => self.refuse(place, "want keys and values below it".to_owned()),
            }
        }
    }

    fn unknown(&mut self, place: Place, value: &Node) {
        if let Some(old) = renamed::find(&place.key.to_ascii_lowercase()) {
            self.sources.record_old(old, Form::Key, value.value(), Origin::File(place));
            return;
        }
        let mut meant = keys::meant(&place.key);
        // A map with an anchor holds keys for another place.
        if meant.is_none() && !value.has_anchor {
            let mut inner = value.entries().iter().map(|it| format!("{}.{}", place.key, it.key));
            meant = inner.find_map(|key| keys::meant(&key).filter(|it| it.is_own));
        }
        let what = match (meant, keys::in_own_section(&place.key).is_some()) {
            (Some(meant), _) if meant.key == OWN_SECTION => {
                format!("unknown key; the section is {OWN_SECTION}, at the top level")
            }
            (Some(meant), is_inside) if meant.is_own => {
                let wherein = if is_inside { "" } else { ", in the section quorate" };
                format!("unknown key; the key is {}{wherein}", meant.key)
            }
            (Some(meant), true) => {
                format!("unknown key; the key is {}, outside this section", meant.key)
            }
            (None, true) => {
                "unknown key; `quorate --help` lists those of this section last".to_owned()
            }
            (meant, false) => {
                let meant = meant.map(|it| it.key);
                return self.sources.notices.push(Notice::KeyUnknown { place, meant });
            }
        };
        self.refuse(place, what);
    }

    fn setting(&mut self, setting: Setting, place: Place, node: &Node) {
        if setting.is_own()
            && let Some(line) = self.own_lines.insert(setting.key, place.line)
        {
            return self.refuse(place, format!("it is set twice, also in line {line}: keep one"));
        }
        let mut slot = (setting.slot)(self.config);
        let unit = setting.unit(&slot);
        let set = as_meant(node, &slot, unit).and_then(|value| slot.set_value(&value));
        let is_urls = matches!(slot, Slot::Urls(_)) && node.value().is_string();
        let doubt = doubt(setting, node, &slot, unit);
        match set {
            Ok(()) => {
                doubt.into_iter().for_each(|it| self.slip(setting.is_own(), place.clone(), it))
            }
            Err(Refusal::Form(what)) if is_urls => {
                // etcd's message names the wrong key here. We repeat the mistake, because people
                // search for etcd's text.
                let key = setting.key.replace("advertise-client", "advertise-peer");
                let source = Box::new(ConfigError::FileUrls { key, what });
                return self.sources.faults.push(ConfigError::At { place, source });
            }
            Err(Refusal::Form(_)) if setting.is_secret() => {
                return self.refuse(place, "want a text: put it in quotes".to_owned());
            }
            Err(Refusal::Form(what)) => return self.refuse(place, what),
            Err(Refusal::Negative(value)) => {
                let set = set_negative(setting.name(), &mut slot, value);
                self.sources.faults.extend(set.err());
            }
        }
        // A key without a value must not open the console to the network, end the hold, override
        // the defaults of `--under-deployer`, or keep the revision after a recovery.
        let needs_value = ["enable-console", hold::FLAG, deployer::REPAIR_EMPTY, BUMP_AMOUNT];
        let (name, value) = (setting.name(), node.value());
        if !needs_value.contains(&name) || !value.is_null() {
            self.sources.set.insert(name);
            self.sources.origins.insert(name, Origin::File(place));
        }
        self.sources.renamed.record_new(name, &value);
    }
}

/// Returns the value for `slot`, with its unit converted. Refuses a text that YAML has changed.
fn as_meant(node: &Node, slot: &Slot<'_>, unit: Option<Unit>) -> Result<Value, Refusal> {
    match (&node.shape, slot, unit) {
        (Shape::Scalar(Value::String(text), _), _, Some(unit)) => {
            return Ok(unit.read(text)?.into());
        }
        // YAML reads `on` and `off` as booleans.
        (Shape::Scalar(_, typed), Slot::Choice(_, words), _) if words.contains(&&**typed) => {
            return Ok(typed.as_str().into());
        }
        (Shape::Scalar(..), Slot::Text(_) | Slot::Path(_) | Slot::Set(_), _) => unchanged(node)?,
        (Shape::List(items), Slot::List(_) | Slot::UniqueList(_), _) => {
            items.iter().try_for_each(unchanged)?;
        }
        (Shape::Map(entries), Slot::Options(_), _) => return engine_options(entries),
        _ => {}
    }
    Ok(node.value())
}

fn unchanged(node: &Node) -> Result<(), Refusal> {
    let Shape::Scalar(value @ (Value::Bool(_) | Value::Number(_)), typed) = &node.shape else {
        return Ok(());
    };
    match slot::text(value)? {
        read if read == *typed => Ok(()),
        read => Err(format!("YAML reads {typed} as {read}: quote it, as in \"{typed}\"").into()),
    }
}

fn engine_options(entries: &[Entry]) -> Result<Value, Refusal> {
    let mut options = serde_json::Map::new();
    for Entry { key, value, .. } in entries {
        if let Some(what) = octal(value) {
            return Err(format!("{key}: {what}").into());
        }
        let value = match (value.value(), Unit::of_number(key)) {
            (Value::String(text), Some(unit)) if text.parse::<u64>().is_err() => {
                unit.read(&text).map_err(|what| format!("{key}: {what}"))?.into()
            }
            (value, _) => value,
        };
        if options.insert(key.clone(), value).is_some() {
            return Err(format!("{key} is set twice: keep one").into());
        }
    }
    Ok(options.into())
}

fn octal(node: &Node) -> Option<String> {
    let Shape::Scalar(value, typed) = &node.shape else { return None };
    let differs = typed.parse::<u64>().is_ok_and(|it| value.is_u64() && *value != it);
    (typed.starts_with('0') && differs)
        .then(|| format!("YAML reads {typed} as the octal number {value}: remove the leading 0"))
}

/// Says why the number that is now in `slot` is hardly what its author meant.
fn doubt(setting: Setting, node: &Node, slot: &Slot<'_>, unit: Option<Unit>) -> Option<String> {
    let Shape::Scalar(value, typed) = &node.shape else { return None };
    if let Some(what) = octal(node) {
        return Some(what);
    }
    let least = match setting.key {
        "quota-backend-bytes" | "quota-physical-bytes" | "max-request-bytes" => Some((1024, "MiB")),
        "heartbeat-interval" | "election-timeout" => Some((10, "s")),
        _ => None,
    };
    if let Some(((least, meant), unit)) = least.zip(unit)
        && value.as_u64().is_some_and(|it| (1..least).contains(&it))
    {
        return Some(format!("{typed} counts {}: add a unit, as in {typed}{meant}", unit.name()));
    }
    let time = match slot {
        Slot::Duration(time) if !time.is_zero() && !value.is_null() => **time,
        _ => {
            let unit = unit.filter(|it| it.is_time() && value.as_u64() >= Some(1_000_000_000))?;
            return Some(format!("{typed} counts {}: add a unit, as in 5s", unit.name()));
        }
    };
    let mut defaults = Config::default();
    let is_brief = matches!((setting.slot)(&mut defaults), Slot::Duration(default)
        if !default.is_zero() && default.as_secs() == 0);
    let least = Duration::from_millis(match (setting.is_own(), is_brief) {
        (true, _) => 1000,
        (false, false) => 100,
        (false, true) => 1,
    });
    let shown = Unit::Nanoseconds.write(time.as_nanos() as i128);
    match value.is_string() {
        true => (time < least / 100).then(|| format!("{shown} is too short to be meant")),
        false => (time < least).then(|| {
            // Whoever writes millions knows the unit.
            let meant = if time.as_millis() > 0 { shown.clone() } else { format!("{typed}s") };
            format!("{typed} counts nanoseconds, so it is only {shown}: add a unit, as in {meant}")
        }),
    }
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
    if ["", "false"].contains(&&*config.given.proxy) {
        config.given.proxy = ProxyMode::Off.name().to_owned();
    }
    if config.tls.self_signed_validity_years == 0 {
        config.tls.self_signed_validity_years = 1;
    }
}
