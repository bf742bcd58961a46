//! An HTTP client that sends the same requests as a browser, unless a test overrides them.

use std::process::Command;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use base64::prelude::{BASE64_STANDARD, Engine};
use bytes::Bytes;
use futures_util::{SinkExt, StreamExt};
use http::{HeaderMap, Request, Uri};
use http_body_util::{BodyExt, Full};
use hyper::client::conn::{http1, http2};
use hyper_util::rt::{TokioExecutor, TokioIo};
use rustls::ClientConfig;
use serde_json::{Value, json};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::client::IntoClientRequest;
use tokio_tungstenite::tungstenite::{Error, Message};

use crate::kit::ctl::Running;
use crate::kit::deadlines::ctl_timeouts;
use crate::kit::login::password;
use crate::kit::process::{TIMEOUT, binary};
use crate::kit::rig::secure::Connector;

pub fn b64(bytes: impl AsRef<[u8]>) -> String {
    BASE64_STANDARD.encode(bytes)
}

/// A field of all rows of a list.
pub fn column(rows: &Value, field: &str) -> Vec<Value> {
    rows.as_array().expect("a list").iter().map(|row| row[field].clone()).collect()
}

/// A field of bytes of all rows of a list.
pub fn texts(rows: &Value, field: &str) -> Vec<String> {
    let text = |it: &Value| BASE64_STANDARD.decode(it.as_str().unwrap()).unwrap();
    column(rows, field).iter().map(|it| text(it).escape_ascii().to_string()).collect()
}

pub fn command(flags: &[String]) -> Command {
    let mut command = Command::new(binary());
    // No timing may decide a test.
    command.env_clear().arg("console").args(ctl_timeouts()).args(flags);
    command
}

pub trait Io: AsyncRead + AsyncWrite + Unpin + Send {}

impl<T: AsyncRead + AsyncWrite + Unpin + Send> Io for T {}

#[derive(Clone)]
pub struct Browser {
    pub port: u16,
    /// The path of the page.
    pub base: String,
    pub token: Option<String>,
    tls: Option<Arc<ClientConfig>>,
    headers: HeaderMap,
    _command: Option<Arc<Mutex<Running>>>,
}

#[derive(Debug)]
pub struct Reply {
    pub status: u16,
    pub headers: HeaderMap,
    pub body: Bytes,
}

impl Browser {
    pub fn on_member(port: u16) -> Browser {
        let (base, headers) = ("/console/".to_owned(), HeaderMap::new());
        Browser { port, base, token: None, tls: None, headers, _command: None }
    }

    /// Starts `quorate console`, which ends with the last copy of the browser.
    pub fn on_command(flags: &[String]) -> Browser {
        Browser::on(command(flags))
    }

    pub fn on(command: Command) -> Browser {
        let mut running = Running::start(command);
        let url: Uri = running.line().parse().unwrap();
        Browser {
            base: url.path().to_owned(),
            _command: Some(Arc::new(Mutex::new(running))),
            ..Browser::on_member(url.port_u16().unwrap())
        }
    }

    pub fn is_on_member(&self) -> bool {
        self.base == "/console/"
    }

    pub fn over_tls(self, config: Arc<ClientConfig>) -> Browser {
        Browser { tls: Some(config), ..self }
    }

    /// The same with a header in place of the usual one. An empty value leaves it out.
    pub fn with(&self, name: &'static str, value: &str) -> Browser {
        let mut other = self.clone();
        other.headers.insert(name, value.parse().unwrap());
        other
    }

    /// The same on a page that it has loaded under another host name.
    pub fn under(&self, name: &str) -> Browser {
        let host = format!("{name}:{}", self.port);
        self.with("origin", &format!("{}://{host}", self.scheme())).with("host", &host)
    }

    pub async fn logged_in(&self, user: &str) -> Browser {
        let reply = self.ok("login", json!({ "user": user, "password": password(user) })).await;
        Browser { token: Some(reply["token"].as_str().unwrap().to_owned()), ..self.clone() }
    }

    fn scheme(&self) -> &str {
        if self.tls.is_some() { "https" } else { "http" }
    }

    fn add_headers(&self, headers: &mut HeaderMap) {
        let host = format!("127.0.0.1:{}", self.port);
        headers.insert("origin", format!("{}://{host}", self.scheme()).parse().unwrap());
        headers.insert("host", host.parse().unwrap());
        headers.insert("sec-fetch-site", "same-origin".parse().unwrap());
        for (name, value) in &self.headers {
            match value.is_empty() {
                true => headers.remove(name),
                false => headers.insert(name, value.clone()),
            };
        }
    }

    async fn connect(&self, protocol: &str) -> Box<dyn Io> {
        let Some(config) = &self.tls else {
            return Box::new(TcpStream::connect(("127.0.0.1", self.port)).await.unwrap());
        };
        let mut config = ClientConfig::clone(config);
        config.alpn_protocols = vec![protocol.into()];
        let config = Arc::new(config);
        Box::new(Connector::new(move || config.clone()).connect(self.port).await.unwrap())
    }

    /// Sends a request on a connection of its own, which ends with the future. Over TLS it speaks
    /// HTTP/2.
    pub async fn send(&self, method: &str, path: &str, body: impl Into<Bytes>) -> Reply {
        let request = Request::builder().method(method).uri(path);
        let mut request = request.header("content-type", "application/json");
        if let Some(token) = &self.token {
            request = request.header("authorization", format!("Bearer {token}"));
        }
        let mut request = request.body(Full::new(body.into())).unwrap();
        self.add_headers(request.headers_mut());
        let io = TokioIo::new(self.connect("h2").await);
        let exchange = async {
            let response = if self.tls.is_some() {
                let host = request.headers_mut().remove("host").unwrap();
                let url = format!("https://{}{path}", host.to_str().unwrap());
                *request.uri_mut() = url.parse().unwrap();
                let (mut sender, driver) =
                    http2::handshake(TokioExecutor::new(), io).await.unwrap();
                tokio::spawn(driver);
                sender.send_request(request).await
            } else {
                let (mut sender, driver) = http1::handshake(io).await.unwrap();
                tokio::spawn(driver);
                sender.send_request(request).await
            };
            let (head, body) = response.unwrap().into_parts();
            let body = body.collect().await.unwrap().to_bytes();
            Reply { status: head.status.as_u16(), headers: head.headers, body }
        };
        timeout(TIMEOUT, exchange).await.expect("an answer")
    }

    pub async fn file(&self, name: &str) -> Reply {
        self.send("GET", &format!("{}{name}", self.base), "").await
    }

    pub async fn call(&self, route: &str, body: Value) -> (u16, Value) {
        let reply = self.send("POST", &format!("{}api/{route}", self.base), body.to_string()).await;
        (reply.status, serde_json::from_slice(&reply.body).unwrap_or_else(|_| panic!("{reply:?}")))
    }

    pub async fn ok(&self, route: &str, body: Value) -> Value {
        let (status, reply) = self.call(route, body).await;
        assert_eq!(status, 200, "{route}: {reply}");
        reply
    }

    /// The status and the code of a call that has to fail, such as `403 denied`.
    pub async fn refused(&self, route: &str, body: Value) -> String {
        let deadline = Instant::now() + TIMEOUT;
        let (status, reply) = loop {
            let answer = self.call(route, body.clone()).await;
            // A member's overview waits only briefly, which a busy machine may exceed.
            let is_late = answer.0 == 503 && ["cluster", "top"].contains(&route);
            if !is_late || Instant::now() > deadline {
                break answer;
            }
        };
        format!("{status} {}", reply["code"].as_str().unwrap_or_else(|| panic!("{route}: {reply}")))
    }

    /// Polls, as the page does, until the reply is as wanted.
    pub async fn until(&self, route: &str, is_wanted: impl Fn(&Value) -> bool) -> Value {
        self.poll(route, json!({}), is_wanted).await
    }

    pub async fn poll(
        &self,
        route: &str,
        body: Value,
        is_wanted: impl Fn(&Value) -> bool,
    ) -> Value {
        let deadline = Instant::now() + TIMEOUT;
        loop {
            let (status, reply) = self.call(route, body.clone()).await;
            if status == 200 && is_wanted(&reply) {
                return reply;
            }
            assert!(Instant::now() < deadline, "{route}: {reply}");
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    }

    /// Creates a key, and returns its revision.
    pub async fn create(&self, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> i64 {
        let put = json!({ "key": b64(key), "value": b64(value), "modRevision": 0 });
        self.ok("put", put).await["revision"].as_i64().unwrap()
    }

    pub async fn entry(&self, key: impl AsRef<[u8]>) -> Value {
        self.ok("get", json!({ "key": b64(key) })).await["entry"].take()
    }

    /// The WebSocket, or the status of its refusal.
    pub async fn socket(&self) -> Result<Socket, u16> {
        let url = format!("ws://127.0.0.1:{}{}api/watch", self.port, self.base);
        let mut request = url.into_client_request().unwrap();
        // Not all browsers send it with a handshake.
        self.with("sec-fetch-site", "").add_headers(request.headers_mut());
        match tokio_tungstenite::client_async(request, self.connect("http/1.1").await).await {
            Ok((stream, _)) => Ok(Socket { stream, token: self.token.clone() }),
            Err(Error::Http(response)) => Err(response.status().as_u16()),
            Err(error) => panic!("{error}"),
        }
    }
}

pub struct Socket {
    pub stream: WebSocketStream<Box<dyn Io>>,
    token: Option<String>,
}

impl Socket {
    pub async fn send(&mut self, command: Value) {
        self.stream.send(Message::text(command.to_string())).await.unwrap();
    }

    /// Watches a prefix, and returns the first message.
    pub async fn watch(&mut self, id: u64, prefix: &str, from: i64) -> Value {
        let (key, token) = (b64(prefix), self.token.clone());
        let watch = json!({ "type": "watch", "id": id, "key": key, "prefix": true, "from": from, "token": token });
        self.send(watch).await;
        self.next().await
    }

    /// The next message. The server's close is `{"closed": CODE}`.
    pub async fn next(&mut self) -> Value {
        match timeout(TIMEOUT, self.stream.next()).await.expect("a message") {
            Some(Ok(Message::Text(text))) => serde_json::from_str(&text).unwrap(),
            Some(Ok(Message::Close(Some(frame)))) => json!({ "closed": u16::from(frame.code) }),
            other => panic!("{other:?}"),
        }
    }
}
