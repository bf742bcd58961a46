//! Connects to the servers that the flags and environment variables name.

use std::time::Duration;

use quorate_client::v2::{Client, Error, Keys, Options, Request, SentRequest};
use quorate_client::{Credentials, Endpoint, Security};
use quorate_discovery::srv::{self, Domain};
use quorate_flags::address;
use serde::Deserialize;

use super::exit::{BAD_ARGS, BAD_CONNECTION, CommandExit, SERVER_ERROR, is_of_connection};
use super::flags::ParsedArgs;
use crate::output::tell;
use crate::password;
use crate::values::duration;

const DEFAULT: &str = "http://127.0.0.1:2379,http://127.0.0.1:4001";
/// etcdctl's message for a timeout. Scripts match on it.
const DEADLINE: &str = "context deadline exceeded";

/// A member as `/v2/members` shows it.
#[derive(Clone, PartialEq, Eq, Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Member {
    pub id: String,
    #[serde(default)]
    pub name: String,
    #[serde(default, rename = "peerURLs")]
    pub peer_urls: Vec<String>,
    #[serde(default, rename = "clientURLs")]
    pub client_urls: Vec<String>,
}

#[derive(Deserialize)]
struct Members {
    members: Vec<Member>,
}

/// A v2 client, together with the global flags.
pub struct Session {
    pub client: Client,
    /// The value of `--total-timeout`. Zero means no timeout.
    limit: Duration,
    pub format: String,
}

/// Returns the value of `flag`, or else that of the first non-empty variable in `variables`.
fn setting(globals: &ParsedArgs, flag: &str, variables: &[&str]) -> String {
    let given = globals.text(flag);
    let named = || variables.iter().filter_map(|name| std::env::var(name).ok());
    match given {
        "" => named().find(|value| !value.is_empty()).unwrap_or_default(),
        given => given.to_owned(),
    }
}

pub fn endpoint(text: &str) -> Result<Endpoint, CommandExit> {
    let text = text.trim();
    let (scheme, address) = address::target(text);
    let url = format!("{}://{address}", scheme.as_deref().unwrap_or("http"));
    let found = url.parse::<http::Uri>().ok().and_then(|url| Endpoint::of_url(&url).ok());
    found.ok_or_else(|| {
        CommandExit::with(BAD_ARGS, format_args!("endpoint {text:?}: want http://host:port"))
    })
}

/// Returns the endpoints from the SRV records of `domain`, or else from the flags.
async fn endpoints(
    globals: &ParsedArgs,
    domain: &str,
    insecure: bool,
) -> Result<Vec<Endpoint>, CommandExit> {
    let mut texts = Vec::new();
    if !domain.is_empty() {
        let suffix = std::env::var("ETCDCTL_DISCOVERY_SRV_NAME").unwrap_or_default();
        let wrong = |error: &dyn std::fmt::Display| CommandExit::with(BAD_ARGS, error);
        let found = srv::clients(Domain { name: domain, suffix: &suffix }).await;
        for server in found.map_err(|error| wrong(&error))? {
            if insecure || server.url.starts_with("https://") {
                texts.push(server.url);
            } else {
                tell(format_args!("ignoring discovered insecure endpoint {:?}", server.url));
            }
        }
    }
    if texts.is_empty() {
        let flags = [
            ("endpoints", "ETCDCTL_ENDPOINTS"),
            ("endpoint", "ETCDCTL_ENDPOINT"),
            ("peers", "ETCDCTL_PEERS"),
        ];
        let given = flags.map(|(flag, variable)| setting(globals, flag, &[variable]));
        let given = given.into_iter().find(|given| !given.is_empty());
        texts.push(given.unwrap_or_else(|| DEFAULT.to_owned()));
    }
    let warn = |error: CommandExit| tell(format_args!("ignoring {}", error.message.trim_end()));
    let endpoints = address::endpoints(&texts, endpoint, warn)?;
    if endpoints.is_empty() {
        return Err(CommandExit::with(BAD_ARGS, "no endpoints: name a server with --endpoints"));
    }
    Ok(endpoints)
}

/// Prints a request as an equivalent curl command.
fn show(sent: &SentRequest<'_>) {
    let body = match sent.body {
        [] => String::new(),
        body => format!(" -d {}", crate::output::quoted_for_shell(body)),
    };
    let url = quorate_flags::shell::word(&sent.url);
    tell(format_args!("cURL Command: curl -X {} {url}{body}", sent.method));
}

/// Returns the value of a timeout flag, or `default` seconds if it is not given. Zero means no
/// timeout.
fn limit(globals: &ParsedArgs, flag: &str, default: u64) -> Duration {
    let given = globals.text(flag);
    if given.is_empty() {
        Duration::from_secs(default)
    } else {
        duration(given).unwrap_or_default()
    }
}

impl Session {
    /// Creates a session, and prompts for the password if only a user name is given. With `syncs`,
    /// replaces the endpoints with the members' client URLs, unless `--no-sync` is given.
    ///
    /// # Errors
    /// If a flag is invalid, or no server can be reached.
    pub async fn open(globals: &ParsedArgs, syncs: bool) -> Result<Self, CommandExit> {
        let insecure = globals.is("insecure-discovery")
            || std::env::var("ETCDCTL_INSECURE_DISCOVERY").is_ok_and(|value| !value.is_empty());
        let domain = setting(globals, "discovery-srv", &["ETCDCTL_DISCOVERY_SRV"]);
        let endpoints = endpoints(globals, &domain, insecure).await?;
        let call_timeout = limit(globals, "timeout", 2);
        let total = limit(globals, "total-timeout", 5);
        let has_name = !domain.is_empty() && !insecure;
        let options = Options {
            security: Security {
                cacert: setting(globals, "ca-file", &["ETCDCTL_CA_FILE"]).into(),
                cert: setting(globals, "cert-file", &["ETCDCTL_CERT_FILE"]).into(),
                key: setting(globals, "key-file", &["ETCDCTL_KEY_FILE"]).into(),
                server_name: has_name.then_some(domain),
                ..Security::default()
            },
            credentials: credentials(&setting(globals, "username", &["ETCDCTL_USERNAME"]))?,
            dial_timeout: if total.is_zero() { Duration::from_secs(30) } else { total },
            call_timeout: Some(call_timeout).filter(|limit| !limit.is_zero()),
            proxy: None,
            observer: globals.is("debug").then_some(show as fn(&SentRequest<'_>)),
        };
        let client =
            Client::new(&options, endpoints).map_err(|error| CommandExit::with(BAD_ARGS, error))?;
        let format = match globals.text("output") {
            "" => "simple".to_owned(),
            format => format.to_owned(),
        };
        let mut session = Session { client, limit: total, format };
        if syncs && !globals.is("no-sync") {
            session.sync(globals.is("debug")).await?;
        }
        if globals.is("debug") {
            tell(format_args!("Cluster-Endpoints: {}", session.client.urls().join(", ")));
        }
        Ok(session)
    }

    /// Switches to the client URLs that the members advertise. Keeps the current endpoints if the
    /// member list times out or is refused.
    async fn sync(&mut self, is_verbose: bool) -> Result<(), CommandExit> {
        let urls = self.client.urls().join(",");
        if is_verbose {
            tell(format_args!("start to sync cluster using endpoints({urls})"));
        }
        let members = match self.in_time(self.list()).await {
            Ok(Ok(members)) => members,
            Ok(Err(error)) if is_of_connection(&error) => {
                return Err(CommandExit::call(BAD_CONNECTION, &error));
            }
            Ok(Err(_)) | Err(_) => Vec::new(),
        };
        let published: Vec<&String> =
            members.iter().flat_map(|member| &member.client_urls).collect();
        if published.is_empty() && !members.is_empty() {
            let mut ended = CommandExit::error(SERVER_ERROR, "client: no endpoints available");
            ended.message.insert_str(
                0,
                &format!(
                    "etcd cluster has no published client endpoints.\n\
                     Try '--no-sync' if you want to access non-published client endpoints({urls}).\n"
                ),
            );
            return Err(ended);
        }
        let endpoints: Result<Vec<Endpoint>, CommandExit> =
            published.into_iter().map(|url| endpoint(url)).collect();
        if let Some(endpoints) = endpoints.ok().filter(|endpoints| !endpoints.is_empty()) {
            self.client = self.client.with_endpoints(endpoints);
        }
        if is_verbose {
            tell(format_args!("got endpoints({}) after sync", self.client.urls().join(",")));
        }
        Ok(())
    }

    pub fn keys(&self) -> Keys {
        Keys::new(self.client.clone())
    }

    /// Fetches the member list.
    pub async fn list(&self) -> Result<Vec<Member>, Error> {
        let request = Request::new(http::Method::GET, "/v2/members");
        self.client.call::<Members>(&request).await.map(|list| list.members)
    }

    /// Applies `--total-timeout` to `call`.
    pub async fn in_time<T>(&self, call: impl Future<Output = T>) -> Result<T, CommandExit> {
        if self.limit.is_zero() {
            return Ok(call.await);
        }
        let done = tokio::time::timeout(self.limit, call).await;
        done.map_err(|_| CommandExit::error(SERVER_ERROR, DEADLINE))
    }

    /// Runs a call to the keys API.
    ///
    /// # Errors
    /// Every error is reported with the exit code `SERVER_ERROR`.
    pub async fn call<T>(
        &self,
        call: impl Future<Output = Result<T, Error>>,
    ) -> Result<T, CommandExit> {
        self.in_time(call).await?.map_err(|error| CommandExit::call(SERVER_ERROR, &error))
    }

    /// Runs a call to the members, users or roles API.
    pub async fn manage<T>(
        &self,
        call: impl Future<Output = Result<T, Error>>,
    ) -> Result<T, CommandExit> {
        match self.in_time(call).await {
            Ok(done) => done.map_err(|error| CommandExit::with(BAD_ARGS, error)),
            Err(_) => Err(CommandExit::with(BAD_ARGS, DEADLINE)),
        }
    }
}

fn credentials(user: &str) -> Result<Option<Credentials>, CommandExit> {
    Ok(match user.split_once(':') {
        _ if user.is_empty() => None,
        Some((name, password)) => Some(Credentials::new(name, password)),
        None => Some(Credentials::new(user, password::ask("Password: ")?)),
    })
}
