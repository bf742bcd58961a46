//! Verifies this program's own certificate, as the other end of a connection would.

use rustls::crypto::WebPkiSupportedAlgorithms;
use rustls::pki_types::UnixTime;

use super::certificate::{Certificate, Expiry};
use super::chain::{Purpose, VerifyError, VerifyOptions};
use super::files::{Identity, Roots};
use super::verify::seconds;

/// A loaded certificate, with the CAs that were loaded along with it.
pub struct OwnCertificate<'a> {
    pub(super) identity: &'a Identity,
    /// `None` without a CA file.
    pub(super) roots: Option<&'a Roots>,
    pub(super) role: Purpose,
    pub(super) algorithms: &'a WebPkiSupportedAlgorithms,
}

/// Why the other end would refuse a certificate.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Fault {
    /// `dates`, `name`, `usage`, `signature`, `issuer` or `other`.
    pub kind: &'static str,
    pub reason: String,
}

impl From<VerifyError> for Fault {
    fn from(error: VerifyError) -> Self {
        let kind = match error {
            VerifyError::Ended(_) | VerifyError::NotBegun(_) => "dates",
            VerifyError::Host { .. } | VerifyError::Name(_) => "name",
            VerifyError::Usage { .. } => "usage",
            VerifyError::Unknown { .. } => "issuer",
            _ => "other",
        };
        Fault { kind, reason: error.to_string() }
    }
}

impl OwnCertificate<'_> {
    pub fn is_server(&self) -> bool {
        self.role == Purpose::Server
    }

    pub fn role(&self) -> &'static str {
        if self.is_server() { "server" } else { "client" }
    }

    /// Verifies the certificate for each of `hosts`. Returns the CA of its chain that expires
    /// first.
    ///
    /// An issuer that is missing from the CA file is an error only if `shares_ca_file`, that is, if
    /// the peer verifies with the same file.
    ///
    /// # Errors
    /// The first problem that is found.
    pub fn verify(&self, hosts: &[String], shares_ca_file: bool) -> Result<Option<Expiry>, Fault> {
        let chain = self.identity.certified.cert.iter().map(|der| Certificate::parse(der));
        let chain = chain.collect::<Result<Vec<_>, _>>().map_err(VerifyError::from)?;
        let (leaf, between) = chain.split_first().ok_or(VerifyError::NoCertificate)?;
        let now_s = seconds(UnixTime::now());
        let options = VerifyOptions { role: self.role, now_s, algorithms: self.algorithms };
        leaf.check_now(now_s)?;
        hosts.iter().try_for_each(|host| leaf.check_host(host))?;
        // Skip a self-signed certificate: it is trusted directly, so no peer verifies its
        // signature.
        if leaf.issuer != leaf.subject {
            let insecure = |error| Fault { kind: "signature", reason: format!("{error}") };
            leaf.check_algorithm().map_err(insecure)?;
        }
        let has_issuer = |roots: &Roots| {
            roots.all.iter().any(|ca| chain.iter().any(|signed| signed.issuer == ca.subject))
        };
        match self.roots.filter(|roots| shares_ca_file || has_issuer(roots)) {
            Some(roots) => Ok(options.ask(leaf, between, &roots.all, &roots.all)?),
            None => {
                options.check_usage(&[leaf])?;
                Ok(Expiry::first_of(between.iter()))
            }
        }
    }
}
