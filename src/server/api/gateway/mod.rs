//! The gRPC services as JSON over HTTP, below `/v3/`: docs/internals/etcd/api.md, "JSON gateway".
//!
//! Each request is converted to the message that a gRPC client would have sent. The same service
//! handles it in-process, and the response is encoded as JSON. There is no second connection and no
//! second copy of the services' checks, limits and accounting. `body.rs` reads requests and bounds
//! their size, and `metadata.rs` translates headers.

mod body;
mod header_case;
mod metadata;
mod patroni;
mod reply;
mod routes;
pub mod websocket;

pub(super) use self::reply::refused;

use std::sync::Arc;

use axum::Router;
use axum::body::Body;
use axum::extract::{Request, State};
use axum::response::Response;
use axum::routing::any;
use bytes::Bytes;
use http::header::LOCATION;
use http::{HeaderValue, StatusCode};
use prost::Message;
use quorate_core::etcd_changes;
use quorate_proto::json::Json;
use quorate_proto::methods::Method;
use tonic::metadata::MetadataMap;
use tonic::{Extensions, Status, Streaming};

use self::body::{DisconnectSignal, FramedBody, JsonValues};
use crate::admission::memory_budget::Account;
use crate::admission::metered_body::Timed;
use crate::api::grpc;
use crate::api::grpc::read::Encoding;

/// Routes the paths below `/v3/` to the gRPC services.
pub struct Gateway {
    services: grpc::TonicRoutes,
}

impl Gateway {
    /// Creates the gateway to these services.
    pub fn new(services: grpc::TonicRoutes) -> Self {
        Gateway { services }
    }

    /// Serves everything below `/v3/`.
    pub fn router(self) -> Router {
        Router::new()
            .route("/v3", any(moved))
            .route("/v3/", any(serve))
            .route("/v3/{*path}", any(serve))
            .with_state(Arc::new(self))
    }

    async fn handle(&self, request: Request) -> Response {
        let (head, body) = request.into_parts();
        let path = head.uri.path().strip_prefix("/v3/");
        let Some(method) = path.and_then(Method::from_json_path) else {
            return reply::refused(&Status::not_found("Not Found"));
        };
        if head.method != http::Method::POST {
            return reply::refused(&Status::unimplemented("Method Not Allowed"));
        }
        match metadata::of(&head.headers) {
            Ok(metadata) => {
                let account = head.extensions.get::<Arc<Account>>();
                let receive_max = self.services.receive_max;
                let mut body = JsonValues::new(body, receive_max, account.cloned());
                if method.waits()
                    || method == Method::Observe
                    || head.extensions.get::<websocket::Admitted>().is_some()
                {
                    body.never_reserve();
                }
                // Only the account is passed on. The other extensions hold the client's
                // certificate, which gives a JSON call no permissions.
                let mut extensions = Extensions::default();
                if let Some(account) = account {
                    extensions.insert(account.clone());
                }
                let encoding = head.extensions.get().copied().unwrap_or(Encoding::Json);
                let call = Call { metadata, extensions, body, receive_max, encoding };
                let ran = routes::run(method, &self.services, call).await;
                let mut response = ran.unwrap_or_else(|status| {
                    self.note_loose_json(method, &head, &status);
                    reply::refused(&status)
                });
                if let Some(seconds) =
                    self.services.access.member.metrics().response_seconds(method)
                {
                    response.extensions_mut().insert(Timed(seconds));
                }
                response
            }
            Err(status) => reply::refused(&status),
        }
    }

    /// Notes a failed call if the gateway of an older etcd accepted its JSON.
    fn note_loose_json(&self, method: Method, head: &http::request::Parts, status: &Status) {
        if body::was_accepted(status)
            && let Ok(metadata) = metadata::of(&head.headers)
        {
            let origin = grpc::RequestContext { metadata: &metadata, extensions: &head.extensions };
            let (call, reason) = (etcd_changes::Call::LooseJson, etcd_changes::Reason::Malformed);
            self.services.access.note_refusal(call, reason, method, origin.caller());
        }
    }
}

async fn serve(State(gateway): State<Arc<Gateway>>, request: Request) -> Response {
    if websocket::is_upgrade(request.headers()) {
        let spellings = Box::pin(header_case::websocket()).await;
        let mut response = websocket::upgrade(gateway, request);
        response.extensions_mut().extend(spellings);
        return response;
    }
    let renewal = patroni::Renewal::of(&request);
    let mut response = gateway.handle(request).await;
    if let Some(renewal) = renewal {
        *response.status_mut() = renewal.status(response.status());
    }
    response
}

/// Redirects `/v3` to `/v3/`, as Go's server does. The status makes the client keep its method.
async fn moved() -> Response {
    let mut response = Response::new(Body::empty());
    *response.status_mut() = StatusCode::TEMPORARY_REDIRECT;
    response.headers_mut().insert(LOCATION, HeaderValue::from_static("/v3/"));
    response
}

/// A call as the client sent it.
struct Call {
    metadata: MetadataMap,
    extensions: Extensions,
    body: JsonValues,
    encoding: Encoding,
    receive_max: usize,
}

impl Call {
    /// Reads the request of a unary or server-streaming call. Also returns the rest of the body.
    async fn single(self) -> Result<(JsonRequest, JsonValues), Status> {
        let Call { metadata, extensions, mut body, receive_max, .. } = self;
        let text = body.next_text().await?;
        Ok((JsonRequest { metadata, extensions, text, receive_max }, body))
    }

    /// Returns the request stream of a bidirectional call. Waits for the first request, so that the
    /// client gets an error at once if that request is invalid.
    async fn stream<T: Json + Message + 'static>(
        mut self,
    ) -> Result<(tonic::Request<Streaming<T>>, DisconnectSignal), Status> {
        let first = self.body.next().await?;
        let gone = self.body.watch();
        let messages = FramedBody::stream(first, self.body, self.receive_max);
        let request = tonic::Request::from_parts(self.metadata, self.extensions, messages);
        Ok((request, gone))
    }
}

/// The only request of a call, as JSON.
struct JsonRequest {
    metadata: MetadataMap,
    extensions: Extensions,
    /// `None` for an empty body, which is the empty message.
    text: Option<Bytes>,
    receive_max: usize,
}

impl JsonRequest {
    fn read<T: Json + Message>(self) -> Result<tonic::Request<T>, Status> {
        let message: T = match &self.text {
            Some(text) => body::decoded(text)?,
            None => T::default(),
        };
        let bytes = message.encoded_len();
        if bytes > self.receive_max {
            return Err(too_large(bytes, self.receive_max));
        }
        Ok(tonic::Request::from_parts(self.metadata, self.extensions, message))
    }
}

/// Returns the error for an oversized message, with grpc-go's text.
fn too_large(bytes: usize, max: usize) -> Status {
    Status::resource_exhausted(format!(
        "grpc: received message larger than max ({bytes} vs. {max})"
    ))
}
