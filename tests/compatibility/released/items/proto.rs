//! Pins the public items of `quorate-proto`.

use prost::DecodeError;
use quorate_proto::json::{self, Error, Input, Json, Object, Scanner};
use quorate_proto::{KeyValue, KeyValueBytes, authpb, etcdserverpb, membershippb, mvccpb, raftpb};
use tonic::Streaming;

use super::pin::*;

structs! {
    KeyValue { key: Bytes, create_revision: i64, mod_revision: i64, version: i64, value: Bytes, lease: i64 }
}

constants! {
    json::MESSAGES_MAX: usize;
    quorate_proto::DESCRIPTORS: &[u8];
    quorate_proto::PROBE_DISKS: &str;
    quorate_proto::PROBE_FAILED: &str;
    quorate_proto::CODES: [&str; 17];
}

functions! {
    json::encode(&KeyValue, &mut Vec<u8>) -> Result<(), prost::DecodeError>;
    json::decode(&[u8]) -> Result<KeyValue, Error>;
    json::decode_scanned(&[u8]) -> Result<KeyValue, Error>;
    Input::object(&mut Input, &mut KeyValue) -> Result<(), Error>;
    Input::first(&mut Input, &mut u64, u32, &str) -> Result<bool, Error>;
    Input::alone(&Input, bool, &str, &str) -> Result<(), Error>;
    Input::message(&mut Input, &mut KeyValue) -> Result<(), Error>;
    Input::list(&mut Input, fn(&mut Input) -> Result<(), Error>) -> Result<(), Error>;
    Input::boolean(&mut Input, &str) -> Result<bool, Error>;
    Input::int64(&mut Input, &str) -> Result<i64, Error>;
    Input::uint64(&mut Input, &str) -> Result<u64, Error>;
    Input::uint32(&mut Input, &str) -> Result<u32, Error>;
    Input::bytes(&mut Input, &str) -> Result<Bytes, Error>;
    Input::string(&mut Input, &str) -> Result<String, Error>;
    Input::enumeration(&mut Input, &str, &[(&str, i32)]) -> Result<Option<i32>, Error>;
    Scanner::feed(&mut Scanner, &[u8]) -> Result<Option<usize>, Error>;
    Scanner::finish(&Scanner) -> Result<(), Error>;
    Scanner::is_fresh(&Scanner) -> bool;
    Object::damaged(&mut Object, DecodeError);
    Object::boolean(&mut Object, &str, bool);
    Object::int64(&mut Object, &str, i64);
    Object::uint64(&mut Object, &str, u64);
    Object::uint32(&mut Object, &str, u32);
    Object::bytes(&mut Object, &str, &[u8]);
    Object::string(&mut Object, &str, &str);
    Object::enumeration(&mut Object, &str, &[(&str, i32)], i32);
    Object::message(&mut Object, &str, &KeyValue);
    Object::messages(&mut Object, &str, &[KeyValue]);
    Object::list_of_bytes(&mut Object, &str, &[Bytes]);
    Object::list_of_string(&mut Object, &str, &[String]);
    Object::list_of_enumeration(&mut Object, &str, &[(&str, i32)], &[i32]);
    KeyValueBytes(Bytes) -> KeyValueBytes;
    KeyValueBytes::parse(&KeyValueBytes) -> Result<KeyValue, DecodeError>;
    Json::read(&mut KeyValue, &mut Input) -> Result<(), Error>;
    mvccpb::KeyValueBytes::parse(&KeyValueBytes) -> Result<mvccpb::KeyValue, DecodeError>;
}

implements! {
    [Clone + Debug + Default + Eq + Hash + Json + prost::Message + Send + Sync + for<'a> From<&'a KeyValue>]: KeyValueBytes;
    [Clone + Eq + Hash + Json + prost::Message + Send + Sync]: KeyValue;
    [Clone + Eq + Send + Sync + std::error::Error]: Error;
    [Default + Send + Sync]: Scanner;
    [Send + Sync]: Input, Object;
}

mod of_authpb {
    use quorate_proto::authpb::*;

    use super::*;

    structs! {
        UserAddOptions { no_password: bool }
        User { name: Bytes, password: Bytes, roles: Vec<String>, options: Option<UserAddOptions> }
        Permission { perm_type: i32, key: Bytes, range_end: Bytes }
        Role { name: Bytes, key_permission: Vec<Permission> }
    }

    enumerations! {
        permission::Type { Read = 0, Write = 1, Readwrite = 2 }
    }

    implements! {
        [Clone + Debug + Default + Eq + Hash + Json + prost::Message]: User, Permission;
        [Clone + Debug + Default + Json + prost::Message + PartialEq]: Role;
        [Copy + Debug + Default + Eq + Hash + Json + prost::Message]: UserAddOptions;
        [Copy + Debug + Default + TryFrom<i32> + Hash + Ord]: permission::Type;
    }
}

mod of_etcdserverpb {
    use quorate_proto::etcdserverpb::*;

    use super::*;

    structs! {
        ResponseHeader { cluster_id: u64, member_id: u64, revision: i64, raft_term: u64, leader_id: u64 }
        RangeRequest { key: Bytes, range_end: Bytes, limit: i64, revision: i64, sort_order: i32, sort_target: i32,
            serializable: bool, keys_only: bool, count_only: bool, min_mod_revision: i64, max_mod_revision: i64,
            min_create_revision: i64, max_create_revision: i64 }
        RangeResponse { header: Option<ResponseHeader>, kvs: Vec<KeyValueBytes>, more: bool, count: i64 }
        RangeStreamResponse { range_response: Option<RangeResponse> }
        PutRequest { key: Bytes, value: Bytes, lease: i64, prev_kv: bool, ignore_value: bool, ignore_lease: bool }
        PutResponse { header: Option<ResponseHeader>, prev_kv: Option<KeyValueBytes> }
        DeleteRangeRequest { key: Bytes, range_end: Bytes, prev_kv: bool }
        DeleteRangeResponse { header: Option<ResponseHeader>, deleted: i64, prev_kvs: Vec<KeyValueBytes> }
        RequestOp { request: Option<request_op::Request> }
        ResponseOp { response: Option<response_op::Response> }
        Compare { result: i32, target: i32, key: Bytes, range_end: Bytes, target_union: Option<compare::TargetUnion> }
        TxnRequest { compare: Vec<Compare>, success: Vec<RequestOp>, failure: Vec<RequestOp> }
        TxnResponse { header: Option<ResponseHeader>, succeeded: bool, responses: Vec<ResponseOp> }
        CompactionRequest { revision: i64, physical: bool }
        WatchRequest { request_union: Option<watch_request::RequestUnion> }
        WatchCreateRequest { key: Bytes, range_end: Bytes, start_revision: i64, progress_notify: bool,
            filters: Vec<i32>, prev_kv: bool, watch_id: i64, fragment: bool }
        WatchCancelRequest { watch_id: i64 }
        WatchResponse { header: Option<ResponseHeader>, watch_id: i64, created: bool, canceled: bool,
            compact_revision: i64, cancel_reason: String, fragment: bool, events: Vec<mvccpb::Event> }
        LeaseGrantRequest { ttl: i64, id: i64 }
        LeaseGrantResponse { header: Option<ResponseHeader>, id: i64, ttl: i64, error: String }
        LeaseRevokeRequest { id: i64 }
        LeaseCheckpoint { id: i64, remaining_ttl: i64 }
        LeaseCheckpointRequest { checkpoints: Vec<LeaseCheckpoint> }
        LeaseKeepAliveRequest { id: i64 }
        LeaseKeepAliveResponse { header: Option<ResponseHeader>, id: i64, ttl: i64 }
        LeaseTimeToLiveRequest { id: i64, keys: bool }
        LeaseTimeToLiveResponse { header: Option<ResponseHeader>, id: i64, ttl: i64, granted_ttl: i64,
            keys: Vec<Bytes> }
        LeaseStatus { id: i64 }
        LeaseLeasesResponse { header: Option<ResponseHeader>, leases: Vec<LeaseStatus> }
        Member { id: u64, name: String, peer_ur_ls: Vec<String>, client_ur_ls: Vec<String>, is_learner: bool }
        MemberAddRequest { peer_ur_ls: Vec<String>, is_learner: bool }
        MemberAddResponse { header: Option<ResponseHeader>, member: Option<Member>, members: Vec<Member> }
        MemberRemoveRequest { id: u64 }
        MemberRemoveResponse { header: Option<ResponseHeader>, members: Vec<Member> }
        MemberUpdateRequest { id: u64, peer_ur_ls: Vec<String> }
        MemberUpdateResponse { header: Option<ResponseHeader>, members: Vec<Member> }
        MemberListRequest { linearizable: bool }
        MemberListResponse { header: Option<ResponseHeader>, members: Vec<Member> }
        MemberPromoteRequest { id: u64 }
        MemberPromoteResponse { header: Option<ResponseHeader>, members: Vec<Member> }
        AlarmRequest { action: i32, member_id: u64, alarm: i32 }
        AlarmMember { member_id: u64, alarm: i32 }
        AlarmResponse { header: Option<ResponseHeader>, alarms: Vec<AlarmMember> }
        StatusResponse { header: Option<ResponseHeader>, version: String, db_size: i64, leader: u64, raft_index: u64,
            raft_term: u64, raft_applied_index: u64, errors: Vec<String>, db_size_in_use: i64, is_learner: bool,
            storage_version: String, db_size_quota: i64, downgrade_info: Option<DowngradeInfo> }
        DowngradeInfo { enabled: bool, target_version: String }
        DowngradeRequest { action: i32, version: String }
        DowngradeResponse { header: Option<ResponseHeader>, version: String }
        HashResponse { header: Option<ResponseHeader>, hash: u32 }
        HashKvRequest { revision: i64 }
        HashKvResponse { header: Option<ResponseHeader>, hash: u32, compact_revision: i64, hash_revision: i64 }
        SnapshotResponse { header: Option<ResponseHeader>, remaining_bytes: u64, blob: Bytes, version: String }
        MoveLeaderRequest { target_id: u64 }
        AuthStatusResponse { header: Option<ResponseHeader>, enabled: bool, auth_revision: u64 }
        AuthenticateRequest { name: String, password: String }
        AuthenticateResponse { header: Option<ResponseHeader>, token: String }
        AuthUserAddRequest { name: String, password: String, options: Option<authpb::UserAddOptions>,
            hashed_password: String }
        AuthUserGetRequest { name: String }
        AuthUserGetResponse { header: Option<ResponseHeader>, roles: Vec<String> }
        AuthUserListResponse { header: Option<ResponseHeader>, users: Vec<String> }
        AuthUserDeleteRequest { name: String }
        AuthUserChangePasswordRequest { name: String, password: String, hashed_password: String }
        AuthUserGrantRoleRequest { user: String, role: String }
        AuthUserRevokeRoleRequest { name: String, role: String }
        AuthRoleAddRequest { name: String }
        AuthRoleGetRequest { role: String }
        AuthRoleGetResponse { header: Option<ResponseHeader>, perm: Vec<authpb::Permission> }
        AuthRoleListResponse { header: Option<ResponseHeader>, roles: Vec<String> }
        AuthRoleDeleteRequest { role: String }
        AuthRoleGrantPermissionRequest { name: String, perm: Option<authpb::Permission> }
        AuthRoleRevokePermissionRequest { role: String, key: Bytes, range_end: Bytes }
        CompactionResponse { header: Option<ResponseHeader> }
        LeaseRevokeResponse { header: Option<ResponseHeader> }
        LeaseCheckpointResponse { header: Option<ResponseHeader> }
        DefragmentResponse { header: Option<ResponseHeader> }
        MoveLeaderResponse { header: Option<ResponseHeader> }
        AuthEnableResponse { header: Option<ResponseHeader> }
        AuthDisableResponse { header: Option<ResponseHeader> }
        AuthUserAddResponse { header: Option<ResponseHeader> }
        AuthUserDeleteResponse { header: Option<ResponseHeader> }
        AuthUserChangePasswordResponse { header: Option<ResponseHeader> }
        AuthUserGrantRoleResponse { header: Option<ResponseHeader> }
        AuthUserRevokeRoleResponse { header: Option<ResponseHeader> }
        AuthRoleAddResponse { header: Option<ResponseHeader> }
        AuthRoleDeleteResponse { header: Option<ResponseHeader> }
        AuthRoleGrantPermissionResponse { header: Option<ResponseHeader> }
        AuthRoleRevokePermissionResponse { header: Option<ResponseHeader> }
        HashRequest {}
        SnapshotRequest {}
        WatchProgressRequest {}
        LeaseLeasesRequest {}
        DefragmentRequest {}
        StatusRequest {}
        AuthEnableRequest {}
        AuthDisableRequest {}
        AuthStatusRequest {}
        AuthUserListRequest {}
        AuthRoleListRequest {}
        EmptyResponse {}
        RequestHeader { id: u64, username: String, auth_revision: u64 }
        InternalRaftRequest { header: Option<RequestHeader>, id: u64, range: Option<RangeRequest>,
            put: Option<PutRequest>, delete_range: Option<DeleteRangeRequest>, txn: Option<TxnRequest>,
            compaction: Option<CompactionRequest>, lease_grant: Option<LeaseGrantRequest>,
            lease_revoke: Option<LeaseRevokeRequest>, alarm: Option<AlarmRequest>,
            lease_checkpoint: Option<LeaseCheckpointRequest>, auth_enable: Option<AuthEnableRequest>,
            auth_disable: Option<AuthDisableRequest>, auth_status: Option<AuthStatusRequest>,
            authenticate: Option<InternalAuthenticateRequest>, auth_user_add: Option<AuthUserAddRequest>,
            auth_user_delete: Option<AuthUserDeleteRequest>, auth_user_get: Option<AuthUserGetRequest>,
            auth_user_change_password: Option<AuthUserChangePasswordRequest>,
            auth_user_grant_role: Option<AuthUserGrantRoleRequest>,
            auth_user_revoke_role: Option<AuthUserRevokeRoleRequest>, auth_user_list: Option<AuthUserListRequest>,
            auth_role_list: Option<AuthRoleListRequest>, auth_role_add: Option<AuthRoleAddRequest>,
            auth_role_delete: Option<AuthRoleDeleteRequest>, auth_role_get: Option<AuthRoleGetRequest>,
            auth_role_grant_permission: Option<AuthRoleGrantPermissionRequest>,
            auth_role_revoke_permission: Option<AuthRoleRevokePermissionRequest>,
            cluster_version_set: Option<membershippb::ClusterVersionSetRequest>,
            cluster_member_attr_set: Option<membershippb::ClusterMemberAttrSetRequest>,
            downgrade_info_set: Option<membershippb::DowngradeInfoSetRequest>,
            downgrade_version_test: Option<DowngradeVersionTestRequest> }
        InternalAuthenticateRequest { name: String, password: String, simple_token: String }
        Metadata { node_id: u64, cluster_id: u64 }
        DowngradeVersionTestRequest { ver: String }
    }

    enums! {
        request_op::Request { RequestRange(RangeRequest), RequestPut(PutRequest),
            RequestDeleteRange(DeleteRangeRequest), RequestTxn(TxnRequest) }
        response_op::Response { ResponseRange(RangeResponse), ResponsePut(PutResponse),
            ResponseDeleteRange(DeleteRangeResponse), ResponseTxn(TxnResponse) }
        compare::TargetUnion { Version(i64), CreateRevision(i64), ModRevision(i64), Value(Bytes), Lease(i64) }
        watch_request::RequestUnion { CreateRequest(WatchCreateRequest), CancelRequest(WatchCancelRequest),
            ProgressRequest(WatchProgressRequest) }
    }

    enumerations! {
        AlarmType { None = 0, Nospace = 1, Corrupt = 2 }
        range_request::SortOrder { None = 0, Ascend = 1, Descend = 2 }
        range_request::SortTarget { Key = 0, Version = 1, Create = 2, Mod = 3, Value = 4 }
        compare::CompareResult { Equal = 0, Greater = 1, Less = 2, NotEqual = 3 }
        compare::CompareTarget { Version = 0, Create = 1, Mod = 2, Value = 3, Lease = 4 }
        watch_create_request::FilterType { Noput = 0, Nodelete = 1 }
        alarm_request::AlarmAction { Get = 0, Activate = 1, Deactivate = 2 }
        downgrade_request::DowngradeAction { Validate = 0, Enable = 1, Cancel = 2 }
    }

    implements! {
        [Clone + Debug + Default + Eq + Hash + Json + prost::Message]: RangeRequest, PutRequest, PutResponse,
            DeleteRangeRequest, Compare, WatchRequest, WatchCreateRequest, LeaseGrantResponse, LeaseTimeToLiveResponse,
            Member, MemberAddRequest, MemberUpdateRequest, StatusResponse, DowngradeInfo, DowngradeRequest,
            DowngradeResponse, SnapshotResponse, AuthenticateRequest, AuthenticateResponse, AuthUserAddRequest,
            AuthUserGetRequest, AuthUserGetResponse, AuthUserListResponse, AuthUserDeleteRequest,
            AuthUserChangePasswordRequest, AuthUserGrantRoleRequest, AuthUserRevokeRoleRequest, AuthRoleAddRequest,
            AuthRoleGetRequest, AuthRoleListResponse, AuthRoleDeleteRequest, AuthRoleGrantPermissionRequest,
            AuthRoleRevokePermissionRequest;
        [Clone + Debug + Default + Eq + Hash + prost::Message]: RequestHeader, InternalAuthenticateRequest,
            DowngradeVersionTestRequest;
        [Clone + Debug + Default + Json + prost::Message + PartialEq]: RangeResponse, RangeStreamResponse, DeleteRangeResponse,
            RequestOp, ResponseOp, TxnRequest, TxnResponse, WatchResponse, LeaseCheckpointRequest, LeaseLeasesResponse,
            MemberAddResponse, MemberRemoveResponse, MemberUpdateResponse, MemberListResponse, MemberPromoteResponse,
            AlarmResponse, AuthRoleGetResponse;
        [Clone + Debug + Default + prost::Message + PartialEq]: InternalRaftRequest;
        [Clone + Eq + Hash]: compare::TargetUnion, watch_request::RequestUnion;
        [Clone + PartialEq]: request_op::Request, response_op::Response;
        [Copy + Debug + Default + Eq + Hash + Json + prost::Message]: ResponseHeader, CompactionRequest, WatchCancelRequest,
            LeaseGrantRequest, LeaseRevokeRequest, LeaseCheckpoint, LeaseKeepAliveRequest, LeaseKeepAliveResponse,
            LeaseTimeToLiveRequest, LeaseStatus, MemberRemoveRequest, MemberListRequest, MemberPromoteRequest,
            AlarmRequest, AlarmMember, HashResponse, HashKvRequest, HashKvResponse, MoveLeaderRequest,
            AuthStatusResponse, CompactionResponse, LeaseRevokeResponse, LeaseCheckpointResponse, DefragmentResponse,
            MoveLeaderResponse, AuthEnableResponse, AuthDisableResponse, AuthUserAddResponse, AuthUserDeleteResponse,
            AuthUserChangePasswordResponse, AuthUserGrantRoleResponse, AuthUserRevokeRoleResponse, AuthRoleAddResponse,
            AuthRoleDeleteResponse, AuthRoleGrantPermissionResponse, AuthRoleRevokePermissionResponse, HashRequest,
            SnapshotRequest, WatchProgressRequest, LeaseLeasesRequest, DefragmentRequest, StatusRequest,
            AuthEnableRequest, AuthDisableRequest, AuthStatusRequest, AuthUserListRequest, AuthRoleListRequest,
            EmptyResponse;
        [Copy + Debug + Default + Eq + Hash + prost::Message]: Metadata;
        [Copy + Debug + Default + TryFrom<i32> + Hash + Ord]: AlarmType, range_request::SortOrder,
            range_request::SortTarget, compare::CompareResult, compare::CompareTarget, watch_create_request::FilterType,
            alarm_request::AlarmAction, downgrade_request::DowngradeAction;
    }

    constants! {
        kv_server::SERVICE_NAME: &str;
        watch_server::SERVICE_NAME: &str;
        lease_server::SERVICE_NAME: &str;
        cluster_server::SERVICE_NAME: &str;
        maintenance_server::SERVICE_NAME: &str;
        auth_server::SERVICE_NAME: &str;
    }

    services! {
        kv_client::KvClient, kv_server::KvServer, kv_server::Kv {
            type RangeStreamStream = RangeStreamResponse;
            fn range(RangeRequest) -> RangeResponse;
            fn range_stream(RangeRequest) -> Self::RangeStreamStream;
            fn put(PutRequest) -> PutResponse;
            fn delete_range(DeleteRangeRequest) -> DeleteRangeResponse;
            fn txn(TxnRequest) -> TxnResponse;
            fn compact(CompactionRequest) -> CompactionResponse;
        }
        watch_client::WatchClient, watch_server::WatchServer, watch_server::Watch {
            type WatchStream = WatchResponse;
            fn watch(Streaming<WatchRequest>) -> Self::WatchStream;
        }
        lease_client::LeaseClient, lease_server::LeaseServer, lease_server::Lease {
            type LeaseKeepAliveStream = LeaseKeepAliveResponse;
            fn lease_grant(LeaseGrantRequest) -> LeaseGrantResponse;
            fn lease_revoke(LeaseRevokeRequest) -> LeaseRevokeResponse;
            fn lease_keep_alive(Streaming<LeaseKeepAliveRequest>) -> Self::LeaseKeepAliveStream;
            fn lease_time_to_live(LeaseTimeToLiveRequest) -> LeaseTimeToLiveResponse;
            fn lease_leases(LeaseLeasesRequest) -> LeaseLeasesResponse;
        }
        cluster_client::ClusterClient, cluster_server::ClusterServer, cluster_server::Cluster {
            fn member_add(MemberAddRequest) -> MemberAddResponse;
            fn member_remove(MemberRemoveRequest) -> MemberRemoveResponse;
            fn member_update(MemberUpdateRequest) -> MemberUpdateResponse;
            fn member_list(MemberListRequest) -> MemberListResponse;
            fn member_promote(MemberPromoteRequest) -> MemberPromoteResponse;
        }
        maintenance_client::MaintenanceClient, maintenance_server::MaintenanceServer, maintenance_server::Maintenance {
            type SnapshotStream = SnapshotResponse;
            fn alarm(AlarmRequest) -> AlarmResponse;
            fn status(StatusRequest) -> StatusResponse;
            fn defragment(DefragmentRequest) -> DefragmentResponse;
            fn hash(HashRequest) -> HashResponse;
            fn hash_kv(HashKvRequest) -> HashKvResponse;
            fn snapshot(SnapshotRequest) -> Self::SnapshotStream;
            fn move_leader(MoveLeaderRequest) -> MoveLeaderResponse;
            fn downgrade(DowngradeRequest) -> DowngradeResponse;
        }
        auth_client::AuthClient, auth_server::AuthServer, auth_server::Auth {
            fn auth_enable(AuthEnableRequest) -> AuthEnableResponse;
            fn auth_disable(AuthDisableRequest) -> AuthDisableResponse;
            fn auth_status(AuthStatusRequest) -> AuthStatusResponse;
            fn authenticate(AuthenticateRequest) -> AuthenticateResponse;
            fn user_add(AuthUserAddRequest) -> AuthUserAddResponse;
            fn user_get(AuthUserGetRequest) -> AuthUserGetResponse;
            fn user_list(AuthUserListRequest) -> AuthUserListResponse;
            fn user_delete(AuthUserDeleteRequest) -> AuthUserDeleteResponse;
            fn user_change_password(AuthUserChangePasswordRequest) -> AuthUserChangePasswordResponse;
            fn user_grant_role(AuthUserGrantRoleRequest) -> AuthUserGrantRoleResponse;
            fn user_revoke_role(AuthUserRevokeRoleRequest) -> AuthUserRevokeRoleResponse;
            fn role_add(AuthRoleAddRequest) -> AuthRoleAddResponse;
            fn role_get(AuthRoleGetRequest) -> AuthRoleGetResponse;
            fn role_list(AuthRoleListRequest) -> AuthRoleListResponse;
            fn role_delete(AuthRoleDeleteRequest) -> AuthRoleDeleteResponse;
            fn role_grant_permission(AuthRoleGrantPermissionRequest) -> AuthRoleGrantPermissionResponse;
            fn role_revoke_permission(AuthRoleRevokePermissionRequest) -> AuthRoleRevokePermissionResponse;
        }
    }
}

mod of_health {
    use quorate_proto::health::*;

    use super::*;

    structs! {
        HealthCheckRequest { service: String }
        HealthCheckResponse { status: i32 }
        HealthListRequest {}
        HealthListResponse { statuses: ::std::collections::HashMap<String, HealthCheckResponse> }
    }

    enumerations! {
        health_check_response::ServingStatus { Unknown = 0, Serving = 1, NotServing = 2, ServiceUnknown = 3 }
    }

    implements! {
        [Clone + Debug + Default + Eq + Hash + prost::Message]: HealthCheckRequest;
        [Clone + Debug + Default + prost::Message + PartialEq]: HealthListResponse;
        [Copy + Debug + Default + Eq + Hash + prost::Message]: HealthCheckResponse, HealthListRequest;
        [Copy + Debug + Default + TryFrom<i32> + Hash + Ord]: health_check_response::ServingStatus;
    }

    constants! {
        health_server::SERVICE_NAME: &str;
    }

    services! {
        health_client::HealthClient, health_server::HealthServer, health_server::Health {
            type WatchStream = HealthCheckResponse;
            fn check(HealthCheckRequest) -> HealthCheckResponse;
            fn list(HealthListRequest) -> HealthListResponse;
            fn watch(HealthCheckRequest) -> Self::WatchStream;
        }
    }
}

mod of_leasepb {
    use quorate_proto::leasepb::*;

    use super::*;

    structs! {
        Lease { id: i64, ttl: i64, remaining_ttl: i64 }
        LeaseInternalRequest { lease_time_to_live_request: Option<etcdserverpb::LeaseTimeToLiveRequest> }
        LeaseInternalResponse { lease_time_to_live_response: Option<etcdserverpb::LeaseTimeToLiveResponse> }
    }

    implements! {
        [Clone + Debug + Default + Eq + Hash + prost::Message]: LeaseInternalResponse;
        [Copy + Debug + Default + Eq + Hash + prost::Message]: Lease, LeaseInternalRequest;
    }
}

mod of_membershippb {
    use quorate_proto::membershippb::*;

    use super::*;

    structs! {
        RaftAttributes { peer_urls: Vec<String>, is_learner: bool }
        Attributes { name: String, client_urls: Vec<String> }
        Member { id: u64, raft_attributes: Option<RaftAttributes>, member_attributes: Option<Attributes> }
        ClusterVersionSetRequest { ver: String }
        ClusterMemberAttrSetRequest { member_id: u64, member_attributes: Option<Attributes> }
        DowngradeInfoSetRequest { enabled: bool, ver: String }
    }

    implements! {
        [Clone + Debug + Default + Eq + Hash + prost::Message]: RaftAttributes, Attributes, Member, ClusterVersionSetRequest,
            ClusterMemberAttrSetRequest, DowngradeInfoSetRequest;
    }
}

mod of_mvccpb {
    use quorate_proto::mvccpb::*;

    use super::*;

    structs! {
        Event { r#type: i32, kv: Option<KeyValueBytes>, prev_kv: Option<KeyValueBytes> }
    }

    enumerations! {
        event::EventType { Put = 0, Delete = 1 }
    }

    implements! {
        [Clone + Debug + Default + Eq + Hash + Json + prost::Message]: Event;
        [Copy + Debug + Default + TryFrom<i32> + Hash + Ord]: event::EventType;
    }
}

mod of_raftpb {
    use quorate_proto::raftpb::*;

    use super::*;

    structs! {
        Entry { r#type: i32, term: u64, index: u64, data: Bytes }
        ConfState { voters: Vec<u64>, learners: Vec<u64>, voters_outgoing: Vec<u64>, learners_next: Vec<u64>,
            auto_leave: bool }
        SnapshotMetadata { conf_state: Option<ConfState>, index: u64, term: u64 }
        Snapshot { data: Bytes, metadata: Option<SnapshotMetadata> }
        HardState { term: u64, vote: u64, commit: u64 }
        ConfChange { id: u64, r#type: i32, node_id: u64, context: Bytes }
        Message { r#type: u32, to: u64, from: u64, term: u64, log_term: u64, index: u64, entries: Vec<Entry>,
            commit: u64, snapshot: Option<Snapshot>, reject: bool, reject_hint: u64, context: Bytes }
    }

    enumerations! {
        EntryType { EntryNormal = 0, EntryConfChange = 1, EntryConfChangeV2 = 2 }
        ConfChangeType { AddNode = 0, RemoveNode = 1, UpdateNode = 2, AddLearnerNode = 3 }
    }

    implements! {
        [Clone + Debug + Default + Eq + Hash + prost::Message]: Entry, ConfState, SnapshotMetadata, Snapshot, ConfChange;
        [Clone + Debug + Default + prost::Message + PartialEq]: Message;
        [Copy + Debug + Default + Eq + Hash + prost::Message]: HardState;
        [Copy + Debug + Default + TryFrom<i32> + Hash + Ord]: EntryType, ConfChangeType;
    }
}

mod of_snappb {
    use quorate_proto::snappb::*;

    use super::*;

    structs! {
        Snapshot { crc: Option<u32>, data: Option<Bytes> }
    }

    implements! {
        [Clone + Debug + Default + Eq + Hash + prost::Message]: Snapshot;
    }
}

mod of_v3electionpb {
    use quorate_proto::v3electionpb::*;

    use super::*;

    structs! {
        CampaignRequest { name: Bytes, lease: i64, value: Bytes }
        CampaignResponse { header: Option<etcdserverpb::ResponseHeader>, leader: Option<LeaderKey> }
        LeaderKey { name: Bytes, key: Bytes, rev: i64, lease: i64 }
        LeaderRequest { name: Bytes }
        LeaderResponse { header: Option<etcdserverpb::ResponseHeader>, kv: Option<KeyValueBytes> }
        ProclaimRequest { leader: Option<LeaderKey>, value: Bytes }
        ProclaimResponse { header: Option<etcdserverpb::ResponseHeader> }
        ResignRequest { leader: Option<LeaderKey> }
        ResignResponse { header: Option<etcdserverpb::ResponseHeader> }
    }

    implements! {
        [Clone + Debug + Default + Eq + Hash + Json + prost::Message]: CampaignRequest, CampaignResponse, LeaderKey,
            LeaderRequest, LeaderResponse, ProclaimRequest, ResignRequest;
        [Copy + Debug + Default + Eq + Hash + Json + prost::Message]: ProclaimResponse, ResignResponse;
    }

    constants! {
        election_server::SERVICE_NAME: &str;
    }

    services! {
        election_client::ElectionClient, election_server::ElectionServer, election_server::Election {
            type ObserveStream = LeaderResponse;
            fn campaign(CampaignRequest) -> CampaignResponse;
            fn proclaim(ProclaimRequest) -> ProclaimResponse;
            fn leader(LeaderRequest) -> LeaderResponse;
            fn observe(LeaderRequest) -> Self::ObserveStream;
            fn resign(ResignRequest) -> ResignResponse;
        }
    }
}

mod of_v3lockpb {
    use quorate_proto::v3lockpb::*;

    use super::*;

    structs! {
        LockRequest { name: Bytes, lease: i64 }
        LockResponse { header: Option<etcdserverpb::ResponseHeader>, key: Bytes }
        UnlockRequest { key: Bytes }
        UnlockResponse { header: Option<etcdserverpb::ResponseHeader> }
    }

    implements! {
        [Clone + Debug + Default + Eq + Hash + Json + prost::Message]: LockRequest, LockResponse, UnlockRequest;
        [Copy + Debug + Default + Eq + Hash + Json + prost::Message]: UnlockResponse;
    }

    constants! {
        lock_server::SERVICE_NAME: &str;
    }

    services! {
        lock_client::LockClient, lock_server::LockServer, lock_server::Lock {
            fn lock(LockRequest) -> LockResponse;
            fn unlock(UnlockRequest) -> UnlockResponse;
        }
    }
}

mod of_walpb {
    use quorate_proto::walpb::*;

    use super::*;

    structs! {
        Record { r#type: Option<i64>, crc: Option<u32>, data: Option<Bytes> }
        Snapshot { index: Option<u64>, term: Option<u64>, conf_state: Option<raftpb::ConfState> }
        Metadata { node_id: Option<u64>, cluster_id: Option<u64> }
    }

    implements! {
        [Clone + Debug + Default + Eq + Hash + prost::Message]: Record, Snapshot;
        [Copy + Debug + Default + Eq + Hash + prost::Message]: Metadata;
    }
}
