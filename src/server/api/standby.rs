//! The client API while a member is repaired: it refuses all calls, and answers probes and scrapes.

use std::sync::Arc;

use axum::Router;
use axum::extract::Request;
use axum::response::Response;
use http::header::CONTENT_TYPE;
use quorate_proto::etcdserverpb::AlarmType;

use super::http::pages::{self, PageSource, ReadFuture};
use super::http::rules::ClientRules;
use super::{gateway, v2};
use crate::core::membership::ETCD_VERSION;
use crate::core::types::MemberId;
use crate::metrics::{Method, Metrics};
use crate::status;

/// A whole client port, gRPC included. `rules` makes the rules for browsers.
pub fn client_router(rules: impl FnOnce(Arc<dyn PageSource>) -> ClientRules) -> Router {
    let http = pages::client_router(Arc::new(UnderRepair), Metrics::global()).fallback(refuse_http);
    rules(Arc::new(UnderRepair)).guard(http).layer(axum::middleware::from_fn(refuse_grpc))
}

/// A whole metrics port.
pub fn metrics_router() -> Router {
    pages::metrics_router(Arc::new(UnderRepair), Metrics::global())
}

async fn refuse_grpc(request: Request, next: axum::middleware::Next) -> Response {
    let content_type = request.headers().get(CONTENT_TYPE);
    if !content_type.is_some_and(|it| it.as_bytes().starts_with(b"application/grpc")) {
        return next.run(request).await;
    }
    Method::from_path(request.uri().path())
        .map_or_else(status::damaged, status::damaged_before)
        .into_http()
}

async fn refuse_http(request: Request) -> Response {
    match request.uri().path().starts_with("/v2") {
        true => v2::damaged(),
        false => gateway::refused(&status::damaged()),
    }
}

/// A member without any state.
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

    fn cmdline(&self) -> Vec<String> {
        std::env::args_os().map(|arg| arg.to_string_lossy().into_owned()).collect()
    }
}
