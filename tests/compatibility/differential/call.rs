//! Represents every unary call as data, so that it can be recorded, replayed, minimised and
//! printed.

use prost::Message;
use prost::encoding::{WireType, decode_key, decode_varint, encode_key, encode_varint};
use quorate_proto::etcdserverpb as pb;
use quorate_proto::etcdserverpb::compare::TargetUnion;
use quorate_proto::etcdserverpb::request_op::Request as Op;
use quorate_proto::{v3electionpb as election, v3lockpb as lock};
use tonic::metadata::{Ascii, MetadataValue};
use tonic::transport::Channel;
use tonic::{Request, Response, Status};

use crate::kit::server::{Api, GrpcError, said};

pub type Token = MetadataValue<Ascii>;

/// A reply, or the text and code of a refusal.
pub type Answer = Result<Reply, GrpcError>;

macro_rules! calls {
    ($($name:ident: $client:ident.$method:ident($request:ty) -> $reply:ty;)*) => {
        #[derive(Clone, PartialEq, Debug)]
        pub enum Call {
            $($name($request),)*
        }

        #[derive(Clone, PartialEq, Debug)]
        pub enum Reply {
            $($name($reply),)*
            /// The answer to a request for a watcher.
            Watch(pb::WatchResponse),
        }

        impl Call {
            pub fn name(&self) -> &'static str {
                match self {
                    $(Call::$name(_) => stringify!($name),)*
                }
            }

            /// The same call without a part of the request, for each of its parts.
            pub fn simpler(&self) -> Vec<Call> {
                match self {
                    $(Call::$name(request) => {
                        let shorter = shorter(&request.encode_to_vec()).into_iter();
                        let read = shorter.filter_map(|bytes| <$request>::decode(&bytes[..]).ok());
                        read.filter(|simpler| simpler != request).map(Call::$name).collect()
                    })*
                }
            }
        }

        impl Reply {
            pub fn header(&mut self) -> &mut Option<pb::ResponseHeader> {
                match self {
                    $(Reply::$name(reply) => &mut reply.header,)*
                    Reply::Watch(reply) => &mut reply.header,
                }
            }
        }

        impl Clients {
            pub async fn call(&self, call: Call, token: Option<Token>) -> Answer {
                match call {
                    $(Call::$name(message) => {
                        let request = with_token(message, token);
                        let answer = self.$client.clone().$method(request).await;
                        answer.map(|reply| Reply::$name(reply.into_inner())).map_err(said)
                    })*
                }
            }
        }
    };
}

calls! {
    Range: kv.range(pb::RangeRequest) -> pb::RangeResponse;
    RangeStream: whole.range_stream(pb::RangeRequest) -> pb::RangeResponse;
    Put: kv.put(pb::PutRequest) -> pb::PutResponse;
    Delete: kv.delete_range(pb::DeleteRangeRequest) -> pb::DeleteRangeResponse;
    Txn: kv.txn(pb::TxnRequest) -> pb::TxnResponse;
    Compact: kv.compact(pb::CompactionRequest) -> pb::CompactionResponse;
    Grant: lease.lease_grant(pb::LeaseGrantRequest) -> pb::LeaseGrantResponse;
    GrantAny: whole.grant_any(pb::LeaseGrantRequest) -> pb::LeaseGrantResponse;
    Revoke: lease.lease_revoke(pb::LeaseRevokeRequest) -> pb::LeaseRevokeResponse;
    KeepAlive: whole.keep_alive(pb::LeaseKeepAliveRequest) -> pb::LeaseKeepAliveResponse;
    TimeToLive: lease.lease_time_to_live(pb::LeaseTimeToLiveRequest) -> pb::LeaseTimeToLiveResponse;
    Leases: lease.lease_leases(pb::LeaseLeasesRequest) -> pb::LeaseLeasesResponse;
    MemberAdd: cluster.member_add(pb::MemberAddRequest) -> pb::MemberAddResponse;
    MemberRemove: cluster.member_remove(pb::MemberRemoveRequest) -> pb::MemberRemoveResponse;
    MemberUpdate: cluster.member_update(pb::MemberUpdateRequest) -> pb::MemberUpdateResponse;
    MemberPromote: cluster.member_promote(pb::MemberPromoteRequest) -> pb::MemberPromoteResponse;
    MemberList: cluster.member_list(pb::MemberListRequest) -> pb::MemberListResponse;
    Alarm: maintenance.alarm(pb::AlarmRequest) -> pb::AlarmResponse;
    Status: maintenance.status(pb::StatusRequest) -> pb::StatusResponse;
    Defragment: maintenance.defragment(pb::DefragmentRequest) -> pb::DefragmentResponse;
    HashKv: maintenance.hash_kv(pb::HashKvRequest) -> pb::HashKvResponse;
    MoveLeader: maintenance.move_leader(pb::MoveLeaderRequest) -> pb::MoveLeaderResponse;
    AuthEnable: auth.auth_enable(pb::AuthEnableRequest) -> pb::AuthEnableResponse;
    AuthStatus: auth.auth_status(pb::AuthStatusRequest) -> pb::AuthStatusResponse;
    AuthDisable: auth.auth_disable(pb::AuthDisableRequest) -> pb::AuthDisableResponse;
    Authenticate: auth.authenticate(pb::AuthenticateRequest) -> pb::AuthenticateResponse;
    UserAdd: auth.user_add(pb::AuthUserAddRequest) -> pb::AuthUserAddResponse;
    UserGet: auth.user_get(pb::AuthUserGetRequest) -> pb::AuthUserGetResponse;
    UserList: auth.user_list(pb::AuthUserListRequest) -> pb::AuthUserListResponse;
    UserDelete: auth.user_delete(pb::AuthUserDeleteRequest) -> pb::AuthUserDeleteResponse;
    UserChangePassword: auth.user_change_password(pb::AuthUserChangePasswordRequest)
        -> pb::AuthUserChangePasswordResponse;
    UserGrantRole: auth.user_grant_role(pb::AuthUserGrantRoleRequest)
        -> pb::AuthUserGrantRoleResponse;
    UserRevokeRole: auth.user_revoke_role(pb::AuthUserRevokeRoleRequest)
        -> pb::AuthUserRevokeRoleResponse;
    RoleAdd: auth.role_add(pb::AuthRoleAddRequest) -> pb::AuthRoleAddResponse;
    RoleGet: auth.role_get(pb::AuthRoleGetRequest) -> pb::AuthRoleGetResponse;
    RoleList: auth.role_list(pb::AuthRoleListRequest) -> pb::AuthRoleListResponse;
    RoleDelete: auth.role_delete(pb::AuthRoleDeleteRequest) -> pb::AuthRoleDeleteResponse;
    RoleGrantPermission: auth.role_grant_permission(pb::AuthRoleGrantPermissionRequest)
        -> pb::AuthRoleGrantPermissionResponse;
    RoleRevokePermission: auth.role_revoke_permission(pb::AuthRoleRevokePermissionRequest)
        -> pb::AuthRoleRevokePermissionResponse;
    Lock: lock.lock(lock::LockRequest) -> lock::LockResponse;
    Unlock: lock.unlock(lock::UnlockRequest) -> lock::UnlockResponse;
    Campaign: election.campaign(election::CampaignRequest) -> election::CampaignResponse;
    Proclaim: election.proclaim(election::ProclaimRequest) -> election::ProclaimResponse;
    Leader: election.leader(election::LeaderRequest) -> election::LeaderResponse;
    Resign: election.resign(election::ResignRequest) -> election::ResignResponse;
}

impl Call {
    /// Whether the call changes nothing, so that several such calls can run at once.
    pub fn reads(&self) -> bool {
        matches!(
            self,
            Call::Range(_)
                | Call::RangeStream(_)
                | Call::KeepAlive(_)
                | Call::TimeToLive(_)
                | Call::Leases(_)
                | Call::MemberList(_)
                | Call::Status(_)
                | Call::HashKv(_)
                | Call::AuthStatus(_)
                | Call::UserGet(_)
                | Call::UserList(_)
                | Call::RoleGet(_)
                | Call::RoleList(_)
                | Call::Leader(_)
        )
    }

    /// Whether the call concerns a lock or an election.
    pub fn locks(&self) -> bool {
        matches!(
            self,
            Call::Lock(_)
                | Call::Unlock(_)
                | Call::Campaign(_)
                | Call::Proclaim(_)
                | Call::Resign(_)
        )
    }

    /// Shows `change` each revision that the request names.
    pub fn revisions(&mut self, change: &mut impl FnMut(&mut i64)) {
        match self {
            Call::Range(request) | Call::RangeStream(request) => range_revisions(request, change),
            Call::Txn(request) => txn_revisions(request, change),
            Call::Compact(request) => change(&mut request.revision),
            Call::HashKv(request) => change(&mut request.revision),
            Call::Proclaim(election::ProclaimRequest { leader: Some(leader), .. })
            | Call::Resign(election::ResignRequest { leader: Some(leader) }) => {
                change(&mut leader.rev);
            }
            _ => {}
        }
    }

    /// The member that the request names.
    pub fn member(&mut self) -> Option<&mut u64> {
        match self {
            Call::MemberRemove(request) => Some(&mut request.id),
            Call::MemberUpdate(request) => Some(&mut request.id),
            Call::MemberPromote(request) => Some(&mut request.id),
            Call::MoveLeader(request) => Some(&mut request.target_id),
            Call::Alarm(request) => Some(&mut request.member_id),
            _ => None,
        }
    }
}

fn range_revisions(request: &mut pb::RangeRequest, change: &mut impl FnMut(&mut i64)) {
    change(&mut request.revision);
    change(&mut request.min_mod_revision);
    change(&mut request.max_mod_revision);
    change(&mut request.min_create_revision);
    change(&mut request.max_create_revision);
}

fn txn_revisions(request: &mut pb::TxnRequest, change: &mut impl FnMut(&mut i64)) {
    for compare in &mut request.compare {
        if let Some(TargetUnion::CreateRevision(revision) | TargetUnion::ModRevision(revision)) =
            &mut compare.target_union
        {
            change(revision);
        }
    }
    for op in request.success.iter_mut().chain(&mut request.failure) {
        match &mut op.request {
            Some(Op::RequestRange(request)) => range_revisions(request, change),
            Some(Op::RequestTxn(request)) => txn_revisions(request, change),
            _ => {}
        }
    }
}

/// The encoding of a message without one field, for each of its fields; then without one within
/// them.
fn shorter(message: &[u8]) -> Vec<Vec<u8>> {
    let Some(fields) = fields(message) else { return Vec::new() };
    let mut found = Vec::new();
    for field in &fields {
        found.push([&message[..field.from], &message[field.to..]].concat());
    }
    for field in fields.iter().filter(|field| field.delimited) {
        let content = &message[field.content..field.to];
        let mut inner = shorter(content);
        // A large value is not a message, or at least not a relevant one.
        if content.len() > 1 && inner.is_empty() {
            inner.push(content[..1].to_vec());
        }
        for inner in inner {
            let mut whole = message[..field.from].to_vec();
            encode_key(field.tag, WireType::LengthDelimited, &mut whole);
            encode_varint(inner.len() as u64, &mut whole);
            whole.extend_from_slice(&inner);
            whole.extend_from_slice(&message[field.to..]);
            found.push(whole);
        }
    }
    found
}

struct Field {
    tag: u32,
    from: usize,
    content: usize,
    to: usize,
    delimited: bool,
}

/// The fields of a message; `None` if these bytes are not a message.
fn fields(message: &[u8]) -> Option<Vec<Field>> {
    let mut rest = message;
    let mut fields = Vec::new();
    while !rest.is_empty() {
        let from = message.len() - rest.len();
        let (tag, wire_type) = decode_key(&mut rest).ok()?;
        let delimited = wire_type == WireType::LengthDelimited;
        let content = match wire_type {
            WireType::Varint => {
                let content = message.len() - rest.len();
                decode_varint(&mut rest).ok()?;
                content
            }
            WireType::LengthDelimited => {
                let len = usize::try_from(decode_varint(&mut rest).ok()?).ok()?;
                let content = message.len() - rest.len();
                rest = rest.get(len..)?;
                content
            }
            // No request has other kinds of fields.
            _ => return None,
        };
        fields.push(Field { tag, from, content, to: message.len() - rest.len(), delimited });
    }
    Some(fields)
}

fn with_token<T>(message: T, token: Option<Token>) -> Request<T> {
    let mut request = Request::new(message);
    if let Some(token) = token {
        request.metadata_mut().insert("token", token);
    }
    request
}

/// The services of one member.
#[derive(Clone)]
pub struct Clients {
    kv: pb::kv_client::KvClient<Channel>,
    lease: pb::lease_client::LeaseClient<Channel>,
    cluster: pb::cluster_client::ClusterClient<Channel>,
    maintenance: pb::maintenance_client::MaintenanceClient<Channel>,
    auth: pb::auth_client::AuthClient<Channel>,
    lock: lock::lock_client::LockClient<Channel>,
    election: election::election_client::ElectionClient<Channel>,
    whole: Whole,
}

impl Clients {
    pub fn new(api: Api) -> Clients {
        Clients {
            kv: api.kv.clone(),
            lease: api.lease.clone(),
            cluster: api.cluster.clone(),
            maintenance: api.maintenance.clone(),
            auth: api.auth.clone(),
            lock: lock::lock_client::LockClient::new(api.channel.clone()),
            election: election::election_client::ElectionClient::new(api.channel.clone()),
            whole: Whole { api },
        }
    }
}

/// Calls that take several messages, in the form of ordinary calls.
#[derive(Clone)]
struct Whole {
    api: Api,
}

impl Whole {
    async fn keep_alive(
        &mut self,
        request: Request<pb::LeaseKeepAliveRequest>,
    ) -> Result<Response<pb::LeaseKeepAliveResponse>, Status> {
        let request = request.map(|message| tokio_stream::iter([message]));
        let mut replies = self.api.lease.lease_keep_alive(request).await?.into_inner();
        let reply = replies.message().await?;
        reply.map(Response::new).ok_or_else(|| Status::unknown("the stream ended without a reply"))
    }

    /// A lease whose id the member chooses, which is no number that the members have in common. So
    /// it is revoked at once, and the reply tells 1 for an id that can be used.
    async fn grant_any(
        &mut self,
        request: Request<pb::LeaseGrantRequest>,
    ) -> Result<Response<pb::LeaseGrantResponse>, Status> {
        let metadata = request.metadata().clone();
        let message = pb::LeaseGrantRequest { id: 0, ..*request.get_ref() };
        let again = Request::from_parts(metadata.clone(), Default::default(), message);
        let mut reply = self.api.lease.lease_grant(again).await?;
        let revoke = pb::LeaseRevokeRequest { id: reply.get_ref().id };
        let revoke = Request::from_parts(metadata, Default::default(), revoke);
        self.api.lease.lease_revoke(revoke).await?;
        reply.get_mut().id = reply.get_ref().id.signum();
        Ok(reply)
    }

    /// The parts of a range make up the answer to the same range in one piece.
    async fn range_stream(
        &mut self,
        request: Request<pb::RangeRequest>,
    ) -> Result<Response<pb::RangeResponse>, Status> {
        let mut parts = self.api.kv.range_stream(request).await?.into_inner();
        let mut whole = pb::RangeResponse::default();
        while let Some(part) = parts.message().await? {
            let part = part.range_response.unwrap_or_default();
            whole.kvs.extend(part.kvs);
            whole.header = part.header.or(whole.header);
            whole.more |= part.more;
            whole.count += part.count;
        }
        Ok(Response::new(whole))
    }
}
