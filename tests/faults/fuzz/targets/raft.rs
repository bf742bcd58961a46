//! Fuzzes a raft member with arbitrary messages from its peers. It must accept or reject each
//! message and keep running.

use std::collections::VecDeque;

use bytes::Bytes;
use quorate_core::raft::{Config, Node, ProposeError, RestoredState, confchange};
use quorate_core::types::{Index, MemberId, Term};
use quorate_proto::raftpb::{
    ConfChange, ConfChangeType, ConfState, Entry, EntryType, HardState, Message, Snapshot,
    SnapshotMetadata,
};
use quorate_server::peer::codec::decode_message;

use super::heap::bounded;
use super::input::Input;

/// A member of three, with what its node waits for.
struct Member {
    node: Node,
    /// Outputs on their way to the disk, and the index of a snapshot among them.
    writes: VecDeque<(u64, Option<u64>)>,
    committed: VecDeque<Entry>,
    reads: u64,
}

/// Why a member stops: its actor ends it in order.
struct Stopped;

/// A row of what happens to a member: ticks, proposals, its disk and its applier at their own pace,
/// and messages, either any bytes or such as fit its state almost.
pub fn raft(data: &[u8]) {
    bounded(data, 4096, || {
        let mut input = Input(data);
        let mut member = Member::new(input.byte(), input.byte());
        while !input.is_empty() {
            if member.happen(&mut input).is_err() {
                return;
            }
            member.check();
        }
        // Whatever has happened, it can get on with its work.
        for _ in 0..30 {
            member.node.tick();
            member.drain();
            member.persist(usize::MAX);
            if member.apply(usize::MAX).is_err() {
                return;
            }
            member.check();
        }
    });
}

impl Member {
    fn new(entries: u8, seed: u8) -> Member {
        let (count, id) = (u64::from(entries % 8), MemberId(1));
        let entry = |index| Entry { r#type: 0, term: 1 + index / 4, index, data: Bytes::new() };
        let entries: Vec<Entry> = (1..=count).map(entry).collect();
        let term = entries.last().map_or(0, |last| last.term);
        let conf_state = ConfState { voters: vec![1, 2, 3], learners: vec![4], ..<_>::default() };
        let restored = RestoredState {
            hard_state: HardState { term, vote: 0, commit: count / 2 },
            conf_state,
            snapshot: (Index(0), Term(0)),
            entries,
            applied: Index(count / 2),
        };
        let config =
            Config { max_message_bytes: 64, max_inflight: 4, ..Config::new(id, seed.into()) };
        let node = Node::new(&config, restored).expect("a sound disk");
        Member { node, writes: VecDeque::new(), committed: VecDeque::new(), reads: 0 }
    }

    fn happen(&mut self, input: &mut Input<'_>) -> Result<(), Stopped> {
        let peer = |input: &mut Input<'_>| MemberId(u64::from(input.byte() % 6));
        match input.byte() % 20 {
            0 => self.node.tick(),
            1 => self.node.advance_ticks(usize::from(input.byte() % 32)),
            2 => self.node.campaign(),
            3 => {
                let proposed = self.node.propose(Bytes::copy_from_slice(input.part()));
                assert!(proposed.is_ok() || !self.node.is_leader() || self.cannot_propose());
            }
            4 => self.change(input),
            5 => {
                self.reads += 1;
                self.node.read_index(self.reads);
            }
            6 => self.node.retry_reads(),
            7 => self.drain(),
            8 => self.persist(input.byte().into()),
            9 => self.apply(input.byte().into())?,
            10 => {
                self.drain();
                self.persist(usize::MAX);
                self.apply(usize::MAX)?;
            }
            11 => self.node.report_unreachable(peer(input)),
            12 => self.node.report_snapshot(peer(input), input.byte().is_multiple_of(2)),
            13 => self.node.transfer_leader(peer(input)),
            14 => self.node.compact(Index(input.near(self.node.last_applied().0))),
            15 => {
                if let Ok(message) = decode_message(Bytes::copy_from_slice(input.part())) {
                    self.step(message)?;
                }
            }
            _ => {
                let message = self.message(input);
                self.step(message)?;
            }
        }
        Ok(())
    }

    fn cannot_propose(&self) -> bool {
        self.node.transferee() != MemberId(0) || !self.node.conf_state().voters.contains(&1)
    }

    fn change(&mut self, input: &mut Input<'_>) {
        let (kind, node_id) = (i32::from(input.byte() % 5), u64::from(input.byte() % 6));
        let change = ConfChange { id: 7, r#type: kind, node_id, context: Bytes::new() };
        if let Err(error) = self.node.propose_conf_change(&change) {
            assert!(!matches!(error, ProposeError::ConfChange(_)) || kind == 4);
        }
    }

    /// A message that is almost right for the state that the member is in.
    fn message(&self, input: &mut Input<'_>) -> Message {
        let (last, committed) = (self.node.last_index().0, self.node.committed().0);
        let r#type = u32::from(input.byte() % 20);
        let from = u64::from(input.byte() % 6);
        let term = if matches!(r#type, 2 | 15) { 0 } else { input.near(self.node.term().0) };
        let index = input.near(last);
        let log_term = match input.byte() {
            0 => input.near(term),
            _ => self.node.term_at(Index(index)).map_or(0, |term| term.0),
        };
        let mut entry_term = log_term.max(1);
        let entries = (1..=u64::from(input.byte() % 4))
            .map(|nth| {
                let choice = input.byte();
                entry_term = if choice & 1 == 0 { entry_term } else { term };
                let (r#type, data) = match choice >> 1 & 7 {
                    7 => (EntryType::EntryConfChange, self.any_change(choice)),
                    6 => (EntryType::EntryNormal, Bytes::copy_from_slice(input.part())),
                    _ => (EntryType::EntryNormal, Bytes::from_static(b"data")),
                };
                let index = index.wrapping_add(nth);
                Entry { r#type: r#type as i32, term: entry_term, index, data }
            })
            .collect();
        let snapshot = (r#type == 7).then(|| {
            let voters = (1..4).filter(|id| input.byte() >> id & 1 == 0).collect();
            let conf_state = Some(ConfState { voters, ..<_>::default() });
            let (index, term) = (input.near(committed), input.near(log_term));
            let metadata = Some(SnapshotMetadata { conf_state, index, term });
            Snapshot { data: Bytes::new(), metadata }
        });
        Message {
            r#type,
            to: 1,
            from,
            term,
            log_term,
            index,
            entries,
            commit: input.near(committed),
            snapshot,
            reject: input.byte() & 1 == 1,
            reject_hint: input.near(last),
            context: Bytes::copy_from_slice(input.part()),
        }
    }

    fn any_change(&self, choice: u8) -> Bytes {
        let kind = ConfChangeType::try_from(i32::from(choice >> 4 & 3)).expect("four types");
        let node_id = u64::from(choice >> 6) + 1;
        confchange::encode(&ConfChange { id: 7, r#type: kind as i32, node_id, ..<_>::default() })
    }

    fn step(&mut self, message: Message) -> Result<(), Stopped> {
        match self.node.step(message) {
            Err(error) if error.proves_loss() => Err(Stopped),
            _ => Ok(()),
        }
    }

    /// Takes all outputs.
    fn drain(&mut self) {
        while self.node.has_output() {
            let output = self.node.output();
            let snapshot = output.snapshot.and_then(|snapshot| snapshot.metadata);
            let snapshot = snapshot.map(|metadata| metadata.index);
            if snapshot.is_some() {
                // The snapshot contains the committed entries.
                self.committed.clear();
            }
            if let Some(number) = output.number {
                self.writes.push_back((number, snapshot));
            }
            for entry in output.committed {
                let before = self.committed.back().map(|entry| entry.index);
                assert!(before.is_none_or(|before| entry.index == before + 1), "a gap to apply");
                let may_be_early = entry.r#type == EntryType::EntryNormal as i32;
                let is_persisted = entry.index <= self.node.last_persisted().0;
                assert!(may_be_early || is_persisted, "applied before persisted");
                self.committed.push_back(entry);
            }
            let applied = self.node.last_settled();
            if output.snapshot_wanted.is_some()
                && let Some(term) = self.node.term_at(applied).filter(|_| applied.0 > 0)
            {
                self.node.set_snapshot(applied, term, self.node.conf_state());
            }
        }
    }

    /// The disk has the next outputs.
    fn persist(&mut self, count: usize) {
        for _ in 0..count {
            let Some((number, snapshot)) = self.writes.pop_front() else { break };
            self.node.persisted(number);
            if let Some(index) = snapshot {
                self.node.applied(Index(index));
            }
            self.drain();
        }
    }

    /// The applier has done the next entries.
    fn apply(&mut self, count: usize) -> Result<(), Stopped> {
        for _ in 0..count {
            let Some(entry) = self.committed.pop_front() else { break };
            let index = Index(entry.index);
            if entry.r#type == EntryType::EntryConfChange as i32 {
                let change = confchange::decode(&entry.data).expect("no other is logged");
                self.node.apply_conf_change(index, Some(&change)).map_err(|_| Stopped)?;
            }
            self.node.applied(index);
        }
        Ok(())
    }

    fn check(&self) {
        let node = &self.node;
        let (applied, committed) = (node.last_applied(), node.committed());
        let (persisted, last) = (node.last_persisted(), node.last_index());
        let in_order =
            applied <= committed && node.last_settled() <= persisted && committed <= last;
        assert!(in_order, "applied {applied}, {committed}, {persisted}, last {last}");
    }
}
