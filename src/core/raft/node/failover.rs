//! Feeds events to the policies in `raft/failover/`, and carries out their decisions with the raft
//! crate.

use std::cmp::Ordering;
use std::collections::BTreeMap;

use quorate_proto::raftpb;
use raft::StateRole;
use raft::eraftpb::MessageType::{self, *};

use super::Node;
use crate::raft::failover::{
    Announcement, Contacts, FastElection, Follower, LeaderMove, MoveCause, Placement, Rank,
};
use crate::raft::{Config, Role};
use crate::types::MemberId;

pub(super) struct Failover {
    is_fast: bool,
    priority: i64,
    /// Each peer's last announcement. It is kept after the connection closes, so that a dead
    /// leader's announcement still counts.
    announced: BTreeMap<u64, Announcement>,
    contacts: Contacts,
    placement: Placement,
    election: Option<FastElection>,
    /// The ticks since the last message of a leader.
    leader_silent: usize,
    /// The most recent leader, which may be this member; 0 before the first leader.
    predecessor: u64,
    /// Whether the next heartbeats carry the probation record. Sending it once per tick is enough.
    shares_probations: bool,
    /// The leader change that [`Node::take_move`] will return next.
    moved: Option<LeaderMove>,
}

impl Failover {
    pub(super) fn new(config: &Config, is_new_cluster: bool) -> Self {
        Failover {
            is_fast: config.fast_failover,
            priority: config.leader_priority,
            announced: BTreeMap::new(),
            contacts: Contacts::new(config.election_ticks),
            placement: Placement::new(config, is_new_cluster),
            election: None,
            leader_silent: 0,
            predecessor: 0,
            shares_probations: false,
            moved: None,
        }
    }

    pub(super) fn announced_by(&self, id: u64) -> Announcement {
        self.announced.get(&id).copied().unwrap_or_default()
    }

    /// Records that this member, `id`, has become the leader of `term`.
    pub(super) fn elected(&mut self, id: u64, term: u64) {
        self.contacts.elected();
        self.placement.elected();
        if let Some((before, Ordering::Greater)) = self.leader_changed(id, id) {
            self.placement.probations.lost_leadership(before);
        }
        if let Some(won) = self.election.take().filter(|it| it.has_begun() && it.term + 1 == term) {
            let (from, to) = (won.leader, MemberId(id));
            self.moved = Some(LeaderMove { cause: MoveCause::LinkDown, from, to });
        }
    }

    fn heard_leader(&mut self, own: u64, leader: u64) {
        self.leader_silent = 0;
        self.leader_changed(own, leader);
    }

    /// Puts the predecessor of `leader` on probation, whether it failed, stopped or was drained. A
    /// predecessor with a lower priority than `leader` is exempt. Returns the predecessor, and how
    /// its priority compares with the new leader's.
    fn leader_changed(&mut self, own: u64, leader: u64) -> Option<(u64, Ordering)> {
        let before = std::mem::replace(&mut self.predecessor, leader);
        if before == 0 || before == leader {
            return None;
        }
        let priority =
            |id| if id == own { self.priority } else { self.announced_by(id).leader_priority };
        let order = priority(before).cmp(&priority(leader));
        if order != Ordering::Less {
            self.placement.probations.failed(before);
        }
        Some((before, order))
    }

    /// Attaches the backoff state and the probation record to a leader's `messages`, for later
    /// leaders.
    pub(super) fn annotate(&mut self, messages: &mut [raftpb::Message]) {
        let shares_probations = self.shares_probations;
        for message in messages {
            if message.r#type == MsgTimeoutNow as u32 {
                message.context = self.placement.backoff.encode();
            } else if message.r#type == MsgHeartbeat as u32 && shares_probations {
                let entry = |data| raftpb::Entry { data, ..Default::default() };
                message.entries.extend(self.placement.probations.encode().map(entry));
                self.shares_probations = false;
            }
        }
    }
}

impl Node {
    /// Records what `peer` has announced on a new connection.
    pub fn set_announcement(&mut self, peer: MemberId, announcement: Announcement) {
        self.failover.announced.insert(peer.0, announcement);
    }

    /// Reports that the connections to `peer` have closed, and a redial has failed. A false report
    /// is harmless.
    pub fn report_link_down(&mut self, peer: MemberId) {
        self.failover.contacts.link_down(peer.0);
        // A peer that has never connected may just be starting with the cluster.
        if self.failover.announced.contains_key(&peer.0) {
            self.failover.placement.probations.failed(peer.0);
        }
        if peer == self.leader() && self.role() == Role::Follower {
            let election = FastElection::new(peer, self.raw.raft.term, self.election_ticks);
            self.failover.election = Some(election);
        }
    }

    /// Reports that the disk of `peer` is stalled, so that its priority does not make it the
    /// leader.
    pub fn report_stalled(&mut self, peer: MemberId) {
        self.failover.placement.probations.failed(peer.0);
    }

    /// Whether this member has lost its leader, and cannot reach a quorum to elect another.
    pub fn is_isolated(&self) -> bool {
        self.failover.is_fast
            && self.raw.raft.leader_id == 0
            && self.failover.contacts.is_isolated()
    }

    /// Whether no leader is known, or the known leader is silent. A member that may not campaign
    /// keeps its last leader's ID.
    pub(super) fn misses_leader(&self) -> bool {
        self.raw.raft.leader_id == 0 || self.failover.leader_silent > self.election_ticks
    }

    /// Returns a leader change that this member has initiated. Each is returned only once.
    pub fn take_move(&mut self) -> Option<LeaderMove> {
        self.failover.moved.take()
    }

    /// Transfers leadership if another voter should have it. Call this only after a tick that came
    /// on time: after a pause of this thread, the disk's completions may still be in the mailbox.
    pub fn place_leader(&mut self) {
        self.failover.placement.backoff.tick();
        if self.failover.contacts.is_isolated() {
            self.failover.placement.probations.lost_touch();
        } else if self.raw.raft.leader_id != 0 {
            let voters = self.voter_ids();
            self.failover.placement.probations.tick(&voters);
        }
        // If all priorities are equal, heartbeats stay exactly like etcd's.
        let Failover { announced, priority, .. } = &self.failover;
        self.failover.shares_probations =
            announced.values().any(|it| it.leader_priority != *priority);
        if !self.is_leader() || self.raw.raft.lead_transferee.is_some() {
            return;
        }
        let (followers, log) = (self.followers(), &self.raw.raft.raft_log);
        // A slow disk costs the clients nothing while the leader applies ahead of it, but a
        // transfer would.
        let reached = log.persisted.max(self.window.applied());
        let decision = self.failover.placement.tick(log.committed, reached, &followers);
        if let Some((to, cause)) = decision {
            self.move_leader(MemberId(to), cause);
        }
    }

    /// Transfers leadership, and records why.
    pub fn move_leader(&mut self, to: MemberId, cause: MoveCause) {
        self.failover.moved = Some(LeaderMove { cause, from: self.id(), to });
        self.transfer_leader(to);
    }

    /// On a leader, returns the other voters, the best successor first.
    pub fn successors(&self) -> Vec<MemberId> {
        let sorted = self.failover.placement.successors(&self.followers());
        sorted.into_iter().map(|follower| MemberId(follower.id)).collect()
    }

    fn followers(&self) -> Vec<Follower> {
        let follower = |id| {
            Some(Follower {
                id,
                matched: self.matched(MemberId(id))?.0,
                silent: self.failover.contacts.silent_ticks(id),
                priority: self.failover.announced.get(&id).map(|it| it.leader_priority),
            })
        };
        self.other_voters().into_iter().filter_map(follower).collect()
    }

    fn voter_ids(&self) -> Vec<u64> {
        self.raw.raft.prs().conf().voters().ids().iter().collect()
    }

    fn other_voters(&self) -> Vec<u64> {
        let mut voters = self.voter_ids();
        voters.retain(|id| *id != self.id);
        voters
    }

    pub(super) fn tick_failover(&mut self) {
        let others = self.other_voters();
        let (raft, failover) = (&mut self.raw.raft, &mut self.failover);
        failover.contacts.tick(&others, raft.leader_id != 0);
        failover.leader_silent += 1;
        // Keep-alives wait at a leader that is cut off, until it steps down. The raft crate
        // postpones its own quorum check with each leadership transfer.
        if raft.state == StateRole::Leader && !failover.contacts.has_quorum() {
            raft.become_follower(raft.term, 0);
            return self.settle();
        }
        // All voters must support fast elections, because any of them may lead next and then has to
        // extend the leases.
        let all_agree = others.iter().all(|id| failover.announced_by(*id).fast_elections);
        let is_allowed = failover.is_fast && raft.pre_vote && raft.promotable() && all_agree;
        let is_allowed = is_allowed && failover.contacts.has_steady_quorum();
        failover.election.take_if(|election| election.is_over() || !is_allowed);
        let silent = failover.leader_silent;
        if failover.election.as_mut().is_some_and(|election| election.tick(raft.term, silent)) {
            // Even a member that cannot campaign has to forget the leader, or it would ignore vote
            // requests.
            raft.leader_id = 0;
            self.settle();
            self.campaign();
        }
    }

    /// Updates the failover state from a peer's message, before the raft crate sees it.
    pub(super) fn observe(&mut self, message: &raftpb::Message, kind: MessageType) {
        let is_current = message.term >= self.raw.raft.term;
        let is_contact = if self.is_leader() {
            is_current && matches!(kind, MsgAppendResponse | MsgHeartbeatResponse)
        } else {
            // These message types may have been relayed, so they do not prove contact with the
            // sender.
            !matches!(kind, MsgPropose | MsgReadIndex)
        };
        if is_contact {
            self.failover.contacts.heard(message.from);
        }
        match kind {
            MsgAppend | MsgHeartbeat | MsgSnapshot if is_current => {
                self.failover.heard_leader(self.id, message.from);
                if let (MsgHeartbeat, [entry]) = (kind, &message.entries[..]) {
                    let voters = self.voter_ids();
                    self.failover.placement.probations.merge(&entry.data, &voters);
                }
            }
            MsgTimeoutNow if is_current => {
                self.failover.placement.backoff.inherit(&message.context)
            }
            _ => {}
        }
    }

    /// Breaks the tie between the pre-candidates of a fast election. Returns false if the request
    /// for a pre-vote is to be ignored.
    pub(super) fn backs_rival(&mut self, request: &raftpb::Message) -> bool {
        let raft = &mut self.raw.raft;
        let Some(election) = self.failover.election.as_mut() else { return true };
        let is_rival = election.term == raft.term && request.term == raft.term + 1;
        if !election.has_begun() || raft.leader_id != 0 || !is_rival {
            return true;
        }
        let (log, stands) = (&raft.raft_log, raft.state == StateRole::PreCandidate);
        let own = Rank { last_term: log.last_term(), last_index: log.last_index(), id: self.id };
        let rival =
            Rank { last_term: request.log_term, last_index: request.index, id: request.from };
        let backs = log.is_up_to_date(rival.last_index, rival.last_term)
            && election.back(rival, stands.then_some(own));
        if stands && backs {
            // Withdraw the candidacy, but keep the usual election timeout running.
            let elapsed = raft.election_elapsed;
            raft.become_follower(raft.term, 0);
            raft.election_elapsed = elapsed;
        } else if stands {
            // Campaign again, because the rival ignored this member's request while it still
            // trusted the leader.
            self.campaign();
        }
        backs
    }
}
