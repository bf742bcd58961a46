//! The results of the steps, and the verdict that follows from them.

use std::collections::BTreeMap;
use std::error::Error;

use quorate_flags::number::size;
use serde::Serialize;
use serde_json::{Value, json};

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "camelCase")]
pub enum Step {
    Cluster,
    Settings,
    Files,
    Data,
    V2Keys,
    Traffic,
    Hash,
    Cost,
    WayBack,
}

impl Step {
    fn title(self) -> &'static str {
        match self {
            Step::Cluster => "Cluster",
            Step::Settings => "Settings",
            Step::Files => "Files",
            Step::Data => "Data",
            Step::V2Keys => "v2 keys",
            Step::Traffic => "Traffic",
            Step::Hash => "Hash",
            Step::Cost => "Cost",
            Step::WayBack => "Way back",
        }
    }
}

/// A step's status, ordered from best to worst.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Status {
    Passed,
    NotMade,
    Failed,
}

#[derive(PartialEq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Verdict {
    Passed,
    Incomplete,
    Failed,
}

/// Why a step has not passed.
#[derive(Clone, Debug)]
pub struct Stop {
    pub status: Status,
    pub reason: String,
}

pub fn failed(reason: impl Into<String>) -> Stop {
    Stop { status: Status::Failed, reason: reason.into() }
}

pub fn not_made(reason: impl Into<String>) -> Stop {
    Stop { status: Status::NotMade, reason: reason.into() }
}

impl Stop {
    pub fn within(self, place: impl std::fmt::Display) -> Self {
        Stop { reason: format!("{place}: {}", self.reason), ..self }
    }

    /// Downgrades the status to "not made", for an error that is not Quorate's fault, such as a
    /// file that this user cannot read.
    pub fn into_not_made(self) -> Self {
        not_made(self.reason)
    }
}

impl<E: Error> From<E> for Stop {
    fn from(error: E) -> Self {
        let mut reason = error.to_string();
        for cause in std::iter::successors(error.source(), |&cause| cause.source()) {
            if !reason.contains(&cause.to_string()) {
                reason += &format!(": {cause}");
            }
        }
        failed(reason)
    }
}

#[derive(Serialize)]
struct Outcome {
    status: Status,
    text: String,
}

/// The resources that a server needs for this data.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Cost {
    pub server: &'static str,
    /// Resident memory, mapped files included.
    pub memory_bytes: Option<u64>,
    pub database_bytes: u64,
    pub start_seconds: Option<f64>,
}

#[derive(Serialize)]
pub struct Report {
    steps: BTreeMap<Step, Outcome>,
    pub cost: Vec<Cost>,
    /// The warnings that the member would log at startup, and one about its disk.
    pub warnings: Vec<String>,
    /// The documented differences from etcd that affect this cluster.
    pub differences: Vec<String>,
    /// What changes for the clients of this etcd release.
    pub clients: Vec<String>,
}

impl Report {
    pub fn new(with_hash: bool) -> Self {
        use Step::{Cluster, Data, Files, Hash, Settings, Traffic, V2Keys, WayBack};
        let steps =
            [Cluster, Settings, Files, Data, V2Keys, Traffic, Step::Cost, WayBack].into_iter();
        let pending = |step| {
            (
                step,
                Outcome { status: Status::NotMade, text: "an earlier step has not passed".into() },
            )
        };
        let steps = steps.chain(with_hash.then_some(Hash)).map(pending).collect();
        Report {
            steps,
            cost: Vec::new(),
            warnings: Vec::new(),
            differences: Vec::new(),
            clients: Vec::new(),
        }
    }

    /// Records the result of a step. `Ok` holds a description of what the step has proved.
    pub fn record(&mut self, step: Step, result: Result<String, Stop>) {
        let outcome = match result {
            Ok(text) => Outcome { status: Status::Passed, text },
            Err(Stop { status, reason }) => Outcome { status, text: reason },
        };
        self.steps.insert(step, outcome);
    }

    pub fn has_failed(&self, step: Step) -> bool {
        self.steps[&step].status == Status::Failed
    }

    pub fn verdict(&self) -> Verdict {
        match self.steps.values().map(|outcome| outcome.status).max() {
            Some(Status::Passed) => Verdict::Passed,
            Some(Status::Failed) => Verdict::Failed,
            _ => Verdict::Incomplete,
        }
    }

    pub fn json(&self) -> Value {
        let mut json = json!(self);
        json["verdict"] = json!(self.verdict());
        json
    }

    pub fn lines(&self) -> Vec<String> {
        let mut lines = Vec::new();
        for (step, Outcome { status, text }) in &self.steps {
            let status = match status {
                Status::Passed => "passed",
                Status::NotMade => "NOT MADE",
                Status::Failed => "FAILED",
            };
            lines.push(format!("{:<10}{status:<10}{text}", step.title()));
        }
        let row = |[server, memory, database, start]: [&str; 4]| {
            format!("{server:<26}{memory:>10}{database:>10}{start:>10}")
        };
        if !self.cost.is_empty() {
            lines.extend([String::new(), row(["", "memory", "database", "start"])]);
        }
        for cost in &self.cost {
            let memory = cost.memory_bytes.map_or("-".to_owned(), size);
            let start = cost.start_seconds.map_or("-".to_owned(), |time| format!("{time:.1} s"));
            lines.push(row([cost.server, &memory, &size(cost.database_bytes), &start]));
        }
        for (heading, items) in [
            ("Warnings:", &self.warnings),
            (
                "Warnings for the clients of this etcd (docs/operations/migration.md has all):",
                &self.clients,
            ),
            (
                "Differences that touch this cluster (docs/differences.md has all):",
                &self.differences,
            ),
        ] {
            if !items.is_empty() {
                lines.extend([String::new(), heading.to_owned()]);
                lines.extend(items.iter().map(|item| format!("- {item}")));
            }
        }
        let verdict = match self.verdict() {
            Verdict::Passed => "PASSED. You can swap one member (docs/operations/migration.md).",
            Verdict::Incomplete => "INCOMPLETE. No step failed, but some were not made.",
            Verdict::Failed => "FAILED. Do not swap a member yet.",
        };
        lines.extend([String::new(), format!("Verdict: {verdict}")]);
        lines
    }
}
