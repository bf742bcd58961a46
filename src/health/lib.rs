//! A survey of a cluster: its members and their metrics, the health verdict, and its problems.
//!
//! `doctor`, the maintenance commands, the rehearsal and the console all use it.
//! `survey/` makes all calls. `verdict/` and `problems.rs` are pure functions of its results.

#![forbid(unsafe_code)]

mod access;
mod backup;
mod connections;
pub mod doctor;
mod error;
mod exposition;
mod id;
pub mod leader;
pub mod limits;
pub mod lock;
mod metrics;
mod problems;
mod process;
mod refusals;
mod roster;
mod survey;
mod target;
#[cfg(test)]
mod test_support;
mod traffic;
mod trends;
pub mod verdict;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use quorate_client::Endpoint;
use serde::Serialize;

pub use self::access::{Access, Mode, Peers};
pub use self::connections::{Connections, MetricsPage, Server};
pub use self::error::{Code, Error};
pub use self::id::Id;
pub use self::metrics::Metrics;
use self::problems::Problem;
pub use self::process::Process;
use self::process::Sameness;
pub use self::roster::Roster;
pub use self::survey::{Answering, overview, settled};
pub use self::target::{NoSurvey, Target, user_of_jwt};
use self::verdict::Health;

/// etcd's default. It does not report its setting.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(1);

#[derive(Serialize)]
pub struct Cluster {
    id: Id,
    /// Milliseconds of Unix time.
    time: u64,
    revision: i64,
    /// The leader that most members report.
    pub leader: Option<Id>,
    /// Sorted by name.
    pub members: Vec<Member>,
    alarms: BTreeSet<Alarm>,
    pub health: Health,
    /// The worst first.
    problems: Vec<Problem>,
    #[serde(skip)]
    endpoints: Vec<GivenEndpoint>,
    /// The bytes of all current keys and values, if they were counted.
    #[serde(skip)]
    live_bytes: Option<u64>,
    /// Whether the members were asked to probe their disks.
    #[serde(skip)]
    is_probed: bool,
    /// Whether later surveys could correct a gauge of etcd: see `traffic.rs`.
    #[serde(skip)]
    is_undecided: bool,
}

#[derive(PartialEq, Eq, PartialOrd, Ord, Debug, Serialize)]
struct Alarm {
    member: Id,
    alarm: String,
}

/// An endpoint that the user specified.
#[derive(Clone)]
struct GivenEndpoint {
    address: String,
    /// The member that responded at this address. If none did, the member that advertises the
    /// address.
    member: Option<Id>,
    answer: Result<View, Silence>,
    /// The name under which it lists itself. Servers that share an ID may differ in that.
    name: Option<String>,
    /// `None` unless its member was examined at another address.
    sameness: Option<Sameness>,
}

/// Why an endpoint did not identify itself.
#[derive(Clone)]
enum Silence {
    /// The endpoint is a learner, which does not accept logins.
    Learner,
    Failure(String),
}

/// The cluster ID and membership that a server reports.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct View {
    cluster: Id,
    /// Each member's ID, and whether it is a learner. `None` from a learner, which does not list
    /// members.
    members: Option<BTreeSet<(Id, bool)>>,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Member {
    pub id: Id,
    pub name: String,
    pub peer_urls: Vec<String>,
    pub client_urls: Vec<String>,
    pub learner: bool,
    pub state: State,
    /// Why `status` or `metrics` is missing.
    pub note: Option<String>,
    status: Option<Status>,
    metrics: Option<Metrics>,
    /// The endpoint at which the member responded.
    #[serde(skip)]
    pub endpoint: Option<Endpoint>,
    /// The view of the server at this member's address, even if that server is another member.
    #[serde(skip)]
    view: Option<View>,
    #[serde(skip)]
    server: Option<Server>,
    /// The longest time that it took to answer a call that needs no other member.
    #[serde(skip)]
    slowest: Duration,
    /// Whether its stored peer URL was dialled, and has answered for this cluster.
    #[serde(skip)]
    is_at_peer_url: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum State {
    Up,
    Down,
    /// The console cannot reach the member, but there is no evidence that it is down.
    Unknown,
}

#[derive(Default, Serialize)]
#[serde(rename_all = "camelCase")]
struct Status {
    version: String,
    term: u64,
    raft_index: u64,
    applied_index: u64,
    lag: u64,
    revision: i64,
    db_size: i64,
    db_size_in_use: i64,
    quota: Option<i64>,
    latency_ms: f64,
    errors: Vec<String>,
    #[serde(skip)]
    leader: Option<Id>,
    #[serde(skip)]
    is_downgrading: bool,
    /// The range of indexes that contains the entry that produced `revision`. It is a range because
    /// etcd does not read its status atomically.
    #[serde(skip)]
    revision_within: (u64, u64),
    #[serde(skip)]
    progress: Progress,
    /// Its raft index, if that has stayed below another member's after a linearizable call.
    #[serde(skip)]
    stays_at: Option<u64>,
    /// The peer URLs in its own member list.
    #[serde(skip)]
    peer_urls: Option<BTreeSet<String>>,
}

/// Whether a member has applied everything that was committed when it was queried.
#[derive(Default)]
enum Progress {
    #[default]
    NotAsked,
    CaughtUp,
    Behind(String),
}

impl Cluster {
    /// Computes the leader, revision, alarms, lags, health and problems from the members and
    /// endpoints.
    fn judge(&mut self) {
        let own = Vec::from_iter(self.inside().map(|(_, status)| status));
        let committed = own.iter().map(|status| status.raft_index).max().unwrap_or(0);
        let votes = |status: &Status| own.iter().filter(|it| it.leader == status.leader).count();
        let led = own.iter().filter(|status| status.leader.is_some());
        let leader = led.max_by_key(|it| (votes(it), it.term)).and_then(|status| status.leader);
        let revision = own.iter().map(|status| status.revision).max().unwrap_or(0);
        let errors = own.iter().flat_map(|status| &status.errors);
        self.alarms = errors.filter_map(|error| Alarm::parse(error)).collect();
        (self.leader, self.revision) = (leader, revision);
        for status in self.members.iter_mut().filter_map(|member| member.status.as_mut()) {
            status.lag = committed.saturating_sub(status.applied_index);
        }
        let (health, mut found) = verdict::judge(self);
        found.extend(problems::of(self));
        found.sort_by_key(|problem| problem.severity);
        problems::compact_once(&mut found);
        (self.health, self.problems) = (health, found);
    }

    /// Returns the view that every member should report.
    fn view(&self) -> View {
        let members = self.members.iter().map(|member| (member.id, member.learner));
        View { cluster: self.id, members: Some(members.collect()) }
    }

    fn agrees_with(&self, view: &View) -> bool {
        view.cluster == self.id && (view.members.is_none() || *view == self.view())
    }

    /// Yields the members that respond and agree with this cluster's ID and member list.
    fn inside(&self) -> impl Iterator<Item = (&Member, &Status)> + Clone {
        let agreeing = |it: &&Member| it.view.as_ref().is_some_and(|view| self.agrees_with(view));
        self.members.iter().filter(agreeing).filter_map(|it| Some((it, it.status.as_ref()?)))
    }

    pub fn member(&self, id: Id) -> Option<&Member> {
        self.members.iter().find(|member| member.id == id)
    }

    fn name_of(&self, id: Id) -> String {
        self.member(id).map_or_else(|| format!("member {id}"), Member::called)
    }

    /// Returns a sentence for each member that is receiving a snapshot, with its progress.
    pub fn transfers(&self) -> Vec<String> {
        let mut by_receiver = BTreeMap::new();
        for member in &self.members {
            for transfer in member.metrics.iter().flat_map(|it| &it.signs.transfers) {
                by_receiver.insert(transfer.to.unwrap_or(member.id), transfer);
            }
        }
        let describe = |(id, transfer): (Id, &metrics::Transfer)| {
            let percent = (100.0 * transfer.bytes / transfer.size).floor().min(99.0);
            let (name, size) = (self.name_of(id), transfer.size / problems::MIB);
            format!("{name} has {percent} % of a snapshot of {size:.0} MiB")
        };
        by_receiver.into_iter().map(describe).collect()
    }

    /// Returns each name that several members have, with their IDs.
    pub fn shared_names(&self) -> Vec<(&str, String)> {
        let namesakes = self.members.chunk_by(|a, b| a.name == b.name);
        let shared = namesakes.filter(|all| all.len() > 1 && !all[0].name.is_empty());
        let ids =
            |all: &[Member]| Vec::from_iter(all.iter().map(|it| it.id.to_string())).join(", ");
        shared.map(|all| (all[0].name.as_str(), ids(all))).collect()
    }

    /// Returns the shortest election timeout that a member reports.
    fn election_timeout(&self) -> Option<Duration> {
        self.inside().filter_map(|(member, _)| member.metrics.as_ref()?.signs.election).min()
    }

    fn slow_members(&self) -> impl Iterator<Item = &Member> {
        let limit = self.election_timeout().unwrap_or(ELECTION_TIMEOUT);
        self.inside().map(|(member, _)| member).filter(move |member| member.slowest > limit)
    }

    pub fn voters(&self) -> impl Iterator<Item = &Member> {
        self.members.iter().filter(|member| !member.learner)
    }

    pub fn quorum(&self) -> usize {
        self.voters().count() / 2 + 1
    }

    /// Major and minor version, such as `3.5`.
    pub fn version(&self) -> Option<&str> {
        let metrics = self.inside().filter_map(|(member, _)| member.metrics.as_ref());
        let versions = metrics.filter_map(|metrics| metrics.signs.cluster_version.as_deref());
        versions.max().filter(|version| *version != "3.0")
    }
}

impl Member {
    pub fn called(&self) -> String {
        if self.name.is_empty() { format!("Member {}", self.id) } else { self.name.clone() }
    }

    /// Returns the program and its release, such as `etcd 3.5.18`.
    pub fn program(&self) -> Option<String> {
        let version = &self.status.as_ref()?.version;
        match &self.metrics {
            Some(Metrics { product: "quorate", signs, .. }) => Some(format!(
                "Quorate {}",
                signs.release.as_deref().unwrap_or("of an unknown release")
            )),
            // Without metrics, a later version could be etcd or Quorate, because all Quorate
            // releases report one.
            None if !["3.4.", "3.5.", "3.6."].iter().any(|old| version.starts_with(old)) => None,
            _ => Some(format!("etcd {version}")),
        }
    }

    /// The version of etcd whose API it serves, such as `3.5.18`.
    pub fn api_version(&self) -> Option<&str> {
        Some(&self.status.as_ref()?.version)
    }

    pub fn runs_quorate(&self) -> bool {
        self.metrics.as_ref().is_some_and(|metrics| metrics.product == "quorate")
    }

    fn waits_for_space(&self) -> bool {
        self.metrics.as_ref().and_then(|it| it.signs.disk).is_some_and(|disk| disk.is_waiting)
    }

    /// Whether it runs with `--hold-cluster-version`.
    pub fn holds_version(&self) -> bool {
        self.metrics.as_ref().is_some_and(|metrics| metrics.signs.holds_version)
    }

    pub fn process(&self) -> Process {
        Process::of(self.metrics.as_ref())
    }

    /// Returns `None` if the member does not report them.
    fn configured_peer_urls(&self) -> Option<&[String]> {
        Some(&self.metrics.as_ref()?.signs.configured_peer_urls[..]).filter(|it| !it.is_empty())
    }

    /// Returns the start time of the member's process, in Unix seconds.
    pub fn start_time(&self) -> Option<f64> {
        self.metrics.as_ref()?.gauges.get("startTime").copied()
    }
}

impl Alarm {
    /// Parses an error from a status response, such as `memberID:7 alarm:NOSPACE`. The `Alarm` RPC
    /// is avoided, because it goes through raft.
    fn parse(error: &str) -> Option<Self> {
        let field = |name| error.split_ascii_whitespace().find_map(|word| word.strip_prefix(name));
        let member = field("memberID:").map_or(Ok(0), str::parse).ok()?;
        Some(Alarm { member: Id(member), alarm: field("alarm:")?.to_owned() })
    }
}

/// Parsers for tests/faults/fuzz.
#[doc(hidden)]
pub mod fuzzing {
    /// Reads a page of metrics as the console does, and returns what the browser would get.
    pub fn metrics(text: &str) -> String {
        serde_json::json!(crate::Metrics::read(text)).to_string()
    }
}
