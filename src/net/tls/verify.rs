//! Verifies a certificate: the chain, the allowed names, the revocation list.
//!
//! rustls checks signatures and handshakes, but does not judge certificates. Its verifier accepts
//! any certificate as a CA, and refuses certificates that ordinary tools make.

use std::cell::Cell;
use std::fmt;
use std::sync::Arc;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{
    CryptoProvider, WebPkiSupportedAlgorithms, verify_tls13_signature_with_raw_key,
};
use rustls::pki_types::{CertificateDer, ServerName, SubjectPublicKeyInfoDer, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, PeerMisbehaved, SignatureScheme,
};
use x509_parser::certificate::X509Certificate;
use x509_parser::prelude::FromDer;

use super::TlsError;
use super::certificate::{Certificate, Expiry};
use super::chain::{Purpose, VerifyError, VerifyOptions};
use super::crl::RevocationLists;
use super::files::Roots;
use super::handshake_error::{NotAllowed, Refusal};

/// Names of which the certificate of the other side must have at least one.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub enum AllowedNames {
    #[default]
    Any,
    CommonNames(Vec<String>),
    Hostnames(Vec<String>),
}

impl AllowedNames {
    /// Empty lists allow everybody.
    ///
    /// # Errors
    /// If both lists have names.
    pub fn of(cns: &[String], hostnames: &[String]) -> Result<Self, TlsError> {
        match (cns, hostnames) {
            ([], []) => Ok(AllowedNames::Any),
            (cns, []) => Ok(AllowedNames::CommonNames(cns.to_vec())),
            ([], hostnames) => Ok(AllowedNames::Hostnames(hostnames.to_vec())),
            (cns, hostnames) => {
                Err(TlsError::BothAllowed { cns: cns.to_vec(), hostnames: hostnames.to_vec() })
            }
        }
    }

    fn check(&self, leaf: &Certificate) -> Result<(), Refusal> {
        let found = match self {
            AllowedNames::Any => true,
            AllowedNames::CommonNames(names) => {
                common_name(&leaf.as_der()).is_some_and(|own| names.contains(&own))
            }
            AllowedNames::Hostnames(names) => {
                names.iter().any(|name| leaf.check_host(name).is_ok())
            }
        };
        if found {
            return Ok(());
        }
        Err(Refusal::NotAllowed { why: NotAllowed, leaf: leaf.as_der().into_owned() })
    }
}

/// The subject's common name. If there are several, Go reads the last name, and so does this function. `None` if
/// there is no common name or it is empty.
pub fn common_name(leaf: &CertificateDer<'_>) -> Option<String> {
    let (_, parsed) = X509Certificate::from_der(leaf).ok()?;
    let last = parsed.subject().iter_common_name().last()?;
    last.as_str().ok().filter(|name| !name.is_empty()).map(str::to_owned)
}

/// Reads the certificate of the other side, and the certificates that it has sent along.
fn read(
    leaf: &CertificateDer<'_>,
    between: &[CertificateDer<'_>],
) -> Result<(Certificate, Vec<Certificate>), Refusal> {
    let read = |der: &CertificateDer<'_>| Certificate::parse(der).map_err(VerifyError::from);
    Ok((read(leaf)?, between.iter().map(read).collect::<Result<_, _>>()?))
}

pub(super) fn seconds(now: UnixTime) -> i64 {
    i64::try_from(now.as_secs()).unwrap_or(i64::MAX)
}

/// Whether the owner of a certificate has signed the handshake. rustls's own functions cannot read all
/// certificates that are accepted here.
fn check_tls12(
    message: &[u8],
    certificate: &CertificateDer<'_>,
    signed: &DigitallySignedStruct,
    algorithms: &WebPkiSupportedAlgorithms,
) -> Result<HandshakeSignatureValid, rustls::Error> {
    let invalid = |error| Err(rustls::Error::InvalidCertificate(error));
    let Ok(certificate) = Certificate::parse(certificate) else {
        return invalid(CertificateError::BadEncoding);
    };
    let offered = algorithms.mapping.iter().find(|(scheme, _)| *scheme == signed.scheme);
    let Some((_, candidates)) = offered else {
        return Err(PeerMisbehaved::SignedHandshakeWithUnadvertisedSigScheme.into());
    };
    let key = &certificate.key;
    // In TLS 1.2 a scheme says nothing of the curve: it is the key's.
    let algorithm = candidates.iter().find(|one| *one.public_key_alg_id() == *key.algorithm);
    let signed = algorithm
        .is_some_and(|one| one.verify_signature(&key.bits, message, signed.signature()).is_ok());
    if signed {
        Ok(HandshakeSignatureValid::assertion())
    } else {
        invalid(CertificateError::BadSignature)
    }
}

/// The same check for TLS 1.3.
fn check_tls13(
    message: &[u8],
    certificate: &CertificateDer<'_>,
    signed: &DigitallySignedStruct,
    algorithms: &WebPkiSupportedAlgorithms,
) -> Result<HandshakeSignatureValid, rustls::Error> {
    let Ok(certificate) = Certificate::parse(certificate) else {
        return Err(rustls::Error::InvalidCertificate(CertificateError::BadEncoding));
    };
    let key = SubjectPublicKeyInfoDer::from(&*certificate.key.whole);
    verify_tls13_signature_with_raw_key(message, &key, signed, algorithms)
}

/// When a verified certificate stops being accepted.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Expiries {
    pub leaf: Expiry,
    /// The CA of its chain that expires first. `None` if the certificate is trusted itself.
    pub ca: Option<Expiry>,
}

tokio::task_local! {
    /// rustls takes no result from a verifier, so it is left here for the handshake at hand.
    static VERIFIED: Cell<Option<Expiries>>;
}

/// Runs a handshake, and adds what a [`ClientVerifier`] has found in it.
pub(super) async fn with_expiries<T>(handshake: impl Future<Output = T>) -> (T, Option<Expiries>) {
    VERIFIED.scope(Cell::new(None), async { (handshake.await, VERIFIED.with(Cell::take)) }).await
}

/// Judges the certificates of clients.
pub(super) struct ClientVerifier {
    /// Accepted as they are.
    pinned: Arc<Roots>,
    /// The CAs that were not revoked. A revoked CA vouches for no certificate.
    ca_certs: Arc<Roots>,
    /// The names of the CAs that clients see as a hint for the choice of their certificate.
    hints: Vec<DistinguishedName>,
    allowed: AllowedNames,
    revoked: Option<Arc<RevocationLists>>,
    algorithms: WebPkiSupportedAlgorithms,
}

impl ClientVerifier {
    pub(super) fn new(
        roots: Arc<Roots>,
        allowed: AllowedNames,
        revoked: Option<Arc<RevocationLists>>,
        provider: &CryptoProvider,
    ) -> Self {
        let ca_certs = match &revoked {
            Some(revoked) => roots.without(revoked),
            None => roots.clone(),
        };
        if ca_certs.all.is_empty() && !roots.all.is_empty() {
            tracing::warn!("all trusted CAs are revoked: no client can be verified");
        }
        ClientVerifier {
            hints: roots.subjects(),
            pinned: roots,
            ca_certs,
            allowed,
            revoked,
            algorithms: provider.signature_verification_algorithms,
        }
    }

    /// Judges the chain of a resumed session, as the handshake judges the chain of a new session.
    pub(super) fn judge(
        &self,
        chain: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<Expiries, Refusal> {
        let Some((leaf, between)) = chain.split_first() else {
            return Err(VerifyError::NoCertificate.into());
        };
        let (read_leaf, read_between) = read(leaf, between)?;
        let question = VerifyOptions {
            role: Purpose::Client,
            now_s: seconds(now),
            algorithms: &self.algorithms,
        };
        let ca = question.ask(&read_leaf, &read_between, &self.pinned.all, &self.ca_certs.all)?;
        self.allowed.check(&read_leaf)?;
        if let Some(list) = &self.revoked {
            let revoked = |why| Refusal::Revoked { why, leaf: leaf.clone().into_owned() };
            list.check(chain).map_err(revoked)?;
        }
        Ok(Expiries { leaf: Expiry::of(&read_leaf), ca })
    }
}

impl fmt::Debug for ClientVerifier {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ClientVerifier").field("allowed", &self.allowed).finish_non_exhaustive()
    }
}

impl ClientCertVerifier for ClientVerifier {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &self.hints
    }

    fn verify_client_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, rustls::Error> {
        let chain: Vec<_> = std::iter::once(end_entity).chain(intermediates).cloned().collect();
        match self.judge(&chain, now) {
            Ok(expiries) => {
                VERIFIED.try_with(|verified| verified.set(Some(expiries))).ok();
                Ok(ClientCertVerified::assertion())
            }
            Err(refusal) => Err(refusal.leave(Purpose::Client)),
        }
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        check_tls12(message, cert, dss, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        check_tls13(message, cert, dss, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

/// Judges the certificates of servers.
pub(super) struct ServerVerifier {
    roots: Arc<Roots>,
    /// False: chain and name are not checked, as between members that made their own certificates.
    verify: bool,
    allowed: AllowedNames,
    algorithms: WebPkiSupportedAlgorithms,
}

impl ServerVerifier {
    pub(super) fn new(
        roots: Arc<Roots>,
        verify: bool,
        allowed: AllowedNames,
        provider: &CryptoProvider,
    ) -> Self {
        let algorithms = provider.signature_verification_algorithms;
        ServerVerifier { roots, verify, allowed, algorithms }
    }

    pub(super) fn judge(
        &self,
        leaf: &CertificateDer<'_>,
        between: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        now: UnixTime,
    ) -> Result<(), Refusal> {
        let (leaf, between) = read(leaf, between)?;
        if self.verify {
            let question = VerifyOptions {
                role: Purpose::Server,
                now_s: seconds(now),
                algorithms: &self.algorithms,
            };
            leaf.check_host(&name.to_str())?;
            question.ask(&leaf, &between, &self.roots.all, &self.roots.all)?;
        }
        self.allowed.check(&leaf)
    }
}

impl fmt::Debug for ServerVerifier {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut shown = f.debug_struct("ServerVerifier");
        shown.field("verify", &self.verify).field("allowed", &self.allowed).finish_non_exhaustive()
    }
}

impl ServerCertVerifier for ServerVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        match self.judge(end_entity, intermediates, server_name, now) {
            Ok(()) => Ok(ServerCertVerified::assertion()),
            Err(refusal) => Err(refusal.leave(Purpose::Server)),
        }
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        check_tls12(message, cert, dss, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        check_tls13(message, cert, dss, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}
