//! Live watches. They share one WebSocket, because a browser opens only six HTTP/1.1 connections to
//! a host.

use std::collections::{HashMap, VecDeque};
use std::convert::Infallible;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{AbortHandle, BoxFuture, Fuse, FusedFuture, abortable};
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, SinkExt, StreamExt};
use http::Request;
use http::request::Parts;
use http_body_util::Full;
use hyper::upgrade::{OnUpgrade, Upgraded};
use hyper_util::rt::TokioIo;
use quorate_client::{CallError, ServerError, methods, spawn};
use quorate_health::Mode;
use quorate_inspect::span::Span;
use quorate_proto::etcdserverpb::{self as pb, watch_request::RequestUnion};
use serde::{Deserialize, Serialize};
use tokio::sync::{Notify, mpsc};
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::Message;
use tokio_tungstenite::tungstenite::handshake::server::create_response_with_body;
use tokio_tungstenite::tungstenite::protocol::frame::coding::CloseCode;
use tokio_tungstenite::tungstenite::protocol::{CloseFrame, Role, WebSocketConfig};

use super::keys::selected;
use super::session::is_auth_enabled;
use super::shares::Owner;
use super::sockets::{LOGIN_TIME, Sockets};
use super::tokens::Tokens;
use crate::Response;
use crate::error::{Code, Error};
use crate::host::{Host, Visitor};
use crate::json::{Base64, Id, Revision};

const WATCHES_PER_SOCKET: usize = 32;
const COMMAND_MAX: usize = 64 << 10;
/// The maximum number of bytes of a value that an event includes.
const VALUE_MAX: usize = 1024;
/// The limits of the events buffered for the browser. Beyond them, the oldest are dropped and
/// counted, because nobody could read that fast.
const BATCH_EVENTS: usize = 1000;
const BATCH_BYTES: usize = 1 << 20;
/// The pause after each message to the browser, and the additional pause per event in it.
const PAUSE: Duration = Duration::from_millis(100);
const PAUSE_PER_EVENT: Duration = Duration::from_millis(1);
/// The time for the closing handshake.
const CLOSING: Duration = Duration::from_secs(1);

#[derive(Deserialize)]
#[serde(tag = "type", rename_all = "snake_case", deny_unknown_fields)]
enum Command {
    Watch(Watch),
    Cancel {
        id: u64,
    },
    /// Asks for an [`Update::Current`].
    Check {
        id: u64,
    },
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
    Watching {
        id: u64,
        revision: i64,
    },
    Events {
        id: u64,
        events: VecDeque<Event>,
        skipped: u64,
    },
    /// The cluster answers, and the visitor may still read the keys. All events up to `revision`
    /// have been sent.
    Current {
        id: u64,
        revision: Option<i64>,
    },
    Ended {
        id: u64,
        #[serde(flatten)]
        end: End,
    },
}

#[derive(Serialize)]
struct End {
    error: Error,
    /// After a compaction, the oldest revision from which a watch can begin.
    oldest: Option<i64>,
}

impl<E: Into<Error>> From<E> for End {
    fn from(error: E) -> Self {
        End { error: error.into(), oldest: None }
    }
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
pub fn upgrade(
    host: Arc<dyn Host>,
    tokens: Tokens,
    sockets: Arc<Sockets>,
    head: Parts,
) -> Result<Response, Error> {
    let request = Request::from_parts(head, ());
    let response = create_response_with_body(&request, Full::default).map_err(Error::invalid)?;
    let (mut head, ()) = request.into_parts();
    let upgrade = head.extensions.remove::<OnUpgrade>();
    let upgrade = upgrade.ok_or_else(|| Error::invalid("a WebSocket needs HTTP/1.1"))?;
    let ending = host.hold_socket(&head).ok_or_else(|| too_many("sockets"))?;
    spawn(async move {
        let Ok(io) = upgrade.await else { return };
        let config = WebSocketConfig::default()
            .read_buffer_size(4096)
            .max_message_size(Some(COMMAND_MAX))
            .max_frame_size(Some(COMMAND_MAX));
        let mut socket =
            Socket::from_raw_socket(TokioIo::new(io), Role::Server, Some(config)).await;
        let (code, reason) = tokio::select! {
            end = converse(&mut socket, &*host, &head, &tokens, &sockets) => end,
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

struct Handle {
    abort: AbortHandle,
    owner: Owner,
    asked: Arc<Notify>,
}

/// Serves commands until the socket has to close. The watches run within this future, so they end
/// with it.
async fn converse(
    socket: &mut Socket,
    host: &dyn Host,
    head: &Parts,
    tokens: &Tokens,
    sockets: &Sockets,
) -> (CloseCode, &'static str) {
    const GONE: (CloseCode, &str) = (CloseCode::Normal, "");
    const NO_LOGIN: (CloseCode, &str) = (CloseCode::Policy, "the socket has no login");
    const TOO_MANY: (CloseCode, &str) = (CloseCode::Again, "the console has too many sockets");
    let (updates, mut outbox) = mpsc::channel(1);
    let mut running = FuturesUnordered::new();
    let mut handles = HashMap::<u64, Handle>::new();
    let abort = |handle: &Handle| handle.abort.abort();
    // The socket's place among those of its owner, once it has one.
    let mut place = None;
    let mut unowned = Box::pin(owner_without_a_watch(host, head, tokens, sockets)).fuse();
    loop {
        let update = tokio::select! {
            // Updates are sent first, because a new watch may reuse the ID of a cancelled one and
            // must not get its events.
            biased;
            Some(update) = outbox.recv() => update,
            Some(_) = running.next() => continue,
            owner = &mut unowned => {
                let Some(owner) = owner else { return NO_LOGIN };
                place = sockets.owned.try_take(&owner);
                if place.is_none() {
                    return TOO_MANY;
                }
                continue;
            }
            message = socket.next() => match message {
                Some(Ok(Message::Ping(_) | Message::Pong(_))) => continue,
                Some(Ok(Message::Close(_)) | Err(_)) | None => return GONE,
                Some(Ok(message)) => match serde_json::from_slice(&message.into_data()) {
                    Err(_) => return (CloseCode::Invalid, "want a command watch, check or cancel"),
                    Ok(Command::Cancel { id }) => {
                        handles.remove(&id).inspect(abort);
                        continue;
                    }
                    Ok(Command::Check { id }) => {
                        if let Some(handle) = handles.get(&id) {
                            handle.asked.notify_one();
                        }
                        continue;
                    }
                    Ok(Command::Watch(watch)) => {
                        let id = watch.id;
                        handles.remove(&id).inspect(abort);
                        let admit = |(visitor, owner)| {
                            let room = sockets.watches.try_take(&owner);
                            let room = room.filter(|_| handles.len() < WATCHES_PER_SOCKET);
                            Ok((visitor, owner, room.ok_or_else(|| too_many("watches"))?))
                        };
                        match tokens.visitor(host, head, watch.token.as_deref()).and_then(admit) {
                            Ok((visitor, owner, room)) => {
                                let (updates, asked) = (&updates, Arc::<Notify>::default());
                                let checks = asked.clone();
                                let (work, abort) = abortable(async move {
                                    let end = tokio::select! {
                                        biased;
                                        error = tokens.until_logout(&visitor) => error.into(),
                                        Err(end) = follow(&visitor, watch, &checks, updates) => end,
                                    };
                                    drop(room);
                                    updates.send(Update::Ended { id, end }).await.ok();
                                });
                                running.push(work);
                                handles.insert(id, Handle { abort, owner, asked });
                                continue;
                            }
                            Err(error) => Update::Ended { id, end: error.into() },
                        }
                    }
                },
            },
        };
        if let (Update::Watching { id, .. }, None) = (&update, &place)
            && let Some(Handle { owner, .. }) = handles.get(id)
        {
            (place, unowned) = (sockets.owned.try_take(owner), Fuse::terminated());
            if place.is_none() {
                return TOO_MANY;
            }
        }
        if let Update::Ended { id, .. } = &update {
            handles.remove(id).inspect(abort);
        }
        let text = serde_json::to_string(&update).expect("an update has no maps");
        tokio::select! {
            biased;
            sent = socket.send(Message::text(text)) => if sent.is_err() {
                return GONE;
            },
            // Otherwise a socket without a login could stay by not reading.
            _ = &mut unowned => return NO_LOGIN,
        }
    }
}

/// Completes when a socket may no longer wait for its first watch. Returns its owner if it needs no
/// token, because it has a certificate or authentication is off.
async fn owner_without_a_watch(
    host: &dyn Host,
    head: &Parts,
    tokens: &Tokens,
    sockets: &Sockets,
) -> Option<Owner> {
    let displaced = sockets.open();
    let owner = async {
        sleep(LOGIN_TIME).await;
        let (visitor, owner) = tokens.visitor(host, head, None).ok()?;
        (owner != Owner::Nobody || !is_auth_enabled(&visitor).await.ok()?).then_some(owner)
    };
    tokio::select! {
        _ = displaced => None,
        owner = owner => owner,
    }
}

/// Checks that the visitor may read `span` at this moment, which needs a quorum.
async fn may_read(visitor: &Visitor, span: &Span) -> Result<(), Error> {
    // Servers check the permission before the revision, so this reads nothing.
    let never = pb::RangeRequest { count_only: true, ..span.range(i64::MAX) };
    match visitor.access.client.call(methods::RANGE, &never).await.map_err(Error::from) {
        Err(error) if matches!(error.code, Code::Login | Code::Denied) => Err(error),
        Err(error) if !error.is(ServerError::FutureRevision) => {
            Err(Error::new(Code::Unavailable, error.message))
        }
        _ => Ok(()),
    }
}

async fn follow(
    visitor: &Visitor,
    watch: Watch,
    asked: &Notify,
    updates: &mpsc::Sender<Update>,
) -> Result<Infallible, End> {
    let (id, span) = (watch.id, selected(watch.key, watch.prefix)?.span()?);
    let create = pb::WatchCreateRequest {
        range_end: if watch.prefix { span.range_end() } else { Default::default() },
        key: span.from.clone(),
        start_revision: watch.from.0,
        fragment: true,
        ..Default::default()
    };
    let span = &span;
    let broken = |error: CallError| End::from(&error);
    let request = |union| pb::WatchRequest { request_union: Some(union) };
    let deliver = |events: Update| async move {
        // etcd checks a watcher's rights only at its start. A member of Quorate sends no event
        // after they have ended.
        if visitor.access.mode == Mode::Command {
            may_read(visitor, span).await?;
        }
        updates.send(events).await.ok();
        Ok::<_, Error>(())
    };
    let mut stream = visitor.access.client.stream(methods::WATCH).await?;
    stream.send_message(&request(RequestUnion::CreateRequest(create))).map_err(broken)?;
    let mut batch = Batch::default();
    // The page resumes behind the revision of its last event, so it gets no part of a revision.
    let mut is_whole = true;
    let mut pause = pin!(sleep_until(Instant::now()));
    let mut check = Fuse::<BoxFuture<'_, Result<(), Error>>>::terminated();
    let end = loop {
        let response = tokio::select! {
            biased;
            () = &mut pause, if is_whole && !batch.events.is_empty() => {
                let time = PAUSE + PAUSE_PER_EVENT * batch.events.len() as u32;
                deliver(batch.take(id)).await?;
                pause.as_mut().reset(Instant::now() + time);
                continue;
            }
            () = asked.notified(), if check.is_terminated() => {
                check = may_read(visitor, span).boxed().fuse();
                continue;
            }
            checked = &mut check => {
                match checked {
                    Ok(()) => {
                        updates.send(Update::Current { id, revision: None }).await.ok();
                        let progress = RequestUnion::ProgressRequest(pb::WatchProgressRequest {});
                        stream.send_message(&request(progress)).map_err(broken)?;
                    }
                    // The page sees that no answer comes.
                    Err(error) if error.code == Code::Unavailable => {}
                    Err(error) => return Err(error.into()),
                }
                continue;
            }
            response = stream.message() => match response {
                Ok(Some(response)) => response,
                Ok(None) => break broken(CallError::Ended),
                Err(error) => break broken(error),
            },
        };
        let revision = response.header.map_or(0, |header| header.revision);
        if response.compact_revision != 0 {
            let oldest = response.compact_revision;
            let message = format!("the history before revision {oldest} has been compacted");
            let error = Error::known(ServerError::Compacted, Code::Compacted, message);
            break End { error, oldest: Some(oldest) };
        } else if response.canceled {
            break Error::of_server(Code::Failed, &response.cancel_reason).into();
        } else if response.created {
            updates.send(Update::Watching { id, revision }).await.ok();
        } else if response.events.is_empty() && batch.events.is_empty() {
            updates.send(Update::Current { id, revision: Some(revision) }).await.ok();
        }
        is_whole = !response.fragment;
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
    if is_whole && !batch.events.is_empty() {
        deliver(batch.take(id)).await?;
    }
    Err(end)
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
