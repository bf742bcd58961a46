//! Sends a call that is written as JSON, through the gateway or over gRPC, and returns the answer
//! as JSON.

use bytes::{Buf, BufMut};
use futures_util::{StreamExt, stream};
use http_body_util::Full;
use prost::Message;
use quorate_proto::json::{self, Json};
use quorate_proto::methods::Method;
use serde_json::{Value, json};
use tonic::codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};
use tonic::transport::Channel;
use tonic::{Request, Status};

use crate::compatibility::gateway::http::{Open, request};
use crate::kit::server::Member;

pub struct Call<'a> {
    pub token: Option<String>,
    /// The path below `/v3/`.
    pub path: &'a str,
    pub body: &'a str,
    /// The number of messages before the one that counts.
    pub skipped: usize,
}

impl Call<'_> {
    pub async fn by_json(&self, member: &Member) -> Value {
        let mut request = request(member, http::Method::POST, &format!("/v3/{}", self.path));
        if let Some(token) = &self.token {
            request = request.header("authorization", token);
        }
        let mut open =
            Open::send(member, request.body(Full::from(self.body.to_owned())).unwrap()).await;
        let status = open.status;
        let text =
            if status == 200 && Method::from_json_path(self.path).is_some_and(Method::is_stream) {
                for _ in 0..self.skipped {
                    open.line().await;
                }
                open.line().await.expect("a message")
            } else {
                open.whole().await.body
            };
        // The space after `proto:` depends on the build of etcd.
        let text = text.replace('\u{a0}', " ");
        json!({"status": status, "body": serde_json::from_str(&text).unwrap_or(json!(text))})
    }

    pub async fn by_grpc(&self, channel: Channel) -> Value {
        let method = Method::from_json_path(self.path).expect("a path of the gateway");
        let (encode, decode) = transcoders(method);
        let answer = async {
            // A watch ends its answers on some releases if its requests end.
            let rest = stream::pending().take(usize::from(method.is_stream()));
            let mut request = Request::new(stream::iter([encode(self.body)]).chain(rest));
            if let Some(token) = &self.token {
                request.metadata_mut().insert("token", token.parse().unwrap());
            }
            let mut client = tonic::client::Grpc::new(channel);
            client.ready().await.map_err(|error| Status::unavailable(error.to_string()))?;
            let replies = client.streaming(request, method.path().parse().unwrap(), Raw).await?;
            replies.into_inner().skip(self.skipped).next().await.expect("a message")
        };
        match answer.await {
            Ok(reply) => json!({"body": decode(&reply)}),
            Err(status) => {
                json!({"body": {"code": status.code() as i32, "message": status.message()}})
            }
        }
    }
}

type Transcoders = (fn(&str) -> Vec<u8>, fn(&[u8]) -> Value);

fn transcoders(method: Method) -> Transcoders {
    fn encode<T: Json + Message>(text: &str) -> Vec<u8> {
        json::decode::<T>(text.as_bytes()).unwrap().encode_to_vec()
    }
    fn decode<T: Json + Message>(bytes: &[u8]) -> Value {
        let mut text = Vec::new();
        json::encode(&T::decode(bytes).unwrap(), &mut text).unwrap();
        serde_json::from_slice(&text).unwrap()
    }
    macro_rules! by_types {
        ($($method:ident $kind:ident $service:ident $handler:path, $name:ident ($asked:ty, $reply:ty);)*) => {
            match method {
                $(Method::$method => (encode::<$asked>, decode::<$reply>),)*
                _ => unreachable!("the method was found by its JSON path"),
            }
        };
    }
    quorate_proto::with_json_methods!(by_types)
}

/// Passes encoded messages through, so that one client serves all methods.
struct Raw;

impl Codec for Raw {
    type Encode = Vec<u8>;
    type Decode = Vec<u8>;
    type Encoder = Raw;
    type Decoder = Raw;

    fn encoder(&mut self) -> Raw {
        Raw
    }

    fn decoder(&mut self) -> Raw {
        Raw
    }
}

impl Encoder for Raw {
    type Item = Vec<u8>;
    type Error = Status;

    fn encode(&mut self, item: Vec<u8>, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        buffer.put_slice(&item);
        Ok(())
    }
}

impl Decoder for Raw {
    type Item = Vec<u8>;
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<Vec<u8>>, Status> {
        Ok(Some(buffer.copy_to_bytes(buffer.remaining()).into()))
    }
}
