//! The methods of etcd's v3 API and of Quorate's own service, each with its path and messages.

use std::marker::PhantomData;

use quorate_proto::{etcdserverpb as pb, health, quoratepb, v3electionpb, v3lockpb};

/// A method of a service that takes `Q` and answers `R`, once or as streams.
pub struct Method<Q, R> {
    pub(super) path: &'static str,
    /// Whether a second execution changes nothing, so that another server can be asked after a failure.
    pub(super) repeatable: bool,
    messages: PhantomData<fn(Q) -> R>,
}

impl<Q, R> Clone for Method<Q, R> {
    fn clone(&self) -> Self {
        *self
    }
}

impl<Q, R> Copy for Method<Q, R> {}

impl<Q, R> Method<Q, R> {
    /// A method that changes something. `path` is `/package.Service/Method`.
    pub const fn new(path: &'static str) -> Self {
        Method { path, repeatable: false, messages: PhantomData }
    }

    /// A method that only reads.
    pub const fn reading(path: &'static str) -> Self {
        Method { path, repeatable: true, messages: PhantomData }
    }

    pub fn path(self) -> &'static str {
        self.path
    }
}

macro_rules! methods {
    ($($name:ident: $request:ty => $reply:ty, $kind:ident($path:literal);)*) => {
        $(pub const $name: Method<$request, $reply> = Method::$kind($path);)*

        /// The path and the types of all methods.
        #[cfg(test)]
        fn all() -> Vec<(&'static str, [&'static str; 2])> {
            use std::any::type_name;
            vec![$(($path, [type_name::<$request>(), type_name::<$reply>()])),*]
        }
    };
}

methods! {
    RANGE: pb::RangeRequest => pb::RangeResponse, reading("/etcdserverpb.KV/Range");
    RANGE_STREAM: pb::RangeRequest => pb::RangeStreamResponse, reading("/etcdserverpb.KV/RangeStream");
    PUT: pb::PutRequest => pb::PutResponse, new("/etcdserverpb.KV/Put");
    DELETE_RANGE: pb::DeleteRangeRequest => pb::DeleteRangeResponse, new("/etcdserverpb.KV/DeleteRange");
    TXN: pb::TxnRequest => pb::TxnResponse, new("/etcdserverpb.KV/Txn");
    COMPACT: pb::CompactionRequest => pb::CompactionResponse, new("/etcdserverpb.KV/Compact");
    WATCH: pb::WatchRequest => pb::WatchResponse, reading("/etcdserverpb.Watch/Watch");
    LEASE_GRANT: pb::LeaseGrantRequest => pb::LeaseGrantResponse, new("/etcdserverpb.Lease/LeaseGrant");
    LEASE_REVOKE: pb::LeaseRevokeRequest => pb::LeaseRevokeResponse, new("/etcdserverpb.Lease/LeaseRevoke");
    LEASE_KEEP_ALIVE: pb::LeaseKeepAliveRequest => pb::LeaseKeepAliveResponse, reading("/etcdserverpb.Lease/LeaseKeepAlive");
    LEASE_TIME_TO_LIVE: pb::LeaseTimeToLiveRequest => pb::LeaseTimeToLiveResponse, reading("/etcdserverpb.Lease/LeaseTimeToLive");
    LEASE_LEASES: pb::LeaseLeasesRequest => pb::LeaseLeasesResponse, reading("/etcdserverpb.Lease/LeaseLeases");
    MEMBER_ADD: pb::MemberAddRequest => pb::MemberAddResponse, new("/etcdserverpb.Cluster/MemberAdd");
    MEMBER_REMOVE: pb::MemberRemoveRequest => pb::MemberRemoveResponse, new("/etcdserverpb.Cluster/MemberRemove");
    MEMBER_UPDATE: pb::MemberUpdateRequest => pb::MemberUpdateResponse, new("/etcdserverpb.Cluster/MemberUpdate");
    MEMBER_LIST: pb::MemberListRequest => pb::MemberListResponse, reading("/etcdserverpb.Cluster/MemberList");
    MEMBER_PROMOTE: pb::MemberPromoteRequest => pb::MemberPromoteResponse, new("/etcdserverpb.Cluster/MemberPromote");
    ALARM: pb::AlarmRequest => pb::AlarmResponse, new("/etcdserverpb.Maintenance/Alarm");
    STATUS: pb::StatusRequest => pb::StatusResponse, reading("/etcdserverpb.Maintenance/Status");
    DEFRAGMENT: pb::DefragmentRequest => pb::DefragmentResponse, new("/etcdserverpb.Maintenance/Defragment");
    HASH: pb::HashRequest => pb::HashResponse, reading("/etcdserverpb.Maintenance/Hash");
    HASH_KV: pb::HashKvRequest => pb::HashKvResponse, reading("/etcdserverpb.Maintenance/HashKV");
    SNAPSHOT: pb::SnapshotRequest => pb::SnapshotResponse, reading("/etcdserverpb.Maintenance/Snapshot");
    MOVE_LEADER: pb::MoveLeaderRequest => pb::MoveLeaderResponse, new("/etcdserverpb.Maintenance/MoveLeader");
    DOWNGRADE: pb::DowngradeRequest => pb::DowngradeResponse, new("/etcdserverpb.Maintenance/Downgrade");
    AUTH_ENABLE: pb::AuthEnableRequest => pb::AuthEnableResponse, new("/etcdserverpb.Auth/AuthEnable");
    AUTH_DISABLE: pb::AuthDisableRequest => pb::AuthDisableResponse, new("/etcdserverpb.Auth/AuthDisable");
    AUTH_STATUS: pb::AuthStatusRequest => pb::AuthStatusResponse, reading("/etcdserverpb.Auth/AuthStatus");
    AUTHENTICATE: pb::AuthenticateRequest => pb::AuthenticateResponse, new("/etcdserverpb.Auth/Authenticate");
    USER_ADD: pb::AuthUserAddRequest => pb::AuthUserAddResponse, new("/etcdserverpb.Auth/UserAdd");
    USER_GET: pb::AuthUserGetRequest => pb::AuthUserGetResponse, reading("/etcdserverpb.Auth/UserGet");
    USER_LIST: pb::AuthUserListRequest => pb::AuthUserListResponse, reading("/etcdserverpb.Auth/UserList");
    USER_DELETE: pb::AuthUserDeleteRequest => pb::AuthUserDeleteResponse, new("/etcdserverpb.Auth/UserDelete");
    USER_CHANGE_PASSWORD: pb::AuthUserChangePasswordRequest => pb::AuthUserChangePasswordResponse, new("/etcdserverpb.Auth/UserChangePassword");
    USER_GRANT_ROLE: pb::AuthUserGrantRoleRequest => pb::AuthUserGrantRoleResponse, new("/etcdserverpb.Auth/UserGrantRole");
    USER_REVOKE_ROLE: pb::AuthUserRevokeRoleRequest => pb::AuthUserRevokeRoleResponse, new("/etcdserverpb.Auth/UserRevokeRole");
    ROLE_ADD: pb::AuthRoleAddRequest => pb::AuthRoleAddResponse, new("/etcdserverpb.Auth/RoleAdd");
    ROLE_GET: pb::AuthRoleGetRequest => pb::AuthRoleGetResponse, reading("/etcdserverpb.Auth/RoleGet");
    ROLE_LIST: pb::AuthRoleListRequest => pb::AuthRoleListResponse, reading("/etcdserverpb.Auth/RoleList");
    ROLE_DELETE: pb::AuthRoleDeleteRequest => pb::AuthRoleDeleteResponse, new("/etcdserverpb.Auth/RoleDelete");
    ROLE_GRANT_PERMISSION: pb::AuthRoleGrantPermissionRequest => pb::AuthRoleGrantPermissionResponse, new("/etcdserverpb.Auth/RoleGrantPermission");
    ROLE_REVOKE_PERMISSION: pb::AuthRoleRevokePermissionRequest => pb::AuthRoleRevokePermissionResponse, new("/etcdserverpb.Auth/RoleRevokePermission");
    LOCK: v3lockpb::LockRequest => v3lockpb::LockResponse, new("/v3lockpb.Lock/Lock");
    UNLOCK: v3lockpb::UnlockRequest => v3lockpb::UnlockResponse, new("/v3lockpb.Lock/Unlock");
    CAMPAIGN: v3electionpb::CampaignRequest => v3electionpb::CampaignResponse, new("/v3electionpb.Election/Campaign");
    PROCLAIM: v3electionpb::ProclaimRequest => v3electionpb::ProclaimResponse, new("/v3electionpb.Election/Proclaim");
    LEADER: v3electionpb::LeaderRequest => v3electionpb::LeaderResponse, reading("/v3electionpb.Election/Leader");
    OBSERVE: v3electionpb::LeaderRequest => v3electionpb::LeaderResponse, reading("/v3electionpb.Election/Observe");
    RESIGN: v3electionpb::ResignRequest => v3electionpb::ResignResponse, new("/v3electionpb.Election/Resign");
    HEALTH_CHECK: health::HealthCheckRequest => health::HealthCheckResponse, reading("/grpc.health.v1.Health/Check");
    HEALTH_LIST: health::HealthListRequest => health::HealthListResponse, reading("/grpc.health.v1.Health/List");
    HEALTH_WATCH: health::HealthCheckRequest => health::HealthCheckResponse, reading("/grpc.health.v1.Health/Watch");
    TOP: quoratepb::TopRequest => quoratepb::TopResponse, reading("/quoratepb.Admin/Top");
    SCOPE: quoratepb::ScopeRequest => quoratepb::ScopeResponse, reading("/quoratepb.Inspect/Scope");
    LIST: quoratepb::ListRequest => quoratepb::ListResponse, reading("/quoratepb.Inspect/List");
    SIZES: quoratepb::SizesRequest => quoratepb::SizesResponse, reading("/quoratepb.Inspect/Sizes");
    VERSIONS: quoratepb::VersionsRequest => quoratepb::VersionsResponse, reading("/quoratepb.Inspect/Versions");
    REVISION_TIMES: quoratepb::RevisionTimesRequest => quoratepb::RevisionTimesResponse, reading("/quoratepb.Times/RevisionTimes");
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use prost::Message;
    use prost_types::FileDescriptorSet;

    use super::*;

    /// The last part of a type's name, in Rust or protobuf. Rust has `HashKvRequest` for `HashKVRequest`.
    fn plain(name: &str) -> String {
        name.rsplit(['.', ':']).next().unwrap().to_lowercase()
    }

    #[test]
    fn methods_are_those_of_the_services() {
        let files = FileDescriptorSet::decode(quorate_proto::DESCRIPTORS).unwrap();
        let mut wanted = BTreeMap::new();
        for file in &files.file {
            for service in &file.service {
                for method in &service.method {
                    let path = format!("/{}.{}/{}", file.package(), service.name(), method.name());
                    wanted.insert(path, [method.input_type(), method.output_type()].map(plain));
                }
            }
        }
        let here = all().into_iter().map(|(path, types)| (path.to_owned(), types.map(plain)));
        assert_eq!(here.collect::<BTreeMap<_, _>>(), wanted);
    }
}
