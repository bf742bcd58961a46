//! Builds and verifies certificate chains by the rules of Go's `crypto/x509`.
//!
//! A chain leads from a leaf through the intermediates that the peer sent to a trusted CA. Each CA,
//! including the trusted one, must have signed the certificate before it, be allowed to sign, and
//! be currently valid. A certificate that is itself in the trust store needs no chain, but can
//! verify other certificates only if it is a CA.
//!
//! Two things differ from Go. RSA keys must have at least 2048 bits. A chain in which a CA requires
//! explicit policies is rejected, because policies are not checked.

use rustls::crypto::WebPkiSupportedAlgorithms;
use x509_parser::time::ASN1Time;

use super::certificate::{BadSignature, BasicConstraints, Certificate, Expiry, Malformed, WeakKey};

/// The maximum number of candidate issuers that are tried for a leaf. Real chains need fewer, and
/// the limit bounds the work that an untrusted peer can cause.
const LOOKS_MAX: usize = 100;

/// Whether a certificate authenticates a client or a server.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Purpose {
    Client,
    Server,
}

/// Why a certificate is not trusted. Each message starts like Go's.
#[derive(thiserror::Error, Clone, PartialEq, Eq, Debug)]
pub(super) enum VerifyError {
    #[error("there is no certificate")]
    NoCertificate,
    #[error(transparent)]
    Malformed(#[from] Malformed),
    #[error("x509: unhandled critical extension {0}")]
    Extension(String),
    #[error("x509: certificate has expired or is not yet valid: it ended on {}", date(.0))]
    Ended(i64),
    #[error("x509: certificate has expired or is not yet valid: it begins on {}", date(.0))]
    NotBegun(i64),
    #[error(transparent)]
    Key(#[from] WeakKey),
    #[error("x509: certificate signed by unknown authority: the issuer is {issuer:?}{hint}")]
    Unknown { issuer: String, hint: String, alert: Alert },
    #[error("x509: certificate specifies an incompatible key usage: {subject:?} is not for {whom}")]
    Usage { subject: String, whom: &'static str },
    #[error(
        "x509: a root or intermediate certificate is not authorized to sign for this name: {0}"
    )]
    Name(String),
    #[error("x509: CA {0:?} requires explicit policies, which are not supported")]
    Policies(String),
    #[error("x509: certificate is valid for {}, not {host}", or_nobody(names))]
    Host { host: String, names: Vec<String> },
}

/// The TLS alerts that Go sends to the peer.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub(super) enum Alert {
    #[default]
    UnknownAuthority,
    Expired,
    BadCertificate,
}

impl VerifyError {
    /// Returns the alert to send to a client. A server is always sent `BadCertificate`.
    pub(super) fn alert(&self) -> Alert {
        match self {
            VerifyError::Ended(_) | VerifyError::NotBegun(_) => Alert::Expired,
            VerifyError::Unknown { alert, .. } => *alert,
            _ => Alert::BadCertificate,
        }
    }
}

/// Why a CA with a matching name is rejected as a certificate's issuer.
#[derive(thiserror::Error, Debug)]
enum IssuerError {
    #[error("it is not a CA (CA:TRUE is missing)")]
    NotCa,
    #[error("its key usage does not include signing certificates")]
    MayNotSign,
    #[error("{0}")]
    Invalid(#[from] VerifyError),
    #[error("its path length allows at most {0} CAs below it")]
    TooDeep(u64),
    #[error("{0}")]
    Signature(#[from] BadSignature),
}

impl IssuerError {
    /// Returns the alert that Go sends if this error prevents a chain. Go detects some of these
    /// errors only after it has accepted `ca` as the issuer.
    fn alert(&self, ca: &Certificate) -> Alert {
        match self {
            IssuerError::Invalid(why) => why.alert(),
            IssuerError::TooDeep(_) => Alert::BadCertificate,
            IssuerError::NotCa if ca.version < 3 => Alert::BadCertificate,
            _ => Alert::UnknownAuthority,
        }
    }
}

fn date(at_s: &i64) -> String {
    ASN1Time::from_timestamp(*at_s).map_or_else(|_| at_s.to_string(), |time| time.to_string())
}

fn or_nobody(names: &[String]) -> String {
    if names.is_empty() { "no name at all".to_owned() } else { names.join(", ") }
}

impl Certificate {
    /// Checks that the certificate is valid at `now_s` and has no unknown critical extension.
    pub(super) fn check_now(&self, now_s: i64) -> Result<(), VerifyError> {
        if let Some(extension) = &self.not_understood {
            return Err(VerifyError::Extension(extension.clone()));
        }
        if now_s < *self.valid_s.start() {
            return Err(VerifyError::NotBegun(*self.valid_s.start()));
        }
        if now_s > *self.valid_s.end() {
            return Err(VerifyError::Ended(*self.valid_s.end()));
        }
        Ok(())
    }

    /// Returns whether the certificate may issue other certificates. Versions 1 and 2 have no basic
    /// constraints, and count as CAs if they are trusted.
    pub(super) fn is_ca(&self) -> bool {
        match self.basic {
            Some(basic) => basic.is_ca && self.may_sign,
            None => self.version < 3,
        }
    }

    /// Checks that the certificate is valid for `host`.
    pub(super) fn check_host(&self, host: &str) -> Result<(), VerifyError> {
        let names = self.names.as_ref();
        if names.is_some_and(|names| names.cover(host)) {
            return Ok(());
        }
        let ips = names.iter().flat_map(|names| &names.ips).map(ToString::to_string);
        let dns = names.iter().flat_map(|names| &names.dns).cloned();
        Err(VerifyError::Host { host: host.to_owned(), names: dns.chain(ips).collect() })
    }

    /// Returns whether both certificates have the same subject, key and alternative names. Their
    /// signatures may differ.
    fn is_like(&self, other: &Certificate) -> bool {
        self.subject == other.subject && self.key == other.key && self.names == other.names
    }

    fn allows(&self, role: Purpose) -> bool {
        self.usages.is_none_or(|usages| {
            usages.any
                || match role {
                    Purpose::Client => usages.client,
                    Purpose::Server => usages.server,
                }
        })
    }
}

/// The parameters of a verification.
#[derive(Clone, Copy)]
pub(super) struct VerifyOptions<'a> {
    pub(super) role: Purpose,
    /// The current time, in Unix seconds.
    pub(super) now_s: i64,
    pub(super) algorithms: &'a WebPkiSupportedAlgorithms,
}

impl VerifyOptions<'_> {
    /// Verifies that `leaf` is one of `pinned`, or chains to one of `ca_certs` through `between`,
    /// the intermediates that the peer sent. Returns the CA of that chain that expires first.
    pub(super) fn ask(
        self,
        leaf: &Certificate,
        between: &[Certificate],
        pinned: &[Certificate],
        ca_certs: &[Certificate],
    ) -> Result<Option<Expiry>, VerifyError> {
        leaf.check_now(self.now_s)?;
        leaf.key.check_strength()?;
        if pinned.iter().any(|pinned| pinned.der == leaf.der) {
            return self.check_usage(&[leaf]).map(|()| None);
        }
        let mut search =
            ChainBuilder { question: self, between, ca_certs, looks: 0, hint: None, refusal: None };
        let mut chain = vec![leaf];
        if search.climb(&mut chain) {
            return Ok(Expiry::first_of(chain[1..].iter().copied()));
        }
        let (hint, alert) = search.hint.unwrap_or_default();
        let issuer = leaf.shown_issuer();
        Err(search.refusal.unwrap_or(VerifyError::Unknown { issuer, hint, alert }))
    }

    /// Checks that the extended key usage of every certificate in a chain allows this role.
    pub(super) fn check_usage(self, chain: &[&Certificate]) -> Result<(), VerifyError> {
        let whom = match self.role {
            Purpose::Client => "clients",
            Purpose::Server => "servers",
        };
        match chain.iter().find(|certificate| !certificate.allows(self.role)) {
            Some(other) => Err(VerifyError::Usage { subject: other.shown_subject(), whom }),
            None => Ok(()),
        }
    }

    /// Checks key usage, policy constraints and name constraints over a complete chain, which ends
    /// with the trusted CA.
    fn check_whole(self, chain: &[&Certificate]) -> Result<(), VerifyError> {
        self.check_usage(chain)?;
        for (at, ca) in chain.iter().enumerate() {
            if ca.demands_policies && at + 1 < chain.len() {
                return Err(VerifyError::Policies(ca.shown_subject()));
            }
            let Some(constraints) = &ca.constraints else { continue };
            for names in chain[..at].iter().filter_map(|below| below.names.as_ref()) {
                constraints.check(names).map_err(VerifyError::Name)?;
            }
        }
        Ok(())
    }
}

/// The search for a chain.
struct ChainBuilder<'a> {
    question: VerifyOptions<'a>,
    between: &'a [Certificate],
    ca_certs: &'a [Certificate],
    looks: usize,
    /// Why the first CA with a matching name was rejected as an issuer.
    hint: Option<(String, Alert)>,
    /// Why the first complete chain was rejected.
    refusal: Option<VerifyError>,
}

impl<'a> ChainBuilder<'a> {
    /// Tries to extend `chain` to a trusted CA, and returns whether it succeeded. On failure,
    /// `chain` is unchanged.
    fn climb(&mut self, chain: &mut Vec<&'a Certificate>) -> bool {
        let Some(child) = chain.last().copied() else { return false };
        let trusted = self.ca_certs.iter().map(|parent| (parent, true));
        let sent = self.between.iter().map(|parent| (parent, false));
        for (parent, is_trusted) in trusted.chain(sent) {
            if parent.subject != child.issuer {
                continue;
            }
            self.looks += 1;
            if self.looks > LOOKS_MAX {
                let hint = format!("; no chain was found in {LOOKS_MAX} steps");
                self.hint = Some((hint, Alert::BadCertificate));
                return false;
            }
            if chain.iter().any(|other| other.is_like(parent)) {
                continue;
            }
            if let Err(why) = self.check_issuer(parent, is_trusted, chain) {
                let subject = || parent.shown_subject();
                let hint = || format!("; CA {:?} does not count: {why}", subject());
                self.hint.get_or_insert_with(|| (hint(), why.alert(parent)));
                continue;
            }
            chain.push(parent);
            let found = if is_trusted {
                match self.question.check_whole(chain) {
                    Ok(()) => true,
                    Err(why) => {
                        self.refusal.get_or_insert(why);
                        false
                    }
                }
            } else {
                self.climb(chain)
            };
            if found {
                return true;
            }
            chain.pop();
        }
        false
    }

    /// Checks that `parent` is a valid issuer of the last certificate in `chain`.
    fn check_issuer(
        &self,
        parent: &Certificate,
        is_trusted: bool,
        chain: &[&Certificate],
    ) -> Result<(), IssuerError> {
        match parent.basic {
            Some(BasicConstraints { is_ca: true, below_max }) => {
                let below = chain.len() as u64 - 1;
                if let Some(max) = below_max.filter(|max| below > *max) {
                    return Err(IssuerError::TooDeep(max));
                }
            }
            // Certificates before version 3 have no basic constraints to mark them as CAs.
            None if is_trusted && parent.version < 3 => {}
            _ => return Err(IssuerError::NotCa),
        }
        if !parent.may_sign {
            return Err(IssuerError::MayNotSign);
        }
        parent.check_now(self.question.now_s)?;
        let Some(child) = chain.last() else { return Ok(()) };
        Ok(child.check_signature(&parent.key, self.question.algorithms)?)
    }
}
