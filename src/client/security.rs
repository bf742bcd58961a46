//! The client's TLS settings, which mirror etcdctl's flags.

use std::path::PathBuf;
use std::sync::Arc;

use quorate_net::tls::{
    AllowedNames, Client, ClientSettings, Pair, Policy, Source, TlsError, Trust,
};

use super::endpoint::{Endpoint, Scheme};

/// TLS settings. `https` and `unixs` endpoints always use TLS, and `http` endpoints never do.
/// `unix` endpoints and those without a scheme use TLS if any field here differs from its default.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Security {
    /// `--cacert`: the CAs that verify server certificates. If empty, the system's CAs are used.
    pub cacert: PathBuf,
    /// `--cert` and `--key`: the client certificate for mTLS. Set both, or leave both empty.
    pub cert: PathBuf,
    pub key: PathBuf,
    /// Whether `cert` is refused if it has a common name, also at a renewal.
    pub is_nameless: bool,
    /// `--insecure-skip-tls-verify`: every server is trusted. An attacker on the network can then
    /// read and change everything.
    pub insecure_skip_tls_verify: bool,
    /// `--insecure-transport`.
    pub insecure_transport: bool,
    /// The name that a server's certificate must be valid for. If `None`, the endpoint's host is
    /// used.
    pub server_name: Option<String>,
}

impl Default for Security {
    fn default() -> Self {
        Security {
            cacert: PathBuf::new(),
            cert: PathBuf::new(),
            key: PathBuf::new(),
            is_nameless: false,
            insecure_skip_tls_verify: false,
            insecure_transport: true,
            server_name: None,
        }
    }
}

impl Security {
    /// Returns the common name of the client certificate, which is the user name.
    pub fn common_name(&self) -> Option<String> {
        Pair { flag: "--cert", certificate: self.cert.clone(), key: self.key.clone() }.common_name()
    }
}

/// The TLS configuration that was loaded from a [`Security`].
#[derive(Clone)]
pub(super) struct Tls {
    pub(super) client: Client,
    /// Whether endpoints without a scheme use TLS.
    preferred: bool,
    server_name: Option<String>,
}

impl Tls {
    /// Loads the TLS files. `protocols` are the ALPN protocol names.
    pub(super) fn new(
        security: &Security,
        protocols: &'static [&'static str],
    ) -> Result<Self, TlsError> {
        let Security { cacert, cert, key, insecure_skip_tls_verify, server_name, .. } = security;
        let has_certificate = !cert.as_os_str().is_empty();
        if has_certificate == key.as_os_str().is_empty() {
            return Err(TlsError::HalfPair { key: key.clone(), cert: cert.clone() });
        }
        let identity = Pair { flag: "--cert", certificate: cert.clone(), key: key.clone() };
        let new = if security.is_nameless { Client::nameless } else { Client::new };
        let client = new(ClientSettings {
            identity: has_certificate.then_some(identity),
            trust: match insecure_skip_tls_verify {
                true => Trust::Everybody,
                false => Trust::CaCerts(Source { flag: "--cacert", path: cacert.clone() }),
            },
            allowed: AllowedNames::Any,
            policy: Policy::default(),
            protocols,
            observer: Arc::new(()),
        })?;
        let preferred = *security != Security::default();
        Ok(Tls { client, preferred, server_name: server_name.clone() })
    }

    /// Whether the client uses TLS for a server.
    pub(super) fn is_for(&self, endpoint: &Endpoint) -> bool {
        match endpoint.scheme {
            Scheme::Http => false,
            Scheme::Https => true,
            Scheme::Open => self.preferred,
        }
    }

    /// Returns the name that the server's certificate must be valid for.
    pub(super) fn name_of<'a>(&'a self, endpoint: &'a Endpoint) -> &'a str {
        self.server_name.as_deref().unwrap_or_else(|| endpoint.certified_name())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_scheme_decides_and_without_one_the_settings() {
        let speaks = |security: &Security| {
            let tls = Tls::new(security, &[]).unwrap();
            ["http://a:1", "https://a:1", "a:1", "unix:///a", "unixs:///a"]
                .map(|text| tls.is_for(&text.parse().unwrap()))
        };
        assert_eq!(speaks(&Security::default()), [false, true, false, false, true]);
        for secure in [
            Security { insecure_transport: false, ..Security::default() },
            Security { insecure_skip_tls_verify: true, ..Security::default() },
            Security { server_name: Some("b".into()), ..Security::default() },
        ] {
            assert_eq!(speaks(&secure), [false, true, true, true, true], "{secure:?}");
        }
    }

    #[test]
    fn a_certificate_needs_its_key_and_names_have_no_brackets() {
        let half = Security { cert: "c".into(), ..Security::default() };
        let refused = Tls::new(&half, &[]).err().unwrap().to_string();
        assert_eq!(refused, "KeyFile and CertFile must both be present[key: , cert: c]");
        let tls = Tls::new(&Security::default(), &[]).unwrap();
        assert_eq!(tls.name_of(&"[::1]:1".parse().unwrap()), "::1");
    }
}
