//! TLS for servers and clients that behaves like Go's: certificates, verification rules and the
//! handshake.
//!
//! [`Server`] and [`Client`] are created from file paths. The files are loaded at once, so a bad
//! file fails start-up with an error that names it. Later, a handshake checks the files for changes
//! if the last check is at least a second old. The check runs off the serving threads (see
//! `reload`). So the certificate, key, CAs and revocation list can be replaced without a restart,
//! which etcd supports for all but the CAs. Open connections are not affected.
//!
//! `verify` checks a certificate during the handshake, so that the peer learns why it was rejected.
//! A resumed session skips that step, so its certificates are verified again afterwards against the
//! current files. Any change to a file also resets the session cache.

mod certificate;
mod chain;
pub mod cipher_suites;
mod client;
pub mod crl;
mod der;
mod files;
mod handshake_error;
mod handshake_limit;
mod multi_prime;
mod names;
mod odd_name;
mod open_connections;
mod own;
pub mod pem;
mod reload;
mod self_signed;
mod server;
mod verify;

#[cfg(test)]
mod forms_tests;
#[cfg(test)]
mod tests;

use std::path::PathBuf;

pub use certificate::Expiry;
pub use cipher_suites::Policy;
pub use client::{Client, ClientSettings, Trust};
pub use files::{Pair, Source, common_name_in, private_key};
pub use handshake_error::{is_distrusted, readable_error, reason};
pub use handshake_limit::{
    AbortReason, HANDSHAKE_TIMEOUT, HANDSHAKES_MAX, HandshakePermit, Handshakes,
};
pub use odd_name::HelloFilter;
pub use own::{Fault, OwnCertificate};
pub use reload::Observer;
pub use self_signed::{AutoError, GeneratedFiles, certificate as own_certificate};
pub use server::{AcceptedTls, HandshakeFailure, Server, ServerSettings};
pub use verify::{AllowedNames, Expiries, common_name};

/// Why TLS cannot be set up.
#[derive(thiserror::Error, Debug)]
pub enum TlsError {
    #[error("{flag} {file}")]
    File { flag: &'static str, file: String },
    #[error("KeyFile and CertFile must both be present[key: {}, cert: {}]", key.display(), cert.display())]
    HalfPair { key: PathBuf, cert: PathBuf },
    #[error(
        "ClientKeyFile and ClientCertFile must both be present or both absent: key: {}, cert: {}]",
        key.display(), cert.display()
    )]
    HalfClientPair { key: PathBuf, cert: PathBuf },
    #[error(
        "AllowedCNs and AllowedHostnames are mutually exclusive (cns={}, hostnames={})",
        quoted(cns),
        quoted(hostnames)
    )]
    BothAllowed { cns: Vec<String>, hostnames: Vec<String> },
    #[error("unexpected TLS cipher suite {0:?}")]
    UnknownSuite(String),
    #[error(
        "TLS cipher suite {name:?} is not supported: it is known to be weak; supported are {}",
        cipher_suites::names().collect::<Vec<_>>().join(", ")
    )]
    WeakSuite { name: String },
    #[error("{flag} is not set, and the system has no CA certificates to verify {whom} with")]
    NobodyTrusted { flag: &'static str, whom: &'static str },
    #[error(transparent)]
    Auto(#[from] AutoError),
    #[error("cannot set up TLS: {0}")]
    Library(String),
}

/// Formats a list of strings as Go's `%q` does.
fn quoted(list: &[String]) -> String {
    let items: Vec<String> = list.iter().map(|item| format!("{item:?}")).collect();
    format!("[{}]", items.join(" "))
}

/// Parses a certificate and checks its names and signature, as a handshake does.
///
/// # Errors
/// The first problem that is found in the certificate.
pub fn read_certificate(der: &[u8]) -> Result<(), String> {
    let certificate = certificate::Certificate::parse(der).map_err(|error| error.to_string())?;
    let algorithms =
        rustls::crypto::aws_lc_rs::default_provider().signature_verification_algorithms;
    if let (Some(constraints), Some(names)) = (&certificate.constraints, &certificate.names) {
        constraints.check(names)?;
    }
    certificate.check_host("localhost").map_err(|error| error.to_string())?;
    let signed = certificate.check_signature(&certificate.key, &algorithms);
    signed.map_err(|error| error.to_string())
}

/// Chain building and the hiding of server names, for tests/faults/fuzz.
#[doc(hidden)]
pub mod fuzzing {
    use super::certificate::Certificate;
    use super::chain::{Purpose, VerifyOptions};
    pub use super::odd_name::{as_sent, hide};

    /// Verifies a client's certificate at the Unix time `now_s`. All certificates are in DER.
    pub fn verify_chain(
        leaf: &[u8],
        sent: &[Vec<u8>],
        trusted: &[Vec<u8>],
        now_s: i64,
    ) -> Result<(), String> {
        let parse = |der: &[u8]| Certificate::parse(der).map_err(|error| error.to_string());
        let parse_all =
            |all: &[Vec<u8>]| all.iter().map(|der| parse(der)).collect::<Result<Vec<_>, _>>();
        let trusted = parse_all(trusted)?;
        let algorithms =
            &rustls::crypto::aws_lc_rs::default_provider().signature_verification_algorithms;
        VerifyOptions { role: Purpose::Client, now_s, algorithms }
            .ask(&parse(leaf)?, &parse_all(sent)?, &trusted, &trusted)
            .map(drop)
            .map_err(|error| error.to_string())
    }
}
