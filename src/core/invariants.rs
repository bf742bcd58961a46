//! Invariants 1 to 3 of ARCHITECTURE.md, as checks of what one actor hands to another.
//!
//! Each check judges only the message and what its caller has seen itself. So it does not repeat
//! the logic that has made the message, and notices a mistake in it.

use std::collections::VecDeque;

use engine_api::{Batch, Op, Table};
use quorate_proto::raftpb::{Entry, HardState, Message};

use crate::meta::CONSISTENT_INDEX;
use crate::raft::{MSG_APP, MSG_APP_RESP, MSG_HEARTBEAT, MSG_SNAP, MSG_VOTE, MSG_VOTE_RESP};
use crate::types::{Index, Term};

/// A broken invariant, which is always a bug of Quorate.
#[derive(thiserror::Error, Debug, PartialEq, Eq)]
#[error("broken invariant {number} of ARCHITECTURE.md, which is a bug of Quorate: {what}")]
pub struct Violation {
    number: u8,
    what: String,
}

macro_rules! require {
    ($number:literal, $holds:expr, $($what:tt)+) => {
        if !$holds {
            return Err(Violation { number: $number, what: format!($($what)+) });
        }
    };
}

/// What raft has sent to the WAL writer, and how much of it is on disk.
#[derive(Default)]
pub struct WalWrites {
    /// The state after each unfinished write, with the write's number.
    unfinished: VecDeque<(u64, WalState)>,
    written: WalState,
    persisted: WalState,
}

#[derive(Clone, Copy, Default, Debug)]
struct WalState {
    term: u64,
    /// `None` for the vote that the WAL had at the start.
    vote: Option<u64>,
    /// The highest index ever, since a later leader may shorten the raft log before an
    /// acknowledgement has left.
    highest: u64,
}

impl WalWrites {
    /// `term` and `last` are those of the WAL at the start.
    pub fn new(term: Term, last: Index) -> Self {
        let start = WalState { term: term.0, vote: None, highest: last.0 };
        WalWrites { unfinished: VecDeque::new(), written: start, persisted: start }
    }

    /// Notes a write whose entries or snapshot end at `last`.
    pub fn begun(&mut self, number: u64, last: Index, state: Option<&HardState>) {
        self.written.highest = self.written.highest.max(last.0);
        if let Some(state) = state {
            self.written.term = state.term;
            self.written.vote = Some(state.vote);
        }
        self.unfinished.push_back((number, self.written));
    }

    /// Notes that the writes up to `number` are on disk.
    pub fn persisted(&mut self, number: u64) {
        while let Some((_, state)) = self.unfinished.pop_front_if(|(own, _)| *own <= number) {
            self.persisted = state;
        }
    }

    /// From raft to a peer: the term, the vote and the entries that `message` vouches for are on
    /// disk.
    pub fn check_send(&self, message: &Message) -> Result<(), Violation> {
        let Message { r#type: kind, term, index, reject, from, to, .. } = *message;
        let vote = match kind {
            MSG_VOTE => Some(from),
            MSG_VOTE_RESP if !reject => Some(to),
            MSG_APP | MSG_HEARTBEAT | MSG_SNAP | MSG_APP_RESP => None,
            _ => return Ok(()),
        };
        let disk = self.persisted;
        require!(1, term <= disk.term, "term {term} is sent, but the WAL has term {}", disk.term);
        if let (Some(vote), Some(stored), true) = (vote, disk.vote, term == disk.term) {
            require!(1, vote == stored, "a vote for {vote:x} is sent, but the WAL has {stored:x}");
        }
        require!(
            1,
            kind != MSG_APP_RESP || reject || index <= disk.highest,
            "entry {index} is acknowledged, but the WAL is synced up to {}",
            disk.highest
        );
        Ok(())
    }
}

/// From raft to the WAL writer, whose WAL has the state `stored` and ends at `last`: a write takes
/// back no term, vote or committed entry, and commits only entries that the WAL has.
pub fn check_append(
    stored: &HardState,
    last: Index,
    entries: &[Entry],
    state: Option<&HardState>,
) -> Result<(), Violation> {
    if let Some(Entry { index, .. }) = entries.first() {
        let commit = stored.commit;
        require!(2, *index > commit, "entry {index} is overwritten, but {commit} is committed");
    }
    let Some(state @ HardState { term, vote, commit }) = state else { return Ok(()) };
    let keeps_vote = stored.vote == 0 || *vote == stored.vote;
    require!(
        1,
        *term > stored.term || (*term == stored.term && keeps_vote),
        "{state:?} is to replace {stored:?} in the WAL"
    );
    let last = entries.last().map_or(last.0, |entry| entry.index);
    require!(2, *commit <= last, "entry {commit} is committed, but the WAL ends at {last}");
    Ok(())
}

/// From the WAL writer to raft: a write is reported only after its sync.
pub fn check_persisted(number: u64, needs_sync: bool) -> Result<(), Violation> {
    require!(1, !needs_sync, "WAL write {number} is reported as persisted before its sync");
    Ok(())
}

/// From raft to the applier, at the sender: `applied <= committed <= last`.
pub fn check_hand_out(applied: Index, committed: Index, last: Index) -> Result<(), Violation> {
    require!(
        2,
        applied <= committed && committed <= last,
        "entry {applied} is to be applied, {committed} is committed, and {last} is the last"
    );
    Ok(())
}

/// From raft to the applier, at the receiver: each entry comes once, in index order. `previous` is
/// the last entry or snapshot that came before, or 0 after a start.
pub fn check_order(previous: Index, entries: &[Entry]) -> Result<(), Violation> {
    let mut previous = previous.0;
    for &Entry { index, .. } in entries {
        require!(2, previous == 0 || index == previous + 1, "entry {index} follows {previous}");
        previous = index;
    }
    Ok(())
}

/// The applied indexes at the time of an engine commit.
#[derive(Clone, Copy, Debug)]
pub struct CommitIndexes {
    /// The engine's index before the commit.
    pub previous: Index,
    /// The engine's index after the commit.
    pub engine: Index,
    pub applied: Index,
    pub synced: Index,
}

/// From the applier to the committer: `engine <= min(applied, synced)`, and the applied index is in
/// the same batch as the data.
pub fn check_commit(batch: &Batch, indexes: CommitIndexes) -> Result<(), Violation> {
    let CommitIndexes { previous, engine, applied, synced } = indexes;
    require!(
        2,
        previous <= engine && engine <= applied,
        "the engine is to go from entry {previous} to {engine}, and {applied} is applied"
    );
    // A database from the leader can be ahead of its raft snapshot, and so of the WAL. A batch that
    // leaves the index unchanged adds nothing to that.
    require!(
        2,
        engine == previous || engine <= synced,
        "the engine is to get entry {engine}, but the WAL is synced up to {synced}"
    );
    if engine > Index(0) {
        // The row is among the last of a batch.
        let stored = batch.ops.iter().rev().find_map(|op| match op {
            Op::Put { table: Table::Meta, key, value } if key[..] == CONSISTENT_INDEX[..] => {
                value[..].try_into().ok().map(u64::from_be_bytes)
            }
            _ => None,
        });
        require!(2, stored == Some(engine.0), "the batch of entry {engine} stores {stored:?}");
    }
    Ok(())
}

/// From the committer to the applier: the report is that of the batch in flight. Each is an index,
/// and whether it is durable. The WAL is released up to a durable index.
pub fn check_committed(sent: (Index, bool), reported: (Index, bool)) -> Result<(), Violation> {
    require!(2, sent == reported, "the batch {sent:?} is reported as {reported:?}");
    Ok(())
}

/// From the applier to callers, and from raft to reads: an answer about entry `index` leaves only
/// once the entry is `visible`.
pub fn check_answer(index: Index, visible: Index) -> Result<(), Violation> {
    require!(3, index <= visible, "entry {index} is answered, but only {visible} is visible");
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entries(indexes: &[u64]) -> Vec<Entry> {
        indexes.iter().map(|&index| Entry { index, ..Entry::default() }).collect()
    }

    fn state(term: u64, vote: u64, commit: u64) -> HardState {
        HardState { term, vote, commit }
    }

    #[test]
    fn a_message_waits_for_the_write_that_it_vouches_for() {
        let message = |r#type, term, index| Message {
            r#type,
            term,
            index,
            from: 1,
            to: 2,
            ..Message::default()
        };
        let mut wal = WalWrites::new(Term(3), Index(10));
        wal.begun(1, Index(12), Some(&state(3, 0, 10)));
        wal.begun(2, Index(0), Some(&state(3, 2, 10)));
        wal.begun(3, Index(11), Some(&state(4, 1, 10)));
        let allowed = |wal: &WalWrites| {
            [(MSG_APP_RESP, 3, 12), (MSG_VOTE_RESP, 3, 0), (MSG_VOTE, 4, 0), (MSG_APP, 4, 0)]
                .map(|(kind, term, index)| wal.check_send(&message(kind, term, index)).is_ok())
        };
        assert!(wal.check_send(&message(MSG_APP_RESP, 3, 10)).is_ok());
        assert!(wal.check_send(&message(MSG_APP_RESP, 3, 11)).is_err());
        wal.persisted(1);
        assert_eq!(allowed(&wal), [true, false, false, false]);
        wal.persisted(2);
        assert_eq!(allowed(&wal), [true, true, false, false]);
        wal.persisted(3);
        assert_eq!(allowed(&wal), [true; 4]);
    }

    #[test]
    fn an_append_takes_nothing_back() {
        let allowed = |indexes, new| {
            check_append(&state(3, 2, 8), Index(10), &entries(indexes), Some(&new)).is_ok()
        };
        assert!(allowed(&[9], state(4, 0, 9)) && allowed(&[], state(3, 2, 10)));
        assert!(!allowed(&[8], state(3, 2, 8)));
        assert!(!allowed(&[], state(2, 2, 8)) && !allowed(&[], state(3, 1, 8)));
        assert!(!allowed(&[], state(3, 2, 11)) && !allowed(&[9], state(3, 2, 10)));
    }

    #[test]
    fn entries_are_applied_once_in_order_and_committed() {
        let follows = |previous, indexes| check_order(Index(previous), &entries(indexes)).is_ok();
        assert!(follows(0, &[7, 8]) && follows(6, &[7, 8]) && follows(6, &[]));
        assert!(!follows(7, &[7]) && !follows(5, &[7]) && !follows(0, &[7, 9]));
        let allowed = |a, c, l| check_hand_out(Index(a), Index(c), Index(l)).is_ok();
        assert!(allowed(5, 5, 5) && !allowed(6, 5, 6) && !allowed(5, 6, 5));
    }

    #[test]
    fn the_engine_stays_behind_the_applier_and_the_wal() {
        let allowed = |stored: u64, indexes: [u64; 4]| {
            let [previous, engine, applied, synced] = indexes.map(Index);
            let mut batch = Batch::default();
            batch.put(Table::Meta, CONSISTENT_INDEX, stored.to_be_bytes().to_vec());
            check_commit(&batch, CommitIndexes { previous, engine, applied, synced }).is_ok()
        };
        assert!(allowed(7, [5, 7, 9, 7]) && allowed(7, [7, 7, 7, 5]));
        assert!(!allowed(7, [5, 7, 9, 6]) && !allowed(7, [5, 7, 6, 9]));
        assert!(!allowed(7, [8, 7, 9, 9]) && !allowed(8, [5, 7, 9, 9]));
    }
}
