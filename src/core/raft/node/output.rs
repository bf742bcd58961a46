//! The outputs of a node. A message that depends on a write waits until the write is on disk.

use quorate_proto::raftpb;
use raft::StateRole;
use raft::eraftpb::{self, MessageType};

use super::super::coalesce::join;
use super::super::convert;
use super::super::interface::{LeaderChange, Output};
use super::Node;
use super::reads::QUESTION_BYTES;
use crate::repair::progress::Position;
use crate::types::{Index, MemberId, Term};

/// An output that is not on disk yet.
pub(super) struct PendingOutput {
    /// The output's number, which the caller passes to `persisted`.
    number: u64,
    /// The highest ready number of the raft crate that is acknowledged with `number`. The outputs
    /// after `number` had nothing to persist.
    covers: u64,
    /// Whether the write includes a new term or vote.
    vote: bool,
    /// The snapshot that is part of the write.
    snapshot: Option<Position>,
    /// The messages to send once the output is on disk.
    messages: Vec<raftpb::Message>,
}

impl PendingOutput {
    fn new(number: u64) -> Self {
        PendingOutput { number, covers: number, vote: false, snapshot: None, messages: Vec::new() }
    }
}

impl Node {
    /// Whether [`Node::output`] has anything to return.
    pub fn has_output(&self) -> bool {
        !self.released.is_empty()
            || self.raw.store().wanted().is_some()
            || self.raw.has_ready()
            || self.next_early().is_some()
    }

    /// The work to do now. Persist and apply outputs in the order in which they are returned. The
    /// next output may be taken before the last is persisted.
    pub fn output(&mut self) -> Output {
        let mut output = self.next_output();
        self.hand_out_early(&mut output.committed);
        self.advance_settled();
        output.messages = join(output.messages, self.raw.raft.max_msg_size);
        self.failover.annotate(&mut output.messages);
        output
    }

    fn next_output(&mut self) -> Output {
        let mut output = Output {
            messages: std::mem::take(&mut self.released),
            snapshot_wanted: self.raw.mut_store().take_wanted().map(MemberId),
            ..Default::default()
        };
        if !self.raw.has_ready() {
            return output;
        }
        let mut ready = self.raw.ready();
        let number = ready.number();
        let needs_disk = ready.must_sync();
        let mut received = None;
        if !ready.snapshot().is_empty() {
            let snapshot = ready.snapshot().clone();
            let eraftpb::SnapshotMetadata { index, term, .. } = *snapshot.get_metadata();
            received = Some(Position { term: Term(term), index: Index(index) });
            self.window.hand_out_snapshot(index);
            self.raw.mut_store().install(&snapshot);
            output.snapshot = Some(convert::snapshot_out(snapshot));
        }
        let entries = ready.take_entries();
        self.raw.mut_store().append(entries.clone());
        output.entries = convert::entries_out(entries);
        output.hard_state = ready.hs().map(convert::hard_state_out);
        output.committed = convert::entries_out(self.window.sync(ready.take_committed_entries()));
        let mut messages = ready.take_messages();
        messages.append(&mut ready.take_persisted_messages());
        for read in ready.take_read_states() {
            self.answer_read(&read, &mut output.reads);
        }
        self.raw.advance_append_async(ready);

        let mut vote = false;
        if let Some(state) = &output.hard_state {
            vote = self.voted != (state.term, state.vote);
            self.voted = (state.term, state.vote);
        }
        if needs_disk {
            output.number = Some(number);
            self.last_number = number;
            self.pending.push_back(PendingOutput {
                vote,
                snapshot: received,
                ..PendingOutput::new(number)
            });
        } else if let Some(last) = self.pending.back_mut() {
            // A new commit index alone need not be on disk. But acknowledging `number` to the raft
            // crate also acknowledges all earlier outputs, so defer the acknowledgement until they
            // are persisted.
            last.covers = number;
        } else {
            self.raw.on_persist_ready(number);
        }

        // A follower's responses acknowledge entries, so these entries must be on disk first. A
        // leader's appends need not wait for its own disk, unless its term and vote are not
        // persisted yet, which can happen because a sole voter elects itself at once.
        for message in messages {
            let free = self.may_leave(&message);
            let message = outgoing(message);
            match self.pending.back_mut() {
                Some(last) if !free => last.messages.push(message),
                _ => output.messages.push(message),
            }
        }

        output.leader = self.leader_change();
        output
    }

    /// The next entry to apply, if it is committed and may be applied before this member has
    /// persisted it.
    fn next_early(&self) -> Option<&eraftpb::Entry> {
        let (log, index) = (&self.raw.raft.raft_log, self.window.next());
        if index > log.committed {
            return None;
        }
        let entry = match index.checked_sub(log.unstable().offset) {
            Some(at) => log.unstable_entries().get(at as usize),
            None => log.store.entry_at(index),
        };
        entry.filter(|entry| self.window.admits(entry, self.received))
    }

    fn hand_out_early(&mut self, committed: &mut Vec<raftpb::Entry>) {
        while let Some(entry) = self.next_early().cloned() {
            self.window.hand_out_early(&entry);
            committed.push(convert::entry_out(entry));
        }
    }

    /// Returns the parts of the next output that need no disk: messages, committed entries, reads,
    /// and the leader. A driver calls this while its disk is too busy to take a full output.
    /// Returns `None` if there is nothing.
    pub fn output_beside_disk(&mut self) -> Option<Output> {
        let mut output =
            Output { messages: std::mem::take(&mut self.released), ..Default::default() };
        let mut messages = std::mem::take(&mut self.raw.raft.msgs);
        output.messages.extend(messages.extract_if(.., |it| self.may_leave(it)).map(outgoing));
        self.raw.raft.msgs = messages;
        self.hand_out_early(&mut output.committed);
        output.messages = join(output.messages, self.raw.raft.max_msg_size);
        self.failover.annotate(&mut output.messages);
        for read in std::mem::take(&mut self.raw.raft.read_states) {
            self.answer_read(&read, &mut output.reads);
        }
        output.leader = self.leader_change();
        let nothing = output.messages.is_empty()
            && output.committed.is_empty()
            && output.reads.is_empty()
            && output.leader.is_none();
        (!nothing).then_some(output)
    }

    /// Whether a message may be sent before all earlier outputs are on disk.
    fn may_leave(&self, message: &eraftpb::Message) -> bool {
        let (raft, vote_pending) = (&self.raw.raft, self.is_vote_pending());
        !vote_pending && (raft.state == StateRole::Leader || says_nothing_of_the_disk(message))
    }

    /// Whether the term or the vote is not on disk yet.
    pub(super) fn is_vote_pending(&self) -> bool {
        let raft = &self.raw.raft;
        self.voted != (raft.term, raft.vote) || self.pending.iter().any(|pending| pending.vote)
    }

    fn leader_change(&mut self) -> Option<LeaderChange> {
        let now = self.leader_now();
        let changed = now != self.reported;
        self.reported = now;
        changed.then_some(now)
    }

    /// Reports that output `number` and all earlier outputs are on disk. A number that was already
    /// reported is ignored.
    ///
    /// # Panics
    /// If no output had that number.
    pub fn persisted(&mut self, number: u64) {
        assert!(number <= self.last_number, "output {number} was never given out");
        let mut covered = None;
        while let Some(mut done) = self.pending.pop_front_if(|done| done.number <= number) {
            covered = Some(done.covers);
            self.released.append(&mut done.messages);
            if let Some(snapshot) = done.snapshot {
                self.window.sync_snapshot(snapshot);
            }
        }
        if let Some(covered) = covered {
            self.disk.answered();
            self.raw.on_persist_ready(covered);
            self.settle();
        }
    }

    /// Starts a probe of the disk while there is nothing to persist. Returns the number for
    /// [`Node::persisted`], or `None` if a write is already pending.
    pub fn probe_disk(&mut self) -> Option<u64> {
        if !self.pending.is_empty() || self.last_number == 0 {
            return None;
        }
        let number = self.last_number;
        self.pending.push_back(PendingOutput::new(number));
        Some(number)
    }

    /// Sets the [`Node::backlog_bytes`] at which a leader accepts no proposals and a follower
    /// accepts no entries. Without a limit, a hung disk would exhaust memory.
    pub fn limit_backlog(&mut self, bytes: usize) {
        self.backlog_bytes_max = bytes;
    }

    /// The bytes of the entries that wait for the disk or the applier, and on a leader for a
    /// quorum.
    pub fn backlog_bytes(&self) -> usize {
        let log = &self.raw.raft.raft_log;
        // On a follower with nothing left to apply, count only unpersisted entries. Such a follower
        // must accept new entries however long its raft log is, because it may need them to learn
        // of the next commit.
        let may_apply = log.applied < log.committed.min(log.persisted);
        let done = if may_apply || self.is_leader() { log.applied } else { log.persisted };
        self.raw.store().bytes_after(done) + log.unstable().entries_size
    }

    pub(super) fn is_overfull(&self) -> bool {
        self.backlog_bytes() >= self.backlog_bytes_max
    }
}

/// Converts a message for sending. A read index response is stripped back to the requester's own
/// context (see [`Node::question`]).
fn outgoing(mut message: eraftpb::Message) -> raftpb::Message {
    if message.get_msg_type() == MessageType::MsgReadIndexResp {
        let context = &mut message.mut_entries()[0].data;
        context.truncate(context.len() - QUESTION_BYTES);
    }
    convert::message_out(message)
}

/// Whether a follower may send the message before its received entries are on disk. This holds for
/// read index requests, proposals and heartbeat responses. Otherwise they would wait for the fsync
/// of unrelated entries.
fn says_nothing_of_the_disk(message: &eraftpb::Message) -> bool {
    matches!(
        message.get_msg_type(),
        MessageType::MsgPropose | MessageType::MsgReadIndex | MessageType::MsgHeartbeatResponse
    )
}
