//! One row for each method whose call stays open, and the values that such a call must not get.

use std::time::Duration;

use prost::Message;
use quorate_proto::etcdserverpb::watch_request::RequestUnion;
use quorate_proto::json::{self, Json};
use quorate_proto::methods::Method;
use quorate_proto::{etcdserverpb as pb, quoratepb, v3electionpb as election, v3lockpb as lock};

use super::routes::{Call, Reply};
use crate::kit::deadlines::LONG_TTL;
use crate::kit::login::Session;
use crate::kit::server::{put_of, span};

/// The lease of the keys at the head of all queues.
const HOLDER: i64 = 1;
/// The lease of the observed leader, which the keep-alives renew.
const LEADER: i64 = 2;
/// The lease of the calls that wait in a queue.
const WAITER: i64 = 3;
/// More than all buffers between a member and a client hold.
const BULK_MEGABYTES: usize = 12;

/// How long a trial of limits observes the requests of others.
pub const TRIAL: Duration = Duration::from_secs(15);

/// Any client may make these calls, and they tell nothing of keys or users.
const PUBLIC: [Method; 1] = [Method::HealthWatch];

pub struct Row {
    pub call: Call,
    /// The queue in which the call waits without a reply. All other calls begin with one.
    pub queue: Option<String>,
    /// Whether a reply tells what [`write_later`] has done, or completes a long answer.
    pub is_later: fn(&Reply) -> bool,
}

fn row(
    method: Method,
    json_path: Option<&'static str>,
    request: impl Message + Json,
    is_later: fn(&Reply) -> bool,
) -> Row {
    let mut text = Vec::new();
    json::encode(&request, &mut text).unwrap();
    let (proto, json) = (request.encode_to_vec(), serde_json::from_slice(&text).unwrap());
    Row { call: Call { method, json_path, proto, json }, queue: None, is_later }
}

fn decoded<M: Message + Default>(bytes: &[u8]) -> M {
    M::decode(bytes).unwrap()
}

/// The table. `client` keeps the queues of several clients apart.
pub fn rows(client: &str) -> Vec<Row> {
    let create = pb::WatchCreateRequest { key: "k".into(), ..Default::default() };
    let watch = pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
    let (locked, elected) = (format!("lock-{client}"), format!("campaign-{client}"));
    let lock = lock::LockRequest { name: locked.clone().into(), lease: WAITER };
    let campaign =
        election::CampaignRequest { name: elected.clone().into(), lease: WAITER, value: "".into() };
    let (renewal, observe) =
        (pb::LeaseKeepAliveRequest { id: LEADER }, election::LeaderRequest { name: "e".into() });
    vec![
        row(Method::Watch, Some("watch"), watch, |reply| match reply {
            Reply::Grpc(bytes) => !decoded::<pb::WatchResponse>(bytes).events.is_empty(),
            Reply::Json(value) => value["events"].is_array(),
        }),
        row(Method::RangeStream, None, span("bulk/", "bulk0"), |reply| {
            let Reply::Grpc(bytes) = reply else { unreachable!("it has no JSON path") };
            decoded::<pb::RangeStreamResponse>(bytes).range_response.unwrap().header.is_some()
        }),
        row(Method::Snapshot, Some("maintenance/snapshot"), pb::SnapshotRequest {}, |reply| {
            match reply {
                Reply::Grpc(bytes) => decoded::<pb::SnapshotResponse>(bytes).remaining_bytes == 0,
                Reply::Json(value) => value["remaining_bytes"].is_null(),
            }
        }),
        row(Method::LeaseKeepAlive, Some("lease/keepalive"), renewal, |_| true),
        row(Method::Observe, Some("election/observe"), observe, |_| true),
        Row { queue: Some(locked), ..row(Method::Lock, Some("lock/lock"), lock, |_| true) },
        Row {
            queue: Some(elected),
            ..row(Method::Campaign, Some("election/campaign"), campaign, |_| true)
        },
    ]
}

/// The row of a call that ends by itself after [`TRIAL`]. A member runs only one at a time.
pub fn trial() -> Row {
    let observe_ms = TRIAL.as_millis() as u64;
    let proto = quoratepb::TryLimitsRequest { rules: Vec::new(), observe_ms }.encode_to_vec();
    let call = Call { method: Method::TryLimits, json_path: None, proto, json: ().into() };
    Row { call, queue: None, is_later: |_| true }
}

async fn put_leased(root: &Session, key: &str, lease: i64) {
    let request = root.ask(pb::PutRequest { lease, ..put_of(key) });
    root.api.kv.clone().put(request).await.unwrap();
}

/// Writes what the calls find when they begin.
pub async fn write_earlier(root: &Session) {
    for id in [HOLDER, LEADER, WAITER] {
        let request = root.ask(pb::LeaseGrantRequest { id, ttl: LONG_TTL });
        root.api.lease.clone().lease_grant(request).await.unwrap();
    }
    put_leased(root, "e/leader", LEADER).await;
    let value = "x".repeat(1 << 20);
    for number in 0..BULK_MEGABYTES {
        root.put(&format!("bulk/{number}"), &value).await.unwrap();
    }
}

/// Takes the head of a queue, until [`write_later`].
pub async fn hold(root: &Session, queue: &str) {
    put_leased(root, &format!("{queue}/holder"), HOLDER).await;
}

pub async fn write_later(root: &Session) {
    root.put("k", "secret").await.unwrap();
    put_leased(root, "e/leader", LEADER).await;
    let request = root.ask(pb::LeaseRevokeRequest { id: HOLDER });
    root.api.lease.clone().lease_revoke(request).await.unwrap();
}

#[test]
fn every_method_that_streams_or_waits_has_a_row() {
    macro_rules! listed {
        ($($method:ident $kind:ident $service:ident $handler:path, $name:ident $types:tt;)*) => {
            [$(Method::$method),*]
        };
    }
    let rows = Vec::from_iter(rows("").into_iter().chain([trial()]));
    let with_json = quorate_proto::with_json_methods!(listed);
    let stays_open = |it: &&Method| (it.is_stream() || it.waits()) && !PUBLIC.contains(it);
    for method in Method::ALL.iter().filter(stays_open) {
        let row = rows.iter().find(|row| row.call.method == *method);
        let row = row.unwrap_or_else(|| panic!("{method:?} needs a row, to show that it ends"));
        let by_path = row.call.json_path.and_then(Method::from_json_path);
        assert_eq!(by_path, with_json.contains(method).then_some(*method));
    }
}
