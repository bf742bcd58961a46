//! A queue: the keys below a name, the oldest first.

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

/// The end of a watch that a command relies on.
const LOST: &str = "lost watcher waiting for delete";

const WATCH_AGAIN: Duration = Duration::from_millis(500);

/// The keys below `name`, the newest that is not newer than `max` alone, or the oldest alone.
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

/// The oldest key of a queue.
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
    // A compaction or an expired token ends a watch, and says nothing about the key.
    while deleted(session, key.clone(), revision).await.is_err() {
        match session.call(methods::RANGE, &request).await {
            Ok(found) if found.count == 0 => return,
            Ok(found) => revision = found.header.map_or(revision, |header| header.revision),
            Err(_) => {}
        }
        tokio::time::sleep(WATCH_AGAIN).await;
    }
}

/// Puts the owner's key into the queue `name`, and waits until it is the oldest. Returns the key,
/// and the revision of the cluster. `expired` is the message for a lease that has ended meanwhile.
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
        // Its predecessor alone is watched: an end does not wake the whole queue.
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
