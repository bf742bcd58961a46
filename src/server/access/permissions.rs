//! The permission that the request of each method needs, and the place where it is checked.
//!
//! [`quorate_core::auth::access`] defines which permission a request needs. A method can be served
//! only if its request implements [`Authorize`], and so explicitly chooses a variant of
//! [`AuthorizeAt`]. No method can therefore be left open by mistake.

use quorate_core::auth::access::AccessRequest;
use quorate_core::types::LeaseId;
use quorate_core::validate;
use quorate_proto::{etcdserverpb as pb, health, quoratepb, v3electionpb, v3lockpb};
use tonic::Status;

use crate::member::peer_urls;
use crate::status;

/// The place where the permission for a call is checked.
#[derive(Clone, Copy, Debug)]
pub enum AuthorizeAt<'a> {
    /// Any client may make the call, even with a bad token.
    Nowhere,
    /// Any client may make the call, but a token that it presents must be valid.
    Token,
    /// At ingress, before the call runs.
    Ingress(AccessRequest<'a>),
    /// At ingress, and again after a read index. This is for root's changes of the cluster.
    Change(AccessRequest<'a>),
    /// Like `Change`, for a change of this member alone, which also has to work without a quorum.
    LocalChange(AccessRequest<'a>),
    /// When the state is read, by [`super::Access::read`].
    Read,
    /// On every member that applies the entry, which carries the caller's name. At ingress the
    /// caller only has to present a credential.
    Apply,
    /// Like `Apply`, for an entry that root may propose with a token of any age. So the credential
    /// is checked again after a read index.
    ApplyAsRoot,
}

/// Implemented by the request type of each method, to declare how it is authorised.
pub trait Authorize {
    /// The permission that the request needs, and where it is checked.
    fn checked_at(&self) -> AuthorizeAt<'_>;

    /// Validates the request as far as is possible without the store. `ops_max` is the limit for
    /// [`validate::txn`].
    ///
    /// etcd checks the quota first, then validates the request, and checks the caller's permission
    /// last. Quorate checks the caller first, so that unauthorised requests are cheap, but must
    /// still return the same errors as etcd. So this method is called in two places: in
    /// [`super::Access::let_in`] for a refused caller, and in the service, after the quota check,
    /// for all other callers.
    fn check(&self, _ops_max: usize) -> Result<(), Status> {
        Ok(())
    }
}

macro_rules! permissions {
    ($($request:ty => |$this:pat_param| $place:expr $(, checked by $check:expr)?;)*) => {
        $(
            impl Authorize for $request {
                fn checked_at(&self) -> AuthorizeAt<'_> {
                    let $this = self;
                    $place
                }
                $(
                    fn check(&self, ops_max: usize) -> Result<(), Status> {
                        let check: fn(&$request, usize) -> Result<(), Status> = $check;
                        check(self, ops_max)
                    }
                )?
            }
        )*
    };
}

permissions! {
    pb::RangeRequest => |_| AuthorizeAt::Read, checked by |this, _| validate::range(this).map_err(status::of);
    pb::PutRequest => |_| AuthorizeAt::Apply, checked by |this, _| validate::put(this).map_err(status::of);
    pb::DeleteRangeRequest => |_| AuthorizeAt::Apply, checked by |this, _| validate::delete_range(this).map_err(status::of);
    // A read-only transaction is checked again, against the state that it reads. An empty
    // transaction needs no permission.
    pb::TxnRequest => |this| {
        let empty = this.compare.is_empty() && this.success.is_empty() && this.failure.is_empty();
        if empty { AuthorizeAt::Token } else { AuthorizeAt::Apply }
    }, checked by |this, ops_max| validate::txn(this, ops_max).map_err(status::of);
    pb::CompactionRequest => |_| AuthorizeAt::Change(AccessRequest::Compact);
    pb::WatchCreateRequest => |this| AuthorizeAt::Ingress(AccessRequest::WatchCreate(this));
    pb::LeaseGrantRequest => |_| AuthorizeAt::Ingress(AccessRequest::LeaseGrant);
    pb::LeaseRevokeRequest => |_| AuthorizeAt::ApplyAsRoot;
    pb::LeaseKeepAliveRequest => |this| AuthorizeAt::Ingress(AccessRequest::LeaseKeepAlive(LeaseId(this.id)));
    pb::LeaseTimeToLiveRequest => |this| AuthorizeAt::Ingress(
        AccessRequest::LeaseTimeToLive { id: LeaseId(this.id), keys: this.keys }
    );
    pb::LeaseLeasesRequest => |_| AuthorizeAt::Ingress(AccessRequest::LeaseLeases);
    pb::MemberAddRequest => |_| AuthorizeAt::Change(AccessRequest::MemberAdd),
        checked by |this, _| peer_urls(&this.peer_ur_ls).map(|_| ());
    pb::MemberRemoveRequest => |_| AuthorizeAt::Change(AccessRequest::MemberRemove);
    pb::MemberUpdateRequest => |_| AuthorizeAt::Change(AccessRequest::MemberUpdate);
    pb::MemberPromoteRequest => |_| AuthorizeAt::Change(AccessRequest::MemberPromote);
    pb::MemberListRequest => |_| AuthorizeAt::Ingress(AccessRequest::MemberList);
    pb::AlarmRequest => |this| match this.action == pb::alarm_request::AlarmAction::Get as i32 {
        true => AuthorizeAt::Ingress(AccessRequest::Alarm(this)),
        false => AuthorizeAt::Change(AccessRequest::Alarm(this)),
    };
    pb::StatusRequest => |_| AuthorizeAt::Ingress(AccessRequest::Status);
    pb::DefragmentRequest => |_| AuthorizeAt::LocalChange(AccessRequest::Defragment);
    pb::HashRequest => |_| AuthorizeAt::Ingress(AccessRequest::Hash);
    pb::HashKvRequest => |_| AuthorizeAt::Ingress(AccessRequest::HashKv);
    pb::SnapshotRequest => |_| AuthorizeAt::Ingress(AccessRequest::Snapshot);
    pb::MoveLeaderRequest => |_| AuthorizeAt::LocalChange(AccessRequest::MoveLeader);
    pb::DowngradeRequest => |_| AuthorizeAt::Change(AccessRequest::Downgrade);
    quoratepb::TopRequest => |_| AuthorizeAt::Ingress(AccessRequest::Admin);
    quoratepb::ListLimitsRequest => |_| AuthorizeAt::Ingress(AccessRequest::Admin);
    quoratepb::TryLimitsRequest => |_| AuthorizeAt::Ingress(AccessRequest::Admin);
    quoratepb::AddLimitRequest => |_| AuthorizeAt::LocalChange(AccessRequest::Admin);
    quoratepb::RemoveLimitRequest => |_| AuthorizeAt::LocalChange(AccessRequest::Admin);
    quoratepb::ListClientsRequest => |_| AuthorizeAt::Ingress(AccessRequest::Admin);
    quoratepb::ListRefusalsRequest => |_| AuthorizeAt::Ingress(AccessRequest::Admin);
    quoratepb::ScopeRequest => |_| AuthorizeAt::Ingress(AccessRequest::Scope);
    quoratepb::ListRequest => |_| AuthorizeAt::Read;
    quoratepb::SizesRequest => |_| AuthorizeAt::Read;
    quoratepb::VersionsRequest => |_| AuthorizeAt::Read;
    // These calls reveal revisions but no keys. They need any user, also if the status is open.
    quoratepb::MetricsRequest => |_| AuthorizeAt::Ingress(AccessRequest::Scope);
    quoratepb::RevisionTimesRequest => |_| AuthorizeAt::Ingress(AccessRequest::Scope);
    pb::AuthEnableRequest => |_| AuthorizeAt::ApplyAsRoot;
    pb::AuthDisableRequest => |_| AuthorizeAt::ApplyAsRoot;
    pb::AuthStatusRequest => |_| AuthorizeAt::Token;
    // A client whose token has expired must be able to request a new one.
    pb::AuthenticateRequest => |_| AuthorizeAt::Nowhere;
    pb::AuthUserAddRequest => |_| AuthorizeAt::ApplyAsRoot;
    pb::AuthUserGetRequest => |_| AuthorizeAt::ApplyAsRoot;
    pb::AuthUserListRequest => |_| AuthorizeAt::ApplyAsRoot;
    pb::AuthUserDeleteRequest => |_| AuthorizeAt::ApplyAsRoot;
    pb::AuthUserChangePasswordRequest => |_| AuthorizeAt::ApplyAsRoot;
    pb::AuthUserGrantRoleRequest => |_| AuthorizeAt::ApplyAsRoot;
    pb::AuthUserRevokeRoleRequest => |_| AuthorizeAt::ApplyAsRoot;
    pb::AuthRoleAddRequest => |_| AuthorizeAt::ApplyAsRoot;
    pb::AuthRoleGetRequest => |_| AuthorizeAt::ApplyAsRoot;
    pb::AuthRoleListRequest => |_| AuthorizeAt::ApplyAsRoot;
    pb::AuthRoleDeleteRequest => |_| AuthorizeAt::ApplyAsRoot;
    pb::AuthRoleGrantPermissionRequest => |_| AuthorizeAt::ApplyAsRoot;
    pb::AuthRoleRevokePermissionRequest => |_| AuthorizeAt::ApplyAsRoot;
    // These calls are built from calls to other services, each of which is authorised with the
    // caller's credentials.
    v3lockpb::LockRequest => |_| AuthorizeAt::Nowhere;
    v3lockpb::UnlockRequest => |_| AuthorizeAt::Nowhere;
    v3electionpb::CampaignRequest => |_| AuthorizeAt::Nowhere;
    v3electionpb::ProclaimRequest => |_| AuthorizeAt::Nowhere;
    v3electionpb::LeaderRequest => |_| AuthorizeAt::Nowhere;
    v3electionpb::ResignRequest => |_| AuthorizeAt::Nowhere;
    health::HealthCheckRequest => |_| AuthorizeAt::Nowhere;
    health::HealthListRequest => |_| AuthorizeAt::Nowhere;
}
