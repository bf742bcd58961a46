//! Posts messages one by one to a peer that has not dialled its streams.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};

use actix::prelude::*;
use axum::body::Body;
use bytes::Bytes;
use http::{Request, Response, StatusCode, header};
use http_body_util::{BodyExt, Limited};
use hyper::body::Incoming;
use hyper::client::conn::http1::SendRequest;
use prost::Message as _;
use quorate_config::Url;
use quorate_core::raft::is_stamped_proposal;
use quorate_core::types::MemberId;
use quorate_proto::raftpb::Message as RaftMessage;

use super::context::PeerContext;
use super::peer::{Peer, Task};
use super::{announcement, client, v2_api_support};

/// The maximum number of queued messages.
const QUEUE_MAX: usize = 64;
/// The maximum number of concurrent requests.
const CONCURRENT: usize = 4;
/// etcd closes connections after 5 s without a request, so a connection that has been idle almost
/// that long is not reused.
const IDLE_MAX: Duration = Duration::from_secs(4);
/// The response timeout. A peer that takes longer is overloaded, and the message is dropped.
const ANSWER_WITHIN: Duration = Duration::from_secs(30);
/// The maximum size of a response body, such as the text of an error.
const ANSWER_MAX: usize = 64 << 10;

/// Why a peer did not accept a message.
#[derive(thiserror::Error, Debug)]
pub enum PostError {
    #[error("cannot connect")]
    Connect(#[source] std::io::Error),
    #[error("request failed")]
    Http(#[from] hyper::Error),
    #[error("no answer within {0:?}")]
    TimedOut(Duration),
    #[error("{status}: {text}")]
    Refused { status: u16, text: String },
    /// The other side has applied this member's removal.
    #[error("{url} answers that this member was removed from the cluster: {text}")]
    Removed { url: String, text: String },
    #[error("{}", v2_api_support::WHY_HELD_BACK)]
    HeldBack,
    #[error("the peer takes no stamped proposals; it was replaced by etcd or an earlier release")]
    NoStamps,
}

/// A reusable connection to a peer.
pub struct Connection {
    sender: SendRequest<Body>,
    _driver: Task,
    used: Instant,
    /// Whether the process at the other end applies v2 requests. `None` until it has been queried.
    pub(super) applies_v2: Option<bool>,
    /// Whether that process has announced stamped proposals on this connection.
    pub(super) takes_stamps: bool,
}

impl Connection {
    /// Connects to `url`.
    pub async fn open(net: &PeerContext, url: &Url) -> Result<Self, PostError> {
        let (sender, connection) = net.dialer.http1(url).await.map_err(PostError::Connect)?;
        let driver = Task::spawn(async move {
            if let Err(error) = connection.await {
                tracing::debug!(%error, "connection to a peer ended");
            }
        });
        Ok(Connection {
            sender,
            _driver: driver,
            used: Instant::now(),
            applies_v2: None,
            takes_stamps: false,
        })
    }

    /// Whether the connection can be used again.
    pub fn is_fresh(&self) -> bool {
        !self.sender.is_closed() && self.used.elapsed() < IDLE_MAX
    }

    /// Sends `request` and waits for the response headers, without a timeout.
    pub async fn ask(&mut self, request: Request<Body>) -> Result<Response<Incoming>, PostError> {
        self.sender.ready().await?;
        let response = self.sender.send_request(request).await?;
        self.used = Instant::now();
        Ok(response)
    }

    /// Sends a GET for `path`, and returns the status and the body. There is no timeout.
    pub(super) async fn get(
        &mut self,
        net: &PeerContext,
        url: &Url,
        path: &str,
    ) -> Result<(StatusCode, Bytes), PostError> {
        self.get_with(net, url, Request::get(path)).await
    }

    /// Like [`Connection::get`], for a request with headers of its own.
    pub(super) async fn get_with(
        &mut self,
        net: &PeerContext,
        url: &Url,
        request: http::request::Builder,
    ) -> Result<(StatusCode, Bytes), PostError> {
        let request = net.introduce(request);
        let request = request.header(header::HOST, client::host_header(url)).body(Body::empty());
        let response = self.ask(request.expect("the headers of a member are valid")).await?;
        let status = response.status();
        let body = Limited::new(response.into_body(), ANSWER_MAX).collect().await;
        Ok((status, body.map(|body| body.to_bytes()).unwrap_or_default()))
    }

    /// Sends `request` with `body` and waits for the response, without a timeout.
    pub async fn post(
        &mut self,
        net: &PeerContext,
        to: MemberId,
        url: &Url,
        request: http::request::Builder,
        content_type: &'static str,
        body: Body,
    ) -> Result<(), PostError> {
        let mut request = net
            .introduce(request)
            .header(header::HOST, client::host_header(url))
            .header(header::CONTENT_TYPE, content_type)
            .header("X-Raft-To", to.to_string())
            .body(body)
            .expect("the headers of a member are valid");
        net.add_ledger_headers(to, request.headers_mut());
        let response = self.ask(request).await?;
        let status = response.status();
        let body = Limited::new(response.into_body(), ANSWER_MAX).collect().await;
        if status == StatusCode::NO_CONTENT || status == StatusCode::OK {
            return Ok(());
        }
        let text = body.map(|body| body.to_bytes()).unwrap_or_default();
        let text = String::from_utf8_lossy(&text).trim().to_string();
        Err(match status {
            // Newer etcd releases also return 403 for a message addressed to another member. This
            // member must not stop just because a peer's address was reassigned to another member.
            StatusCode::FORBIDDEN if !text.contains("mismatch member") => {
                PostError::Removed { url: url.to_string(), text }
            }
            _ => PostError::Refused { status: status.as_u16(), text },
        })
    }
}

/// The queued messages, and the connections used to POST them.
#[derive(Default)]
pub struct Pipeline {
    queue: VecDeque<RaftMessage>,
    busy: usize,
    idle: Vec<(Url, Connection)>,
}

impl Pipeline {
    /// The number of messages for which there is capacity.
    pub fn room(&self) -> usize {
        QUEUE_MAX.saturating_sub(self.queue.len())
    }

    /// Queues a message. The caller must have checked that there is room.
    pub fn push(&mut self, message: RaftMessage) {
        self.queue.push_back(message);
    }

    fn take_idle(&mut self, url: &Url) -> Option<Connection> {
        self.idle.retain(|(to, connection)| to == url && connection.is_fresh());
        self.idle.pop().map(|(_, connection)| connection)
    }
}

/// The result of posting a message.
struct PostResult {
    message: RaftMessage,
    url: Url,
    bytes: usize,
    result: Result<Connection, PostError>,
}

async fn post(
    net: Arc<PeerContext>,
    url: Url,
    kept: Option<Connection>,
    message: RaftMessage,
) -> PostResult {
    let body: Bytes = message.encode_to_vec().into();
    let bytes = body.len();
    let posting = async {
        let mut connection = match kept {
            Some(connection) => connection,
            None => Connection::open(&net, &url).await?,
        };
        if v2_api_support::has_requests(&message) {
            v2_api_support::check(&mut connection, &net, &url).await?;
        }
        if is_stamped_proposal(&message) {
            announcement::check_stamps(&mut connection, &net, MemberId(message.to), &url).await?;
        }
        let body = Body::from(body);
        connection
            .post(
                &net,
                MemberId(message.to),
                &url,
                Request::post("/raft"),
                "application/protobuf",
                body,
            )
            .await?;
        Ok(connection)
    };
    let result = tokio::time::timeout(ANSWER_WITHIN, posting)
        .await
        .unwrap_or(Err(PostError::TimedOut(ANSWER_WITHIN)));
    let result = match result {
        // This member only forwarded the message, so the removed member is the original sender.
        Err(PostError::Removed { text, .. }) if message.from != net.local.0 => {
            Err(PostError::Refused { status: StatusCode::FORBIDDEN.as_u16(), text })
        }
        result => result,
    };
    PostResult { message, url, bytes, result }
}

impl Peer {
    /// POSTs queued messages, up to the limit on concurrent requests.
    pub(super) fn post(&mut self, ctx: &mut Context<Self>) {
        while self.pipeline.busy < CONCURRENT
            && let Some(message) = self.pipeline.queue.pop_front()
        {
            let url = self.urls.pick();
            let kept = self.pipeline.take_idle(&url);
            self.pipeline.busy += 1;
            let posting = post(self.net.clone(), url, kept, message).into_actor(self);
            ctx.spawn(posting.map(|posted, this, ctx| this.posted(posted, ctx)));
        }
    }

    fn posted(&mut self, posted: PostResult, ctx: &mut Context<Self>) {
        self.pipeline.busy -= 1;
        match posted.result {
            Ok(connection) => {
                self.metrics.sent_bytes.increment(posted.bytes as u64);
                self.pipeline.idle.push((posted.url, connection));
            }
            Err(error) => {
                self.urls.failed(&posted.url);
                match error {
                    PostError::Removed { .. } => self.handle_removal(&error),
                    PostError::HeldBack => {
                        self.hold_back(&[posted.message]);
                        return self.post(ctx);
                    }
                    _ => {}
                }
                self.lost(&[posted.message], &quorate_telemetry::logging::with_causes(&error));
            }
        }
        self.post(ctx);
    }
}
