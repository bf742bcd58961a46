//! The messages between the member and its peer network. The network itself is in the `peer`
//! module, which has one actor that tracks the membership and one actor per peer.
//!
//! - raft to network: `Send`
//! - network to raft: `Step`, `Link`, `Unreachable`, `SnapshotDone`
//! - applier to network: `Members`

use std::sync::Arc;

use actix::prelude::*;
use quorate_core::cluster::membership::Membership;
use quorate_proto::raftpb;

/// Raft messages for other members, in sending order. An undeliverable message is dropped, and
/// reported to raft with `Unreachable`.
#[derive(Message, Default, Debug)]
#[rtype(result = "()")]
pub struct Send(pub Vec<raftpb::Message>);

/// The membership after an applied change. The network dials new members, disconnects removed
/// members, and switches to changed peer URLs.
#[derive(Message, Clone, Debug)]
#[rtype(result = "()")]
pub struct Members(pub Arc<Membership>);

/// The capacity of the network's mailbox. When it is full, raft drops messages, which is safe: raft
/// tolerates loss and retries.
pub const MAILBOX: usize = 4096;
