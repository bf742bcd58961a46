//! The methods that the proxies serve.

use quorate_client::Route;
use quorate_proto::methods::Method;

use crate::web::status::{Status, code};

/// How the proxy handles a method.
#[derive(Clone, Copy)]
pub(crate) enum Handler {
    /// Forwarded unchanged.
    Pass,
    /// Forwarded unchanged, with a stream of responses.
    PassStream,
    Range,
    RangeStream,
    /// In a namespace, a unary call that `confined.rs` serves.
    Confined(Method),
    /// In a namespace, `Observe`.
    Observe,
    Put,
    Delete,
    Txn,
    Compact,
    /// Forwarded unchanged, and clears the caches, because the method can revoke permissions.
    Restrict,
    Revoke,
    TimeToLive,
    Members,
    KeepAlive,
    Watch,
}

impl Handler {
    /// Returns whether the method streams its requests or responses.
    pub(crate) fn is_stream(self) -> bool {
        matches!(
            self,
            Handler::PassStream
                | Handler::RangeStream
                | Handler::Observe
                | Handler::KeepAlive
                | Handler::Watch
        )
    }
}

/// Returns how to forward and handle a call, or gRPC's error for an unknown path.
pub(crate) fn route(path: &str) -> Result<(Route, Handler), Status> {
    let method = Method::from_path(path).ok_or_else(|| unknown(path))?;
    Ok((route_of(method), handler(method)))
}

/// Like [`route`], for clients that are confined to a namespace. A method without a rule here is
/// refused, so a new one cannot lead out of it.
pub(super) fn route_in_namespace(path: &str) -> Result<(Route, Handler), Status> {
    let method = Method::from_path(path).ok_or_else(|| unknown(path))?;
    let handler = match method {
        // Their handlers know the namespace.
        Method::Range
        | Method::RangeStream
        | Method::Put
        | Method::DeleteRange
        | Method::Txn
        | Method::Watch
        | Method::LeaseTimeToLive => handler(method),
        Method::Lock
        | Method::Unlock
        | Method::Campaign
        | Method::Proclaim
        | Method::Leader
        | Method::Resign
        | Method::LeaseRevoke
        | Method::Alarm => Handler::Confined(method),
        Method::Observe => Handler::Observe,
        // These neither show nor change a current key. All namespaces share the revisions, which
        // Kubernetes compacts through its proxy.
        Method::Compact
        | Method::RevisionTimes
        | Method::LeaseGrant
        | Method::LeaseKeepAlive
        | Method::Authenticate
        | Method::AuthStatus
        | Method::MemberList
        | Method::Status
        | Method::Metrics
        | Method::HealthCheck
        | Method::HealthList
        | Method::HealthWatch => handler(method),
        _ => return Err(outside_namespace(method)),
    };
    Ok((route_of(method), handler))
}

/// Returns the refusal of a method. Its code makes clients of `quoratepb.Inspect` page with
/// `Range`, as they do against etcd.
pub(super) fn outside_namespace(method: Method) -> Status {
    let path = method.path();
    let text = format!("{path} reaches beyond the namespace of this proxy: call a member instead");
    Status::new(code::UNIMPLEMENTED, text)
}

fn route_of(method: Method) -> Route {
    Route { path: method.path(), repeatable: method.is_idempotent() }
}

fn handler(method: Method) -> Handler {
    match method {
        Method::Range => Handler::Range,
        Method::RangeStream => Handler::RangeStream,
        Method::Put => Handler::Put,
        Method::DeleteRange => Handler::Delete,
        Method::Txn => Handler::Txn,
        Method::Compact => Handler::Compact,
        Method::AuthEnable
        | Method::UserDelete
        | Method::UserChangePassword
        | Method::UserRevokeRole
        | Method::RoleDelete
        | Method::RoleRevokePermission => Handler::Restrict,
        // A grant replaces the permission for the same range, so it can take read access away.
        Method::RoleGrantPermission => Handler::Restrict,
        Method::LeaseRevoke => Handler::Revoke,
        Method::LeaseTimeToLive => Handler::TimeToLive,
        Method::LeaseKeepAlive => Handler::KeepAlive,
        Method::MemberList => Handler::Members,
        Method::Watch => Handler::Watch,
        _ if method.is_stream() => Handler::PassStream,
        _ => Handler::Pass,
    }
}

fn unknown(path: &str) -> Status {
    let (service, method) = path.trim_start_matches('/').rsplit_once('/').unwrap_or((path, ""));
    let text = if Method::ALL.iter().any(|known| known.service().name() == service) {
        format!("unknown method {method} for service {service}")
    } else {
        format!("unknown service {service}")
    };
    Status::new(code::UNIMPLEMENTED, text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_method_has_a_handler_of_its_call_type() {
        for &method in Method::ALL {
            assert_eq!(handler(method).is_stream(), method.is_stream(), "{method:?}");
            if let Ok((_, handler)) = route_in_namespace(method.path()) {
                assert_eq!(handler.is_stream(), method.is_stream(), "{method:?}");
            }
        }
    }
}
