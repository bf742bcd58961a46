//! The founding of a cluster in a StatefulSet, whose pods all have `--initial-cluster-state=new`.
//!
//! The list of members may grow from one to three at any time, and any volume may be lost. The
//! product is `src/quorate/daemon/founding_record.rs` and [`Newcomer`].
//!
//! It leaves out raft: a write reaches all voters at once. So an empty member joins only a quorum,
//! and the model of rollbacks shows what holds if it meets less.

use std::collections::BTreeMap;

use quorate_core::cluster::membership::MemberRecord;
use quorate_core::repair::founders::{Description, Newcomer};
use quorate_core::types::{ClusterId, MemberId};
use stateright::{Model, Property};

const ONE_STORE: &str = "after the first write, each member that serves has it";

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Rule {
    RecordOutranksNew,
    RecordsBeforeItServes,
    FirstRecordWins,
    WaitsForOtherCluster,
}

pub struct Founding {
    /// Without the record, no volume is lost, and the first pod serves and answers from the start.
    pub has_record: bool,
    pub rule_off: Option<Rule>,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
enum Phase {
    #[default]
    Empty,
    MayFound,
    Quarantined,
    Voting,
    Published,
    Serving,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
struct Pod {
    phase: Phase,
    /// The ID follows from the list of members, so its length stands for it.
    cluster: usize,
    has_write: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct State {
    replicas: usize,
    pods: [Pod; 3],
    record: Option<usize>,
    is_written: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Step {
    Scale,
    ReadRecord(usize),
    CreateWal(usize),
    /// The bits are those of the peers that answer.
    Ask(usize, u8),
    Join(usize),
    Publish(usize),
    WriteRecord(usize),
    Write(usize),
    LoseVolume(usize),
}

impl State {
    fn voters(&self, cluster: usize) -> impl Iterator<Item = &Pod> {
        self.pods.iter().filter(move |pod| pod.phase >= Phase::Voting && pod.cluster == cluster)
    }

    fn has_quorum(&self, cluster: usize) -> bool {
        self.voters(cluster).count() > cluster / 2
    }

    fn members(&self, cluster: usize) -> Vec<MemberRecord> {
        let has_run = self.voters(cluster).any(|pod| pod.phase >= Phase::Published);
        let client_urls = |id: usize| {
            let is_listed = has_run && self.pods[id].phase != Phase::Quarantined;
            vec![String::new(); usize::from(is_listed)]
        };
        let record =
            |id| MemberRecord { id: id as u64, client_urls: client_urls(id), ..Default::default() };
        (0..cluster).map(record).collect()
    }
}

impl Founding {
    fn follows(&self, rule: Rule) -> bool {
        self.rule_off != Some(rule)
    }

    /// The product's verdict on one round of answers.
    fn is_confirmed(&self, state: &State, own: usize, answering: u8) -> bool {
        let cluster = state.pods[own].cluster;
        let mut newcomer = Newcomer {
            cluster_id: ClusterId(cluster as u64),
            own: MemberId(own as u64),
            members: State { pods: Default::default(), ..*state }.members(cluster),
            is_restored: false,
            revision: Some(1),
            restore: None,
            foreign: BTreeMap::new(),
        };
        let answers = state.pods[..cluster].iter().enumerate().filter(|(id, pod)| {
            let is_heard = answering >> id & 1 == 1 || (*id == 0 && !self.has_record);
            let counts = pod.cluster == cluster || self.follows(Rule::WaitsForOtherCluster);
            *id != own && pod.phase >= Phase::Quarantined && is_heard && counts
        });
        let answers = answers.map(|(id, pod)| {
            let (cluster_id, members) = (ClusterId(pod.cluster as u64), state.members(pod.cluster));
            let it = Description { cluster_id, members, founding_revision: None, restore: None };
            (MemberId(id as u64), it)
        });
        newcomer.judge(answers, &BTreeMap::new(), |a, b| a.id == b.id).is_ok_and(|it| it.is_quorum)
    }
}

impl Model for Founding {
    type State = State;
    type Action = Step;

    fn init_states(&self) -> Vec<State> {
        let mut state =
            State { replicas: 1, pods: Default::default(), record: None, is_written: false };
        if !self.has_record {
            state.pods[0] = Pod { phase: Phase::Serving, cluster: 1, has_write: false };
        }
        vec![state]
    }

    fn actions(&self, state: &State, steps: &mut Vec<Step>) {
        use Step::*;
        steps.push(Scale);
        for pod in 0..state.replicas {
            let own = [ReadRecord, CreateWal, Join, Publish, WriteRecord, Write, LoseVolume];
            steps.extend(own.map(|step| step(pod)));
            steps.extend((0..8).map(|answering| Ask(pod, answering)));
        }
    }

    fn next_state(&self, state: &State, step: Step) -> Option<State> {
        use Phase::*;
        let mut next = *state;
        let is = |pod: usize, phase| state.pods[pod].phase == phase;
        let has_quorum = |pod: usize| state.has_quorum(state.pods[pod].cluster);
        match step {
            Step::Scale => next.replicas = 3,
            Step::ReadRecord(pod) if is(pod, Empty) => {
                (state.record.is_none() || !self.follows(Rule::RecordOutranksNew)).then_some(())?;
                // The pod has its list of members since its start.
                next.pods[pod] = Pod { phase: MayFound, cluster: state.replicas, has_write: false };
            }
            Step::CreateWal(pod) if is(pod, MayFound) => next.pods[pod].phase = Quarantined,
            Step::Ask(pod, answering) if is(pod, Quarantined) => {
                self.is_confirmed(state, pod, answering).then_some(())?;
                next.pods[pod].phase = Voting;
            }
            Step::Join(pod) if is(pod, Empty) && state.has_quorum(3) => {
                // A repair fetches its copy before the member votes.
                let has_write = state.voters(3).any(|it| it.has_write);
                next.pods[pod] = Pod { phase: Voting, cluster: 3, has_write };
            }
            Step::Publish(pod) if is(pod, Voting) && has_quorum(pod) => {
                let has_write = state.voters(state.pods[pod].cluster).any(|it| it.has_write);
                next.pods[pod] = Pod { phase: Published, has_write, ..state.pods[pod] };
            }
            Step::WriteRecord(pod) if is(pod, Published) => {
                let Pod { cluster, has_write, .. } = state.pods[pod];
                if self.has_record && (has_write || self.follows(Rule::RecordsBeforeItServes)) {
                    let is_taken = state.record.is_some_and(|other| other != cluster);
                    (has_write || !is_taken || !self.follows(Rule::FirstRecordWins))
                        .then_some(())?;
                    next.record = Some(cluster);
                }
                next.pods[pod].phase = Serving;
            }
            Step::Write(pod) if is(pod, Serving) && has_quorum(pod) => {
                next.is_written = true;
                for it in &mut next.pods {
                    it.has_write |= it.phase >= Voting && it.cluster == state.pods[pod].cluster;
                }
            }
            Step::LoseVolume(pod) if self.has_record => next.pods[pod] = Pod::default(),
            _ => return None,
        }
        Some(next)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always(ONE_STORE, |_, it: &State| {
                let lacks = |pod: &Pod| pod.phase == Phase::Serving && !pod.has_write;
                !(it.is_written && it.pods.iter().any(lacks))
            }),
            Property::sometimes("a founder is beside a cluster with a write", |_, it: &State| {
                it.pods[0].has_write && it.pods[1].phase == Phase::Quarantined
            }),
        ]
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::check::{fails, holds};

    #[test]
    fn a_cluster_is_founded_once() {
        holds("founding with a record", Founding { has_record: true, rule_off: None });
        holds("founding without a record", Founding { has_record: false, rule_off: None });
    }

    #[test]
    fn each_rule_is_needed() {
        use Rule::*;
        for rule in
            [RecordOutranksNew, RecordsBeforeItServes, FirstRecordWins, WaitsForOtherCluster]
        {
            let model = Founding { has_record: rule != WaitsForOtherCluster, rule_off: Some(rule) };
            fails(&format!("without {rule:?}"), model, ONE_STORE);
        }
    }
}
