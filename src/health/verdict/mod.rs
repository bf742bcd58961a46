//! The verdict on a cluster's health: a list of claims, each of them proved, refuted or unknown.
//!
//! The verdict is a pure function of one survey. `doctor`, the console, the rehearsal and the
//! maintenance commands all use it.
//!
//! **Invariants**:
//! - A claim is proved only by evidence from every member. If a member does not respond, the claim
//!   is unknown.
//! - Each refutation is a [`Problem`], so it has advice.

mod data;
mod identity;
mod links;
mod members;
mod settings;
mod space;
mod starts;
#[cfg(test)]
mod tests;
mod window;

use std::collections::BTreeMap;

use serde::Serialize;

pub(super) use self::members::no_quorum;
pub use self::settings::HOW_TO_JOIN;
pub use self::window::{Answer, Goal, Window};
use super::problems::Problem;
use crate::{Cluster, Id, Member};

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Claim {
    Answers,
    Agreement,
    Identity,
    Progress,
    Revisions,
    Connections,
    Certificates,
    Starts,
    Settings,
    Alarms,
    Space,
    Disks,
}

type Rule = fn(&Cluster, &mut Evidence);

const CLAIMS: [(Claim, &str, Rule); 11] = [
    (Claim::Answers, "Every endpoint and every member answers as itself", members::answers),
    (Claim::Agreement, "All name the same cluster, members, leader and term", members::agreement),
    (Claim::Identity, "Each endpoint is the process that its peers talk to", identity::processes),
    (Claim::Progress, "All members keep up", data::progress),
    (Claim::Revisions, "Revisions fit the applied indexes", data::revisions),
    (Claim::Connections, "All pairs are connected in both directions", links::connections),
    (Claim::Certificates, "All pairs could connect again", links::certificates),
    (Claim::Starts, "No member knows of an obstacle to its next start", starts::obstacles),
    (Claim::Settings, "Names and peer URLs fit the members' settings", settings::membership),
    (Claim::Alarms, "No alarm is raised", space::alarms),
    (Claim::Space, "There is room in the quota and on the disks", space::quota),
];

/// This claim is made only if the survey has asked the members to probe their disks.
const PROBED: (Claim, &str, Rule) = (Claim::Disks, "Every disk completes a write", data::disks);

/// Ordered from best to worst.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Debug, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Verdict {
    Proved,
    #[default]
    Unknown,
    Refuted,
}

#[derive(Clone, Serialize)]
pub struct Proof {
    pub claim: Claim,
    pub statement: &'static str,
    pub verdict: Verdict,
    /// Why the claim is refuted, or else why it is unknown.
    pub reasons: Vec<String>,
}

#[derive(Clone, Default, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Health {
    /// The worst of `proofs`.
    pub verdict: Verdict,
    /// How many healthy voters may be stopped at once, as of this survey.
    pub may_stop: usize,
    pub proofs: Vec<Proof>,
    /// The reasons why no member may be stopped.
    #[serde(skip)]
    objections: Vec<String>,
    /// The members that do not count towards the quorum, each with the reason.
    #[serde(skip)]
    unhealthy: BTreeMap<Id, String>,
}

/// The evidence against one claim.
#[derive(Default)]
struct Evidence {
    refutations: Vec<Problem>,
    unknowns: Vec<String>,
    objections: Vec<String>,
    unhealthy: Vec<(Id, String)>,
}

impl Evidence {
    fn refute(&mut self, problem: Problem) {
        self.refutations.push(problem);
    }

    /// Refutes the claim, and forbids stopping any member.
    fn object(&mut self, problem: Problem) {
        self.objections.push(problem.title.clone());
        self.refute(problem);
    }

    /// Refutes the claim, and stops `member` from counting towards the quorum.
    fn disqualify(&mut self, member: &Member, problem: Problem) {
        self.unhealthy.push((member.id, problem.title.clone()));
        self.refute(problem.of(member));
    }

    fn unknown(&mut self, reason: impl Into<String>) {
        self.unknowns.push(reason.into());
    }

    /// Leaves the claim unknown for `members`, if there are any.
    fn unknown_for<'a>(&mut self, why: &str, members: impl IntoIterator<Item = &'a Member>) {
        let names = names(members);
        if !names.is_empty() {
            self.unknown(format!("{why} {names}"));
        }
    }

    /// Marks a claim about all members as unknown if any member gave no evidence.
    fn needs_all(&mut self, cluster: &Cluster) {
        let is_missing = |it: &&Member| cluster.inside().all(|(member, _)| member.id != it.id);
        self.unknown_for("there is no evidence from", cluster.members.iter().filter(is_missing));
    }
}

fn names<'a>(members: impl IntoIterator<Item = &'a Member>) -> String {
    Vec::from_iter(members.into_iter().map(Member::called)).join(", ")
}

/// Returns the verdict, and the problems that refute its claims.
pub(super) fn judge(cluster: &Cluster) -> (Health, Vec<Problem>) {
    let (mut health, mut problems) = (Health::default(), Vec::new());
    for (claim, statement, rule) in CLAIMS.into_iter().chain(cluster.is_probed.then_some(PROBED)) {
        let mut evidence = Evidence::default();
        rule(cluster, &mut evidence);
        let titles = Vec::from_iter(evidence.refutations.iter().map(|it| it.title.clone()));
        let (verdict, reasons) = match (titles.is_empty(), evidence.unknowns.is_empty()) {
            (false, _) => (Verdict::Refuted, titles),
            (true, false) => (Verdict::Unknown, evidence.unknowns),
            (true, true) => (Verdict::Proved, Vec::new()),
        };
        health.proofs.push(Proof { claim, statement, verdict, reasons });
        health.objections.extend(evidence.objections);
        for (id, reason) in evidence.unhealthy {
            health.unhealthy.entry(id).or_insert(reason);
        }
        problems.extend(evidence.refutations);
    }
    health.verdict = health.proofs.iter().map(|proof| proof.verdict).max().unwrap_or_default();
    if health.objections.is_empty() {
        let healthy = cluster.voters().filter(|voter| !health.unhealthy.contains_key(&voter.id));
        health.may_stop = healthy.count().saturating_sub(cluster.quorum());
    }
    (health, problems)
}

impl Health {
    /// Returns the verdict for a cluster in which no endpoint returned a member list.
    pub(super) fn without_answers(reason: &str) -> Self {
        let proof = |(claim, statement, _)| match claim {
            Claim::Answers => {
                Proof { claim, statement, verdict: Verdict::Refuted, reasons: vec![reason.into()] }
            }
            _ => Proof { claim, statement, verdict: Verdict::Unknown, reasons: Vec::new() },
        };
        Health { verdict: Verdict::Refuted, proofs: CLAIMS.map(proof).into(), ..Health::default() }
    }

    /// Whether a refuted claim could be a transient effect of an election or a restart.
    pub(super) fn may_be_momentary(&self) -> bool {
        let lasts = |claim| {
            use Claim::{Alarms, Answers, Revisions, Settings, Space, Starts};
            matches!(claim, Answers | Revisions | Starts | Settings | Alarms | Space)
        };
        self.proofs.iter().any(|proof| proof.verdict == Verdict::Refuted && !lasts(proof.claim))
    }

    /// Refutes the claim that members hold the same data, using evidence from outside the survey.
    pub(super) fn refute_equal_data(&mut self, reason: &str) {
        for proof in self.proofs.iter_mut().filter(|proof| proof.claim == Claim::Revisions) {
            (proof.verdict, proof.reasons) = (Verdict::Refuted, vec![reason.to_owned()]);
        }
        (self.verdict, self.may_stop) = (Verdict::Refuted, 0);
    }

    /// Whether this survey has found nothing against the member itself.
    pub fn counts_on(&self, member: Id) -> bool {
        !self.unhealthy.contains_key(&member)
    }

    /// Yields each claim that is not proved, with its reasons.
    pub fn doubts(&self) -> impl Iterator<Item = (&Proof, String)> {
        self.proofs.iter().filter(|proof| proof.verdict != Verdict::Proved).map(|proof| {
            let reasons = proof.reasons.join("; ");
            match proof.verdict {
                Verdict::Unknown => {
                    (proof, format!("\"{}\" is unknown: {reasons}", proof.statement))
                }
                _ => (proof, reasons),
            }
        })
    }

    /// A sentence that says how many members may stop.
    pub fn tolerance(&self) -> String {
        match self.may_stop {
            0 => "No member may stop.".to_owned(),
            1 => "1 member may stop.".to_owned(),
            count => format!("{count} members may stop."),
        }
    }
}
