//! Stops a stream's events when its login ends by a new password, a deleted user or `auth enable`.
//!
//! A stream keeps the token that it began with, and many libraries never open a watch again. So the
//! watchers are paused, and go on once their connection shows a new login of the same user. A login
//! elsewhere proves nothing, because the stream may be that of a thief.

use std::sync::Arc;
use std::time::Duration;

use actix::prelude::*;
use quorate_core::types::Uptime;
use quorate_core::watch::StreamId;
use tonic::Status;

use super::{GRACE, WatchHub};
use crate::state::proof::{NewLogins, Proof};

/// How long a stream waits whose client logs in for each new stream. If that client only watches,
/// nothing else makes it log in. If it lacks the new password, it gives its watches up.
pub const REOPEN_AFTER: Duration = Duration::from_secs(5);

/// What becomes of a stream whose login has ended.
#[derive(Clone)]
pub enum AfterLogin {
    /// It ends at once, because its connection cannot show a new login of the same client.
    End,
    /// It ends at a new login, or after `REOPEN_AFTER`, and its client opens another.
    Reopen(Arc<NewLogins>),
    /// It goes on at a new login, or ends after [`GRACE`].
    Resume(Arc<NewLogins>),
}

/// The login under which a stream gets events.
pub struct Login {
    pub(super) proof: Proof,
    after: AfterLogin,
    /// Set while the stream waits for a new login.
    deadline: Option<Uptime>,
}

impl Login {
    pub fn new(proof: Proof, after: AfterLogin) -> Self {
        Login { proof, after, deadline: None }
    }

    pub(super) fn is_awaited(&self) -> bool {
        self.deadline.is_some()
    }
}

impl WatchHub {
    /// Renews or ends a stream whose login has ended, or marks it as waiting. The caller then has
    /// to check its permits.
    pub(super) fn check_login(&mut self, stream: StreamId, ctx: &mut Context<Self>) {
        let login = self.streams.get_mut(&stream).and_then(|open| open.login.as_mut());
        let (Some(login), auth) = (login, &self.checked.auth) else { return };
        if login.proof.holds(auth) {
            login.deadline = None;
            return;
        }
        let user = login.proof.user();
        let patience = match &login.after {
            _ if user.is_empty() => Duration::ZERO,
            AfterLogin::End => Duration::ZERO,
            AfterLogin::Reopen(logins) => {
                logins.ask(user, auth).map_or(REOPEN_AFTER, |_| Duration::ZERO)
            }
            AfterLogin::Resume(logins) => match logins.ask(user, auth) {
                Some(proof) => {
                    (login.proof, login.deadline) = (proof, None);
                    return;
                }
                None => GRACE,
            },
        };
        let now = self.shared.now();
        if !patience.is_zero()
            && now < *login.deadline.get_or_insert(now.plus_ms(patience.as_millis() as u64))
        {
            return self.check_again(ctx);
        }
        if self.checked.may_warn(now) {
            tracing::warn!(user, "a watch has ended, because its client has to log in");
        }
        // Libraries open a watch again only after `Unavailable`.
        let end = Status::unavailable(match user {
            "" => "etcdserver: user name is empty",
            _ => "etcdserver: invalid auth token",
        });
        self.end_stream(stream, end);
    }
}
