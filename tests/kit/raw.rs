//! Low-level clients of a member that may violate the protocol: raw HTTP/2, and single calls.

use std::io::{ErrorKind, Read, Write};
use std::net::{SocketAddr, TcpStream};

use bytes::Bytes;
use prost::Message;
use quorate_proto::etcdserverpb as pb;
use quorate_proto::etcdserverpb::watch_request::RequestUnion;

use crate::kit::process::Daemon;

pub use launcher::TIMEOUT;

pub const PUT: &str = "/etcdserverpb.KV/Put";
pub const RANGE: &str = "/etcdserverpb.KV/Range";
pub const TXN: &str = "/etcdserverpb.KV/Txn";
pub const WATCH: &str = "/etcdserverpb.Watch/Watch";
pub const STATUS: &str = "/etcdserverpb.Maintenance/Status";

impl Daemon {
    pub fn resident_bytes(&self) -> usize {
        let statm = std::fs::read_to_string(format!("/proc/{}/statm", self.pid()));
        let pages = statm.expect("the member runs");
        let pages: usize =
            pages.split(' ').nth(1).expect("a second field").parse().expect("a number");
        pages * 4096
    }

    pub fn call(&self, path: &str, request: &impl Message) -> Reply {
        self.call_raw(path, &request.encode_to_vec())
    }

    pub fn call_raw(&self, path: &str, message: &[u8]) -> Reply {
        call(self.client, path, None, message)
    }

    /// Checks that the member still serves other clients.
    pub fn assert_serves(&self) {
        let reply = self.call(PUT, &put(b"alive", b"yes".to_vec()));
        assert_eq!(reply.code, 0, "{}", reply.message);
        let range = pb::RangeRequest { key: "alive".into(), ..Default::default() };
        let reply = self.call(RANGE, &range);
        let kvs = pb::RangeResponse::decode(reply.body).expect("it decodes").kvs;
        assert_eq!(&kvs[0].parse().expect("a pair").value[..], b"yes");
    }

    pub fn metric(&self, name: &str) -> f64 {
        let page = self.http("/metrics").body;
        let line = page.lines().find(|line| line.split(' ').next() == Some(name));
        let value = line.unwrap_or_else(|| panic!("no {name}")).rsplit(' ').next();
        value.expect("a value").parse().expect("a number")
    }
}

pub fn put(key: &[u8], value: Vec<u8>) -> pb::PutRequest {
    pb::PutRequest { key: Bytes::copy_from_slice(key), value: value.into(), ..Default::default() }
}

#[derive(Debug)]
pub struct Reply {
    pub code: i32,
    pub message: String,
    pub body: Bytes,
}

/// A message as gRPC frames it.
pub fn framed(message: &[u8], compressed: bool) -> Vec<u8> {
    let mut framed = vec![u8::from(compressed)];
    framed.extend((message.len() as u32).to_be_bytes());
    framed.extend(message);
    framed
}

/// Makes a unary call on its own connection.
pub fn call(addr: SocketAddr, path: &str, encoding: Option<&str>, message: &[u8]) -> Reply {
    let body = Bytes::from(framed(message, encoding.is_some()));
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let work = async {
        let stream = tokio::net::TcpStream::connect(addr).await.expect("it listens");
        let (sender, connection) = h2::client::Builder::new()
            .initial_window_size(1 << 30)
            .initial_connection_window_size(1 << 30)
            .handshake::<_, Bytes>(stream)
            .await
            .expect("it speaks HTTP/2");
        let driver = tokio::spawn(connection);
        let mut request = http::Request::post(format!("http://{addr}{path}"))
            .header("content-type", "application/grpc")
            .header("te", "trailers");
        if let Some(encoding) = encoding {
            request = request.header("grpc-encoding", encoding);
        }
        let mut sender = sender.ready().await.expect("a stream is free");
        let request = request.body(()).expect("a request");
        let (response, mut send) = sender.send_request(request, false).expect("it is sent");
        send.send_data(body, true).expect("it is sent");
        let (head, mut incoming) = response.await.expect("an answer").into_parts();
        let mut body = Vec::new();
        while let Some(chunk) = incoming.data().await {
            // A response that ends early still has its trailers.
            let Ok(chunk) = chunk else { break };
            body.extend(chunk);
        }
        let trailers = match head.headers.contains_key("grpc-status") {
            true => head.headers,
            false => incoming.trailers().await.expect("an end").expect("trailers"),
        };
        driver.abort();
        let text = |name: &str| {
            trailers.get(name).map_or("", |value| value.to_str().expect("text")).to_string()
        };
        Reply {
            code: text("grpc-status").parse().expect("a code"),
            message: text("grpc-message").replace("%20", " "),
            body: body.split_off(body.len().min(5)).into(),
        }
    };
    let bounded = async { tokio::time::timeout(TIMEOUT, work).await.expect("an answer in time") };
    runtime.expect("a runtime starts").block_on(bounded)
}

/// An HTTP/2 connection that sends exactly the given frames.
pub struct Raw {
    pub stream: TcpStream,
}

pub const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

pub const DATA: u8 = 0;
pub const HEADERS: u8 = 1;
pub const RST_STREAM: u8 = 3;
pub const SETTINGS: u8 = 4;
pub const PING: u8 = 6;
pub const GOAWAY: u8 = 7;
pub const WINDOW_UPDATE: u8 = 8;
pub const CONTINUATION: u8 = 9;
pub const END_STREAM: u8 = 1;
pub const ACK: u8 = 1;
pub const END_HEADERS: u8 = 4;

#[derive(Debug)]
pub struct Frame {
    pub kind: u8,
    pub flags: u8,
    pub stream: u32,
    pub payload: Vec<u8>,
}

pub fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    let mut frame = (payload.len() as u32).to_be_bytes()[1..].to_vec();
    frame.extend([kind, flags]);
    frame.extend(stream.to_be_bytes());
    frame.extend(payload);
    frame
}

/// HEADERS of a gRPC call, every field a literal.
pub fn head(stream: u32, path: &str) -> Vec<u8> {
    head_for(stream, path, "localhost")
}

pub fn head_for(stream: u32, path: &str, authority: &str) -> Vec<u8> {
    let mut block = Vec::new();
    for (name, value) in [
        (":method", "POST"),
        (":scheme", "http"),
        (":path", path),
        (":authority", authority),
        ("content-type", "application/grpc"),
        ("te", "trailers"),
    ] {
        block.extend([0, name.len() as u8]);
        block.extend(name.as_bytes());
        block.push(value.len() as u8);
        block.extend(value.as_bytes());
    }
    frame(HEADERS, END_HEADERS, stream, &block)
}

pub fn message(stream: u32, message: &impl Message, end: bool) -> Vec<u8> {
    let body = framed(&message.encode_to_vec(), false);
    frame(DATA, if end { END_STREAM } else { 0 }, stream, &body)
}

pub fn watch_all(from: i64) -> pb::WatchRequest {
    pb::WatchRequest {
        request_union: Some(RequestUnion::CreateRequest(pb::WatchCreateRequest {
            key: "\0".into(),
            range_end: "\0".into(),
            start_revision: from,
            ..Default::default()
        })),
    }
}

impl Raw {
    pub fn connect(addr: SocketAddr) -> Raw {
        let mut stream = TcpStream::connect(addr).expect("it listens");
        stream.set_nodelay(true).expect("a socket");
        stream.set_read_timeout(Some(TIMEOUT)).expect("a socket");
        stream.set_write_timeout(Some(TIMEOUT)).expect("a socket");
        stream.write_all(PREFACE).expect("it reads");
        stream.write_all(&frame(SETTINGS, 0, 0, &[])).expect("it reads");
        Raw { stream }
    }

    pub fn send(&mut self, bytes: &[u8]) {
        self.stream.write_all(bytes).expect("the member reads");
    }

    pub fn ping(&mut self) {
        self.send(&frame(PING, 0, 0, &[1; 8]));
    }

    /// The next frame; `None` at the end of the connection.
    pub fn next(&mut self) -> Option<Frame> {
        let mut head = [0; 9];
        match self.stream.read_exact(&mut head) {
            Ok(()) => {}
            Err(error)
                if matches!(
                    error.kind(),
                    ErrorKind::UnexpectedEof | ErrorKind::ConnectionReset
                ) =>
            {
                return None;
            }
            Err(error) => panic!("{error}"),
        }
        let mut payload = vec![0; u32::from_be_bytes([0, head[0], head[1], head[2]]) as usize];
        self.stream.read_exact(&mut payload).expect("frames are whole");
        let stream = u32::from_be_bytes([head[5], head[6], head[7], head[8]]);
        if head[3] == PING && head[4] & ACK == 0 {
            // The other side may have closed the connection.
            self.stream.write_all(&frame(PING, ACK, 0, &payload)).ok();
        }
        Some(Frame { kind: head[3], flags: head[4], stream, payload })
    }

    pub fn wait(&mut self, what: &str, mut wanted: impl FnMut(&Frame) -> bool) -> Frame {
        loop {
            let frame = self.next().unwrap_or_else(|| panic!("ended before {what}"));
            if wanted(&frame) {
                return frame;
            }
        }
    }

    pub fn wait_pong(&mut self) {
        self.wait("the answer to a ping", |frame| frame.kind == PING && frame.flags & ACK != 0);
    }

    pub fn open_watch(&mut self, stream: u32) {
        self.send(&head(stream, WATCH));
        self.send(&message(stream, &watch_all(0), false));
        self.wait("a created watch", |frame| frame.kind == DATA && frame.stream == stream);
    }

    /// The member sends the client away over its pings, and hangs up.
    pub fn assert_sent_away(&mut self) {
        let goaway = self.wait("GOAWAY", |frame| frame.kind == GOAWAY);
        assert_eq!(&goaway.payload[4..8], [0, 0, 0, 11], "ENHANCE_YOUR_CALM");
        assert_eq!(&goaway.payload[8..], b"too_many_pings");
        assert!(self.next().is_none(), "nothing comes after it");
    }
}
