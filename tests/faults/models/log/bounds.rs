//! The limits of one case. Each kind of fault has its own, so that a case stays small by allowing
//! only the kinds that it is about.

use super::entries::Id;
use super::membership::{Change, Ids};
use super::network::{Fate, Request};
use super::step::Step;

#[derive(Clone, Copy, Debug)]
pub struct Bounds {
    /// The members `0..voters` found the cluster as voters.
    pub voters: u8,
    /// The next members found it as learners.
    pub learners: u8,
    /// The changes that the operator wants, in their order.
    pub changes: &'static [Change],
    /// The members that may campaign.
    pub candidates: Ids,
    /// The members that may stall, crash or be damaged.
    pub faulty: Ids,
    /// How many messages may be delayed at the same time. Any number may be lost.
    pub delayed: usize,
    /// How many disks may be stalled at the same time.
    pub stalled: usize,
    /// Whether a client has a write, which is proposed again whenever it counts as lost.
    pub write: bool,
    pub reader: Reader,
    pub budget: Budget,
}

/// Whom a follower asks for the index of the one read.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Reader {
    Absent,
    /// This is what the product does.
    AsksItsLeader,
    /// The argument for the read index does not depend on who is asked, so this checks more.
    AsksAnyone,
}

/// How often each of these may happen on one path.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct Budget {
    pub campaigns: u8,
    /// Entries of no particular meaning.
    pub puts: u8,
    /// Proposals of membership changes.
    pub changes: u8,
    pub snapshots: u8,
    /// Crashes of any kind, torn appends included.
    pub crashes: u8,
    /// Runs of `--force-new-cluster` that are interrupted.
    pub forces: u8,
    pub lost_wals: u8,
    /// Proposals of barriers.
    pub barriers: u8,
    pub lost_engines: u8,
}

impl Budget {
    pub const NONE: Budget = Budget {
        campaigns: 0,
        puts: 0,
        changes: 0,
        snapshots: 0,
        crashes: 0,
        forces: 0,
        lost_wals: 0,
        barriers: 0,
        lost_engines: 0,
    };
}

impl Bounds {
    /// Three voters, to whom nothing happens. The cases add to this.
    pub const QUIET: Bounds = Bounds {
        voters: 3,
        learners: 0,
        changes: &[],
        candidates: Ids::ALL,
        faulty: Ids::ALL,
        delayed: 0,
        stalled: 0,
        write: false,
        reader: Reader::Absent,
        budget: Budget::NONE,
    };

    pub fn size(&self) -> Id {
        self.voters + self.learners
    }

    /// The steps before the initial state: member 0 wins term 1, and all learn that its first entry
    /// is committed.
    pub fn opening(&self) -> Vec<Step> {
        let votes = (1..self.voters / 2 + 1).map(|to| Request::Vote { from: 0, to });
        let appends = (1..self.size()).map(|to| Request::Append { from: 0, to });
        let requests = votes.chain(appends.clone()).chain(appends);
        let sent = requests.map(|request| Step::Send(request, Fate::Answered));
        [Step::Campaign(0)].into_iter().chain(sent).collect()
    }
}
