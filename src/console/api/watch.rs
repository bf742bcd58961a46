//! Live watches. They share one WebSocket, because a browser opens only six HTTP/1.1 connections to
//! a host.

use std::collections::{HashMap, VecDeque};
use std::convert::Infallible;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{AbortHandle, abortable};
use futures_util::stream::FuturesUnordered;
use futures_util::{SinkExt, StreamExt};
use http::Request;
use http::request::Parts;
use http_body_util::Full;
use hyper::upgrade::{OnUpgrade, Upgraded};
use hyper_util::rt::TokioIo;
use quorate_client::{CallError, ServerError, methods, spawn};
use quorate_proto::etcdserverpb::{self as pb, watch_request::RequestUnion};
use serde::{Deserialize, Serialize};
use tokio::sync::{Semaphore, mpsc};
use tokio::time::{Instant, sleep_until, timeout};
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::Message;
use tokio_tungstenite::tungstenite::handshake::server::create_response_with_body;
use tokio_tungstenite::tungstenite::protocol::frame::coding::CloseCode;
use tokio_tungstenite::tungstenite::protocol::{CloseFrame, Role, WebSocketConfig};

use super::keys::selected;
use super::session::visitor;
use crate::Response;
use crate::error::{Code, Error};
use crate::host::Host;
use crate::json::{Base64, Id, Revision};

const SOCKETS_MAX: usize = 64;
/// The maximum number of watches over all sockets. Each watch may hold [`BATCH_BYTES`] and an
/// HTTP/2 window.
const WATCHES_MAX: usize = 64;
const WATCHES_PER_SOCKET: usize = 32;
const COMMAND_MAX: usize = 64 << 10;
/// The maximum number of bytes of a value that an event includes.
const VALUE_MAX: usize = 1024;
/// The limits of the events buffered for the browser. Beyond them, the oldest are dropped and
/// counted, because nobody could read that fast.
const BATCH_EVENTS: usize = 1000;
const BATCH_BYTES: usize = 1 << 20;
/// The pause after each message to the browser, and the additional pause per event in it.
const PAUSE: Duration = Duration::from_millis(20);
const PAUSE_PER_EVENT: Duration = Duration::from_millis(1);
/// The time for the closing handshake.
const CLOSING: Duration = Duration::from_secs(1);

pub struct Limits {
    sockets: Arc<Semaphore>,
    watches: Arc<Semaphore>,
}

impl Default for Limits {
    fn default() -> Self {
        let limit = |permits| Arc::new(Semaphore::new(permits));
        Limits { sockets: limit(SOCKETS_MAX), watches: limit(WATCHES_MAX) }
    }
}

#[derive(Deserialize)]
#[serde(tag = "type", rename_all = "snake_case", deny_unknown_fields)]
enum Command {
    Watch(Watch),
    Cancel { id: u64 },
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Watch {
    id: u64,
    key: Base64,
    #[serde(default)]
    prefix: bool,
    #[serde(default)]
    from: Revision,
    /// The token is sent here, because a browser cannot add headers to a WebSocket request.
    token: Option<String>,
}

#[derive(Serialize)]
#[serde(tag = "type", rename_all = "snake_case")]
enum Update {
    Watching { id: u64, revision: i64 },
    Events { id: u64, events: VecDeque<Event>, skipped: u64 },
    Ended { id: u64, error: Error },
}

#[derive(Serialize)]
struct Event {
    r#type: &'static str,
    key: Base64,
    revision: i64,
    version: i64,
    lease: Option<Id>,
    size: usize,
    value: Base64,
}

type Socket = WebSocketStream<TokioIo<Upgraded>>;

fn too_many(what: &str) -> Error {
    Error::new(Code::Unavailable, format!("the console has too many {what}"))
        .hint("Close other tabs that watch keys.")
}

/// Answers a WebSocket handshake, and spawns a task that serves the socket.
pub fn upgrade(host: Arc<dyn Host>, limits: &Limits, head: Parts) -> Result<Response, Error> {
    let request = Request::from_parts(head, ());
    let response = create_response_with_body(&request, Full::default).map_err(Error::invalid)?;
    let (mut head, ()) = request.into_parts();
    let upgrade = head.extensions.remove::<OnUpgrade>();
    let upgrade = upgrade.ok_or_else(|| Error::invalid("a WebSocket needs HTTP/1.1"))?;
    let permit = limits.sockets.clone().try_acquire_owned().map_err(|_| too_many("sockets"))?;
    let ending = host.hold_socket(&head).ok_or_else(|| too_many("sockets"))?;
    let watches = limits.watches.clone();
    spawn(async move {
        let _permit = permit;
        let Ok(io) = upgrade.await else { return };
        let config = WebSocketConfig::default()
            .read_buffer_size(4096)
            .max_message_size(Some(COMMAND_MAX))
            .max_frame_size(Some(COMMAND_MAX));
        let mut socket =
            Socket::from_raw_socket(TokioIo::new(io), Role::Server, Some(config)).await;
        let (code, reason) = tokio::select! {
            end = converse(&mut socket, &*host, &head, &watches) => end,
            () = ending => (CloseCode::Away, "the server closes the connection"),
        };
        let farewell = async {
            // If the browser closed first, this call fails, and the flush sends the closing reply.
            socket.close(Some(CloseFrame { code, reason: reason.into() })).await.ok();
            socket.flush().await.ok();
            tokio::io::AsyncWriteExt::flush(socket.get_mut()).await.ok();
        };
        timeout(CLOSING, farewell).await.ok();
    });
    Ok(response)
}

/// Serves commands until the socket has to close. The watches run within this future, so they end
/// with it.
async fn converse(
    socket: &mut Socket,
    host: &dyn Host,
    head: &Parts,
    room: &Semaphore,
) -> (CloseCode, &'static str) {
    const GONE: (CloseCode, &str) = (CloseCode::Normal, "");
    let (updates, mut outbox) = mpsc::channel(1);
    let mut running = FuturesUnordered::new();
    let mut handles = HashMap::<u64, AbortHandle>::new();
    loop {
        let update = tokio::select! {
            // Updates are sent first, because a new watch may reuse the ID of a cancelled one and
            // must not get its events.
            biased;
            Some(update) = outbox.recv() => update,
            Some(_) = running.next() => continue,
            message = socket.next() => match message {
                Some(Ok(Message::Ping(_) | Message::Pong(_))) => continue,
                Some(Ok(Message::Close(_)) | Err(_)) | None => return GONE,
                Some(Ok(message)) => match serde_json::from_slice(&message.into_data()) {
                    Err(_) => return (CloseCode::Invalid, "want a command watch or cancel"),
                    Ok(Command::Cancel { id }) => {
                        handles.remove(&id).inspect(AbortHandle::abort);
                        continue;
                    }
                    Ok(Command::Watch(watch)) => {
                        let id = watch.id;
                        handles.remove(&id).inspect(AbortHandle::abort);
                        match room.try_acquire() {
                            Ok(permit) if handles.len() < WATCHES_PER_SOCKET => {
                                let updates = &updates;
                                let (work, handle) = abortable(async move {
                                    let Err(error) = follow(host, head, watch, updates).await;
                                    drop(permit);
                                    updates.send(Update::Ended { id, error }).await.ok();
                                });
                                running.push(work);
                                handles.insert(id, handle);
                                continue;
                            }
                            _ => Update::Ended { id, error: too_many("watches") },
                        }
                    }
                },
            },
        };
        if let Update::Ended { id, .. } = &update {
            handles.remove(id).inspect(AbortHandle::abort);
        }
        let text = serde_json::to_string(&update).expect("an update has no maps");
        if socket.send(Message::text(text)).await.is_err() {
            return GONE;
        }
    }
}

async fn follow(
    host: &dyn Host,
    head: &Parts,
    watch: Watch,
    updates: &mpsc::Sender<Update>,
) -> Result<Infallible, Error> {
    let client = visitor(host, head, watch.token.as_deref())?.access.client;
    let (id, span) = (watch.id, selected(watch.key, watch.prefix)?.span()?);
    let create = pb::WatchCreateRequest {
        range_end: if watch.prefix { span.range_end() } else { Default::default() },
        key: span.from,
        start_revision: watch.from.0,
        fragment: true,
        ..Default::default()
    };
    let broken = |error: CallError| Error::from(&error);
    let mut stream = client.stream(methods::WATCH).await?;
    let request = pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
    stream.send_message(&request).map_err(broken)?;
    let mut batch = Batch::default();
    let mut pause = pin!(sleep_until(Instant::now()));
    let error = loop {
        let response = tokio::select! {
            biased;
            () = &mut pause, if !batch.events.is_empty() => {
                let time = PAUSE + PAUSE_PER_EVENT * batch.events.len() as u32;
                updates.send(batch.take(id)).await.ok();
                pause.as_mut().reset(Instant::now() + time);
                continue;
            }
            response = stream.message() => match response {
                Ok(Some(response)) => response,
                Ok(None) => break broken(CallError::Ended),
                Err(error) => break broken(error),
            },
        };
        if response.compact_revision != 0 {
            let oldest = response.compact_revision;
            let message = format!("the history before revision {oldest} has been compacted");
            break Error::known(ServerError::Compacted, Code::Compacted, message);
        } else if response.canceled {
            break Error::of_server(Code::Failed, &response.cancel_reason);
        } else if response.created {
            let revision = response.header.map_or(0, |header| header.revision);
            updates.send(Update::Watching { id, revision }).await.ok();
        }
        for event in &response.events {
            let Some(kv) = event.kv.as_ref() else { continue };
            let kv = kv.parse().map_err(Error::malformed)?;
            batch.push(Event {
                r#type: if event.r#type == 0 { "put" } else { "delete" },
                key: Base64::of(&kv.key),
                revision: kv.mod_revision,
                version: kv.version,
                lease: Id::lease(kv.lease),
                size: kv.value.len(),
                value: Base64::of(&kv.value[..kv.value.len().min(VALUE_MAX)]),
            });
        }
    };
    if !batch.events.is_empty() {
        updates.send(batch.take(id)).await.ok();
    }
    Err(error)
}

/// The newest events that have not been sent to the browser yet.
#[derive(Default)]
struct Batch {
    events: VecDeque<Event>,
    bytes: usize,
    skipped: u64,
}

impl Batch {
    fn push(&mut self, event: Event) {
        let bytes = |event: &Event| event.key.0.len() + event.value.0.len();
        self.bytes += bytes(&event);
        while (self.events.len() >= BATCH_EVENTS || self.bytes > BATCH_BYTES)
            && let Some(oldest) = self.events.pop_front()
        {
            self.bytes -= bytes(&oldest);
            self.skipped += 1;
        }
        self.events.push_back(event);
    }

    fn take(&mut self, id: u64) -> Update {
        let Batch { events, skipped, .. } = std::mem::take(self);
        Update::Events { id, events, skipped }
    }
}
