//! Parses the parts of a certificate that verification needs.
//!
//! This module only parses, and `chain` decides what is trusted. The parser accepts features of
//! ordinary certificates that rustls rejects: version 1, and critical extensions other than the
//! five that rustls knows.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;

use bytes::Bytes;
use rustls::crypto::WebPkiSupportedAlgorithms;
use rustls::pki_types::CertificateDer;
use x509_parser::asn1_rs::Oid;
use x509_parser::prelude::FromDer;
use x509_parser::time::ASN1Time;
use x509_parser::x509::X509Name;

use super::der::{
    BIT_STRING, BOOLEAN, Der, INTEGER, OCTET_STRING, OID, SEQUENCE, numbered, numbered_parts,
};
use super::names::{Constraints, Names};

/// The minimum size of an RSA key. Go also accepts 1024 bits, which can be broken.
const RSA_BITS_MIN: usize = 2048;
/// The maximum number of characters of a name to display. An untrusted peer can send a name as long
/// as a handshake allows.
const NAME_SHOWN_MAX: usize = 200;
/// The OID of `rsaEncryption`.
const RSA: &[u8] = &[0x2a, 0x86, 0x48, 0x86, 0xf7, 0x0d, 1, 1, 1];
/// The OIDs of signature algorithms that use SHA-1 or MD5.
const BROKEN: [&[u8]; 3] = [
    &[0x2a, 0x86, 0x48, 0x86, 0xf7, 0x0d, 1, 1, 5],
    &[0x2a, 0x86, 0x48, 0x86, 0xf7, 0x0d, 1, 1, 4],
    &[0x2a, 0x86, 0x48, 0xce, 0x3d, 4, 1],
];

/// A parse error, which names the malformed part of the certificate.
#[derive(thiserror::Error, Clone, Copy, PartialEq, Eq, Debug)]
#[error("x509: malformed certificate: {0}")]
pub(super) struct Malformed(&'static str);

/// A parsed certificate. Its fields are slices of `der`.
#[derive(Clone, Debug)]
pub(super) struct Certificate {
    pub(super) der: Bytes,
    /// The X.509 version, from 1 to 3.
    pub(super) version: u8,
    pub(super) issuer: Bytes,
    pub(super) subject: Bytes,
    /// The validity period, in Unix seconds.
    pub(super) valid_s: RangeInclusive<i64>,
    pub(super) key: Key,
    signed: Bytes,
    algorithm: Bytes,
    signature: Bytes,
    /// The basic constraints, if the certificate has any.
    pub(super) basic: Option<BasicConstraints>,
    /// Whether the key may sign certificates. True if the certificate does not limit the usage of
    /// its key.
    pub(super) may_sign: bool,
    /// The extended key usages, or `None` if all usages are allowed.
    pub(super) usages: Option<Usages>,
    pub(super) names: Option<Names>,
    pub(super) constraints: Option<Constraints>,
    /// Whether the certificate requires an explicit policy.
    pub(super) demands_policies: bool,
    /// The OID of a critical extension that this module does not understand.
    pub(super) not_understood: Option<String>,
}

/// The subject and expiry time of a certificate.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Expiry {
    pub subject: String,
    /// Seconds of Unix time.
    pub not_after_s: i64,
}

impl Expiry {
    pub(super) fn of(certificate: &Certificate) -> Self {
        Expiry { subject: certificate.shown_subject(), not_after_s: *certificate.valid_s.end() }
    }

    pub(super) fn first_of<'a>(all: impl Iterator<Item = &'a Certificate>) -> Option<Self> {
        all.min_by_key(|certificate| *certificate.valid_s.end()).map(Expiry::of)
    }
}

/// A public key.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Key {
    /// The DER-encoded `SubjectPublicKeyInfo`.
    pub(super) whole: Bytes,
    pub(super) algorithm: Bytes,
    pub(super) bits: Bytes,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct BasicConstraints {
    pub(super) is_ca: bool,
    /// The path length constraint: the maximum number of CAs between this CA and the leaf.
    pub(super) below_max: Option<u64>,
}

/// The extended key usages that matter for TLS.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub(super) struct Usages {
    pub(super) any: bool,
    pub(super) client: bool,
    pub(super) server: bool,
}

/// Why a signature is rejected.
#[derive(thiserror::Error, Clone, PartialEq, Eq, Debug)]
pub(super) enum BadSignature {
    #[error("x509: cannot verify signature: insecure algorithm ({0})")]
    Insecure(String),
    #[error("x509: cannot verify signature: algorithm {0} is not implemented for the key")]
    Algorithm(String),
    #[error(transparent)]
    Key(#[from] WeakKey),
    #[error("x509: the signature is not by that CA")]
    Wrong,
}

/// An RSA key that is too short.
#[derive(thiserror::Error, Clone, Copy, PartialEq, Eq, Debug)]
#[error("x509: RSA key of {0} bits, which is not safe: at least 2048 are needed")]
pub(super) struct WeakKey(usize);

impl Certificate {
    pub(super) fn parse(der: &[u8]) -> Result<Self, Malformed> {
        let all = Bytes::copy_from_slice(der);
        let part = |bytes: &[u8]| all.slice_ref(bytes);
        let mut outer = Der(&all);
        let mut whole = Der(outer.take(SEQUENCE).ok_or(Malformed("no certificate"))?);
        let signed = whole.element(SEQUENCE).ok_or(Malformed("what is signed"))?;
        let algorithm = whole.take(SEQUENCE).ok_or(Malformed("signature algorithm"))?;
        let signature = whole.bytes_of_bits().ok_or(Malformed("signature"))?;
        if !outer.is_empty() || !whole.is_empty() {
            return Err(Malformed("trailing data"));
        }

        let mut rest = Der(signed.content);
        let version = match rest.take(numbered_parts(0)) {
            None => 1,
            Some([INTEGER, 1, version @ 0..=2]) => version + 1,
            Some(_) => return Err(Malformed("version")),
        };
        rest.take(INTEGER).ok_or(Malformed("serial number"))?;
        if rest.take(SEQUENCE) != Some(algorithm) {
            return Err(Malformed("inner and outer signature algorithm identifiers do not match"));
        }
        let issuer = rest.element(SEQUENCE).ok_or(Malformed("issuer"))?;
        let mut dates = Der(rest.take(SEQUENCE).ok_or(Malformed("validity"))?);
        let mut date = || {
            let date = dates.any().and_then(|date| ASN1Time::from_der(date.whole).ok());
            date.map(|(_, date)| date.timestamp()).ok_or(Malformed("validity"))
        };
        let valid_s = date()?..=date()?;
        let subject = rest.element(SEQUENCE).ok_or(Malformed("subject"))?;
        let key = rest.element(SEQUENCE).ok_or(Malformed("public key"))?;
        let (key_algorithm, bits) = {
            let mut key = Der(key.content);
            let algorithm = key.take(SEQUENCE).ok_or(Malformed("public key algorithm"))?;
            (algorithm, key.bytes_of_bits().ok_or(Malformed("public key"))?)
        };
        if version > 1 {
            // Skips the unique identifiers, which are not used.
            rest.take(numbered(1));
            rest.take(numbered(2));
        }
        let mut certificate = Certificate {
            version,
            issuer: part(issuer.whole),
            subject: part(subject.whole),
            valid_s,
            key: Key { whole: part(key.whole), algorithm: part(key_algorithm), bits: part(bits) },
            signed: part(signed.whole),
            algorithm: part(algorithm),
            signature: part(signature),
            basic: None,
            may_sign: true,
            usages: None,
            names: None,
            constraints: None,
            demands_policies: false,
            not_understood: None,
            der: all.clone(),
        };
        // Go ignores extensions before version 3, but rustls would read them, so an older
        // certificate with extensions is rejected.
        if version == 3
            && let Some(extensions) = rest.take(numbered_parts(3))
        {
            certificate.read_extensions(extensions)?;
        }
        if rest.is_empty() { Ok(certificate) } else { Err(Malformed("extensions")) }
    }

    fn read_extensions(&mut self, extensions: &[u8]) -> Result<(), Malformed> {
        let malformed = Malformed("extensions");
        let mut list = Der(extensions);
        let mut extensions = Der(list.take(SEQUENCE).ok_or(malformed)?);
        let mut seen = BTreeSet::new();
        while !extensions.is_empty() {
            let mut extension = Der(extensions.take(SEQUENCE).ok_or(malformed)?);
            let oid = extension.take(OID).ok_or(malformed)?;
            let is_critical = match extension.take(BOOLEAN) {
                None | Some([0]) => false,
                Some([0xff]) => true,
                Some(_) => return Err(malformed),
            };
            let value = extension.take(OCTET_STRING).ok_or(malformed)?;
            if !extension.is_empty() {
                return Err(malformed);
            }
            if !seen.insert(oid) {
                return Err(Malformed("an extension is there twice"));
            }
            if !self.read_extension(oid, value)? && is_critical && self.not_understood.is_none() {
                self.not_understood = Some(number(oid));
            }
        }
        if list.is_empty() { Ok(()) } else { Err(malformed) }
    }

    /// Parses an extension, and returns whether it is understood.
    fn read_extension(&mut self, oid: &[u8], value: &[u8]) -> Result<bool, Malformed> {
        let &[0x55, 0x1d, oid] = oid else { return Ok(false) };
        match oid {
            15 => {
                let usage = Der(value).take(BIT_STRING).and_then(<[u8]>::split_first);
                let (_, bits) = usage.ok_or(Malformed("key usage"))?;
                // A key usage without any bit forbids nothing.
                let signs = bits.first().is_some_and(|first| first & 4 != 0);
                self.may_sign = signs || bits.iter().all(|bits| *bits == 0);
            }
            17 => {
                let names = Names::parse(value).ok_or(Malformed("subject alternative name"))?;
                let is_understood = !names.is_empty();
                self.names = Some(names);
                return Ok(is_understood);
            }
            19 => self.basic = Some(basic(value).ok_or(Malformed("basic constraints"))?),
            30 => {
                let constraints = Constraints::parse(value).ok_or(Malformed("name constraints"))?;
                let is_understood = constraints.is_understood;
                self.constraints = Some(constraints);
                return Ok(is_understood);
            }
            36 => {
                let mut value = Der(value);
                let parts = value.take(SEQUENCE).ok_or(Malformed("policy constraints"))?;
                self.demands_policies = Der(parts).take(numbered(0)).is_some();
            }
            37 => self.usages = usages(value).ok_or(Malformed("extended key usage"))?,
            // CRL distribution points, certificate policies, policy mappings and `inhibitAnyPolicy`
            // do not matter here.
            31..=33 | 54 => {}
            _ => return Ok(false),
        }
        Ok(true)
    }

    /// Verifies that this certificate was signed with `key`.
    pub(super) fn check_signature(
        &self,
        key: &Key,
        algorithms: &WebPkiSupportedAlgorithms,
    ) -> Result<(), BadSignature> {
        key.check_strength()?;
        let algorithm = algorithms.all.iter().find(|algorithm| {
            *algorithm.signature_alg_id() == *self.algorithm
                && *algorithm.public_key_alg_id() == *key.algorithm
        });
        let Some(algorithm) = algorithm else {
            self.check_algorithm()?;
            let oid = Der(&self.algorithm).take(OID).unwrap_or_default();
            return Err(BadSignature::Algorithm(number(oid)));
        };
        let signed = algorithm.verify_signature(&key.bits, &self.signed, &self.signature);
        signed.map_err(|_| BadSignature::Wrong)
    }

    /// Rejects a signature that uses SHA-1 or MD5, whoever the signer is.
    pub(super) fn check_algorithm(&self) -> Result<(), BadSignature> {
        let oid = Der(&self.algorithm).take(OID).unwrap_or_default();
        if BROKEN.contains(&oid) { Err(BadSignature::Insecure(number(oid))) } else { Ok(()) }
    }

    /// Returns the certificate as rustls's DER type.
    pub(super) fn as_der(&self) -> CertificateDer<'_> {
        CertificateDer::from(&*self.der)
    }

    /// The certificate's issuer as text.
    pub(super) fn shown_issuer(&self) -> String {
        shown(&self.issuer)
    }

    pub(super) fn shown_subject(&self) -> String {
        shown(&self.subject)
    }
}

impl Key {
    /// Refuses an RSA key that is too short to be safe.
    pub(super) fn check_strength(&self) -> Result<(), WeakKey> {
        if Der(&self.algorithm).take(OID) != Some(RSA) {
            return Ok(());
        }
        let modulus = Der(&self.bits).take(SEQUENCE).and_then(|key| Der(key).take(INTEGER));
        let modulus = modulus.unwrap_or_default();
        let zeros = modulus.iter().take_while(|byte| **byte == 0).count();
        let first = modulus.get(zeros).map_or(8, |byte| byte.leading_zeros() as usize);
        let bits = (8 * (modulus.len() - zeros)).saturating_sub(first);
        if bits < RSA_BITS_MIN { Err(WeakKey(bits)) } else { Ok(()) }
    }
}

fn basic(value: &[u8]) -> Option<BasicConstraints> {
    let mut rest = Der(Der(value).take(SEQUENCE)?);
    let is_ca = match rest.take(BOOLEAN) {
        None | Some([0]) => false,
        Some([0xff]) => true,
        Some(_) => return None,
    };
    let below_max = match rest.take(INTEGER) {
        None => None,
        Some(number) if number.len() <= 8 && number.first()? & 0x80 == 0 => {
            Some(number.iter().fold(0, |sum, byte| sum << 8 | u64::from(*byte)))
        }
        Some(_) => return None,
    };
    rest.is_empty().then_some(BasicConstraints { is_ca, below_max })
}

/// Parses the extended key usages. Returns `Some(None)` if the list is empty.
fn usages(value: &[u8]) -> Option<Option<Usages>> {
    let mut list = Der(Der(value).take(SEQUENCE)?);
    let mut usages = None;
    while !list.is_empty() {
        let usages: &mut Usages = usages.get_or_insert_default();
        match list.take(OID)? {
            [0x55, 0x1d, 37, 0] => usages.any = true,
            [0x2b, 6, 1, 5, 5, 7, 3, 1] => usages.server = true,
            [0x2b, 6, 1, 5, 5, 7, 3, 2] => usages.client = true,
            _ => {}
        }
    }
    Some(usages)
}

/// Formats an OID in dotted notation.
fn number(oid: &[u8]) -> String {
    Oid::new(oid.into()).to_id_string()
}

fn shown(name: &[u8]) -> String {
    let name = X509Name::from_der(name).map(|(_, name)| name.to_string()).unwrap_or_default();
    match name.char_indices().nth(NAME_SHOWN_MAX) {
        Some((end, _)) => format!("{}...", &name[..end]),
        None => name,
    }
}
