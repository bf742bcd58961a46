//! Serves the requests that followers forward to the leader: `/leases`, `/leases/internal`,
//! `/members/promote/<id>`, and the batch endpoint in `renewals.rs`. `leader_client.rs` is the
//! client.

use std::sync::Arc;

use axum::Router;
use axum::body::Body;
use axum::extract::{Path, State};
use axum::response::{IntoResponse, Response};
use axum::routing::any;
use bytes::Bytes;
use failpoint::failpoint;
use http::{HeaderMap, HeaderValue, Method, Request, StatusCode, header};
use http_body_util::{BodyExt, LengthLimitError, Limited};
use quorate_core::types::{LeaseId, MemberId};
use quorate_proto::{etcdserverpb as pb, leasepb};

use super::leader_client::PROTOBUF;
use super::renewals;
use crate::access::Access;
use crate::actors::lease::RenewResult;
use crate::actors::request::RequestError;
use crate::api::http::response::{method_not_allowed, text_error};
use crate::auth::identity::Credentials;
use crate::member::{ChangeError, NotPrimary};

/// The maximum size of a request body from another member, in bytes.
const REQUEST_MAX: usize = 64 * 1024;
/// The error texts for an unknown lease, and for a member that is not the leader.
const LEASE_NOT_FOUND: &str = "lease not found";
const NOT_PRIMARY: &str = "not a primary lessor";

/// Returns the router for these requests.
pub fn router(access: Arc<Access>) -> Router {
    Router::new()
        .route("/leases", any(renew))
        .route("/leases/internal", any(time_to_live))
        .route(renewals::PATH, any(renew_all))
        .route("/members/promote/{id}", any(promote_member))
        .with_state(access)
}

/// The body of a request to the leader, or the response that refuses the request.
async fn body(request: Request<Body>) -> Result<Bytes, Response> {
    if request.method() != Method::POST {
        return Err(method_not_allowed("POST"));
    }
    let body = Limited::new(request.into_body(), REQUEST_MAX).collect().await;
    let body = body.map_err(|error| {
        if error.is::<LengthLimitError>() {
            text_error(StatusCode::PAYLOAD_TOO_LARGE, "request body is too large")
        } else {
            text_error(StatusCode::BAD_REQUEST, "error reading body")
        }
    })?;
    Ok(body.to_bytes())
}

/// Like `body`, but also decodes the body as a protobuf message.
async fn posted<T: prost::Message + Default>(request: Request<Body>) -> Result<T, Response> {
    T::decode(body(request).await?).map_err(|_| unreadable())
}

fn unreadable() -> Response {
    text_error(StatusCode::BAD_REQUEST, "error unmarshalling request")
}

fn refused(error: &RequestError) -> Response {
    match error {
        RequestError::NotApplied => text_error(
            StatusCode::REQUEST_TIMEOUT,
            "waiting for node to catch up its applied index has timed out",
        ),
        error => text_error(StatusCode::BAD_REQUEST, &error.to_string()),
    }
}

fn protobuf(message: &impl prost::Message) -> Response {
    ([(header::CONTENT_TYPE, PROTOBUF)], message.encode_to_vec()).into_response()
}

async fn renew(State(access): State<Arc<Access>>, request: Request<Body>) -> Response {
    let request: pb::LeaseKeepAliveRequest = match posted(request).await {
        Ok(request) => request,
        Err(refusal) => return refusal,
    };
    let member = &access.member;
    if !member.is_leading() {
        return text_error(StatusCode::BAD_REQUEST, NOT_PRIMARY);
    }
    failpoint!("beforeServeHTTPLeaseRenew");
    match member.renew_here(LeaseId(request.id)).await {
        Ok(RenewResult::Ttl(ttl)) => {
            protobuf(&pb::LeaseKeepAliveResponse { header: None, id: request.id, ttl })
        }
        Ok(RenewResult::Gone) => text_error(StatusCode::NOT_FOUND, LEASE_NOT_FOUND),
        Ok(RenewResult::NotPrimary) => text_error(StatusCode::BAD_REQUEST, NOT_PRIMARY),
        Err(error) => refused(&error),
    }
}

async fn renew_all(State(access): State<Arc<Access>>, request: Request<Body>) -> Response {
    match body(request).await.map(|question| renewals::lease_ids(&question)) {
        Ok(Some(ids)) => renewals::answer(access.member.try_keep_alive(ids).await).into_response(),
        Ok(None) => unreadable(),
        Err(refusal) => refusal,
    }
}

async fn time_to_live(State(access): State<Arc<Access>>, request: Request<Body>) -> Response {
    let request: leasepb::LeaseInternalRequest = match posted(request).await {
        Ok(request) => request,
        Err(refusal) => return refusal,
    };
    let Some(request) = request.lease_time_to_live_request else {
        return unreadable();
    };
    let member = &access.member;
    if !member.leads().await {
        return text_error(StatusCode::INTERNAL_SERVER_ERROR, NOT_PRIMARY);
    }
    let left = async {
        member.wait_applied().await?;
        failpoint!("beforeLookupWhenForwardLeaseTimeToLive");
        member.time_to_live_here(request).await
    };
    match left.await {
        Ok(Ok(Some(mut left))) => {
            // An etcd follower fills in the header's fields, so the header must be present.
            left.header = Some(pb::ResponseHeader::default());
            let lease_time_to_live_response = Some(left);
            protobuf(&leasepb::LeaseInternalResponse { lease_time_to_live_response })
        }
        Ok(Ok(None)) => text_error(StatusCode::NOT_FOUND, LEASE_NOT_FOUND),
        Ok(Err(NotPrimary)) => text_error(StatusCode::INTERNAL_SERVER_ERROR, NOT_PRIMARY),
        Err(error) => refused(&error),
    }
}

/// Returns an error response that makes an etcd follower retry.
fn not_promoted() -> Response {
    let kind = HeaderValue::from_static("application/json");
    let body = "{\"message\":\"Internal Server Error\"}\n";
    (StatusCode::INTERNAL_SERVER_ERROR, [(header::CONTENT_TYPE, kind)], body).into_response()
}

async fn promote_member(
    State(access): State<Arc<Access>>,
    Path(id): Path<String>,
    method: Method,
    headers: HeaderMap,
) -> Response {
    if method != Method::POST {
        return method_not_allowed("POST");
    }
    // The follower has already checked the permission, but its auth state may be stale.
    let token = headers.get(header::AUTHORIZATION).map(|token| token.to_str().unwrap_or_default());
    let request = pb::MemberPromoteRequest::default();
    if let Err(status) = access.let_in(Credentials::handed_on(token), &request).await {
        tracing::warn!(error = status.message(), "refused to promote a member");
        return not_promoted();
    }
    let response = match id.parse() {
        Err(_) => {
            let text = format!("member {id} not found in cluster");
            text_error(StatusCode::NOT_FOUND, &text)
        }
        Ok(id) => match access.member.promote_member(MemberId(id), None).await {
            Ok(members) => {
                let mut json = serde_json::to_string(&members).expect("members are always JSON");
                json.push('\n');
                let kind = HeaderValue::from_static("application/json");
                ([(header::CONTENT_TYPE, kind)], json).into_response()
            }
            Err(error @ ChangeError::NotFound) => text_error(StatusCode::NOT_FOUND, &error.text()),
            Err(error @ (ChangeError::NotLearner | ChangeError::NotReady)) => {
                text_error(StatusCode::PRECONDITION_FAILED, &error.text())
            }
            Err(error) => {
                tracing::warn!(error = error.text(), "failed to promote a member");
                not_promoted()
            }
        },
    };
    super::of_cluster(&access.member, response)
}

#[cfg(test)]
mod tests;
