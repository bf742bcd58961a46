//! Handshake errors, as messages for the log and as alerts for the peer.
//!
//! rustls has a fixed set of errors, each with its own alert, and none combines a custom message
//! with the alert that Go sends. So a verifier stores its own error in a task-local, where the
//! calling handshake picks it up.

use std::cell::Cell;
use std::io;

use rustls::pki_types::CertificateDer;
use rustls::{AlertDescription, CertificateError, InvalidMessage};

use super::chain::{Alert, Purpose, VerifyError};
use super::crl::CrlError;

/// The error for a certificate that has none of the allowed names. The message matches etcd's.
#[derive(thiserror::Error, Clone, Copy, PartialEq, Eq, Debug)]
#[error("client certificate authentication failed")]
pub struct NotAllowed;

/// Why a certificate was refused.
#[derive(thiserror::Error, Debug)]
pub(super) enum Refusal {
    #[error("tls: failed to verify certificate: {0}")]
    Distrusted(#[from] VerifyError),
    #[error("{why}")]
    NotAllowed { why: NotAllowed, leaf: CertificateDer<'static> },
    #[error("{why}")]
    Revoked { why: CrlError, leaf: CertificateDer<'static> },
}

tokio::task_local! {
    /// Why the current handshake's verifier refused the certificate.
    static REFUSAL: Cell<Option<Refusal>>;
}

impl Refusal {
    /// Returns the refused certificate, if its chain was valid.
    pub(super) fn leaf(&self) -> Option<&CertificateDer<'static>> {
        match self {
            Refusal::Distrusted(_) => None,
            Refusal::NotAllowed { leaf, .. } | Refusal::Revoked { leaf, .. } => Some(leaf),
        }
    }

    /// Stores the refusal for [`readable_error`]. Returns the error that makes rustls send the same
    /// alert as Go would to a peer in `role`.
    pub(super) fn leave(self, role: Purpose) -> rustls::Error {
        let alert = match (&self, role) {
            (Refusal::Distrusted(why), Purpose::Client) => why.alert(),
            _ => Alert::BadCertificate,
        };
        let error = match alert {
            Alert::UnknownAuthority => CertificateError::UnknownIssuer,
            Alert::Expired => CertificateError::Expired,
            // rustls sends the alert "bad certificate" for this error.
            Alert::BadCertificate => CertificateError::BadEncoding,
        };
        REFUSAL.try_with(|refusal| refusal.set(Some(self))).ok();
        rustls::Error::InvalidCertificate(error)
    }
}

/// Runs a handshake. If the verifier refuses a certificate, returns that refusal instead of
/// rustls's error.
pub async fn readable_error<T>(handshake: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    let handshake = async {
        let error = match handshake.await {
            Ok(done) => return Ok(done),
            Err(error) => error,
        };
        match REFUSAL.with(Cell::take) {
            Some(refusal) => Err(io::Error::new(io::ErrorKind::InvalidData, refusal)),
            None => Err(error),
        }
    };
    REFUSAL.scope(Cell::new(None), handshake).await
}

/// Extracts the refusal from an error of [`readable_error`], if it holds one.
pub(super) fn refusal(error: &io::Error) -> Option<&Refusal> {
    error.get_ref().and_then(|inner| inner.downcast_ref())
}

/// Whether `error` or one of its causes comes from [`readable_error`], and says that the peer's
/// certificate is not trusted.
pub fn is_distrusted(error: &(dyn std::error::Error + 'static)) -> bool {
    let mut next = Some(error);
    while let Some(cause) = next {
        if let Some(Refusal::Distrusted(_)) = cause.downcast_ref::<io::Error>().and_then(refusal) {
            return true;
        }
        next = cause.source();
    }
    false
}

/// Formats an error of a TLS stream. Messages that etcd's users search for match Go's.
pub fn reason(error: &io::Error) -> String {
    use rustls::Error;
    let inner = error.get_ref().and_then(|inner| inner.downcast_ref::<Error>());
    let Some(inner) = inner else { return error.to_string() };
    match inner {
        Error::AlertReceived(alert) => format!("remote error: tls: {}", alert_text(*alert)),
        Error::NoCertificatesPresented => "tls: client didn't provide a certificate".to_owned(),
        Error::InvalidMessage(InvalidMessage::InvalidContentType) => {
            "tls: first record does not look like a TLS handshake".to_owned()
        }
        Error::InvalidMessage(why) => format!("tls: malformed message: {}", in_words(why)),
        Error::PeerIncompatible(why) => {
            format!("tls: the other side has nothing in common with this one: {}", in_words(why))
        }
        Error::PeerMisbehaved(why) => {
            format!("tls: the other side breaks the protocol: {}", in_words(why))
        }
        Error::InvalidCertificate(CertificateError::BadSignature) => {
            "tls: invalid signature by the certificate's key".to_owned()
        }
        other => format!("tls: {other}"),
    }
}

/// Converts the name of a rustls error, such as `NoCipherSuitesInCommon`, to lower-case words.
fn in_words(why: &dyn std::fmt::Debug) -> String {
    let mut words = String::new();
    for character in format!("{why:?}").chars() {
        if character.is_ascii_uppercase() && words.ends_with(|last: char| last.is_ascii_lowercase())
        {
            words.push(' ');
        }
        words.push(character.to_ascii_lowercase());
    }
    words
}

/// Returns Go's name for an alert.
fn alert_text(alert: AlertDescription) -> String {
    use AlertDescription as Alert;
    let text = match alert {
        Alert::CloseNotify => "close notify",
        Alert::UnexpectedMessage => "unexpected message",
        Alert::BadRecordMac => "bad record MAC",
        Alert::DecryptionFailed => "decryption failed",
        Alert::RecordOverflow => "record overflow",
        Alert::DecompressionFailure => "decompression failure",
        Alert::HandshakeFailure => "handshake failure",
        Alert::BadCertificate => "bad certificate",
        Alert::UnsupportedCertificate => "unsupported certificate",
        Alert::CertificateRevoked => "revoked certificate",
        Alert::CertificateExpired => "expired certificate",
        Alert::CertificateUnknown => "unknown certificate",
        Alert::IllegalParameter => "illegal parameter",
        Alert::UnknownCA => "unknown certificate authority",
        Alert::AccessDenied => "access denied",
        Alert::DecodeError => "error decoding message",
        Alert::DecryptError => "error decrypting message",
        Alert::ExportRestriction => "export restriction",
        Alert::ProtocolVersion => "protocol version not supported",
        Alert::InsufficientSecurity => "insufficient security level",
        Alert::InternalError => "internal error",
        Alert::InappropriateFallback => "inappropriate fallback",
        Alert::UserCanceled => "user canceled",
        Alert::NoRenegotiation => "no renegotiation",
        Alert::MissingExtension => "missing extension",
        Alert::UnsupportedExtension => "unsupported extension",
        Alert::CertificateUnobtainable => "certificate unobtainable",
        Alert::UnrecognisedName => "unrecognized name",
        Alert::BadCertificateStatusResponse => "bad certificate status response",
        Alert::BadCertificateHashValue => "bad certificate hash value",
        Alert::UnknownPSKIdentity => "unknown PSK identity",
        Alert::CertificateRequired => "certificate required",
        Alert::NoApplicationProtocol => "no application protocol",
        Alert::EncryptedClientHelloRequired => "encrypted client hello required",
        other => return format!("alert({})", u8::from(other)),
    };
    text.to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn distrust_is_found_among_the_causes_by_its_type() {
        #[derive(thiserror::Error, Debug)]
        #[error("the request has failed")]
        struct Outer(#[source] io::Error);

        let distrusted = Refusal::Distrusted(VerifyError::NoCertificate);
        assert!(!is_distrusted(&Outer(io::Error::other(distrusted.to_string()))));
        assert!(is_distrusted(&Outer(io::Error::other(distrusted))));
    }

    #[test]
    fn errors_are_told_in_words() {
        let reason_for = |error: rustls::Error| reason(&io::Error::other(error));
        assert_eq!(
            reason_for(rustls::Error::AlertReceived(AlertDescription::BadCertificate)),
            "remote error: tls: bad certificate"
        );
        assert_eq!(
            reason_for(rustls::Error::AlertReceived(AlertDescription::Unknown(200))),
            "remote error: tls: alert(200)"
        );
        assert_eq!(
            reason_for(rustls::PeerIncompatible::NoCipherSuitesInCommon.into()),
            "tls: the other side has nothing in common with this one: no cipher suites in common"
        );
        assert_eq!(reason(&io::Error::other("plain")), "plain");
    }
}
