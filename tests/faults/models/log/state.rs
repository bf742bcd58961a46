//! One state of the cluster.

use std::ops;

use quorate_core::raft::ApplyWindow;

use super::LogModel;
use super::apply::window_at;
use super::bounds::Budget;
use super::entries::{Id, Index, Log, Term};
use super::membership::{Ids, MEMBERS_MAX, Members};
use super::network::Message;
use super::properties::History;
use super::proposal::Write;
use super::read::Read;
use super::repair::Damage;
use super::rules::Rule;
use super::wal::Wal;

#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct State {
    pub members: Vec<Member>,
    /// The delayed messages. They are sorted, because they can arrive in any order.
    pub delayed: Vec<Message>,
    pub write: Write,
    pub read: Read,
    /// What the properties have to know of the past. No member looks at it.
    pub history: History,
    /// The rest of the budget.
    pub left: Budget,
    /// This and the next two are the same in all states of a case.
    pub founders: Members,
    pub faulty: Ids,
    pub off: Option<Rule>,
}

/// A crash loses all of a member but its `wal`.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct Member {
    pub term: Term,
    pub vote: Option<Id>,
    pub role: Role,
    pub log: Log,
    pub commit: Index,
    /// The index of the last snapshot or copy that it has received.
    pub snapshot: Index,
    /// The WAL has `log` up to here.
    pub persisted: Index,
    pub window: ApplyWindow,
    pub wal: Wal,
    /// Whether its disk finishes no write. Other disks finish each write within the step.
    pub is_stalled: bool,
    /// A damaged member takes no part in raft.
    pub damage: Option<Damage>,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum Role {
    Follower {
        leader: Option<Id>,
    },
    Candidate {
        granted: Ids,
        refused: Ids,
    },
    Leader {
        /// What each of the others has acknowledged. An index that is committed has no further
        /// effect, and is reset to 0 so that fewer states differ.
        matched: [Index; MEMBERS_MAX],
    },
}

impl Member {
    /// A member that has `wal`, and nothing in memory.
    pub fn with(wal: Wal) -> Member {
        Member {
            term: wal.term,
            vote: wal.vote,
            role: Role::Follower { leader: None },
            log: wal.log,
            commit: wal.commit,
            snapshot: wal.snapshot,
            persisted: wal.log.last_index(),
            window: window_at(wal.log.position(wal.snapshot)),
            wal,
            is_stalled: false,
            damage: None,
        }
    }

    pub fn leads(&self) -> bool {
        matches!(self.role, Role::Leader { .. })
    }

    pub fn follow(&mut self, leader: Option<Id>) {
        self.role = Role::Follower { leader };
    }
}

impl State {
    /// The cluster before its first election.
    pub fn founded(&LogModel { bounds, off }: &LogModel) -> State {
        State {
            members: vec![Member::with(Wal::default()); bounds.size().into()],
            delayed: Vec::new(),
            write: Write::Unsent,
            read: Read::Unasked,
            history: History::default(),
            // The opening takes one more campaign.
            left: Budget { campaigns: bounds.budget.campaigns + 1, ..bounds.budget },
            founders: Members {
                voters: (0..bounds.voters).collect(),
                learners: (bounds.voters..bounds.size()).collect(),
            },
            faulty: bounds.faulty,
            off,
        }
    }

    pub fn obeys(&self, rule: Rule) -> bool {
        self.off != Some(rule)
    }

    pub fn ids(&self) -> ops::Range<Id> {
        0..self.members.len() as Id
    }

    /// The members that are not damaged.
    pub fn running(&self) -> impl Iterator<Item = Id> {
        self.ids().filter(|id| self[*id].damage.is_none())
    }

    /// The leader that `id` knows, which may be itself.
    pub fn leader_of(&self, id: Id) -> Option<Id> {
        match self[id].role {
            Role::Follower { leader } => leader,
            Role::Candidate { .. } => None,
            Role::Leader { .. } => Some(id),
        }
    }

    /// What a member does after each input, without waiting for anything.
    pub fn settle(&mut self, id: Id) {
        if !self[id].is_stalled {
            self[id].sync_wal();
        }
        self.advance_commit(id);
        self.hand_out(id);
        self.apply(id);
        self.history.observe(id, &self.members[usize::from(id)]);
    }
}

impl ops::Index<Id> for State {
    type Output = Member;

    fn index(&self, id: Id) -> &Member {
        &self.members[usize::from(id)]
    }
}

impl ops::IndexMut<Id> for State {
    fn index_mut(&mut self, id: Id) -> &mut Member {
        &mut self.members[usize::from(id)]
    }
}
