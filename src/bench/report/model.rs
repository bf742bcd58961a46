//! The data model of a report. Apart from the errors of members, it names no host, path or key.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// The schema version. It increases when a field changes its meaning or is removed, but not when
/// one is added.
pub const SCHEMA: u32 = 2;

#[derive(Serialize, Deserialize, Clone, PartialEq, Default, Debug)]
pub struct Report {
    pub schema: u32,
    /// The version of the program that made the measurements.
    pub version: String,
    /// Whether the program was compiled with optimisation. Otherwise the results are meaningless.
    pub optimised: bool,
    /// The start, in RFC 3339.
    pub started: String,
    pub elapsed_s: f64,
    pub machine: Machine,
    pub workload: Workload,
    pub runs: Vec<Run>,
    /// The recommendation, as a sentence.
    pub verdict: String,
}

/// The machine in general terms.
#[derive(Serialize, Deserialize, Clone, PartialEq, Default, Debug)]
pub struct Machine {
    /// CPUs that this program may use.
    pub cores: u64,
    pub memory_bytes: u64,
    /// The kernel's name and release.
    pub kernel: String,
    pub architecture: String,
    /// Kind of the file system that held the data, such as ext4.
    pub file_system: String,
}

/// The store and the load.
#[derive(Serialize, Deserialize, Clone, PartialEq, Default, Debug)]
pub struct Workload {
    pub source: String,
    pub keys: u64,
    /// The bytes of the keys and their current values.
    pub bytes: u64,
    /// The number of keys in the large list.
    pub listed_keys: u64,
    pub clients: u32,
    pub rounds: u32,
    /// The number of writes in each round.
    pub writes: u64,
    pub seed: u64,
}

/// The results of one server.
#[derive(Serialize, Deserialize, Clone, PartialEq, Default, Debug)]
pub struct Run {
    pub name: String,
    /// The flags that select the engine, or `None` if the server is there only for comparison.
    pub setting: Option<String>,
    /// The version that another server than this program reports.
    pub version: Option<String>,
    /// Why the server has failed. It has no figures then.
    pub error: Option<String>,
    /// A value for each round: per second, in seconds, or in bytes.
    pub figures: BTreeMap<Metric, Vec<f64>>,
}

#[derive(Serialize, Deserialize, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
#[serde(rename_all = "kebab-case")]
pub enum Metric {
    Writes,
    WriteP99,
    WriteCpu,
    Reads,
    ReadP99,
    List,
    Compaction,
    Restart,
    Anonymous,
    Resident,
    Disk,
}

use Metric::*;

impl Metric {
    pub const ALL: [Metric; 11] = [
        Writes, WriteP99, WriteCpu, Reads, ReadP99, List, Compaction, Restart, Anonymous, Resident,
        Disk,
    ];

    /// The title of its row, the factor that converts a value to the title's unit, and its name in
    /// a sentence.
    fn words(self) -> (&'static str, f64, &'static str) {
        const MIB: f64 = 1.0 / (1 << 20) as f64;
        match self {
            Writes => ("1000 writes/s", 1e-3, "writes"),
            WriteP99 => ("write p99, ms", 1e3, "write latency"),
            WriteCpu => ("CPU per write, µs", 1e6, "CPU per write"),
            Reads => ("1000 reads/s", 1e-3, "reads"),
            ReadP99 => ("read p99, ms", 1e3, "read latency"),
            List => ("large list, ms", 1e3, "large lists"),
            Compaction => ("compaction, ms", 1e3, "compactions"),
            Restart => ("restart, ms", 1e3, "restarts"),
            Anonymous => ("own memory, MiB", MIB, "memory"),
            Resident => ("peak RSS, MiB", MIB, "resident memory"),
            Disk => ("dbSize, MiB", MIB, "disk space"),
        }
    }

    pub fn title(self) -> &'static str {
        self.words().0
    }

    /// Converts a value to the unit of the title.
    pub fn scaled(self, value: f64) -> f64 {
        value * self.words().1
    }

    pub fn noun(self) -> &'static str {
        self.words().2
    }

    /// Whether more is better.
    pub fn is_rate(self) -> bool {
        matches!(self, Writes | Reads)
    }

    /// The least difference that an operator would notice, whatever the ratio.
    pub fn least_felt(self) -> f64 {
        match self {
            Writes | Reads | WriteCpu => 0.0,
            WriteP99 | ReadP99 => 0.001,
            List => 0.02,
            Compaction | Restart => 0.2,
            Anonymous | Resident | Disk => f64::from(32 << 20),
        }
    }
}

/// Returns 0 for no values.
pub fn median(values: &[f64]) -> f64 {
    let mut sorted = values.to_vec();
    sorted.sort_by(f64::total_cmp);
    match sorted.len() {
        0 => 0.0,
        count => sorted[(count - 1) / 2].midpoint(sorted[count / 2]),
    }
}

/// The least and the greatest value.
pub fn extremes(values: &[f64]) -> (f64, f64) {
    values.iter().fold((f64::MAX, 0.0), |(least, most), it| (least.min(*it), most.max(*it)))
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    /// A report of eight engines, of which the second has failed.
    pub(crate) fn report() -> Report {
        let run = |number: u32| Run {
            name: format!("<engine{number}>"),
            setting: Some(format!("--engine=e{number}")),
            version: None,
            error: None,
            figures: Metric::ALL
                .map(|it| {
                    (
                        it,
                        [90.0, 100.0, 106.0].map(|x| x * f64::from(number) / it.scaled(1.0)).into(),
                    )
                })
                .into(),
        };
        let mut runs = Vec::from_iter((1..=8).map(run));
        runs[1] = Run { error: Some("a <key> is gone".into()), figures: [].into(), ..run(2) };
        Report { schema: SCHEMA, verdict: "Keep it.".into(), runs, ..Report::default() }
    }
}
