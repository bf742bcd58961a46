//! A rule, and how it is parsed from its settings. Files, flags and messages all use this parser.

use std::net::IpAddr;

use ipnet::IpNet;

use super::amount;

const NAME_MAX: usize = 63;
/// The most bytes in the value of a setting.
const VALUE_MAX: usize = 1024;
/// The settings that are not a [`Measure`].
const SELECTORS: [&str; 7] = ["name", "prefix", "user", "address", "each", "mode", "block"];

/// The quantity that a limit applies to.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Measure {
    /// The bytes of current keys and values.
    Bytes,
    Keys,
    Reads,
    Writes,
    ReadBytes,
    WriteBytes,
    Watches,
    /// The bytes of the keys and values that were put since the last compaction.
    History,
}

impl Measure {
    pub const ALL: [Measure; 8] = [
        Measure::Bytes,
        Measure::Keys,
        Measure::Reads,
        Measure::Writes,
        Measure::ReadBytes,
        Measure::WriteBytes,
        Measure::Watches,
        Measure::History,
    ];

    /// The name of its setting.
    pub fn key(self) -> &'static str {
        match self {
            Measure::Bytes => "max-bytes",
            Measure::Keys => "max-keys",
            Measure::Reads => "reads-per-second",
            Measure::Writes => "writes-per-second",
            Measure::ReadBytes => "read-bytes-per-second",
            Measure::WriteBytes => "write-bytes-per-second",
            Measure::Watches => "max-watches",
            Measure::History => "max-history-bytes",
        }
    }

    pub fn is_storage(self) -> bool {
        matches!(self, Measure::Bytes | Measure::Keys | Measure::History)
    }

    pub fn is_rate(self) -> bool {
        !self.is_storage() && self != Measure::Watches
    }

    pub fn is_bytes(self) -> bool {
        matches!(self, Measure::Bytes | Measure::History | Measure::ReadBytes | Measure::WriteBytes)
    }
}

/// What a rule counts separately.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Each {
    /// The directories right below the prefix.
    Directory,
    User,
    Address,
}

/// A valid rule. It applies to a request that matches all of `prefix`, `user` and `address`.
#[derive(Clone, PartialEq, Default, Debug)]
pub struct Rule {
    pub name: String,
    pub prefix: Option<String>,
    pub user: Option<String>,
    pub address: Option<IpNet>,
    pub each: Option<Each>,
    /// Whether the rule only counts violations instead of refusing requests.
    pub warns: bool,
    pub blocks: bool,
    limits: [Option<f64>; Measure::ALL.len()],
    settings: Vec<(&'static str, String)>,
}

/// Why settings do not form a valid rule.
#[derive(thiserror::Error, Clone, PartialEq, Eq, Debug)]
#[error("{what}")]
pub struct RuleError {
    /// The position of the invalid setting, or `None` if the combination of settings is invalid.
    pub setting: Option<usize>,
    pub what: String,
}

fn keys() -> impl Iterator<Item = &'static str> {
    SELECTORS.into_iter().chain(Measure::ALL.map(Measure::key))
}

/// Returns the canonical name of a setting: `max_bytes`, `maxBytes` and `Max Bytes` are all
/// `max-bytes`.
fn known_key(typed: &str) -> Option<&'static str> {
    let letters = |text: &str| text.replace(['-', '_', ' '], "").to_ascii_lowercase();
    keys().find(|key| letters(key) == letters(typed))
}

impl Rule {
    /// Reads a rule from its settings. `quota` is what a percentage refers to.
    pub fn parse<K: AsRef<str>, V: AsRef<str>>(
        settings: &[(K, V)],
        quota: Option<u64>,
    ) -> Result<Rule, RuleError> {
        let mut rule = Rule::default();
        for (at, (key, value)) in settings.iter().enumerate() {
            rule.set(key.as_ref(), value.as_ref(), quota)
                .map_err(|what| RuleError { setting: Some(at), what })?;
        }
        rule.check().map_err(|what| RuleError { setting: None, what: what.to_owned() })?;
        Ok(rule)
    }

    fn set(&mut self, typed: &str, value: &str, quota: Option<u64>) -> Result<(), String> {
        let Some(key) = known_key(typed) else {
            let known = Vec::from_iter(keys()).join(", ");
            let typed: String = typed.chars().take(NAME_MAX).collect();
            return Err(format!("{typed:?} is no setting of a rule; known are {known}"));
        };
        if self.setting(key).is_some() {
            return Err(format!("{key} is set twice; in a file, each rule begins with a dash"));
        }
        if value.len() > VALUE_MAX {
            return Err(format!("{key} has more than {VALUE_MAX} bytes"));
        }
        self.interpret(key, value, quota)
            .map_err(|why| format!("{key} cannot be {value:?}: {why}"))?;
        self.settings.push((key, value.to_owned()));
        Ok(())
    }

    fn interpret(&mut self, key: &str, value: &str, quota: Option<u64>) -> Result<(), String> {
        match (key, value.trim().to_ascii_lowercase().as_str()) {
            ("name", _) => self.name = name(value)?,
            ("prefix", _) => self.prefix = Some(literal(value)?),
            ("user", "") => return Err("name a user, or leave the setting out".to_owned()),
            ("user", _) => self.user = Some(literal(value)?),
            ("address", text) => self.address = Some(network(text)?),
            ("each", "directory") => self.each = Some(Each::Directory),
            ("each", "user") => self.each = Some(Each::User),
            ("each", "address") => self.each = Some(Each::Address),
            ("each", _) => return Err("it is directory, user or address".to_owned()),
            ("mode", mode @ ("warn" | "enforce")) => self.warns = mode == "warn",
            ("mode", _) => return Err("it is enforce or warn".to_owned()),
            ("block", "true" | "yes" | "on") => self.blocks = true,
            ("block", "false" | "no" | "off") => {}
            ("block", _) => return Err("it is true or false".to_owned()),
            _ => {
                let measure = Measure::ALL.into_iter().find(|measure| measure.key() == key);
                let measure = measure.expect("all other settings are limits");
                self.limits[measure as usize] = Some(amount::parse(measure, value, quota)?);
            }
        }
        Ok(())
    }

    fn check(&self) -> Result<(), &'static str> {
        let stores = self.limits().any(|(measure, _)| measure.is_storage());
        let (has_limits, prefix) = (self.limits().next().is_some(), self.prefix.as_deref());
        let selects = self.user.is_some() || self.address.is_some();
        Err(if self.name.is_empty() {
            "it needs a name"
        } else if !self.blocks && !has_limits {
            "it limits nothing; give it a limit such as max-bytes or writes-per-second, or block"
        } else if self.blocks && (has_limits || self.each.is_some()) {
            "a block refuses everything, so it takes no limit and no each"
        } else if self.blocks && !selects && prefix.is_none_or(str::is_empty) {
            "a block needs a user, an address or a prefix"
        } else if stores && self.is_per_client() {
            "keys have no owner, so limits on storage go by prefix, not by user or address"
        } else if stores && prefix.is_none() {
            "limits on storage need a prefix; \"\" stands for all keys"
        } else if self.each == Some(Each::Directory)
            && !prefix.is_some_and(|prefix| prefix.is_empty() || prefix.ends_with('/'))
        {
            "each: directory needs a prefix that ends with /"
        } else {
            return Ok(());
        })
    }

    /// The settings as they were typed, from which [`Rule::parse`] can rebuild this rule.
    pub fn settings(&self) -> &[(&'static str, String)] {
        &self.settings
    }

    pub fn setting(&self, key: &str) -> Option<&str> {
        self.settings.iter().find(|(known, _)| *known == key).map(|(_, value)| value.as_str())
    }

    pub fn max(&self, measure: Measure) -> Option<f64> {
        self.limits[measure as usize]
    }

    pub fn limits(&self) -> impl Iterator<Item = (Measure, f64)> {
        Measure::ALL.into_iter().filter_map(|measure| Some((measure, self.max(measure)?)))
    }

    /// Whether the rule distinguishes clients, so that a client uses up only its own allowance.
    pub fn is_per_client(&self) -> bool {
        self.user.is_some()
            || self.address.is_some()
            || matches!(self.each, Some(Each::User | Each::Address))
    }

    /// Returns a canonical text for the rule that does not depend on how it was spelled.
    fn meaning(&self) -> String {
        let Rule { name, prefix, user, address, each, warns, blocks, limits, settings: _ } = self;
        let texts = [prefix.clone(), user.clone(), address.map(|network| network.to_string())];
        let texts = texts.map(|text| text.map_or_else(String::new, |it| format!("={it}")));
        // Members of different releases compare digests, so a setting that the oldest release with
        // limits lacks appears only if it is set.
        let known = Measure::ALL.len() - usize::from(self.max(Measure::History).is_none());
        let limits = limits.map(|max| max.map_or_else(String::new, |max| max.to_string()));
        let limits = &limits[..known];
        let each = each.map_or(0, |each| each as u8 + 1);
        format!("{name}\n{}\n{each} {warns} {blocks} {}\n", texts.join("\n"), limits.join(" "))
    }
}

/// Returns a checksum of the rules that ignores their order and spelling. It is 0 only if there are
/// no rules.
pub fn digest<'r>(rules: impl Iterator<Item = &'r Rule>) -> u32 {
    let mut meanings = Vec::from_iter(rules.map(Rule::meaning));
    meanings.sort();
    if meanings.is_empty() { 0 } else { crc32c::crc32c(meanings.concat().as_bytes()).max(1) }
}

/// Validates a rule name. Names are used as metric labels and command arguments.
fn name(text: &str) -> Result<String, String> {
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || "-_.".contains(c);
    let begins_well = text.starts_with(|c: char| c.is_ascii_alphanumeric());
    if begins_well && text.len() <= NAME_MAX && text.chars().all(is_allowed) {
        return Ok(text.to_owned());
    }
    Err(format!(
        "it begins with a letter or a digit, and has up to {NAME_MAX} of a-z, A-Z, 0-9, -, _ and ."
    ))
}

/// Validates a prefix or a user name. A typo in either would make a rule that silently matches
/// nothing.
fn literal(text: &str) -> Result<String, String> {
    let is_invisible = |c: char| {
        c.is_control()
            || (c.is_whitespace() && c != ' ')
            || matches!(c, '\u{200b}'..='\u{200f}' | '\u{2060}' | '\u{feff}' | '\u{fffd}')
    };
    Err(if text.trim() != text || text.contains(is_invisible) {
        "it has a space at its edge, or an invisible character"
    } else if text.starts_with(['“', '”', '„', '‘', '’', '«', '`']) {
        "use straight quotes, or none"
    } else if text.ends_with('*') || text.contains("/*/") {
        "there are no wildcards; a prefix covers all keys that begin with it, and `each` counts \
         directories or users separately"
    } else {
        return Ok(text.to_owned());
    }
    .to_owned())
}

fn network(text: &str) -> Result<IpNet, String> {
    let bare = text.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')).unwrap_or(text);
    let one = bare.parse::<IpAddr>().map(|address| IpNet::from(address.to_canonical()));
    // Reject leading zeros: ipnet reads `010` as ten, and other programs read it as eight.
    let is_plain = text.split('/').next().is_some_and(|host| host.parse::<IpAddr>().is_ok());
    let many = || text.parse::<IpNet>().ok().filter(|_| is_plain);
    match one.ok().or_else(many) {
        // An address with host bits and a prefix length is ambiguous, because `ip addr` prints a
        // single host like this.
        Some(network) if network != network.trunc() => Err(format!(
            "write {} for the host, or {} for its network",
            network.addr(),
            network.trunc()
        )),
        Some(network) => Ok(network),
        None => {
            Err("it is one IP address without a port, or a network such as 10.0.3.0/24".to_owned())
        }
    }
}
