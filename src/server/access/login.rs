//! Handles logins, and hashes new passwords before they enter the raft log.

use std::hash::BuildHasher;
use std::net::IpAddr;
use std::time::Instant;

use quorate_core::admission::Flow;
use quorate_core::apply::Reply;
use quorate_core::auth::AuthError;
use quorate_core::auth::access::AccessRequest;
use quorate_core::auth::password::Stamp;
use quorate_core::command::Command;
use quorate_core::limits::Client;
use quorate_proto::etcdserverpb as pb;
use rustc_hash::FxBuildHasher;
use tonic::Status;

use super::{Access, Principal};
use crate::auth::token::{Issue, IssueError};
use crate::status;

/// The maximum number of characters of a user name logged after a failed login. A name can be as
/// long as the request itself.
const NAME_SHOWN_MAX: usize = 128;

/// The address under which all blocked clients wait for bcrypt.
const BLOCKED: u64 = u64::MAX;

impl Access {
    /// Hashes a new password, and returns the hash in the form stored in the raft log. `principal`
    /// needs the permission for `asked`, the request that sets the password. Hashing is expensive,
    /// so the permission is checked first.
    pub async fn hash_password(
        &self,
        clear: String,
        principal: &Principal,
        asked: AccessRequest<'_>,
    ) -> Result<String, Status> {
        self.permit(principal, asked)?;
        self.passwords.hash(clear).await
    }

    /// Returns the flow in which a password waits for bcrypt. Addresses take turns, and so do the
    /// names at one address. All blocked clients together count as one address. They are not
    /// refused, because they need a token to keep their leases and watches, and to release their
    /// locks.
    pub(super) fn login_flow(&self, user: &str, address: Option<IpAddr>) -> Flow {
        let is_blocked =
            self.member.limiter().policy().blocks_client(Client { user, address }, None);
        Flow {
            user: if is_blocked { BLOCKED } else { FxBuildHasher.hash_one(address) },
            connection: FxBuildHasher.hash_one((address, user)),
        }
    }

    /// Logs a user in. The login goes through the raft log, so every member learns the token.
    pub async fn log_in(
        &self,
        login: pb::AuthenticateRequest,
        address: Option<IpAddr>,
    ) -> Result<pb::AuthenticateResponse, Status> {
        let pb::AuthenticateRequest { name, password } = login;
        let member = &self.member;
        member.read_index().await?;
        let flow = self.login_flow(&name, address);
        loop {
            let (checked, stamp) = self.check_password(flow, &name, &password).await?;
            let (simple_token, signed) = match self.tokens.issue(&name, checked, stamp) {
                Ok(Issue::Prefix(prefix)) => (prefix, None),
                Ok(Issue::Signed(token)) => (String::new(), Some(token)),
                Err(IssueError::VerifyOnly) => return Err(status::verify_only()),
                Err(error @ (IssueError::NoProvider | IssueError::Failed)) => {
                    tracing::warn!(user = name, %error, "failed to make a token");
                    return Err(status::auth_failed());
                }
            };
            // The password has already been verified, so it is left out of the raft log.
            let entry = pb::InternalAuthenticateRequest {
                name: name.clone(),
                password: String::new(),
                simple_token,
            };
            let answer = member.propose(&Principal::NOBODY, Command::Authenticate(entry)).await?;
            let Reply::Authenticate { token, auth_revision } = answer.reply else {
                unreachable!("a login answers a login")
            };
            if auth_revision == checked {
                let revision = member.published().store.revision();
                let header = member.header_at(revision, answer.term);
                return Ok(pb::AuthenticateResponse { header, token: signed.unwrap_or(token) });
            }
            // The auth revision has changed, so the user may have a different password.
            tracing::info!(user = name, "revision when password checked became stale; retrying");
        }
    }

    /// Verifies that `clear` is the password of user `name`. Returns the auth revision at which it
    /// was verified, and the password's stamp.
    async fn check_password(
        &self,
        flow: Flow,
        name: &str,
        clear: &str,
    ) -> Result<(u64, Stamp), Status> {
        let (hash, revision) = {
            let now = self.member.published();
            let hash = match now.auth.password_of(name) {
                Ok(hash) => Some(String::from_utf8_lossy(hash).into_owned()),
                // An unknown user is refused as slowly as a wrong password.
                Err(AuthError::AuthFailed) => None,
                Err(error) => return Err(status::of(error)),
            };
            (hash, now.auth.revision())
        };
        let is_user = hash.is_some();
        let stamp = Stamp::of(hash.as_deref().unwrap_or_default().as_bytes());
        // Each login is a raft entry, and no limit refuses it. So only bcrypt slows down a blocked
        // client that logs in again and again.
        let is_right = match flow.user {
            BLOCKED => self.passwords.compare_afresh(flow, clear, hash).await?,
            _ => self.passwords.compare(flow, clear, hash).await?,
        };
        if is_right {
            return Ok((revision, stamp));
        }
        // An unknown name may be a password that was typed into the wrong field, so it is not
        // logged. All unknown names share one counter.
        let shown = name.char_indices().nth(NAME_SHOWN_MAX).map_or(name, |(end, _)| &name[..end]);
        let shown = is_user.then_some(shown);
        let counted = shown.unwrap_or_default();
        if let Some(left_out) = self.denial_log.count("password", counted, Instant::now()) {
            tracing::warn!(user = shown, "left-out" = left_out, "invalid password");
        }
        Err(status::auth_failed())
    }
}
