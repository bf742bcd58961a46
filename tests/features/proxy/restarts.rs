//! Tests watches through the gRPC proxy while the member behind it restarts.

use quorate_proto::etcdserverpb as pb;
use tonic::Code;
use tonic::metadata::MetadataMap;

use super::grpc::front;
use crate::kit::login::secure;
use crate::kit::server::{Kind, Member, error, revision};

fn watch() -> pb::WatchCreateRequest {
    pb::WatchCreateRequest { key: "k".into(), ..Default::default() }
}

#[tokio::test]
async fn a_watch_that_requires_a_leader_outlives_a_restart() {
    let mut member = Member::start(Kind::Redb).await;
    let front = front(&member, &[]).await;
    let mut metadata = MetadataMap::new();
    metadata.insert("hasleader", "true".parse().unwrap());
    let mut watching = front.api().watching_with(metadata);
    watching.created(watch()).await;
    member.restart().await;
    let written = member.api().put("k", "v").await;
    let response = watching.next().await;
    assert_eq!((revision(response.header), response.events.len()), (written, 1));
}

#[tokio::test]
async fn a_client_whose_login_no_longer_counts_is_told_to_reconnect_once() {
    let mut member = Member::with_flags(Kind::Redb, &crate::kit::login::CHEAP).await;
    let front = front(&member, &[]).await;
    let mut watching = front.api().watching();
    watching.created(watch()).await;
    secure(member.api(), &[]).await;
    member.restart().await;
    let reason = "etcdserver: user name is empty";
    assert_eq!(watching.end().await, Err(error(Code::Unavailable, reason)));
    let refused = front.api().watching().created(watch()).await;
    assert!(refused.canceled && refused.cancel_reason.contains(reason), "{refused:?}");
}
