//! Keeps members from taking the proxy's certificate, or their own, for a client's identity.
//!
//! The proxy shows a member's kind of certificate, which usually has a Common Name. It cannot
//! refuse such a certificate as the gRPC proxy does, because etcd's proxy takes it.

use std::path::Path;

use http::header::AUTHORIZATION;
use http::request::Parts;
use http::{HeaderMap, HeaderName, HeaderValue};

/// Marks a request as relayed. etcd and Quorate then ignore the name in the certificate for v3
/// calls, as they do for their own JSON gateway, and a token still counts. The v2 API ignores the
/// mark.
pub(super) fn withhold_name(headers: &mut HeaderMap) {
    const RELAYED: HeaderName = HeaderName::from_static("grpcgateway-accept");
    headers.insert(RELAYED, HeaderValue::from_static("application/grpc"));
}

/// Gives a v2 request without a login one that fails. A member looks at the certificate only if
/// there is no login, and at neither while v2 authentication is off. It has no way to ask for the
/// rights of a guest.
pub(super) fn withhold_v2_name(request: &mut Parts) {
    let is_other = ["/v3", "/console"].iter().any(|api| request.uri.path().starts_with(api));
    let login = request.headers.get(AUTHORIZATION);
    if !is_other && login.is_none_or(|it| it.as_bytes().trim_ascii().is_empty()) {
        request.headers.insert(AUTHORIZATION, HeaderValue::from_static("None"));
    }
}

/// Marks a JSON call as one, for the gRPC server behind etcd's gateway. The gateway dials that
/// server with the member's certificate, whose user the call gets unless it has this mark. etcd
/// sets the mark only from an `Accept` header in ASCII, which a client can leave out.
///
/// etcd's WebSockets drop all such headers, so the proxy must pass on no upgrade.
pub(super) fn withhold_members_name(headers: &mut HeaderMap) {
    const RELAYED: HeaderName = HeaderName::from_static("grpc-metadata-grpcgateway-accept");
    headers.insert(RELAYED, HeaderValue::from_static("*/*"));
}

/// Tells the operator which clients act as the user that `cert` names.
pub(super) fn report(name: &str, cert: &Path, is_lent: bool) {
    if is_lent {
        tracing::warn!(
            "common-name" = name,
            path = %cert.display(),
            "with authentication, every gRPC or v2 client without a login has the rights of the user that the \
             proxy's certificate names. Remove --proxy-allow-cert-common-name to make them log in"
        );
    } else {
        tracing::info!(
            "common-name" = name,
            path = %cert.display(),
            "with authentication, v2 and gRPC clients have to log in, unless \
             --proxy-allow-cert-common-name gives them the user of the proxy's certificate"
        );
    }
}
