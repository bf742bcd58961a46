//! All services, and the calls that tonic reads and answers for them.
//!
//! tonic handles every message as bytes, and only the step around a service's method knows its type. With the
//! generated servers, tonic's code would be compiled once for each method.

use std::future::ready;
use std::sync::Arc;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use futures_util::future::BoxFuture;
use futures_util::{StreamExt, stream};
use http_body_util::Full;
use prost::Message;
use quorate_proto::etcdserverpb::auth_server::Auth;
use quorate_proto::etcdserverpb::cluster_server::Cluster;
use quorate_proto::etcdserverpb::kv_server::Kv;
use quorate_proto::etcdserverpb::lease_server::Lease;
use quorate_proto::etcdserverpb::maintenance_server::Maintenance;
use quorate_proto::etcdserverpb::watch_server::Watch;
use quorate_proto::health::health_server::Health;
use quorate_proto::quoratepb::admin_server::Admin;
use quorate_proto::quoratepb::inspect_server::Inspect;
use quorate_proto::quoratepb::times_server::Times;
use quorate_proto::v3electionpb::election_server::Election;
use quorate_proto::v3lockpb::lock_server::Lock;
use tonic::body::Body;
use tonic::codec::{Codec, CompressionEncoding, DecodeBuf, Decoder, EncodeBuf, Encoder};
use tonic::server::Grpc;
use tonic::{Request, Response, Status, Streaming};
use tower::service_fn;

use super::response_stream::Responses;
use super::unary::{RESPONSE_MAX, decoded, put_prefix};
use super::{
    admin, auth, cluster, election, health, inspect, kv, lease, lock, maintenance, times, watch,
};
use crate::access::Access;
use crate::admission::metered_body::PREFIX;
use crate::metrics::Method;

/// The services of a member. Clones share their limits.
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
    /// The length of the longest request.
    pub receive_max: usize,
}

/// A call of a service's method.
type HandlerFuture<'s, R> = BoxFuture<'s, Result<Response<R>, Status>>;

impl TonicRoutes {
    /// All services behind `access`.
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
            receive_max,
        }
    }

    /// Answers a call through tonic.
    pub async fn call(&self, method: Method, request: http::Request<Body>) -> http::Response<Body> {
        match method {
            Method::Watch => self.converse(request, |all, call| all.watch.watch(call)).await,
            Method::LeaseKeepAlive => {
                self.converse(request, |all, call| all.lease.lease_keep_alive(call)).await
            }
            _ => {
                let service = service_fn(|call| async move { self.begin(method, call)?.await });
                let mut grpc = self.grpc(BytesCodec, &request);
                grpc.server_streaming(service, request).await
            }
        }
    }

    /// Answers a call whose client sends many requests.
    async fn converse<Q: Message + Default + 'static, R: Message + 'static>(
        &self,
        request: http::Request<Body>,
        method: fn(&TonicRoutes, Request<Streaming<Q>>) -> HandlerFuture<'_, Responses<R>>,
    ) -> http::Response<Body> {
        let mut grpc = self.grpc(tonic_prost::ProstCodec::default(), &request);
        grpc.streaming(service_fn(|call| method(self, call)), request).await
    }

    /// tonic, with the limits and the compression of this call.
    fn grpc<C: Codec>(&self, codec: C, request: &http::Request<Body>) -> Grpc<C> {
        let grpc = Grpc::new(codec)
            .accept_compressed(CompressionEncoding::Gzip)
            .max_decoding_message_size(self.receive_max)
            .max_encoding_message_size(RESPONSE_MAX);
        // As in etcd, a compressed request gets a compressed response, whatever else the client accepts.
        match request.headers().get("grpc-encoding").is_some_and(|name| name == "gzip") {
            true => grpc.send_compressed(CompressionEncoding::Gzip),
            false => grpc,
        }
    }

    /// Reads the only request of a call, and hands it to its service.
    fn begin(
        &self,
        method: Method,
        call: Request<Bytes>,
    ) -> Result<HandlerFuture<'_, Responses<Bytes>>, Status> {
        macro_rules! methods {
            ($($method:ident => $replies:ident $service:ident $function:path;)*) => {
                match method {
                    $(Method::$method => Ok($replies($function(&self.$service, read(call)?))),)*
                    Method::Watch | Method::LeaseKeepAlive => unreachable!("it has many requests"),
                }
            };
        }
        methods! {
            Range => single kv Kv::range;
            RangeStream => many kv Kv::range_stream;
            Put => single kv Kv::put;
            DeleteRange => single kv Kv::delete_range;
            Txn => single kv Kv::txn;
            Compact => single kv Kv::compact;

            LeaseGrant => single lease Lease::lease_grant;
            LeaseRevoke => single lease Lease::lease_revoke;
            LeaseTimeToLive => single lease Lease::lease_time_to_live;
            LeaseLeases => single lease Lease::lease_leases;

            MemberAdd => single cluster Cluster::member_add;
            MemberRemove => single cluster Cluster::member_remove;
            MemberUpdate => single cluster Cluster::member_update;
            MemberList => single cluster Cluster::member_list;
            MemberPromote => single cluster Cluster::member_promote;

            Alarm => single maintenance Maintenance::alarm;
            Status => single maintenance Maintenance::status;
            Defragment => single maintenance Maintenance::defragment;
            Hash => single maintenance Maintenance::hash;
            HashKv => single maintenance Maintenance::hash_kv;
            Snapshot => many maintenance Maintenance::snapshot;
            MoveLeader => single maintenance Maintenance::move_leader;
            Downgrade => single maintenance Maintenance::downgrade;

            AuthEnable => single auth Auth::auth_enable;
            AuthDisable => single auth Auth::auth_disable;
            AuthStatus => single auth Auth::auth_status;
            Authenticate => single auth Auth::authenticate;
            UserAdd => single auth Auth::user_add;
            UserGet => single auth Auth::user_get;
            UserList => single auth Auth::user_list;
            UserDelete => single auth Auth::user_delete;
            UserChangePassword => single auth Auth::user_change_password;
            UserGrantRole => single auth Auth::user_grant_role;
            UserRevokeRole => single auth Auth::user_revoke_role;
            RoleAdd => single auth Auth::role_add;
            RoleGet => single auth Auth::role_get;
            RoleList => single auth Auth::role_list;
            RoleDelete => single auth Auth::role_delete;
            RoleGrantPermission => single auth Auth::role_grant_permission;
            RoleRevokePermission => single auth Auth::role_revoke_permission;

            HealthCheck => single health Health::check;
            HealthList => single health Health::list;
            HealthWatch => many health Health::watch;

            Lock => single lock Lock::lock;
            Unlock => single lock Lock::unlock;

            Campaign => single election Election::campaign;
            Proclaim => single election Election::proclaim;
            Leader => single election Election::leader;
            Observe => many election Election::observe;
            Resign => single election Election::resign;

            Top => single admin Admin::top;

            Scope => single inspect Inspect::scope;
            List => single inspect Inspect::list;
            Sizes => single inspect Inspect::sizes;
            Versions => single inspect Inspect::versions;

            RevisionTimes => single times Times::revision_times;
        }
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

/// A call with a single reply. On the wire, it is a stream of one.
fn single<R: Message + 'static>(
    running: HandlerFuture<'_, R>,
) -> HandlerFuture<'_, Responses<Bytes>> {
    fn only(reply: Bytes) -> Responses<Bytes> {
        stream::once(ready(Ok(reply))).boxed()
    }
    Box::pin(async { Ok(running.await?.map(|reply| only(encoded(&reply)))) })
}

/// A call with a stream of replies.
fn many<R: Message + 'static>(
    running: HandlerFuture<'_, Responses<R>>,
) -> HandlerFuture<'_, Responses<Bytes>> {
    let each = |replies: Responses<R>| replies.map(|reply| Ok(encoded(&reply?))).boxed();
    Box::pin(async move { Ok(running.await?.map(each)) })
}

/// A request message with its prefix, as it would have come without compression.
pub(super) async fn decompressed(message: Bytes, length_max: usize) -> Result<Bytes, Status> {
    let (body, gzip) = (Full::new(message), Some(CompressionEncoding::Gzip));
    let mut messages = Streaming::new_request(BytesCodec, body, gzip, Some(length_max));
    let plain = messages.message().await?.unwrap_or_default();
    let mut message = Vec::with_capacity(PREFIX + plain.len());
    put_prefix(plain.len(), &mut message);
    message.extend_from_slice(&plain);
    Ok(message.into())
}

/// Passes messages as bytes.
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
        Ok(Some(message.copy_to_bytes(message.remaining())))
    }
}
