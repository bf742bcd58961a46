//! Fuzzes the parsing of certificates, which any client can present, and of revocation lists.

use quorate_net::tls::crl::RevocationLists;
use quorate_net::tls::{common_name, read_certificate};
use quorate_server::tls::san::Sans;
use rustls::pki_types::CertificateDer;

use super::heap::bounded;

/// A certificate in DER, or a revocation list in PEM or DER.
pub fn certificate(data: &[u8]) {
    let shown = CertificateDer::from(data);
    let names = bounded(data, 64, || (common_name(&shown), Sans::of(data).is_ok()));
    bounded(data, 64, || read_certificate(data)).ok();
    let nobody = RevocationLists::default();
    assert!(!nobody.holds(&shown), "nobody has revoked it");
    // An unreadable certificate has no names either, and is refused if there is a revocation list.
    if nobody.check([&shown]).is_err() {
        assert_eq!(names, (None, false));
    }
    if let Ok(revoked) = bounded(data, 64, || RevocationLists::parse(data)) {
        assert!(!revoked.holds(&shown), "a list is no certificate");
    }
}
