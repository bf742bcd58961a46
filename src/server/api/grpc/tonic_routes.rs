//! Holds all gRPC services, and routes the calls that go through tonic.
//!
//! tonic sees the messages as raw bytes, and only a thin adapter around each handler knows their
//! types. With tonic's generated servers, its generic code would be compiled once for each method.

use std::future::ready;
use std::sync::Arc;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use futures_util::future::BoxFuture;
use futures_util::{StreamExt, stream};
use http_body_util::Full;
use prost::Message;
use quorate_proto::etcdserverpb::lease_server::Lease;
use quorate_proto::etcdserverpb::watch_server::Watch;
use quorate_telemetry::metrics::Method;
use tonic::body::Body;
use tonic::codec::{Codec, CompressionEncoding, DecodeBuf, Decoder, EncodeBuf, Encoder};
use tonic::server::Grpc;
use tonic::{Request, Response, Status, Streaming};
use tower::service_fn;

use super::response_stream::Responses;
use super::unary::{RESPONSE_MAX, decoded, put_prefix};
use super::{
    admin, auth, clients, cluster, election, health, inspect, kv, lease, limits, lock, maintenance,
    monitor, times, watch,
};
use crate::access::Access;
use crate::admission::metered_body::PREFIX;

/// The services of a member. Clones share the state that enforces limits.
#[derive(Clone)]
pub struct TonicRoutes {
    pub access: Arc<Access>,
    pub kv: kv::Kv,
    pub watch: watch::Watch,
    pub lease: lease::Lease,
    pub cluster: cluster::Cluster,
    pub maintenance: maintenance::Maintenance,
    pub auth: auth::Auth,
    pub lock: lock::Lock,
    pub election: election::Election,
    pub health: health::Health,
    pub admin: admin::Admin,
    pub inspect: inspect::Inspect,
    pub times: times::Times,
    pub monitor: monitor::Monitor,
    pub limits: limits::Limits,
    pub clients: clients::Clients,
    /// The maximum size of a request in bytes.
    pub receive_max: usize,
}

/// The future that a handler returns.
type HandlerFuture<'s, R> = BoxFuture<'s, Result<Response<R>, Status>>;

impl TonicRoutes {
    pub fn new(
        access: &Arc<Access>,
        maintenance: maintenance::Maintenance,
        stops_on_defrag: bool,
        receive_max: usize,
    ) -> Self {
        TonicRoutes {
            access: access.clone(),
            kv: kv::Kv(access.clone()),
            watch: watch::Watch(access.clone()),
            lease: lease::Lease(access.clone()),
            cluster: cluster::Cluster(access.clone()),
            maintenance,
            auth: auth::Auth(access.clone()),
            lock: lock::Lock(access.clone()),
            election: election::Election(access.clone()),
            health: health::Health { access: access.clone(), stops_on_defrag },
            admin: admin::Admin(access.clone()),
            inspect: inspect::Inspect(access.clone()),
            times: times::Times(access.clone()),
            monitor: monitor::Monitor(access.clone()),
            limits: limits::Limits(access.clone()),
            clients: clients::Clients(access.clone()),
            receive_max,
        }
    }

    /// Serves a call through tonic.
    pub async fn call(&self, method: Method, request: http::Request<Body>) -> http::Response<Body> {
        match method {
            Method::Watch => self.call_bidi(request, |all, call| all.watch.watch(call)).await,
            Method::LeaseKeepAlive => {
                self.call_bidi(request, |all, call| all.lease.lease_keep_alive(call)).await
            }
            _ => {
                let service = service_fn(|call| async move { self.begin(method, call)?.await });
                let mut grpc = self.grpc(BytesCodec, &request);
                grpc.server_streaming(service, request).await
            }
        }
    }

    /// Serves a bidirectional stream.
    async fn call_bidi<Q: Message + Default + 'static, R: Message + 'static>(
        &self,
        request: http::Request<Body>,
        method: fn(&TonicRoutes, Request<Streaming<Q>>) -> HandlerFuture<'_, Responses<R>>,
    ) -> http::Response<Body> {
        let mut grpc = self.grpc(tonic_prost::ProstCodec::default(), &request);
        grpc.streaming(service_fn(|call| method(self, call)), request).await
    }

    /// Configures tonic with the size limits and the compression for this call.
    fn grpc<C: Codec>(&self, codec: C, request: &http::Request<Body>) -> Grpc<C> {
        let grpc = Grpc::new(codec)
            .accept_compressed(CompressionEncoding::Gzip)
            .max_decoding_message_size(self.receive_max)
            .max_encoding_message_size(RESPONSE_MAX);
        // As in etcd, the response is compressed only if the request was, regardless of
        // `grpc-accept-encoding`.
        if request.headers().get("grpc-encoding").is_some_and(|name| name == "gzip") {
            grpc.send_compressed(CompressionEncoding::Gzip)
        } else {
            grpc
        }
    }

    /// Decodes the request of a unary or server-streaming call, and calls its handler.
    fn begin(
        &self,
        method: Method,
        call: Request<Bytes>,
    ) -> Result<HandlerFuture<'_, Responses<Bytes>>, Status> {
        macro_rules! invoke {
            (Unary $call:expr) => {
                Ok(single($call))
            };
            (ServerStream $call:expr) => {
                Ok(many($call))
            };
            (Bidi $call:expr) => {
                Err(Status::unimplemented(format!("{} has no handler", method.path())))
            };
        }
        macro_rules! dispatch {
            ($($method:ident $kind:ident $service:ident $handler:path, $name:ident $types:tt;)*) => {
                match method {
                    $(Method::$method => invoke!($kind $handler(&self.$service, read(call)?)),)*
                }
            };
        }
        quorate_proto::with_methods!(dispatch)
    }
}

fn read<Q: Message + Default>(call: Request<Bytes>) -> Result<Request<Q>, Status> {
    let request = decoded(call.get_ref().clone())?;
    Ok(call.map(|_| request))
}

fn encoded(reply: &impl Message) -> Bytes {
    let mut bytes = BytesMut::with_capacity(reply.encoded_len());
    reply.encode_raw(&mut bytes);
    bytes.freeze()
}

/// Encodes the response of a unary call as a stream of one message, which is the same on the wire.
fn single<R: Message + 'static>(
    running: HandlerFuture<'_, R>,
) -> HandlerFuture<'_, Responses<Bytes>> {
    fn only(reply: Bytes) -> Responses<Bytes> {
        stream::once(ready(Ok(reply))).boxed()
    }
    Box::pin(async { Ok(running.await?.map(|reply| only(encoded(&reply)))) })
}

/// Encodes each response of a server-streaming call.
fn many<R: Message + 'static>(
    running: HandlerFuture<'_, Responses<R>>,
) -> HandlerFuture<'_, Responses<Bytes>> {
    let each = |replies: Responses<R>| replies.map(|reply| Ok(encoded(&reply?))).boxed();
    Box::pin(async move { Ok(running.await?.map(each)) })
}

/// Decompresses a request. Both the input and the result include the gRPC message prefix.
pub(super) async fn decompressed(message: Bytes, length_max: usize) -> Result<Bytes, Status> {
    let (body, gzip) = (Full::new(message), Some(CompressionEncoding::Gzip));
    let mut messages = Streaming::new_request(BytesCodec, body, gzip, Some(length_max));
    let plain = messages.message().await?.unwrap_or_default();
    let mut message = Vec::with_capacity(PREFIX + plain.len());
    put_prefix(plain.len(), &mut message);
    message.extend_from_slice(&plain);
    Ok(message.into())
}

/// A tonic codec that passes messages through as raw bytes.
struct BytesCodec;

impl Codec for BytesCodec {
    type Encode = Bytes;
    type Decode = Bytes;
    type Encoder = BytesCodec;
    type Decoder = BytesCodec;

    fn encoder(&mut self) -> BytesCodec {
        BytesCodec
    }

    fn decoder(&mut self) -> BytesCodec {
        BytesCodec
    }
}

impl Encoder for BytesCodec {
    type Item = Bytes;
    type Error = Status;

    fn encode(&mut self, message: Bytes, out: &mut EncodeBuf<'_>) -> Result<(), Status> {
        out.put_slice(&message);
        Ok(())
    }
}

impl Decoder for BytesCodec {
    type Item = Bytes;
    type Error = Status;

    fn decode(&mut self, message: &mut DecodeBuf<'_>) -> Result<Option<Bytes>, Status> {
        // A slice would pin tonic's buffer of 8 KiB for as long as a lock or a campaign waits.
        let bytes = message.copy_to_bytes(message.remaining());
        Ok(Some(if bytes.len() < 4 << 10 { Bytes::copy_from_slice(&bytes) } else { bytes }))
    }
}
