//! The permission that the request of each method needs, and the place where it is checked.
//!
//! [`crate::core::auth::access`] says which permission a request needs. A method can only be served if its request is
//! [`Checked`], and every case of [`CheckedAt`] is a decision. So no method is open by mistake.

use quorate_proto::etcdserverpb as pb;
use quorate_proto::{health, v3electionpb, v3lockpb};
use tonic::Status;

use crate::core::auth::access::Asked;
use crate::core::check;
use crate::core::types::LeaseId;
use crate::transport::member::peer_urls;
use crate::transport::status;

/// The place where the permission for a call is checked.
#[derive(Debug)]
pub enum CheckedAt<'a> {
    /// Any client may make the call, even with a bad token.
    Nowhere,
    /// Any client may make the call. But if it shows a token, the token has to be valid.
    Token,
    /// At the door, before the call runs.
    Door(Asked<'a>),
    /// Where the state is read, by [`super::Access::read`].
    Read,
    /// On every member that applies the entry, which carries the caller's name. At the door the caller only has to
    /// show a credential.
    Apply,
}

/// The request of a method.
pub trait Checked {
    /// The permission that the request needs, and where it is checked.
    fn checked_at(&self) -> CheckedAt<'_>;

    /// Looks for faults in the request that can be found without the store. `ops_max` is the limit for [`check::txn`].
    ///
    /// etcd first looks for space, then for faults in the request, and last at the caller's permission. Quorate looks at
    /// the caller first, so that a stranger costs little. The answers have to be etcd's all the same. Therefore this runs
    /// in two places: in [`super::Access::let_in`] for a refused caller, and in the service, after the check of the
    /// quota, for other callers.
    ///
    /// # Errors
    /// As the client gets them.
    fn check(&self, _ops_max: usize) -> Result<(), Status> {
        Ok(())
    }
}

macro_rules! permissions {
    ($($request:ty => |$this:pat_param| $place:expr $(, checked by $check:expr)?;)*) => {
        $(
            impl Checked for $request {
                fn checked_at(&self) -> CheckedAt<'_> {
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
    pb::RangeRequest => |_| CheckedAt::Read, checked by |this, _| check::range(this).map_err(status::of);
    pb::PutRequest => |_| CheckedAt::Apply, checked by |this, _| check::put(this).map_err(status::of);
    pb::DeleteRangeRequest => |_| CheckedAt::Apply, checked by |this, _| check::delete_range(this).map_err(status::of);
    // A transaction that only reads is checked again with the state that it reads. An empty transaction needs no
    // permission.
    pb::TxnRequest => |this| {
        let empty = this.compare.is_empty() && this.success.is_empty() && this.failure.is_empty();
        if empty { CheckedAt::Token } else { CheckedAt::Apply }
    }, checked by |this, ops_max| check::txn(this, ops_max).map_err(status::of);
    pb::CompactionRequest => |_| CheckedAt::Door(Asked::Compact);
    pb::WatchCreateRequest => |this| CheckedAt::Door(Asked::WatchCreate(this));
    pb::LeaseGrantRequest => |_| CheckedAt::Door(Asked::LeaseGrant);
    pb::LeaseRevokeRequest => |_| CheckedAt::Apply;
    pb::LeaseKeepAliveRequest => |this| CheckedAt::Door(Asked::LeaseKeepAlive(LeaseId(this.id)));
    pb::LeaseTimeToLiveRequest => |this| CheckedAt::Door(
        Asked::LeaseTimeToLive { id: LeaseId(this.id), keys: this.keys }
    );
    pb::LeaseLeasesRequest => |_| CheckedAt::Door(Asked::LeaseLeases);
    pb::MemberAddRequest => |_| CheckedAt::Door(Asked::MemberAdd),
        checked by |this, _| peer_urls(&this.peer_ur_ls).map(|_| ());
    pb::MemberRemoveRequest => |_| CheckedAt::Door(Asked::MemberRemove);
    pb::MemberUpdateRequest => |_| CheckedAt::Door(Asked::MemberUpdate);
    pb::MemberPromoteRequest => |_| CheckedAt::Door(Asked::MemberPromote);
    pb::MemberListRequest => |_| CheckedAt::Door(Asked::MemberList);
    pb::AlarmRequest => |this| CheckedAt::Door(Asked::Alarm(this));
    pb::StatusRequest => |_| CheckedAt::Door(Asked::Status);
    pb::DefragmentRequest => |_| CheckedAt::Door(Asked::Defragment);
    pb::HashRequest => |_| CheckedAt::Door(Asked::Hash);
    pb::HashKvRequest => |_| CheckedAt::Door(Asked::HashKv);
    pb::SnapshotRequest => |_| CheckedAt::Door(Asked::Snapshot);
    pb::MoveLeaderRequest => |_| CheckedAt::Door(Asked::MoveLeader);
    pb::DowngradeRequest => |_| CheckedAt::Door(Asked::Downgrade);
    pb::AuthEnableRequest => |_| CheckedAt::Apply;
    pb::AuthDisableRequest => |_| CheckedAt::Apply;
    pb::AuthStatusRequest => |_| CheckedAt::Token;
    // A client whose token has expired asks for a new token.
    pb::AuthenticateRequest => |_| CheckedAt::Nowhere;
    pb::AuthUserAddRequest => |_| CheckedAt::Apply;
    pb::AuthUserGetRequest => |_| CheckedAt::Apply;
    pb::AuthUserListRequest => |_| CheckedAt::Apply;
    pb::AuthUserDeleteRequest => |_| CheckedAt::Apply;
    pb::AuthUserChangePasswordRequest => |_| CheckedAt::Apply;
    pb::AuthUserGrantRoleRequest => |_| CheckedAt::Apply;
    pb::AuthUserRevokeRoleRequest => |_| CheckedAt::Apply;
    pb::AuthRoleAddRequest => |_| CheckedAt::Apply;
    pb::AuthRoleGetRequest => |_| CheckedAt::Apply;
    pb::AuthRoleListRequest => |_| CheckedAt::Apply;
    pb::AuthRoleDeleteRequest => |_| CheckedAt::Apply;
    pb::AuthRoleGrantPermissionRequest => |_| CheckedAt::Apply;
    pb::AuthRoleRevokePermissionRequest => |_| CheckedAt::Apply;
    // These calls consist of calls to other services, each of which is let in with the caller's credentials.
    v3lockpb::LockRequest => |_| CheckedAt::Nowhere;
    v3lockpb::UnlockRequest => |_| CheckedAt::Nowhere;
    v3electionpb::CampaignRequest => |_| CheckedAt::Nowhere;
    v3electionpb::ProclaimRequest => |_| CheckedAt::Nowhere;
    v3electionpb::LeaderRequest => |_| CheckedAt::Nowhere;
    v3electionpb::ResignRequest => |_| CheckedAt::Nowhere;
    health::HealthCheckRequest => |_| CheckedAt::Nowhere;
    health::HealthListRequest => |_| CheckedAt::Nowhere;
}
