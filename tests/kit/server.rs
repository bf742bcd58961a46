//! A single member of Quorate or etcd for asynchronous tests, with clients for every service.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use quorate_proto::etcdserverpb as pb;
use quorate_proto::etcdserverpb::watch_request::RequestUnion;
use quorate_proto::health::health_client::HealthClient;
use quorate_proto::{KeyValue, KeyValueBytes};
use tempfile::TempDir;

use crate::kit::login::CHEAP;
use crate::kit::peers;
use crate::kit::process::{Daemon, Setup, binary};
use crate::kit::rig::wait_for;
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tokio_stream::wrappers::ReceiverStream;
use tonic::metadata::MetadataMap;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Response, Status, Streaming};

pub use launcher::TIMEOUT;

/// The program that a member runs.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Kind {
    /// The binary under test, over its default engine.
    Redb,
    /// The binary under test, with its keys in memory.
    Memory,
    /// etcd of the release that Quorate follows, as `scripts/peers` builds it.
    Etcd,
    /// The installed etcd, release 3.4. Only tests that know its answers ask for it.
    Etcd34,
}

impl Kind {
    /// The etcd whose answers the program under test must give. `None`, and a recorded skip, if it
    /// is not built. No other release takes its place, because the result of a test would then
    /// depend on the machine.
    pub fn etcd() -> Option<Kind> {
        peers::followed().map(|_| Kind::Etcd)
    }

    /// The other side of a comparison: [`Kind::etcd`], or else Quorate over another engine. The
    /// comparison then counts as skipped, but the test still checks the values that it spells out.
    pub fn judge() -> Kind {
        Kind::etcd().unwrap_or(Kind::Memory)
    }

    pub fn is_etcd(self) -> bool {
        matches!(self, Kind::Etcd | Kind::Etcd34)
    }

    /// The program that a member of this kind runs.
    pub fn program(self) -> PathBuf {
        match self {
            Kind::Redb | Kind::Memory => binary().into(),
            Kind::Etcd => {
                peers::followed().expect("`judge` answers it only if it is built").join("etcd")
            }
            Kind::Etcd34 => needs::path("etcd"),
        }
    }
}

/// These programs, and the followed etcd if it is built.
pub fn and_etcd(ours: &[Kind]) -> Vec<Kind> {
    ours.iter().copied().chain(Kind::etcd()).collect()
}

/// The programs that each test runs against.
pub fn subjects() -> Vec<Kind> {
    match std::env::var("QUORATE_TEST_PROGRAM").as_deref() {
        Ok("etcd") => vec![Kind::etcd().expect("QUORATE_TEST_PROGRAM=etcd needs an etcd")],
        Ok("quorate" | "") | Err(_) => and_etcd(&[Kind::Memory]),
        Ok(other) => panic!("QUORATE_TEST_PROGRAM={other} is neither quorate nor etcd"),
    }
}

/// Connects clients to a member that uses TLS.
pub type Dial = Arc<dyn Fn(Endpoint) -> Channel + Send + Sync>;

/// A cluster of one member. It ends with this value.
pub struct Member {
    pub kind: Kind,
    pub client_port: u16,
    setup: Setup,
    /// The dialler for a client port with TLS; `None` without TLS.
    dial: Option<Dial>,
    daemon: Daemon,
}

impl Member {
    /// A member with an empty data directory, ready to serve.
    pub async fn start(kind: Kind) -> Member {
        Self::with_flags(kind, &[]).await
    }

    /// A member with an empty data directory and `flags`, ready to serve.
    pub async fn with_flags(kind: Kind, flags: &[&str]) -> Member {
        Self::serving(kind, Setup::new(flags), None).await
    }

    /// A member whose client port speaks TLS, with what `flags` say; with an empty data directory,
    /// ready to serve.
    pub async fn with_tls(kind: Kind, flags: &[&str], dial: Dial) -> Member {
        Self::serving(kind, Setup { client_scheme: "https", ..Setup::new(flags) }, Some(dial)).await
    }

    /// A member of this etcd, of any release. Like [`Kind::Etcd34`], it may not have its cluster
    /// version yet.
    pub async fn of_etcd(program: &Path) -> Member {
        Self::running(Kind::Etcd34, Setup { program: program.into(), ..Setup::new(&[]) }, None)
            .await
    }

    /// Starts a member on the files in `data`, which lies in `dir`.
    pub async fn over(kind: Kind, dir: TempDir, data: PathBuf, flags: &[&str]) -> Member {
        Self::serving(kind, Setup { data, ..Setup::in_dir(dir, flags) }, None).await
    }

    async fn serving(kind: Kind, setup: Setup, dial: Option<Dial>) -> Member {
        Self::running(kind, Setup { program: kind.program(), ..setup }, dial).await
    }

    async fn running(kind: Kind, mut setup: Setup, dial: Option<Dial>) -> Member {
        setup.name = "default".to_owned();
        let mut usual = [&["--logger=zap"][..], &CHEAP].concat();
        if kind == Kind::Memory {
            // On a small machine, a member would choose a single thread.
            usual.extend(["--engine", "memory", "--transport-threads", "3"]);
        }
        setup.args.splice(..0, usual.into_iter().map(String::from));
        let daemon = setup.spawn_to(&setup.temp.path().join("log"));
        let mut member = Member { kind, client_port: setup.client.port(), setup, dial, daemon };
        member.wait_ready().await;
        member
    }

    async fn wait_ready(&mut self) {
        wait_for("a member that serves", || std::future::ready(self.daemon.readiness())).await;
        if self.kind == Kind::Etcd34 {
            return;
        }
        // A new cluster decides its version just after it begins to serve, and that is a change
        // too. etcd reports 3.5.0 until it has migrated its storage.
        let is_decided =
            |version: &str| !version.is_empty() && (self.kind != Kind::Etcd || version != "3.5.0");
        wait_for("the cluster's version", || async {
            match self.api().maintenance.status(pb::StatusRequest {}).await {
                Ok(status) if is_decided(&status.get_ref().storage_version) => Ok(()),
                // A cluster with authentication is not new.
                Err(status) if status.message() == "etcdserver: user name is empty" => Ok(()),
                other => Err(format!("{other:?}: {}", self.daemon.log_text())),
            }
        })
        .await;
    }

    /// Stops the process as an operator does and starts it again.
    pub async fn restart(&mut self) {
        self.daemon.signal(nix::sys::signal::Signal::SIGTERM);
        // The test's clients have to run meanwhile, because the member waits for them to close
        // their connections.
        self.daemon.child.wait().await;
        self.start_again().await;
    }

    /// Kills the process and starts it again.
    pub async fn crash(&mut self) {
        self.daemon.child.kill();
        self.start_again().await;
    }

    async fn start_again(&mut self) {
        self.daemon = self.setup.spawn_to(&self.scratch().join("log"));
        self.wait_ready().await;
    }

    /// `host:port` of the client listener.
    pub fn endpoint(&self) -> String {
        self.setup.client.to_string()
    }

    pub fn client_url(&self) -> String {
        self.setup.client_url()
    }

    pub fn peer_url(&self) -> String {
        self.setup.peer_url()
    }

    /// A directory for the test's own files, gone with the member. Its file `log` has the output of
    /// the latest start.
    pub fn scratch(&self) -> &Path {
        self.setup.temp.path()
    }

    /// A connection of its own.
    pub fn api(&self) -> Api {
        Api::new(self.dialled(|endpoint| endpoint.timeout(TIMEOUT)))
    }

    /// A connection without a deadline, for streams that are to stay open.
    pub fn channel(&self) -> Channel {
        self.dialled(|endpoint| endpoint)
    }

    fn dialled(&self, with: impl FnOnce(Endpoint) -> Endpoint) -> Channel {
        // A TLS dialler uses TLS whatever the scheme is.
        let endpoint = Endpoint::from_shared(format!("http://{}", self.endpoint())).unwrap();
        match &self.dial {
            Some(dial) => dial(with(endpoint)),
            None => with(endpoint).connect_lazy(),
        }
    }
}

impl Drop for Member {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("the test failed with a member of {:?}", self.kind);
        }
    }
}

const RECEIVE_MAX: usize = i32::MAX as usize;

/// A client for each service.
#[derive(Clone)]
pub struct Api {
    /// The channel, for clients of services that few tests use.
    pub channel: Channel,
    pub kv: pb::kv_client::KvClient<Channel>,
    pub watch: pb::watch_client::WatchClient<Channel>,
    pub lease: pb::lease_client::LeaseClient<Channel>,
    pub cluster: pb::cluster_client::ClusterClient<Channel>,
    pub maintenance: pb::maintenance_client::MaintenanceClient<Channel>,
    pub auth: pb::auth_client::AuthClient<Channel>,
    pub health: HealthClient<Channel>,
}

impl Api {
    pub fn new(channel: Channel) -> Api {
        Api {
            kv: pb::kv_client::KvClient::new(channel.clone())
                .max_decoding_message_size(RECEIVE_MAX),
            watch: pb::watch_client::WatchClient::new(channel.clone())
                .max_decoding_message_size(RECEIVE_MAX),
            lease: pb::lease_client::LeaseClient::new(channel.clone()),
            cluster: pb::cluster_client::ClusterClient::new(channel.clone()),
            maintenance: pb::maintenance_client::MaintenanceClient::new(channel.clone()),
            auth: pb::auth_client::AuthClient::new(channel.clone()),
            health: HealthClient::new(channel.clone()),
            channel,
        }
    }

    pub async fn put(&mut self, key: &str, value: &str) -> i64 {
        let request = pb::PutRequest { value: value.to_string().into(), ..put_of(key) };
        revision(self.kv.put(request).await.unwrap().into_inner().header)
    }

    pub async fn put_leased(&mut self, key: &str, value: &str, lease: i64) -> i64 {
        let request = pb::PutRequest { value: value.to_string().into(), lease, ..put_of(key) };
        revision(self.kv.put(request).await.unwrap().into_inner().header)
    }

    pub async fn delete(&mut self, key: &str) -> pb::DeleteRangeResponse {
        let key = key.to_string().into();
        let request = pb::DeleteRangeRequest { key, ..Default::default() };
        self.kv.delete_range(request).await.unwrap().into_inner()
    }

    pub async fn range(
        &mut self,
        request: pb::RangeRequest,
    ) -> Result<pb::RangeResponse, GrpcError> {
        self.kv.range(request).await.map(Response::into_inner).map_err(said)
    }

    pub async fn txn(
        &mut self,
        compare: Vec<pb::Compare>,
        success: Vec<pb::RequestOp>,
        failure: Vec<pb::RequestOp>,
    ) -> Result<pb::TxnResponse, GrpcError> {
        let request = pb::TxnRequest { compare, success, failure };
        self.kv.txn(request).await.map(Response::into_inner).map_err(said)
    }

    pub async fn compact(&mut self, revision: i64) -> Result<i64, GrpcError> {
        let request = pb::CompactionRequest { revision, physical: true };
        let reply = self.kv.compact(request).await.map_err(said)?.into_inner();
        Ok(self::revision(reply.header))
    }

    pub async fn grant(&mut self, ttl: i64, id: i64) -> Result<pb::LeaseGrantResponse, GrpcError> {
        let request = pb::LeaseGrantRequest { ttl, id };
        self.lease.lease_grant(request).await.map(Response::into_inner).map_err(said)
    }

    pub async fn hash_kv(&mut self, revision: i64) -> Result<pb::HashKvResponse, GrpcError> {
        let request = pb::HashKvRequest { revision };
        self.maintenance.hash_kv(request).await.map(Response::into_inner).map_err(said)
    }

    /// An open watch stream without a watcher.
    pub fn watching(&self) -> Watching {
        self.watching_with(MetadataMap::new())
    }

    /// An open watch stream whose call carries `metadata`.
    pub fn watching_with(&self, metadata: MetadataMap) -> Watching {
        let (requests, receiver) = mpsc::channel(64);
        let mut request = tonic::Request::new(ReceiverStream::new(receiver));
        *request.metadata_mut() = metadata;
        let mut client = self.watch.clone();
        let opening =
            tokio::spawn(async move { client.watch(request).await.map(Response::into_inner) });
        Watching { requests: Some(requests), responses: Responses::Opening(opening) }
    }
}

/// A watch stream.
pub struct Watching {
    requests: Option<mpsc::Sender<pb::WatchRequest>>,
    responses: Responses,
}

enum Responses {
    /// etcd answers the call only together with its first response.
    Opening(JoinHandle<Result<Streaming<pb::WatchResponse>, Status>>),
    Open(Box<Streaming<pb::WatchResponse>>),
}

impl Responses {
    async fn next(&mut self) -> Result<Option<pb::WatchResponse>, Status> {
        if let Responses::Opening(opening) = self {
            let open = opening.await.expect("opening does not panic")?;
            *self = Responses::Open(Box::new(open));
        }
        let Responses::Open(responses) = self else { unreachable!("opened above") };
        responses.message().await
    }
}

impl Watching {
    async fn ask(&self, union: RequestUnion) {
        let requests = self.requests.as_ref().expect("this side is open");
        requests.send(pb::WatchRequest { request_union: Some(union) }).await.unwrap();
    }

    pub async fn create(&self, request: pb::WatchCreateRequest) {
        self.ask(RequestUnion::CreateRequest(request)).await;
    }

    pub async fn cancel(&self, watch_id: i64) {
        self.ask(RequestUnion::CancelRequest(pb::WatchCancelRequest { watch_id })).await;
    }

    pub async fn progress(&self) {
        self.ask(RequestUnion::ProgressRequest(pb::WatchProgressRequest {})).await;
    }

    /// Tells the server that no more requests come.
    pub fn close(&mut self) {
        self.requests = None;
    }

    pub async fn next(&mut self) -> pb::WatchResponse {
        match tokio::time::timeout(TIMEOUT, self.responses.next()).await {
            Ok(response) => response.expect("the stream is well").expect("the stream goes on"),
            Err(_) => panic!("no watch response in {TIMEOUT:?}"),
        }
    }

    /// The end of the stream, after its remaining responses.
    pub async fn end(&mut self) -> Result<(), GrpcError> {
        loop {
            match tokio::time::timeout(TIMEOUT, self.responses.next()).await {
                Ok(Ok(Some(_))) => {}
                Ok(Ok(None)) => return Ok(()),
                Ok(Err(status)) => return Err(said(status)),
                Err(_) => panic!("the stream does not end"),
            }
        }
    }

    /// Creates a watcher and returns the first response to it.
    pub async fn created(&mut self, request: pb::WatchCreateRequest) -> pb::WatchResponse {
        self.create(request).await;
        let reply = self.next().await;
        assert!(reply.created, "{reply:?}");
        reply
    }
}

/// An error as clients see it.
pub type GrpcError = (Code, String);

pub fn said(status: Status) -> GrpcError {
    (status.code(), status.message().to_string())
}

/// An error as a test names it.
pub fn error(code: Code, text: &str) -> GrpcError {
    (code, text.to_string())
}

pub fn revision(header: Option<pb::ResponseHeader>) -> i64 {
    header.expect("a header").revision
}

pub fn kv(raw: &KeyValueBytes) -> KeyValue {
    raw.parse().unwrap()
}

pub fn keys(kvs: &[KeyValueBytes]) -> Vec<String> {
    kvs.iter().map(|raw| String::from_utf8(kv(raw).key.to_vec()).unwrap()).collect()
}

/// A put of an empty value.
pub fn put_of(key: &str) -> pb::PutRequest {
    pb::PutRequest { key: key.to_string().into(), ..Default::default() }
}

/// A range over one key.
pub fn get(key: &str) -> pb::RangeRequest {
    pb::RangeRequest { key: key.to_string().into(), ..Default::default() }
}

/// A range from `key` to `end`.
pub fn span(key: &str, end: &str) -> pb::RangeRequest {
    pb::RangeRequest { range_end: end.to_string().into(), ..get(key) }
}

pub mod op {
    //! Operations of a transaction.

    use quorate_proto::etcdserverpb as pb;
    use quorate_proto::etcdserverpb::request_op::Request;

    fn op(request: Request) -> pb::RequestOp {
        pb::RequestOp { request: Some(request) }
    }

    pub fn range(request: pb::RangeRequest) -> pb::RequestOp {
        op(Request::RequestRange(request))
    }

    pub fn put(key: &str, value: &str) -> pb::RequestOp {
        let (key, value) = (key.to_string().into(), value.to_string().into());
        op(Request::RequestPut(pb::PutRequest { key, value, ..Default::default() }))
    }

    pub fn delete(key: &str, end: &str, prev_kv: bool) -> pb::RequestOp {
        let (key, range_end) = (key.to_string().into(), end.to_string().into());
        op(Request::RequestDeleteRange(pb::DeleteRangeRequest { key, range_end, prev_kv }))
    }

    pub fn txn(success: Vec<pb::RequestOp>) -> pb::RequestOp {
        op(Request::RequestTxn(pb::TxnRequest { success, ..Default::default() }))
    }

    pub fn any(request: Request) -> pb::RequestOp {
        op(request)
    }
}
