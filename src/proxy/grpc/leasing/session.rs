//! The proxy's leasing session, which consists of a lease that is kept alive and a watch on all
//! leasing keys.
//!
//! **Invariant**: while the table treats the session as valid, its leasing keys exist in the store.
//! The table stops serving well before the lease can expire, and the lease is revoked only after
//! the table has been cleared.
//!
//! Reads from the cache are not checked for permissions. So the session ends as soon as members
//! refuse unauthenticated clients.

use std::convert::Infallible;
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use http::HeaderMap;
use quorate_client::{CallError, ClientError, Stream, methods, spawn};
use quorate_proto::etcdserverpb as pb;
use quorate_proto::etcdserverpb::watch_request::RequestUnion;
use quorate_proto::mvccpb::{Event, event::EventType};
use quorate_signals::StopSignals;
use tokio::sync::mpsc;
use tokio::time::{interval, sleep, timeout};

use super::table::{Release, Session};
use super::{Leasing, requests};
use crate::grpc::cache::Keys;
use crate::grpc::caller::Caller;
use crate::grpc::upstream::Upstreams;
use crate::web::status::{code, is_transient};

/// The TTL of the session's lease in seconds, as in etcd. Writers wait this long for a proxy that
/// has died.
const TTL: i64 = 60;
/// The delay between attempts to reach a member.
const RETRY: Duration = Duration::from_secs(1);
/// The maximum backoff before a new session.
const PAUSE_MAX: Duration = Duration::from_secs(30);
/// The timeout for a member's response.
const ANSWER: Duration = Duration::from_secs(5);
const SWEEP: Duration = Duration::from_secs(5);
/// The interval between checks that members still serve unauthenticated clients. A client that
/// loses a permission can still read from the cache for this long.
const LOOK: Duration = Duration::from_secs(1);
/// The maximum number of leasing keys that are deleted in one transaction, which can have 128
/// operations.
const TOGETHER: usize = 32;

type Watch = Stream<pb::WatchRequest, pb::WatchResponse>;

/// The background task that maintains the session and deletes released leasing keys.
pub(crate) struct SessionTask {
    pub(super) leasing: Arc<Leasing>,
    pub(super) releases: mpsc::UnboundedReceiver<Release>,
}

/// Why a session has ended.
#[derive(thiserror::Error, Debug)]
enum SessionError {
    #[error("its lease has expired")]
    Expired,
    #[error("authentication is on, or users have lost permissions")]
    Restricted,
    /// The proxy lacks permission to watch, or events that it has not seen were compacted.
    #[error("a member does not let it watch the leasing keys: {0}")]
    Refused(String),
    #[error(transparent)]
    Call(#[from] ClientError),
    #[error(transparent)]
    Watch(#[from] CallError),
}

#[derive(Clone, Copy)]
struct Lease {
    id: i64,
    ttl: Duration,
}

impl Lease {
    /// Returns the time until which the table may rely on a lease whose renewal was sent at `sent`.
    /// The rest of the TTL is a margin for clock drift, and for a renewal by a deposed leader.
    fn reliable(self, sent: Instant) -> Instant {
        sent + self.ttl * 2 / 3
    }
}

fn seconds(ttl: i64) -> Duration {
    Duration::from_secs(u64::try_from(ttl).unwrap_or_default())
}

impl SessionTask {
    /// Spawns the task. On a stop signal, it releases the proxy's keys so that no writer waits for
    /// them, and then exits the process.
    pub(crate) fn start(mut self, upstreams: Upstreams) -> io::Result<()> {
        let mut signals = StopSignals::install()?;
        spawn(async move {
            tokio::select! {
                never = self.sessions(&upstreams) => match never {},
                _ = signals.next() => {}
            }
            let lease = self.leasing.table.lock().end_session();
            tracing::info!("the proxy was told to end");
            if let Some(lease) = lease {
                revoke(&upstreams, lease).await;
            }
            std::process::exit(0);
        });
        Ok(())
    }

    /// Runs one session after another, with backoff in between.
    async fn sessions(&mut self, upstreams: &Upstreams) -> Infallible {
        let mut pause = RETRY;
        loop {
            let begun = Instant::now();
            let Err(error) = self.session(upstreams).await;
            tracing::warn!(%error, "the session has ended, so the proxy owns no keys");
            if begun.elapsed() > PAUSE_MAX {
                pause = RETRY;
            }
            sleep(pause).await;
            pause = (2 * pause).min(PAUSE_MAX);
        }
    }

    async fn session(&mut self, upstreams: &Upstreams) -> Result<Infallible, SessionError> {
        let sent = Instant::now();
        let request = pb::LeaseGrantRequest { ttl: TTL, id: 0 };
        let granted = upstreams.client().call(methods::LEASE_GRANT, &request).await?;
        let lease = Lease { id: granted.id, ttl: seconds(granted.ttl) };
        // Watch from the next revision, because all leasing keys of this session are created later.
        let from = granted.header.map_or(0, |header| header.revision) + 1;
        let Err(ended) = self.hold(upstreams, lease, sent, from).await;
        self.leasing.forget_all();
        revoke(upstreams, lease.id).await;
        Err(ended)
    }

    /// Starts the session, and maintains it until it fails.
    async fn hold(
        &mut self,
        upstreams: &Upstreams,
        lease: Lease,
        sent: Instant,
        from: i64,
    ) -> Result<Infallible, SessionError> {
        let SessionTask { leasing, releases } = self;
        let watch = leasing.watch(upstreams, from).await?;
        let session = Session { lease: lease.id, until: lease.reliable(sent) };
        leasing.table.lock().begin_session(session);
        tracing::info!(lease = format!("{:x}", lease.id), "the proxy can own keys");
        tokio::select! {
            ended = leasing.renew(upstreams, lease, sent) => ended,
            ended = leasing.listen(upstreams, watch, from, lease.id) => ended,
            ended = leasing.release(upstreams, releases) => ended,
            ended = leasing.until_restricted(upstreams) => ended,
            never = leasing.sweep() => match never {},
        }
    }
}

/// Revokes a lease on a best-effort basis. If no member responds in time, the lease expires by
/// itself.
async fn revoke(upstreams: &Upstreams, id: i64) {
    let (client, request) = (upstreams.client(), pb::LeaseRevokeRequest { id });
    if let Ok(Err(error)) = timeout(ANSWER, client.call(methods::LEASE_REVOKE, &request)).await {
        tracing::debug!(%error, "cannot revoke the lease of a session");
    }
}

impl Leasing {
    async fn renew(
        &self,
        upstreams: &Upstreams,
        lease: Lease,
        sent: Instant,
    ) -> Result<Infallible, SessionError> {
        let mut end = sent + lease.ttl;
        let mut pause = lease.ttl / 3;
        loop {
            sleep(pause).await;
            let (client, sent) = (upstreams.client(), Instant::now());
            let request = pb::LeaseKeepAliveRequest { id: lease.id };
            match timeout(ANSWER, client.call(methods::LEASE_KEEP_ALIVE, &request)).await {
                Ok(Ok(reply)) if reply.ttl <= 0 => return Err(SessionError::Expired),
                Ok(Ok(_)) => {
                    end = sent + lease.ttl;
                    self.table.lock().renew(lease.reliable(sent));
                    pause = lease.ttl / 3;
                }
                Ok(Err(_)) | Err(_) if sent >= end => return Err(SessionError::Expired),
                Ok(Err(_)) | Err(_) => pause = RETRY,
            }
        }
    }

    /// Returns an error once members refuse unauthenticated clients, or the table's session has
    /// been ended.
    async fn until_restricted(&self, upstreams: &Upstreams) -> Result<Infallible, SessionError> {
        // The read is linearizable, because a lagging member may not have applied the auth change
        // yet.
        let (key, count_only) = (self.names.all().key, true);
        let request = pb::RangeRequest { key, count_only, ..Default::default() };
        loop {
            sleep(LOOK).await;
            let client = upstreams.client();
            let answer = timeout(ANSWER, client.call(methods::RANGE, &request)).await;
            let is_refused = matches!(
                &answer,
                Ok(Err(refusal)) if refusal.error.code() == code::INVALID_ARGUMENT
            );
            if is_refused || !self.table.lock().has_session() {
                return Err(SessionError::Restricted);
            }
        }
    }

    /// Watches all leasing keys.
    async fn watch(&self, upstreams: &Upstreams, from: i64) -> Result<Watch, SessionError> {
        // Require a leader, because a member without one would silently deliver no events.
        let headers: HeaderMap = Caller::who_needs_leader().headers();
        let mut watch = upstreams.client().stream_with(methods::WATCH, &headers).await?;
        let Keys { key, end: range_end } = self.names.all();
        let create =
            pb::WatchCreateRequest { key, range_end, start_revision: from, ..Default::default() };
        let request_union = Some(RequestUnion::CreateRequest(create));
        watch.send_message(&pb::WatchRequest { request_union })?;
        match timeout(ANSWER, watch.message()).await {
            Ok(Ok(Some(response))) if response.canceled => {
                Err(SessionError::Refused(response.cancel_reason))
            }
            Ok(Ok(Some(_))) => Ok(watch),
            Ok(Ok(None)) => Err(CallError::Ended.into()),
            Ok(Err(error)) => Err(error.into()),
            Err(_) => Err(CallError::Late(ANSWER).into()),
        }
    }

    /// Processes the watch events of leasing keys from revision `next`, and reopens the watch if it
    /// breaks.
    async fn listen(
        &self,
        upstreams: &Upstreams,
        mut watch: Watch,
        mut next: i64,
        lease: i64,
    ) -> Result<Infallible, SessionError> {
        loop {
            match watch.message().await {
                Ok(Some(response)) if response.canceled => {
                    let reason = match response.compact_revision {
                        0 => response.cancel_reason,
                        revision => format!("revisions up to {revision} are compacted"),
                    };
                    return Err(SessionError::Refused(reason));
                }
                Ok(Some(response)) => {
                    for event in &response.events {
                        next = next.max(self.heard(event, lease) + 1);
                    }
                }
                Ok(None) | Err(_) => watch = self.watch_again(upstreams, next).await?,
            }
        }
    }

    /// Retries until the watch is open again. Meanwhile the proxy keeps its keys, and their writers
    /// wait.
    async fn watch_again(&self, upstreams: &Upstreams, from: i64) -> Result<Watch, SessionError> {
        loop {
            match self.watch(upstreams, from).await {
                Err(SessionError::Call(_) | SessionError::Watch(_)) => sleep(RETRY).await,
                done => return done,
            }
        }
    }

    /// Handles an event for a leasing key, and returns the event's revision.
    fn heard(&self, event: &Event, lease: i64) -> i64 {
        let Some(Ok(leasing)) = event.kv.as_ref().map(|kv| kv.parse()) else { return 0 };
        let revision = leasing.mod_revision;
        let Some(key) = self.names.owned_key(&leasing.key) else { return revision };
        if event.r#type() == EventType::Delete {
            self.with(|table, now| {
                table.lost(&key, revision, now);
                None
            });
            self.deleted(&key);
        } else if requests::is_revoked(&leasing) {
            self.with(|table, now| {
                table.lost(&key, revision, now);
                let release = Release { key, since: leasing.create_revision };
                (leasing.lease == lease).then_some(release)
            });
        }
        revision
    }

    /// Deletes, in batches, the leasing keys that the proxy has released.
    async fn release(
        &self,
        upstreams: &Upstreams,
        releases: &mut mpsc::UnboundedReceiver<Release>,
    ) -> Result<Infallible, SessionError> {
        let mut batch = Vec::new();
        loop {
            batch.clear();
            releases.recv_many(&mut batch, TOGETHER).await;
            let operations = batch.iter().map(|Release { key, since }| {
                requests::release(&self.names.leasing_key(key), *since)
            });
            let request = pb::TxnRequest { success: operations.collect(), ..Default::default() };
            while let Err(error) = upstreams.client().call(methods::TXN, &request).await {
                if !is_transient(&error.error) {
                    // End the session and its lease, so that writers do not wait for these keys for
                    // ever.
                    return Err(error.into());
                }
                sleep(RETRY).await;
            }
        }
    }

    async fn sweep(&self) -> Infallible {
        let mut every = interval(SWEEP);
        loop {
            every.tick().await;
            self.with(|table, now| table.sweep(now));
            self.waiting.lock().retain(|_, writers| {
                writers.retain(|writer| !writer.is_closed());
                !writers.is_empty()
            });
        }
    }
}

#[cfg(test)]
mod tests {
    use http::{Request, Response};
    use quorate_client::{Dialer, Options};

    use super::*;
    use crate::grpc::leasing::Names;
    use crate::grpc::namespace::Namespace;
    use crate::threads::Threads;
    use crate::web::RequestBody;
    use crate::web::body::Body;
    use crate::web::request_frame;
    use crate::web::server::{Origin, Service};
    use crate::web::status::Status;
    use crate::web::test_support::{TIMEOUT, start};

    /// A mock member that has authentication enabled.
    #[derive(Clone)]
    struct Refusing;

    impl Service for Refusing {
        async fn answer(&self, request: Request<RequestBody>, _: Origin) -> Response<Body> {
            request_frame(request.into_body(), 1 << 20).await.unwrap();
            Status::new(code::INVALID_ARGUMENT, "etcdserver: user name is empty").response()
        }
    }

    #[tokio::test]
    async fn a_session_ends_when_members_refuse_clients_without_a_login() {
        let address = start(&Threads::start().unwrap(), Refusing).await;
        let dialer = Dialer::new(Options::default()).unwrap();
        let upstreams = Upstreams::new(&dialer, &[address.parse().unwrap()]);
        let (leasing, _session_task) =
            Leasing::new(Names::new(b"", b"lease/", b""), Namespace::default(), Arc::default());
        let until = Instant::now() + TIMEOUT;
        leasing.table.lock().begin_session(Session { lease: 7, until });
        let ended = timeout(TIMEOUT, leasing.until_restricted(&upstreams)).await.unwrap();
        assert!(matches!(ended, Err(SessionError::Restricted)), "{ended:?}");
    }
}
