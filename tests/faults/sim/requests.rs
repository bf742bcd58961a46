//! Inspects the leaders' append messages to check that no request is committed twice.

use std::collections::BTreeMap;

use bytes::Bytes;
use quorate_core::raft::{MSG_APP, is_stamped_proposal};
use quorate_proto::raftpb;

/// Requests are told apart by their bytes, which contain the request ID.
#[derive(Default)]
pub struct RequestAudit {
    /// Entries that were not seen to commit, by index and term: the previous term, and the data.
    appended: BTreeMap<(u64, u64), (u64, Bytes)>,
    /// The index of each committed request.
    committed: BTreeMap<Bytes, u64>,
    /// The latest term in which each request was stamped or appended.
    terms: BTreeMap<Bytes, u64>,
    pub retries: u64,
}

impl RequestAudit {
    pub fn sent(&mut self, message: &raftpb::Message) -> Result<(), String> {
        if is_stamped_proposal(message) {
            message.entries.iter().for_each(|entry| self.attempted(&entry.data, message.term));
        }
        if message.r#type != MSG_APP {
            return Ok(());
        }
        let (mut index, mut term) = (message.index, message.log_term);
        for entry in &message.entries {
            self.attempted(&entry.data, entry.term);
            self.appended.insert((entry.index, entry.term), (term, entry.data.clone()));
            (index, term) = (entry.index, entry.term);
        }
        // Walks back along the sender's raft log.
        while let Some((previous_term, data)) = self.appended.get(&(index, term)).cloned() {
            if index <= message.commit {
                self.appended.remove(&(index, term));
                let first = *self.committed.entry(data.clone()).or_insert(index);
                if first != index && !data.is_empty() {
                    return Err(format!(
                        "a request commits twice, at {first} and {index}: {data:?}"
                    ));
                }
            }
            (index, term) = (index - 1, previous_term);
        }
        Ok(())
    }

    fn attempted(&mut self, data: &Bytes, term: u64) {
        let latest = self.terms.entry(data.clone()).or_insert(term);
        self.retries += u64::from(*latest < term && !data.is_empty());
        *latest = term.max(*latest);
    }
}
