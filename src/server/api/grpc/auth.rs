//! `etcdserverpb.Auth`: users, roles and logins.

use std::sync::Arc;

use quorate_core::auth::access::AccessRequest;
use quorate_core::auth::is_empty_grant;
use quorate_core::command::Command;
use quorate_core::validate;
use quorate_proto::etcdserverpb as pb;
use quorate_telemetry::metrics::Method;
use tonic::{Request, Response, Status};

use super::applied_response::propose;
use super::call::{RequestContext, unary};
use super::{failover, watch_login};
use crate::access::Access;
use crate::admission::address_of;
use crate::auth::identity::{Credentials, Principal};
use crate::status;

#[derive(Clone)]
pub struct Auth(pub Arc<Access>);

impl Auth {
    /// Returns the plaintext password and clears it in the request, so that the raft log gets only
    /// the hash. If etcd 3.4 may apply the log, the plaintext stays in the request, because 3.4
    /// ignores the hash and would set an empty password. A mere default does not justify that.
    fn take_password(
        &self,
        password: &mut String,
        principal: &Principal,
        asked: AccessRequest<'_>,
    ) -> Result<String, Status> {
        let member = &self.0.member;
        if password.is_empty() || !member.needs_etcd_3_4_compat() {
            return Ok(std::mem::take(password));
        }
        if member.is_etcd_wanted() {
            return Ok(password.clone());
        }
        self.0.permit(principal, asked)?;
        Err(Status::failed_precondition(
            "etcdserver: the cluster version is held at 3.4, so a new password would enter the WAL \
             in clear: restart all members with --hold-cluster-version=false, which ends the way \
             back to etcd 3.4, or with --hold-cluster-version=true, which accepts such passwords",
        ))
    }
}

/// Implements a method that proposes its request to raft unchanged.
macro_rules! proposed {
    ($self:ident, $request:ident, $method:ident, $command:ident) => {{
        let run =
            |r, principal| async move { propose(&$self.0, &principal, Command::$command(r)).await };
        unary(&$self.0, Method::$method, |_| false, $request, run).await
    }};
}

#[async_trait::async_trait]
impl pb::auth_server::Auth for Auth {
    async fn auth_enable(
        &self,
        request: Request<pb::AuthEnableRequest>,
    ) -> Result<Response<pb::AuthEnableResponse>, Status> {
        proposed!(self, request, AuthEnable, AuthEnable)
    }

    async fn auth_disable(
        &self,
        request: Request<pb::AuthDisableRequest>,
    ) -> Result<Response<pb::AuthDisableResponse>, Status> {
        proposed!(self, request, AuthDisable, AuthDisable)
    }

    async fn auth_status(
        &self,
        request: Request<pb::AuthStatusRequest>,
    ) -> Result<Response<pb::AuthStatusResponse>, Status> {
        let run = |asked, principal| async move {
            let member = &self.0.member;
            if !member.needs_etcd_3_4_compat() {
                return propose(&self.0, &principal, Command::AuthStatus(asked)).await;
            }
            // Answer without a proposal, because etcd 3.4 panics when it applies this request.
            member.read_index().await?;
            let now = member.now();
            Ok(pb::AuthStatusResponse {
                header: member.header_of(&now),
                enabled: now.auth.enabled(),
                auth_revision: now.auth.revision(),
            })
        };
        unary(&self.0, Method::AuthStatus, |_| false, request, run).await
    }

    async fn authenticate(
        &self,
        request: Request<pb::AuthenticateRequest>,
    ) -> Result<Response<pb::AuthenticateResponse>, Status> {
        let address = address_of(request.extensions());
        let repeats = failover::repeats_calls(RequestContext::of(&request));
        let account = RequestContext::of(&request).account().cloned();
        let run = |r, _| async move {
            let login = self.0.log_in(r, address).await?;
            let credentials = Credentials::handed_on(Some(&login.token));
            watch_login::show(&self.0, account.as_deref(), credentials);
            Ok(login)
        };
        match unary(&self.0, Method::Authenticate, |_| false, request, run).await {
            Err(status) if repeats => Err(failover::failed_login(status).await),
            answer => answer,
        }
    }

    async fn user_add(
        &self,
        request: Request<pb::AuthUserAddRequest>,
    ) -> Result<Response<pb::AuthUserAddResponse>, Status> {
        let credentials = RequestContext::of(&request).credentials().to_owned();
        let run = |mut add: pb::AuthUserAddRequest, principal| async move {
            if add.options.is_some_and(|options| options.no_password) {
                add.password.clear();
            } else {
                let asked = AccessRequest::UserAdd;
                let clear = self.take_password(&mut add.password, &principal, asked)?;
                add.hashed_password = self.0.hash_password(clear, &principal, asked).await?;
            }
            validate::user_add(&add).map_err(status::of)?;
            // The hash may have waited for long.
            let principal = self.0.let_in(credentials.borrowed(), &add).await?;
            propose(&self.0, &principal, Command::AuthUserAdd(add)).await
        };
        unary(&self.0, Method::UserAdd, |_| false, request, run).await
    }

    async fn user_get(
        &self,
        request: Request<pb::AuthUserGetRequest>,
    ) -> Result<Response<pb::AuthUserGetResponse>, Status> {
        proposed!(self, request, UserGet, AuthUserGet)
    }

    async fn user_list(
        &self,
        request: Request<pb::AuthUserListRequest>,
    ) -> Result<Response<pb::AuthUserListResponse>, Status> {
        proposed!(self, request, UserList, AuthUserList)
    }

    async fn user_delete(
        &self,
        request: Request<pb::AuthUserDeleteRequest>,
    ) -> Result<Response<pb::AuthUserDeleteResponse>, Status> {
        proposed!(self, request, UserDelete, AuthUserDelete)
    }

    async fn user_change_password(
        &self,
        request: Request<pb::AuthUserChangePasswordRequest>,
    ) -> Result<Response<pb::AuthUserChangePasswordResponse>, Status> {
        let credentials = RequestContext::of(&request).credentials().to_owned();
        let run = |mut change: pb::AuthUserChangePasswordRequest, principal| async move {
            let asked = AccessRequest::UserChangePassword;
            let clear = self.take_password(&mut change.password, &principal, asked)?;
            if !clear.is_empty() {
                change.hashed_password = self.0.hash_password(clear, &principal, asked).await?;
            }
            if change.password.is_empty() && self.0.member.needs_etcd_3_4_compat() {
                return Err(Status::failed_precondition(
                    "etcdserver: etcd 3.4 would set the empty password: send the password, not its hash",
                ));
            }
            // The hash may have waited for long.
            let principal = self.0.let_in(credentials.borrowed(), &change).await?;
            propose(&self.0, &principal, Command::AuthUserChangePassword(change)).await
        };
        unary(&self.0, Method::UserChangePassword, |_| false, request, run).await
    }

    async fn user_grant_role(
        &self,
        request: Request<pb::AuthUserGrantRoleRequest>,
    ) -> Result<Response<pb::AuthUserGrantRoleResponse>, Status> {
        proposed!(self, request, UserGrantRole, AuthUserGrantRole)
    }

    async fn user_revoke_role(
        &self,
        request: Request<pb::AuthUserRevokeRoleRequest>,
    ) -> Result<Response<pb::AuthUserRevokeRoleResponse>, Status> {
        proposed!(self, request, UserRevokeRole, AuthUserRevokeRole)
    }

    async fn role_add(
        &self,
        request: Request<pb::AuthRoleAddRequest>,
    ) -> Result<Response<pb::AuthRoleAddResponse>, Status> {
        let run = |add: pb::AuthRoleAddRequest, principal| async move {
            validate::role_add(&add).map_err(status::of)?;
            propose(&self.0, &principal, Command::AuthRoleAdd(add)).await
        };
        unary(&self.0, Method::RoleAdd, |_| false, request, run).await
    }

    async fn role_get(
        &self,
        request: Request<pb::AuthRoleGetRequest>,
    ) -> Result<Response<pb::AuthRoleGetResponse>, Status> {
        proposed!(self, request, RoleGet, AuthRoleGet)
    }

    async fn role_list(
        &self,
        request: Request<pb::AuthRoleListRequest>,
    ) -> Result<Response<pb::AuthRoleListResponse>, Status> {
        proposed!(self, request, RoleList, AuthRoleList)
    }

    async fn role_delete(
        &self,
        request: Request<pb::AuthRoleDeleteRequest>,
    ) -> Result<Response<pb::AuthRoleDeleteResponse>, Status> {
        proposed!(self, request, RoleDelete, AuthRoleDelete)
    }

    async fn role_grant_permission(
        &self,
        request: Request<pb::AuthRoleGrantPermissionRequest>,
    ) -> Result<Response<pb::AuthRoleGrantPermissionResponse>, Status> {
        let run = |grant, principal| async move {
            // Wait for the read index, because the check below needs up-to-date roles, and another
            // member may just have acknowledged a grant or a revocation.
            self.0.member.read_index().await?;
            if self.0.member.published().auth.grant_leaves_wider(&grant) {
                // Authorize first, because the error below reveals the role's permissions, which
                // only root may see.
                self.0.permit(&principal, AccessRequest::RoleGrantPermission)?;
                return Err(status::revoke_first());
            }
            // A member of an older etcd would apply such a grant. Its auth revision would then be
            // ahead, and it would drop the writes that this member acknowledges.
            if is_empty_grant(&grant) {
                self.0.permit(&principal, AccessRequest::RoleGrantPermission)?;
                return Err(status::invalid_auth_mgmt());
            }
            propose(&self.0, &principal, Command::AuthRoleGrantPermission(grant)).await
        };
        unary(&self.0, Method::RoleGrantPermission, |_| false, request, run).await
    }

    async fn role_revoke_permission(
        &self,
        request: Request<pb::AuthRoleRevokePermissionRequest>,
    ) -> Result<Response<pb::AuthRoleRevokePermissionResponse>, Status> {
        proposed!(self, request, RoleRevokePermission, AuthRoleRevokePermission)
    }
}
