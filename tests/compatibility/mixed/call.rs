//! Sends any bytes as a gRPC request.

use bytes::{Buf, BufMut};
use launcher::TIMEOUT;
use prost::encoding::{DecodeContext, WireType};
use prost::{DecodeError, Message};
use quorate_proto::etcdserverpb as pb;
use tokio_stream::StreamExt;
use tonic::Status;
use tonic::transport::Channel;

use crate::kit::rig::wait_for;

/// The password of all users.
pub const PASSWORD: &str = "secret";

#[derive(Clone, Debug)]
pub struct Request {
    /// A method of `etcdserverpb`, or one with its package.
    pub method: &'static str,
    pub body: Vec<u8>,
    /// What the body means.
    pub about: String,
}

impl Request {
    pub fn of(method: &'static str, message: &(impl Message + std::fmt::Debug)) -> Request {
        Request { method, body: message.encode_to_vec(), about: format!("{message:?}") }
    }
}

impl std::fmt::Display for Request {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} {}", self.method, self.about)
    }
}

impl Message for Request {
    fn encode_raw(&self, buf: &mut impl BufMut) {
        buf.put_slice(&self.body);
    }

    fn encoded_len(&self) -> usize {
        self.body.len()
    }

    fn merge_field(
        &mut self,
        _: u32,
        _: WireType,
        _: &mut impl Buf,
        _: DecodeContext,
    ) -> Result<(), DecodeError> {
        unreachable!("a request is only sent")
    }

    fn clear(&mut self) {
        self.body.clear();
    }
}

/// A connection to a member, and perhaps a token.
pub struct Caller {
    channel: Channel,
    token: String,
}

impl Caller {
    pub fn new(port: u16) -> Caller {
        let endpoint = Channel::from_shared(format!("http://127.0.0.1:{port}")).unwrap();
        Caller { channel: endpoint.timeout(TIMEOUT).connect_lazy(), token: String::new() }
    }

    /// A refused login leaves the caller without a token.
    pub async fn logged_in(self, user: Option<&str>) -> Caller {
        let Some(name) = user else { return self };
        let login = pb::AuthenticateRequest { name: name.into(), password: PASSWORD.into() };
        let login = Request::of("Auth/Authenticate", &login);
        let token = wait_for("the answer to a login", || async {
            match self.send::<pb::AuthenticateResponse>(&login).await {
                Ok(answer) => Ok(answer.token),
                Err(status) if status.message().contains("authentication") => Ok(String::new()),
                Err(status) => Err(status.to_string()),
            }
        });
        Caller { token: token.await, ..self }
    }

    pub fn at(&self, port: u16) -> Caller {
        Caller { token: self.token.clone(), ..Caller::new(port) }
    }

    pub async fn watch(
        &self,
        create: pb::WatchCreateRequest,
    ) -> tonic::Streaming<pb::WatchResponse> {
        let request_union = Some(pb::watch_request::RequestUnion::CreateRequest(create));
        let requests =
            tokio_stream::once(pb::WatchRequest { request_union }).chain(tokio_stream::pending());
        let mut request = tonic::Request::new(requests);
        request.metadata_mut().insert("token", self.token.parse().unwrap());
        pb::watch_client::WatchClient::new(self.channel.clone())
            .watch(request)
            .await
            .unwrap()
            .into_inner()
    }

    pub async fn send<R: Message + Default + 'static>(
        &self,
        request: &Request,
    ) -> Result<R, Status> {
        let package = if request.method.contains('.') { "" } else { "etcdserverpb." };
        let path = format!("/{package}{}", request.method).parse().unwrap();
        let mut request = tonic::Request::new(request.clone());
        if !self.token.is_empty() {
            request.metadata_mut().insert("token", self.token.parse().unwrap());
        }
        let mut grpc = tonic::client::Grpc::new(self.channel.clone());
        grpc.ready().await.map_err(|error| Status::unavailable(error.to_string()))?;
        Ok(grpc.unary(request, path, tonic_prost::ProstCodec::default()).await?.into_inner())
    }
}
