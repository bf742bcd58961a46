//! Verifies a certificate: the chain, the allowed names, the revocation list.
//!
//! rustls checks signatures and runs the handshake, but its certificate verifier is not used. That
//! verifier accepts any trusted certificate as a CA, and rejects certificates that ordinary tools
//! generate.

use std::borrow::Cow;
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
use x509_parser::asn1_rs::Tag;
use x509_parser::certificate::X509Certificate;
use x509_parser::prelude::FromDer;

use super::TlsError;
use super::certificate::{Certificate, Expiry};
use super::chain::{Purpose, VerifyError, VerifyOptions};
use super::crl::{CrlError, RevocationLists};
use super::files::Roots;
use super::handshake_error::{NotAllowed, Refusal};
use super::odd_name;

/// An allow list of names. The peer's certificate must have at least one of them.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub enum AllowedNames {
    #[default]
    Any,
    CommonNames(Vec<String>),
    Hostnames(Vec<String>),
}

impl AllowedNames {
    /// Builds the allow list. If both lists are empty, any name is allowed.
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

/// Returns the subject's common name, or `None` if it is missing or empty. If there are several,
/// returns the last, as Go does.
pub fn common_name(leaf: &CertificateDer<'_>) -> Option<String> {
    let (_, parsed) = X509Certificate::from_der(leaf).ok()?;
    let last = parsed.subject().iter_common_name().last()?;
    let bytes = last.as_slice();
    let name = match last.attr_value().tag() {
        // Older OpenSSL settings choose these two for names such as `a_b`.
        Tag::T61String => bytes.iter().copied().map(char::from).collect(),
        Tag::BmpString => {
            let (units, []) = bytes.as_chunks() else { return None };
            let units = units.strip_suffix(&[[0, 0]]).unwrap_or(units).iter();
            let letters = units.map(|unit| char::from_u32(u16::from_be_bytes(*unit).into()));
            letters.collect::<Option<String>>()?
        }
        _ => last.as_str().ok()?.to_owned(),
    };
    Some(name).filter(|name| !name.is_empty())
}

/// Parses the peer's certificate and its intermediates.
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

/// Verifies a TLS 1.2 handshake signature. rustls's own functions cannot parse every certificate
/// that is accepted here.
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
    // In TLS 1.2 a signature scheme does not specify the curve, so use the key's curve.
    let algorithm = candidates.iter().find(|one| *one.public_key_alg_id() == *key.algorithm);
    let signed = algorithm
        .is_some_and(|one| one.verify_signature(&key.bits, message, signed.signature()).is_ok());
    if signed {
        Ok(HandshakeSignatureValid::assertion())
    } else {
        invalid(CertificateError::BadSignature)
    }
}

/// Verifies a TLS 1.3 handshake signature.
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
    /// The CA of the chain that expires first. `None` if the leaf itself is in the trust store.
    pub ca: Option<Expiry>,
}

tokio::task_local! {
    /// Passes the verifier's result to the current handshake, because rustls lets a verifier return
    /// no data.
    static VERIFIED: Cell<Option<Expiries>>;
    /// The name that the server's certificate must have. rustls's own type for it drops a final
    /// dot, and cannot hold every name that Go compares.
    pub(super) static DIALLED: String;
}

/// Runs a handshake, and also returns the expiry times that a [`ClientVerifier`] found during it.
pub(super) async fn with_expiries<T>(handshake: impl Future<Output = T>) -> (T, Option<Expiries>) {
    VERIFIED.scope(Cell::new(None), async { (handshake.await, VERIFIED.with(Cell::take)) }).await
}

/// Verifies client certificates.
#[derive(Clone)]
pub(super) struct ClientVerifier {
    /// The certificates that are accepted directly, without a chain.
    pinned: Arc<Roots>,
    /// The CAs that are not revoked. Only these can verify a chain.
    ca_certs: Arc<Roots>,
    /// The CA names that are sent to clients, to help them choose a certificate.
    hints: Vec<DistinguishedName>,
    allowed: AllowedNames,
    revoked: Option<Arc<RevocationLists>>,
    algorithms: WebPkiSupportedAlgorithms,
    /// Whether it serves the connections of [`odd_name`].
    has_hidden_name: bool,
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
            has_hidden_name: false,
        }
    }

    pub(super) fn for_hidden_name(&self) -> Self {
        ClientVerifier { has_hidden_name: true, ..self.clone() }
    }

    /// Verifies a client's chain. It is used both during a full handshake and after a session is
    /// resumed.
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

    pub(super) fn has_list(&self, list: &Arc<RevocationLists>) -> bool {
        self.revoked.as_ref().is_some_and(|own| Arc::ptr_eq(own, list))
    }

    /// Whether `list` revokes a chain that this verifier has accepted at the time `at`, or the
    /// trusted CAs on which that chain depends.
    pub(super) fn is_revoked_by(
        &self,
        list: &RevocationLists,
        chain: &[CertificateDer<'_>],
        at: UnixTime,
    ) -> bool {
        let ca_certs = self.ca_certs.without(list);
        matches!(list.check(chain), Err(CrlError::Revoked(_)))
            || !Arc::ptr_eq(&ca_certs, &self.ca_certs)
                && ClientVerifier { ca_certs, ..self.clone() }.judge(chain, at).is_err()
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
        // In TLS 1.2 a client signs the messages themselves, not their hash.
        let sent =
            if self.has_hidden_name { odd_name::as_sent(message) } else { Cow::from(message) };
        check_tls12(&sent, cert, dss, &self.algorithms)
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

/// Verifies server certificates.
pub(super) struct ServerVerifier {
    roots: Arc<Roots>,
    /// Whether the chain and name are verified. They are not, for example, between members with
    /// self-signed certificates.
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
        name: &str,
        now: UnixTime,
    ) -> Result<(), Refusal> {
        let (leaf, between) = read(leaf, between)?;
        if self.verify {
            let question = VerifyOptions {
                role: Purpose::Server,
                now_s: seconds(now),
                algorithms: &self.algorithms,
            };
            leaf.check_host(name)?;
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
        // A library that opens its own connections has only rustls's name.
        let name = DIALLED.try_with(String::clone).unwrap_or_else(|_| server_name.to_str().into());
        match self.judge(end_entity, intermediates, &name, now) {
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
