//! The overview of a cluster: members, figures and problems.
//!
//! The page polls it, so it makes no call that goes through raft. Such a call would fill the raft
//! log, and fail without a quorum.

pub mod doctor;
mod exposition;
pub mod leader;
mod metrics;
mod problems;
mod roster;
mod top;
mod trends;

use std::collections::BTreeSet;
use std::time::{Instant, SystemTime, UNIX_EPOCH};

use futures_util::future::join_all;
use quorate_client::methods;
use quorate_proto::etcdserverpb as pb;
use serde::Serialize;
use tokio::time::timeout;

use self::metrics::Certificate;
pub use self::metrics::Metrics;
use self::problems::Problem;
use self::roster::{Listed, Roster};
pub use self::top::top;
use crate::connections::Server;
use crate::error::{Code, Error};
use crate::host::{Mode, Visitor};
use crate::json::Id;

#[derive(Serialize)]
pub struct Cluster {
    id: Id,
    /// Milliseconds of Unix time.
    time: u64,
    revision: i64,
    leader: Option<Id>,
    members: Vec<Member>,
    alarms: BTreeSet<Alarm>,
    problems: Vec<Problem>,
}

#[derive(PartialEq, Eq, PartialOrd, Ord, Debug, Serialize)]
struct Alarm {
    member: Id,
    alarm: String,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct Member {
    id: Id,
    name: String,
    peer_urls: Vec<String>,
    client_urls: Vec<String>,
    learner: bool,
    state: State,
    /// Why `status` or `metrics` is missing.
    note: Option<String>,
    status: Option<Status>,
    metrics: Option<Metrics>,
}

#[derive(Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
enum State {
    Up,
    Down,
    /// This console cannot ask it, and nothing says that it is down.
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
}

pub async fn overview(visitor: &Visitor) -> Result<Cluster, Error> {
    Ok(survey_all(visitor, &Roster::read(visitor).await?).await)
}

/// Asks every member. The result lists them in the order of `roster`.
async fn survey_all(visitor: &Visitor, roster: &Roster) -> Cluster {
    let mut members = join_all(roster.members.iter().map(|listed| survey(visitor, listed))).await;
    let statuses = || members.iter().filter_map(|member| member.status.as_ref());
    let committed = statuses().map(|status| status.raft_index).max().unwrap_or(0);
    let revision = statuses().map(|status| status.revision).max().unwrap_or(0);
    let led = statuses().filter(|status| status.leader.is_some());
    let leader = led.max_by_key(|status| status.term).and_then(|status| status.leader);
    let errors = statuses().flat_map(|status| &status.errors);
    let alarms = errors.filter_map(|error| Alarm::parse(error)).collect();
    for status in members.iter_mut().filter_map(|member| member.status.as_mut()) {
        status.lag = committed.saturating_sub(status.applied_index);
    }
    judge_by_peers(&mut members);
    let time = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_millis() as u64;
    let (id, problems) = (Id(roster.cluster), Vec::new());
    let cluster = Cluster { id, time, revision, leader, members, alarms, problems };
    Cluster { problems: problems::of(&cluster), ..cluster }
}

async fn survey(visitor: &Visitor, listed: &Listed) -> Member {
    let mut member = Member {
        id: Id(listed.member.id),
        name: listed.member.name.clone(),
        peer_urls: listed.member.peer_ur_ls.clone(),
        client_urls: listed.member.client_ur_ls.clone(),
        learner: listed.member.is_learner,
        state: State::Up,
        note: None,
        status: None,
        metrics: None,
    };
    let started = Instant::now();
    let asked = listed.ask(
        visitor,
        |server| server.client.call(methods::STATUS, &pb::StatusRequest {}),
        |status| status.header,
    );
    let (reply, server) = match asked.await {
        Ok(answer) => answer,
        Err(error) => {
            let state = if error.code == Code::Unavailable { State::Down } else { State::Unknown };
            return Member {
                state,
                note: Some(with_advice(error.message, visitor.mode)),
                ..member
            };
        }
    };
    let latency_ms = started.elapsed().as_secs_f64() * 1000.0;
    // Only now: the member has accepted the visitor's credentials.
    match scrape(visitor, server, member.id).await {
        Ok(metrics) => member.metrics = Some(metrics),
        Err(why) => member.note = Some(format!("its metrics cannot be read: {why}")),
    }
    let quota = member.metrics.as_ref().and_then(|metrics| metrics.signs.quota);
    member.status = Some(Status {
        version: reply.version,
        term: reply.raft_term,
        raft_index: reply.raft_index,
        applied_index: reply.raft_applied_index,
        lag: 0,
        revision: reply.header.map_or(0, |header| header.revision),
        db_size: reply.db_size,
        db_size_in_use: reply.db_size_in_use,
        // Before 3.6, a status has no quota.
        quota: Some(reply.db_size_quota).filter(|quota| *quota > 0).or(quota.map(|it| it as i64)),
        latency_ms,
        errors: reply.errors,
        leader: Id::some(reply.leader),
        is_downgrading: reply.downgrade_info.is_some_and(|info| info.enabled),
    });
    member
}

/// A member has no `--cacert` for its calls to the others.
fn with_advice(failure: String, mode: Mode) -> String {
    if mode == Mode::Member && failure.contains("signed by unknown authority") {
        "its certificate is from an unknown CA. Set SSL_CERT_FILE to the CA's file for the member \
         that serves this page, or run `quorate console --cacert FILE`"
            .to_owned()
    } else {
        failure
    }
}

async fn scrape(visitor: &Visitor, server: &Server, id: Id) -> Result<Metrics, String> {
    let text = timeout(visitor.patience, server.metrics.read()).await;
    let mut metrics = Metrics::read(&text.map_err(|_| "no answer in time")??);
    if metrics.signs.member != Some(id) {
        return Err("the page at its address is that of a proxy, or of another server".to_owned());
    }
    // etcd has no metric for it.
    if metrics.certificates.is_empty()
        && let Some(expires) = server.client.certificate().and_then(|der| expiry(&der))
    {
        let (side, r#use) = ("client".to_owned(), "server".to_owned());
        metrics.certificates.push(Certificate { side, r#use, expires: expires as f64 });
    }
    Ok(metrics)
}

/// The end of a certificate's validity, in seconds of Unix time.
fn expiry(der: &[u8]) -> Option<i64> {
    Some(x509_parser::parse_x509_certificate(der).ok()?.1.validity().not_after.timestamp())
}

/// Whether a member that does not answer the console runs: its peers know better.
fn judge_by_peers(members: &mut [Member]) {
    let witnesses: Vec<_> = members.iter().filter_map(|member| member.metrics.as_ref()).collect();
    if witnesses.is_empty() {
        return;
    }
    let connected: Vec<Id> =
        witnesses.iter().flat_map(|metrics| metrics.signs.connected.iter().copied()).collect();
    for member in members.iter_mut().filter(|member| member.state != State::Up) {
        let note = member.note.take().unwrap_or_default();
        (member.state, member.note) = match (connected.contains(&member.id), member.state) {
            (true, _) => {
                (State::Unknown, Some(format!("it is connected to its peers, but {note}")))
            }
            (false, State::Down) => (State::Down, Some(note)),
            (false, _) => {
                (State::Down, Some("no member that answers is connected to it".to_owned()))
            }
        };
    }
}

impl Alarm {
    /// Reads an error of a status, such as `memberID:7 alarm:NOSPACE`. The call `Alarm` would go through raft.
    fn parse(error: &str) -> Option<Self> {
        let field = |name| error.split_ascii_whitespace().find_map(|word| word.strip_prefix(name));
        let member = field("memberID:").map_or(Ok(0), str::parse).ok()?;
        Some(Alarm { member: Id(member), alarm: field("alarm:")?.to_owned() })
    }
}
