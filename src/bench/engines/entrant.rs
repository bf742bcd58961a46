//! Turns the command line into the columns of the report.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::str::FromStr;

use engine_api::{Options, Survives};
use engine_built_in::{BuiltIn, DEFAULT};
use quorate_client::Endpoint;

use super::EnginesArgs;

/// A server to be measured.
pub struct Entrant {
    pub name: String,
    pub server: Server,
}

pub enum Server {
    Member { engine: &'static BuiltIn, options: BTreeMap<String, String> },
    Etcd(PathBuf),
    Running(Endpoint),
}

/// A value of `--versus`.
#[derive(Clone, Debug)]
pub struct External(Option<String>, Endpoint);

impl FromStr for External {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (name, endpoint) = text.split_once('=').unwrap_or(("", text));
        let endpoint = endpoint.parse::<Endpoint>().map_err(|error| error.to_string())?;
        Ok(External(Some(name.to_owned()).filter(|name| !name.is_empty()), endpoint))
    }
}

impl Entrant {
    /// Whether the benchmark starts it.
    pub fn is_started(&self) -> bool {
        !matches!(self.server, Server::Running(_))
    }

    pub fn keeps_nothing(&self) -> bool {
        matches!(self.server, Server::Member { engine, .. }
            if engine.about.durable_survives < Survives::PowerLoss)
    }

    /// The flags that select its engine.
    pub fn flags(&self) -> Vec<String> {
        let Server::Member { engine, options } = &self.server else { return Vec::new() };
        let options = Vec::from_iter(options.iter().map(|(name, value)| format!("{name}={value}")));
        let options =
            (!options.is_empty()).then(|| format!("--engine-options={}", options.join(",")));
        [format!("--engine={}", engine.name())].into_iter().chain(options).collect()
    }
}

fn member(name: &str) -> Result<Entrant, String> {
    let plain = name.strip_suffix("+zstd");
    let engine = engine_built_in::find(plain.unwrap_or(name)).ok_or_else(|| {
        format!("--engine {name}: unknown engine; built in are {}", engine_built_in::names())
    })?;
    let options = plain.map(|_| ("compression".to_owned(), "zstd".to_owned()));
    let server = Server::Member { engine, options: options.into_iter().collect() };
    Ok(Entrant { name: name.to_owned(), server })
}

/// Returns the entrants, or what is wrong with the command line.
pub fn of(args: &EnginesArgs) -> Result<Vec<Entrant>, String> {
    let mut names = args.engine.clone();
    if names == ["all"] {
        names = Vec::from_iter(engine_built_in::all().iter().map(|it| it.name().to_owned()));
        names.insert(1, format!("{}+zstd", DEFAULT.name()));
    } else if names == ["none"] {
        names.clear();
    }
    let mut entrants = names.iter().map(|name| member(name)).collect::<Result<Vec<_>, _>>()?;
    if let Some(path) = &args.etcd {
        // The member starts in another directory. A bare name is looked up in PATH.
        let is_name = path.components().count() == 1 && !path.is_file();
        let found = if is_name { Ok(path.clone()) } else { std::path::absolute(path) };
        let found = found.ok().filter(|found| is_name || found.is_file());
        let found = found.ok_or_else(|| format!("--etcd {}: no such program", path.display()))?;
        entrants.push(Entrant { name: "etcd".to_owned(), server: Server::Etcd(found) });
    }
    for External(name, endpoint) in args.versus.iter().cloned() {
        // The report names no addresses, because they would identify a machine.
        let name = name.unwrap_or_else(|| "versus".to_owned());
        let server = Server::Running(endpoint);
        entrants.push(Entrant { name, server });
    }
    if entrants.is_empty() {
        return Err("--engine none: needs --etcd or --versus".to_owned());
    }
    let mut counts = BTreeMap::new();
    for entrant in &mut entrants {
        let count = *counts.entry(entrant.name.clone()).and_modify(|it| *it += 1).or_insert(1);
        if count > 1 {
            entrant.name += &format!("-{count}");
        }
    }
    for word in &args.option {
        let wrong =
            || format!("--option {word:?}: want ENGINE.OPTION=VALUE, for an engine of --engine");
        let (name, rest) = word.split_once('.').ok_or_else(wrong)?;
        let (option, value) = rest.split_once('=').ok_or_else(wrong)?;
        match entrants.iter_mut().find(|it| it.name == name).map(|it| &mut it.server) {
            Some(Server::Member { options, .. }) => options.insert(option.into(), value.into()),
            _ => return Err(wrong()),
        };
    }
    for Entrant { name, server } in &entrants {
        if let Server::Member { engine, options } = server {
            Options::new(engine.about, options).map_err(|error| format!("{name}: {error}"))?;
        }
    }
    Ok(entrants)
}
