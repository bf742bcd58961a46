//! Access control: lets a client's request in, or refuses it.
//!
//! Reads are checked against the same published state that they are read from, so that no change of
//! users or roles comes in between. Every member checks a command when it applies the command. The
//! check at ingress only refuses a command without a credential, so that strangers cannot fill the
//! raft log.
//!
//! A method cannot be served unless its request names the place of its check (`AuthorizeAt`). The
//! check at apply goes by the user name and auth revision in the entry. It is exactly etcd's,
//! because members that decide differently would hold different data.
//!
//! Permissions are merged into intervals when users or roles change, so the check of a put
//! allocates nothing. With authentication off, it is a single branch.

mod denial_log;
mod login;
mod permissions;
mod v2;

use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};
use std::time::Instant;

use bytes::Bytes;
use quorate_proto::etcdserverpb as pb;
use tonic::{Code, Status};

use self::denial_log::{Denial, DenialLog};
pub use self::permissions::{Authorize, AuthorizeAt};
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
use crate::state::shared::PublishedState;
use crate::status;

/// Whether `principal` has the permissions of `need` in the state `now`.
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

/// As [`check()`], for a read from `now`. A token may be of a later revision of users and roles than `now`: then this
/// member does not know yet what its user may read.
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

/// Checks that `principal` may read all of `keys`, which are attached to a lease. Another member has sent them. Role root may
/// read them with a token of any revision.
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

/// The refusal of a token that is not valid.
fn unknown_token() -> Status {
    tracing::warn!("invalid auth token");
    status::invalid_auth_token()
}

/// Access control for a member: it identifies callers and checks their permissions.
pub struct Access {
    pub member: Arc<Member>,
    tokens: Arc<Tokens>,
    passwords: Passwords,
    /// Refusals that the log names.
    denial_log: DenialLog,
    audit: OnceLock<Arc<AuditLog>>,
}

impl Access {
    /// Access control for `member`. `bcrypt_cost` is the cost of the hashes that this member makes.
    pub fn new(member: Arc<Member>, tokens: Arc<Tokens>, bcrypt_cost: u32) -> Arc<Self> {
        let (passwords, denial_log) = (Passwords::new(bcrypt_cost), DenialLog::default());
        Arc::new(Access { member, tokens, passwords, denial_log, audit: OnceLock::new() })
    }

    /// Has all requests recorded in `log`. Called once, before a port accepts.
    pub fn audit_to(&self, log: Arc<AuditLog>) {
        self.audit.get_or_init(|| log);
    }

    /// The audit log, if the member has one.
    pub fn audit(&self) -> Option<&Arc<AuditLog>> {
        self.audit.get()
    }

    /// The user that `credentials` prove, as far as this member knows without waiting.
    pub fn user_of(&self, credentials: Credentials<&str>) -> Option<String> {
        self.known(credentials)?.user().map(str::to_owned)
    }

    /// Lets a request in and returns who makes it, or refuses it.
    ///
    /// # Errors
    /// As the client gets them: a fault in the request comes before a missing permission, see [`Authorize::check`].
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
        let principal = self.principal(credentials).await?;
        match place {
            AuthorizeAt::Nowhere | AuthorizeAt::Token | AuthorizeAt::Read => {}
            AuthorizeAt::Ingress(asked) => self.permit(&principal, asked)?,
            AuthorizeAt::Apply => self.permit_known(&principal).await?,
        }
        Ok(principal)
    }

    /// The caller that `credentials` name. While authentication is off, they are not checked.
    ///
    /// # Errors
    /// `InvalidAuthToken`, also for a client that shows a valid certificate beside a bad token.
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

    /// The caller that `credentials` name. `None` if this member does not know the token.
    fn known(&self, credentials: Credentials<&str>) -> Option<Principal> {
        // As in etcd, the revision is read before the token is looked for. If the token ends at a later revision, the
        // caller's revision is too old for every state in which the token has ended.
        let now = self.member.published();
        if !now.auth.enabled() {
            return Some(Principal::NOBODY);
        }
        let revision = now.auth.revision();
        let Some(token) = credentials.token() else {
            let named = |name: &str| {
                Principal::of(Bearer { user: name.into(), revision: None, stamp: None })
            };
            return Some(credentials.name().map_or(Principal::NOBODY, named));
        };
        let found = self.tokens.find(token).filter(|found| !found.is_revoked(&now.auth))?;
        Some(Principal::of(Bearer { revision: found.revision.or(Some(revision)), ..found }))
    }

    /// Waits until this member has applied the login that has given out `token`. Returns false if
    /// the token names no login, or if the wait fails. A refusal is passed on, because another
    /// member can still accept the token.
    async fn login_applied(&self, token: &str) -> Result<bool, Status> {
        // Another member may have answered the login already. Then the login's entry was committed before this call,
        // so a read index covers it. Waiting for the index that the token names would be wrong: anyone can write down
        // a far index.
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
                // As in etcd, the call waits for the member to recover. The token may well be valid.
                Err(RequestError::TimedOut) if !self.member.is_serving() => {}
                waited => return Ok(waited.is_ok()),
            }
        }
    }

    /// Refuses a signed token whose password was replaced before this call, even if this member had not applied that
    /// when it let `principal` in. It is for entries that need role root, whose check at apply ignores a token's age.
    pub async fn confirm_token(&self, principal: &Principal) -> Result<(), Status> {
        let Some(bearer) = principal.bound_to_password() else { return Ok(()) };
        self.member.read_index().await?;
        let auth = &self.member.published().auth;
        if auth.enabled() && bearer.is_revoked(auth) { Err(unknown_token()) } else { Ok(()) }
    }

    /// Checks the permission for a call against the newest state of this member.
    pub fn permit(&self, principal: &Principal, asked: AccessRequest<'_>) -> Result<(), Status> {
        let now = self.member.published();
        if now.auth.enabled() {
            check(&now, principal, &need(asked)).map_err(status::of)?;
        }
        Ok(())
    }

    /// As [`Access::permit`], after this member has applied everything that was committed before this call.
    pub async fn permit_now(
        &self,
        principal: &Principal,
        asked: AccessRequest<'_>,
    ) -> Result<(), Status> {
        if self.member.published().auth.enabled() {
            self.member.read_index().await?;
            self.permit(principal, asked)?;
        }
        Ok(())
    }

    /// Refuses a caller that shows no credential, once it is certain that authentication is on: this member may not
    /// have applied yet that it is off.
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

    /// Reads for a client from the newest published state, after a check of its permission against the same state.
    /// Reads again if a compaction has removed the data.
    ///
    /// Users may have changed since `principal` was let in, above all while a read waited for its index. Then `credentials`
    /// are looked at again: a token may have ended, and authentication may have begun.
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
            read(now, values).map(Ok)
        });
        result.map_err(status::of)
    }

    /// Logs a call that ended in `status`, if its user lacked the permission. `asked` describes the request beside its
    /// method.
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
