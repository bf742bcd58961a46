//! Applies block rules, rate limits and `max-watches` to v2 key requests, and delays a watch's
//! events while its client may not receive them. Storage limits count only v3 keys.

use std::sync::Arc;
use std::time::Duration;

use axum::response::Response;
use bytes::Bytes;
use http::StatusCode;
use quorate_core::limits::{Client, Operation};
use quorate_core::v2::{Accounts, AuthMode, Code, Error, RequiredPermission, User};
use tokio::time::{Instant, sleep};
use tonic::Status;

use super::params;
use super::reply::refused;
use crate::actors::watch::GRACE;
use crate::member::Member;
use crate::state::limiter::{Arrival, Holder, Receipt, WatchTicket};

/// How often a delayed event is checked again.
const POLL: Duration = Duration::from_millis(100);

/// Returns the 429 response for a request that a limit rejected. The v2 API has no error code for
/// this, so the response has the code of an internal error, which makes clients retry later.
pub fn refusal(status: &Status) -> Response {
    let mut response = refused(&Error::of_request(Code::RaftInternal, status.message()));
    *response.status_mut() = StatusCode::TOO_MANY_REQUESTS;
    response
}

/// Returns the key to match rules against. A directory gets a trailing slash, so that the rules for
/// its keys apply.
fn judged_key(key: &[u8], is_directory: bool) -> Vec<u8> {
    [key, if is_directory && !key.ends_with(b"/") { b"/" } else { b"" }].concat()
}

/// Waits until the limits admit an authorised request, or fails if they reject it.
pub async fn take_turn(
    member: &Member,
    client: Client<'_>,
    key: &[u8],
    call: &params::Call,
) -> Result<Receipt, Status> {
    if !member.limiter().policy().judges_requests() {
        return Ok(Receipt::default());
    }
    let is_post =
        matches!(&call.operation, params::Operation::Write(write) if write.method == "POST");
    let key = &judged_key(key, is_post || call.recursive);
    let operation = match &call.operation {
        params::Operation::Write(write) if write.method == "DELETE" => Operation::delete(key, b""),
        params::Operation::Write(write) => Operation::put(key, &write.value),
        _ => Operation::read(key, b""),
    };
    Ok(Box::pin(member.take_turn(client, &[operation], None, || true)).await?.receipt)
}

/// The identity for which a watch was authorised.
pub enum Reader {
    /// Authentication was off, so the request's password was not looked at.
    Unknown,
    Guest,
    /// The user as it was then.
    User(User),
}

/// Counts a watch as open, and holds what is needed to recheck its permission.
pub struct WatchPermit {
    holder: Arc<Holder>,
    /// `None` if the watch is not checked again.
    reader: Option<Reader>,
    key: Bytes,
    recursive: bool,
    _ticket: WatchTicket,
}

impl WatchPermit {
    pub fn new(
        member: &Member,
        client: Client<'_>,
        reader: Reader,
        key: &[u8],
        recursive: bool,
    ) -> Result<Self, Status> {
        let (holder, key) = (Holder::new(client), Bytes::copy_from_slice(key));
        let judged = judged_key(&key, recursive).into();
        let ticket = member.limiter().open_watch(holder.clone(), judged, Arrival::New)?;
        let reader = member.limits().recheck_watches.then_some(reader);
        Ok(WatchPermit { holder, reader, key, recursive, _ticket: ticket })
    }

    /// Returns `None` if the client has to show its password again, which takes a new request.
    fn may_read(&self, member: &Member) -> Option<bool> {
        let now = member.published();
        let accounts = Accounts(now.v2.tree());
        let need = RequiredPermission { key: &self.key, write: false, recursive: self.recursive };
        match &self.reader {
            _ if now.v2.guard() != AuthMode::On => Some(true),
            None => Some(true),
            Some(Reader::Unknown) => accounts.permit(None, need).then_some(true),
            Some(Reader::Guest) => Some(accounts.permit(None, need)),
            Some(Reader::User(was)) => {
                let user = accounts.user(&was.name).ok().filter(|it| it.password == was.password);
                Some(accounts.permit(Some(&user?), need))
            }
        }
    }

    /// Waits until the client may receive an event. Returns false if its login has ended, or
    /// its permission has been missing for the entire grace period.
    pub async fn until_allowed(&self, member: &Member) -> bool {
        let judged = judged_key(&self.key, self.recursive);
        let (client, watch) = (self.holder.client(), Operation::read(&judged, b""));
        let mut denied_since = None;
        loop {
            let Some(may_read) = self.may_read(member) else { return false };
            if may_read {
                denied_since = None;
                if !member.limiter().policy().blocks_watch(client, watch) {
                    return true;
                }
            } else if denied_since.get_or_insert_with(Instant::now).elapsed() >= GRACE {
                return false;
            }
            sleep(POLL).await;
        }
    }
}
