//! Checks again whether watchers may get events, whenever users, roles or blocks have changed.
//!
//! The applier publishes a change of users before it sends the events that follow it, and the hub
//! looks at the published state before it handles any message. So no event that was applied after a
//! right has ended reaches its watcher.
//!
//! Such a watcher is paused. An operator who changes a role often revokes and grants again, so it
//! is cancelled only after [`GRACE`]. A block pauses for as long as it lasts, because many programs
//! never open a cancelled watch again.

use std::sync::Arc;
use std::time::Duration;

use actix::prelude::*;
use quorate_core::auth::AuthStore;
use quorate_core::limits::Operation;
use quorate_core::types::Uptime;
use quorate_core::watch::{CancelReason, StreamId};
use tonic::Status;

use super::WatchHub;
use crate::state::limiter::{Holder, Policy, WatchTicket};

/// How long a watcher waits for its user's right to return.
pub const GRACE: Duration = Duration::from_secs(30);

/// One change of a role can pause thousands of watchers.
const WARNING_INTERVAL_MS: u64 = 10_000;

/// The rules in force have changed.
#[derive(Message)]
#[rtype(result = "()")]
pub struct RulesChanged;

/// For whom a watcher was let in.
pub struct Permit {
    holder: Arc<Holder>,
    /// Whether it needs its user's right to read. It does not if authentication was off.
    is_checked: bool,
    /// Whether a block pauses it. The watcher of a waiting lock has to go on, or all behind it
    /// would wait.
    is_limited: bool,
    /// When it is cancelled, unless that right returns.
    deadline: Option<Uptime>,
    _ticket: WatchTicket,
}

impl Permit {
    pub fn new(
        holder: Arc<Holder>,
        is_checked: bool,
        is_limited: bool,
        ticket: WatchTicket,
    ) -> Self {
        Permit { holder, is_checked, is_limited, deadline: None, _ticket: ticket }
    }
}

/// What all permits were last checked against.
#[derive(Default)]
pub(super) struct Checked {
    auth: Arc<AuthStore>,
    policy: Arc<Policy>,
    has_timer: bool,
    next_warning: Option<Uptime>,
}

/// Formats an error as a `cancel_reason`. The text must be etcd's, because clients compare it.
pub fn cancel_reason(status: &Status) -> CancelReason {
    // tonic's `Debug` names for these codes match Go's.
    CancelReason(format!("rpc error: code = {:?} desc = {}", status.code(), status.message()))
}

impl WatchHub {
    pub(super) fn check_permits_if_changed(&mut self, ctx: &mut Context<Self>) {
        let (state, policy) = (self.shared.published.load(), self.shared.limiter.policy());
        if !Arc::ptr_eq(&state.auth, &self.checked.auth)
            || !Arc::ptr_eq(&policy, &self.checked.policy)
        {
            let version = |auth: &AuthStore| (auth.enabled(), auth.revision());
            // Logins also replace the published users, and change no right.
            let is_same = version(&state.auth) == version(&self.checked.auth)
                && Arc::ptr_eq(&policy, &self.checked.policy);
            (self.checked.auth, self.checked.policy) = (state.auth.clone(), Arc::clone(&policy));
            if !is_same {
                self.check_permits(false, ctx);
            }
        }
    }

    /// Checks all watchers, or only those that wait for their right.
    fn check_permits(&mut self, only_waiting: bool, ctx: &mut Context<Self>) {
        let mut streams = Vec::from_iter(self.streams.keys().copied());
        streams.sort();
        for stream in streams {
            let permits = self.streams[&stream].permits.iter();
            let due = permits.filter(|(_, permit)| !only_waiting || permit.deadline.is_some());
            for id in Vec::from_iter(due.map(|(id, _)| *id)) {
                self.check_permit(stream, id, ctx);
            }
        }
    }

    pub(super) fn check_permit(&mut self, stream: StreamId, id: i64, ctx: &mut Context<Self>) {
        let Checked { auth, policy, has_timer, next_warning } = &mut self.checked;
        let Some(open) = self.streams.get_mut(&stream) else { return };
        let (Some(permit), Some((key, end))) =
            (open.permits.get_mut(&id), self.hub.range_of(stream, id))
        else {
            return;
        };
        let client = permit.holder.client();
        permit.is_checked &= auth.enabled();
        if !permit.is_checked || auth.may_read(client.user, key, end) {
            permit.deadline = None;
            return match permit.is_limited && policy.blocks_watch(client, Operation::read(key, end))
            {
                // A block can last for days, and must not hold up compaction.
                true => self.hub.pause(stream, id, false),
                false => self.hub.resume(stream, id),
            };
        }
        let now = self.shared.now();
        if permit.deadline.is_none() && next_warning.is_none_or(|at| at <= now) {
            *next_warning = Some(now.plus_ms(WARNING_INTERVAL_MS));
            tracing::warn!(
                user = client.user,
                key = %key.escape_ascii(),
                "a watcher has lost its right to read; it gets no events, and ends unless the right returns within {GRACE:?}"
            );
        }
        let deadline = *permit.deadline.get_or_insert(now.plus_ms(GRACE.as_millis() as u64));
        self.hub.pause(stream, id, true);
        if deadline <= now {
            open.permits.remove(&id);
            self.hub.cancel_paused(stream, id, cancel_reason(&crate::status::permission_denied()));
            // Some clients ignore a cancellation that they did not ask for. None ignores this.
            if open.permits.is_empty() {
                self.denied.push(stream);
            }
        } else if !std::mem::replace(has_timer, true) {
            ctx.run_later(Duration::from_secs(1), |this, ctx| {
                this.checked.has_timer = false;
                this.update_hub(ctx);
                this.check_permits(true, ctx);
                this.run_effects(ctx);
            });
        }
    }

    /// Ends the streams whose last watcher has lost its right, behind their queued responses.
    pub(super) fn end_denied_streams(&mut self) {
        for stream in std::mem::take(&mut self.denied) {
            if self.streams.get(&stream).is_some_and(|open| open.permits.is_empty())
                && let Some(ended) = self.streams.remove(&stream)
            {
                self.shared.hub_backlog.set_has_streams(!self.streams.is_empty());
                ended.responses.end_with(crate::status::permission_denied());
                self.hub.close(stream);
            }
        }
    }
}

impl Handler<RulesChanged> for WatchHub {
    type Result = ();

    fn handle(&mut self, _: RulesChanged, ctx: &mut Self::Context) {
        self.update_hub(ctx);
        self.run_effects(ctx);
    }
}
