//! Takes the steps of the model on real raft nodes.
//!
//! Votes, acknowledgements, proposals and reads are the nodes' own messages. Appends and snapshots
//! are built here from the real leader's term, log and commit index, because the model has no flow
//! control. All other messages of the nodes are lost.

use bytes::Bytes;
use quorate_core::raft::failover::Announcement;
use quorate_core::raft::{self, StepError};
use quorate_core::types::Term;
use quorate_proto::raftpb::{Entry, Message, Snapshot, SnapshotMetadata};

use super::driver::{Disk, Driver};
use super::wire;
use crate::log::entries::{Id, Payload};
use crate::log::membership::Members;
use crate::log::network::{self, Fate, Request};
use crate::log::repair::member_id;
use crate::log::rules::Rule;
use crate::log::state::State;
use crate::log::step::Step;
use crate::log::wal::{Kept, Wal};

/// With this context, a voter does not ignore a candidate for the sake of a leader.
const TRANSFER: Bytes = Bytes::from_static(b"CampaignTransfer");
const READ_CONTEXT: u64 = 1;

pub struct Cluster {
    /// `None` for a damaged member.
    pub members: Vec<Option<Driver>>,
    pub delayed: Vec<Message>,
    /// The term that the node has named for the last proposal of the write.
    pub stamp: Option<Term>,
    pub has_answered_read: bool,
    /// The requests of each member's last campaign.
    vote_requests: Vec<Message>,
    founders: Members,
    drops_unfinished: bool,
}

impl Cluster {
    pub fn founded(model: &State) -> Cluster {
        let start = |id| Some(Driver::start(id, Disk::default(), model.founders));
        Cluster {
            members: model.ids().map(start).collect(),
            delayed: Vec::new(),
            stamp: None,
            has_answered_read: false,
            vote_requests: Vec::new(),
            founders: model.founders,
            drops_unfinished: model.obeys(Rule::DropUnfinishedChanges),
        }
    }

    fn member(&mut self, id: Id) -> &mut Driver {
        self.members[usize::from(id)].as_mut().expect("the member runs")
    }

    /// As [`State::take`]. `after` is the model's state after the step.
    pub fn take(&mut self, step: Step, after: &State) -> Option<Message> {
        match step {
            Step::Campaign(id) => self.campaign(id),
            Step::Put(id) => self.act(id, |it| it.node.propose(Bytes::new()).unwrap()),
            Step::ProposeChange(id, change) => {
                let change = wire::conf_change(change, 1);
                self.act(id, |it| it.node.propose_conf_change(&change).unwrap());
            }
            Step::ApplyChange(id) => self.act(id, Driver::apply_next),
            Step::Send(request, fate) => {
                let message = self.request(request)?;
                return self.carry(message, fate);
            }
            Step::Resume(message, fate) => {
                let message = self.remove_delayed(message);
                return self.carry(message, fate);
            }
            Step::Lose(message) => _ = self.remove_delayed(message),
            Step::Stall(id) => self.member(id).is_stalled = true,
            Step::Unstall(id) => self.act(id, |it| it.is_stalled = false),
            Step::Crash(id, kept) => {
                let disk = self.member(id).disk_after(kept);
                self.start(id, disk);
            }
            Step::Tear { from, to, last } => {
                self.take(Step::Stall(to), after);
                self.take(Step::Send(Request::Append { from, to }, Fate::AnswerLost), after);
                self.take(Step::Crash(to, Kept::Entries(last)), after);
            }
            Step::InterruptForce { member, removals } => self.interrupt_force(member, removals),
            Step::LoseWal(id) | Step::LoseEngine(id) => self.members[usize::from(id)] = None,
            // No node takes part in a repair, so the new one starts from the model's WAL.
            Step::Repair { member, .. } => self.start(member, disk_with(after[member].wal)),
        }
        None
    }

    fn act(&mut self, id: Id, action: impl FnOnce(&mut Driver)) {
        action(self.member(id));
        self.member(id).run();
    }

    fn start(&mut self, id: Id, mut disk: Disk) {
        if self.drops_unfinished {
            disk.drop_unfinished_changes();
        }
        self.members[usize::from(id)] = Some(Driver::start(id, disk, self.founders));
    }

    fn interrupt_force(&mut self, id: Id, removals: usize) {
        let mut disk = self.member(id).disk_after(Kept::Everything);
        let members = self.member(id).node.conf_state();
        let mut others: Vec<Id> =
            members.voters.iter().chain(&members.learners).filter_map(|it| wire::id(*it)).collect();
        others.retain(|other| *other != id);
        others.sort_unstable();
        for other in &others[..removals] {
            let index = disk.entries.len() as u64 + 1;
            disk.entries.push(wire::entry(index, disk.hard_state.term, Payload::Forced(*other)));
        }
        self.start(id, disk);
    }

    fn campaign(&mut self, id: Id) {
        self.member(id).node.campaign();
        let requests = self.member(id).run().into_iter().filter(|it| it.r#type == raft::MSG_VOTE);
        self.vote_requests.retain(|it| it.from != member_id(id).0);
        self.vote_requests.extend(requests.map(|it| Message { context: TRANSFER, ..it }));
    }

    fn request(&mut self, request: Request) -> Option<Message> {
        match request {
            Request::Vote { from, to } => {
                let route = (member_id(from).0, member_id(to).0);
                self.vote_requests.iter().find(|it| (it.from, it.to) == route).cloned()
            }
            Request::Append { from, to } => {
                let leader = self.member(from);
                let (entries, commit) = (leader.written.entries.clone(), leader.node.committed().0);
                Some(Message { entries, commit, ..self.envelope(raft::MSG_APP, from, to) })
            }
            Request::Snapshot { from, to } => Some(self.snapshot(from, to)),
            Request::Write { from, stamped } => {
                let (stamp, message) = self.propose(from, wire::WRITE, stamped);
                self.stamp = stamp;
                message
            }
            Request::Barrier { donor, loss } => self.propose(donor, wire::barrier(loss), true).1,
            Request::ReadIndex { from, to } => {
                self.member(from).node.read_index(READ_CONTEXT);
                let mut sent = self.member(from).run().into_iter();
                let request = sent.find(|it| it.r#type == wire::MSG_READ_INDEX)?;
                Some(Message { to: member_id(to).0, ..request })
            }
        }
    }

    fn envelope(&mut self, kind: u32, from: Id, to: Id) -> Message {
        let term = self.member(from).node.term().0;
        let (from, to) = (member_id(from).0, member_id(to).0);
        Message { r#type: kind, from, to, term, ..Default::default() }
    }

    /// The entries that the snapshot stands for travel with it, as its data would.
    fn snapshot(&mut self, from: Id, to: Id) -> Message {
        let entries = self.member(from).export();
        let Entry { index, term, .. } = *entries.last().unwrap();
        let conf_state = Some(wire::conf_state(self.founders.after(&wire::log(&entries))));
        let metadata = Some(SnapshotMetadata { conf_state, index, term });
        let snapshot = Some(Snapshot { metadata, ..Default::default() });
        Message { entries, snapshot, ..self.envelope(raft::MSG_SNAP, from, to) }
    }

    fn propose(&mut self, id: Id, data: Bytes, stamped: bool) -> (Option<Term>, Option<Message>) {
        let driver = self.member(id);
        let announcement = Announcement { stamped_proposals: stamped, ..Default::default() };
        driver.node.set_announcement(driver.node.leader(), announcement);
        let stamp = driver.node.propose_batch([data]).unwrap();
        (stamp, driver.run().into_iter().find(|it| it.r#type == raft::MSG_PROP))
    }

    fn remove_delayed(&mut self, message: network::Message) -> Message {
        let at = self.delayed.iter().position(|it| wire::message(it) == message);
        self.delayed.remove(at.expect("the delayed messages were compared"))
    }

    fn carry(&mut self, message: Message, fate: Fate) -> Option<Message> {
        if fate == Fate::Delayed {
            self.delayed.push(message);
            return None;
        }
        let answer = self.deliver(message)?;
        match fate {
            Fate::Answered => _ = self.deliver(answer.clone()),
            Fate::AnswerDelayed => self.delayed.push(answer.clone()),
            Fate::AnswerLost | Fate::Delayed => {}
        }
        Some(answer)
    }

    fn deliver(&mut self, mut message: Message) -> Option<Message> {
        let driver = self.members[usize::from(wire::id(message.to)?)].as_mut()?;
        let kind = message.r#type;
        if kind == raft::MSG_SNAP {
            driver.received = std::mem::take(&mut message.entries);
        } else if kind == raft::MSG_APP {
            // A leader's probes would end here at the latest.
            let known = message.entries.len().min(driver.node.committed().0 as usize);
            if let Some(previous) = message.entries.drain(..known).next_back() {
                (message.index, message.log_term) = (previous.index, previous.term);
            }
        }
        match driver.node.step(message) {
            Ok(()) | Err(StepError::ProposalDropped | StepError::UnknownPeer { .. }) => {}
            Err(error) => panic!("a node refuses a message: {error}"),
        }
        let waiting = driver.node.reads_waiting();
        let sent = driver.run();
        if kind == wire::MSG_READ_INDEX_RESP && driver.node.reads_waiting() < waiting {
            self.has_answered_read = true;
        }
        sent.into_iter().find(|sent| wire::answers(sent.r#type, kind))
    }
}

fn disk_with(wal: Wal) -> Disk {
    let entries = wire::entries(&wal.log);
    Disk { hard_state: wal.hard_state(), snapshot: wal.snapshot.into(), entries, engine: 0 }
}
