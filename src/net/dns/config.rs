//! Parses the system's resolver configuration: hosts, resolv.conf and nsswitch.conf.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, SocketAddrV6};
use std::path::Path;
use std::str::SplitWhitespace;

use hickory_resolver::proto::rr::Name;

const DNS_PORT: u16 = 53;
/// The maximum number of name servers, as in Go and the C libraries.
const SERVERS_MAX: usize = 3;

pub struct Config {
    hosts: String,
    /// Never empty.
    pub servers: Vec<SocketAddr>,
    pub options: resolv_conf::Config,
    /// Whether the C library has sources other than the hosts file and DNS, such as mDNS.
    pub has_nss_sources: bool,
}

impl Config {
    /// Reads the files in `dir`. A file that is missing or may not be read counts as empty, and
    /// invalid lines are skipped.
    pub fn read(dir: &Path) -> io::Result<Self> {
        let read = |name: &str| {
            use io::ErrorKind::{IsADirectory, NotFound, PermissionDenied};
            let path = dir.join(name);
            match std::fs::read(&path) {
                Ok(bytes) => Ok(String::from_utf8_lossy(&bytes).into_owned()),
                Err(error) => match error.kind() {
                    NotFound | PermissionDenied | IsADirectory => Ok(String::new()),
                    kind => Err(io::Error::new(kind, format!("{}: {error}", path.display()))),
                },
            }
        };
        Ok(Config::parse(read("hosts")?, &read("resolv.conf")?, &read("nsswitch.conf")?))
    }

    pub fn parse(hosts: String, resolv_conf: &str, nsswitch: &str) -> Self {
        let (mut options, _) = resolv_conf::Config::parse_with_errors(resolv_conf.as_bytes());
        options.timeout = options.timeout.clamp(1, 30);
        options.attempts = options.attempts.clamp(1, 5);
        if options.get_last_search_or_domain().next().is_none()
            && let Some(of_host_name) = options.get_system_domain()
        {
            options.set_domain(of_host_name);
        }
        // `options.nameservers` is not used, because it omits servers with an IPv6 zone such as
        // `br-lan`.
        let mut servers: Vec<SocketAddr> = lines(resolv_conf)
            .filter(|(key, _)| *key == "nameserver")
            .filter_map(|(_, mut values)| parse_ip(values.next()?, DNS_PORT))
            .take(SERVERS_MAX)
            .collect();
        if servers.is_empty() {
            servers.push((Ipv4Addr::LOCALHOST, DNS_PORT).into());
            servers.push((Ipv6Addr::LOCALHOST, DNS_PORT).into());
        }
        let mut sources = lines(nsswitch).filter(|(key, _)| *key == "hosts:").flat_map(|it| it.1);
        // musl has no NSS. Words with `=` are actions.
        let has_nss_sources = cfg!(target_env = "gnu")
            && sources.any(|source| !matches!(source, "files" | "dns") && !source.contains('='));
        Config { hosts, servers, options, has_nss_sources }
    }

    /// Returns the addresses of a name in the hosts file.
    pub fn hosts_addresses(&self, host: &str) -> Vec<SocketAddr> {
        lines(&self.hosts)
            .filter(|(_, names)| names.clone().any(|name| is_same_name(name, host)))
            .filter_map(|(address, _)| parse_ip(address, 0))
            .collect()
    }

    /// Returns the names of an address in the hosts file.
    pub fn hosts_names(&self, ip: IpAddr) -> Vec<String> {
        lines(&self.hosts)
            .filter(|(text, _)| parse_ip(text, 0).is_some_and(|it| it.ip().to_canonical() == ip))
            .flat_map(|(_, names)| names.map(str::to_owned))
            .collect()
    }

    /// Returns the fully qualified names to try for `name`, in search order.
    pub fn candidates(&self, name: &str) -> Vec<Name> {
        if name.ends_with('.') {
            return Name::from_ascii(name).into_iter().collect();
        }
        let domains = self.options.get_last_search_or_domain().map(|it| it.trim_matches('.'));
        let mut names: Vec<String> =
            domains.filter(|it| !it.is_empty()).map(|domain| format!("{name}.{domain}.")).collect();
        let is_first = name.matches('.').count() >= self.options.ndots as usize;
        names.insert(if is_first { 0 } else { names.len() }, format!("{name}."));
        names.iter().filter_map(|name| Name::from_ascii(name).ok()).collect()
    }
}

/// Splits each line into its first word and the remaining words, ignoring comments.
fn lines(text: &str) -> impl Iterator<Item = (&str, SplitWhitespace<'_>)> {
    text.lines().filter_map(|line| {
        let mut words = line.split(['#', ';']).next()?.split_whitespace();
        Some((words.next()?, words))
    })
}

/// Compares two names, ignoring case and a trailing dot.
pub(super) fn is_same_name(a: &str, b: &str) -> bool {
    a.strip_suffix('.').unwrap_or(a).eq_ignore_ascii_case(b.strip_suffix('.').unwrap_or(b))
}

/// Parses an IP address. An IPv6 address may have a zone, as in `fe80::1%eth0`.
pub(super) fn parse_ip(text: &str, port: u16) -> Option<SocketAddr> {
    let Some((ip, zone)) = text.split_once('%') else {
        return Some(SocketAddr::new(text.parse().ok()?, port));
    };
    let ip = ip.parse().ok()?;
    let zone = zone.parse().or_else(|_| nix::net::if_::if_nametoindex(zone)).ok()?;
    Some(SocketAddrV6::new(ip, port, 0, zone).into())
}
