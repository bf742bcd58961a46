//! Heartbeats for a follower whose log is not what its leader remembers: rolled back, or ahead after a repair.

use quorate_proto::raftpb;
use raft::eraftpb::MessageType;

use super::Node;
use crate::raft::{MSG_APP, StepError};

impl Node {
    /// Adjusts a message of this member's leader before the raft crate takes it. Returns its type
    /// from here on.
    pub(super) fn adjust_to_log(
        &mut self,
        message: &mut raftpb::Message,
        kind: MessageType,
    ) -> Result<MessageType, StepError> {
        let log = &self.raw.raft.raft_log;
        let raftpb::Message { from, to, term, index, commit, .. } = *message;
        match kind {
            // The leader would answer a heartbeat response with a snapshot, if it has dropped the entry that it believes
            // to be next. The response to an outdated append tells it this member's commit index instead.
            MessageType::MsgHeartbeat if self.announce_ticks > 0 && commit < self.start_index => {
                *message =
                    raftpb::Message { r#type: MSG_APP, from, to, term, ..Default::default() };
                return Ok(MessageType::MsgAppend);
            }
            // A heartbeat names no term for its commit index, and a rolled-back log may have another entry there. A
            // sound follower loses nothing: it still needs the leader's first entry, and appends carry the index too.
            MessageType::MsgHeartbeat if log.last_term() != term => {
                self.acknowledged = self.acknowledged.max((term, commit));
                message.commit = 0;
            }
            // A rejection would not help: a leader never goes back behind an acknowledgement.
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
