//! The routes by which a client can hold a call open. A call is read only as fast as the test takes
//! its replies, so a long answer stays unfinished until then.

use std::convert::Infallible;
use std::error::Error;
use std::sync::Arc;

use bytes::{Buf, Bytes, BytesMut};
use futures_util::{SinkExt, StreamExt};
use http_body_util::{BodyExt, StreamBody};
use hyper::body::Frame;
use hyper::client::conn::{http1, http2};
use hyper_util::rt::{TokioExecutor, TokioIo};
use quorate_proto::methods::{CallType, Method};
use rustls::ClientConfig;
use serde_json::{Value, json};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tokio_stream::wrappers::UnboundedReceiverStream;
use tokio_tungstenite::tungstenite::Message;
use tokio_tungstenite::tungstenite::client::IntoClientRequest;

use crate::kit::deadlines::TIMEOUT;
use crate::kit::rig::secure::Connector;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Route {
    Grpc,
    Json,
    WebSocket,
    Console,
    GrpcProxy,
    /// `--proxy`.
    Proxy,
}

/// A request in both encodings. `json_path` is below `/v3/`.
#[derive(Clone)]
pub struct Call {
    pub method: Method,
    pub json_path: Option<&'static str>,
    pub proto: Vec<u8>,
    pub json: Value,
}

#[derive(Debug)]
pub enum Reply {
    Grpc(Bytes),
    Json(Value),
}

/// Where a client connects, and what it shows.
#[derive(Clone)]
pub struct Door {
    pub route: Route,
    pub port: u16,
    pub tls: Option<Arc<ClientConfig>>,
    pub token: Option<String>,
}

/// An open call, on a connection of its own.
pub struct Open {
    request: Bytes,
    requests: Option<mpsc::UnboundedSender<Bytes>>,
    replies: mpsc::Receiver<Reply>,
    end: JoinHandle<Outcome>,
}

type Outcome = Result<(), Box<dyn Error + Send + Sync>>;
type Requests = UnboundedReceiverStream<Bytes>;

trait Io: AsyncRead + AsyncWrite + Unpin + Send {}

impl<T: AsyncRead + AsyncWrite + Unpin + Send> Io for T {}

impl Open {
    /// Sends the request once more, if the call takes a stream of them.
    pub fn repeat(&self) {
        self.requests.iter().for_each(|requests| drop(requests.send(self.request.clone())));
    }

    /// Returns the next reply, or the error with which the call has ended. That is empty for `OK`.
    pub async fn next(&mut self) -> Result<Reply, String> {
        match tokio::time::timeout(TIMEOUT, self.replies.recv()).await {
            Ok(Some(reply)) => Ok(reply),
            Ok(None) => Err((&mut self.end)
                .await
                .unwrap()
                .err()
                .map(|it| it.to_string())
                .unwrap_or_default()),
            Err(_) => Err("it neither answers nor ends".to_owned()),
        }
    }
}

impl Door {
    /// Returns `None` if the route does not serve the method.
    pub fn open(&self, call: &Call) -> Option<Open> {
        let json_path = call.json_path.map(|path| format!("/v3/{path}"));
        let (path, request): (String, Bytes) = match self.route {
            Route::Json | Route::WebSocket => (json_path?, call.json.to_string().into()),
            Route::Console if call.method == Method::Watch => {
                let key = &call.json["create_request"]["key"];
                let watch = json!({"type": "watch", "id": 1, "key": key, "token": self.token});
                ("/console/api/watch".to_owned(), watch.to_string().into())
            }
            Route::Console => return None,
            Route::Grpc | Route::GrpcProxy | Route::Proxy => {
                let length = u32::try_from(call.proto.len()).unwrap().to_be_bytes();
                (call.method.path().to_owned(), [&[0], &length[..], &call.proto].concat().into())
            }
        };
        let ((requests, sent), (received, replies)) = (mpsc::unbounded_channel(), mpsc::channel(1));
        requests.send(request.clone()).unwrap();
        let (door, sent) = (self.clone(), Requests::new(sent));
        let end = tokio::spawn(async move {
            match door.route {
                Route::Json => door.json(&path, sent, received).await,
                Route::WebSocket | Route::Console => door.socket(&path, sent, received).await,
                _ => door.grpc(&path, sent, received).await,
            }
        });
        let requests = (call.method.parts().2 == CallType::Bidi).then_some(requests);
        Some(Open { request, requests, replies, end })
    }

    async fn connect(&self, protocol: &str) -> std::io::Result<Box<dyn Io>> {
        let Some(tls) = &self.tls else {
            return Ok(Box::new(TcpStream::connect(("127.0.0.1", self.port)).await?));
        };
        let mut tls = ClientConfig::clone(tls);
        tls.alpn_protocols = vec![protocol.into()];
        let tls = Arc::new(tls);
        Ok(Box::new(Connector::new(move || tls.clone()).connect(self.port).await?))
    }

    fn origin(&self) -> String {
        format!("{}://127.0.0.1:{}", if self.tls.is_some() { "https" } else { "http" }, self.port)
    }

    fn post(&self, uri: &str) -> http::request::Builder {
        let request = http::Request::post(uri).header("user-agent", "test");
        self.token.iter().fold(request, |request, token| request.header("authorization", token))
    }

    async fn grpc(&self, path: &str, requests: Requests, replies: mpsc::Sender<Reply>) -> Outcome {
        let mut builder = http2::Builder::new(TokioExecutor::new());
        let io = TokioIo::new(self.connect("h2").await?);
        let (mut sender, driver) =
            builder.initial_stream_window_size(1 << 16).handshake(io).await?;
        tokio::spawn(driver);
        let request = self.post(&(self.origin() + path)).header("content-type", "application/grpc");
        let body = StreamBody::new(requests.map(|it| Ok::<_, Infallible>(Frame::data(it))));
        let (head, mut body) = sender.send_request(request.body(body)?).await?.into_parts();
        let (mut trailers, mut bytes) = (head.headers, BytesMut::new());
        while let Some(frame) = body.frame().await {
            match frame?.into_data() {
                Ok(data) => bytes.extend_from_slice(&data),
                Err(frame) => trailers = frame.into_trailers().unwrap(),
            }
            while let Some(length) = bytes.get(1..5).map(|mut length| length.get_u32() as usize)
                && bytes.len() >= 5 + length
            {
                replies.send(Reply::Grpc(bytes.split_to(5 + length).freeze().slice(5..))).await?;
            }
        }
        let status = tonic::Status::from_header_map(&trailers).ok_or("no status")?;
        if status.code() == tonic::Code::Ok { Ok(()) } else { Err(status.message().into()) }
    }

    async fn json(&self, path: &str, requests: Requests, replies: mpsc::Sender<Reply>) -> Outcome {
        let io = TokioIo::new(self.connect("http/1.1").await?);
        let (mut sender, driver) = http1::handshake(io).await?;
        tokio::spawn(driver);
        let request = self.post(path).header("host", format!("127.0.0.1:{}", self.port));
        let body = StreamBody::new(requests.map(|it| Ok::<_, Infallible>(Frame::data(it))));
        let mut body = sender.send_request(request.body(body)?).await?.into_body();
        let mut bytes = BytesMut::new();
        while let Some(frame) = body.frame().await {
            bytes.extend_from_slice(&frame?.into_data().unwrap_or_default());
            while let Some(end) = bytes.iter().position(|byte| *byte == b'\n') {
                deliver(&bytes.split_to(end + 1), &replies).await?;
            }
        }
        if bytes.is_empty() { Ok(()) } else { deliver(&bytes, &replies).await }
    }

    async fn socket(
        &self,
        path: &str,
        mut requests: Requests,
        replies: mpsc::Sender<Reply>,
    ) -> Outcome {
        let mut request = format!("ws://127.0.0.1:{}{path}", self.port).into_client_request()?;
        if self.route == Route::Console {
            request.headers_mut().insert("origin", self.origin().parse()?);
        } else if let Some(token) = &self.token {
            request.headers_mut().insert("cookie", format!("token={token}").parse()?);
        }
        let io = self.connect("http/1.1").await?;
        let (mut socket, _) = tokio_tungstenite::client_async(request, io).await?;
        loop {
            tokio::select! {
                Some(request) = requests.next() => socket.send(Message::binary(request)).await?,
                message = socket.next() => match message.transpose()? {
                    None | Some(Message::Close(_)) => return Ok(()),
                    Some(message) => deliver(&message.into_data(), &replies).await?,
                },
            }
        }
    }
}

/// Passes on a JSON reply without its wrapper, or returns it as an error.
async fn deliver(text: &[u8], replies: &mpsc::Sender<Reply>) -> Outcome {
    let mut reply: Value = serde_json::from_slice(text)?;
    if reply.get("error").is_some() {
        return Err(reply.to_string().into());
    }
    let result = reply.get_mut("result").map(Value::take);
    Ok(replies.send(Reply::Json(result.unwrap_or(reply))).await?)
}
