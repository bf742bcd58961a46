//! Checks the subject alternative names (SANs) of a certificate against the remote address of its
//! connection.
//!
//! Most certificates are decided without a lookup. A certificate that has DNS names, but not the
//! address itself, needs the resolver, for at most [`LOOKUP_TIMEOUT`].

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use quorate_net::dns;
use tokio::time::timeout;
use x509_parser::extensions::GeneralName;
use x509_parser::prelude::{FromDer, X509Certificate};

/// A certificate counts as not matching if its lookups take this long, which is half the handshake
/// timeout.
pub const LOOKUP_TIMEOUT: Duration = Duration::from_secs(5);

/// The alternative names of a certificate that can stand for a host.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct Sans {
    pub ips: Vec<IpAddr>,
    pub dns: Vec<String>,
}

/// Why a certificate does not match the remote address.
#[derive(thiserror::Error, Clone, PartialEq, Eq, Debug)]
pub enum SanError {
    /// The certificate cannot be read, though its chain was verified.
    #[error("tls: cannot read the names in the certificate: {0}")]
    Unreadable(String),
    #[error("x509: certificate is valid for {}, not {remote}", list(ips))]
    Addresses { remote: IpAddr, ips: Vec<IpAddr> },
    /// `why` is either empty, or a detail in parentheses with a leading space.
    #[error("tls: \"{remote}\" does not match any of DNSNames [{}]{why}", quoted(dns))]
    Names { remote: IpAddr, dns: Vec<String>, why: String },
}

fn list(ips: &[IpAddr]) -> String {
    ips.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ")
}

fn quoted(names: &[String]) -> String {
    names.iter().map(|name| format!("{name:?}")).collect::<Vec<_>>().join(" ")
}

impl Sans {
    /// The names in a certificate.
    pub fn of(certificate: &[u8]) -> Result<Self, SanError> {
        let unreadable = |error: &dyn std::fmt::Display| SanError::Unreadable(error.to_string());
        let (_, certificate) =
            X509Certificate::from_der(certificate).map_err(|error| unreadable(&error))?;
        let extension =
            certificate.subject_alternative_name().map_err(|error| unreadable(&error))?;
        let mut sans = Sans::default();
        for name in extension.iter().flat_map(|extension| &extension.value.general_names) {
            match name {
                GeneralName::DNSName(name) => sans.dns.push((*name).to_string()),
                GeneralName::IPAddress(bytes) => {
                    let ip = <[u8; 4]>::try_from(*bytes)
                        .map(IpAddr::from)
                        .or_else(|_| <[u8; 16]>::try_from(*bytes).map(IpAddr::from));
                    sans.ips
                        .push(ip.map_err(|_| unreadable(&"an IP address has no length of one"))?);
                }
                // Mail addresses, URIs and the like name no host.
                _ => {}
            }
        }
        Ok(sans)
    }

    /// The result, if it is known without the resolver.
    fn at_once(&self, remote: IpAddr) -> Option<Result<(), SanError>> {
        let matches = |ip: &IpAddr| ip.to_canonical() == remote;
        match (self.ips.is_empty(), self.dns.is_empty()) {
            (true, true) => Some(Ok(())),
            _ if self.ips.iter().any(matches) => Some(Ok(())),
            (false, true) => Some(Err(SanError::Addresses { remote, ips: self.ips.clone() })),
            (_, false) => None,
        }
    }

    /// Checks that one of the DNS names belongs to `remote`. It tries a reverse lookup of `remote`
    /// first, for at most `reverse_timeout`, and then forward lookups of the names.
    async fn by_names(
        &self,
        remote: IpAddr,
        resolver: &impl Resolver,
        reverse_timeout: Duration,
    ) -> Result<(), SanError> {
        let mut failure = None;
        let mut found = Vec::new();
        match timeout(reverse_timeout, resolver.names(remote)).await {
            Ok(Ok(names)) => {
                let plain = |name: &String| name.strip_suffix('.').unwrap_or(name).to_owned();
                found.extend(names.iter().map(plain));
                if found.iter().any(|name| self.dns.iter().any(|own| covers(own, name))) {
                    return Ok(());
                }
            }
            Ok(Err(error)) => failure = Some(error.to_string()),
            Err(_) => failure = Some(format!("lookup {remote}: i/o timeout")),
        }
        for name in self.dns.iter().filter(|name| !name.starts_with("*.")) {
            match resolver.addresses(name).await {
                Ok(found) if found.iter().any(|ip| ip.to_canonical() == remote) => return Ok(()),
                Ok(_) => {}
                Err(error) => failure = Some(error.to_string()),
            }
        }
        let known = Some(found).filter(|found| !found.is_empty());
        let known = known.map(|found| format!("the address has the names [{}]", quoted(&found)));
        let why: Vec<String> = known.into_iter().chain(failure).collect();
        let why = if why.is_empty() { String::new() } else { format!(" ({})", why.join("; ")) };
        Err(SanError::Names { remote, dns: self.dns.clone(), why })
    }
}

/// Whether `host` matches `pattern`, a DNS name in a certificate. `*.` matches one or more labels.
fn covers(pattern: &str, host: &str) -> bool {
    match pattern.strip_prefix('*').filter(|suffix| suffix.starts_with('.')) {
        Some(suffix) => {
            let (host, suffix) = (host.as_bytes(), suffix.as_bytes());
            host.len() > suffix.len()
                && host[host.len() - suffix.len()..].eq_ignore_ascii_case(suffix)
        }
        None => pattern.eq_ignore_ascii_case(host),
    }
}

/// Looks names and addresses up.
trait Resolver {
    /// All names of an address.
    async fn names(&self, ip: IpAddr) -> io::Result<Vec<String>>;

    /// The addresses of a name.
    async fn addresses(&self, name: &str) -> io::Result<Vec<IpAddr>>;
}

/// The resolver of the system: files, DNS and its other sources.
struct System;

impl Resolver for System {
    async fn names(&self, ip: IpAddr) -> io::Result<Vec<String>> {
        dns::reverse(ip).await
    }

    async fn addresses(&self, name: &str) -> io::Result<Vec<IpAddr>> {
        Ok(dns::lookup(name, 0).await?.iter().map(SocketAddr::ip).collect())
    }
}

/// Checks that a verified certificate, in DER, matches the remote address.
///
/// # Errors
/// Returns a [`SanError`] with etcd's error text.
pub async fn check(certificate: &[u8], remote: IpAddr) -> Result<(), SanError> {
    let sans = Sans::of(certificate)?;
    check_with(sans, remote, System, LOOKUP_TIMEOUT).await
}

async fn check_with(
    sans: Sans,
    remote: IpAddr,
    resolver: impl Resolver,
    patience: Duration,
) -> Result<(), SanError> {
    let remote = remote.to_canonical();
    if let Some(decided) = sans.at_once(remote) {
        return decided;
    }
    let checked = timeout(patience, sans.by_names(remote, &resolver, patience / 2)).await;
    checked.unwrap_or_else(|_| {
        let why = format!(" (no answer from the resolver within {patience:?})");
        Err(SanError::Names { remote, dns: sans.dns, why })
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A resolver that knows only the names of the test.
    #[derive(Clone, Default)]
    struct Known(Vec<(&'static str, &'static str)>);

    impl Resolver for Known {
        async fn names(&self, ip: IpAddr) -> io::Result<Vec<String>> {
            let known = self.0.iter().filter(|(from, _)| *from == ip.to_string());
            let names: Vec<String> = known.map(|(_, name)| (*name).to_string()).collect();
            if names.is_empty() {
                Err(io::Error::other(format!("lookup {ip}: unknown address")))
            } else {
                Ok(names)
            }
        }

        async fn addresses(&self, name: &str) -> io::Result<Vec<IpAddr>> {
            let known = self.0.iter().filter(|(from, _)| *from == name);
            let found: Vec<IpAddr> = known.map(|(_, ip)| ip.parse().unwrap()).collect();
            if found.is_empty() {
                Err(io::Error::other(format!("lookup {name}: no such host")))
            } else {
                Ok(found)
            }
        }
    }

    fn sans(ips: &[&str], dns: &[&str]) -> Sans {
        Sans {
            ips: ips.iter().map(|ip| ip.parse().unwrap()).collect(),
            dns: dns.iter().map(ToString::to_string).collect(),
        }
    }

    async fn judge(sans: Sans, remote: &str, known: &[(&'static str, &'static str)]) -> String {
        let resolver = Known(known.to_vec());
        match check_with(sans, remote.parse().unwrap(), resolver, launcher::TIMEOUT).await {
            Ok(()) => "accepted".to_string(),
            Err(error) => error.to_string(),
        }
    }

    #[tokio::test]
    async fn without_names_or_with_the_address_itself_a_certificate_passes() {
        for (sans, remote) in [
            (sans(&[], &[]), "10.0.0.1"),
            (sans(&["10.0.0.1"], &[]), "10.0.0.1"),
            (sans(&["10.0.0.2", "10.0.0.1"], &["other.example"]), "10.0.0.1"),
            (sans(&["10.0.0.1"], &[]), "::ffff:10.0.0.1"),
            (sans(&["fd00::1"], &[]), "fd00::1"),
        ] {
            assert_eq!(judge(sans.clone(), remote, &[]).await, "accepted", "{sans:?} {remote}");
        }
    }

    #[tokio::test]
    async fn addresses_alone_are_final() {
        let known = &[("10.0.0.9", "m.example")];
        assert_eq!(
            judge(sans(&["10.0.0.1", "fd00::1"], &[]), "10.0.0.9", known).await,
            "x509: certificate is valid for 10.0.0.1, fd00::1, not 10.0.0.9"
        );
    }

    #[tokio::test]
    async fn names_are_looked_up_both_ways() {
        let back = &[("10.0.0.9", "other.example"), ("10.0.0.9", "M.example.")];
        let forth =
            &[("10.0.0.9", "x.example"), ("m.example", "10.0.0.8"), ("m.example", "10.0.0.9")];
        for (sans, known) in [
            (sans(&[], &["m.example"]), &back[..]),
            (sans(&["10.0.0.1"], &["a.example", "m.example"]), &back[..]),
            (sans(&[], &["*.example"]), &back[..]),
            (sans(&[], &["m.example"]), &forth[..]),
            // The address has no reverse record.
            (sans(&[], &["m.example"]), &forth[1..]),
        ] {
            assert_eq!(judge(sans.clone(), "10.0.0.9", known).await, "accepted", "{sans:?}");
        }
    }

    #[tokio::test]
    async fn the_refusal_names_what_was_compared() {
        let refused = |dns: &'static [&'static str], known: &'static [(&str, &str)]| {
            judge(sans(&["10.0.0.1"], dns), "10.0.0.9", known)
        };
        assert_eq!(
            refused(&["a.example", "*.b"], &[("10.0.0.9", "ab.c"), ("a.example", "10.0.0.8")])
                .await,
            r#"tls: "10.0.0.9" does not match any of DNSNames ["a.example" "*.b"] (the address has the names ["ab.c"])"#
        );
        // A wildcard stands for a label, and is never looked up itself.
        assert_eq!(
            refused(&["*.b.c"], &[("10.0.0.9", "b.c"), ("*.b.c", "10.0.0.9")]).await,
            r#"tls: "10.0.0.9" does not match any of DNSNames ["*.b.c"] (the address has the names ["b.c"])"#
        );
        assert_eq!(
            refused(&["a.example"], &[("10.0.0.9", "b.example")]).await,
            r#"tls: "10.0.0.9" does not match any of DNSNames ["a.example"] (the address has the names ["b.example"]; lookup a.example: no such host)"#
        );
        assert_eq!(
            refused(&["*.b.c"], &[]).await,
            r#"tls: "10.0.0.9" does not match any of DNSNames ["*.b.c"] (lookup 10.0.0.9: unknown address)"#
        );
    }

    /// A resolver that never answers.
    struct Stuck;

    impl Resolver for Stuck {
        async fn names(&self, _: IpAddr) -> io::Result<Vec<String>> {
            std::future::pending().await
        }

        async fn addresses(&self, _: &str) -> io::Result<Vec<IpAddr>> {
            std::future::pending().await
        }
    }

    #[tokio::test]
    async fn a_resolver_that_hangs_is_not_waited_for() {
        let within = Duration::from_millis(20);
        let remote = IpAddr::from([10, 0, 0, 9]);
        let checked = check_with(sans(&[], &["m.example"]), remote, Stuck, within).await;
        assert_eq!(
            checked.unwrap_err().to_string(),
            "tls: \"10.0.0.9\" does not match any of DNSNames [\"m.example\"] (no answer from the \
             resolver within 20ms)"
        );
    }

    #[tokio::test]
    async fn the_names_in_a_certificate_are_read_and_the_system_knows_the_loopback() {
        let names = ["localhost", "127.0.0.2", "fd00::1"].map(String::from);
        let made = rcgen::generate_simple_self_signed(names).unwrap();
        let der = made.cert.der();
        let expected = sans(&["127.0.0.2", "fd00::1"], &["localhost"]);
        assert_eq!(Sans::of(der).unwrap(), expected);
        assert_eq!(check(der, IpAddr::from([127, 0, 0, 1])).await, Ok(()));
        // This uses the fake resolver, because the system's would query the machine's DNS server.
        let refused = judge(expected, "192.0.2.1", &[("localhost", "127.0.0.1")]).await;
        let start = r#"tls: "192.0.2.1" does not match any of DNSNames ["localhost"]"#;
        assert!(refused.starts_with(start), "{refused}");
        assert!(matches!(Sans::of(&der[..100]), Err(SanError::Unreadable(_))));
        assert_eq!(
            Sans::of(rcgen::generate_simple_self_signed([]).unwrap().cert.der()),
            Ok(sans(&[], &[]))
        );
    }
}
