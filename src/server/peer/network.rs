//! The peer network: knows every other member, and has one [`Peer`] for each.
//!
//! - in: `Send` from actors/raft/mod.rs, `Members` from actors/applier/mod.rs, `Attach` and
//!   `AddRemote` from raft_routes.rs
//! - out: `Deliver`, `Attach`, `Urls`, `Close` to peer.rs; `Unreachable` to actors/raft/mod.rs
//!
//! The network, its peers and their sockets run on raft's thread, so a message between raft and a
//! socket wakes no other thread.
//!
//! A write to a follower crosses between raft and the network about ten times, and a thread wake-up
//! costs more than the work that it triggers. Heartbeats need both raft and the network anyway, so
//! a separate thread would not make them more reliable. Files are read, written and hashed on other
//! threads.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use actix::prelude::*;
use quorate_config::{Url, url};
use quorate_core::cluster::membership::Membership;
use quorate_core::types::MemberId;
use quorate_proto::raftpb::Message as RaftMessage;

use super::context::PeerContext;
use super::peer::{self, Close, Deliver, Peer, PeerStatus, Urls};
use super::stream::StreamWriter;
use super::urls;
use crate::actors::peer_messages::{Members, Send};

/// The maximum number of senders that are not known members. Their IDs are self-reported, so the
/// number must be bounded.
const REMOTES_MAX: usize = 64;

/// The answer to [`Attach`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum AttachResult {
    Yes,
    /// This member does not know the dialler as a member.
    Unknown,
    /// The dialler is a member, but its request is addressed to a different member.
    NotUs,
}

/// A peer has dialled a stream. From now on, messages to that peer are sent on this stream.
#[derive(Message)]
#[rtype(result = "AttachResult")]
pub struct Attach {
    pub from: MemberId,
    /// Whether the dialler addressed its request to this member's ID.
    pub for_us: bool,
    pub stream_writer: StreamWriter,
}

/// Registers the peer URLs that a sender has reported, so that this member can reach the sender
/// before applying the entry that adds the sender to the cluster.
#[derive(Message)]
#[rtype(result = "()")]
pub struct AddRemote {
    pub from: MemberId,
    pub urls: String,
}

/// Requests the state of the connections to a member. The result is `None` for an unknown member.
#[derive(Message)]
#[rtype(result = "Option<PeerStatus>")]
pub struct GetPeer(pub MemberId);

/// Owns the peers.
pub struct Network {
    net: Arc<PeerContext>,
    initial: Vec<(MemberId, Vec<Url>)>,
    peers: HashMap<MemberId, Addr<Peer>>,
    /// The peers that are not known as members. They get messages, but are not dialled for streams.
    remotes: HashSet<MemberId>,
}

impl Network {
    /// `initial` are the members that this member learned of when joining, for use until it has the
    /// raft log.
    pub fn new(net: Arc<PeerContext>, initial: Vec<(MemberId, Vec<Url>)>) -> Self {
        Network { net, initial, peers: HashMap::new(), remotes: HashSet::new() }
    }

    fn add(&mut self, id: MemberId, urls: Vec<Url>) {
        if id == self.net.local || id.0 == 0 {
            return;
        }
        match self.peers.get(&id) {
            Some(peer) => peer.do_send(Urls { urls, dial: true }),
            None => {
                tracing::info!(
                    "local-member-id" = %self.net.local,
                    "remote-peer-id" = %id,
                    "remote-peer-urls" = url::join(&urls),
                    "added remote peer"
                );
                let peer = Peer::new(self.net.clone(), id, urls, true).start();
                self.peers.insert(id, peer);
            }
        }
        self.remotes.remove(&id);
        let labels = [&*self.net.local.to_string(), &*id.to_string()];
        self.net.metrics.known_peers.with(&labels).set(1.0);
    }

    fn remove(&mut self, id: MemberId) {
        let Some(peer) = self.peers.remove(&id) else { return };
        peer.do_send(Close);
        self.remotes.remove(&id);
        let labels = [&*self.net.local.to_string(), &*id.to_string()];
        self.net.metrics.known_peers.with(&labels).set(0.0);
        tracing::info!(
            "local-member-id" = %self.net.local,
            "removed-remote-peer-id" = %id,
            "removed remote peer"
        );
    }

    fn take_over(&mut self, members: &Membership) {
        for member in members.members() {
            let id = MemberId(member.id);
            if id == self.net.local {
                continue;
            }
            if let Some(urls) = urls::parse(id, member.peer_urls.iter().map(String::as_str)) {
                self.add(id, urls);
            }
        }
        let gone: Vec<MemberId> = self
            .peers
            .keys()
            .filter(|id| members.removed().any(|gone| gone == **id))
            .copied()
            .collect();
        for id in gone {
            self.remove(id);
        }
    }
}

impl Actor for Network {
    type Context = Context<Self>;

    fn started(&mut self, _: &mut Self::Context) {
        let local = self.net.local.to_string();
        self.net.metrics.known_peers.with(&[&local, &local]).set(1.0);
        for (id, urls) in std::mem::take(&mut self.initial) {
            self.add(id, urls);
        }
        let members = self.net.members.load_full();
        self.take_over(&members);
    }
}

impl Handler<Send> for Network {
    type Result = ();

    fn handle(&mut self, Send(messages): Send, _: &mut Self::Context) {
        // There are few receivers, so a linear search is quicker than hashing.
        let mut batches: Vec<(MemberId, Vec<RaftMessage>)> = Vec::with_capacity(self.peers.len());
        for message in messages {
            let to = MemberId(message.to);
            if to.0 == 0 {
                continue;
            }
            match batches.iter_mut().find(|(id, _)| *id == to) {
                Some((_, batch)) => batch.push(message),
                None => batches.push((to, vec![message])),
            }
        }
        for (to, batch) in batches {
            match self.peers.get(&to) {
                Some(peer) => peer.do_send(Deliver(batch)),
                None => {
                    tracing::debug!(
                        "remote-peer-id" = %to,
                        "ignored message send request; unknown remote peer target"
                    );
                    peer::undelivered(&self.net, to, &batch);
                }
            }
        }
    }
}

impl Handler<Members> for Network {
    type Result = ();

    fn handle(&mut self, Members(members): Members, _: &mut Self::Context) {
        self.take_over(&members);
        self.net.members.store(members);
    }
}

impl Handler<Attach> for Network {
    type Result = MessageResult<Attach>;

    fn handle(&mut self, attach: Attach, _: &mut Self::Context) -> Self::Result {
        let Attach { from, for_us, stream_writer } = attach;
        let peer = self.peers.get(&from).filter(|_| !self.remotes.contains(&from));
        // As in etcd, the sender's ID is checked before the recipient's.
        MessageResult(match peer {
            None => AttachResult::Unknown,
            Some(_) if !for_us => AttachResult::NotUs,
            Some(peer) => {
                peer.do_send(peer::Attach(stream_writer));
                AttachResult::Yes
            }
        })
    }
}

impl Handler<GetPeer> for Network {
    type Result = ResponseFuture<Option<PeerStatus>>;

    fn handle(&mut self, GetPeer(id): GetPeer, _: &mut Self::Context) -> Self::Result {
        let asked = self.peers.get(&id).map(|peer| peer.send(peer::GetStatus));
        Box::pin(async move { asked?.await.ok() })
    }
}

impl Handler<AddRemote> for Network {
    type Result = ();

    fn handle(&mut self, AddRemote { from, urls }: AddRemote, _: &mut Self::Context) {
        if from == self.net.local
            || from.0 == 0
            || self.peers.contains_key(&from)
            || self.net.is_removed(from)
            || self.remotes.len() >= REMOTES_MAX
        {
            return;
        }
        let Some(urls) = urls::parse(from, urls.split(',')) else { return };
        tracing::info!(
            "local-member-id" = %self.net.local,
            "remote-peer-id" = %from,
            "remote-peer-urls" = url::join(&urls),
            "added remote peer that is no known member"
        );
        let peer = Peer::new(self.net.clone(), from, urls, false).start();
        self.peers.insert(from, peer);
        self.remotes.insert(from);
    }
}
