//! TLS as Go's programs do it: certificates, the rules for trusting them, and the handshake, for the accepting end and
//! for the dialling end.
//!
//! [`Server`] and [`Client`] are made from the paths of their files. The files are read at once, so a start with a bad
//! file fails and names the file. Later, a handshake checks the files again if the last check is a second or more ago.
//! This happens off the threads that serve (see `reload`). So certificate, key, CAs and revocation list are
//! replaced without a restart. etcd does this for certificate, key and list. Open connections continue.
//!
//! `verify` decides inside the handshake whether a certificate is accepted, so that the other side learns the reason. A
//! resumed session skips that part of the handshake; its certificates are verified again afterwards, by the current
//! files. Each change of a file also begins a new store of sessions.

mod certificate;
mod chain;
pub mod cipher_suites;
mod client;
pub mod crl;
mod der;
mod files;
mod handshake_error;
mod handshake_limit;
mod names;
mod own;
mod reload;
mod self_signed;
mod server;
mod verify;

#[cfg(test)]
mod tests;

use std::path::PathBuf;

pub use certificate::Expiry;
pub use cipher_suites::Policy;
pub use client::{Client, ClientSettings, Trust};
pub use files::{Pair, Source};
pub use handshake_error::{readable_error, reason};
pub use handshake_limit::{
    AbortReason, HANDSHAKE_TIMEOUT, HANDSHAKES_MAX, HandshakePermit, Handshakes,
};
pub use own::{Fault, OwnCertificate};
pub use reload::Observer;
pub use rustls::pki_types::ServerName;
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

/// The list as Go prints a list of strings with `%q`.
fn quoted(list: &[String]) -> String {
    let items: Vec<String> = list.iter().map(|item| format!("{item:?}")).collect();
    format!("[{}]", items.join(" "))
}

/// Reads a certificate and checks names and signature, as a handshake does.
///
/// # Errors
/// The first fault of the certificate.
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

/// Chain building for tests/faults/fuzz.
#[doc(hidden)]
pub mod fuzzing {
    use super::certificate::Certificate;
    use super::chain::{Purpose, VerifyOptions};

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
