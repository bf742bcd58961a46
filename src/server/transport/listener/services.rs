//! The gRPC services of the client port, and which of them answers a request.

use axum::Router;
use bytes::Bytes;
use http::{Extensions, HeaderMap, Request, Response};
use tower::Service as _;

use crate::metrics::Method;
use crate::transport::grpc::direct::{Answer, Direct, is_plain};
use crate::transport::grpc::{Origin, Replied};
use crate::transport::{grpc, held, shortcut, status};

/// The gRPC services of the client port.
#[derive(Clone)]
pub struct Services {
    direct: Direct,
    all: grpc::All,
    reflection: Option<Router>,
}

impl Services {
    /// The services in `all`, and reflection.
    pub fn new(all: grpc::All) -> Self {
        let grpc::All { kv, lease, lock, receive_max, .. } = all.clone();
        Services { direct: Direct { kv, lease, lock, receive_max }, all, reflection: reflection() }
    }

    /// The same services for calls that come as JSON, so that their limits hold for both ways together.
    pub fn all(&self) -> &grpc::All {
        &self.all
    }

    /// Answers a gRPC request.
    pub async fn call(&self, request: Request<held::Request>) -> Response<Answer> {
        if let Some(refused) = grpc::deadline::malformed(request.headers()) {
            return refused.map(Answer::Library);
        }
        let method = Method::from_path(request.uri().path());
        let answered = match method {
            Some(method) if Direct::answers(method, request.headers()) => {
                let answered = self.direct.call_http(method, request).await;
                answered.map(|response| response.map(Answer::Direct))
            }
            Some(Method::Watch) if is_plain(request.headers()) => {
                let answered = self.all.watch.call_http(request, self.receive_max());
                answered.map(|response| response.map(|feed| Answer::Feed(Box::pin(feed))))
            }
            Some(Method::LeaseKeepAlive) if is_plain(request.headers()) => {
                let answered = self.direct.lease.keep_alive_http(request, self.receive_max());
                answered.map(|response| response.map(|feed| Answer::Feed(Box::pin(feed))))
            }
            _ => return self.call_library(method, request).await.map(Answer::Library),
        };
        answered.unwrap_or_else(|status| in_etcds_words(status.into_http()).map(Answer::Library))
    }

    /// Answers a call that the HTTP library does not know of, as [`Direct::call`] does.
    ///
    /// # Errors
    /// The header fields of the response with which the call is refused.
    pub async fn answer(
        &self,
        request: shortcut::Request,
        extensions: &Extensions,
    ) -> Result<Replied<Bytes>, HeaderMap> {
        let shortcut::Request { head, message } = request;
        let origin = Origin { metadata: &head.metadata, extensions };
        self.direct.call(head.method, origin, message).await.map_err(refusal)
    }

    /// The length of the longest request.
    pub fn receive_max(&self) -> usize {
        self.direct.receive_max
    }

    async fn call_library(
        &self,
        method: Option<Method>,
        request: Request<held::Request>,
    ) -> Response<tonic::body::Body> {
        let path = request.uri().path();
        let service = path.strip_prefix('/').and_then(|path| path.split_once('/'));
        match (method, service) {
            // Boxed, because all calls have as much room as the largest of them needs.
            (Some(method), _) => in_etcds_words(Box::pin(self.all.call(method, request)).await),
            (None, Some((name, _))) if name.starts_with("grpc.reflection.") => {
                self.reflect(request).await
            }
            (None, _) => unknown(path),
        }
    }

    async fn reflect(&self, request: Request<held::Request>) -> Response<tonic::body::Body> {
        match self.reflection.clone() {
            Some(mut router) => match router.call(request).await {
                Ok(response) => response.map(tonic::body::Body::new),
                Err(never) => match never {},
            },
            None => unknown(request.uri().path()),
        }
    }
}

const REFLECTION_V1: &str = "/grpc.reflection.v1.ServerReflection/{method}";
const REFLECTION_V1ALPHA: &str = "/grpc.reflection.v1alpha.ServerReflection/{method}";

/// Server reflection, which etcd does not have: tools can list the services and call them.
fn reflection() -> Option<Router> {
    let builder = || {
        tonic_reflection::server::Builder::configure()
            .register_encoded_file_descriptor_set(quorate_proto::DESCRIPTORS)
    };
    let v1 = builder().build_v1().ok()?;
    let v1alpha = builder().build_v1alpha().ok()?;
    Some(Router::new().route_service(REFLECTION_V1, v1).route_service(REFLECTION_V1ALPHA, v1alpha))
}

/// The answer to a call of an unknown service or method.
fn unknown(path: &str) -> Response<tonic::body::Body> {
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
    tonic::Status::unimplemented(text).into_http()
}

/// The header fields of the response with which a call is refused.
pub fn refusal(status: tonic::Status) -> HeaderMap {
    in_etcds_words(status.into_http()).into_parts().0.headers
}

/// Translates the errors of the gRPC library into errors that etcd's clients know.
fn in_etcds_words(response: Response<tonic::body::Body>) -> Response<tonic::body::Body> {
    if !response.headers().contains_key("grpc-status") {
        return response;
    }
    let told = tonic::Status::from_header_map(response.headers());
    let said = told.and_then(|told| status::in_etcds_words(&told));
    said.map_or(response, tonic::Status::into_http)
}
