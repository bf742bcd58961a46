//! Keeps members from taking the proxy's certificate, or their own, for the identity of its clients.
//!
//! The proxy shows a member's kind of certificate, which usually has a Common Name. It cannot
//! refuse such a certificate as the gRPC proxy does, because v2 clients of etcd's proxy rely on it.

use std::path::Path;

use http::{HeaderMap, HeaderName, HeaderValue};
use quorate_net::tls::common_name_in;

/// Marks a request as relayed. etcd and Quorate then ignore the name in the certificate for v3
/// calls, as they do for their own JSON gateway, and a token still counts. The v2 API ignores the
/// mark.
pub(super) fn withhold_name(headers: &mut HeaderMap) {
    const RELAYED: HeaderName = HeaderName::from_static("grpcgateway-accept");
    headers.insert(RELAYED, HeaderValue::from_static("application/grpc"));
}

/// Marks a JSON call as one, for the gRPC server behind etcd's gateway. The gateway dials that
/// server with the member's certificate, whose user the call gets unless it has this mark. etcd sets
/// the mark only from an `Accept` header in ASCII, which a client can leave out.
///
/// etcd's WebSockets drop all such headers, so the proxy must pass on no upgrade.
pub(super) fn withhold_members_name(headers: &mut HeaderMap) {
    const RELAYED: HeaderName = HeaderName::from_static("grpc-metadata-grpcgateway-accept");
    headers.insert(RELAYED, HeaderValue::from_static("*/*"));
}

/// Tells the operator which clients act as the user that `cert` names.
pub(super) fn report(cert: &Path, is_lent: bool) {
    let Some(name) = common_name_in(cert) else { return };
    let text = if is_lent {
        "with authentication, every gRPC or v2 client without a login has the rights of the user that the \
         proxy's certificate names. Remove --proxy-allow-cert-common-name to make gRPC clients log in"
    } else {
        "with authentication, v2 clients without a login have the rights of the user that the proxy's \
         certificate names, as with etcd's proxy. gRPC clients have to log in, unless \
         --proxy-allow-cert-common-name is set"
    };
    tracing::warn!("common-name" = name, path = %cert.display(), "{text}");
}
