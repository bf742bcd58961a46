//! Calls the gRPC handler of a JSON request. The paths are the `@json` tags in the .proto files.

use axum::response::Response;
use futures_util::future::BoxFuture;
use quorate_core::txn_outline::Outline;
use quorate_proto::methods::Method;
use tonic::Status;

use super::body::decoded;
use super::{Call, JsonRequest, reply, too_large};
use crate::api::grpc;

/// Calls one method. Only these functions depend on the method's message types, so the code around
/// them is compiled once.
enum Handler {
    /// Decodes the request, and starts a unary call that returns the JSON response.
    Single(
        fn(
            &grpc::TonicRoutes,
            JsonRequest,
        ) -> Result<BoxFuture<'_, Result<Vec<u8>, Status>>, Status>,
    ),
    /// Runs a call whose response is a stream of messages, or is sent in pieces.
    Stream(fn(&grpc::TonicRoutes, Call) -> BoxFuture<'_, Result<Response, Status>>),
}

impl Handler {
    async fn run(self, services: &grpc::TonicRoutes, call: Call) -> Result<Response, Status> {
        match self {
            Handler::Single(begin) => {
                let (request, body) = call.single().await?;
                let running = begin(services, request)?;
                body.discard().unless(running).await.map(reply::single)
            }
            Handler::Stream(run) => run(services, call).await,
        }
    }
}

/// Builds the [`Handler`] for a call type. There are two special forms: `large` is a unary call
/// whose response may be sent in pieces, and `lines` is a stream whose service encodes the JSON.
macro_rules! calling {
    (Unary $service:ident $method:path) => {
        Handler::Single(|all, request| Ok(reply::text($method(&all.$service, request.read()?))))
    };
    (large $service:ident $method:path $(, unless $refusal:ident)?) => {
        Handler::Stream(|all, call| {
            Box::pin(async move {
                let encoding = call.encoding;
                let (request, body) = call.single().await?;
                $($refusal(all, &request).await?;)?
                let (metadata, extensions, request) = request.read()?.into_parts();
                let origin = grpc::RequestContext { metadata: &metadata, extensions: &extensions };
                let serving = $method(&all.$service, origin, request);
                body.discard().unless(reply::long(all, origin, encoding, serving)).await
            })
        })
    };
    (ServerStream $service:ident $method:path) => {
        Handler::Stream(|all, call| {
            Box::pin(async move {
                let (request, body) = call.single().await?;
                Ok(reply::stream($method(&all.$service, request.read()?), body.discard()).await)
            })
        })
    };
    (lines $service:ident $method:path) => {
        Handler::Stream(|all, call| {
            Box::pin(async move {
                let (requests, gone) = call.stream().await?;
                Ok(reply::reserved_lines($method(&all.$service, requests), gone).await)
            })
        })
    };
    (Bidi $service:ident $method:path) => {
        Handler::Stream(|all, call| {
            Box::pin(async move {
                let (requests, gone) = call.stream().await?;
                Ok(reply::stream($method(&all.$service, requests), gone).await)
            })
        })
    };
}

/// Fails for a transaction that is too large to be valid, without decoding it whole.
async fn refuse_oversized(all: &grpc::TonicRoutes, request: &JsonRequest) -> Result<(), Status> {
    let JsonRequest { metadata, extensions, text: Some(text), receive_max } = request else {
        return Ok(());
    };
    let outline = decoded::<Outline>(text)?;
    if outline.encoded_len() > *receive_max {
        return Err(too_large(outline.encoded_len(), *receive_max));
    }
    let Some(txn) = grpc::OversizedTxn::of(&all.access, outline) else { return Ok(()) };
    Err(txn.refuse(&all.access, grpc::RequestContext { metadata, extensions }).await)
}

fn handler(method: Method) -> Handler {
    macro_rules! by_call_type {
        ($($method:ident $kind:ident $service:ident $handler:path, $name:ident $types:tt;)*) => {
            match method {
                $(Method::$method => calling!($kind $service $handler),)*
                _ => unreachable!("the method was found by its JSON path"),
            }
        };
    }
    match method {
        Method::Range => calling!(large kv grpc::kv::Kv::serve_range),
        Method::DeleteRange => calling!(large kv grpc::kv::Kv::serve_delete),
        Method::Txn => calling!(large kv grpc::kv::Kv::serve_txn, unless refuse_oversized),
        Method::LeaseTimeToLive => calling!(large lease grpc::lease::Lease::serve_time_to_live),
        Method::LeaseLeases => calling!(large lease grpc::lease::Lease::serve_leases),
        Method::Watch => calling!(lines watch grpc::watch::Watch::open_json),
        _ => quorate_proto::with_json_methods!(by_call_type),
    }
}

/// Reads the request, calls the service, and returns its response. `method` must have a JSON path.
pub(super) async fn run(
    method: Method,
    services: &grpc::TonicRoutes,
    call: Call,
) -> Result<Response, Status> {
    handler(method).run(services, call).await
}
