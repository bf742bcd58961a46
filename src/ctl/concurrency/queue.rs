//! The queue of a lock or an election: the keys under a name, ordered by create revision.

use std::time::Duration;

use bytes::Bytes;
use quorate_client::methods;
use quorate_proto::etcdserverpb as pb;
use quorate_proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use quorate_proto::mvccpb::event::EventType;

use super::LeaseSession;
use crate::failure::{Exit, Failure};
use crate::kv::prefix_range;
use crate::session::Session;
use crate::watch::stream::{Watch, WatchMessage};

/// The hint that is shown if the server cancels the watch on a key's deletion.
const LOST: &str = "lost watcher waiting for delete";

const WATCH_AGAIN: Duration = Duration::from_millis(500);

/// Builds a request for a single key of the queue `name`: the oldest with `Ascend`, the newest with
/// `Descend`. Keys created after revision `max` are ignored, unless `max` is 0.
fn ends(name: &[u8], order: SortOrder, max: i64) -> pb::RangeRequest {
    let (key, range_end) = prefix_range([name, b"/"].concat().into());
    pb::RangeRequest {
        key,
        range_end,
        limit: 1,
        sort_order: order.into(),
        sort_target: SortTarget::Create.into(),
        max_create_revision: max,
        ..Default::default()
    }
}

/// Reads the oldest key of a queue.
pub async fn first(session: &Session, name: &[u8]) -> Result<pb::RangeResponse, Failure> {
    session.call(methods::RANGE, &ends(name, SortOrder::Ascend, 0)).await
}

/// Waits until `key` is deleted after `revision`.
async fn deleted(session: &Session, key: Bytes, revision: i64) -> Result<(), Failure> {
    let start_revision = revision + 1;
    let request = pb::WatchCreateRequest { key, start_revision, ..Default::default() };
    let mut watch = Watch::new(session.clone(), request);
    loop {
        match watch.next().await? {
            WatchMessage::News(news) => {
                if news.events.iter().any(|event| event.r#type == i32::from(EventType::Delete)) {
                    return Ok(());
                }
            }
            WatchMessage::End(_, reason) => {
                return Err(Failure::new(Exit::Error, reason).hint(LOST));
            }
        }
    }
}

/// Waits until `key`, which existed at `revision`, is gone.
pub async fn gone(session: &Session, key: Bytes, mut revision: i64) {
    let request = pb::RangeRequest { key: key.clone(), count_only: true, ..Default::default() };
    // A compaction or a lost permission also cancels the watch, so the key has to be checked again.
    while deleted(session, key.clone(), revision).await.is_err() {
        match session.call(methods::RANGE, &request).await {
            Ok(found) if found.count == 0 => return,
            Ok(found) => revision = found.header.map_or(revision, |header| header.revision),
            Err(_) => {}
        }
        tokio::time::sleep(WATCH_AGAIN).await;
    }
}

/// Puts the owner's key into the queue `name` and waits until it is the oldest. Returns the key and
/// the cluster's revision. Fails with the message `expired` if the lease expires during the wait.
pub async fn enter(
    owner: &LeaseSession,
    name: &[u8],
    value: Bytes,
    expired: &str,
) -> Result<(Bytes, i64), Failure> {
    let session = &owner.session;
    let key = owner.key(name);
    let put = pb::PutRequest { key: key.clone(), value, lease: owner.lease, ..Default::default() };
    let entered = session.call(methods::PUT, &put).await?;
    let own = entered.header.map_or(0, |header| header.revision);
    let mut revision = own;
    loop {
        // Only the predecessor is watched, so that a deletion does not wake every waiter.
        let before = session.call(methods::RANGE, &ends(name, SortOrder::Descend, own - 1)).await?;
        revision = before.header.map_or(revision, |header| header.revision);
        let Some(pair) = before.kvs.first() else { break };
        let pair = pair.parse().map_err(Failure::malformed)?;
        deleted(session, pair.key, revision).await?;
    }
    let request = pb::RangeRequest { key: key.clone(), ..Default::default() };
    match session.call(methods::RANGE, &request).await?.kvs.is_empty() {
        false => Ok((key, revision)),
        true => {
            Err(Failure::new(Exit::Error, expired)
                .hint("the lease has ended while the command waited"))
        }
    }
}
