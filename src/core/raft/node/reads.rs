//! Read-index rounds: for linearizable reads, and to confirm the leadership for leases.

use bytes::Bytes;
use raft::eraftpb::{self, MessageType};

use super::super::failover::Confirmation;
use super::super::interface::ReadState;
use super::{Node, asked};
use crate::types::{Index, Uptime};

/// The bytes that [`Node::question`] adds to a context.
pub(super) const QUESTION_BYTES: usize = size_of::<u64>();

impl Node {
    /// Requests the read index for a linearizable read. The index arrives in the `reads` of an
    /// output. The context is sent as 8 big-endian bytes, followed by a sequence number.
    ///
    /// `context` must be unique among all members and never be reused. The node repeats the request
    /// when a leader appears, and when the first entry of a term commits. [`Node::retry_reads`]
    /// makes up for lost messages.
    pub fn read_index(&mut self, context: u64) {
        if !self.reads.contains(&context) {
            self.reads.push_back(context);
        }
        self.ask_read(context);
        self.settle();
    }

    /// Resends the requests of all unanswered reads; etcd does so every 500 ms.
    pub fn retry_reads(&mut self) {
        self.ask_reads();
        self.settle();
    }

    /// Abandons a read whose clients are gone. A late response is dropped.
    pub fn forget_read(&mut self, context: u64) {
        self.reads.retain(|read| *read != context);
    }

    /// On a leader, begins a round for a [`Confirmation`]. Call this before each tick, whose
    /// heartbeats then carry the round, and whenever [`Node::lacks_round`].
    pub fn begin_round(&mut self, now: Uptime) {
        if !self.is_leader() || !self.committed_in_term() {
            return;
        }
        let (term, is_first) = (self.term(), self.lacks_round());
        let data = self.question(&self.id.to_be_bytes());
        self.rounds.begin(term, self.questions, now);
        let raft = &mut self.raw.raft;
        if raft.prs().is_singleton() {
            self.confirmation = self.rounds.answered(self.questions);
            return;
        }
        // Stepping the request would send heartbeats of its own.
        let entry = eraftpb::Entry { data, ..Default::default() };
        let request = asked(self.id, MessageType::MsgReadIndex, vec![entry]);
        let committed = raft.raft_log.committed;
        raft.read_only.add_request(committed, request, self.id);
        if is_first {
            raft.ping();
        }
    }

    /// Whether this member is a new leader, whose first round should not wait for a tick.
    pub fn lacks_round(&self) -> bool {
        self.is_leader() && !self.rounds.has_begun_in(self.term()) && self.committed_in_term()
    }

    /// Returns the newest confirmation of this member's leadership. Each is returned only once.
    pub fn take_confirmation(&mut self) -> Option<Confirmation> {
        self.confirmation.take()
    }

    pub(super) fn ask_read(&mut self, context: u64) {
        if self.is_leader() && !self.committed_in_term() {
            return; // The read is requested at the first commit of the term.
        }
        let data = self.question(&context.to_be_bytes());
        let entry = eraftpb::Entry { data, ..Default::default() };
        // The crate returns an error for proposals only.
        let _ = self.raw.raft.step(asked(self.id, MessageType::MsgReadIndex, vec![entry]));
    }

    /// Appends an 8-byte sequence number to `context`, which makes it unique even among retries of
    /// the same read.
    ///
    /// A heartbeat response confirms the request whose context it carries, and all earlier
    /// requests. If a context were used twice, a late response to the first use could confirm reads
    /// that began after the leader was replaced.
    pub(super) fn question(&mut self, context: &[u8]) -> Bytes {
        self.questions += 1;
        [context, &self.questions.to_be_bytes()].concat().into()
    }

    /// Whether this member and the `other` are a quorum, as any two of three voters are.
    pub(super) fn is_quorum_with(&self, other: u64) -> bool {
        other != self.id && self.raw.raft.prs().has_quorum(&[self.id, other].into_iter().collect())
    }

    /// Answers the read index request of a follower that forms a quorum with this leader, without a
    /// round of heartbeats.
    ///
    /// The round would show that a quorum had no higher term after the read began. This leader has
    /// none now. The follower checks its own term when the response arrives, because raft,
    /// including etcd's, drops a response with a lower term. That proves nothing to this leader, so
    /// other reads stay unconfirmed.
    pub(super) fn send_read_index(&mut self, request: eraftpb::Message) {
        let raft = &mut self.raw.raft;
        let mut answer = eraftpb::Message {
            from: self.id,
            to: request.from,
            term: raft.term,
            index: raft.raft_log.committed,
            entries: request.entries,
            ..Default::default()
        };
        answer.set_msg_type(MessageType::MsgReadIndexResp);
        raft.msgs.push(answer);
    }

    pub(super) fn ask_reads(&mut self) {
        for at in 0..self.reads.len() {
            self.ask_read(self.reads[at]);
        }
    }

    pub(super) fn answer_read(&mut self, read: &raft::ReadState, answers: &mut Vec<ReadState>) {
        self.window.heard_commit(read.index);
        // A shorter context did not come from this node. etcd ignores such contexts too.
        let Some((context, question)) = read.request_ctx.split_first_chunk() else { return };
        let context = u64::from_be_bytes(*context);
        if let Ok(number) = question.try_into().map(u64::from_be_bytes) {
            self.confirmation = self.rounds.answered(number).or(self.confirmation);
        }
        if let Some(at) = self.reads.iter().position(|asked| *asked == context) {
            self.reads.remove(at);
            answers.push(ReadState { index: Index(read.index), context });
        }
    }
}
