//! Finds the servers of a DNS domain by its SRV records.
//!
//! | for | records | scheme |
//! | --- | --- | --- |
//! | members | `_etcd-server-ssl._tcp.DOMAIN`, `_etcd-server._tcp.DOMAIN` | https, http |
//! | clients | `_etcd-client-ssl._tcp.DOMAIN`, `_etcd-client._tcp.DOMAIN` | https, http |

use std::io;
use std::net::SocketAddr;

use quorate_net::dns::{self, Srv};

/// A domain, and the suffix of its service names (`--discovery-srv`, `--discovery-srv-name`).
#[derive(Clone, Copy, Debug)]
pub struct Domain<'a> {
    pub name: &'a str,
    /// Empty if there is no suffix.
    pub suffix: &'a str,
}

/// A service, whose records are looked up.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Service {
    Server,
    Client,
}

/// The schemes in the order in which they are looked up.
const SCHEMES: [&str; 2] = ["https", "http"];

impl Domain<'_> {
    /// The name of the service, such as `etcd-server-ssl-NAME`.
    fn service(&self, service: Service, scheme: &str) -> String {
        let name = match service {
            Service::Server => "etcd-server",
            Service::Client => "etcd-client",
        };
        let ssl = if scheme == "https" { "-ssl" } else { "" };
        let dash = if self.suffix.is_empty() { "" } else { "-" };
        format!("{name}{ssl}{dash}{}", self.suffix)
    }

    async fn records(&self, service: &str) -> io::Result<Vec<Srv>> {
        dns::srv(&format!("_{service}._tcp.{}", self.name)).await
    }
}

/// A URL that a member advertises to the other members.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct AdvertisedUrl {
    pub scheme: String,
    pub host: String,
    pub port: u16,
}

/// Why SRV discovery failed.
#[derive(thiserror::Error, Debug)]
pub enum SrvError {
    #[error("error querying DNS SRV records for _{service} {source}")]
    Lookup { service: String, source: io::Error },
    #[error("error querying DNS SRV records for _{service} {why}")]
    Records { service: String, why: String },
    #[error("{0}: {1}")]
    Own(String, String),
    #[error("dns lookup errors: {} and {}", .0[0], .0[1])]
    Clients([io::Error; 2]),
    #[error("{}", .0.iter().map(ToString::to_string).collect::<Vec<_>>().join("\n"))]
    Both(Vec<SrvError>),
}

/// Returns the members of a domain as `name=url`, for `--initial-cluster`. Records that resolve to
/// the address of a URL in `own` get the name `name`. The others are numbered, because their names
/// are not known yet.
///
/// # Errors
/// If neither scheme has a record that resolves to an address.
pub async fn members(
    domain: Domain<'_>,
    name: &str,
    own: &[AdvertisedUrl],
) -> Result<Vec<String>, SrvError> {
    let mut addresses = Vec::new();
    for own in own {
        let address = address(&own.host, own.port).await;
        let address = address.map_err(|why| SrvError::Own(own.host.clone(), why))?;
        addresses.push((address, own.clone()));
    }
    let mut members = Vec::new();
    let mut failures = Vec::new();
    for scheme in SCHEMES {
        let service = domain.service(Service::Server, scheme);
        let found = match domain.records(&service).await {
            Ok(records) => {
                let mut resolved = Vec::new();
                for record in records {
                    let address = address(&record.target, record.port).await;
                    resolved.push((record, address));
                }
                entries(scheme, &service, name, &addresses, &resolved)
            }
            Err(source) => Err(SrvError::Lookup { service: service.clone(), source }),
        };
        tracing::info!(
            "service-scheme" = scheme,
            "service-name" = service,
            "server-name" = name,
            "discovery-srv" = domain.name,
            "found-cluster" = ?found.as_deref().unwrap_or_default(),
            error = found.as_ref().err().map(tracing::field::display),
            "get cluster for {} SRV",
            if scheme == "https" { "etcd-server-ssl" } else { "etcd-server" }
        );
        match found {
            Ok(found) => members.extend(found),
            Err(error) => failures.push(error),
        }
    }
    if members.is_empty() { Err(SrvError::Both(failures)) } else { Ok(members) }
}

/// Formats the records of one scheme as `name=url`. Skips records that do not resolve, and records
/// that resolve to this member's address but differ from its URL in the scheme.
fn entries(
    scheme: &str,
    service: &str,
    name: &str,
    own: &[(SocketAddr, AdvertisedUrl)],
    records: &[(Srv, Result<SocketAddr, String>)],
) -> Result<Vec<String>, SrvError> {
    let mut entries = Vec::new();
    let mut why = String::new();
    let mut number = 0;
    for (record, address) in records {
        // Strip the trailing dot, because a member's ID is derived from its URLs, which it
        // advertises without the dot.
        let url = format!("{scheme}://{}:{}", record.target.trim_end_matches('.'), record.port);
        let address = match address {
            Ok(address) => address,
            Err(error) => {
                why.clone_from(error);
                continue;
            }
        };
        let same = own.iter().find(|(known, _)| known == address).map(|(_, own)| own);
        match same {
            Some(own) if own.scheme != scheme => {
                let expected = format!("{}://{}:{}", own.scheme, own.host, own.port);
                why = format!(
                    "bootstrap at {url} from DNS for {service} has scheme mismatch with expected peer {expected}"
                );
            }
            Some(_) if !name.is_empty() => entries.push(format!("{name}={url}")),
            _ => {
                entries.push(format!("{number}={url}"));
                number += 1;
            }
        }
    }
    if entries.is_empty() {
        return Err(SrvError::Records { service: service.to_owned(), why });
    }
    Ok(entries)
}

async fn address(host: &str, port: u16) -> Result<SocketAddr, String> {
    let host = host.trim_start_matches('[').trim_end_matches(']');
    let found = dns::lookup(host, port).await.map_err(|error| error.to_string())?;
    // Prefer IPv4, as Go programs do.
    let first = found.iter().find(|address| address.is_ipv4()).or(found.first());
    first.copied().ok_or_else(|| format!("lookup {host}: no such host"))
}

/// A client endpoint from an SRV record.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ClientServer {
    /// `https://host:port` or `http://host:port`.
    pub url: String,
    pub record: Srv,
}

/// Returns the client endpoints of a domain, those with https first.
///
/// # Errors
/// If neither scheme has a record.
pub async fn clients(domain: Domain<'_>) -> Result<Vec<ClientServer>, SrvError> {
    let mut servers = Vec::new();
    let mut failures = Vec::new();
    for scheme in SCHEMES {
        let service = domain.service(Service::Client, scheme);
        match domain.records(&service).await {
            Ok(records) => servers.extend(records.into_iter().map(|record| ClientServer {
                url: format!("{scheme}://{}:{}", record.target, record.port),
                record,
            })),
            Err(error) => failures.push(error),
        }
    }
    match <[io::Error; 2]>::try_from(failures) {
        Ok(both) => Err(SrvError::Clients(both)),
        Err(_) => Ok(servers),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record(target: &str, port: u16) -> Srv {
        Srv { priority: 0, weight: 0, target: target.into(), port }
    }

    fn own(scheme: &str, address: &str) -> (SocketAddr, AdvertisedUrl) {
        let address: SocketAddr = address.parse().unwrap();
        let own =
            AdvertisedUrl { scheme: scheme.into(), host: "me.test".into(), port: address.port() };
        (address, own)
    }

    #[test]
    fn services_have_a_suffix_for_tls_and_for_the_cluster() {
        let domain = |suffix| Domain { name: "d", suffix };
        assert_eq!(domain("").service(Service::Client, "http"), "etcd-client");
        assert_eq!(domain("x").service(Service::Server, "https"), "etcd-server-ssl-x");
    }

    #[test]
    fn the_own_record_has_the_own_name_and_the_others_are_numbered() {
        let at = |last: u8| Ok(SocketAddr::from(([10, 0, 0, last], 2380)));
        let records = [
            (record("a.test.", 2380), at(1)),
            (record("gone.test.", 2380), Err("lookup gone.test: no such host".to_owned())),
            (record("b.test.", 2380), at(2)),
            (record("c.test.", 2380), at(3)),
        ];
        let mine = [own("http", "10.0.0.2:2380")];
        assert_eq!(
            entries("http", "etcd-server", "me", &mine, &records).unwrap(),
            ["0=http://a.test:2380", "me=http://b.test:2380", "1=http://c.test:2380"]
        );
        let error = entries("https", "etcd-server-ssl", "me", &mine, &records[2..3]).unwrap_err();
        assert_eq!(
            error.to_string(),
            "error querying DNS SRV records for _etcd-server-ssl bootstrap at https://b.test:2380 \
             from DNS for etcd-server-ssl has scheme mismatch with expected peer http://me.test:2380"
        );
        assert!(entries("http", "etcd-server", "me", &mine, &records[1..2]).is_err());
    }
}
