//! Cipher suites and protocol versions, by Go's names.

use std::sync::{Arc, Once};

use rustls::crypto::{CryptoProvider, aws_lc_rs};
use rustls::{SupportedCipherSuite, SupportedProtocolVersion};

use super::TlsError;

/// The TLS 1.3 suites, which are always enabled. Listing them among the configured suites has no
/// effect.
const ALWAYS: [&str; 3] =
    ["TLS_AES_128_GCM_SHA256", "TLS_AES_256_GCM_SHA384", "TLS_CHACHA20_POLY1305_SHA256"];

/// Suites that can be chosen.
const SUITES: [(&str, SupportedCipherSuite); 8] = {
    use aws_lc_rs::cipher_suite::*;
    [
        ("TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256", TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256),
        ("TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256", TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256),
        ("TLS_ECDHE_RSA_WITH_AES_256_GCM_SHA384", TLS_ECDHE_RSA_WITH_AES_256_GCM_SHA384),
        ("TLS_ECDHE_ECDSA_WITH_AES_256_GCM_SHA384", TLS_ECDHE_ECDSA_WITH_AES_256_GCM_SHA384),
        (
            "TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305_SHA256",
            TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305_SHA256,
        ),
        (
            "TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305_SHA256",
            TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305_SHA256,
        ),
        ("TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305", TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305_SHA256),
        ("TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305", TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305_SHA256),
    ]
};

/// Suites that etcd offers and Quorate leaves out. They have no forward secrecy, no authenticated
/// encryption, or a broken cipher.
const REFUSED: [&str; 14] = [
    "TLS_RSA_WITH_RC4_128_SHA",
    "TLS_RSA_WITH_3DES_EDE_CBC_SHA",
    "TLS_RSA_WITH_AES_128_CBC_SHA",
    "TLS_RSA_WITH_AES_256_CBC_SHA",
    "TLS_RSA_WITH_AES_128_CBC_SHA256",
    "TLS_RSA_WITH_AES_128_GCM_SHA256",
    "TLS_RSA_WITH_AES_256_GCM_SHA384",
    "TLS_ECDHE_ECDSA_WITH_RC4_128_SHA",
    "TLS_ECDHE_RSA_WITH_RC4_128_SHA",
    "TLS_ECDHE_RSA_WITH_3DES_EDE_CBC_SHA",
    "TLS_ECDHE_ECDSA_WITH_AES_128_CBC_SHA",
    "TLS_ECDHE_ECDSA_WITH_AES_256_CBC_SHA",
    "TLS_ECDHE_RSA_WITH_AES_128_CBC_SHA",
    "TLS_ECDHE_RSA_WITH_AES_256_CBC_SHA",
];

/// Refused like the last suites of [`REFUSED`]. These two have SHA-256 as MAC.
const REFUSED_SHA256: [&str; 2] =
    ["TLS_ECDHE_ECDSA_WITH_AES_128_CBC_SHA256", "TLS_ECDHE_RSA_WITH_AES_128_CBC_SHA256"];

/// Returns the names of the suites that can be configured.
pub fn names() -> impl Iterator<Item = &'static str> {
    SUITES.iter().map(|(name, _)| *name)
}

/// The allowed cipher suites and protocol versions.
#[derive(Clone)]
pub struct Policy {
    pub(super) provider: Arc<CryptoProvider>,
    pub(super) versions: &'static [&'static SupportedProtocolVersion],
}

impl Default for Policy {
    /// TLS 1.2 and 1.3, with all suites that can be chosen.
    fn default() -> Self {
        Policy { provider: Arc::new(aws_lc_rs::default_provider()), versions: versions("", "") }
    }
}

impl Policy {
    /// Versions are `TLS1.2`, `TLS1.3`, or empty for no bound. `cipher_suites` are Go's names of
    /// TLS 1.2 suites; an empty list allows all of [`names`].
    ///
    /// # Errors
    /// If a suite is unknown, or all suites are weak.
    pub fn new(
        min_version: &str,
        max_version: &str,
        cipher_suites: &[String],
    ) -> Result<Self, TlsError> {
        let provider = Arc::new(provider(cipher_suites)?);
        Ok(Policy { provider, versions: versions(min_version, max_version) })
    }
}

fn provider(names: &[String]) -> Result<CryptoProvider, TlsError> {
    let mut provider = aws_lc_rs::default_provider();
    if names.is_empty() {
        return Ok(provider);
    }
    let mut chosen: Vec<SupportedCipherSuite> = Vec::new();
    let mut weak = Vec::new();
    for name in names {
        match SUITES.iter().find(|(known, _)| known == name) {
            Some((_, suite)) if chosen.contains(suite) => {}
            Some((_, suite)) => chosen.push(*suite),
            None if ALWAYS.contains(&name.as_str()) => {}
            None if REFUSED.iter().chain(&REFUSED_SHA256).any(|known| known == name) => {
                weak.push(name.as_str());
            }
            None => return Err(TlsError::UnknownSuite(name.clone())),
        }
    }
    if weak.len() == names.len() {
        return Err(TlsError::WeakSuite { name: names[0].clone() });
    }
    if !weak.is_empty() {
        // Warn only once, because the client and peer listeners have the same list.
        static WARNED: Once = Once::new();
        WARNED.call_once(|| tracing::warn!(suites = weak.join(","), "ignoring weak cipher suites"));
    }
    provider.cipher_suites.retain(|suite| suite.tls13().is_some());
    provider.cipher_suites.extend(chosen);
    Ok(provider)
}

fn versions(min: &str, max: &str) -> &'static [&'static SupportedProtocolVersion] {
    use rustls::version::{TLS12, TLS13};
    static NEW: [&SupportedProtocolVersion; 1] = [&TLS13];
    static OLD: [&SupportedProtocolVersion; 1] = [&TLS12];
    static BOTH: [&SupportedProtocolVersion; 2] = [&TLS13, &TLS12];
    match (min, max) {
        ("TLS1.3", _) => &NEW,
        (_, "TLS1.2") => &OLD,
        _ => &BOTH,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn chosen(suites: &[&str]) -> Result<CryptoProvider, TlsError> {
        provider(&suites.iter().map(|name| (*name).to_owned()).collect::<Vec<_>>())
    }

    #[test]
    fn chosen_suites_replace_those_of_tls_1_2_in_their_order() {
        let provider = chosen(&[
            "TLS_AES_128_GCM_SHA256",
            "TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305",
            "TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256",
            "TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305_SHA256",
        ])
        .unwrap();
        let old: Vec<_> =
            provider.cipher_suites.iter().filter(|suite| suite.tls13().is_none()).collect();
        assert_eq!(old.len(), 2);
        assert_eq!(
            old[0].suite(),
            rustls::CipherSuite::TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305_SHA256
        );
        assert_eq!(provider.cipher_suites.len() - old.len(), 3, "all of TLS 1.3");
    }

    #[test]
    fn weak_suites_are_left_out() {
        let strong = "TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256";
        let mixed = chosen(&[&REFUSED[..], &[strong], &REFUSED_SHA256].concat()).unwrap();
        assert_eq!(mixed.cipher_suites, chosen(&[strong]).unwrap().cipher_suites);
        assert!(matches!(chosen(&REFUSED), Err(TlsError::WeakSuite { .. })));
    }

    #[test]
    fn a_suite_that_is_not_there_is_named() {
        let refused = |name: &str| chosen(&[name]).unwrap_err().to_string();
        assert_eq!(refused("TLS_NONE"), "unexpected TLS cipher suite \"TLS_NONE\"");
        let weak = refused("TLS_RSA_WITH_RC4_128_SHA");
        assert!(
            weak.starts_with("TLS cipher suite \"TLS_RSA_WITH_RC4_128_SHA\" is not supported: "),
            "{weak}"
        );
        assert!(weak.contains("TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256"), "{weak}");
    }

    #[test]
    fn versions_follow_the_bounds() {
        let bounded = |min: &str, max: &str| {
            versions(min, max).iter().map(|version| version.version).collect::<Vec<_>>()
        };
        use rustls::ProtocolVersion::{TLSv1_2, TLSv1_3};
        assert_eq!(bounded("TLS1.2", ""), [TLSv1_3, TLSv1_2]);
        assert_eq!(bounded("", ""), [TLSv1_3, TLSv1_2]);
        assert_eq!(bounded("TLS1.2", "TLS1.2"), [TLSv1_2]);
        assert_eq!(bounded("TLS1.3", ""), [TLSv1_3]);
    }
}
