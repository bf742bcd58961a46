//! A watch that reconnects, and resumes where it left off, if its server is lost.

use std::pin::Pin;

use quorate_client::{CallError, ServerError, Stream, methods};
use quorate_proto::etcdserverpb as pb;
use quorate_proto::etcdserverpb::watch_request::RequestUnion;

use crate::failure::Failure;
use crate::session::{Session, breathe};

/// The watch ID in responses that concern the stream rather than one watch.
const NO_WATCH: i64 = -1;

/// The gRPC codes that are transient: `Internal` and `Unavailable`.
const PASSING: [u32; 2] = [13, 14];

/// A message of a watch.
#[derive(Debug)]
pub enum WatchMessage {
    /// Events or a progress notification.
    News(pb::WatchResponse),
    /// The final response, and the reason why the watch was cancelled.
    End(pb::WatchResponse, String),
}

type WatchStream = Stream<pb::WatchRequest, pb::WatchResponse>;
type Opening = dyn Future<Output = Result<(WatchStream, pb::WatchResponse), Failure>> + Send;

/// A watch.
pub struct Watch {
    session: Session,
    /// The create request. Its start revision advances as events are received.
    request: pb::WatchCreateRequest,
    /// Kept here, so that a caller can cancel [`Watch::next`] without a restart of the watch.
    opening: Option<Pin<Box<Opening>>>,
    stream: Option<WatchStream>,
    wants_progress: bool,
}

fn wrap(request: RequestUnion) -> pb::WatchRequest {
    pb::WatchRequest { request_union: Some(request) }
}

impl Watch {
    /// `session` must wait for its servers indefinitely.
    pub fn new(session: Session, request: pb::WatchCreateRequest) -> Self {
        Watch { session, request, opening: None, stream: None, wants_progress: false }
    }

    /// Requests a progress notification, once the stream is open.
    pub fn ask_progress(&mut self) {
        self.wants_progress = true;
    }

    async fn open(&mut self) -> Result<pb::WatchResponse, Failure> {
        let opening = self.opening.get_or_insert_with(|| {
            let request = wrap(RequestUnion::CreateRequest(self.request.clone()));
            let session = self.session.clone();
            Box::pin(async move { session.open(methods::WATCH, &request, rejects_token).await })
        });
        let opened = opening.await;
        self.opening = None;
        let (stream, first) = opened?;
        self.stream = Some(stream);
        Ok(first)
    }

    async fn receive(&mut self) -> Result<Option<pb::WatchResponse>, Failure> {
        let Some(stream) = &mut self.stream else { return self.open().await.map(Some) };
        if std::mem::take(&mut self.wants_progress) {
            let request = RequestUnion::ProgressRequest(pb::WatchProgressRequest {});
            // If the stream is broken, the request is lost with it, and `next` opens a new stream.
            let _lost = stream.send_message(&wrap(request));
        }
        match stream.message().await {
            Ok(Some(response)) => Ok(Some(response)),
            Err(error) if !is_passing(&error) => Err(error.into()),
            // The server has ended the stream, or the connection is lost.
            Ok(None) | Err(_) => {
                self.stream = None;
                breathe().await;
                Ok(None)
            }
        }
    }

    /// Waits for the next events, progress notification or cancellation. Must not be called again
    /// after a cancellation.
    ///
    /// # Errors
    /// If the server refuses the stream.
    pub async fn next(&mut self) -> Result<WatchMessage, Failure> {
        loop {
            let Some(response) = self.receive().await? else { continue };
            let revision = response.header.map_or(0, |header| header.revision);
            if response.canceled || response.compact_revision != 0 {
                return Ok(ended(response));
            }
            if response.created {
                if self.request.start_revision == 0 {
                    self.request.start_revision = revision + 1;
                }
                continue;
            }
            match response.events.last().and_then(|event| event.kv.as_ref()) {
                Some(pair) => {
                    let pair = pair.parse().map_err(Failure::malformed)?;
                    self.request.start_revision = pair.mod_revision + 1;
                }
                // A progress notification guarantees that all events up to its revision have been
                // sent.
                None => self.request.start_revision = self.request.start_revision.max(revision + 1),
            }
            return Ok(WatchMessage::News(response));
        }
    }
}

fn rejects_token(response: &pb::WatchResponse) -> bool {
    ServerError::of(&response.cancel_reason).is_some_and(ServerError::is_of_token)
}

fn is_passing(error: &CallError) -> bool {
    PASSING.contains(&error.code())
}

/// Converts the final response of a watch to the form in which etcd's client reports it.
fn ended(response: pb::WatchResponse) -> WatchMessage {
    if response.compact_revision != 0 {
        let reason = "etcdserver: mvcc: required revision has been compacted".to_owned();
        return WatchMessage::End(
            pb::WatchResponse { cancel_reason: String::new(), ..response },
            reason,
        );
    }
    let reason = match &*response.cancel_reason {
        "" => "etcdserver: mvcc: required revision is a future revision".to_owned(),
        reason => reason.to_owned(),
    };
    // For a rejected watch, etcd's client keeps only the reason.
    let refused = response.watch_id == NO_WATCH || !response.cancel_reason.is_empty();
    let response = match refused {
        true => pb::WatchResponse { canceled: true, ..Default::default() },
        false => response,
    };
    WatchMessage::End(response, reason)
}
