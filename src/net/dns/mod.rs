//! The DNS resolver that all programs use, for forward, reverse and SRV lookups.
//!
//! It behaves like Go's resolver, whichever C library is linked: first the hosts file, then DNS
//! with the search list of resolv.conf. Other NSS sources come last. Each lookup rereads the files
//! and caches nothing, so an address change takes effect at once, and no state is tied to a
//! runtime.
//!
//! hickory sends the queries. Its own search logic is not used, because it applies the search list
//! before the hosts file, stops at a server that answers REFUSED, and resolves all of 127.0.0.0/8
//! to `localhost`.

pub mod config;
mod name_server;
mod nss;
#[cfg(test)]
mod tests;

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::path::Path;
use std::time::Duration;

use futures_util::future::BoxFuture;
use hickory_resolver::proto::op::Query;
use hickory_resolver::proto::rr::{Name, RData, RecordType};
use tokio::sync::SetOnce;

use self::config::Config;
use crate::happy_eyeballs::first_of;

/// The delay before the next server is queried in parallel. It allows for one retransmission, and
/// leaves a dial most of its timeout when the first server is down.
const NEXT_SERVER_DELAY: Duration = Duration::from_millis(500);

/// An SRV record.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Srv {
    /// The lowest comes first.
    pub priority: u16,
    /// The share of the requests among records of the same priority.
    pub weight: u16,
    /// An IP address, or a name with a trailing dot so that the search list does not apply to it.
    pub target: String,
    pub port: u16,
}

/// Returns at least one address of `host`, in order of preference. IP literals and `localhost` need
/// no I/O.
///
/// # Errors
/// If no source has an address. The message names the host, as in Go.
pub fn lookup(host: &str, port: u16) -> BoxFuture<'_, io::Result<Vec<SocketAddr>>> {
    // The future is boxed, or every future that dials would contain the state of a lookup.
    Box::pin(async move {
        let found = match fixed_addresses(host) {
            Some(found) => found,
            None => Resolver::system().await?.addresses(host).await?,
        };
        Ok(with_port(found, port))
    })
}

/// Like [`lookup`], but blocks the thread. It is for start-up code, inside or outside a runtime.
pub fn lookup_blocking(host: &str, port: u16) -> io::Result<Vec<SocketAddr>> {
    if let Some(found) = fixed_addresses(host) {
        return Ok(with_port(found, port));
    }
    // Use a new thread, because a thread that drives a runtime cannot block on another runtime.
    std::thread::scope(|scope| {
        let thread = std::thread::Builder::new().name("dns".into()).spawn_scoped(scope, || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
            runtime.block_on(lookup(host, port))
        })?;
        thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    })
}

/// Returns all names of an address, and at least one. They may have a trailing dot.
///
/// # Errors
/// If no source has a name.
pub fn reverse(ip: IpAddr) -> BoxFuture<'static, io::Result<Vec<String>>> {
    Box::pin(async move { Resolver::system().await?.names(ip).await })
}

/// Returns at least one SRV record, sorted, for a name such as `_etcd-server._tcp.example.com`.
///
/// # Errors
/// If there is no record, or no server answers.
pub fn srv(name: &str) -> BoxFuture<'_, io::Result<Vec<Srv>>> {
    Box::pin(async move { Resolver::system().await?.srv(name).await })
}

/// Resolves an IP literal, or `localhost`, which means loopback even without a hosts file (RFC
/// 6761, 6.3).
fn fixed_addresses(host: &str) -> Option<Vec<SocketAddr>> {
    if config::is_same_name(host, "localhost") {
        return Some(vec![(Ipv4Addr::LOCALHOST, 0).into(), (Ipv6Addr::LOCALHOST, 0).into()]);
    }
    config::parse_ip(host, 0).map(|address| vec![address])
}

fn with_port(mut addresses: Vec<SocketAddr>, port: u16) -> Vec<SocketAddr> {
    addresses.iter_mut().for_each(|address| address.set_port(port));
    addresses
}

/// Sorts by address family as RFC 6724 does: IPv6 precedes IPv4 only if both source and destination
/// are global.
fn sort_by_family(addresses: &mut [SocketAddr]) {
    let is_global = |address: SocketAddr| match address.ip() {
        IpAddr::V6(ip) => !ip.is_unique_local() && !ip.is_unicast_link_local(),
        IpAddr::V4(_) => false,
    };
    // Connecting a UDP socket sends nothing: it only picks the route.
    let source = |to: SocketAddr| {
        let socket = UdpSocket::bind((Ipv6Addr::UNSPECIFIED, 0))?;
        socket.connect(to)?;
        socket.local_addr()
    };
    addresses.sort_by_cached_key(|&to| {
        let is_preferred = is_global(to) && source(to).is_ok_and(is_global);
        (!is_preferred, to.is_ipv6())
    });
}

fn no_such_host() -> io::Error {
    io::Error::new(io::ErrorKind::NotFound, "no such host")
}

/// Formats `error` as Go's resolver does.
fn lookup_error(name: &str, server: Option<SocketAddr>, error: io::Error) -> io::Error {
    let on = server.map_or_else(String::new, |server| format!(" on {server}"));
    io::Error::new(error.kind(), format!("lookup {name}{on}: {error}"))
}

struct Resolver {
    config: Config,
}

impl Resolver {
    async fn system() -> io::Result<Self> {
        let config = tokio::task::spawn_blocking(|| Config::read(Path::new("/etc"))).await??;
        Ok(Resolver { config })
    }

    async fn addresses(&self, host: &str) -> io::Result<Vec<SocketAddr>> {
        // Only the C library parses short forms of IPv4 addresses, such as `0` and `127.1`.
        if host.bytes().all(|byte| byte.is_ascii_digit() || byte == b'.') {
            let unknown = || lookup_error(host, None, no_such_host());
            return nss::addresses(host).await.ok_or_else(unknown);
        }
        let mut found = self.config.hosts_addresses(host);
        if found.is_empty() {
            let types = [RecordType::A, RecordType::AAAA];
            let types = if self.config.options.no_aaaa { &types[..1] } else { &types };
            found = match self.search(host, self.config.candidates(host), types).await {
                Ok(records) => {
                    records.iter().filter_map(|data| Some((data.ip_addr()?, 0).into())).collect()
                }
                Err(error) if self.falls_back(&error) => nss::addresses(host).await.ok_or(error)?,
                Err(error) => return Err(error),
            };
        }
        sort_by_family(&mut found);
        Ok(found)
    }

    async fn names(&self, ip: IpAddr) -> io::Result<Vec<String>> {
        let found = self.config.hosts_names(ip);
        if !found.is_empty() {
            return Ok(found);
        }
        match self.search(&ip.to_string(), vec![ip.into()], &[RecordType::PTR]).await {
            Ok(records) => Ok(records.iter().filter_map(target).collect()),
            Err(error) if self.falls_back(&error) => Ok(vec![nss::name(ip).await.ok_or(error)?]),
            Err(error) => Err(error),
        }
    }

    async fn srv(&self, name: &str) -> io::Result<Vec<Srv>> {
        let records = self.search(name, self.config.candidates(name), &[RecordType::SRV]).await?;
        let convert = |data: &RData| {
            let RData::SRV(srv) = data else { return None };
            let mut target = target(data)?;
            if target.trim_end_matches('.').parse::<Ipv4Addr>().is_ok() {
                target.pop();
            }
            Some(Srv { priority: srv.priority, weight: srv.weight, target, port: srv.port })
        };
        let mut records: Vec<Srv> = records.iter().filter_map(convert).collect();
        records.sort();
        records.dedup();
        Ok(records)
    }

    /// Returns whether to fall back to the C library after `error`. A timeout has no fallback,
    /// because the C library would wait for the same servers again.
    fn falls_back(&self, error: &io::Error) -> bool {
        self.config.has_nss_sources && error.kind() != io::ErrorKind::TimedOut
    }

    /// Returns the records of the first candidate that has records of any of `types`. `name` is
    /// used in error messages.
    async fn search(
        &self,
        name: &str,
        candidates: Vec<Name>,
        types: &[RecordType],
    ) -> io::Result<Vec<RData>> {
        let at_once = if self.config.options.single_request { 1 } else { types.len() };
        let mut failure = lookup_error(name, None, no_such_host());
        for candidate in candidates {
            let standby_knows = SetOnce::new();
            let ask = |kind: &RecordType| {
                self.query(name, Query::query(candidate.clone(), *kind), &standby_knows)
            };
            let mut found = Vec::new();
            for types in types.chunks(at_once) {
                for answer in futures_util::future::join_all(types.iter().map(ask)).await {
                    match answer {
                        Ok(records) => found.extend(records),
                        // Keep the most informative error: a timeout ranks highest, and a name that
                        // is missing in one domain lowest.
                        Err(error) if error.kind() == io::ErrorKind::TimedOut => failure = error,
                        Err(error) if failure.kind() == io::ErrorKind::NotFound => failure = error,
                        Err(_) => {}
                    }
                }
            }
            if !found.is_empty() {
                return Ok(found);
            }
        }
        Err(failure)
    }

    /// Returns the usable records from the first server that answers, and at least one. `name` is
    /// used in error messages.
    ///
    /// A negative answer (NXDOMAIN or no records) from a later server is accepted only once the
    /// first server has failed, because a public standby for a slow internal server knows no
    /// internal names. The negative answer is accepted at once if a later server has records of
    /// another type for the name, which sets `standby_knows`. Otherwise every host without an IPv6
    /// address would wait for a dead first server to time out.
    async fn query(
        &self,
        name: &str,
        query: Query,
        standby_knows: &SetOnce<()>,
    ) -> io::Result<Vec<RData>> {
        let Config { servers, options, .. } = &self.config;
        let denied_by = &SetOnce::new();
        let ask = |server| {
            let query = query.clone();
            async move {
                let records = match name_server::query(server, query, options).await {
                    Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
                    answer => answer.map_err(|error| lookup_error(name, Some(server), error))?,
                };
                if server != servers[0] {
                    if records.is_empty() {
                        denied_by.set(server).ok();
                        return Err(lookup_error(name, Some(server), no_such_host()));
                    }
                    standby_knows.set(()).ok();
                }
                Ok((server, records))
            }
        };
        let mut attempt = 1;
        let (server, mut records) = loop {
            let trusted_denial = futures_util::future::join(denied_by.wait(), standby_knows.wait());
            let answer = tokio::select! {
                biased;
                answer = first_of(servers.clone(), NEXT_SERVER_DELAY, ask) => answer,
                (server, ()) = trusted_denial => Ok((*server, Vec::new())),
            };
            match answer {
                Err(_) if let Some(server) = denied_by.get() => break (*server, Vec::new()),
                Err(_) if attempt < options.attempts => attempt += 1,
                answer => break answer?,
            }
        };
        records.retain(|data| data.ip_addr().is_some() || target(data).is_some());
        if records.is_empty() {
            return Err(lookup_error(name, Some(server), no_such_host()));
        }
        Ok(records)
    }
}

/// Returns the host that a PTR or SRV record points to. Returns `None` for the root, which means no
/// host, and for a name that needs escaping, because a dot inside a label could spoof a name in
/// another domain.
fn target(data: &RData) -> Option<String> {
    let name = match data {
        RData::PTR(ptr) => &ptr.0,
        RData::SRV(srv) => &srv.target,
        _ => return None,
    };
    Some(name.to_ascii()).filter(|text| !name.is_root() && !text.contains('\\'))
}
