//! A certificate authority (CA), and the certificates that it signs.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use rcgen::ExtendedKeyUsagePurpose::{ClientAuth, ServerAuth};
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, IsCa, Issuer, KeyPair,
    KeyUsagePurpose, PublicKeyData, SerialNumber,
};

use crate::Error;

const CA_DAYS: u32 = 3660;
/// A certificate is valid from this long ago, because the clocks of other machines may be behind.
const BACKDATED: Duration = Duration::from_hours(1);

pub struct Authority {
    pub pem: String,
    issuer: Issuer<'static, KeyPair>,
    /// The Unix time at which it expires.
    end_s: i64,
}

/// Whom a certificate is for.
pub struct Subject {
    /// Tells certificates apart. Unlike a common name, it gives no rights.
    pub unit: String,
    /// On the client port, this is the user.
    pub common_name: Option<String>,
    /// The names of a server. A client has none, and so may connect from anywhere.
    pub hosts: Vec<String>,
}

fn now() -> Duration {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default()
}

fn params(subject: &Subject, days: u32) -> Result<CertificateParams, Error> {
    let mut params = CertificateParams::new(subject.hosts.clone())?;
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::OrganizationalUnitName, &*subject.unit);
    if let Some(name) = &subject.common_name {
        params.distinguished_name.push(DnType::CommonName, &**name);
    }
    // The default derives from the key, which a renewal keeps.
    params.serial_number = Some(SerialNumber::from_slice(&fastrand::u128(..).to_be_bytes()));
    let now = rcgen::date_time_ymd(1970, 1, 1) + now();
    (params.not_before, params.not_after) =
        (now - BACKDATED, now + Duration::from_hours(24) * days);
    Ok(params)
}

impl Authority {
    /// Returns a new CA, and its key in PEM.
    pub fn create(cluster: &str, name: &str) -> Result<(Self, String), Error> {
        let common_name = Some(format!("quorate-{name}"));
        let subject = Subject { unit: cluster.to_owned(), common_name, hosts: Vec::new() };
        let (mut params, key) = (params(&subject, CA_DAYS)?, KeyPair::generate()?);
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        let (pem, key) = (params.self_signed(&key)?.pem(), key.serialize_pem());
        Ok((Authority::of(pem, &key).map_err(Error::Refused)?, key))
    }

    /// Reads a CA and its key from PEM.
    pub fn of(pem: String, key: &str) -> Result<Self, String> {
        let key =
            KeyPair::from_pem(key).map_err(|error| format!("its key is no PKCS #8: {error}"))?;
        let unreadable = "it is no certificate in PEM";
        let (_, block) = x509_parser::pem::parse_x509_pem(pem.as_bytes()).or(Err(unreadable))?;
        let certificate = block.parse_x509().or(Err(unreadable))?;
        if *certificate.public_key().subject_public_key.data != *key.der_bytes() {
            return Err("the key beside it belongs to another certificate".to_owned());
        }
        let end_s = certificate.validity().not_after.timestamp();
        let issuer = Issuer::from_ca_cert_pem(&pem, key).map_err(|error| error.to_string())?;
        Ok(Authority { pem, issuer, end_s })
    }

    /// Returns a certificate in PEM.
    pub fn sign(&self, subject: &Subject, key: &KeyPair, days: u32) -> Result<String, Error> {
        let left = (self.end_s - now().as_secs() as i64).max(0) / 86_400;
        if left < i64::from(days) {
            return Err(Error::Refused(format!(
                "the CA expires in {left} days: give fewer --days, and rotate the CA as \
                 docs/operations/certificates.md describes"
            )));
        }
        let mut params = params(subject, days)?;
        params.is_ca = IsCa::ExplicitNoCa;
        params.use_authority_key_identifier_extension = true;
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        // A member dials its peers, and etcd's JSON gateway dials its own client port.
        params.extended_key_usages = match subject.hosts.is_empty() {
            true => vec![ClientAuth],
            false => vec![ServerAuth, ClientAuth],
        };
        Ok(params.signed_by(key, &self.issuer)?.pem())
    }
}
