//! Rechecks whether each watcher may receive events, whenever users, roles or block rules change.
//!
//! The applier publishes an auth change before it sends any later events, and the hub checks the
//! published state before it handles any message. So a watcher never receives an event that was
//! applied after its user lost read permission, or after its login ended (`logins.rs`).
//!
//! A watcher that loses its permission is paused, and cancelled only after [`GRACE`], because an
//! operator who edits a role often revokes a permission and then grants it again. A block rule
//! pauses a watcher for as long as the rule lasts, because many programs never reopen a cancelled
//! watch. So do a rate until the watcher's turn, and `max-watches` until there is room.

use std::sync::Arc;
use std::time::Duration;

use actix::prelude::*;
use quorate_core::auth::AuthStore;
use quorate_core::limits::Operation;
use quorate_core::types::Uptime;
use quorate_core::watch::{CancelReason, StreamId};
use tonic::Status;

use super::{Login, WatchHub};
use crate::state::limiter::{Holder, Policy, WatchTicket};
use crate::state::shared::PublishedState;

/// How long a paused watcher waits for its user to regain read permission.
pub const GRACE: Duration = Duration::from_secs(30);

/// The minimum interval between warnings. One change to a role can pause thousands of watchers.
const WARNING_INTERVAL_MS: u64 = 10_000;

/// The active limit rules have changed.
#[derive(Message)]
#[rtype(result = "()")]
pub struct RulesChanged;

/// The client for which a watcher was authorized, and the checks that apply to the watcher.
pub struct Permit {
    holder: Arc<Holder>,
    /// The login whose user needs the read permission, if one does. The hub moves it to the stream.
    pub(super) login: Option<Box<Login>>,
    /// Whether limits pause the watcher. Those of the member's own lock service are exempt.
    is_limited: bool,
    start_revision: i64,
    /// When the watcher is cancelled, unless its user regains read permission.
    deadline: Option<Uptime>,
    /// When a rate lets the watcher begin.
    turn: Option<Uptime>,
    /// Whether the watcher has to be checked again, even if no user or rule changes.
    waits: bool,
    ticket: WatchTicket,
}

impl Permit {
    pub fn new(
        holder: Arc<Holder>,
        login: Option<Login>,
        is_limited: bool,
        start_revision: i64,
        turn: Option<Uptime>,
        ticket: WatchTicket,
    ) -> Self {
        let (login, deadline, waits) = (login.map(Box::new), None, false);
        Permit { holder, login, is_limited, start_revision, deadline, turn, waits, ticket }
    }
}

/// Whether a watcher of the single `key` may wait for a lock: the key has a lease, or has been
/// deleted since the watcher's start. No limit pauses it, or all waiters behind it would stall.
fn awaits_unlock(state: &PublishedState, key: &[u8], start: i64) -> bool {
    let is_deleted = || {
        let last = state.store.last_change(key, i64::MAX);
        start > 0 && last.is_some_and(|(at, is_tombstone)| is_tombstone && at.main >= start)
    };
    state.leases.lease_of(key).is_some() || is_deleted()
}

/// The auth store and the policy that all permits were last checked against.
#[derive(Default)]
pub(super) struct Checked {
    pub(super) auth: Arc<AuthStore>,
    policy: Arc<Policy>,
    /// Whether the member may differ from an etcd. All watchers are paused meanwhile.
    is_in_doubt: bool,
    has_timer: bool,
    next_warning: Option<Uptime>,
}

impl Checked {
    /// Whether a warning may be logged. If so, the next one has to wait.
    pub(super) fn may_warn(&mut self, now: Uptime) -> bool {
        let is_due = self.next_warning.is_none_or(|at| at <= now);
        if is_due {
            self.next_warning = Some(now.plus_ms(WARNING_INTERVAL_MS));
        }
        is_due
    }
}

/// Formats an error as a `cancel_reason`. The text must be etcd's, because clients compare it.
pub fn cancel_reason(status: &Status) -> CancelReason {
    // tonic's `Debug` names for these codes match Go's.
    CancelReason(format!("rpc error: code = {:?} desc = {}", status.code(), status.message()))
}

fn denial() -> Status {
    Status::permission_denied("etcdserver: permission denied")
}

impl WatchHub {
    pub(super) fn check_permits_if_changed(&mut self, ctx: &mut Context<Self>) {
        let (state, policy) = (self.shared.published.load(), self.shared.limiter.policy());
        if std::mem::replace(&mut self.checked.is_in_doubt, state.is_in_doubt())
            != state.is_in_doubt()
        {
            self.check_permits(false, ctx);
        }
        if !Arc::ptr_eq(&state.auth, &self.checked.auth)
            || !Arc::ptr_eq(&policy, &self.checked.policy)
        {
            let version = |auth: &AuthStore| (auth.enabled(), auth.revision());
            // Compare revisions too, because a login replaces the published auth store without
            // changing any permission.
            let is_same = version(&state.auth) == version(&self.checked.auth)
                && Arc::ptr_eq(&policy, &self.checked.policy);
            (self.checked.auth, self.checked.policy) = (state.auth.clone(), Arc::clone(&policy));
            if !is_same {
                self.check_permits(false, ctx);
            }
        }
    }

    /// Checks all watchers. With `only_waiting`, checks only those that wait for their turn, for
    /// room, for a login, or for the end of their grace period.
    fn check_permits(&mut self, only_waiting: bool, ctx: &mut Context<Self>) {
        let mut streams = Vec::from_iter(self.streams.keys().copied());
        streams.sort();
        for stream in streams {
            let login = self.streams[&stream].login.as_ref();
            if login.is_some_and(|login| !only_waiting || login.is_awaited()) {
                self.check_login(stream, ctx);
            }
            let Some(open) = self.streams.get(&stream) else { continue };
            let due = open.permits.iter().filter(|(_, permit)| !only_waiting || permit.waits);
            for id in Vec::from_iter(due.map(|(id, _)| *id)) {
                self.check_permit(stream, id, ctx);
            }
        }
    }

    pub(super) fn check_permit(&mut self, stream: StreamId, id: i64, ctx: &mut Context<Self>) {
        let Checked { auth, policy, is_in_doubt, .. } = &self.checked;
        let Some(open) = self.streams.get_mut(&stream) else { return };
        let (Some(permit), Some((key, end))) =
            (open.permits.get_mut(&id), self.hub.range_of(stream, id))
        else {
            return;
        };
        let client = permit.holder.client();
        let now = self.shared.now();
        if open.login.as_ref().is_some_and(|login| login.is_awaited()) {
            (permit.waits, permit.deadline) = (true, None);
            return self.hub.pause(stream, id, true);
        }
        if open.login.as_ref().is_none_or(|login| auth.may_read(login.proof.user(), key, end)) {
            permit.deadline = None;
            permit.turn.take_if(|turn| *turn <= now);
            let has_room = permit.ticket.take_room();
            let is_stopped = !has_room || policy.blocks_watch(client, Operation::read(key, end));
            permit.waits = !has_room || permit.turn.is_some() || *is_in_doubt;
            let is_held = permit.is_limited && (is_stopped || permit.turn.is_some()) && {
                let (state, start) = (self.shared.published.load(), permit.start_revision);
                // A member that lags may not know the key's lease yet.
                permit.waits |= end.is_empty() && start > state.store.revision();
                !(end.is_empty() && awaits_unlock(&state, key, start))
            };
            if is_held && is_stopped {
                // Pause without pinning history: a rule can last for days, and must not delay
                // compaction.
                self.hub.pause(stream, id, false);
            } else if is_held || *is_in_doubt {
                self.hub.pause(stream, id, true);
            } else {
                self.hub.resume(stream, id);
            }
            if permit.waits {
                self.check_again(ctx);
            }
            return;
        }
        permit.waits = true;
        if permit.deadline.is_none() && self.checked.may_warn(now) {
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
            self.hub.cancel_paused(stream, id, cancel_reason(&denial()));
            // Also end the stream if this was its last watcher. Some clients ignore a cancellation
            // that they did not request, but none ignores the end of the stream.
            if open.permits.is_empty() {
                self.denied.push(stream);
            }
        } else {
            self.check_again(ctx);
        }
    }

    pub(super) fn check_again(&mut self, ctx: &mut Context<Self>) {
        if !std::mem::replace(&mut self.checked.has_timer, true) {
            ctx.run_later(Duration::from_secs(1), |this, ctx| {
                this.checked.has_timer = false;
                this.update_hub(ctx);
                this.check_permits(true, ctx);
                this.run_effects(ctx);
            });
        }
    }

    /// Ends the streams whose last watcher has lost its permission.
    pub(super) fn end_denied_streams(&mut self) {
        for stream in std::mem::take(&mut self.denied) {
            if self.streams.get(&stream).is_some_and(|open| open.permits.is_empty()) {
                self.end_stream(stream, denial());
            }
        }
    }

    /// Ends a stream with an error. The responses in its outbox are still sent first.
    pub(super) fn end_stream(&mut self, stream: StreamId, error: Status) {
        if let Some(ended) = self.streams.remove(&stream) {
            self.shared.hub_backlog.set_has_streams(!self.streams.is_empty());
            ended.responses.end_with(error);
            self.hub.close(stream);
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
