//! The global flags, and the connections that they configure.

use std::ffi::OsString;
use std::path::PathBuf;
use std::time::Duration;

use clap::parser::ValueSource;
use clap::{ArgMatches, Args, value_parser};
use http::{HeaderMap, HeaderValue};
use quorate_client::{Credentials, Dialer, Endpoint, KeepAlive, Options, Security};
use quorate_discovery::srv::{self, Domain};
use quorate_flags::value::size_limit;
use quorate_flags::{address, shell};

use crate::failure::{Exit, Failure};
use crate::output::{Format, Printer, tell};
use crate::password;
use crate::session::{Limits, Session, Wait};
use crate::values::duration;

/// The minimum interval between keepalive pings. Servers treat more frequent pings as abuse.
const PING_PAUSE_MIN: Duration = Duration::from_secs(10);

/// The flags of all commands. Each has a variable `ETCDCTL_...` of the same name.
#[derive(Args, Clone, Debug)]
pub struct Globals {
    /// Servers to talk to, as host:port, http://host:port, https://host:port or unix:///path
    #[arg(
        long,
        global = true,
        value_name = "strings",
        value_delimiter = ',',
        default_value = "127.0.0.1:2379"
    )]
    pub endpoints: Vec<String>,
    /// Print the effective settings to standard error
    #[arg(long, global = true)]
    pub debug: bool,
    /// Output format: fields, json, protobuf, simple or table
    #[arg(short = 'w', long, global = true, value_name = "string", default_value = "simple")]
    pub write_out: String,
    /// Print keys, values and ids as hexadecimal digits
    #[arg(long, global = true)]
    pub hex: bool,
    /// Timeout for connecting to a server and authenticating
    #[arg(long, global = true, value_name = "duration", value_parser = duration, default_value = "2s")]
    pub dial_timeout: Duration,
    /// Timeout for short-running commands
    #[arg(long, global = true, value_name = "duration", value_parser = duration, default_value = "5s")]
    pub command_timeout: Duration,
    /// Interval between keepalive pings (raised to at least 10s); 0 disables them
    #[arg(long, global = true, value_name = "duration", value_parser = duration, default_value = "2s")]
    pub keepalive_time: Duration,
    /// Timeout for the response to a keepalive ping
    #[arg(long, global = true, value_name = "duration", value_parser = duration, default_value = "6s")]
    pub keepalive_timeout: Duration,
    /// Maximum request size in bytes; 0 means 2 MiB
    #[arg(long, global = true, value_name = "int", value_parser = size_limit, default_value_t = 0)]
    pub max_request_bytes: usize,
    /// Maximum response size in bytes; 0 means 2 GiB
    #[arg(long, global = true, value_name = "int", value_parser = size_limit, default_value_t = 0)]
    pub max_recv_bytes: usize,
    /// Connect without TLS to endpoints that have no scheme, unless another TLS flag is set
    #[arg(long, global = true, default_value = "true")]
    pub insecure_transport: bool,
    /// Accept non-TLS endpoints found by --discovery-srv
    #[arg(long, global = true, default_value = "true")]
    pub insecure_discovery: bool,
    /// Do not verify the server's TLS certificate. An attacker on the network can then read and
    /// modify all traffic
    #[arg(long, global = true)]
    pub insecure_skip_tls_verify: bool,
    /// File with the client certificate, for mTLS
    #[arg(long, global = true, value_name = "string", value_parser = value_parser!(OsString))]
    pub cert: Option<OsString>,
    /// File with the private key of --cert
    #[arg(long, global = true, value_name = "string", value_parser = value_parser!(OsString))]
    pub key: Option<OsString>,
    /// File with the CA certificates that verify servers
    #[arg(long, global = true, value_name = "string", value_parser = value_parser!(OsString))]
    pub cacert: Option<OsString>,
    /// JWT to authenticate with, instead of a user name and password
    #[arg(
        long,
        global = true,
        value_name = "string",
        default_value = "",
        hide_default_value = true
    )]
    pub auth_jwt_token: String,
    /// User to authenticate as, given as name or name:password; prompts for a missing password
    #[arg(
        long,
        global = true,
        value_name = "string",
        default_value = "",
        hide_default_value = true
    )]
    pub user: String,
    /// Password of --user
    #[arg(
        long,
        global = true,
        value_name = "string",
        default_value = "",
        hide_default_value = true
    )]
    pub password: String,
    /// Domain to query for SRV records that list the endpoints
    #[arg(
        short = 'd',
        long,
        global = true,
        value_name = "string",
        default_value = "",
        hide_default_value = true
    )]
    pub discovery_srv: String,
    /// Suffix of the SRV service name to query with --discovery-srv
    #[arg(
        long,
        global = true,
        value_name = "string",
        default_value = "",
        hide_default_value = true
    )]
    pub discovery_srv_name: String,
    /// Show help for the command
    #[arg(short, long, global = true, hide = true)]
    pub help: bool,
    /// Whether --command-timeout was given: a snapshot has no time limit of its own.
    #[arg(skip)]
    pub has_command_timeout: bool,
    /// The flags on the command line that lead to the cluster, without any secret.
    #[arg(skip)]
    pub connection_flags: Vec<String>,
}

/// A server's endpoint, both as the user typed it and parsed.
#[derive(Clone, Debug)]
pub struct Server {
    pub text: String,
    pub endpoint: Endpoint,
}

impl Server {
    /// # Errors
    /// If `text` is not a valid endpoint.
    pub fn new(text: &str) -> Result<Self, Failure> {
        let text = text.trim().to_owned();
        match text.parse() {
            Ok(endpoint) => Ok(Server { text, endpoint }),
            Err(error) => Err(Failure::new(Exit::Error, error.to_string())),
        }
    }
}

/// The flags that a printed command needs to reach the same cluster.
const CONNECTION_FLAGS: [&str; 10] = [
    "endpoints",
    "discovery_srv",
    "discovery_srv_name",
    "cacert",
    "cert",
    "key",
    "insecure_transport",
    "insecure_discovery",
    "insecure_skip_tls_verify",
    "user",
];

fn has_variable(flag: &str) -> bool {
    std::env::var_os(variable(flag)).is_some_and(|it| !it.is_empty())
}

fn command_line(flags: &[String], words: &[String]) -> String {
    let is_set =
        |word: &&String| word.starts_with("--command-timeout=") && has_variable("command-timeout");
    let words = flags.iter().chain(words.iter().filter(|it| !is_set(it)));
    format!("quorate ctl {}", shell::line(&Vec::from_iter(words)))
}

impl Globals {
    /// Records which flags were given on the command line. Setting both a flag and its environment
    /// variable is an error, so a printed command must not repeat what a variable has set.
    pub fn note_sources(&mut self, matches: &ArgMatches) {
        self.has_command_timeout =
            matches.value_source("command_timeout") != Some(ValueSource::DefaultValue);
        for id in CONNECTION_FLAGS {
            if matches.value_source(id) == Some(ValueSource::CommandLine) {
                let values = matches.get_raw(id).into_iter().flatten();
                let value = match id {
                    "user" => self.user_name().unwrap_or_default(),
                    _ => Vec::from_iter(values.map(|it| it.to_string_lossy())).join(","),
                };
                self.connection_flags.push(format!("--{}={value}", id.replace('_', "-")));
            }
        }
    }

    /// Returns a command line that runs `quorate ctl` with `words` against the same cluster, when
    /// pasted into the same shell.
    pub fn command_line(&self, words: &[String]) -> String {
        command_line(&self.connection_flags, words)
    }

    /// Like [`Globals::command_line`], but with these `endpoints` in place of the given ones.
    pub fn command_line_for(&self, endpoints: &str, words: &[String]) -> String {
        let mut flags = self.connection_flags.clone();
        if let Some(flag) = flags.iter_mut().find(|it| it.starts_with("--endpoints=")) {
            *flag = format!("--endpoints={endpoints}");
        } else if has_variable("endpoints") {
            let setting = format!("{}={endpoints}", variable("endpoints"));
            return format!("env {} {}", shell::line(&[&setting]), command_line(&flags, words));
        }
        command_line(&flags, words)
    }

    /// Replaces the endpoints with those from the DNS SRV records, if `--discovery-srv` is set.
    ///
    /// # Errors
    /// If the domain has no records.
    pub async fn discovered(mut self) -> Result<Self, Failure> {
        if self.discovery_srv.is_empty() {
            return Ok(self);
        }
        let failed = |error: &dyn std::fmt::Display| Failure::new(Exit::Error, error.to_string());
        let domain = Domain { name: &self.discovery_srv, suffix: &self.discovery_srv_name };
        let found = srv::clients(domain).await.map_err(|error| failed(&error))?;
        let (plain, secure): (Vec<String>, Vec<String>) =
            found.into_iter().map(|server| server.url).partition(|url| url.starts_with("http://"));
        let mut urls = secure;
        if self.insecure_discovery {
            urls.extend(plain);
        } else {
            for url in plain {
                tell(format_args!("ignoring discovered insecure endpoint {url:?}"));
            }
        }
        if !urls.is_empty() {
            self.endpoints = urls;
        }
        Ok(self)
    }

    /// Parses `--endpoints`. Invalid entries are skipped with a warning.
    ///
    /// # Errors
    /// If no entry is valid.
    pub fn endpoints(&self) -> Result<Vec<Server>, Failure> {
        let warn = |error| tell(format_args!("ignoring {error}"));
        let servers = address::endpoints(&self.endpoints, Server::new, warn)?;
        if servers.is_empty() {
            let failure = Failure::new(Exit::Connection, "etcdclient: no available endpoints");
            return Err(failure.hint("name a server with --endpoints"));
        }
        Ok(servers)
    }

    /// Validates `--endpoints` for commands that query every server, which must not report success
    /// if an entry was skipped.
    ///
    /// # Errors
    /// If an entry of --endpoints is invalid.
    pub fn check_endpoints(&self) -> Result<(), Failure> {
        let mut checked = Ok(());
        address::endpoints(&self.endpoints, Server::new, |error| checked = Err(error))?;
        checked
    }

    /// # Errors
    /// If the format is unknown.
    pub fn printer(&self) -> Result<Printer, Failure> {
        Ok(Printer::new(Format::named(&self.write_out)?, self.hex))
    }

    fn security(&self) -> Result<Security, Failure> {
        Ok(Security {
            cacert: file("cacert", self.cacert.as_ref())?,
            cert: file("cert", self.cert.as_ref())?,
            key: file("key", self.key.as_ref())?,
            is_nameless: false,
            insecure_skip_tls_verify: self.insecure_skip_tls_verify,
            insecure_transport: self.insecure_transport,
            // If insecure SRV records are rejected, the servers' certificates have to match the
            // discovery domain.
            server_name: Some(self.discovery_srv.clone())
                .filter(|domain| !domain.is_empty() && !self.insecure_discovery),
        })
    }

    /// Returns the connection settings. Prompts for the password if it was not given.
    ///
    /// # Errors
    /// If no password can be read, or the token has characters that a header cannot carry.
    pub fn access(&self) -> Result<Access, Failure> {
        let mut headers = HeaderMap::new();
        let mut credentials = None;
        if !self.auth_jwt_token.is_empty() {
            let token = HeaderValue::from_str(&self.auth_jwt_token)
                .map_err(|_| Failure::arguments("--auth-jwt-token is no token"))?;
            headers.insert("token", token);
        } else if !self.user.is_empty() {
            let whole = with_password(&self.user).filter(|_| self.password.is_empty());
            let user = whole.as_deref().unwrap_or(&self.user);
            credentials = Some(login(user, &self.password, "Password: ")?);
        }
        let security = self.security()?;
        Ok(Access {
            options: Options { security, credentials, headers, ..self.pace() },
            limits: self.limits(),
        })
    }

    /// Returns the user name that servers will see for this client, if the flags determine it.
    pub fn user_name(&self) -> Option<String> {
        match &*self.user {
            _ if !self.auth_jwt_token.is_empty() => None,
            "" => self.security().ok()?.common_name(),
            user if self.password.is_empty() => user.split(':').next().map(str::to_owned),
            user => Some(user.to_owned()),
        }
    }

    /// Returns the dial timeout and keepalive options, which also apply to clusters other than the
    /// one in `--endpoints`.
    pub fn pace(&self) -> Options {
        let every = self.keepalive_time.max(PING_PAUSE_MIN);
        Options {
            dial_timeout: self.dial_timeout,
            keep_alive: (!self.keepalive_time.is_zero())
                .then_some(KeepAlive { every, timeout: self.keepalive_timeout }),
            ..Options::default()
        }
    }

    pub fn limits(&self) -> Limits {
        Limits::new(self.max_request_bytes, self.max_recv_bytes)
    }

    /// Opens a session and a printer for a short command. Each call has to finish within
    /// `--command-timeout`.
    pub fn open(&self) -> Result<(Session, Printer), Failure> {
        self.open_for(Wait::Answer(self.command_timeout))
    }

    /// [`Globals::open`] for a command whose calls may take any time. A server has to be reached
    /// within --command-timeout.
    pub fn open_patient(&self) -> Result<(Session, Printer), Failure> {
        self.open_for(Wait::Reach(self.command_timeout))
    }

    /// [`Globals::open`] for a command that runs until it is interrupted.
    pub fn open_forever(&self) -> Result<(Session, Printer), Failure> {
        self.open_for(Wait::Forever)
    }

    fn open_for(&self, wait: Wait) -> Result<(Session, Printer), Failure> {
        let printer = self.printer()?;
        Ok((self.access()?.session(&self.endpoints()?, wait)?, printer))
    }
}

/// Connection settings, from which any number of sessions can be opened.
#[derive(Clone)]
pub struct Access {
    pub options: Options,
    pub limits: Limits,
}

impl Access {
    /// # Errors
    /// If a TLS file is invalid.
    pub fn session(&self, servers: &[Server], wait: Wait) -> Result<Session, Failure> {
        let endpoints = servers.iter().map(|server| server.endpoint.clone()).collect();
        Session::new(self.options.clone(), endpoints, self.limits, wait)
    }

    /// Returns a session that also reaches a member that waits for a quorum.
    ///
    /// # Errors
    /// If a TLS file is invalid.
    pub fn status_session(&self, server: &Server, wait: Wait) -> Result<Session, Failure> {
        let (options, endpoints) = (self.options.clone(), vec![server.endpoint.clone()]);
        Session::with_dialer(Dialer::for_status, options, endpoints, self.limits, wait)
    }
}

/// Returns the credentials, and prompts for the password if none is given. `user` may be
/// `name:password`.
///
/// # Errors
/// If the password prompt fails.
pub fn login(user: &str, password: &str, prompt: &str) -> Result<Credentials, Failure> {
    if !password.is_empty() {
        return Ok(Credentials::new(user, password));
    }
    match user.split_once(':') {
        Some((name, password)) => Ok(Credentials::new(name, password)),
        None => Ok(Credentials::new(user, password::ask(prompt)?)),
    }
}

/// Returns `ETCDCTL_USER`, if it is `name` followed by a password.
pub fn with_password(name: &str) -> Option<String> {
    let user = std::env::var(variable("user")).ok()?;
    (user.split_once(':')?.0 == name).then_some(user)
}

/// Returns the name of the environment variable that sets `flag`.
pub fn variable(flag: &str) -> String {
    format!("ETCDCTL_{}", flag.to_uppercase().replace('-', "_"))
}

/// The recognised environment variables that do not correspond to a flag.
const OTHER_VARIABLES: [&str; 3] = ["ETCDCTL_API", "ETCDCTL_WATCH_KEY", "ETCDCTL_WATCH_RANGE_END"];

/// Returns the `ETCDCTL_` variables that are not recognised and so have no effect.
pub fn unknown_variables<'a>(
    names: impl Iterator<Item = OsString> + 'a,
    flags: &'a [String],
) -> impl Iterator<Item = String> + 'a {
    names.filter_map(|name| name.into_string().ok()).filter(|name| {
        name.starts_with("ETCDCTL_")
            && !OTHER_VARIABLES.contains(&name.as_str())
            && !flags.iter().any(|flag| variable(flag) == *name)
    })
}

/// Returns the path given to a TLS flag. An empty value fails, so that a script with an unset
/// variable does not connect without TLS.
pub fn file(flag: &str, path: Option<&OsString>) -> Result<PathBuf, Failure> {
    match path {
        Some(path) if path.is_empty() => {
            Err(Failure::arguments(format!("empty string is passed to --{flag} option")))
        }
        path => Ok(path.map(PathBuf::from).unwrap_or_default()),
    }
}
