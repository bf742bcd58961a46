//! A gRPC client of a single member, for the calls that most tests need.

use quorate_proto::etcdserverpb as pb;
use quorate_proto::etcdserverpb::kv_client::KvClient;
use quorate_proto::etcdserverpb::lease_client::LeaseClient;
use quorate_proto::etcdserverpb::maintenance_client::MaintenanceClient;
use quorate_proto::etcdserverpb::watch_client::WatchClient;
use tonic::Status;
use tonic::transport::{Channel, Endpoint};

use super::TIMEOUT;

/// The clients of all services of a server.
#[derive(Clone)]
pub struct Client {
    pub kv: KvClient<Channel>,
    pub lease: LeaseClient<Channel>,
    pub watch: WatchClient<Channel>,
    pub maintenance: MaintenanceClient<Channel>,
}

impl Client {
    /// Connects when it is used first. Must be called inside of a runtime.
    pub fn new(url: &str) -> Self {
        let endpoint = Endpoint::from_shared(url.to_string()).unwrap();
        let channel = endpoint.connect_timeout(TIMEOUT).connect_lazy();
        let max = usize::MAX;
        Client {
            kv: KvClient::new(channel.clone()).max_decoding_message_size(max),
            lease: LeaseClient::new(channel.clone()),
            watch: WatchClient::new(channel.clone()).max_decoding_message_size(max),
            maintenance: MaintenanceClient::new(channel),
        }
    }

    /// The revision of the put.
    pub async fn put(&self, key: &str, value: impl Into<Vec<u8>>) -> Result<i64, Status> {
        self.put_with(key, value, 0).await
    }

    pub async fn put_with(
        &self,
        key: &str,
        value: impl Into<Vec<u8>>,
        lease: i64,
    ) -> Result<i64, Status> {
        let request = pb::PutRequest {
            key: key.as_bytes().to_vec().into(),
            value: value.into().into(),
            lease,
            ..Default::default()
        };
        Ok(revision(&self.kv.clone().put(request).await?.into_inner().header))
    }

    pub async fn range(&self, request: pb::RangeRequest) -> Result<pb::RangeResponse, Status> {
        Ok(self.kv.clone().range(request).await?.into_inner())
    }

    pub async fn get(&self, key: &str) -> Result<Option<quorate_proto::KeyValue>, Status> {
        self.get_at(key, 0).await
    }

    pub async fn get_at(
        &self,
        key: &str,
        revision: i64,
    ) -> Result<Option<quorate_proto::KeyValue>, Status> {
        let key = key.as_bytes().to_vec().into();
        let response = self.range(pb::RangeRequest { key, revision, ..Default::default() }).await?;
        Ok(response.kvs.first().map(|kv| kv.parse().unwrap()))
    }

    /// The store's revision.
    pub async fn revision(&self) -> Result<i64, Status> {
        let request = pb::RangeRequest { key: "?".into(), ..Default::default() };
        Ok(revision(&self.range(request).await?.header))
    }

    /// Number of keys, and the revision.
    pub async fn count(&self) -> Result<i64, Status> {
        let request = pb::RangeRequest {
            key: vec![0].into(),
            range_end: vec![0].into(),
            count_only: true,
            ..Default::default()
        };
        Ok(self.range(request).await?.count)
    }

    pub async fn delete(&self, key: &str) -> Result<pb::DeleteRangeResponse, Status> {
        let request =
            pb::DeleteRangeRequest { key: key.as_bytes().to_vec().into(), ..Default::default() };
        Ok(self.kv.clone().delete_range(request).await?.into_inner())
    }

    pub async fn compact(&self, revision: i64, physical: bool) -> Result<(), Status> {
        let request = pb::CompactionRequest { revision, physical };
        self.kv.clone().compact(request).await.map(|_| ())
    }

    pub async fn grant(&self, ttl: i64) -> Result<i64, Status> {
        let request = pb::LeaseGrantRequest { ttl, id: 0 };
        Ok(self.lease.clone().lease_grant(request).await?.into_inner().id)
    }

    pub async fn time_to_live(&self, id: i64) -> Result<pb::LeaseTimeToLiveResponse, Status> {
        let request = pb::LeaseTimeToLiveRequest { id, keys: true };
        Ok(self.lease.clone().lease_time_to_live(request).await?.into_inner())
    }

    pub async fn hash_kv(&self, revision: i64) -> Result<pb::HashKvResponse, Status> {
        let request = pb::HashKvRequest { revision };
        Ok(self.maintenance.clone().hash_kv(request).await?.into_inner())
    }

    pub async fn status(&self) -> Result<pb::StatusResponse, Status> {
        Ok(self.maintenance.clone().status(pb::StatusRequest {}).await?.into_inner())
    }

    pub async fn alarms(&self) -> Result<Vec<pb::AlarmMember>, Status> {
        let request = pb::AlarmRequest::default();
        Ok(self.maintenance.clone().alarm(request).await?.into_inner().alarms)
    }

    /// Watches all keys from `from` on. The sender must be held for as long as the watch is to
    /// live.
    pub async fn watch_all(
        &self,
        from: i64,
    ) -> Result<
        (tokio::sync::mpsc::Sender<pb::WatchRequest>, tonic::Streaming<pb::WatchResponse>),
        Status,
    > {
        let create = pb::WatchCreateRequest {
            key: vec![0].into(),
            range_end: vec![0].into(),
            start_revision: from,
            ..Default::default()
        };
        let request = pb::WatchRequest {
            request_union: Some(pb::watch_request::RequestUnion::CreateRequest(create)),
        };
        let (sender, receiver) = tokio::sync::mpsc::channel(4);
        sender.send(request).await.unwrap();
        let requests = tokio_stream::wrappers::ReceiverStream::new(receiver);
        let mut responses = self.watch.clone().watch(requests).await?.into_inner();
        let created = responses.message().await?.expect("a watch answers");
        assert!(created.created, "{created:?}");
        Ok((sender, responses))
    }
}

/// The revision of a header.
pub fn revision(header: &Option<pb::ResponseHeader>) -> i64 {
    header.as_ref().expect("a response has a header").revision
}
