//! Certificate revocation lists (CRLs), matched by serial number.
//!
//! As in etcd, a CRL's issuer is not verified, because the operator is trusted to supply the file.
//! A listed serial number is rejected whichever CA issued the certificate, and at any position in
//! the presented chain.

use rustc_hash::FxHashSet;
use rustls::pki_types::CertificateDer;
use x509_parser::certificate::X509Certificate;
use x509_parser::prelude::FromDer;
use x509_parser::revocation_list::CertificateRevocationList;

use super::pem;

/// Serial numbers that are refused.
#[derive(Default, Debug)]
pub struct RevocationLists {
    lists: Vec<List>,
    /// Why the CRL file cannot be read. If set, every certificate is rejected.
    unreadable: Option<String>,
}

/// The CRL of one issuer.
#[derive(Debug)]
struct List {
    /// The issuer's DER-encoded name.
    issuer: Box<[u8]>,
    serials: FxHashSet<Box<[u8]>>,
}

/// Why the revocation check rejects a certificate.
#[derive(thiserror::Error, Clone, PartialEq, Eq, Debug)]
pub enum CrlError {
    #[error("transport: certificate serial {0} revoked")]
    Revoked(String),
    #[error("{0}")]
    Unreadable(String),
    #[error("a presented certificate cannot be read")]
    Certificate,
}

impl RevocationLists {
    /// Parses one or more CRLs in PEM, or a single CRL in DER.
    pub fn parse(bytes: &[u8]) -> Result<Self, String> {
        let mut revoked = RevocationLists::default();
        if !is_pem(bytes) {
            revoked.add(bytes)?;
            return Ok(revoked);
        }
        let mut lists = 0;
        for block in pem::blocks(bytes) {
            // To leave a damaged list out would admit the certificates that it revokes.
            let block = block.map_err(|error| error.to_string())?;
            if block.label == "X509 CRL" {
                revoked.add(&block.der)?;
                lists += 1;
            }
        }
        if lists == 0 {
            return Err("no revocation list in it (PEM block X509 CRL)".to_owned());
        }
        Ok(revoked)
    }

    /// Returns a stand-in for an unreadable file, which rejects every certificate.
    pub fn unreadable(why: String) -> Self {
        RevocationLists { unreadable: Some(why), ..RevocationLists::default() }
    }

    fn add(&mut self, der: &[u8]) -> Result<(), String> {
        let (rest, list) = CertificateRevocationList::from_der(der)
            .map_err(|error| format!("not a certificate revocation list: {error}"))?;
        if !rest.is_empty() {
            return Err(format!("{} bytes follow the revocation list", rest.len()));
        }
        let serials =
            list.iter_revoked_certificates().map(|entry| plain(entry.raw_serial()).into());
        let serials = serials.collect();
        self.lists.push(List { issuer: list.issuer().as_raw().into(), serials });
        Ok(())
    }

    /// Checks every certificate of a presented chain.
    ///
    /// # Errors
    /// If a certificate is revoked, or the CRL file cannot be read.
    pub fn check<'a>(
        &self,
        chain: impl IntoIterator<Item = &'a CertificateDer<'a>>,
    ) -> Result<(), CrlError> {
        if let Some(why) = &self.unreadable {
            return Err(CrlError::Unreadable(why.clone()));
        }
        for certificate in chain {
            let (_, parsed) =
                X509Certificate::from_der(certificate).map_err(|_| CrlError::Certificate)?;
            self.check_serial(parsed.raw_serial())?;
        }
        Ok(())
    }

    fn check_serial(&self, serial: &[u8]) -> Result<(), CrlError> {
        let serial = plain(serial);
        if self.lists.iter().any(|list| list.serials.contains(serial)) {
            return Err(CrlError::Revoked(hex(serial)));
        }
        Ok(())
    }

    /// Returns whether a certificate's own issuer has revoked it. This check is for the trust
    /// store, which affects every client, so a serial number on another issuer's CRL does not
    /// count.
    pub fn holds(&self, certificate: &CertificateDer<'_>) -> bool {
        let Ok((_, parsed)) = X509Certificate::from_der(certificate) else { return false };
        let serial = plain(parsed.raw_serial());
        self.lists
            .iter()
            .any(|list| *list.issuer == *parsed.issuer().as_raw() && list.serials.contains(serial))
    }
}

/// Strips the leading zeros that DER, or a sloppy encoder, adds to a number.
fn plain(serial: &[u8]) -> &[u8] {
    let zeros = serial.iter().take_while(|byte| **byte == 0).count();
    &serial[zeros..]
}

/// Formats a serial number as Go's `%x` does.
fn hex(serial: &[u8]) -> String {
    let all: String = serial.iter().map(|byte| format!("{byte:02x}")).collect();
    match all.trim_start_matches('0') {
        "" => "0".to_owned(),
        digits => digits.to_owned(),
    }
}

/// Whether a file is text with PEM blocks, perhaps after a comment.
fn is_pem(bytes: &[u8]) -> bool {
    bytes.windows(11).any(|window| window == b"-----BEGIN ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn serials_are_written_as_go_writes_them() {
        assert_eq!(hex(&[0x0a, 0xbc]), "abc");
        assert_eq!(hex(plain(&[0, 0x8a, 0xbc])), "8abc");
        assert_eq!(hex(plain(&[0])), "0");
    }

    #[test]
    fn what_is_no_list_is_refused_by_name() {
        let error = RevocationLists::parse(b"hello").unwrap_err();
        assert!(error.starts_with("not a certificate revocation list"), "{error}");
        let error = RevocationLists::parse(
            b"-----BEGIN CERTIFICATE-----\nAA==\n-----END CERTIFICATE-----\n",
        );
        assert!(error.unwrap_err().contains("no revocation list in it"));
        assert!(RevocationLists::parse(b"").is_err());
    }
}
