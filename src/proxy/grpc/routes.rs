//! The methods that the proxies serve.

use std::sync::LazyLock;

use quorate_client::{Route, methods};
use rustc_hash::FxHashMap;

use crate::web::status::{Status, code};

/// How a method is answered.
#[derive(Clone, Copy)]
pub(crate) enum Handler {
    /// By a member, as it came.
    Pass,
    /// By a member, with a stream of replies.
    PassStream,
    Range,
    RangeStream,
    /// By a member, as it came. It names keys, so a namespace refuses it.
    Inspect,
    Put,
    Delete,
    Txn,
    Compact,
    /// By a member, as it came. It can take permissions away.
    Restrict,
    Revoke,
    TimeToLive,
    Members,
    KeepAlive,
    Watch,
}

impl Handler {
    /// Whether there is a stream of requests or replies.
    pub(crate) fn is_stream(self) -> bool {
        matches!(
            self,
            Handler::PassStream | Handler::RangeStream | Handler::KeepAlive | Handler::Watch
        )
    }
}

/// All methods, by path.
pub(crate) static ROUTES: LazyLock<FxHashMap<&'static str, (Route, Handler)>> =
    LazyLock::new(|| {
        let passed: [Route; 33] = [
            methods::LEASE_GRANT.into(),
            methods::LEASE_LEASES.into(),
            methods::MEMBER_ADD.into(),
            methods::MEMBER_REMOVE.into(),
            methods::MEMBER_UPDATE.into(),
            methods::MEMBER_PROMOTE.into(),
            methods::ALARM.into(),
            methods::STATUS.into(),
            methods::DEFRAGMENT.into(),
            methods::HASH.into(),
            methods::HASH_KV.into(),
            methods::MOVE_LEADER.into(),
            methods::DOWNGRADE.into(),
            methods::AUTH_DISABLE.into(),
            methods::AUTH_STATUS.into(),
            methods::AUTHENTICATE.into(),
            methods::USER_ADD.into(),
            methods::USER_GET.into(),
            methods::USER_LIST.into(),
            methods::USER_GRANT_ROLE.into(),
            methods::ROLE_ADD.into(),
            methods::ROLE_GET.into(),
            methods::ROLE_LIST.into(),
            methods::LOCK.into(),
            methods::UNLOCK.into(),
            methods::CAMPAIGN.into(),
            methods::PROCLAIM.into(),
            methods::LEADER.into(),
            methods::RESIGN.into(),
            methods::HEALTH_CHECK.into(),
            methods::HEALTH_LIST.into(),
            methods::TOP.into(),
            methods::REVISION_TIMES.into(),
        ];
        let others: [(Route, Handler); 25] = [
            (methods::SNAPSHOT.into(), Handler::PassStream),
            (methods::OBSERVE.into(), Handler::PassStream),
            (methods::HEALTH_WATCH.into(), Handler::PassStream),
            (methods::RANGE.into(), Handler::Range),
            (methods::RANGE_STREAM.into(), Handler::RangeStream),
            (methods::PUT.into(), Handler::Put),
            (methods::DELETE_RANGE.into(), Handler::Delete),
            (methods::TXN.into(), Handler::Txn),
            (methods::COMPACT.into(), Handler::Compact),
            (methods::AUTH_ENABLE.into(), Handler::Restrict),
            (methods::USER_DELETE.into(), Handler::Restrict),
            (methods::USER_CHANGE_PASSWORD.into(), Handler::Restrict),
            (methods::USER_REVOKE_ROLE.into(), Handler::Restrict),
            (methods::ROLE_DELETE.into(), Handler::Restrict),
            // A grant replaces the permission for the same range, so reading can end with it.
            (methods::ROLE_GRANT_PERMISSION.into(), Handler::Restrict),
            (methods::ROLE_REVOKE_PERMISSION.into(), Handler::Restrict),
            (methods::LEASE_REVOKE.into(), Handler::Revoke),
            (methods::LEASE_TIME_TO_LIVE.into(), Handler::TimeToLive),
            (methods::LEASE_KEEP_ALIVE.into(), Handler::KeepAlive),
            (methods::MEMBER_LIST.into(), Handler::Members),
            (methods::WATCH.into(), Handler::Watch),
            (methods::SCOPE.into(), Handler::Inspect),
            (methods::LIST.into(), Handler::Inspect),
            (methods::SIZES.into(), Handler::Inspect),
            (methods::VERSIONS.into(), Handler::Inspect),
        ];
        let passed = passed.into_iter().map(|route| (route, Handler::Pass));
        passed.chain(others).map(|(route, handler)| (route.path, (route, handler))).collect()
    });

/// What a server of gRPC says about a path that it does not know.
pub(crate) fn unknown(path: &str) -> Status {
    let (service, method) = path.trim_start_matches('/').rsplit_once('/').unwrap_or((path, ""));
    let knows_service = ROUTES.keys().any(|known| known[1..].starts_with(&format!("{service}/")));
    let text = match knows_service {
        true => format!("unknown method {method} for service {service}"),
        false => format!("unknown service {service}"),
    };
    Status::new(code::UNIMPLEMENTED, text)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use prost::Message;
    use prost_types::FileDescriptorSet;

    use super::*;

    #[test]
    fn all_methods_of_all_services_are_served() {
        let files = FileDescriptorSet::decode(quorate_proto::DESCRIPTORS).unwrap();
        let mut wanted = BTreeMap::new();
        for file in &files.file {
            for service in &file.service {
                for method in &service.method {
                    let path = format!("/{}.{}/{}", file.package(), service.name(), method.name());
                    wanted.insert(path, method.client_streaming() || method.server_streaming());
                }
            }
        }
        let served =
            ROUTES.iter().map(|(path, (_, handler))| ((*path).to_owned(), handler.is_stream()));
        assert_eq!(served.collect::<BTreeMap<_, _>>(), wanted);
    }
}
