//! Finds the members by their DNS SRV records (`--discovery-srv`).

use std::fmt;

use quorate_discovery::srv::{self, ClientServer, Domain};
use quorate_net::dns;

/// The flags about DNS.
#[derive(clap::Args, Clone, Debug, Default, PartialEq, Eq)]
pub struct Srv {
    /// Domain to query for SRV records that list the members, instead of using --endpoints
    #[arg(
        long = "discovery-srv",
        value_name = "DOMAIN",
        default_value = "",
        hide_default_value = true
    )]
    pub domain: String,
    /// Suffix of the SRV service name to query with --discovery-srv
    #[arg(
        long = "discovery-srv-name",
        value_name = "NAME",
        default_value = "",
        hide_default_value = true
    )]
    pub service: String,
    /// Accept SRV records of members that do not use TLS
    #[arg(long)]
    pub insecure_discovery: bool,
}

/// A member, or another server, as an SRV record describes it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Record {
    /// `http` or `https`; empty if it is not known.
    pub scheme: &'static str,
    pub host: String,
    pub port: u16,
    /// Servers with the lowest number come first.
    pub priority: u16,
    /// The share of a server among the servers of its priority.
    pub weight: u16,
}

impl fmt::Display for Record {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.host.contains(':') {
            true => write!(f, "[{}]:{}", self.host, self.port),
            false => write!(f, "{}:{}", self.host, self.port),
        }
    }
}

/// Why SRV discovery failed.
#[derive(thiserror::Error, Debug)]
pub enum SrvError {
    #[error(transparent)]
    Lookup(#[from] srv::SrvError),
    #[error("all servers of {0} are without TLS: add --insecure-discovery to accept them")]
    Insecure(String),
}

/// Returns the client endpoints in the domain's SRV records, or an empty list if no domain is set.
///
/// # Errors
/// If the lookup fails, or none of the servers is acceptable.
pub async fn find(flags: &Srv) -> Result<Vec<Record>, SrvError> {
    if flags.domain.is_empty() {
        return Ok(Vec::new());
    }
    let domain = Domain { name: &flags.domain, suffix: &flags.service };
    let found = srv::clients(domain).await?;
    let accepted: Vec<_> = found.into_iter().filter_map(|server| flags.accept(server)).collect();
    match accepted.is_empty() {
        true => Err(SrvError::Insecure(flags.domain.clone())),
        false => Ok(accepted),
    }
}

impl Srv {
    fn accept(&self, server: ClientServer) -> Option<Record> {
        let scheme = if server.url.starts_with("https://") { "https" } else { "http" };
        let dns::Srv { priority, weight, target, port } = server.record;
        let is_accepted = scheme == "https" || self.insecure_discovery;
        is_accepted.then_some(Record { scheme, host: target, port, priority, weight })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn servers_without_tls_have_to_be_allowed() {
        let record = dns::Srv { priority: 1, weight: 2, target: "a.test".into(), port: 3 };
        let server =
            |scheme| ClientServer { url: format!("{scheme}://a.test:3"), record: record.clone() };
        let accepted = |scheme| {
            Some(Record { scheme, host: "a.test".into(), port: 3, priority: 1, weight: 2 })
        };
        let mut flags = Srv::default();
        assert_eq!(flags.accept(server("http")), None);
        assert_eq!(flags.accept(server("https")), accepted("https"));
        flags.insecure_discovery = true;
        assert_eq!(flags.accept(server("http")), accepted("http"));
    }
}
