//! `/v2/keys`: gets, watches and writes.

use std::convert::Infallible;
use std::future::{pending, poll_fn};
use std::sync::{Arc, LazyLock};

use axum::body::Body;
use axum::extract::Request;
use axum::response::Response;
use bytes::{Bytes, BytesMut};
use futures_util::stream;
use http::header::CONTENT_TYPE;
use http::request::Parts;
use http::{Method, StatusCode};
use http_body_util::BodyExt;
use metrics::Counter;
use tokio::time::Instant;

use super::call::{Call, Operation};
use super::form::Form;
use super::handled::Handled;
use super::reply::{Answer, Place, of_keys, of_request, with_cluster};
use super::write::Write;
use crate::actors::request::RequestError;
use crate::actors::spawn::blocking;
use crate::actors::v2::Events;
use crate::core::v2::{self, Code, Error, Guard, Listing, Path, Watch};
use crate::metrics::Metrics;
use crate::transport::access::Access;
use crate::transport::budget::Account;
use crate::transport::held::Unfinished;
use crate::transport::member::Member;

/// Go's limit on a form.
const FORM_MAX: usize = 10 << 20;
/// In a tree with more nodes the text of a directory is made apart from the thread that serves others.
const LISTED_HERE_MAX: usize = 10_000;

/// Gets, as the metrics of etcd count them.
static GETS: LazyLock<Counter> = LazyLock::new(|| Metrics::global().store_reads.with(&["get"]));

/// An extension of requests that this process makes itself: watchers get no event of the write.
#[derive(Clone, Copy, Debug)]
pub struct Unseen;

/// Answers a request whose path behind `/v2/keys` is `key`.
pub async fn serve(access: &Arc<Access>, request: Request, key: &[u8]) -> Response {
    let (head, body) = request.into_parts();
    let response = respond(access, &head, body, key).await;
    with_cluster(&access.member, response.unwrap_or_else(|error| Answer::from(error).into()))
}

async fn respond(
    access: &Arc<Access>,
    head: &Parts,
    body: Body,
    key: &[u8],
) -> Result<Response, Error> {
    let member = &access.member;
    let posted = posted(head, body).await?;
    let form = Form::parse(&posted, head.uri.query().unwrap_or_default().as_bytes());
    let form = form.map_err(|cause| Error::of_request(Code::InvalidForm, cause))?;
    let mut call = Call::parse(&head.method, key, &form, member.moment(), &mut BytesMut::new())?;
    if let Operation::Write(request) = &mut call.operation
        && head.extensions.get::<Unseen>().is_some()
    {
        request.refresh = Some(true);
    }
    if guard(member) == Guard::On {
        let write = matches!(call.operation, Operation::Write(_));
        let needs = v2::Need { key, write, recursive: call.recursive };
        let permitted = access.permit_v2(head, needs).await;
        if !permitted.map_err(|error| Error::of_request(Code::RaftInternal, error.message()))? {
            return Err(Error::of_request(Code::Unauthorized, "Insufficient credentials"));
        }
    }
    if !matches!(call.operation, Operation::Write(_))
        && let Some(account) = head.extensions.get::<Arc<Account>>()
    {
        let crowded = |_| Error::of_request(Code::RaftInternal, "etcdserver: too many requests");
        account.room().await.map_err(crowded)?;
    }
    match call.operation {
        Operation::Watch { since, is_stream } => {
            let Call { path, recursive, .. } = call;
            watch(member, Watch { path, recursive, stream: is_stream, since }).await
        }
        _ => Ok(answer(member, &head.method, call).await.into()),
    }
}

/// Whether a request for keys has to be permitted.
fn guard(member: &Member) -> Guard {
    let guard = member.published().v2.guard();
    count_guard(member, guard, 1);
    guard
}

/// Counts that so many requests have found `guard`. As in etcd, the question is a get if it is answered without the users.
pub fn count_guard(member: &Member, guard: Guard, requests: u64) {
    if guard != Guard::On {
        member.count_v2_gets(guard == Guard::Off, requests);
    }
}

/// Counts gets of files that have found `guard`, and were answered from the published tree at once.
pub fn count_files(member: &Member, guard: Guard, files: u64) {
    if files > 0 {
        count_guard(member, guard, files);
        member.count_v2_gets(true, files);
        GETS.increment(files);
        Handled::quick_gets(files);
    }
}

/// Does a call that is permitted, and counts it.
///
/// # Panics
/// For a watch, whose reply has no end yet.
pub async fn answer(member: &Arc<Member>, method: &Method, call: Call) -> Answer {
    let (handled, begun) = (Handled::of(method, &call.operation), Instant::now());
    match call.operation {
        Operation::Get { with_quorum } => {
            handled.begin();
            let answer = get(member, &call.path, call.recursive, with_quorum).await;
            handled.end(answer.as_ref().err(), begun.elapsed());
            answer.unwrap_or_else(Answer::from)
        }
        Operation::Write(request) => {
            let written = Write::begin(member, method, request, call.is_short, begun).await;
            written.answer(Place::now(member), Instant::now(), Vec::new())
        }
        Operation::Watch { .. } => unreachable!("the caller begins watches"),
    }
}

/// The form in the body.
async fn posted(head: &Parts, mut body: Body) -> Result<Vec<u8>, Error> {
    let refuse = |cause: String| Error::of_request(Code::InvalidForm, cause);
    let mut bytes = Vec::new();
    let content_type = head.headers.get(CONTENT_TYPE).and_then(|value| value.to_str().ok());
    let media_type = content_type.and_then(|value| value.split(';').next()).unwrap_or_default();
    if matches!(head.method, Method::PUT | Method::POST)
        && media_type.trim().eq_ignore_ascii_case("application/x-www-form-urlencoded")
    {
        let account = head.extensions.get::<Arc<Account>>();
        let mut held = account.map(|account| Unfinished::new(account.clone()));
        while let Some(frame) = body.frame().await {
            let frame = frame.map_err(|error| refuse(error.to_string()))?;
            bytes.extend_from_slice(frame.data_ref().map_or(&[][..], |data| data));
            if bytes.len() > FORM_MAX {
                return Err(refuse("http: POST too large".to_owned()));
            }
            if let Some(held) = &mut held {
                held.set(Some(bytes.len()));
                poll_fn(|cx| held.poll_room(cx)).await;
            }
        }
    }
    Ok(bytes)
}

/// Waits until this member has applied everything that was committed before.
///
/// # Errors
/// `TimedOut`, `Fenced`, `Stopped`.
pub async fn catch_up(member: &Arc<Member>) -> Result<(), RequestError> {
    let caught_up = async {
        loop {
            match member.read_index().await {
                // There is another one to ask.
                Err(RequestError::LeaderChanged) => {}
                known => return known,
            }
        }
    };
    let in_time = tokio::time::timeout(member.limits().request_timeout, caught_up).await;
    in_time.unwrap_or(Err(RequestError::TimedOut))
}

/// What a get has found.
enum Found {
    /// With the tree's index and the body of the reply.
    File(u64, Vec<u8>),
    Directory(Listing),
}

async fn get(
    member: &Arc<Member>,
    path: &Path,
    recursive: bool,
    with_quorum: bool,
) -> Result<Answer, Error> {
    if with_quorum {
        catch_up(member).await.map_err(of_request)?;
    }
    let found = {
        let (published, now) = (member.published(), member.moment());
        let tree = published.v2.tree();
        match tree.file(path) {
            Some(file) => {
                let mut body = Vec::new();
                file.write_json(now, &mut body);
                Ok(Found::File(tree.index(), body))
            }
            None => tree.get(path, recursive, now).map(Found::Directory),
        }
    };
    member.count_v2_gets(found.is_ok(), 1);
    GETS.increment(found.is_ok().into());
    let (index, body) = match found? {
        Found::File(index, body) => (index, body),
        Found::Directory(listing) => (listing.index(), list(member, listing).await?),
    };
    Ok(Answer::done(member, StatusCode::OK, index, body))
}

/// The text of a directory.
async fn list(member: &Member, listing: Listing) -> Result<Vec<u8>, Error> {
    if member.published().v2.tree().size() <= LISTED_HERE_MAX {
        return Ok(listing.to_json());
    }
    let made = blocking(move || listing.to_json()).await;
    made.map_err(|_| Error::of_request(Code::RaftInternal, "etcdserver: server stopped"))
}

/// Headers at once, then each event when it comes.
async fn watch(member: &Arc<Member>, watch: Watch) -> Result<Response, Error> {
    let is_stream = watch.stream;
    let watching = member.watch_v2(watch).await.map_err(of_request)?;
    let index = watching.index;
    let state = Some((Some(watching.events), member.clone()));
    let body = stream::unfold(state, move |state| async move {
        let (mut events, member) = state?;
        let event = tokio::select! {
            event = next(&mut events) => event?,
            () = member.stopped() => return None,
        };
        let event = Ok::<_, Infallible>(Bytes::from(event.to_json()));
        Some((event, is_stream.then_some((events, member))))
    });
    Ok(of_keys(StatusCode::OK, index, Some(Place::now(member)), Body::from_stream(body)))
}

/// The next event; `None` if the watcher has ended.
async fn next(events: &mut Option<Events>) -> Option<Arc<v2::Event>> {
    match events {
        Some(Events::Live(live)) => live.next().await,
        Some(Events::Past(event)) => {
            let event = event.clone();
            *events = None;
            Some(event)
        }
        // As in etcd, a stream stays open and says nothing more.
        None => pending().await,
    }
}
