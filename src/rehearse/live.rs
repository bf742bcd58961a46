//! All calls to the running etcd. Each only reads.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, Sender};
use std::time::{Duration, Instant};

use quorate_client::{Client, Dialer, Endpoint, Options, Stream, methods, v2};
use quorate_config::DEFAULT_QUOTA_BYTES;
use quorate_ctl::program::{Failure, Globals};
use quorate_proto::etcdserverpb as pb;
use quorate_proto::etcdserverpb::watch_request::RequestUnion;
use quorate_proto::mvccpb::event::EventType;

use crate::context::Context;
use crate::expected::Change;
use crate::report::{Stop, failed, not_made};

/// The time for a call that reads all data.
const COSTLY_TIMEOUT: Duration = Duration::from_secs(300);
const SIZE_CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// The most memory for events that wait for the replay.
pub const BACKLOG_BYTES: usize = 256 << 20;

/// The servers that the flags name.
pub struct Target {
    options: Options,
    endpoints: Vec<Endpoint>,
    timeout: Duration,
}

impl Target {
    pub async fn of(globals: &Globals) -> Result<Self, Failure> {
        let globals = globals.clone().discovered().await?;
        Ok(Target {
            options: Options { call_timeout: None, ..globals.access()?.options },
            endpoints: globals.endpoints()?.into_iter().map(|server| server.endpoint).collect(),
            timeout: globals.command_timeout,
        })
    }

    /// Connects to `member` if it is among the endpoints, and else to the first that answers.
    pub fn connect<'a>(&self, member: Option<u64>, context: &'a Context) -> Result<Live<'a>, Stop> {
        let mut answers = Vec::new();
        for endpoint in &self.endpoints {
            answers.push(self.connect_to(endpoint, context));
        }
        let rank = |answer: &Result<Live<'_>, Stop>| match answer {
            Ok(live) => u8::from(Some(live.header().member_id) != member),
            Err(_) => 2,
        };
        let best = answers.into_iter().min_by_key(rank).expect("there is an endpoint");
        best.map_err(|stop| stop.within("check --endpoints, the TLS flags and --user"))
    }

    fn connect_to<'a>(&self, endpoint: &Endpoint, context: &'a Context) -> Result<Live<'a>, Stop> {
        let http = v2::Options { security: self.options.security.clone(), ..Default::default() };
        let live = Live {
            endpoint: endpoint.clone(),
            first_status: pb::StatusResponse::default(),
            client: Client::new(Dialer::new(self.options.clone())?, vec![endpoint.clone()]),
            http: v2::Client::new(&http, vec![endpoint.clone()])?,
            timeout: self.timeout,
            context,
        };
        Ok(Live { first_status: live.status()?, ..live })
    }
}

/// One running member.
pub struct Live<'a> {
    pub endpoint: Endpoint,
    pub first_status: pb::StatusResponse,
    client: Client,
    http: v2::Client,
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

    /// Returns the value of a metric without labels.
    pub fn gauge(&self, name: &str) -> Option<u64> {
        let request = v2::Request::new(http::Method::GET, "/metrics");
        let reply = self.context.wait(self.timeout, self.http.send(&request)).ok()?.ok()?;
        let mut lines = std::str::from_utf8(&reply.body).ok()?.lines();
        let value = lines.find_map(|line| line.strip_prefix(name)?.strip_prefix(' '))?;
        Some(value.parse::<f64>().ok()? as u64)
    }

    pub fn hash_kv(&self, revision: i64) -> Result<pb::HashKvResponse, Stop> {
        let request = pb::HashKvRequest { revision };
        // A new method is never retried, unlike the constant.
        let once = quorate_client::Method::new(methods::HASH_KV.path());
        Ok(self.context.wait(COSTLY_TIMEOUT, self.client.call(once, &request))??)
    }

    /// Passes the pieces of a new snapshot to `write`.
    ///
    /// While etcd sends it, it reuses no freed page, and its quota counts the growing file. So this
    /// gives up once half of the remaining quota is gone.
    pub fn snapshot(&self, mut write: impl FnMut(&[u8]) -> Result<(), Stop>) -> Result<(), Stop> {
        let quota = self.gauge("etcd_server_quota_backend_bytes").unwrap_or(DEFAULT_QUOTA_BYTES);
        let before = self.first_status.db_size.max(0) as u64;
        let limit = if quota > before { before.midpoint(quota) } else { u64::MAX };
        let mut stream =
            self.context.wait(self.timeout, self.client.stream(methods::SNAPSHOT))??;
        stream.send_message(&pb::SnapshotRequest {})?;
        stream.finish()?;
        let mut checked = Instant::now();
        while let Some(part) = self.context.wait(COSTLY_TIMEOUT, stream.message())?? {
            if checked.elapsed() >= SIZE_CHECK_INTERVAL {
                if self.status()?.db_size.max(0) as u64 > limit {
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

    /// Watches all keys from `start_revision` on, or with 0 from now on.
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

/// Never applies backpressure, because a slow watcher is expensive for etcd.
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
        // A response never has only a part of a revision.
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
    /// Returns the changes of the first revision after `after`, or `None` if none come in `wait`.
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
