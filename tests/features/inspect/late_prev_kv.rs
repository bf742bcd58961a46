//! Tests the count of old versions against a mock of etcd's race: it starts a watcher before it
//! notes that `prev_kv` is wanted, so the first events can lack it.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll};

use quorate_client::{Client, Dialer};
use quorate_inspect::{Inspector, UsageRequest};
use quorate_proto::etcdserverpb::kv_server::KvServer;
use quorate_proto::etcdserverpb::watch_server::WatchServer;
use quorate_proto::mvccpb::Event;
use quorate_proto::{KeyValue, etcdserverpb as pb};
use tokio_stream::{Stream, StreamExt};
use tonic::body::Body;
use tonic::codegen::{BoxFuture, Service};
use tonic::transport::server::{Server, TcpIncoming};
use tonic::{Request, Response, Status, Streaming};

/// One key is created at revision 2, and overwritten at each revision up to this one.
const NEWEST: i64 = 5;

type Answer<T> = Result<Response<T>, Status>;
type Answers<T> = std::pin::Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;

/// Tells the newest revision, and that none is compacted.
struct Revisions;

#[tonic::async_trait]
impl pb::kv_server::Kv for Revisions {
    type RangeStreamStream = Answers<pb::RangeStreamResponse>;

    async fn range(&self, _: Request<pb::RangeRequest>) -> Answer<pb::RangeResponse> {
        let header = Some(pb::ResponseHeader { revision: NEWEST, ..Default::default() });
        Ok(Response::new(pb::RangeResponse { header, ..Default::default() }))
    }

    async fn range_stream(&self, _: Request<pb::RangeRequest>) -> Answer<Self::RangeStreamStream> {
        Err(Status::unimplemented(""))
    }

    async fn put(&self, _: Request<pb::PutRequest>) -> Answer<pb::PutResponse> {
        Err(Status::unimplemented(""))
    }

    async fn delete_range(
        &self,
        _: Request<pb::DeleteRangeRequest>,
    ) -> Answer<pb::DeleteRangeResponse> {
        Err(Status::unimplemented(""))
    }

    async fn txn(&self, _: Request<pb::TxnRequest>) -> Answer<pb::TxnResponse> {
        Err(Status::unimplemented(""))
    }

    async fn compact(&self, _: Request<pb::CompactionRequest>) -> Answer<pb::CompactionResponse> {
        Err(Status::unimplemented(""))
    }
}

/// On its first `late` streams, the events before revision 5 lack `prev_kv`.
struct History {
    late: usize,
    streams: AtomicUsize,
}

#[tonic::async_trait]
impl pb::watch_server::Watch for History {
    type WatchStream = Answers<pb::WatchResponse>;

    async fn watch(
        &self,
        requests: Request<Streaming<pb::WatchRequest>>,
    ) -> Answer<Self::WatchStream> {
        let is_late = self.streams.fetch_add(1, Ordering::Relaxed) < self.late;
        let pair = |mod_revision| {
            let version = mod_revision - 1;
            let pair = KeyValue { key: "k".into(), version, mod_revision, ..Default::default() };
            (version > 0).then(|| (&pair).into())
        };
        let event = move |revision| {
            let prev_kv = pair(revision - 1).filter(|_| !is_late || revision >= 5);
            Event { kv: pair(revision), prev_kv, ..Default::default() }
        };
        let answers = requests.into_inner().filter_map(move |request| {
            let pb::watch_request::RequestUnion::CreateRequest(create) =
                request.ok()?.request_union?
            else {
                return None;
            };
            // An event after the newest revision ends the replay.
            let events = (create.start_revision..=NEWEST + 1).map(event).collect();
            Some(Ok(pb::WatchResponse { events, ..Default::default() }))
        });
        Ok(Response::new(Box::pin(answers)))
    }
}

/// Both services on one port. Each answers other methods as unimplemented.
#[derive(Clone)]
struct Services(KvServer<Revisions>, WatchServer<History>);

impl Service<http::Request<Body>> for Services {
    type Response = http::Response<Body>;
    type Error = std::convert::Infallible;
    type Future = BoxFuture<Self::Response, Self::Error>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        match request.uri().path().ends_with("/Watch") {
            true => self.1.call(request),
            false => self.0.call(request),
        }
    }
}

async fn old_versions(late: usize) -> u64 {
    let incoming = TcpIncoming::bind(([127, 0, 0, 1], 0).into()).unwrap();
    let endpoint = incoming.local_addr().unwrap().to_string().parse().unwrap();
    let history = History { late, streams: 0.into() };
    let services = Services(KvServer::new(Revisions), WatchServer::new(history));
    tokio::spawn(Server::builder().serve_with_incoming(services, incoming));
    let options = quorate_client::Options { dial_timeout: launcher::TIMEOUT, ..Default::default() };
    let inspector = Inspector::new(Client::new(Dialer::new(options).unwrap(), vec![endpoint]));
    inspector.old_versions(&UsageRequest::default()).await.unwrap().total.keys
}

#[tokio::test]
async fn events_that_lack_their_old_versions_are_asked_for_again() {
    for late in 0..3 {
        assert_eq!(old_versions(late).await, 3, "{late} late streams");
    }
    // A server that never sends them is not asked for ever.
    assert_eq!(old_versions(usize::MAX).await, 1);
}
