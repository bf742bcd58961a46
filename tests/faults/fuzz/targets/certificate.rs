//! Fuzzes the parsing of certificates and ClientHellos, which any client can send, and of
//! revocation lists and PEM files.

use quorate_net::tls::crl::RevocationLists;
use quorate_net::tls::{common_name, fuzzing, pem, read_certificate};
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
    bounded(data, 64, || pem::blocks(data).count());

    // The input is the list of extensions, whose first may be a server name that needs hiding.
    let sized = |width: usize, body: &[u8]| [&body.len().to_be_bytes()[8 - width..], body].concat();
    let name = sized(2, &sized(2, &[&[0][..], &sized(2, b"a:1")].concat()));
    for first in [&[][..], &[&[0, 0][..], &name].concat()] {
        let body = [&[0; 38][..], &sized(2, &[first, data].concat())].concat();
        for sent in [data, &[&[1][..], &sized(3, &body)].concat()] {
            let mut read = sent.to_vec();
            match fuzzing::hide(&mut read) {
                true => assert!(read != sent && fuzzing::as_sent(&read) == sent),
                false => assert!(read == sent),
            }
        }
    }
}
