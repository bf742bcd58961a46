//! Builds the responses of requests that go through the raft log.
//!
//! The state machine produces the same response on every member, so it sets only the revision in
//! the header. This module adds the cluster ID, this member's ID and the raft term.

use futures_util::future::Either;
use quorate_core::apply::Reply;
use quorate_core::command::Command;
use quorate_proto::etcdserverpb as pb;
use tonic::Status;

use crate::access::Access;
use crate::actors::request::AppliedReply;
use crate::auth::identity::Principal;
use crate::member::Member;

/// A response type that the state machine produces.
pub trait FromReply: Sized {
    /// Returns `None` if `reply` belongs to another kind of command.
    fn from_reply(reply: Reply) -> Option<Self>;

    fn header(&mut self) -> &mut Option<pb::ResponseHeader>;
}

macro_rules! applied {
    ($($response:ident: $reply:pat => $value:expr;)*) => {$(
        impl FromReply for pb::$response {
            fn from_reply(reply: Reply) -> Option<Self> {
                match reply {
                    $reply => Some($value),
                    _ => None,
                }
            }

            fn header(&mut self) -> &mut Option<pb::ResponseHeader> {
                &mut self.header
            }
        }
    )*};
}

applied! {
    PutResponse: Reply::Put(response) => response;
    DeleteRangeResponse: Reply::DeleteRange(response) => response;
    TxnResponse: Reply::Txn(response) => response;
    CompactionResponse: Reply::Compact(response) => response;
    LeaseGrantResponse: Reply::LeaseGrant(response) => response;
    AlarmResponse: Reply::Alarm(response) => response;
    AuthStatusResponse: Reply::AuthStatus(response) => response;
    AuthUserGetResponse: Reply::UserGet(response) => response;
    AuthUserListResponse: Reply::UserList(response) => response;
    AuthRoleGetResponse: Reply::RoleGet(response) => response;
    AuthRoleListResponse: Reply::RoleList(response) => response;
    // The remaining responses contain only a header.
    AuthEnableResponse: Reply::Done => Self::default();
    AuthDisableResponse: Reply::Done => Self::default();
    AuthUserAddResponse: Reply::Done => Self::default();
    AuthUserDeleteResponse: Reply::Done => Self::default();
    AuthUserChangePasswordResponse: Reply::Done => Self::default();
    AuthUserGrantRoleResponse: Reply::Done => Self::default();
    AuthUserRevokeRoleResponse: Reply::Done => Self::default();
    AuthRoleAddResponse: Reply::Done => Self::default();
    AuthRoleDeleteResponse: Reply::Done => Self::default();
    AuthRoleGrantPermissionResponse: Reply::Done => Self::default();
    AuthRoleRevokePermissionResponse: Reply::Done => Self::default();
}

/// Returns the response to an applied command, with this member's header.
///
/// Panics if `R` is the response type of another kind of command.
pub fn complete<R: FromReply>(member: &Member, answer: AppliedReply) -> R {
    let mut response = R::from_reply(answer.reply).expect("a command is answered in kind");
    let revision = match response.header() {
        Some(header) => header.revision,
        None => member.published().store.revision(),
    };
    *response.header() = member.header_at(revision, answer.term);
    response
}

/// Proposes a client's command, and returns its response once it has been applied.
pub fn propose<R: FromReply>(
    access: &Access,
    principal: &Principal,
    command: Command,
) -> impl Future<Output = Result<R, Status>> {
    let member = &access.member;
    if access.is_suspect_beside_etcd(principal, &command) {
        // Boxed, so that the large command does not enlarge the future of every call.
        return Either::Left(Box::pin(async move {
            access.check_beside_etcd(principal, &command).await?;
            Ok(complete(member, member.propose(principal, command).await?))
        }));
    }
    let answer = member.propose(principal, command);
    Either::Right(async move { Ok(complete(member, answer.await?)) })
}
