//! Access control: authenticates and authorises client requests.
//!
//! A read is authorised against the same published state that it reads from, so users and roles
//! cannot change in between. Every member authorises a command when applying it. The check at
//! ingress only refuses commands without a credential, so that unauthenticated clients cannot fill
//! the raft log.
//!
//! A method can be served only if its request type declares where it is authorised (`AuthorizeAt`).
//! The check at apply uses the user name and auth revision in the entry. This check matches etcd's
//! exactly, because members that decided differently would diverge. It lets root pass with a token
//! of any age, so `Access::confirm` checks each change that root makes before it begins.
//!
//! Permissions are merged into intervals when roles change, so the check of a put
//! allocates nothing. With authentication off, the check is a single branch.

mod beside_etcd;
mod denial_log;
mod login;
mod permissions;
mod refusals;
mod v2;

use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};
use std::time::Instant;

use bytes::Bytes;
use quorate_proto::etcdserverpb as pb;
use tonic::{Code, Status};

use self::denial_log::{Denial, DenialLog};
pub use self::permissions::{Authorize, AuthorizeAt};
pub use self::refusals::Caller;
use quorate_core::auth::AuthError;
use quorate_core::auth::access::{AccessRequest, RequiredPermission, need};
use quorate_core::mvcc::{ReadError, ValueReader};
use quorate_telemetry::metrics::Method;

use crate::actors::request::RequestError;
use crate::audit::AuditLog;
use crate::auth::identity::{Credentials, Principal};
use crate::auth::passwords::Passwords;
use crate::auth::token::{Bearer, Tokens};
use crate::member::Member;
use crate::state::proof::Proof;
use crate::state::shared::PublishedState;
use crate::status;

/// Checks that `principal` has the permissions in `need`, in the state `now`.
pub fn check(
    now: &PublishedState,
    principal: &Principal,
    need: &RequiredPermission<'_>,
) -> Result<(), AuthError> {
    if !now.auth.enabled() {
        return Ok(());
    }
    now.auth.check(&principal.at(&now.auth), need, &now.leases)
}

/// Like [`check()`], for a read from `now`. Also fails if the token has a later auth revision than
/// `now`, because this member does not yet know what the user may read.
pub fn check_read(
    now: &PublishedState,
    principal: &Principal,
    need: &RequiredPermission<'_>,
) -> Result<(), AuthError> {
    check(now, principal, need)?;
    match principal.at(&now.auth).revision > now.auth.revision() {
        true => Err(AuthError::OldRevision),
        false => Ok(()),
    }
}

/// Checks that `principal` may read all of `keys`, a lease's attached keys as reported by another
/// member. A user with the root role may read them with a token of any revision.
pub fn check_attached(
    now: &PublishedState,
    principal: &Principal,
    keys: &[Bytes],
) -> Result<(), AuthError> {
    if check(now, principal, &RequiredPermission::Root).is_ok() {
        return Ok(());
    }
    keys.iter().try_for_each(|key| {
        let range = pb::RangeRequest { key: key.clone(), ..Default::default() };
        check(now, principal, &need(AccessRequest::Range(&range)))
    })
}

/// Logs a warning and returns the error for an invalid token.
fn unknown_token() -> Status {
    tracing::warn!("invalid auth token");
    status::invalid_auth_token()
}

/// Access control for a member: it identifies callers and checks their permissions.
pub struct Access {
    pub member: Arc<Member>,
    tokens: Arc<Tokens>,
    passwords: Passwords,
    /// Rate-limits the log lines about denied calls.
    denial_log: DenialLog,
    audit: OnceLock<Arc<AuditLog>>,
}

impl Access {
    /// Creates the access control for `member`. New passwords are hashed with `bcrypt_cost`.
    pub fn new(member: Arc<Member>, tokens: Arc<Tokens>, bcrypt_cost: u32) -> Arc<Self> {
        let (passwords, denial_log) = (Passwords::new(bcrypt_cost), DenialLog::default());
        Arc::new(Access { member, tokens, passwords, denial_log, audit: OnceLock::new() })
    }

    /// Sets the audit log in which all requests are recorded. Called once, before any port accepts
    /// connections.
    pub fn audit_to(&self, log: Arc<AuditLog>) {
        self.audit.get_or_init(|| log);
    }

    /// The audit log, if the member has one.
    pub fn audit(&self) -> Option<&Arc<AuditLog>> {
        self.audit.get()
    }

    /// Returns the user that `credentials` authenticate, without waiting for this member to catch
    /// up.
    pub fn user_of(&self, credentials: Credentials<&str>) -> Option<String> {
        self.known(credentials)?.user().map(str::to_owned)
    }

    /// Authenticates and authorises a request, and returns its caller.
    ///
    /// # Errors
    /// Returns the status to send to the client. An invalid request takes precedence over a missing
    /// permission, see [`Authorize::check`].
    pub async fn let_in<Q: Authorize + ?Sized>(
        &self,
        credentials: Credentials<&str>,
        request: &Q,
    ) -> Result<Principal, Status> {
        let refusal = match self.judge(credentials, request).await {
            Ok(principal) => return Ok(principal),
            Err(refusal) => refusal,
        };
        request.check(self.member.limits().txn_ops_max)?;
        Err(refusal)
    }

    async fn judge<Q: Authorize + ?Sized>(
        &self,
        credentials: Credentials<&str>,
        request: &Q,
    ) -> Result<Principal, Status> {
        let place = request.checked_at();
        if matches!(place, AuthorizeAt::Nowhere) {
            return Ok(Principal::NOBODY);
        }
        if matches!(place, AuthorizeAt::Ingress(asked) if self.is_open(asked)) {
            // A valid credential still names the caller for the limits and the audit log.
            return Ok(self.known(credentials).unwrap_or(Principal::NOBODY));
        }
        let principal = self.principal(credentials).await?;
        match place {
            AuthorizeAt::Nowhere | AuthorizeAt::Token | AuthorizeAt::Read => {}
            AuthorizeAt::Ingress(asked) => self.permit(&principal, asked)?,
            AuthorizeAt::Apply => self.permit_known(&principal).await?,
            AuthorizeAt::ApplyAsRoot if principal.is_nobody() => {
                self.permit_known(&principal).await?;
            }
            // Boxed, so that the wait does not enlarge the future of every call.
            AuthorizeAt::ApplyAsRoot => return Box::pin(self.confirm(credentials, place)).await,
            AuthorizeAt::Change(asked) | AuthorizeAt::LocalChange(asked) => {
                self.permit(&principal, asked)?;
                return Box::pin(self.confirm(credentials, place)).await;
            }
        }
        Ok(principal)
    }

    /// Checks the caller of a change again, after this member has applied all that was committed
    /// before the call. A member that lags would still accept the token of an old password.
    async fn confirm(
        &self,
        credentials: Credentials<&str>,
        place: AuthorizeAt<'_>,
    ) -> Result<Principal, Status> {
        let member = &self.member;
        let may_skip = matches!(
            place,
            AuthorizeAt::LocalChange(_)
                | AuthorizeAt::Change(
                    AccessRequest::MemberAdd
                        | AccessRequest::MemberRemove
                        | AccessRequest::MemberUpdate
                        | AccessRequest::MemberPromote
                )
        );
        if !may_skip || self.may_miss_users(member.published().auth.enabled()) {
            if !matches!(place, AuthorizeAt::LocalChange(_)) {
                member.read_index().await?;
            } else if member.leader().is_some() {
                // Such a change may be what brings the quorum back, so it does not depend on one.
                tokio::time::timeout(member.limits().election, member.read_index()).await.ok();
            }
        }
        let principal = self.known(credentials).ok_or_else(unknown_token)?;
        if let AuthorizeAt::Change(asked) | AuthorizeAt::LocalChange(asked) = place {
            self.permit(&principal, asked)?;
        }
        Ok(principal)
    }

    /// Whether a change of members, or of this member, has to wait for a read index. While
    /// authentication is off, only a follower does, so that the others give etcd's errors without a
    /// quorum. `Member::change_conf` has the wait of a member without a leader.
    fn may_miss_users(&self, is_enabled: bool) -> bool {
        is_enabled || self.member.leader().is_some() && !self.member.is_leading()
    }

    /// Whether a setting opens the call to any client, even with a bad token.
    fn is_open(&self, asked: AccessRequest<'_>) -> bool {
        match asked {
            AccessRequest::MemberList => self.member.limits().member_list_without_login,
            AccessRequest::Status => self.member.limits().status_without_login,
            _ => false,
        }
    }

    /// Returns the caller that `credentials` identify. They are not checked while authentication is
    /// off.
    ///
    /// # Errors
    /// Fails with `InvalidAuthToken` for a bad token, even if the client also presents a valid
    /// certificate.
    pub async fn principal(&self, credentials: Credentials<&str>) -> Result<Principal, Status> {
        let mut principal = self.known(credentials);
        if principal.is_none()
            && let Some(token) = credentials.token()
            && self.login_applied(token).await?
        {
            principal = self.known(credentials);
        }
        principal.ok_or_else(unknown_token)
    }

    /// Returns the caller that `credentials` identify, or `None` if this member does not know the
    /// token.
    fn known(&self, credentials: Credentials<&str>) -> Option<Principal> {
        // Read the auth revision before looking up the token, as etcd does. If the token is
        // invalidated after the lookup, the caller then carries an auth revision from before that
        // change, and is refused as outdated.
        let now = self.member.published();
        if !now.auth.enabled() {
            return Some(Principal::NOBODY);
        }
        let revision = now.auth.revision();
        let named = |name: &str| Principal::of(Bearer::named(name));
        if let Some(user) = credentials.verified() {
            return Some(named(user));
        }
        let Some(token) = credentials.token() else {
            return Some(credentials.name().map_or(Principal::NOBODY, named));
        };
        let found = self.bearer(token, &now)?;
        Some(Principal::of(Bearer { revision: found.revision.or(Some(revision)), ..found }))
    }

    /// Returns the user of a valid token. `now` has to be loaded before this call.
    fn bearer(&self, token: &str, now: &PublishedState) -> Option<Bearer> {
        self.tokens.find(token).filter(|found| !found.is_revoked(&now.auth))
    }

    /// Returns what a long call keeps of `credentials`. The name in a certificate is kept while
    /// authentication is off too, because it counts as soon as that is on.
    pub fn proof(&self, credentials: Credentials<&str>) -> Proof {
        let Some(token) = credentials.token() else {
            let is_enabled = self.member.published().auth.enabled();
            let proof = if is_enabled { Proof::Name } else { Proof::EarlyName };
            return credentials.name().map_or(Proof::None, |name| proof(name.into()));
        };
        let now = self.member.published();
        let bearer = now.auth.enabled().then(|| self.bearer(token, &now)).flatten();
        bearer.map_or(Proof::None, |bearer| Proof::of_token(bearer.user, &now.auth))
    }

    /// Like [`Access::proof`], but only for a token that is certain to be of the current password.
    /// One that another program has signed stays valid, and shows its age only by its revision.
    pub fn fresh_proof(&self, credentials: Credentials<&str>) -> Option<Proof> {
        let now = self.member.published();
        let Bearer { user, revision, .. } = self.bearer(credentials.token()?, &now)?;
        let is_current = revision.is_none_or(|revision| revision == now.auth.revision());
        is_current.then(|| Proof::of_token(user, &now.auth))
    }

    /// Checks that the login of a long call has not ended, and that its user still has `need`. Call
    /// this after reading what the call is about to send.
    pub fn check_proof(&self, proof: &Proof, need: &RequiredPermission<'_>) -> Result<(), Status> {
        let now = self.member.published();
        match proof {
            _ if proof.holds(&now.auth) => {
                check(&now, &Principal::of(Bearer::named(proof.user())), need).map_err(status::of)
            }
            Proof::None => Err(status::user_empty()),
            _ => Err(status::invalid_auth_token()),
        }
    }

    /// Waits until this member has applied the login that issued `token`. Returns false if the
    /// token refers to no login, or if the wait fails. The exception is `NotServing`, which is
    /// returned as an error so that the client can try its token on another member.
    async fn login_applied(&self, token: &str) -> Result<bool, Status> {
        // If another member has already responded to the login, its entry was committed before this
        // call, so a read index covers it. Waiting for the index in the token would be wrong,
        // because anyone can forge a token with a far higher index.
        let is_behind = if let Some(named) = self.tokens.named_index(token) {
            // The login is the entry at this index or the next.
            self.member.published().applied <= named
        } else if let Some(revision) = self.tokens.find(token).and_then(|found| found.revision) {
            self.member.published().auth.revision() < revision
        } else {
            return Ok(false);
        };
        if !is_behind {
            return Ok(true);
        }
        loop {
            match self.member.read_index().await {
                Err(refusal @ RequestError::NotServing) => return Err(refusal.into()),
                // As in etcd, the call waits for the member to recover. The token may well be
                // valid.
                Err(RequestError::TimedOut) if !self.member.is_serving() => {}
                waited => return Ok(waited.is_ok()),
            }
        }
    }

    /// Checks the permission for a call against the newest state of this member.
    pub fn permit(&self, principal: &Principal, asked: AccessRequest<'_>) -> Result<(), Status> {
        let now = self.member.published();
        if now.auth.enabled() && !self.is_open(asked) {
            check(&now, principal, &need(asked)).map_err(status::of)?;
        }
        Ok(())
    }

    /// Refuses a caller without a credential. A read index first confirms that authentication is
    /// on, because this member may not yet have applied the entry that disables it.
    async fn permit_known(&self, principal: &Principal) -> Result<(), Status> {
        let enabled = || self.member.published().auth.enabled();
        if principal.is_nobody() && enabled() {
            self.member.read_index().await?;
            if enabled() {
                return Err(status::user_empty());
            }
        }
        Ok(())
    }

    /// Serves a client's read from the newest published state, after checking the permission
    /// against that same state. Retries if a compaction has removed the data.
    ///
    /// Users may have changed since `principal` was authenticated, especially while the read waited
    /// for its read index. In that case `credentials` are checked again, because the token may have
    /// been invalidated, or authentication enabled.
    pub fn read<'c, T>(
        &self,
        principal: &Principal,
        credentials: impl FnOnce() -> Credentials<&'c str>,
        asked: AccessRequest<'_>,
        mut read: impl FnMut(&PublishedState, &ValueReader<'_>) -> Result<T, ReadError>,
    ) -> Result<T, Status> {
        let mut result = self.read_as(principal, asked, &mut read)?;
        if matches!(result, Err(AuthError::OldRevision | AuthError::UserEmpty)) {
            let principal = self.known(credentials()).ok_or_else(unknown_token)?;
            result = self.read_as(&principal, asked, &mut read)?;
        }
        result.map_err(status::of)
    }

    fn read_as<T>(
        &self,
        principal: &Principal,
        asked: AccessRequest<'_>,
        read: &mut impl FnMut(&PublishedState, &ValueReader<'_>) -> Result<T, ReadError>,
    ) -> Result<Result<T, AuthError>, Status> {
        let result = self.member.read(|now, values| {
            if now.auth.enabled()
                && let Err(refusal) = check_read(now, principal, &need(asked))
            {
                return Ok(Err(refusal));
            }
            if now.is_in_doubt() {
                return Ok(Ok(None));
            }
            read(now, values).map(Some).map(Ok)
        });
        let result = result.map_err(status::of)?.transpose();
        result.ok_or_else(status::may_differ)
    }

    /// Logs a failed call if its `status` is a permission denial. `asked` describes the request,
    /// without its method.
    pub fn log_if_denied(
        &self,
        status: &Status,
        credentials: Credentials<&str>,
        method: Method,
        asked: impl FnOnce() -> String,
        remote: Option<SocketAddr>,
    ) {
        if status.code() != Code::PermissionDenied {
            return;
        }
        let (user, from) = match (credentials.token(), credentials.name()) {
            (Some(token), _) => match self.tokens.find(token) {
                Some(bearer) => (bearer.user.to_string(), "token"),
                None => return,
            },
            (None, Some(name)) => (name.to_owned(), "certificate"),
            (None, None) => return,
        };
        if let Some(left_out) = self.denial_log.count(from, &user, Instant::now()) {
            Denial { user: &user, from, method, asked: &asked(), remote, left_out }.log();
        }
    }
}

#[cfg(test)]
pub(crate) mod tests;
