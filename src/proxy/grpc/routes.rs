//! The methods that the proxies serve.

use quorate_client::Route;
use quorate_proto::methods::{Method, Service};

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
    /// Forwarded unchanged, but refused in a namespace, because the method refers to keys.
    Inspect,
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
            Handler::PassStream | Handler::RangeStream | Handler::KeepAlive | Handler::Watch
        )
    }
}

/// Returns how to forward and handle a call, or gRPC's error for an unknown path.
pub(crate) fn route(path: &str) -> Result<(Route, Handler), Status> {
    let method = Method::from_path(path).ok_or_else(|| unknown(path))?;
    Ok((Route { path: method.path(), repeatable: method.is_idempotent() }, handler(method)))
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
        _ if is_namespaced(method.service()) => Handler::Inspect,
        _ if method.is_stream() => Handler::PassStream,
        _ => Handler::Pass,
    }
}

/// Whether a namespace must refuse the methods of `service` that have no handler of their own.
/// The match is exhaustive, so that a new service cannot bypass namespaces by default.
fn is_namespaced(service: Service) -> bool {
    match service {
        Service::Kv | Service::Watch | Service::Inspect => true,
        Service::Admin
        | Service::Auth
        | Service::Clients
        | Service::Cluster
        | Service::Election
        | Service::Health
        | Service::Lease
        | Service::Limits
        | Service::Lock
        | Service::Maintenance
        | Service::Monitor
        | Service::Times => false,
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
        }
    }
}
