//! Decides from a series of surveys whether `ok-to-stop`, `member roll` and `member replace` may
//! proceed.
//!
//! A member is *healthy* if, in every survey of the window, it reports the same leader and term,
//! has applied what was committed at the previous survey, and answers a linearizable call. None of
//! its answers takes longer than an election timeout. A member that cannot be observed is not
//! healthy. Times are the start times of surveys, on any single clock.

use std::collections::BTreeMap;
use std::time::Duration;

use super::data::slow_answers;
use super::{Cluster, Id};

/// The members that have to be healthy.
pub enum Goal {
    /// A quorum of the voters, without these members.
    QuorumWithout(Vec<Id>),
    /// All members, including learners, except these.
    AllBut(Vec<Id>),
}

#[derive(PartialEq, Eq, Debug)]
pub enum Answer {
    Yes,
    /// The goal has held since this time, which is not long enough.
    NotYet {
        since: Duration,
    },
    No(Vec<String>),
}

struct Streak {
    is_voter: bool,
    /// The time since which the member has been healthy, or why it is not.
    healthy: Result<Duration, String>,
    /// Its slow answer in the last survey, or in the one before. A member that wakes from a stall
    /// can briefly lack a leader or entries, and that reason alone would hide the cause.
    stall: Option<String>,
    start_time: Option<f64>,
}

impl Streak {
    fn flaws(&self) -> Vec<String> {
        let Err(reason) = &self.healthy else { return Vec::new() };
        let mut flaws = Vec::from_iter(self.stall.iter().chain([reason]).cloned());
        flaws.dedup();
        flaws
    }
}

pub struct Window {
    length: Duration,
    now: Duration,
    members: BTreeMap<Id, Streak>,
    objections: Vec<String>,
    /// The leader and the term of the last survey.
    leadership: Option<(Id, u64)>,
    committed: u64,
    /// Why each member was last found not to be healthy, and when.
    lapses: BTreeMap<Id, (Duration, String)>,
    /// The slow answers of the last survey.
    stalls: BTreeMap<Id, String>,
}

impl Window {
    pub fn new(length: Duration) -> Self {
        Window {
            length,
            now: Duration::ZERO,
            members: BTreeMap::new(),
            objections: vec!["nothing was seen yet".to_owned()],
            leadership: None,
            committed: 0,
            lapses: BTreeMap::new(),
            stalls: BTreeMap::new(),
        }
    }

    /// Restarts the window for all members, because a survey failed or the caller rejected it.
    pub fn interrupt(&mut self, reason: String) {
        *self = Window { objections: vec![reason], ..Window::new(self.length) };
    }

    /// Keeps the slow answers of a survey, which may explain what the next one finds.
    pub fn note_stalls(&mut self, cluster: &Cluster) {
        self.stalls = slow_answers(cluster).map(|(member, title)| (member.id, title)).collect();
    }

    pub fn add(&mut self, now: Duration, cluster: &Cluster) {
        let mut earlier_stalls = std::mem::take(&mut self.stalls);
        self.note_stalls(cluster);
        let term = cluster.inside().map(|(_, status)| status.term).max();
        let leadership = cluster.leader.zip(term);
        let mut before = std::mem::take(&mut self.members);
        if leadership != self.leadership || !self.objections.is_empty() {
            before.clear();
        }
        for member in &cluster.members {
            let (name, start_time) = (member.called(), member.start_time());
            let status = cluster.inside().find(|(it, _)| it.id == member.id).map(|(_, it)| it);
            // etcd derives its start time from the wall clock, so the reported start time can move
            // by a second.
            let has_restarted = |old: &Streak| {
                old.start_time.zip(start_time).is_some_and(|(old, new)| new - old > 1.5)
            };
            let earlier = before.remove(&member.id).filter(|old| !has_restarted(old));
            let healthy = match (cluster.health.unhealthy.get(&member.id), status) {
                (Some(reason), _) => Err(reason.clone()),
                (None, None) => Err(format!("{name} is not in this cluster")),
                (None, Some(status)) if status.applied_index < self.committed => Err(format!(
                    "{name} has not applied the last {} entries of the survey before",
                    self.committed - status.applied_index
                )),
                (None, Some(_)) => Ok(earlier.and_then(|old| old.healthy.ok()).unwrap_or(now)),
            };
            if let Err(reason) = &healthy {
                self.lapses.insert(member.id, (now, reason.clone()));
            }
            let stall = self.stalls.get(&member.id).cloned().or(earlier_stalls.remove(&member.id));
            let streak = Streak { is_voter: !member.learner, healthy, stall, start_time };
            self.members.insert(member.id, streak);
        }
        self.committed = cluster.inside().map(|(_, status)| status.raft_index).max().unwrap_or(0);
        self.objections.clone_from(&cluster.health.objections);
        (self.now, self.leadership) = (now, leadership);
    }

    /// Whether the member has been healthy for a whole window, in one process.
    pub fn is_healthy(&self, id: Id) -> bool {
        let since = self.members.get(&id).and_then(|streak| streak.healthy.as_ref().ok());
        self.objections.is_empty()
            && since.is_some_and(|since| self.now.saturating_sub(*since) >= self.length)
    }

    /// Returns what was found within the window against members that have passed the last survey.
    pub fn lapses(&self) -> Vec<String> {
        let has_passed = |id| self.members.get(id).is_some_and(|streak| streak.healthy.is_ok());
        let is_recent = |at: &Duration| self.now.saturating_sub(*at) <= self.length;
        let recent = self.lapses.iter().filter(|(id, (at, _))| has_passed(*id) && is_recent(at));
        recent.map(|(_, (_, reason))| reason.clone()).collect()
    }

    pub fn answer(&self, goal: &Goal) -> Answer {
        if !self.objections.is_empty() {
            return Answer::No(self.objections.clone());
        }
        let voters = self.members.values().filter(|streak| streak.is_voter).count();
        let (Goal::QuorumWithout(left_out) | Goal::AllBut(left_out)) = goal;
        let needs_all = matches!(goal, Goal::AllBut(_));
        let counted = self.members.iter().filter(|(id, _)| !left_out.contains(id));
        let counted =
            Vec::from_iter(counted.map(|(_, it)| it).filter(|it| it.is_voter || needs_all));
        let needed = if needs_all { counted.len() } else { voters / 2 + 1 };
        let mut starts = Vec::from_iter(counted.iter().filter_map(|it| it.healthy.clone().ok()));
        starts.sort();
        match starts.get(needed.saturating_sub(1)) {
            Some(since) if self.now.saturating_sub(*since) >= self.length => Answer::Yes,
            Some(since) => Answer::NotYet { since: *since },
            None => {
                let healthy = starts.len();
                let shortfall = (!needs_all || counted.is_empty()).then(|| {
                    format!(
                        "the quorum is {needed} of {voters} voters, and {healthy} healthy would be left"
                    )
                });
                let flaws = counted.iter().flat_map(|it| it.flaws());
                Answer::No(shortfall.into_iter().chain(flaws).collect())
            }
        }
    }
}
