//! Drives one real raft node: it is the node's disk and its applier.

use std::collections::VecDeque;

use quorate_core::raft::restart::{self, Origin};
use quorate_core::raft::{Config, Node, Output, RestoredState, confchange};
use quorate_core::types::{Index, Term};
use quorate_proto::raftpb::{Entry, EntryType, HardState, Message};

use super::wire;
use crate::log::entries::Id;
use crate::log::membership::Members;
use crate::log::repair::member_id;
use crate::log::wal::Kept;

#[derive(Clone, Default)]
pub struct Disk {
    pub hard_state: HardState,
    /// The node gets only the entries after this index. The others stand for the snapshot's data.
    pub snapshot: u64,
    pub entries: Vec<Entry>,
    /// The engine's applied index.
    pub engine: u64,
}

pub struct Driver {
    pub node: Node,
    /// The disk as it will be once it has finished all writes.
    pub written: Disk,
    synced: Disk,
    /// The number of the last output that waits for the disk.
    unsynced: Option<u64>,
    pub is_stalled: bool,
    /// The entries that the last snapshot from a leader stands for.
    pub received: Vec<Entry>,
    unapplied: VecDeque<Entry>,
}

impl Driver {
    pub fn start(id: Id, mut disk: Disk, founders: Members) -> Driver {
        let (front, applied) = (disk.snapshot as usize, disk.engine.max(disk.snapshot));
        let front_term = disk.entries[..front].last().map_or(0, |entry| entry.term);
        let members = founders.after(&wire::log(&disk.entries[..applied as usize]));
        let restored = RestoredState {
            hard_state: disk.hard_state,
            conf_state: wire::conf_state(members),
            snapshot: (Index(disk.snapshot), Term(front_term)),
            entries: disk.entries[front..].to_vec(),
            applied: Index(applied),
        };
        let config = Config { pre_vote: false, ..Config::new(member_id(id), 1) };
        let node = Node::new(&config, restored).expect("the parts of the disk fit together");
        disk.engine = applied;
        let mut driver = Driver {
            node,
            written: disk.clone(),
            synced: disk,
            unsynced: None,
            is_stalled: false,
            received: Vec::new(),
            unapplied: VecDeque::new(),
        };
        driver.run();
        driver
    }

    /// Does all the work that the node has, and returns the messages that it releases.
    pub fn run(&mut self) -> Vec<Message> {
        let mut messages = Vec::new();
        loop {
            if self.node.has_output() {
                let mut output = self.node.output();
                messages.append(&mut output.messages);
                self.take(output);
            } else if !self.is_stalled && self.unsynced.is_some() {
                self.sync();
            } else if self.may_apply() {
                self.apply_next();
            } else {
                return messages;
            }
        }
    }

    fn take(&mut self, output: Output) {
        if let Some(snapshot) = output.snapshot {
            self.written.snapshot = snapshot.metadata.unwrap().index;
            self.written.entries = std::mem::take(&mut self.received);
            self.unapplied.clear();
        }
        if let Some(first) = output.entries.first() {
            self.written.entries.truncate(first.index as usize - 1);
            self.written.entries.extend(output.entries);
        }
        self.written.hard_state = output.hard_state.unwrap_or(self.written.hard_state);
        self.unsynced = output.number.or(self.unsynced);
        self.unapplied.extend(output.committed);
    }

    fn sync(&mut self) {
        self.node.persisted(self.unsynced.take().unwrap());
        if self.written.snapshot > self.synced.snapshot {
            self.node.applied(Index(self.written.snapshot));
        }
        self.synced = self.written.clone();
    }

    /// As in the model, a leader applies a membership change only in a step of its own.
    fn may_apply(&self) -> bool {
        let is_normal = |entry: &Entry| entry.r#type == EntryType::EntryNormal as i32;
        self.unapplied.front().is_some_and(|entry| is_normal(entry) || !self.node.is_leader())
    }

    pub fn apply_next(&mut self) {
        let Some(entry) = self.unapplied.pop_front() else { return };
        if entry.r#type == EntryType::EntryConfChange as i32 {
            let change = confchange::decode(&entry.data).unwrap();
            self.node.apply_conf_change(Index(entry.index), Some(&change)).unwrap();
        }
        self.node.applied(Index(entry.index));
    }

    /// The disk after a crash.
    pub fn disk_after(&self, kept: Kept) -> Disk {
        let synced = self.synced.clone();
        match kept {
            Kept::Nothing => synced,
            Kept::Engine => Disk { engine: self.node.last_settled().0, ..synced },
            Kept::Entries(last) => Disk {
                snapshot: self.written.snapshot,
                entries: self.written.entries[..last.into()].to_vec(),
                ..synced
            },
            Kept::Everything => self.written.clone(),
        }
    }

    /// The entries that a snapshot or a copy from this member stands for.
    pub fn export(&self) -> Vec<Entry> {
        self.written.entries[..self.node.last_settled().0 as usize].to_vec()
    }
}

impl Disk {
    pub fn drop_unfinished_changes(&mut self) {
        let commit = self.hard_state.commit.max(self.engine).max(self.snapshot);
        let uncommitted = self.entries[commit as usize..].iter().map(Origin::of);
        self.entries.truncate(self.entries.len() - restart::unfinished_changes(uncommitted));
    }
}
