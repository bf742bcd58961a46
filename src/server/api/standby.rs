//! The client API while a member is being repaired. Rejects all calls, but serves health probes and
//! metrics.

use std::hash::BuildHasher;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::extract::Request;
use axum::middleware::{Next, from_fn};
use axum::response::Response;
use http::header::CONTENT_TYPE;
use http::request::Parts;
use parking_lot::Mutex;
use quorate_core::cluster::membership::ETCD_VERSION;
use quorate_core::raft::failover::{Call, Refusals};
use quorate_core::types::MemberId;
use quorate_proto::etcdserverpb::AlarmType;
use quorate_telemetry::metrics::{Method, Metrics};
use rustc_hash::FxBuildHasher;
use tokio::sync::watch;
use tokio::time::Instant;
use tonic::metadata::MetadataMap;

use super::grpc::{CLIENT_VERSION, deadline};
use super::http::pages::{self, PageSource, ReadFuture};
use super::http::rules::ClientRules;
use super::{gateway, v2};
use crate::admission::memory_budget::Account;
use crate::status;

/// Delays the errors for clients that would cope worse with an immediate error than with a stopped
/// etcd.
///
/// Clients such as Patroni treat an immediate HTTP error as the cluster's response, and try another
/// member only after their own timeout. etcd's Go client would exhaust its retries. Other gRPC
/// clients get `Unavailable` at once, as they do for a refused connection.
#[derive(Clone)]
pub struct Hold {
    request_timeout: Duration,
    repair: watch::Receiver<()>,
    refusals: Arc<Mutex<Refusals>>,
    started: Instant,
}

impl Hold {
    /// Creates the delay state. The sender of `repair` must be dropped when the member serves
    /// again, which ends all delays.
    pub fn new(
        heartbeat: Duration,
        request_timeout: Duration,
        repair: watch::Receiver<()>,
    ) -> Self {
        let refusals = Arc::new(Mutex::new(Refusals::new(heartbeat, request_timeout)));
        Hold { request_timeout, repair, refusals, started: Instant::now() }
    }

    async fn wait(&mut self, time: Duration) {
        tokio::time::timeout(time, self.repair.changed()).await.ok();
    }

    /// Delays the rejection of a call from etcd's Go client. The request message is never read.
    async fn pace(&mut self, request: Parts) {
        let connection = request.extensions.get::<Arc<Account>>().map(|account| account.id());
        let arrived = self.started.elapsed();
        let timeout = deadline::timeout(&MetadataMap::from_headers(request.headers));
        let call = Call {
            identity: FxBuildHasher.hash_one((connection, request.uri.path())),
            arrived,
            deadline: timeout.map(|timeout| arrived + timeout),
        };
        let refusal = self.refusals.lock().decide(call, arrived);
        self.wait(refusal.pause).await;
        self.refusals.lock().sent(refusal, self.started.elapsed());
    }
}

/// Returns the router for an entire client port, including gRPC. `rules` builds the host and CORS
/// rules.
pub fn client_router(rules: impl FnOnce(Arc<dyn PageSource>) -> ClientRules, hold: Hold) -> Router {
    let paced = hold.clone();
    let grpc = from_fn(move |request, next| refuse_grpc(request, next, paced.clone()));
    let refuse = move |request| refuse_http(request, hold.clone());
    let http = pages::client_router(Arc::new(UnderRepair), Metrics::global()).fallback(refuse);
    rules(Arc::new(UnderRepair)).guard(http).layer(grpc)
}

/// Returns the router for a metrics port.
pub fn metrics_router() -> Router {
    pages::metrics_router(Arc::new(UnderRepair), Metrics::global())
}

async fn refuse_grpc(request: Request, next: Next, mut hold: Hold) -> Response {
    let content_type = request.headers().get(CONTENT_TYPE);
    if !content_type.is_some_and(|it| it.as_bytes().starts_with(b"application/grpc")) {
        return next.run(request).await;
    }
    let method = Method::from_path(request.uri().path());
    let (request, _body) = request.into_parts();
    if request.headers.contains_key(&CLIENT_VERSION) {
        hold.pace(request).await;
    }
    method.map_or_else(status::damaged, status::damaged_before).into_http()
}

async fn refuse_http(request: Request, mut hold: Hold) -> Response {
    let is_v2 = request.uri().path().starts_with("/v2");
    if is_v2 || request.uri().path().starts_with("/v3") {
        hold.wait(hold.request_timeout).await;
    }
    match is_v2 {
        true => v2::damaged(),
        false => gateway::refused(&status::damaged()),
    }
}

/// The page source of a member under repair, which has no state.
struct UnderRepair;

impl PageSource for UnderRepair {
    fn is_damaged(&self) -> bool {
        true
    }

    fn server_version(&self) -> String {
        ETCD_VERSION.to_string()
    }

    fn cluster_version(&self) -> Option<String> {
        None
    }

    fn storage_version(&self) -> Option<String> {
        None
    }

    fn alarms(&self) -> Vec<AlarmType> {
        Vec::new()
    }

    fn leader(&self) -> Option<MemberId> {
        None
    }

    fn is_learner(&self) -> bool {
        false
    }

    fn auth_enabled(&self) -> bool {
        false
    }

    fn read(&self, _: bool) -> ReadFuture {
        Box::pin(async { Err(status::damaged().message().to_owned()) })
    }

    fn log_disk(&self) -> ReadFuture {
        Box::pin(async { Ok(()) })
    }

    fn raft_status(&self) -> serde_json::Value {
        serde_json::json!({})
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HEARTBEAT: Duration = Duration::from_millis(100);
    const REQUEST_TIMEOUT: Duration = Duration::from_secs(7);

    #[tokio::test(start_paused = true)]
    async fn the_attempts_of_a_go_client_last_as_long_as_on_etcd() {
        let (_repairing, repair) = watch::channel(());
        let mut hold = Hold::new(HEARTBEAT, REQUEST_TIMEOUT, repair);
        for attempt in 0..100 {
            hold.pace(Request::new(()).into_parts().0).await;
            assert!(attempt > 0 || hold.started.elapsed() == HEARTBEAT);
        }
        assert!(hold.started.elapsed() >= 100 * REQUEST_TIMEOUT);
    }

    #[tokio::test(start_paused = true)]
    async fn an_http_call_is_held_for_the_request_timeout_or_until_the_repair_ends() {
        let (repairing, repair) = watch::channel(());
        let hold = Hold::new(HEARTBEAT, REQUEST_TIMEOUT, repair);
        let held_for = async |path: &str| {
            let started = Instant::now();
            let request = Request::post(path).body(Default::default()).unwrap();
            assert_eq!(refuse_http(request, hold.clone()).await.status(), 503);
            started.elapsed().as_secs()
        };
        assert_eq!(held_for("/v3/kv/txn").await, 7);
        assert_eq!(held_for("/v2/keys/leader").await, 7);
        assert_eq!(held_for("/console/").await, 0);
        drop(repairing);
        assert_eq!(held_for("/v3/kv/txn").await, 0);
    }
}
