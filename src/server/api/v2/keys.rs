//! `/v2/keys`: gets, watches and writes.

use std::convert::Infallible;
use std::future::{pending, poll_fn};
use std::sync::{Arc, LazyLock};

use axum::body::Body;
use axum::extract::Request;
use axum::response::Response;
use bytes::Bytes;
use futures_util::stream;
use http::header::CONTENT_TYPE;
use http::request::Parts;
use http::{Method, StatusCode};
use http_body_util::BodyExt;
use metrics::Counter;
use quorate_core::admission::top::{Labels, Usage};
use quorate_core::admission::{Cost, Flow};
use quorate_core::command::V2Request;
use quorate_core::v2::{self, AuthMode, Code, Error, Listing, Path, Reply, Watch};
use quorate_telemetry::metrics::Metrics;

use super::form::Form;
use super::limited::{self, Reader, WatchPermit};
use super::listing;
use super::metrics::MethodCounters;
use super::params::{Call, Operation};
use super::reply::{of_keys, of_request, refused, with_cluster};
use crate::access::Access;
use crate::actors::applier::v2_watchers::Events;
use crate::actors::request::RequestError;
use crate::admission::memory_budget::Account;
use crate::admission::request_charge::{RequestCharge, length_max};
use crate::admission::{address_of, flow_of_user, labels_of, limited_client};
use crate::audit::Notes;
use crate::member::{Member, UsageGuard};
use crate::state::limiter::Receipt;

/// Go's limit on the size of a form.
const FORM_MAX: usize = 10 << 20;

/// The counter of gets in etcd's store metrics.
static GETS: LazyLock<Counter> = LazyLock::new(|| Metrics::global().store_reads.with(&["get"]));

/// A request extension that only internal requests carry. Watchers get no event for such a write.
#[derive(Clone, Copy, Debug)]
pub struct SuppressEvents;

/// Handles a request. `key` is its path after `/v2/keys`.
pub async fn serve(access: &Arc<Access>, request: Request, key: &[u8]) -> Response {
    let (head, body) = request.into_parts();
    let response = respond(access, &head, body, key).await;
    with_cluster(&access.member, response.unwrap_or_else(|error| refused(&error)))
}

async fn respond(
    access: &Arc<Access>,
    head: &Parts,
    body: Body,
    key: &[u8],
) -> Result<Response, Error> {
    let member = &access.member;
    let mut charge = head.extensions.get::<Arc<Account>>().map(RequestCharge::new);
    let posted = tokio::select! {
        biased;
        posted = posted(head, body, &mut charge) => posted?,
        // A shutdown does not wait for the body of a request that would be rejected anyway.
        () = member.stopped() => return Err(of_request(RequestError::Stopped)),
    };
    let bytes = key.len() + head.uri.query().map_or(0, str::len) + posted.len();
    let mut used = UsageGuard {
        member,
        labels: labels_of(head.extensions.get(), key),
        usage: Usage::request(bytes),
    };
    let form = Form::parse(&posted, head.uri.query().unwrap_or_default().as_bytes());
    let form = form.map_err(|cause| Error::of_request(Code::InvalidForm, cause))?;
    let mut call = Call::parse(&head.method, key, &form, member.moment())?;
    if let Operation::Write(request) = &mut call.operation
        && head.extensions.get::<SuppressEvents>().is_some()
    {
        request.refresh = Some(true);
    }
    if call.recursive {
        Notes::of(&head.extensions).add(|record| record.subject.flag("recursive", true));
    }
    let is_guarded = guard(member) == AuthMode::On;
    let login = if is_guarded {
        let write = matches!(call.operation, Operation::Write(_));
        let needs = v2::RequiredPermission { key, write, recursive: call.recursive };
        let permitted = access.permit_v2(head, address_of(&head.extensions), needs).await;
        match permitted.map_err(|error| Error::of_request(Code::RaftInternal, error.message()))? {
            (true, user) => user,
            (false, _) => {
                return Err(Error::of_request(Code::Unauthorized, "Insufficient credentials"));
            }
        }
    } else {
        None
    };
    let user = login.as_ref().map(|user| user.name.clone());
    used.labels = used.labels.with_user(user.as_deref());
    let account = head.extensions.get::<Arc<Account>>();
    account.iter().for_each(|account| account.note_user(user.as_deref()));
    let flow = flow_of_user(user.as_deref(), account.map(Arc::as_ref));
    let client = limited_client(account, user.as_deref());
    let receipt = match limited::take_turn(member, client, key, &call).await {
        Ok(receipt) => receipt,
        Err(status) => return Ok(limited::refusal(&status)),
    };

    if !matches!(call.operation, Operation::Write(_))
        && let Some(account) = account
    {
        account.wait_for_capacity().await;
    }
    let Call { operation, path, recursive, is_short } = call;
    let handled = MethodCounters::of(&head.method, &operation);
    match operation {
        Operation::Watch { since, is_stream } => {
            let anonymous = if is_guarded { Reader::Guest } else { Reader::Unknown };
            let reader = login.map_or(anonymous, Reader::User);
            let asked = Watch { path, recursive, stream: is_stream, since };
            match WatchPermit::new(member, client, reader, key, recursive) {
                Ok(permit) => watch(member, used.labels, asked, permit).await,
                Err(status) => Ok(limited::refusal(&status)),
            }
        }
        Operation::Get { with_quorum } => {
            handled
                .count(get(member, flow, &mut used, receipt, &path, recursive, with_quorum))
                .await
        }
        Operation::Write(request) => {
            handled.count(write(member, flow, &mut used, request, is_short)).await
        }
    }
}

/// Returns whether v2 authentication is on. As in etcd, the lookup counts as a get in the
/// statistics, unless a permission check follows.
fn guard(member: &Member) -> AuthMode {
    let guard = member.published().v2.guard();
    if guard != AuthMode::On {
        member.count_v2_get(guard == AuthMode::Off);
    }
    guard
}

/// Proposes a write and waits until this member has applied it. With `is_short`, the response omits
/// the nodes.
async fn write(
    member: &Arc<Member>,
    flow: Flow,
    used: &mut UsageGuard<'_>,
    request: V2Request,
    is_short: bool,
) -> Result<Response, Error> {
    let cost = Cost { keys: 1, bytes: (request.path.len() + request.value.len()) as u64 };
    let _admitted = member.admit_write(flow, cost).await.map_err(of_request)?;
    let event = match member.propose_v2(request).await.map_err(of_request)? {
        Reply::Event(event) => event,
        other => unreachable!("a write is answered by {other:?}"),
    };
    let mut body = Vec::new();
    match is_short {
        true => event.write_short_json(&mut body),
        false => event.write_json(&mut body),
    }
    used.usage += node_usage(&body);
    let status = if event.has_created() { StatusCode::CREATED } else { StatusCode::OK };
    Ok(of_keys(member, status, event.index(), body))
}

/// Returns the usage to record for a response or an event about a single node.
fn node_usage(body: &[u8]) -> Usage {
    Usage::more(Cost { keys: 1, bytes: body.len() as u64 })
}

/// Reads the body if it is a URL-encoded form. Returns no bytes otherwise.
async fn posted(
    head: &Parts,
    mut body: Body,
    charge: &mut Option<RequestCharge>,
) -> Result<Vec<u8>, Error> {
    let refuse = |cause: String| Error::of_request(Code::InvalidForm, cause);
    let mut bytes = Vec::new();
    let content_type = head.headers.get(CONTENT_TYPE).and_then(|value| value.to_str().ok());
    let media_type = content_type.and_then(|value| value.split(';').next()).unwrap_or_default();
    if matches!(head.method, Method::PUT | Method::POST)
        && media_type.trim().eq_ignore_ascii_case("application/x-www-form-urlencoded")
    {
        let no_room =
            |status: tonic::Status| Error::of_request(Code::RaftInternal, status.message());
        let length_max = length_max(&body, FORM_MAX);
        while let Some(frame) = match charge {
            Some(charge) => {
                poll_fn(|cx| charge.poll_frame(cx, &mut body)).await.map_err(no_room)?
            }
            None => body.frame().await,
        } {
            let frame = frame.map_err(|error| refuse(error.to_string()))?;
            bytes.extend_from_slice(frame.data_ref().map_or(&[][..], |data| data));
            if bytes.len() > FORM_MAX {
                return Err(refuse("http: POST too large".to_owned()));
            }
            if let Some(charge) = charge {
                charge.grow(bytes.len(), length_max).map_err(no_room)?;
            }
        }
        if let Some(charge) = charge {
            charge.finish(bytes.len()).map_err(no_room)?;
        }
    }
    Ok(bytes)
}

/// The result of a get.
enum GetResult {
    /// A single key, with the tree's index and the response body.
    File(u64, Vec<u8>),
    Directory(Listing),
}

async fn get(
    member: &Arc<Member>,
    flow: Flow,
    used: &mut UsageGuard<'_>,
    receipt: Receipt,
    path: &Path,
    recursive: bool,
    with_quorum: bool,
) -> Result<Response, Error> {
    if with_quorum {
        member.read_index().await.map_err(of_request)?;
    }
    let found = {
        let (published, now) = (member.published(), member.moment());
        let tree = published.v2.tree();
        match tree.file(path) {
            Some(file) => {
                let mut body = Vec::new();
                file.write_json(now, &mut body);
                Ok(GetResult::File(tree.index(), body))
            }
            None => tree.get(path, recursive, now).map(GetResult::Directory),
        }
    };
    member.count_v2_get(found.is_ok());
    GETS.increment(found.is_ok().into());
    Ok(match found? {
        GetResult::File(index, body) => {
            used.usage += node_usage(&body);
            member.charge_response(&receipt, body.len());
            of_keys(member, StatusCode::OK, index, body)
        }
        GetResult::Directory(found) => listing::respond(member, flow, used.labels, receipt, found),
    })
}

/// Starts a watch. Sends the headers immediately, and then each event as it occurs.
async fn watch(
    member: &Arc<Member>,
    labels: Labels,
    watch: Watch,
    permit: WatchPermit,
) -> Result<Response, Error> {
    let is_stream = watch.stream;
    let watching = member.watch_v2(watch).await.map_err(of_request)?;
    let index = watching.index;
    let state = Some((Some(watching.events), member.clone(), permit));
    let body = stream::unfold(state, move |state| async move {
        let (mut events, member, permit) = state?;
        let allowed = async {
            let event = next(&mut events).await?;
            permit.until_allowed(&member).await.then_some(event)
        };
        let event = tokio::select! {
            event = allowed => event?,
            () = member.stopped() => return None,
        };
        let event = Bytes::from(event.to_json());
        member.record_usage(&labels, node_usage(&event));
        Some((Ok::<_, Infallible>(event), is_stream.then_some((events, member, permit))))
    });
    Ok(of_keys(member, StatusCode::OK, index, Body::from_stream(body)))
}

/// Returns the next event, or `None` if the watcher has ended.
async fn next(events: &mut Option<Events>) -> Option<Arc<v2::Event>> {
    match events {
        Some(Events::Live(live)) => live.next().await,
        Some(Events::Past(event)) => {
            let event = event.clone();
            *events = None;
            Some(event)
        }
        // As in etcd, a stream that began with a past event stays open but sends nothing more.
        None => pending().await,
    }
}
