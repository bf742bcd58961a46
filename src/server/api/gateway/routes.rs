//! The paths of the JSON gateway, and the gRPC method of each path.

use axum::response::Response;
use futures_util::future::BoxFuture;
use quorate_proto::etcdserverpb::auth_server::Auth;
use quorate_proto::etcdserverpb::cluster_server::Cluster;
use quorate_proto::etcdserverpb::kv_server::Kv;
use quorate_proto::etcdserverpb::lease_server::Lease;
use quorate_proto::etcdserverpb::maintenance_server::Maintenance;
use quorate_proto::v3electionpb::election_server::Election;
use quorate_proto::v3lockpb::lock_server::Lock;
use tonic::Status;

use super::{Call, JsonRequest, reply};
use crate::api::grpc;
#[cfg(test)]
use crate::metrics::Method;

/// How a method is called. Only these functions know the types of its messages, so the steps around them are compiled
/// once.
enum Handler {
    /// Reads the request, and begins a call whose result is its reply.
    Single(
        fn(
            &grpc::TonicRoutes,
            JsonRequest,
        ) -> Result<BoxFuture<'_, Result<Vec<u8>, Status>>, Status>,
    ),
    /// Runs a call with a stream of replies, or of the pieces of a reply.
    Stream(fn(&grpc::TonicRoutes, Call) -> BoxFuture<'_, Result<Response, Status>>),
}

impl Handler {
    async fn run(self, services: &grpc::TonicRoutes, call: Call) -> Result<Response, Status> {
        match self {
            Handler::Single(begin) => {
                let (request, body) = call.single().await?;
                let running = begin(services, request)?;
                body.discard().unless(running).await.map(reply::single)
            }
            Handler::Stream(run) => run(services, call).await,
        }
    }
}

/// `single`: a request and a reply. `long`: the same, where the reply may be long.
/// `replies`: a request and many replies. `both`: many requests and many replies.
/// `lines`: the same, where the service encodes the replies.
macro_rules! calling {
    (single $service:ident $method:path) => {
        Handler::Single(|all, request| Ok(reply::text($method(&all.$service, request.read()?))))
    };
    (long $service:ident $method:path) => {
        Handler::Stream(|all, call| {
            Box::pin(async move {
                let encoding = call.encoding;
                let (request, body) = call.single().await?;
                let (metadata, extensions, request) = request.read()?.into_parts();
                let origin = grpc::RequestContext { metadata: &metadata, extensions: &extensions };
                let serving = $method(&all.$service, origin, request);
                body.discard().unless(reply::long(all, origin, encoding, serving)).await
            })
        })
    };
    (replies $service:ident $method:path) => {
        Handler::Stream(|all, call| {
            Box::pin(async move {
                let (request, body) = call.single().await?;
                Ok(reply::stream($method(&all.$service, request.read()?), body.discard()).await)
            })
        })
    };
    (lines $service:ident $method:path) => {
        Handler::Stream(|all, call| {
            Box::pin(async move {
                let (requests, gone) = call.stream().await?;
                Ok(reply::reserved_lines($method(&all.$service, requests), gone).await)
            })
        })
    };
    (both $service:ident $method:path) => {
        Handler::Stream(|all, call| {
            Box::pin(async move {
                let (requests, gone) = call.stream().await?;
                Ok(reply::stream($method(&all.$service, requests), gone).await)
            })
        })
    };
}

macro_rules! routes {
    ($($route:ident: $($path:literal)|+ => $kind:ident $service:ident $method:path;)*) => {
        /// A method that has paths.
        #[derive(Clone, Copy, PartialEq, Eq, Debug)]
        pub enum Route {
            $($route),*
        }

        impl Route {
            /// The methods of all routes. A route has the name of its method.
            #[cfg(test)]
            const METHODS: &[Method] = &[$(Method::$route),*];

            /// The method of a path, which is the text after `/v3/`.
            pub fn of(path: &str) -> Option<Route> {
                match path {
                    $($($path)|+ => Some(Route::$route),)*
                    _ => None,
                }
            }

            /// Reads the request, calls the service, and answers with the service's response.
            pub(super) async fn run(self, services: &grpc::TonicRoutes, call: Call) -> Response {
                let calling = match self {
                    $(Route::$route => calling!($kind $service $method),)*
                };
                calling.run(services, call).await.unwrap_or_else(|status| reply::refused(&status))
            }
        }
    };
}

routes! {
    Range: "kv/range" => long kv grpc::kv::Kv::serve_range;
    Put: "kv/put" => single kv Kv::put;
    DeleteRange: "kv/deleterange" => long kv grpc::kv::Kv::serve_delete;
    Txn: "kv/txn" => long kv grpc::kv::Kv::serve_txn;
    Compact: "kv/compaction" => single kv Kv::compact;

    Watch: "watch" => lines watch grpc::watch::Watch::open_json;

    LeaseGrant: "lease/grant" => single lease Lease::lease_grant;
    LeaseRevoke: "lease/revoke" | "kv/lease/revoke" => single lease Lease::lease_revoke;
    LeaseKeepAlive: "lease/keepalive" => both lease Lease::lease_keep_alive;
    LeaseTimeToLive: "lease/timetolive" | "kv/lease/timetolive"
        => long lease grpc::lease::Lease::serve_time_to_live;
    LeaseLeases: "lease/leases" | "kv/lease/leases" => long lease grpc::lease::Lease::serve_leases;

    MemberAdd: "cluster/member/add" => single cluster Cluster::member_add;
    MemberRemove: "cluster/member/remove" => single cluster Cluster::member_remove;
    MemberUpdate: "cluster/member/update" => single cluster Cluster::member_update;
    MemberList: "cluster/member/list" => single cluster Cluster::member_list;
    MemberPromote: "cluster/member/promote" => single cluster Cluster::member_promote;

    Alarm: "maintenance/alarm" => single maintenance Maintenance::alarm;
    Status: "maintenance/status" => single maintenance Maintenance::status;
    Defragment: "maintenance/defragment" => single maintenance Maintenance::defragment;
    Hash: "maintenance/hash" => single maintenance Maintenance::hash;
    HashKv: "maintenance/hashkv" => single maintenance Maintenance::hash_kv;
    Snapshot: "maintenance/snapshot" => replies maintenance Maintenance::snapshot;
    MoveLeader: "maintenance/transfer-leadership" => single maintenance Maintenance::move_leader;
    Downgrade: "maintenance/downgrade" => single maintenance Maintenance::downgrade;

    AuthEnable: "auth/enable" => single auth Auth::auth_enable;
    AuthDisable: "auth/disable" => single auth Auth::auth_disable;
    AuthStatus: "auth/status" => single auth Auth::auth_status;
    Authenticate: "auth/authenticate" => single auth Auth::authenticate;
    UserAdd: "auth/user/add" => single auth Auth::user_add;
    UserGet: "auth/user/get" => single auth Auth::user_get;
    UserList: "auth/user/list" => single auth Auth::user_list;
    UserDelete: "auth/user/delete" => single auth Auth::user_delete;
    UserChangePassword: "auth/user/changepw" => single auth Auth::user_change_password;
    UserGrantRole: "auth/user/grant" => single auth Auth::user_grant_role;
    UserRevokeRole: "auth/user/revoke" => single auth Auth::user_revoke_role;
    RoleAdd: "auth/role/add" => single auth Auth::role_add;
    RoleGet: "auth/role/get" => single auth Auth::role_get;
    RoleList: "auth/role/list" => single auth Auth::role_list;
    RoleDelete: "auth/role/delete" => single auth Auth::role_delete;
    RoleGrantPermission: "auth/role/grant" => single auth Auth::role_grant_permission;
    RoleRevokePermission: "auth/role/revoke" => single auth Auth::role_revoke_permission;

    Lock: "lock/lock" => single lock Lock::lock;
    Unlock: "lock/unlock" => single lock Lock::unlock;

    Campaign: "election/campaign" => single election Election::campaign;
    Proclaim: "election/proclaim" => single election Election::proclaim;
    Leader: "election/leader" => single election Election::leader;
    Observe: "election/observe" => replies election Election::observe;
    Resign: "election/resign" => single election Election::resign;
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The methods that have no JSON path. They have none in etcd either.
    const GRPC_ONLY: &[Method] = &[
        Method::RangeStream,
        Method::HealthCheck,
        Method::HealthList,
        Method::HealthWatch,
        Method::Top,
        Method::Scope,
        Method::List,
        Method::Sizes,
        Method::Versions,
        Method::RevisionTimes,
    ];

    #[test]
    fn every_grpc_method_has_a_json_path() {
        let missing: Vec<Method> =
            Method::ALL.iter().copied().filter(|m| !Route::METHODS.contains(m)).collect();
        assert_eq!(missing, GRPC_ONLY, "`routes!` has no row for a method on the left");
    }
}
