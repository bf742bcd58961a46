//! Hands committed entries to the applier, in order and with backpressure.
//!
//! `Applied` would wake raft once more for each write, and as a rule nothing waits for it. So raft
//! asks for no acknowledgement of an `Apply` that is the only one in flight, and reads the
//! published applied index when it next runs. If something begins to wait meanwhile, it sends
//! `Acknowledge`.

use std::collections::VecDeque;

use actix::prelude::*;
use failpoint::failpoint;
use quorate_core::invariants::{check_answer, check_hand_out};
use quorate_core::types::Index;
use quorate_proto::raftpb;

use super::{Applied, ConfChanged, RaftActor};
use crate::actors::applier::{Acknowledge, Apply};
use crate::actors::invariants::{debug_uphold, uphold};
use crate::actors::wal_writer::SyncCommit;

/// At most this many `Apply` messages are unacknowledged. Further entries queue up here, so a slow
/// applier gets fewer and larger batches.
const APPLIES_IN_FLIGHT: usize = 4;
/// The maximum size of an `Apply`. The applier publishes, replies and checks the engine's backlog
/// only between two messages.
const APPLY_BYTES: usize = 16 << 20;
/// A smaller entry counts as this many bytes, which bounds the number of entries too.
const ENTRY_BYTES_MIN: usize = 1 << 10;
/// With this many bytes of unapplied entries, raft always wants acknowledgements. This is far below
/// every limit at which a backlog delays proposals or appends.
const BACKLOG_BYTES_UNWATCHED: usize = 1 << 20;

/// What is committed, but not applied yet.
#[derive(Default)]
pub(super) struct ApplyQueue {
    /// A received snapshot, and the number of the WAL write that records it. It is applied after
    /// that write, and before `entries`.
    snapshot: Option<(u64, raftpb::Snapshot)>,
    entries: VecDeque<raftpb::Entry>,
    /// The last index of each unacknowledged `Apply`.
    in_flight: VecDeque<Index>,
    /// The last index of the only `Apply` in flight, if the applier will not acknowledge it.
    silent: Option<Index>,
}

impl ApplyQueue {
    pub(super) fn push_entries(&mut self, entries: Vec<raftpb::Entry>) {
        self.entries.extend(entries);
    }

    /// Replaces all that is queued, since the snapshot covers it.
    pub(super) fn push_snapshot(&mut self, wal_write: u64, snapshot: raftpb::Snapshot) {
        self.entries.clear();
        self.snapshot = Some((wal_write, snapshot));
    }

    pub(super) fn is_applier_idle(&self) -> bool {
        self.in_flight.is_empty()
    }

    /// Returns the next message, without its waiters. `persisted` is the last finished WAL write.
    fn pop(&mut self, persisted: u64) -> Option<Apply> {
        if self.in_flight.len() >= APPLIES_IN_FLIGHT {
            return None;
        }
        let snapshot = self.snapshot.take_if(|(write, _)| *write <= persisted).map(|(_, it)| it);
        debug_assert!(self.snapshot.is_none() || self.entries.is_empty());
        if snapshot.is_none() && self.entries.is_empty() {
            return None;
        }
        let entries = take_part(&mut self.entries);
        let apply = Apply { snapshot, entries, waiters: Vec::new(), wants_ack: true };
        self.in_flight.push_back(apply.last_index());
        Some(apply)
    }
}

/// Takes as many entries from the front as fit into one `Apply`, and at least one.
pub(super) fn take_part(entries: &mut VecDeque<raftpb::Entry>) -> Vec<raftpb::Entry> {
    let mut bytes = 0;
    let fits = |entry: &&raftpb::Entry| {
        bytes += entry.data.len().max(ENTRY_BYTES_MIN);
        bytes <= APPLY_BYTES
    };
    let count = entries.iter().take_while(fits).count().max(1);
    if count < entries.len() {
        return entries.drain(..count).collect();
    }
    // Reuses the allocation.
    std::mem::take(entries).into()
}

impl RaftActor {
    /// Sends `Apply` messages until the queue is empty or too many are in flight.
    pub(super) fn send_applies(&mut self) {
        let is_awaited = self.waits_for_applier();
        if is_awaited {
            self.request_ack();
        }
        while let Some(mut apply) = self.applies.pop(self.wal.persisted) {
            let node = &self.node;
            uphold(check_hand_out(apply.last_index(), node.committed(), node.last_index()));
            self.request_ack();
            let normal = raftpb::EntryType::EntryNormal as i32;
            let has_conf_change = apply.entries.iter().any(|entry| entry.r#type != normal);
            // The node has to get `ConfChanged` before it learns that the entry is applied, and
            // only the mailbox keeps that order.
            let is_plain = !has_conf_change && apply.snapshot.is_none();
            if is_plain && !is_awaited && self.applies.in_flight.len() == 1 {
                apply.wants_ack = false;
                self.applies.silent = Some(apply.last_index());
            }
            if has_conf_change {
                // After a restart, raft follows a membership change only if the WAL marks it as
                // committed. Without this, a last member could wait for a removed member's vote.
                self.sync_commit();
            }
            if let Some(tracer) = &self.deps.shared.tracer {
                tracer.entry_timings.committed(apply.last_index());
            }
            apply.waiters = self.proposals.take_waiters();
            let has_snapshot = apply.snapshot.is_some();
            if has_snapshot {
                failpoint!("raftBeforeApplySnap");
            }
            self.deps.applier.do_send(apply);
            if has_snapshot {
                failpoint!("raftAfterApplySnap");
            }
        }
    }

    /// Whether anything in this actor can continue only once the applier has.
    fn waits_for_applier(&self) -> bool {
        self.reads.wait_for_applier()
            || self.proposals.has_conf_changes()
            || self.retention.is_snapshot_wanted
            // A sole voter campaigns once it has applied all committed entries.
            || self.deps.shared.leader().is_none()
            || self.node.backlog_bytes() >= BACKLOG_BYTES_UNWATCHED
    }

    fn request_ack(&mut self) {
        if let Some(index) = self.applies.silent.take() {
            self.deps.applier.do_send(Acknowledge(index));
        }
    }

    /// Completes an `Apply` that gets no acknowledgement, if the applier has published it.
    pub(super) fn observe_applier(&mut self) {
        let published = &self.deps.shared.published;
        if let Some(index) = self.applies.silent.take_if(|it| *it <= published.load().applied) {
            self.finish_apply(index);
        }
    }

    fn finish_apply(&mut self, index: Index) {
        if self.applies.in_flight.pop_front_if(|last| *last == index).is_none() {
            return;
        }
        debug_uphold(|| check_answer(index, self.deps.shared.published.load().applied));
        self.node.applied(index);
        self.campaign_if_alone();
        self.reads.applied(index);
        self.offer_wanted_snapshot();
        self.trim_log();
    }
}

impl Handler<Applied> for RaftActor {
    type Result = ();

    fn handle(&mut self, Applied(index): Applied, ctx: &mut Self::Context) {
        self.finish_apply(index);
        self.drive_soon(ctx);
    }
}

impl Handler<ConfChanged> for RaftActor {
    type Result = ();

    fn handle(&mut self, changed: ConfChanged, ctx: &mut Self::Context) {
        let ConfChanged { index, change, answer } = changed;
        if let Err(error) = self.node.apply_conf_change(index, change.as_ref()) {
            return self.deps.exit.fail("raft", &error);
        }
        self.publish_status();
        match answer {
            // Sync the commit index before replying, because no peer is left to repeat that index
            // after a crash.
            Some((proposer, result)) if self.is_sole_voter() => {
                let synced = self.deps.wal.send(SyncCommit(None)).into_actor(self);
                ctx.spawn(synced.map(move |_, _, _| proposer.answer(result)));
            }
            Some((proposer, result)) => proposer.answer(result),
            None => {}
        }
        self.drive_soon(ctx);
    }
}
