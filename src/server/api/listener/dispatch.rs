//! The entry point of every request: gRPC, JSON, WebSocket handshakes, the v2 API and the pages.
//!
//! hyper passes every request on every port to [`Dispatcher::dispatch`], and there is no other path
//! from a socket to a service. So a policy for all requests belongs in that function. A policy that
//! depends on the v3 method and the caller belongs in `begin_call` of `grpc/call.rs`.
//!
//! `dispatch` knows the path, the headers, and the client's address and certificate; the body is
//! still unread. `begin_call` knows the method and the credentials, which `Access::principal` turns
//! into a user. It also sees the inner calls of locks and elections, marked as `InternalCall`. A
//! stream passes both once, when it opens.
//!
//! The audit log needs the keys and the result. So its records are made later: in `run_unary` and
//! `open_stream`, and in `v2/audit.rs` and `http/audit.rs`.

use std::convert::Infallible;
use std::future::ready;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Instant;

use axum::response::IntoResponse;
use futures_util::future::LocalBoxFuture;
use http::{Extensions, HeaderValue, Request, Response, StatusCode, Version, header};
use http_body_util::Either;
use hyper::body::Incoming;
use quorate_net::drain_body::DrainOnDrop;
use tower::Service as _;

use super::ListenerServices;
use super::quorum_wait::{QuorumWait, Treatment, refusal};
use crate::admission::label_connection;
use crate::admission::memory_budget::Account;
use crate::admission::metered_body;
use crate::api::grpc::unary::GrpcBody;
use crate::api::http::AwaitsQuorum;
use crate::socket::{AcceptedConnection, ConnectionScoped, OverTls};
use crate::status;

type Body = Either<
    metered_body::MeteredResponse<GrpcBody>,
    metered_body::MeteredResponse<axum::body::Body>,
>;
/// Boxed, so that a long-lived stream does not keep the memory that was needed to start it.
type ResponseFuture = LocalBoxFuture<'static, Result<Response<Body>, Infallible>>;

/// Hands the requests of a connection to the services of its port.
pub(super) struct Dispatcher {
    served: ListenerServices,
    account: Arc<Account>,
    tls: bool,
    /// The connection's metadata for the services. Frequent calls borrow it, which avoids the
    /// allocations of a clone.
    extensions: Extensions,
    /// Attached to upgrade requests, so that a WebSocket keeps the connection's resources alive.
    kept: ConnectionScoped,
    quorum_wait: Option<QuorumWait>,
}

impl Dispatcher {
    pub fn new(
        served: ListenerServices,
        opened: &AcceptedConnection,
        account: Arc<Account>,
        kept: ConnectionScoped,
        quorum_wait: Option<QuorumWait>,
    ) -> Rc<Self> {
        let (mut extensions, tls) = (Extensions::new(), opened.is_tls());
        label_connection(&account, opened.client.as_ref(), opened.common_name.as_deref());
        extensions.insert(account.clone());
        if let Some(client) = &opened.client {
            extensions.insert(client.clone());
        }
        if tls {
            extensions.insert(OverTls);
        }
        Rc::new(Dispatcher { served, account, tls, extensions, kept, quorum_wait })
    }

    /// Admits a request, charges it to its connection, and calls its service. The body has not been
    /// read yet.
    pub fn dispatch(self: Rc<Self>, mut request: Request<Incoming>) -> ResponseFuture {
        let (account, started) = (self.account.clone(), Instant::now());
        let for_grpc = self.is_for_grpc(&request);
        let version = request.version();
        let mut held = None;
        if let Some(wait) = self.quorum_wait.as_ref().filter(|wait| wait.lasts()) {
            match wait.treatment(&request, for_grpc) {
                Treatment::Serve => _ = request.extensions_mut().insert(AwaitsQuorum),
                Treatment::Hold => held = Some(wait.clone()),
                Treatment::Refuse => return self.refuse(version, refusal(&request).into_http()),
            }
        }
        let headers = metered_body::header_bytes(request.headers());
        let has_room = headers.is_none() || !account.is_overdrawn();
        let Some(call) = account.call().filter(|_| has_room) else {
            return self.refuse(
                version,
                if for_grpc {
                    status::budget_exceeded().into_http()
                } else {
                    StatusCode::SERVICE_UNAVAILABLE.into_response()
                },
            );
        };
        let headers = headers.map(|bytes| account.hold_request(bytes));
        match (&self.served.grpc, &self.served.http) {
            (Some(services), _) if for_grpc && has_grpc_content_type(&request) => {
                let (services, timed) = (services.clone(), services.timed(request.uri().path()));
                let request = request.map(|body| metered_body::MeteredRequest::new(body, &account));
                Box::pin(async move {
                    if let Some(wait) = held {
                        // Boxed, so that the wait does not enlarge the future of every call.
                        Box::pin(wait.ended()).await;
                    }
                    let response = services.call(request, &self.extensions).await;
                    drop(headers);
                    Ok(metered_body::MeteredResponse::of(response, version, account, Some(call))
                        .map(|body| Either::Left(body.timed(timed, started))))
                })
            }
            (_, Some(router)) if !for_grpc => {
                request.extensions_mut().extend(self.extensions.clone());
                if request.headers().contains_key(header::UPGRADE) {
                    request.extensions_mut().insert(self.kept.clone());
                }
                let waits = request.headers().contains_key(header::EXPECT);
                let request = request.map(|body| DrainOnDrop::new(body, waits));
                let mut router = router.clone();
                Box::pin(async move {
                    if let Some(wait) = held {
                        wait.ended().await;
                    }
                    let response = router.call(request).await?;
                    let timed = response.extensions().get().copied();
                    drop(headers);
                    Ok(metered_body::MeteredResponse::of(response, version, account, Some(call))
                        .map(|body| Either::Right(body.timed(timed, started))))
                })
            }
            _ => self.refuse(version, not_grpc()),
        }
    }

    fn is_for_grpc(&self, request: &Request<Incoming>) -> bool {
        // As in etcd, one server handles both gRPC and HTTP over TLS, and paths below `/v3/` always
        // go to the gateway.
        let for_http = self.tls
            && self.served.http.is_some()
            && (content_subtype(request).is_none() || request.uri().path().starts_with("/v3/"));
        self.served.grpc.is_some() && request.version() == Version::HTTP_2 && !for_http
    }

    fn refuse(&self, version: Version, response: Response<axum::body::Body>) -> ResponseFuture {
        let response =
            metered_body::MeteredResponse::of(response, version, self.account.clone(), None);
        Box::pin(ready(Ok(response.map(Either::Right))))
    }
}

/// Returns the rest of the content type after `application/grpc`, or `None` without that prefix.
fn content_subtype(request: &Request<Incoming>) -> Option<&[u8]> {
    request.headers().get(header::CONTENT_TYPE)?.as_bytes().strip_prefix(b"application/grpc")
}

/// Whether the content type is gRPC's. `application/grpc+proto` is, but `application/grpc-web` is
/// another protocol.
fn has_grpc_content_type(request: &Request<Incoming>) -> bool {
    matches!(content_subtype(request), Some([] | [b'+' | b';', ..]))
}

fn not_grpc() -> Response<axum::body::Body> {
    let mut response = StatusCode::UNSUPPORTED_MEDIA_TYPE.into_response();
    let accept = HeaderValue::from_static("application/grpc");
    response.headers_mut().insert(header::ACCEPT, accept);
    response
}
