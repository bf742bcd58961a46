//! Collects each member's status, member list and metrics, and checks that the member keeps up.
//!
//! The console polls the survey, so no call writes to the raft log, and each call times out without
//! a quorum.

mod identity;
mod latency;

use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use futures_util::future::{join_all, select_ok};
use quorate_client::methods;
use quorate_proto::{PROBE_DISKS, etcdserverpb as pb, quoratepb};
use tokio::time::{sleep, timeout};

pub use self::latency::Answering;
use crate::Id;
use crate::access::{Access, Mode};
use crate::connections::{MetricsPage, Server};
use crate::doctor::GRACE;
use crate::error::{Code, Error};
use crate::metrics::Certificate;
use crate::roster::{Listed, Roster, in_time, view_of};
use crate::traffic::Traffic;
use crate::{Cluster, Member, Metrics, Progress, State, Status, View};

/// The pause before a survey is repeated.
const SETTLE_PAUSE: Duration = Duration::from_millis(500);
const MEASURING_MAX: Duration = Duration::from_secs(15);
const LEARNER_POLL: Duration = Duration::from_millis(100);

pub async fn overview(access: &Access) -> Result<Cluster, Error> {
    Ok(settled(access, SETTLE_PAUSE).await?.1)
}

/// Repeats the survey for up to `grace` while members disagree. Members are not queried at the same
/// instant, so an election or a restart briefly looks like a disagreement. A caller that
/// grants the full [`GRACE`] also waits until a doubtful gauge of etcd is confirmed or corrected.
pub async fn settled(access: &Access, grace: Duration) -> Result<(Roster, Cluster), Error> {
    let (mut roster, mut cluster) = after(access, &Answering::default(), Duration::ZERO).await?;
    // A first call may be slow because it connects and logs in. So one slow answer only starts a
    // watch, which the next ends. The first survey may also have seen just the end of a stall, or
    // a pause between two, so a full grace includes a second one.
    let (first_end, was_slow) = (Instant::now(), cluster.slow_members().next().is_some());
    loop {
        let waited = first_end.elapsed();
        let is_measuring = grace >= GRACE
            && (waited < SETTLE_PAUSE || cluster.is_undecided && waited < MEASURING_MAX);
        let is_doubtful = was_slow || cluster.health.may_be_momentary();
        if !is_measuring && (!is_doubtful || waited >= grace) {
            return Ok((roster, cluster));
        }
        (roster, cluster) = after(access, &Answering::of(&cluster), SETTLE_PAUSE).await?;
        if cluster.slow_members().next().is_some() {
            return Ok((roster, cluster));
        }
    }
}

/// Surveys the cluster once, after `pause`. The answers of `earlier` are timed from now on.
pub(crate) async fn after(
    access: &Access,
    earlier: &Answering,
    pause: Duration,
) -> Result<(Roster, Cluster), Error> {
    let work = async {
        sleep(pause).await;
        let roster = Roster::read(access).await?;
        let cluster = survey(access, &roster).await;
        Ok::<_, Error>((roster, cluster))
    };
    let (found, times) = earlier.timed_during(access, work).await;
    let (roster, mut cluster) = found?;
    for member in &mut cluster.members {
        let own = times.iter().filter(|(id, _)| *id == member.id);
        member.slowest = own.map(|(_, time)| *time).fold(member.slowest, Duration::max);
    }
    cluster.judge();
    Ok((roster, cluster))
}

/// The result lists the members in the order of `roster`, and is not judged yet.
async fn survey(access: &Access, roster: &Roster) -> Cluster {
    let found = join_all(roster.members.iter().map(|listed| find(access, listed))).await;
    let statuses = found.iter().filter_map(|it| it.member.status.as_ref());
    let committed = statuses.map(|status| status.raft_index).max().unwrap_or(0);
    let mut members = Vec::from_iter(found.into_iter().map(|it| it.member));
    let learners = members.iter_mut().filter(|it| it.learner);
    join_all(learners.map(|learner| wait_for_learner(access, learner, committed))).await;
    let is_undecided = match &access.peers {
        Ok(peers) => judge_links(&mut members, &mut peers.connections.traffic.lock()),
        Err(_) => judge_links(&mut members, &mut Traffic::default()),
    };
    let mut cluster = Cluster {
        id: Id(roster.cluster),
        time: SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_millis() as u64,
        revision: 0,
        leader: None,
        members,
        alarms: Default::default(),
        health: Default::default(),
        problems: Vec::new(),
        endpoints: roster.endpoints.clone(),
        live_bytes: None,
        is_probed: access.peers.as_ref().is_ok_and(|peers| {
            peers.connections.dialer().options().headers.contains_key(PROBE_DISKS)
        }),
        is_undecided,
    };
    identity::examine(access, &mut cluster).await;
    cluster
}

struct Found {
    member: Member,
    /// Whether a response came from another member, as can happen behind a load balancer.
    is_misdirected: bool,
}

async fn find(access: &Access, listed: &Listed) -> Found {
    let found = examine(access, listed, listed.servers.as_deref()).await;
    if !found.is_misdirected || listed.fallback.is_empty() {
        return found;
    }
    let direct = examine(access, listed, Ok(&listed.fallback)).await;
    if direct.member.status.is_some() { direct } else { found }
}

/// Why a server did not respond as the expected member.
enum Miss {
    Failed(Error),
    Other(pb::ResponseHeader),
}

impl From<Error> for Miss {
    fn from(error: Error) -> Self {
        Miss::Failed(error)
    }
}

fn check_sender(id: Id, header: Option<pb::ResponseHeader>) -> Result<(), Miss> {
    let header = header.unwrap_or_default();
    if header.member_id == id.0 { Ok(()) } else { Err(Miss::Other(header)) }
}

async fn status(access: &Access, server: &Server, id: Id) -> Result<pb::StatusResponse, Miss> {
    let reply = in_time(access, server.client.call(methods::STATUS, &pb::StatusRequest {})).await?;
    check_sender(id, reply.header)?;
    Ok(reply)
}

async fn examine(access: &Access, listed: &Listed, servers: Result<&[Server], &Error>) -> Found {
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
        endpoint: None,
        view: None,
        server: None,
        slowest: listed.took,
        is_at_peer_url: false,
    };
    let asked = match servers {
        Ok(servers) => ask(access, servers, &mut member).await,
        Err(error) => Err(Miss::Failed(error.clone())),
    };
    let is_misdirected = match asked {
        Ok(is_misdirected) => is_misdirected,
        Err(Miss::Other(header)) => {
            member.view = Some(View { cluster: Id(header.cluster_id), members: None });
            member.state = State::Unknown;
            member.note = Some("another server answers at its address".to_owned());
            true
        }
        Err(Miss::Failed(error)) => {
            let is_down = error.code == Code::Unavailable;
            member.state = if is_down { State::Down } else { State::Unknown };
            member.note = Some(with_advice(error.message, access.mode));
            false
        }
    };
    Found { member, is_misdirected }
}

/// Fills in `member` from the first of `servers` that responds with its ID. Returns whether its
/// metrics came from a different server.
async fn ask<'a>(
    access: &Access,
    servers: &'a [Server],
    member: &mut Member,
) -> Result<bool, Miss> {
    let id = member.id;
    let first = |server: &'a Server| {
        Box::pin(async move { status(access, server, id).await.map(|reply| (reply, server)) })
    };
    let began = Instant::now();
    let ((before, server), _) = select_ok(Vec::from_iter(servers.iter().map(first))).await?;
    let started = Instant::now();
    let reply = status(access, server, id).await?;
    let replied = Instant::now();
    let after = status(access, server, id).await?;
    let latency_ms = (replied - started).as_secs_f64() * 1000.0;
    let times = [started - began, replied - started, replied.elapsed()];
    member.slowest = times.into_iter().fold(member.slowest, Duration::max);
    // The metrics are read only after the member has accepted the user's credentials.
    let (proved, metrics) =
        tokio::join!(prove(access, server, id, &after), scrape(access, server, id));
    let (progress, list) = proved?;
    let is_misdirected = matches!(metrics, Err(NoMetrics::OtherServer));
    match metrics {
        Ok(metrics) => member.metrics = Some(metrics),
        Err(why) => member.note = Some(format!("its metrics cannot be read: {why}")),
    }
    let header = reply.header.unwrap_or_default();
    // A member that lags may not have applied a `member update` yet.
    let current = list.as_ref().filter(|_| matches!(progress, Progress::CaughtUp));
    let peer_urls = current.map(|all| all.iter().flat_map(|it| it.peer_ur_ls.clone()).collect());
    let quota = member.metrics.as_ref().and_then(|metrics| metrics.signs.quota);
    member.endpoint = server.client.endpoints().next().cloned();
    member.server = Some(server.clone());
    member.view = Some(view_of(header, list.as_deref()));
    member.status = Some(Status {
        version: reply.version,
        term: reply.raft_term,
        raft_index: reply.raft_index,
        applied_index: reply.raft_applied_index,
        lag: 0,
        revision: header.revision,
        db_size: reply.db_size,
        db_size_in_use: reply.db_size_in_use,
        // Before 3.6, a status has no quota.
        quota: Some(reply.db_size_quota).filter(|quota| *quota > 0).or(quota.map(|it| it as i64)),
        latency_ms,
        errors: reply.errors,
        leader: Id::some(reply.leader),
        is_downgrading: reply.downgrade_info.is_some_and(|info| info.enabled),
        revision_within: (
            before.raft_applied_index,
            after.raft_index.max(after.raft_applied_index),
        ),
        progress,
        stays_at: None,
        peer_urls,
    });
    Ok(is_misdirected)
}

/// Checks that a voter has caught up with a linearizable call, which it answers only after applying
/// everything that a quorum has committed. Also returns its member list.
async fn prove(
    access: &Access,
    server: &Server,
    id: Id,
    status: &pb::StatusResponse,
) -> Result<(Progress, Option<Vec<pb::Member>>), Miss> {
    if status.is_learner {
        return Ok((Progress::NotAsked, None));
    }
    let list = |linearizable| async move {
        let request = pb::MemberListRequest { linearizable };
        let reply = in_time(access, server.client.call(methods::MEMBER_LIST, &request)).await?;
        check_sender(id, reply.header).map(|()| reply.members)
    };
    let progress = if status.leader == 0 {
        Progress::NotAsked
    } else if status.version.starts_with("3.4.") {
        // In etcd 3.4 the member list is never linearizable, so a range is used. A permission error
        // also proves progress, because that check follows the read index.
        let request =
            pb::RangeRequest { key: "health".into(), count_only: true, ..Default::default() };
        match in_time(access, server.client.call(methods::RANGE, &request)).await {
            Ok(reply) => check_sender(id, reply.header).map(|()| Progress::CaughtUp)?,
            Err(Error { code: Code::Denied | Code::Login, .. }) => Progress::CaughtUp,
            Err(error) => Progress::Behind(error.message),
        }
    } else {
        match list(true).await {
            Ok(members) => return Ok((Progress::CaughtUp, Some(members))),
            Err(Miss::Failed(error)) => Progress::Behind(error.message),
            Err(other) => return Err(other),
        }
    };
    Ok((progress, Some(list(false).await?)))
}

/// Waits for a learner to apply up to the others' commit index, because a learner serves no
/// linearizable calls.
async fn wait_for_learner(access: &Access, learner: &mut Member, committed: u64) {
    let id = learner.id;
    let (Some(server), Some(own)) = (&learner.server, &mut learner.status) else { return };
    let mut applied = own.applied_index;
    let reached = async {
        while applied < committed {
            sleep(LEARNER_POLL).await;
            applied = status(access, server, id).await.map_or(applied, |it| it.raft_applied_index);
        }
    };
    own.progress = match timeout(access.patience, reached).await {
        Ok(()) => Progress::CaughtUp,
        Err(_) => Progress::Behind(format!("it has not caught up within {:?}", access.patience)),
    };
}

/// Adds advice to an unknown-CA error in a member's console, which has no `--cacert` for its calls
/// to other members.
fn with_advice(failure: String, mode: Mode) -> String {
    if mode == Mode::Member && failure.contains("signed by unknown authority") {
        "its certificate is from an unknown CA. Set SSL_CERT_FILE to the CA's file for the member \
         that serves this page, or run `quorate console --cacert FILE`"
            .to_owned()
    } else {
        failure
    }
}

enum NoMetrics {
    Failed(String),
    OtherServer,
}

impl std::fmt::Display for NoMetrics {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            NoMetrics::Failed(why) => {
                write!(f, "{why}. If it has --listen-client-http-urls, give --metrics-urls")
            }
            NoMetrics::OtherServer => {
                f.write_str("the page at its address is that of a proxy, or of another server")
            }
        }
    }
}

fn own_metrics(text: &str, id: Id) -> Result<Metrics, NoMetrics> {
    Some(Metrics::read(text)).filter(|it| it.signs.member == Some(id)).ok_or(NoMetrics::OtherServer)
}

async fn read_page(access: &Access, page: &MetricsPage, id: Id) -> Result<Metrics, NoMetrics> {
    let text = timeout(access.patience, page.read()).await;
    let text = text.unwrap_or_else(|_| Err("no answer in time".to_owned()));
    own_metrics(&text.map_err(NoMetrics::Failed)?, id)
}

/// Fetches the metrics at the server's own address. If that serves no HTTP, Quorate has a call.
async fn scrape_at(access: &Access, server: &Server, id: Id) -> Result<Metrics, NoMetrics> {
    let why = match read_page(access, &server.metrics, id).await {
        Ok(metrics) => return Ok(metrics),
        Err(why) => why,
    };
    let call = server.client.call(methods::METRICS, &quoratepb::MetricsRequest {});
    in_time(access, call).await.ok().and_then(|reply| own_metrics(&reply.text, id).ok()).ok_or(why)
}

/// Fetches the metrics at the user's metrics URLs.
async fn scrape_elsewhere(access: &Access, id: Id) -> Option<Metrics> {
    let pages = access.peers.as_ref().ok()?.connections.metrics_pages();
    let reads = Vec::from_iter(pages.iter().map(|page| Box::pin(read_page(access, page, id))));
    if reads.is_empty() { None } else { Some(select_ok(reads).await.ok()?.0) }
}

async fn scrape(access: &Access, server: &Server, id: Id) -> Result<Metrics, NoMetrics> {
    let mut metrics = match scrape_at(access, server, id).await {
        Ok(metrics) => metrics,
        Err(why) => scrape_elsewhere(access, id).await.ok_or(why)?,
    };
    // etcd has no metric for certificate expiry, so take the expiry from the TLS connection.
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

/// Decides who is connected to whom, and so who is down. Returns whether later surveys could
/// correct that.
fn judge_links(members: &mut [Member], traffic: &mut Traffic) -> bool {
    traffic.record(members);
    let may_drop = traffic.drop_dead(members);
    judge_by_peers(members);
    traffic.add_alive(members) | traffic.note_unheard(members) | may_drop
}

/// Uses the other members' peer connections to decide whether a member that the console cannot
/// reach is down.
fn judge_by_peers(members: &mut [Member]) {
    let peers: Vec<_> = members.iter().filter_map(|member| member.metrics.as_ref()).collect();
    if peers.is_empty() {
        return;
    }
    let connected: Vec<Id> =
        peers.iter().flat_map(|metrics| metrics.signs.connected.iter().copied()).collect();
    for member in members.iter_mut().filter(|member| member.state != State::Up) {
        let note = member.note.take().unwrap_or_default();
        (member.state, member.note) = match (connected.contains(&member.id), member.state) {
            (true, _) => (
                State::Unknown,
                Some(format!(
                    "it is connected to its peers, but {note}. If it has just started, its log says what it waits for, such as room for a snapshot"
                )),
            ),
            (false, State::Down) => (State::Down, Some(note)),
            (false, _) => {
                (State::Down, Some("no member that answers is connected to it".to_owned()))
            }
        };
    }
}
