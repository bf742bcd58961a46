//! Translates between the terms of the model and etcd's messages.

use bytes::Bytes;
use quorate_core::raft::{self, confchange};
use quorate_proto::raftpb::{self, ConfChange, ConfChangeType, ConfState, EntryType};

use crate::log::entries::{Entry, Id, Index, Log, Payload, Position, Term};
use crate::log::membership::{Change, Ids, Members};
use crate::log::network::{Body, Message};
use crate::log::repair::member_id;

pub const MSG_READ_INDEX: u32 = 15;
pub const MSG_READ_INDEX_RESP: u32 = 16;

pub fn conf_state(members: Members) -> ConfState {
    let ids = |ids: Ids| ids.iter().map(|id| member_id(id).0).collect();
    ConfState { voters: ids(members.voters), learners: ids(members.learners), ..Default::default() }
}

/// Only a proposed change has a request ID.
pub fn conf_change(change: Change, request_id: u64) -> ConfChange {
    let (kind, id) = match change {
        Change::Promote(id) => (ConfChangeType::AddNode, id),
        Change::Remove(id) => (ConfChangeType::RemoveNode, id),
    };
    let node_id = member_id(id).0;
    ConfChange { id: request_id, r#type: kind as i32, node_id, context: Bytes::new() }
}

pub const WRITE: Bytes = Bytes::from_static(b"write");

pub fn barrier(loss: u8) -> Bytes {
    vec![loss].into()
}

pub fn entry(index: u64, term: u64, payload: Payload) -> raftpb::Entry {
    let change = |it, id| (EntryType::EntryConfChange, confchange::encode(&conf_change(it, id)));
    let (kind, data) = match payload {
        Payload::Plain => (EntryType::EntryNormal, Bytes::new()),
        Payload::Write => (EntryType::EntryNormal, WRITE),
        Payload::Barrier(loss) => (EntryType::EntryNormal, barrier(loss)),
        Payload::Change(proposed) => change(proposed, 1),
        Payload::Forced(id) => change(Change::Remove(id), 0),
    };
    raftpb::Entry { r#type: kind as i32, term, index, data }
}

pub fn entries(log: &Log) -> Vec<raftpb::Entry> {
    log.after(0).map(|(index, it)| entry(index.into(), it.term.into(), it.payload)).collect()
}

/// `None` stands for raft's member 0, which is nobody.
pub fn id(member: u64) -> Option<Id> {
    (member as Id).checked_sub(1)
}

fn payload(entry: &raftpb::Entry) -> Payload {
    if entry.r#type == EntryType::EntryNormal as i32 {
        return match entry.data[..] {
            [] => Payload::Plain,
            [loss] => Payload::Barrier(loss),
            _ => Payload::Write,
        };
    }
    let change = confchange::decode(&entry.data).unwrap();
    let member = id(change.node_id).unwrap();
    match confchange::kind(&change).unwrap() {
        ConfChangeType::AddNode => Payload::Change(Change::Promote(member)),
        _ if change.id == 0 => Payload::Forced(member),
        _ => Payload::Change(Change::Remove(member)),
    }
}

pub fn log(entries: &[raftpb::Entry]) -> Log {
    entries.iter().map(|it| Entry { term: it.term as Term, payload: payload(it) }).collect()
}

pub fn message(real: &raftpb::Message) -> Message {
    let index = real.index as Index;
    let body = match real.r#type {
        raft::MSG_VOTE => {
            Body::RequestVote { end: Position { term: real.log_term as Term, index } }
        }
        raft::MSG_VOTE_RESP if real.reject => Body::Refusal,
        raft::MSG_VOTE_RESP => Body::Grant,
        raft::MSG_APP => Body::Append { log: log(&real.entries), commit: real.commit as Index },
        raft::MSG_SNAP => Body::Snapshot(log(&real.entries)),
        raft::MSG_APP_RESP if !real.reject => Body::Ack(index),
        raft::MSG_PROP => Body::Proposal(payload(&real.entries[0])),
        MSG_READ_INDEX => Body::RequestReadIndex,
        MSG_READ_INDEX_RESP => Body::ReadIndex(index),
        _ => panic!("the model has no such message: {real:?}"),
    };
    let (from, to) = (id(real.from).unwrap(), id(real.to).unwrap());
    Message { from, to, term: real.term as Term, body }
}

/// Whether a member's message of type `sent` is its answer to one of type `received`.
pub fn answers(sent: u32, received: u32) -> bool {
    matches!(
        (received, sent),
        (raft::MSG_VOTE, raft::MSG_VOTE_RESP)
            | (raft::MSG_APP | raft::MSG_SNAP, raft::MSG_APP_RESP)
            | (raft::MSG_PROP, raft::MSG_PROP)
            | (MSG_READ_INDEX, MSG_READ_INDEX | MSG_READ_INDEX_RESP)
    )
}
