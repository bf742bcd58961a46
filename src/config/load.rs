//! Makes a [`Config`] from command line, environment and file.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::time::Duration;

use serde_json::Value;

use super::duration::GoDuration;
use super::error::ConfigError;
use super::flags::{self, DROP_V2, DROPS_V2, FLAGS, Flag, Group};
use super::notice::Notice;
use super::origin::{Origin, Place};
use super::renamed::{self, Form, Old, Renamed};
use super::slot::{OUT_OF_RANGE, Refusal, Slot};
use super::units::Unit;
use super::{Config, deployer, file, hold, validate};

/// The inputs from the process's environment that can affect a setting.
pub struct Surroundings<'a> {
    pub env: BTreeMap<String, String>,
    /// Returns the address of the default route, or says why there is none. Called only if a
    /// listener is bound to all addresses and no advertised URL is set.
    pub default_host: &'a dyn Fn() -> Result<String, String>,
}

impl Surroundings<'static> {
    /// The surroundings of this process. Variables that are not Unicode cannot be settings.
    pub fn of_process() -> Self {
        let env = std::env::vars_os().filter_map(|(name, value)| {
            Some((name.into_string().ok()?, value.into_string().ok()?))
        });
        Surroundings { env: env.collect(), default_host: &default_host }
    }
}

/// Returns this machine's source address on its default route, preferring IPv4.
fn default_host() -> Result<String, String> {
    // Connecting a UDP socket sends nothing: it only selects the route and thus the source address.
    // The destinations are in ranges reserved for documentation.
    let from = |own: &str, to: &str| -> std::io::Result<std::net::IpAddr> {
        let socket = std::net::UdpSocket::bind(own)?;
        socket.connect(to)?;
        Ok(socket.local_addr()?.ip())
    };
    from("0.0.0.0:0", "192.0.2.1:9")
        .or_else(|_| from("[::]:0", "[2001:db8::1]:9"))
        .map(|ip| ip.to_string())
        .map_err(|error| format!("could not find default route: {error}"))
}

/// The action that the command line selects.
#[derive(PartialEq, Debug)]
pub enum Asked {
    Help,
    Version,
    Serve(Box<Config>),
}

/// The settings, where they were given, and what the log should say about them.
#[derive(PartialEq, Debug)]
pub struct Loaded {
    pub config: Config,
    pub notices: Vec<Notice>,
    /// The sources of the settings that were given, by the names of their flags. A setting without
    /// a flag is listed by its key.
    pub origins: BTreeMap<&'static str, Origin>,
}

impl Loaded {
    /// The configuration file, if one was read.
    pub fn file(&self) -> Option<&Path> {
        self.notices.iter().find_map(|notice| match notice {
            Notice::FileUsed { path } => Some(&**path),
            _ => None,
        })
    }

    /// The key in the file that has set the first of `flags` that was given.
    pub fn place(&self, flags: &[&str]) -> Option<&Place> {
        match flags.iter().find_map(|flag| self.origins.get(*flag))? {
            Origin::File(place) => Some(place),
            _ => None,
        }
    }

    /// Adds the line and the key to an error that the file has caused.
    pub fn locate(&self, error: ConfigError) -> ConfigError {
        match self.place(&error.flags()) {
            Some(place) => ConfigError::At { place: place.clone(), source: Box::new(error) },
            None => error,
        }
    }
}

/// Records which settings were given explicitly, and how.
#[derive(Default)]
pub(super) struct Sources {
    /// Names of flags that were set by flag, variable or key.
    pub set: BTreeSet<&'static str>,
    pub origins: BTreeMap<&'static str, Origin>,
    pub renamed: Renamed,
    pub notices: Vec<Notice>,
    /// The errors that do not keep the other settings from being checked.
    pub faults: Vec<ConfigError>,
    /// The values of Quorate's own flags on the command line. An empty value counts as not set.
    own_flags: BTreeMap<&'static str, String>,
}

impl Sources {
    /// Records a setting under its old name.
    pub fn record_old(&mut self, old: Old, form: Form, value: Value, origin: Origin) {
        self.renamed.record_old(old, form, value);
        self.origins.entry(old.flag().name).or_insert(origin.clone());
        self.origins.insert(old.name, origin);
    }
}

/// Parses and validates the arguments after the program name, the environment and any configuration
/// file. Messages for the log are stored in `notices`, even if the call fails.
///
/// # Errors
/// The first [`ConfigError`]. Its [`telling`](ConfigError::telling) determines how the process
/// reports it and exits.
pub fn load(
    args: &[String],
    surroundings: &Surroundings<'_>,
    notices: &mut Vec<Notice>,
) -> Result<Asked, ConfigError> {
    let (loaded, faults) = examine(args, surroundings);
    *notices = loaded.notices;
    match faults.into_iter().next() {
        Some(first) => Err(first),
        None if loaded.config.given.help => Ok(Asked::Help),
        None if loaded.config.given.version => Ok(Asked::Version),
        None => Ok(Asked::Serve(Box::new(loaded.config))),
    }
}

/// Like [`load`], but returns all errors. If there are any, the settings are only good for finding
/// more.
pub fn examine(args: &[String], surroundings: &Surroundings<'_>) -> (Loaded, Vec<ConfigError>) {
    let (mut config, mut sources) = (Config::default(), Sources::default());
    let ended = load_into(&mut config, args, surroundings, &mut sources);
    let Sources { origins, notices, faults, .. } = sources;
    let loaded = Loaded { config, notices, origins };
    let faults = faults.into_iter().chain(ended.err()).map(|it| loaded.locate(it)).collect();
    (loaded, faults)
}

fn load_into(
    config: &mut Config,
    args: &[String],
    surroundings: &Surroundings<'_>,
    sources: &mut Sources,
) -> Result<(), ConfigError> {
    parse_args(args, config, sources)?;
    if config.given.help || config.given.version {
        return Ok(());
    }
    let env = deployer::with_own_names(&surroundings.env);
    let path = match &*config.given.config_file {
        "" => env.get("ETCD_CONFIG_FILE").cloned().unwrap_or_default(),
        path => path.to_owned(),
    };
    if path.is_empty() {
        parse_env(&env, config, sources)?;
        raise_timeouts(config, &mut sources.notices);
        adjust_command_line(config, &sources.set);
    } else {
        let own_flags = std::mem::take(sources).own_flags;
        *config = Config::default();
        file::read(Path::new(&path), config, sources)?;
        sources.notices.push(Notice::FileUsed { path: path.into() });
        let overridden = override_file(own_flags, env, config, sources);
        sources.faults.extend(overridden.err());
    }
    config.is_hold_given = sources.set.contains(hold::FLAG);
    deployer::apply_defaults(config, sources);
    config.console_beyond_loopback =
        sources.set.contains("enable-console") && !config.is_on_loopback();
    config.keeps_revision =
        sources.set.contains(flags::BUMP_AMOUNT) && config.force_new_cluster_bump_amount == 0;
    sources.renamed.apply(config, &mut sources.notices);
    for &(flag, text) in flags::DEPRECATED {
        if sources.set.contains(flag) {
            let drops_v2 = flag == "v2-deprecation" && config.given.v2_deprecation == DROP_V2;
            let text = if drops_v2 { DROPS_V2 } else { text }.to_owned();
            sources.notices.push(Notice::Deprecated { flag, text });
        }
    }
    validate::validate(config, sources);
    validate::resolve(config, sources, surroundings.default_host);
    if config.hold_cluster_version {
        // This notice recommends a flag that the etcd being replaced may not have.
        sources.notices.retain(|notice| *notice != Notice::OnePort);
    }
    Ok(())
}

/// Applies Quorate's own flags and variables on top of a configuration file. Those of etcd are
/// ignored beside a file, as in etcd, because deployers may pass both.
fn override_file(
    own_flags: BTreeMap<&'static str, String>,
    mut env: BTreeMap<String, String>,
    config: &mut Config,
    sources: &mut Sources,
) -> Result<(), ConfigError> {
    for (name, value) in &own_flags {
        let flag = flags::find(name).expect("the flag exists");
        (flag.slot)(config).set_text(value).expect("the value has been parsed before");
        sources.origins.insert(flag.name, Origin::Flag);
    }
    env.retain(|name, _| name.starts_with(flags::OWN_PREFIX));
    let mut keys = std::mem::replace(&mut sources.set, own_flags.into_keys().collect());
    parse_env(&env, config, sources)?;
    sources.set.append(&mut keys);
    Ok(())
}

/// Parses the flags in Go's syntax: one or two dashes, then the name. The value follows `=` or is
/// the next argument, but a boolean flag takes a value only after `=`. The flags end at the first
/// non-flag argument, or at `--`.
fn parse_args(
    args: &[String],
    config: &mut Config,
    sources: &mut Sources,
) -> Result<(), ConfigError> {
    let mut args = args.iter();
    let mut negative = None;
    // The value of a renamed flag is only validated here, so it is parsed into scratch variables.
    let (mut scratch, mut switch) = (Config::default(), false);
    while let Some(arg) = args.next() {
        if arg == "--" {
            break;
        }
        let body = match arg.strip_prefix('-') {
            None | Some("") => return Err(ConfigError::Positional(arg.clone())),
            Some(body) => body.strip_prefix('-').unwrap_or(body),
        };
        if body.starts_with(['-', '=']) {
            return Err(ConfigError::Syntax(arg.clone()));
        }
        let (name, value) = match body.split_once('=') {
            Some((name, value)) => (name, Some(value)),
            None => (body, None),
        };
        let old = renamed::find(name);
        let Some(flag) = old.map(Old::flag).or_else(|| flags::find(name)) else {
            match name {
                "h" | "help" => {
                    config.given.help = true;
                    return Ok(());
                }
                _ if flags::IGNORED.contains(&name) => continue,
                _ => return Err(ConfigError::UnknownFlag(name.to_owned())),
            }
        };
        let (name, mut slot) = match old {
            Some(old) => (old.name, old.slot(&mut scratch, &mut switch)),
            None => (flag.name, (flag.slot)(config)),
        };
        let is_bool = slot.is_bool();
        let value = match value {
            Some(value) => value,
            None if is_bool => "true",
            None => args.next().ok_or(ConfigError::NoValue(name))?,
        };
        match slot.set_text(value) {
            Ok(()) => {}
            Err(Refusal::Form(what)) => {
                let (value, what) = (value.to_owned(), explain(flag, &slot, what));
                return Err(match is_bool {
                    true => ConfigError::FlagBool { flag: name, value, what },
                    false => ConfigError::FlagValue { flag: name, value, what },
                });
            }
            // This is a validation error, and syntax errors are reported first.
            Err(Refusal::Negative(value)) => {
                negative = negative.or(set_negative(flag.name, &mut slot, value).err());
            }
        }
        if let Some(old) = old {
            sources.record_old(old, Form::Flag, value.into(), Origin::Flag);
        } else if flag.group == Group::Own && value.is_empty() {
            // An unset shell variable must not hide the key that encrypts the backup.
            sources.set.remove(name);
            sources.origins.remove(name);
            sources.own_flags.remove(name);
        } else {
            sources.set.insert(name);
            sources.origins.insert(name, Origin::Flag);
            sources.own_flags.extend((flag.group == Group::Own).then(|| (name, value.to_owned())));
            sources.renamed.record_new(name, &value.into());
        }
    }
    if let Some(rest) = args.next() {
        return Err(ConfigError::Positional(rest.clone()));
    }
    negative.map_or(Ok(()), Err)
}

/// Extends Go's parse error with the expected format of the value.
fn explain(flag: &Flag, slot: &Slot<'_>, what: String) -> String {
    let unit = Unit::of_number(flag.name).filter(|_| !slot.is_bool());
    let unit = unit.map(|unit| format!(" of {}", unit.name())).unwrap_or_default();
    match slot.wanted() {
        Some(wanted) if what != OUT_OF_RANGE => format!("{what}: want {wanted}{unit}"),
        _ => what,
    }
}

/// Handles a negative duration for the setting `name`. etcd starts with most of them.
pub(super) fn set_negative(
    name: &str,
    slot: &mut Slot<'_>,
    value: GoDuration,
) -> Result<(), ConfigError> {
    let is_own = flags::find(name).is_some_and(|flag| flag.group == Group::Own);
    let counts_as = match name {
        "compact-hash-check-time" => return Err(ConfigError::CompactHashTime(value)),
        _ if is_own || name == "corrupt-check-time" => {
            return Err(ConfigError::Negative { flag: name.to_owned(), value });
        }
        // With 0, a downgrade would never end.
        "downgrade-check-time" => Config::default().cluster.downgrade_check_time,
        _ => Duration::ZERO,
    };
    if let Slot::Duration(duration) = slot {
        **duration = counts_as;
    }
    Ok(())
}

/// Applies the environment variables of the flags that were not on the command line.
fn parse_env(
    env: &BTreeMap<String, String>,
    config: &mut Config,
    sources: &mut Sources,
) -> Result<(), ConfigError> {
    const VERSION: &str = "ETCD_VERSION";
    if let Some(value) = env.get(VERSION).filter(|value| !value.is_empty()) {
        sources.notices.push(Notice::VersionVariable { value: value.clone() });
    }
    let mut by_name: Vec<&Flag> = FLAGS.iter().collect();
    by_name.sort_by_key(|flag| flag.name);
    let mut wrong = None;
    let mut used = BTreeSet::new();
    let mut shadowed = BTreeSet::new();
    for flag in by_name {
        let mut variable = flag.env();
        if sources.set.contains(flag.name) {
            // etcd refuses a variable beside its flag. Quorate's own flags outrank theirs.
            if flag.group == Group::Own { &mut used } else { &mut shadowed }.insert(variable);
            continue;
        }
        if variable == VERSION {
            used.insert(variable);
            continue;
        }
        if let Some(old) = flag.old_env().filter(|_| !env.contains_key(&variable)) {
            variable = old.to_owned();
        }
        let Some(value) = env.get(&variable) else { continue };
        if value.is_empty() {
            sources.notices.push(Notice::VariableEmpty { name: variable.clone() });
            used.insert(variable);
            continue;
        }
        let mut slot = (flag.slot)(config);
        match slot.set_text(value) {
            Ok(()) => {
                let value = if flag.is_secret() { "(hidden)" } else { value };
                sources.set.insert(flag.name);
                sources.origins.insert(flag.name, Origin::Variable(variable.clone()));
                sources.renamed.record_new(flag.name, &value.into());
                let value = super::flags::without_passwords(value);
                sources.notices.push(Notice::VariableUsed { name: variable.clone(), value });
            }
            // etcd reports the last invalid variable.
            Err(Refusal::Form(what)) => {
                let value = if flag.is_secret() { "(hidden)" } else { value };
                wrong = Some(ConfigError::VariableValue {
                    variable: variable.clone(),
                    value: value.to_owned(),
                    what: explain(flag, &slot, what),
                });
            }
            Err(Refusal::Negative(value)) => {
                wrong = set_negative(flag.name, &mut slot, value).err().or(wrong);
            }
        }
        used.insert(variable);
    }
    for old in renamed::all() {
        let variable = old.written(Form::Variable);
        match env.get(&variable).map(String::as_str) {
            None => continue,
            Some("") => sources.notices.push(Notice::VariableEmpty { name: variable.clone() }),
            Some(value) => {
                let origin = Origin::Variable(variable.clone());
                sources.record_old(old, Form::Variable, value.into(), origin);
            }
        }
        used.insert(variable);
    }
    for name in env.keys() {
        if used.contains(name) {
            continue;
        }
        if shadowed.contains(name) {
            return Err(ConfigError::Shadowed(name.clone()));
        }
        if name.starts_with(flags::ETCD_PREFIX) || name.starts_with(flags::OWN_PREFIX) {
            sources.notices.push(Notice::VariableUnknown { name: name.clone() });
        }
    }
    wrong.map_or(Ok(()), Err)
}

fn raise_timeouts(config: &mut Config, notices: &mut Vec<Notice>) {
    let least = Config::default().raft.read_timeout;
    for (flag, timeout) in [
        ("raft-read-timeout", &mut config.raft.read_timeout),
        ("raft-write-timeout", &mut config.raft.write_timeout),
    ] {
        if *timeout < least {
            *timeout = least;
            notices.push(Notice::RaftTimeoutRaised { flag });
        }
    }
}

/// Clears the default advertised client URLs and initial cluster if other flags invalidate them.
/// With a configuration file, the default client URLs are kept.
fn adjust_command_line(config: &mut Config, set: &BTreeSet<&'static str>) {
    // A machine that may become a proxy needs no advertised client URL.
    let may_be_proxy = !config.discovery.url.is_empty()
        && (config.given.discovery_fallback == "proxy" || !set.contains("discovery-fallback"));
    if set.contains("listen-client-urls") && !set.contains("advertise-client-urls") && !may_be_proxy
    {
        config.cluster.advertise_client_urls.clear();
    }
    let discovered = !config.discovery.srv.is_empty()
        || !config.discovery.srv_name.is_empty()
        || !config.discovery.endpoints.is_empty()
        || !config.discovery.url.is_empty();
    if discovered && !set.contains("initial-cluster") {
        config.given.initial_cluster.clear();
    }
}
