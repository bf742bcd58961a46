//! Makes a [`Config`] from command line, environment and file.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::time::Duration;

use super::duration::GoDuration;
use super::error::ConfigError;
use super::flags::{self, DROP_V2, DROPS_V2, FLAGS, Flag, Group};
use super::notice::Notice;
use super::renamed::{self, Form, Old, Renamed};
use super::slot::{OUT_OF_RANGE, Refusal, Slot};
use super::{Config, deployer, file, hold, validate};

/// The inputs from the process's environment that can affect a setting.
pub struct Surroundings<'a> {
    pub env: BTreeMap<String, String>,
    /// Returns the address of the default route, or says why there is none. Called only if a
    /// listener is bound to all addresses and no advertised URL is set.
    pub default_host: &'a dyn Fn() -> Result<String, String>,
}

/// The action that the command line selects.
#[derive(PartialEq, Debug)]
pub enum Asked {
    Help,
    Version,
    Serve(Box<Config>),
}

/// Records which settings were given explicitly, and how.
#[derive(Default)]
pub(super) struct Sources {
    /// Names of flags that were set by flag, variable or key.
    pub set: BTreeSet<&'static str>,
    pub renamed: Renamed,
    pub notices: Vec<Notice>,
    /// The values of Quorate's own flags on the command line. An empty value counts as not set.
    own_flags: BTreeMap<&'static str, String>,
}

/// Parses and validates the arguments after the program name, the environment and any configuration
/// file. Messages for the log are stored in `notices`, even if the call fails.
///
/// # Errors
/// [`ConfigError`]. Its [`telling`](ConfigError::telling) determines how the process reports it and
/// exits.
pub fn load(
    args: &[String],
    surroundings: &Surroundings<'_>,
    notices: &mut Vec<Notice>,
) -> Result<Asked, ConfigError> {
    let mut sources = Sources::default();
    let asked = load_with(args, surroundings, &mut sources);
    *notices = sources.notices;
    asked
}

fn load_with(
    args: &[String],
    surroundings: &Surroundings<'_>,
    sources: &mut Sources,
) -> Result<Asked, ConfigError> {
    let mut config = Config::default();
    if parse_args(args, &mut config, sources)? == Parsed::Help {
        return Ok(Asked::Help);
    }
    if config.given.version {
        return Ok(Asked::Version);
    }
    let env = deployer::with_own_names(&surroundings.env);
    let path = match &*config.given.config_file {
        "" => env.get("ETCD_CONFIG_FILE").cloned().unwrap_or_default(),
        path => path.to_owned(),
    };
    if path.is_empty() {
        parse_env(&env, &mut config, sources)?;
        raise_timeouts(&mut config, &mut sources.notices);
        adjust_command_line(&mut config, &sources.set);
    } else {
        let own_flags = std::mem::take(sources).own_flags;
        config = Config::default();
        file::read(Path::new(&path), &mut config, sources)?;
        sources.notices.push(Notice::FileUsed { path: path.into() });
        override_file(own_flags, env, &mut config, sources)?;
    }
    config.is_hold_given = sources.set.contains(hold::FLAG);
    deployer::apply_defaults(&mut config, sources);
    config.console_beyond_loopback =
        sources.set.contains("enable-console") && !config.is_on_loopback();
    config.keeps_revision =
        sources.set.contains(flags::BUMP_AMOUNT) && config.force_new_cluster_bump_amount == 0;
    sources.renamed.apply(&mut config, &mut sources.notices);
    for &(flag, text) in flags::DEPRECATED {
        if sources.set.contains(flag) {
            let drops_v2 = flag == "v2-deprecation" && config.given.v2_deprecation == DROP_V2;
            let text = if drops_v2 { DROPS_V2 } else { text };
            sources.notices.push(Notice::Deprecated { flag, text });
        }
    }
    validate::validate(&mut config, sources)?;
    validate::resolve(&mut config, sources, surroundings.default_host)?;
    if config.hold_cluster_version {
        // This notice recommends a flag that the etcd being replaced may not have.
        sources.notices.retain(|notice| *notice != Notice::OnePort);
    }
    Ok(Asked::Serve(Box::new(config)))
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
    }
    env.retain(|name, _| name.starts_with(flags::OWN_PREFIX));
    let mut keys = std::mem::replace(&mut sources.set, own_flags.into_keys().collect());
    parse_env(&env, config, sources)?;
    sources.set.append(&mut keys);
    Ok(())
}

#[derive(PartialEq)]
enum Parsed {
    All,
    /// Help was requested. The remaining arguments were not parsed.
    Help,
}

/// Parses the flags in Go's syntax: one or two dashes, then the name. The value follows `=` or is
/// the next argument, but a boolean flag takes a value only after `=`. The flags end at the first
/// non-flag argument, or at `--`.
fn parse_args(
    args: &[String],
    config: &mut Config,
    sources: &mut Sources,
) -> Result<Parsed, ConfigError> {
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
                "h" | "help" => return Ok(Parsed::Help),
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
            sources.renamed.record_old(old, Form::Flag, value.into());
        } else if flag.group == Group::Own && value.is_empty() {
            // An unset shell variable must not hide the key that encrypts the backup.
            sources.set.remove(name);
            sources.own_flags.remove(name);
        } else {
            sources.set.insert(name);
            sources.own_flags.extend((flag.group == Group::Own).then(|| (name, value.to_owned())));
            sources.renamed.record_new(name, &value.into());
        }
    }
    if let Some(rest) = args.next() {
        return Err(ConfigError::Positional(rest.clone()));
    }
    negative.map_or(Ok(Parsed::All), Err)
}

/// Extends Go's parse error with the expected format of the value.
fn explain(flag: &Flag, slot: &Slot<'_>, what: String) -> String {
    match slot.wanted() {
        Some(wanted) if what != OUT_OF_RANGE => format!("{what}: want {wanted}{}", flag.unit()),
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
            Some(value) => sources.renamed.record_old(old, Form::Variable, value.into()),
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
