//! Finds what a start would refuse or warn of, with the start's own code. It changes nothing, so it
//! can run beside the member: it takes no lock and no configured port, and opens no engine.

use std::net::{Ipv4Addr, TcpListener};
use std::path::Path;
use std::sync::{Arc, LazyLock, Mutex};
use std::time::Duration;
use std::{fmt, io};

use engine_api::Options;
use nix::unistd::{AccessFlags, access};
use quorate_config::{Config, ConfigError, Loaded, LogFormat, LogLevel, LogOutput, Notice};
use quorate_config::{Place, Surroundings, Url};
use quorate_server::actors::backup::Destination;
use quorate_server::bootstrap::{self, Plan};
use quorate_server::{assembly, tls};
use quorate_storage::disk::OsDisk;
use quorate_storage::repair::Marks;
use quorate_storage::wal;
use quorate_telemetry::logging::{Line, Logger, Sink, with_causes};
use quorate_telemetry::metrics::Metrics;

use super::error::{StartError, flags_in};
use super::ports::{self, Port};
use super::{directory, dry_run, open, proxy, start};

/// A check must not change the gauges of the running member.
static METRICS: LazyLock<Metrics> = LazyLock::new(Metrics::new);

/// Something that is wrong with the settings.
#[derive(PartialEq)]
pub(crate) struct Fault {
    /// Whether a start refuses it. Otherwise it only warns.
    pub is_error: bool,
    pub place: Option<Place>,
    pub what: String,
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.place.iter().try_for_each(|place| write!(f, "{place}: "))?;
        f.write_str(&self.what)
    }
}

impl From<ConfigError> for Fault {
    fn from(error: ConfigError) -> Self {
        let (place, what) = error.into_parts();
        Fault { is_error: true, place, what }
    }
}

/// Returns the warnings that it does not log.
type Step = fn(&Config) -> Result<Vec<String>, StartError>;

/// The checks, each with the flags that it depends on. A fault is shown at the first that is given.
const STEPS: [(&[&str], Step); 12] = [
    (&["data-dir"], data_dir),
    (&["wal-dir"], |it| config_dir(it.member.wal_dir.as_deref())),
    (&["engine", "engine-options", "data-dir"], engine),
    (
        &["initial-cluster", "initial-advertise-peer-urls", "name", "initial-cluster-state"],
        first_start,
    ),
    (&["cert-file", "listen-client-urls", "listen-metrics-urls", "cipher-suites"], client_tls),
    (&["peer-cert-file", "listen-peer-urls", "cipher-suites"], peer_tls),
    (&["auth-token"], |it| passed(start::tokens(it))),
    (&["backup-to"], |it| passed(Destination::of(it).map_err(StartError::Refused))),
    (&["limits-file"], |it| passed(assembly::limits_file(it).map_err(StartError::Refused))),
    (&["audit-log"], audit_log),
    (&["log-outputs"], log_files),
    (&["distributed-tracing-address"], |it| passed(open::tracer(it))),
];

/// Loads the settings that a member's arguments give, and returns them with all their faults.
pub(crate) fn examine(args: &[String], surroundings: &Surroundings<'_>) -> (Loaded, Vec<Fault>) {
    let (loaded, errors) = quorate_config::examine(args, surroundings);
    let mut faults = Vec::from_iter(errors.into_iter().map(Fault::from));
    if loaded.file().is_none() {
        return (loaded, faults);
    }
    // A key that was refused has left its default, which other checks must not judge.
    let refused = Vec::from_iter(faults.iter().filter_map(|it| Some(it.place.clone()?.key)));
    let is_refused = |flag: &&str| refused.iter().any(|key| key.to_lowercase().ends_with(flag));
    let mut add = |is_error, flags: &[&str], what: String| {
        let place = loaded.place(&[&flags_in(&what), flags].concat()).cloned();
        let fault = Fault { is_error, place, what };
        if !faults.contains(&fault) {
            faults.push(fault);
        }
    };
    for (flags, step) in STEPS.into_iter().filter(|(flags, _)| !flags.iter().any(is_refused)) {
        let (result, mut warnings) = with_warnings(|| step(&loaded.config));
        match result {
            Ok(more) => warnings.extend(more),
            Err(StartError::Config(error)) => {
                add(true, &[&error.flags(), flags].concat(), error.to_string());
            }
            Err(error) => add(true, flags, error.with_remedy()),
        }
        warnings.into_iter().for_each(|what| add(false, flags, what));
    }
    for (flag, what) in addresses(&loaded.config).into_iter().filter(|it| !is_refused(&it.0)) {
        add(true, &[flag], what);
    }
    loaded.config.warnings.iter().for_each(|what| add(false, &[], what.clone()));
    let is_alone = loaded.config.cluster.initial.len() == 1;
    for notice in loaded.notices.iter().filter(|it| it.is_warning()) {
        let (place, what) = match notice {
            // etcd's log has these for sound settings too.
            Notice::OnePort => continue,
            Notice::DefaultName { .. } if is_alone => continue,
            _ if notice.flag().iter().any(is_refused) => continue,
            Notice::KeyDoubtful { place, what } => (Some(place), what.clone()),
            Notice::KeyUnknown { place, .. } => (Some(place), notice.to_string()),
            Notice::VariableUnknown { name } => (None, format!("{name}: {notice}")),
            Notice::DefaultDataDir { data_dir } => {
                let dir = data_dir.display();
                (None, format!("data-dir is not set, so it is {dir} in the working directory"))
            }
            _ => (loaded.place(notice.flag().as_slice()), notice.to_string()),
        };
        faults.push(Fault { is_error: false, place: place.cloned(), what });
    }
    faults.sort_by_key(|fault| fault.place.as_ref().map_or(usize::MAX, |place| place.line));
    (loaded, faults)
}

/// Runs `work`, and returns the warnings that it logs instead of writing them.
fn with_warnings<T>(work: impl FnOnce() -> T) -> (T, Vec<String>) {
    struct Kept(Arc<Mutex<Vec<String>>>);
    impl Sink for Kept {
        fn write(&self, line: &Line<'_>) -> io::Result<()> {
            // The columns are the time, the level, the caller, the message and its fields.
            let message = Vec::from_iter(line.text.trim_end().split('\t').skip(3)).join(" ");
            // `tls::faults` says the same, and names the setting.
            if !message.contains("a certificate of this member") {
                self.0.lock().expect("a panic aborts").push(message);
            }
            Ok(())
        }
    }
    let lines = Arc::default();
    let sinks: Vec<Box<dyn Sink>> = vec![Box::new(Kept(Arc::clone(&lines)))];
    let logger = Logger::new(LogLevel::Warn, LogFormat::Console, false, sinks);
    let result = tracing::subscriber::with_default(logger, work);
    (result, std::mem::take(&mut *lines.lock().expect("a panic aborts")))
}

fn passed<T>(result: Result<T, impl Into<StartError>>) -> Result<Vec<String>, StartError> {
    result.map(|_| Vec::new()).map_err(Into::into)
}

/// Whether this user can write `path`, or else create it. `creates_dirs` says whether missing
/// directories on the way are created too.
fn writable(path: &Path, is_dir: bool, creates_dirs: bool) -> io::Result<()> {
    let path = std::path::absolute(path)?;
    for (depth, path) in path.ancestors().enumerate() {
        let wants_dir = is_dir || depth > 0;
        match path.metadata() {
            Err(error)
                if error.kind() == io::ErrorKind::NotFound && (creates_dirs || depth == 0) => {}
            Err(error) => return Err(error),
            Ok(found) if found.is_dir() == wants_dir => {
                return Ok(access(path, AccessFlags::W_OK)?);
            }
            Ok(_) if wants_dir => return Err(io::ErrorKind::NotADirectory.into()),
            Ok(_) => return Err(io::ErrorKind::IsADirectory.into()),
        }
    }
    Ok(())
}

fn config_dir(dir: Option<&Path>) -> Result<Vec<String>, StartError> {
    let Some(dir) = dir else { return Ok(Vec::new()) };
    passed(writable(dir, true, true).map_err(|source| StartError::Dir { path: dir.into(), source }))
}

fn data_dir(config: &Config) -> Result<Vec<String>, StartError> {
    config_dir(Some(&config.member.data_dir))?;
    passed(proxy::is_wanted(config))
}

/// Whether the process would be a member, and can read its directory.
fn is_member(config: &Config) -> bool {
    with_warnings(|| data_dir(config).is_ok() && matches!(proxy::is_wanted(config), Ok(false))).0
}

/// The engine that a start would take, if it can tell.
pub(crate) fn engine_of(config: &Config) -> Result<&'static engine_built_in::BuiltIn, StartError> {
    let data_dir = &config.member.data_dir;
    // The start would open them, to say which one fits the WAL.
    if engine_built_in::present(data_dir).is_ok_and(|present| present.len() > 1) {
        let dir = data_dir.display();
        return Err(StartError::Refused(format!(
            "data directory {dir} holds the data of several engines; a start says which one to keep"
        )));
    }
    directory::engine(config)
}

fn engine(config: &Config) -> Result<Vec<String>, StartError> {
    if !is_member(config) {
        return Ok(Vec::new());
    }
    let options = Options::new(engine_of(config)?.about, &config.storage.engine_options);
    passed(options.map_err(ConfigError::from))
}

fn first_start(config: &Config) -> Result<Vec<String>, StartError> {
    let found = &config.discovery;
    let is_discovered =
        !(found.url.is_empty() && found.srv.is_empty() && found.endpoints.is_empty());
    let is_damaged = Marks::new(Arc::new(OsDisk), &config.member.data_dir).read();
    if is_discovered || !is_member(config) || matches!(is_damaged, Ok(Some(_))) {
        return Ok(Vec::new());
    }
    let plan = Plan::of(config, wal::has_log(&OsDisk, &config.member.wal_dir()).unwrap_or(true));
    let at_once = Duration::ZERO;
    passed(bootstrap::check_first_start(config, plan, &bootstrap::resolve, at_once, at_once))
}

fn client_tls(config: &Config) -> Result<Vec<String>, StartError> {
    let mut config = config.clone();
    config.listen.peer_urls.clear();
    certificates(&config, |_| Ok(()))
}

fn peer_tls(config: &Config) -> Result<Vec<String>, StartError> {
    let mut config = config.clone();
    let listen = &mut config.listen;
    (listen.client_urls, listen.client_http_urls, listen.metrics_urls) = Default::default();
    certificates(&config, |config| Ok(tls::client_for_peers(config, &METRICS).map(drop)?))
}

fn certificates(
    config: &Config,
    more: fn(&Config) -> Result<(), StartError>,
) -> Result<Vec<String>, StartError> {
    let scratch = (config.client_tls.auto || config.peer_tls.auto).then(tempfile::tempdir);
    let scratch = scratch.transpose();
    let scratch =
        scratch.map_err(|source| StartError::Dir { path: std::env::temp_dir(), source })?;
    let config = scratch.as_ref().map_or(config.clone(), |it| dry_run::within(config, it.path()));
    ports::check_certificates(&config, &METRICS)?;
    more(&config)?;
    Ok(tls::faults(&config, &METRICS)?)
}

fn cannot_write(path: &Path, error: &io::Error) -> StartError {
    StartError::Refused(format!("cannot write {}: {}", path.display(), with_causes(error)))
}

fn audit_log(config: &Config) -> Result<Vec<String>, StartError> {
    let is_file = |path: &&Path| !["stdout", "/dev/stdout"].map(Path::new).contains(path);
    let path = config.audit().map(|audit| &*audit.path).filter(is_file);
    passed(
        path.map_or(Ok(()), |it| writable(it, false, true).map_err(|why| cannot_write(it, &why))),
    )
}

fn log_files(config: &Config) -> Result<Vec<String>, StartError> {
    for output in &config.log.outputs {
        if let LogOutput::File(path) = output {
            writable(path, false, config.log.rotation.is_some())
                .map_err(|it| cannot_write(path, &it))?;
        }
    }
    Ok(Vec::new())
}

/// Returns the URLs that cannot be bound, whatever else runs here, each with its flag.
fn addresses(config: &Config) -> Vec<(&'static str, String)> {
    let ip = |url: &Url| url.ip().unwrap_or(Ipv4Addr::LOCALHOST.into());
    let (mut faults, mut earlier) = (Vec::new(), Vec::<(Port, &Url)>::new());
    for (port, url) in Port::ALL
        .into_iter()
        .flat_map(|port| port.urls(&config.listen).iter().map(move |url| (port, url)))
    {
        let usable = match url.socket_path() {
            Some(path) => writable(&path, false, false),
            None if ip(url).is_unspecified() || url.host_name() == "localhost" => Ok(()),
            None => TcpListener::bind((ip(url), 0)).map(drop),
        };
        if let Err(error) = usable {
            faults.push((port.flag(), format!("this machine cannot listen on {url}: {error}")));
        }
        let clashes = |(other_port, other): &&(Port, &Url)| {
            let is_same = ports::socket_of(url) == ports::socket_of(other);
            let overlaps = match url.scheme().is_unix() || other.scheme().is_unix() {
                true => is_same,
                false => {
                    let is_any = ip(url).is_unspecified() || ip(other).is_unspecified();
                    let shares = url.port() == other.port() && url.port() != 0;
                    shares && !config.listen.reuse_port && (is_any || ip(url) == ip(other))
                }
            };
            // The URLs of one setting that differ only in their scheme share a socket.
            overlaps && !(is_same && port == *other_port)
        };
        if let Some((other_port, other)) = earlier.iter().find(clashes) {
            let flag = other_port.flag();
            faults.push((port.flag(), format!("{url} needs the same port as {other} of {flag}")));
        }
        earlier.push((port, url));
    }
    faults
}
