//! Merges messages that are sent together: consecutive appends, and messages that a later one makes
//! redundant.
//!
//! This saves work, because sender and receiver pass each message through raft separately, and
//! answer each append and heartbeat.

use quorate_proto::raftpb::Message;

use super::{MSG_APP, MSG_APP_RESP, MSG_HEARTBEAT, MSG_HEARTBEAT_RESP};

/// The bytes of an entry in a message besides its data.
const ENTRY_BYTES: u64 = 24;

/// Merges `messages`, which are in sending order. No merged append grows beyond `bytes_max`.
pub(super) fn join(messages: Vec<Message>, bytes_max: u64) -> Vec<Message> {
    if messages.len() < 2 {
        return messages;
    }
    let mut joined: Vec<Message> = Vec::with_capacity(messages.len());
    for message in messages {
        let alike = |other: &Message| (other.r#type, other.to) == (message.r#type, message.to);
        let before = joined.iter().rposition(alike);
        match before {
            Some(at) if goes_on(&joined[at], &message, bytes_max) => {
                joined[at].commit = joined[at].commit.max(message.commit);
                joined[at].entries.extend(message.entries);
            }
            Some(at) if makes_needless(&message, &joined[at]) => joined[at] = message,
            _ => joined.push(message),
        }
    }
    joined
}

/// Whether `message` is an append that begins where the append `before` ends.
fn goes_on(before: &Message, message: &Message, bytes_max: u64) -> bool {
    let end = before.entries.last().map(|last| (last.index, last.term));
    let end = end.unwrap_or((before.index, before.log_term));
    let bytes = |message: &Message| -> u64 {
        message.entries.iter().map(|entry| entry.data.len() as u64 + ENTRY_BYTES).sum()
    };
    message.r#type == MSG_APP
        && message.term == before.term
        && (message.index, message.log_term) == end
        && (before.entries.is_empty()
            || message.entries.is_empty()
            || bytes(before) + bytes(message) <= bytes_max)
}

/// Whether `message` makes `before`, an earlier message of the same type, redundant.
fn makes_needless(message: &Message, before: &Message) -> bool {
    let says_more = match message.r#type {
        // An acknowledgement covers all entries up to its index.
        MSG_APP_RESP => !before.reject && !message.reject && message.index >= before.index,
        // A heartbeat's read context also confirms all reads that were requested earlier.
        MSG_HEARTBEAT | MSG_HEARTBEAT_RESP => {
            before.context.is_empty() || !message.context.is_empty()
        }
        _ => false,
    };
    says_more && message.term == before.term
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::MSG_PROP;
    use quorate_proto::raftpb::Entry;

    fn message(kind: u32, index: u64) -> Message {
        Message { r#type: kind, to: 2, from: 1, term: 5, index, ..Default::default() }
    }

    /// An append of `count` entries after `index`.
    fn append(index: u64, count: u64) -> Message {
        let entry = |index| Entry { term: 5, index, data: "12345678".into(), ..Default::default() };
        let entries = (index + 1..=index + count).map(entry).collect();
        Message { log_term: 5, entries, commit: index, ..message(MSG_APP, index) }
    }

    #[test]
    fn appends_that_follow_each_other_are_one() {
        // An empty append that carries a new commit index merges with the entries before or after
        // it.
        let parts = vec![append(7, 0), append(7, 2), append(9, 1), append(10, 0)];
        assert_eq!(join(parts, 1000), [Message { commit: 10, ..append(7, 3) }]);

        let other = |append| Message { to: 3, ..append };
        let parts = vec![append(7, 1), other(append(7, 1)), append(8, 1), other(append(8, 1))];
        let both = Message { commit: 8, ..append(7, 2) };
        assert_eq!(join(parts, 1000), [both.clone(), other(both)]);
    }

    #[test]
    fn an_append_stays_alone_if_it_does_not_follow_or_fit() {
        let older = Message { log_term: 4, ..append(8, 1) };
        let newer = Message { term: 6, ..append(8, 1) };
        for second in [append(7, 1), append(9, 1), older, newer] {
            let parts = vec![append(7, 1), second];
            assert_eq!(join(parts.clone(), 1000), parts);
        }
        // An entry has 32 bytes.
        let parts = vec![append(7, 2), append(9, 1), append(10, 1)];
        let fits = Message { commit: 10, ..append(9, 2) };
        assert_eq!(join(parts, 95), [append(7, 2), fits]);
        let parts = vec![append(7, 0), append(7, 3), append(10, 0)];
        assert_eq!(join(parts, 1), [Message { commit: 10, ..append(7, 3) }]);
    }

    #[test]
    fn the_last_acknowledgement_holds_for_all() {
        let refused = Message { reject: true, ..message(MSG_APP_RESP, 9) };
        let parts = [7, 8, 9].map(|index| message(MSG_APP_RESP, index)).to_vec();
        assert_eq!(join(parts, 1000), [message(MSG_APP_RESP, 9)]);
        for parts in [
            vec![message(MSG_APP_RESP, 8), refused.clone()],
            vec![refused, message(MSG_APP_RESP, 9)],
            vec![message(MSG_APP_RESP, 8), message(MSG_APP_RESP, 7)],
            vec![message(MSG_PROP, 0), message(MSG_PROP, 0)],
        ] {
            assert_eq!(join(parts.clone(), 1000), parts);
        }
    }

    #[test]
    fn the_last_read_confirms_those_before() {
        for kind in [MSG_HEARTBEAT, MSG_HEARTBEAT_RESP] {
            let read = |context| Message { context, ..message(kind, 0) };
            let [none, first, second] = ["", "1", "2"].map(|context| read(context.into()));
            let parts = vec![none.clone(), first.clone(), second.clone()];
            assert_eq!(join(parts, 1000), [second]);
            let parts = vec![first, none];
            assert_eq!(join(parts.clone(), 1000), parts);
        }
    }
}
