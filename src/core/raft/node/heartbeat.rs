//! Handles heartbeats on a follower whose log differs from what its leader remembers: it was rolled
//! back, or is ahead after a repair.

use quorate_proto::raftpb;
use raft::eraftpb::MessageType;

use super::Node;
use crate::raft::{MSG_APP, StepError};

impl Node {
    /// Adjusts a message from this member's leader before the raft crate processes it. Returns the
    /// message's type after the adjustment.
    pub(super) fn adjust_to_log(
        &mut self,
        message: &mut raftpb::Message,
        kind: MessageType,
    ) -> Result<MessageType, StepError> {
        let log = &self.raw.raft.raft_log;
        let raftpb::Message { from, to, term, index, commit, .. } = *message;
        match kind {
            // A heartbeat response would make the leader send a snapshot, if the leader has
            // compacted the entry that it expects this member to need next. Treat the heartbeat as
            // an outdated append instead, so that the response reports this member's commit index.
            MessageType::MsgHeartbeat if self.announce_ticks > 0 && commit < self.start_index => {
                *message =
                    raftpb::Message { r#type: MSG_APP, from, to, term, ..Default::default() };
                return Ok(MessageType::MsgAppend);
            }
            // Ignore the heartbeat's commit index. It comes without a term, and a rolled-back log
            // may have a different entry at that index. A healthy follower loses nothing: it still
            // needs the leader's first entry, and appends carry the commit index too.
            MessageType::MsgHeartbeat if log.last_term() != term => {
                self.acknowledged = self.acknowledged.max((term, commit));
                message.commit = 0;
            }
            // Rejecting the append would not help, because a leader ignores a rejection at or below
            // an acknowledged index. The raft crate backs up further only if responses are
            // reordered.
            MessageType::MsgAppend
                if self.acknowledged.0 == term
                    && (log.committed + 1..=self.acknowledged.1).contains(&index)
                    && !log.match_term(index, message.log_term) =>
            {
                return Err(StepError::AcknowledgementLost { index, term });
            }
            _ => {}
        }
        Ok(kind)
    }
}
