//! A fake member and request helpers for testing the HTTP pages.

use std::sync::{Arc, Mutex};

use axum::Router;
use axum::body::Body;
use axum::extract::Request;
use futures_util::future;
use http::HeaderMap;
use http_body_util::BodyExt;
use quorate_core::types::MemberId;
use quorate_proto::etcdserverpb::AlarmType;
use quorate_telemetry::metrics::Metrics;
use tower::Service;

use super::pages::{PageSource, ReadFuture, client_router};

#[derive(Default)]
pub struct Fake {
    pub undecided: bool,
    pub alarms: Vec<AlarmType>,
    pub no_leader: bool,
    pub learner: bool,
    pub auth: bool,
    pub local_error: Option<String>,
    pub remote_error: Option<String>,
    /// The error that `log_disk` returns, to simulate a stalled WAL disk.
    pub disk_error: Option<String>,
    /// For each read so far, whether it was serializable.
    pub reads: Mutex<Vec<bool>>,
}

impl PageSource for Fake {
    fn server_version(&self) -> String {
        "3.7.1".into()
    }

    fn cluster_version(&self) -> Option<String> {
        (!self.undecided).then(|| "3.7.0".into())
    }

    fn storage_version(&self) -> Option<String> {
        (!self.undecided).then(|| "3.7.0".into())
    }

    fn alarms(&self) -> Vec<AlarmType> {
        self.alarms.clone()
    }

    fn leader(&self) -> Option<MemberId> {
        (!self.no_leader).then_some(MemberId(1))
    }

    fn is_learner(&self) -> bool {
        self.learner
    }

    fn auth_enabled(&self) -> bool {
        self.auth
    }

    fn read(&self, serializable: bool) -> ReadFuture {
        self.reads.lock().expect("not poisoned").push(serializable);
        let error = if serializable { &self.local_error } else { &self.remote_error };
        Box::pin(future::ready(error.clone().map_or(Ok(()), Err)))
    }

    fn log_disk(&self) -> ReadFuture {
        Box::pin(future::ready(self.disk_error.clone().map_or(Ok(()), Err)))
    }

    fn raft_status(&self) -> serde_json::Value {
        serde_json::json!({ "id": "1", "raftState": "StateLeader" })
    }
}

pub struct Answer {
    pub status: u16,
    pub headers: HeaderMap,
    pub body: Vec<u8>,
}

impl Answer {
    pub fn header(&self, name: &str) -> Option<&str> {
        self.headers.get(name).map(|v| v.to_str().expect("headers are text"))
    }

    pub fn text(&self) -> &str {
        std::str::from_utf8(&self.body).expect("bodies are text")
    }

    /// Returns the status, the content type, whether `nosniff` is set, and the body.
    pub fn seen(&self) -> (u16, Option<&str>, bool, &str) {
        let nosniff = self.header("x-content-type-options") == Some("nosniff");
        (self.status, self.header("content-type"), nosniff, self.text())
    }
}

pub const TEXT: Option<&str> = Some("text/plain; charset=utf-8");

pub fn leaked() -> &'static Metrics {
    Box::leak(Box::new(Metrics::new()))
}

pub async fn send(mut router: Router, request: http::request::Builder) -> Answer {
    let request = request.body(Body::empty()).expect("the request is well formed");
    let response = router.call(request).await.expect("a router never fails");
    let (parts, body) = response.into_parts();
    let body = body.collect().await.expect("the body is whole").to_bytes().to_vec();
    Answer { status: parts.status.as_u16(), headers: parts.headers, body }
}

pub async fn get(fake: Fake, path: &str) -> Answer {
    send(client_router(Arc::new(fake), leaked()), Request::get(path)).await
}

pub fn count(metrics: &Metrics, series: &str) -> Option<f64> {
    let page = metrics.render();
    let found = page.lines().find_map(|l| l.strip_prefix(series)?.strip_prefix(' '));
    found.map(|value| value.parse().expect("a sample is a number"))
}
