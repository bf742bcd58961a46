//! Routes gRPC requests on the client port to their services.

use axum::Router;
use http::{Extensions, Request, Response, StatusCode};
use http_body_util::Full;
use quorate_telemetry::metrics::Method;
use tonic::Status;
use tonic::body::Body;
use tonic::metadata::MetadataMap;
use tower::Service as _;

use crate::admission::metered_body;
use crate::api::grpc::request_message::receive;
use crate::api::grpc::unary::{GrpcBody, UnaryServices, encoding_of, is_plain};
use crate::api::grpc::{self, RequestBuffer, RequestContext, deadline};
use crate::status;

/// The gRPC services of the client port.
#[derive(Clone)]
pub struct Services {
    direct: UnaryServices,
    all: grpc::TonicRoutes,
    reflection: Option<Router>,
}

impl Services {
    /// Wraps the services in `all`, and adds server reflection.
    pub fn new(all: grpc::TonicRoutes) -> Self {
        let grpc::TonicRoutes { kv, lease, receive_max, .. } = all.clone();
        Services { direct: UnaryServices { kv, lease, receive_max }, all, reflection: reflection() }
    }

    /// Returns the services for the JSON gateway. It uses the same instances, so that limits apply
    /// to gRPC and JSON calls together.
    pub fn all(&self) -> &grpc::TonicRoutes {
        &self.all
    }

    /// Returns where the time of a call to `path` is recorded.
    pub(super) fn timed(&self, path: &str) -> Option<metered_body::Timed> {
        let metrics = self.all.access.member.metrics();
        metrics.response_seconds(Method::from_path(path)?).map(metered_body::Timed)
    }

    /// Handles a gRPC request. `connection` holds the metadata of its connection.
    pub(in crate::api) async fn call(
        &self,
        request: Request<metered_body::MeteredRequest>,
        connection: &Extensions,
    ) -> Response<GrpcBody> {
        if let Some(refused) =
            deadline::malformed(request.headers()).or_else(|| not_post(request.method()))
        {
            return refused.map(GrpcBody::Tonic);
        }
        let path = request.uri().path();
        let answered = match Method::from_path(path) {
            Some(method @ (Method::Watch | Method::LeaseKeepAlive)) => {
                self.call_streaming(method, request.map(RequestBuffer::new), connection).await
            }
            Some(method) => self.call_single(method, request, connection).await,
            None if path.starts_with("/grpc.reflection.") => {
                Ok(self.reflect(request).await.map(GrpcBody::Tonic))
            }
            None => Ok(unknown(path).map(GrpcBody::Tonic)),
        };
        answered.unwrap_or_else(|status| in_etcds_words(status.into_http()).map(GrpcBody::Tonic))
    }

    /// Handles a call with a single request message.
    async fn call_single(
        &self,
        method: Method,
        request: Request<metered_body::MeteredRequest>,
        connection: &Extensions,
    ) -> Result<Response<GrpcBody>, Status> {
        let (head, mut body) = request.into_parts();
        body.expect_single(self.all.receive_max, !method.waits());
        let message = receive(&mut body, is_plain(&head.headers), self.all.receive_max);
        let mut metadata = MetadataMap::from_headers(head.headers);
        let message = deadline::await_message(&mut metadata, message).await?;
        let mut charge = body.into_charge();
        charge.finish(message.len())?;
        if let Some(encoding) = UnaryServices::handles(method, metadata.as_ref()) {
            let origin = RequestContext { metadata: &metadata, extensions: connection };
            return self.direct.call(method, origin, message, encoding).await;
        }
        let mut request = Request::new(Body::new(Full::new(message)));
        *request.headers_mut() = metadata.into_headers();
        *request.extensions_mut() = connection.clone();
        Ok(self.call_tonic(method, request).await)
    }

    /// Handles a call with a stream of request messages.
    async fn call_streaming(
        &self,
        method: Method,
        mut request: Request<RequestBuffer>,
        connection: &Extensions,
    ) -> Result<Response<GrpcBody>, Status> {
        *request.extensions_mut() = connection.clone();
        let grpc::TonicRoutes { watch, lease, receive_max, .. } = &self.all;
        match (method, encoding_of(request.headers())) {
            (Method::Watch, Some(encoding)) => watch.serve_watch(request, encoding, *receive_max),
            (Method::LeaseKeepAlive, _) if is_plain(request.headers()) => {
                lease.serve_keep_alive(request, *receive_max)
            }
            // tonic decompresses keep-alives, and rejects unknown encodings.
            _ => Ok(self.call_tonic(method, request.map(Body::new)).await),
        }
    }

    async fn call_tonic(&self, method: Method, request: Request<Body>) -> Response<GrpcBody> {
        // Boxed, because otherwise every call's future would be as large as the largest one.
        in_etcds_words(Box::pin(self.all.call(method, request)).await).map(GrpcBody::Tonic)
    }

    async fn reflect(&self, request: Request<metered_body::MeteredRequest>) -> Response<Body> {
        match self.reflection.clone() {
            Some(mut router) => match router.call(request).await {
                Ok(response) => response.map(Body::new),
                Err(never) => match never {},
            },
            None => unknown(request.uri().path()),
        }
    }
}

const REFLECTION_V1: &str = "/grpc.reflection.v1.ServerReflection/{method}";
const REFLECTION_V1ALPHA: &str = "/grpc.reflection.v1alpha.ServerReflection/{method}";

/// Builds server reflection, which lets tools list and call the services. etcd does not have it.
fn reflection() -> Option<Router> {
    let builder = || {
        tonic_reflection::server::Builder::configure()
            .register_encoded_file_descriptor_set(quorate_proto::DESCRIPTORS)
    };
    let v1 = builder().build_v1().ok()?;
    let v1alpha = builder().build_v1alpha().ok()?;
    Some(Router::new().route_service(REFLECTION_V1, v1).route_service(REFLECTION_V1ALPHA, v1alpha))
}

/// Returns the response to a call of an unknown service or method.
fn unknown(path: &str) -> Response<Body> {
    let text = match path.strip_prefix('/').and_then(|path| path.rsplit_once('/')) {
        Some((service, method)) => {
            if Method::ALL.iter().any(|known| known.parts().0 == service) {
                format!("unknown method {method} for service {service}")
            } else {
                format!("unknown service {service}")
            }
        }
        None => format!("malformed method name: {path:?}"),
    };
    Status::unimplemented(text).into_http()
}

/// Returns an error response with etcd's text if the HTTP method is not POST.
fn not_post(method: &http::Method) -> Option<Response<Body>> {
    (method != http::Method::POST).then(|| {
        let text =
            format!("Received a HEADERS frame with :method \"{method}\" which should be POST");
        let mut response = Status::internal(text).into_http();
        *response.status_mut() = StatusCode::METHOD_NOT_ALLOWED;
        response
    })
}

/// Translates the errors of tonic into errors that etcd's clients know.
fn in_etcds_words(response: Response<Body>) -> Response<Body> {
    if !response.headers().contains_key("grpc-status") {
        return response;
    }
    let original = Status::from_header_map(response.headers());
    let reworded = original.and_then(|original| status::in_etcds_words(&original));
    reworded.map_or(response, Status::into_http)
}
