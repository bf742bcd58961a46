//! All calls to the running etcd. They are all read-only.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, Sender};
use std::time::{Duration, Instant};

use quorate_client::{
    CallError, Client, Dialer, Endpoint, Options, ServerError, Stream, methods, v2,
};
use quorate_config::DEFAULT_QUOTA_BYTES;
use quorate_ctl::program::Failure;
use quorate_health::Cluster;
use quorate_health::doctor::GRACE;
use quorate_proto::etcdserverpb as pb;
use quorate_proto::etcdserverpb::watch_request::RequestUnion;
use quorate_proto::mvccpb::event::EventType;

use crate::Cli;
use crate::context::Context;
use crate::expected::Change;
use crate::report::{Stop, failed, not_made};
use crate::settings::{Settings, address};

/// The timeout for a call that reads all data.
const COSTLY_TIMEOUT: Duration = Duration::from_secs(300);
const SIZE_CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// The memory limit for watch events that are waiting to be compared with the replay.
pub const BACKLOG_BYTES: usize = 256 << 20;

/// The servers to connect to, taken from the flags or else from the member's settings.
pub struct Target {
    options: Options,
    endpoints: Vec<Endpoint>,
    /// Whether `endpoints` are alternative addresses of one member, derived from its settings.
    is_guessed: bool,
    /// Other addresses at which a member may serve HTTP.
    pages: Vec<Endpoint>,
    quota: Option<u64>,
    timeout: Duration,
}

impl Target {
    pub async fn of(
        cli: &Cli,
        has_endpoints: bool,
        settings: Option<&Settings>,
    ) -> Result<Self, Failure> {
        let mut globals = cli.globals.clone();
        let is_guessed =
            settings.is_some_and(|it| address::complete(&mut globals, has_endpoints, it));
        let globals = globals.discovered().await?;
        let pages = settings.into_iter().flat_map(address::pages);
        Ok(Target {
            options: Options { call_timeout: None, ..globals.access()?.options },
            endpoints: globals.endpoints()?.into_iter().map(|server| server.endpoint).collect(),
            is_guessed,
            pages: pages.chain(cli.metrics.metrics_urls.iter().cloned()).collect(),
            quota: settings.and_then(|settings| settings.config.storage.quota_bytes),
            timeout: globals.command_timeout,
        })
    }

    /// Connects to `member` if it is among the endpoints, and otherwise to the first endpoint that
    /// responds.
    pub fn connect<'a>(&self, member: Option<u64>, context: &'a Context) -> Result<Live<'a>, Stop> {
        let rank = |answer: &Result<Live<'_>, Stop>| match answer {
            Ok(live) => u8::from(member.is_some_and(|id| id != live.header().member_id)),
            Err(_) => 2,
        };
        let mut answers = Vec::new();
        for endpoint in &self.endpoints {
            answers.push(self.connect_to(endpoint, context));
            if answers.last().is_some_and(|answer| rank(answer) == 0) {
                break;
            }
        }
        let best = answers.into_iter().min_by_key(rank).expect("there is an endpoint");
        let mut live =
            best.map_err(|stop| stop.within("check --endpoints, the TLS flags and --user"))?;
        live.check_login()?;
        let http = v2::Options { security: self.options.security.clone(), ..Default::default() };
        for page in std::iter::once(&live.endpoint).chain(&self.pages) {
            let page = v2::Client::new(&http, vec![page.clone()])?;
            if live.metrics_at(&page).is_some() {
                live.pages.push(page);
            }
        }
        Ok(live)
    }

    fn connect_to<'a>(&self, endpoint: &Endpoint, context: &'a Context) -> Result<Live<'a>, Stop> {
        let live = Live {
            endpoint: endpoint.clone(),
            first_status: pb::StatusResponse::default(),
            client: Client::new(Dialer::new(self.options.clone())?, vec![endpoint.clone()]),
            pages: Vec::new(),
            configured_quota: self.quota,
            timeout: self.timeout,
            context,
        };
        Ok(Live { first_status: live.status()?, ..live })
    }

    /// Surveys all members, as `ctl doctor` does.
    pub fn survey(&self, live: &Live<'_>) -> Result<Cluster, Stop> {
        let endpoints =
            if self.is_guessed { vec![live.endpoint.clone()] } else { self.endpoints.clone() };
        let all = quorate_health::Target::new(self.options.clone(), endpoints, self.pages.clone())?;
        let found = live.context.wait(COSTLY_TIMEOUT, all.survey(self.timeout, GRACE))?;
        found.map_err(|error| not_made(error.message))
    }
}

/// A connection to one running member.
pub struct Live<'a> {
    pub endpoint: Endpoint,
    pub first_status: pb::StatusResponse,
    client: Client,
    /// The addresses at which this member serves its metrics.
    pages: Vec<v2::Client>,
    configured_quota: Option<u64>,
    timeout: Duration,
    context: &'a Context,
}

impl Live<'_> {
    pub fn header(&self) -> pb::ResponseHeader {
        self.first_status.header.unwrap_or_default()
    }

    pub fn status(&self) -> Result<pb::StatusResponse, Stop> {
        let call = self.client.call(methods::STATUS, &pb::StatusRequest {});
        let answer = self.context.wait(self.timeout, call);
        Ok(answer.map_err(|stop| stop.within(&self.endpoint))??)
    }

    /// Fails early if a login is missing. etcd up to 3.5 serves its status without one, so the
    /// error would otherwise appear only at the snapshot.
    fn check_login(&self) -> Result<(), Stop> {
        let (key, count_only, serializable) = (vec![0].into(), true, true);
        let request = pb::RangeRequest { key, count_only, serializable, ..Default::default() };
        match self.context.wait(self.timeout, self.client.call(methods::RANGE, &request))? {
            Err(refused) if refused.error.is(ServerError::UserEmpty) => {
                Err(failed("authentication is on: give --user, of a user with the role root"))
            }
            _ => Ok(()),
        }
    }

    /// Fetches the metrics from `page`. Returns `None` if that fails or if they belong to another
    /// member.
    fn metrics_at(&self, page: &v2::Client) -> Option<String> {
        let request = v2::Request::new(http::Method::GET, "/metrics");
        let reply = self.context.wait(self.timeout, page.send(&request)).ok()?.ok()?;
        let text = String::from_utf8_lossy(&reply.body).into_owned();
        let own = format!("etcd_server_id{{server_id=\"{:x}\"}}", self.header().member_id);
        text.contains(&own).then_some(text)
    }

    /// Returns the value of a metric without labels.
    pub fn gauge(&self, name: &str) -> Option<u64> {
        let text = self.metrics_at(self.pages.first()?)?;
        let value = text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '))?;
        Some(value.parse::<f64>().ok()? as u64)
    }

    /// Reads all keys of the v2 API from this member's own store.
    pub fn v2_keys(&self) -> Result<v2::Response, Stop> {
        let mut failure = not_made("no address of the member serves HTTP");
        for page in self.pages.iter().rev() {
            let keys = v2::Keys::new(page.clone());
            match self.context.wait(COSTLY_TIMEOUT, keys.get_with("/", true, false, false))? {
                Ok(response) => return Ok(response),
                Err(error) => failure = error.into(),
            }
        }
        Err(failure)
    }

    pub fn hash_kv(&self, revision: i64) -> Result<pb::HashKvResponse, Stop> {
        let request = pb::HashKvRequest { revision };
        // A method built from the path is never retried, unlike the `HASH_KV` constant.
        let once = quorate_client::Method::new(methods::HASH_KV.path());
        let answer = self.context.wait(COSTLY_TIMEOUT, self.client.call(once, &request))?;
        answer.map_err(|refused| of_call_for_root(refused.error))
    }

    /// Streams a new snapshot, and passes its chunks to `write`.
    ///
    /// While etcd sends a snapshot, it cannot reuse freed pages, and the growing file counts
    /// against its quota. So the transfer is aborted once half of the remaining quota is used.
    pub fn snapshot(&self, mut write: impl FnMut(&[u8]) -> Result<(), Stop>) -> Result<(), Stop> {
        let reported =
            u64::try_from(self.first_status.db_size_quota).ok().filter(|quota| *quota > 0);
        let quota =
            self.gauge("etcd_server_quota_backend_bytes").or(reported).or(self.configured_quota);
        let quota = quota.unwrap_or(DEFAULT_QUOTA_BYTES);
        let before = self.first_status.db_size.max(0) as u64;
        let limit = if quota > before { before.midpoint(quota) } else { u64::MAX };
        let mut stream =
            self.context.wait(self.timeout, self.client.stream(methods::SNAPSHOT))??;
        stream.send_only(&pb::SnapshotRequest {});
        let mut checked = Instant::now();
        while let Some(part) =
            self.context.wait(COSTLY_TIMEOUT, stream.message())?.map_err(of_call_for_root)?
        {
            if checked.elapsed() >= SIZE_CHECK_INTERVAL {
                let blocked = "etcd has stopped answering, as a defragmentation makes it do until the \
                               snapshot ends. Rehearse when none is scheduled";
                let status = self.status().map_err(|stop| stop.within(blocked).into_not_made())?;
                if status.db_size.max(0) as u64 > limit {
                    return Err(failed(
                        "etcd's database grows towards its quota meanwhile. Raise --write-rate, \
                         defragment etcd, or give a recent --snapshot",
                    ));
                }
                checked = Instant::now();
            }
            write(&part.blob)?;
        }
        Ok(())
    }

    /// Watches all keys from `start_revision`, or from the current revision if it is 0.
    pub fn watch(&self, start_revision: i64) -> Result<Watch, Stop> {
        let mut stream = self.context.wait(self.timeout, self.client.stream(methods::WATCH))??;
        let (key, range_end) = (vec![0].into(), vec![0].into());
        let create =
            pb::WatchCreateRequest { key, range_end, start_revision, ..Default::default() };
        let request_union = Some(RequestUnion::CreateRequest(create));
        stream.send_message(&pb::WatchRequest { request_union })?;
        self.context.wait(self.timeout, next_response(&mut stream))??;
        let ((sender, revisions), backlog) = (mpsc::channel(), Arc::<AtomicUsize>::default());
        let counted = backlog.clone();
        let task = tokio::spawn(async move {
            let Err(stop) = forward(stream, &sender, &counted).await;
            sender.send(Err(stop.within("the watch on etcd has ended").into_not_made())).ok();
        });
        Ok(Watch { revisions, backlog, task })
    }
}

/// Converts the error of a call that only root may make. A denial says nothing about the move.
fn of_call_for_root(error: CallError) -> Stop {
    match error.is(ServerError::PermissionDenied) {
        true => not_made("permission denied: give --user, of a user with the role root"),
        false => error.into(),
    }
}

type WatchStream = Stream<pb::WatchRequest, pb::WatchResponse>;

async fn next_response(stream: &mut WatchStream) -> Result<pb::WatchResponse, Stop> {
    match stream.message().await? {
        None => Err(failed("etcd has closed the stream")),
        Some(it) if it.compact_revision > 0 => Err(failed("its next revision is compacted")),
        Some(it) if it.canceled => Err(failed(it.cancel_reason)),
        Some(response) => Ok(response),
    }
}

fn memory_of(changes: &[Change]) -> usize {
    changes.iter().map(|change| 2 * size_of::<Change>() + change.key.len()).sum()
}

/// Forwards the watch events to `sender`. It never applies backpressure, because a slow watcher is
/// expensive for etcd.
async fn forward(
    mut stream: WatchStream,
    sender: &Sender<Result<Vec<Change>, Stop>>,
    backlog: &AtomicUsize,
) -> Result<std::convert::Infallible, Stop> {
    loop {
        let mut changes = Vec::new();
        for event in next_response(&mut stream).await?.events {
            let is_delete = event.r#type() == EventType::Delete;
            changes.push(Change::new(&event.kv.unwrap_or_default().parse()?, is_delete));
        }
        if backlog.fetch_add(memory_of(&changes), Ordering::Relaxed) > BACKLOG_BYTES {
            return Err(failed("the replay is too far behind it; raise --write-rate"));
        }
        // A revision is never split across responses.
        for revision in changes.chunk_by(|a, b| a.revision == b.revision) {
            sender.send(Ok(revision.to_vec())).ok();
        }
    }
}

/// etcd's changes, revision by revision.
pub struct Watch {
    revisions: Receiver<Result<Vec<Change>, Stop>>,
    backlog: Arc<AtomicUsize>,
    task: tokio::task::JoinHandle<()>,
}

impl Watch {
    /// Returns the changes of the first revision after `after`, or `None` if none arrive within
    /// `wait`.
    pub fn next(&self, after: i64, wait: Duration) -> Result<Option<Vec<Change>>, Stop> {
        loop {
            let changes = match self.revisions.recv_timeout(wait) {
                Ok(changes) => changes?,
                Err(RecvTimeoutError::Timeout) => return Ok(None),
                Err(RecvTimeoutError::Disconnected) => return Err(not_made("the watch has ended")),
            };
            self.backlog.fetch_sub(memory_of(&changes), Ordering::Relaxed);
            if changes[0].revision > after {
                return Ok(Some(changes));
            }
        }
    }
}

impl Drop for Watch {
    fn drop(&mut self) {
        self.task.abort();
    }
}
