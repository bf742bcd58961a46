//! Tests that a limit ends no watcher that resumes, and holds up no watcher that it does not cover.

use quorate_proto::etcdserverpb as pb;
use quorate_proto::mvccpb::event::EventType;

use super::{Ctl, Rules, watch_of};
use crate::features::proxy::Front;
use crate::kit::deadlines::{LONG_TTL, stays_pending};
use crate::kit::rig;
use crate::kit::rig::cluster::{Cluster, Options};
use crate::kit::rig::program::Program;
use crate::kit::server::{Api, Kind, Member};

fn resuming(prefix: &str) -> pb::WatchCreateRequest {
    pb::WatchCreateRequest { start_revision: 1, ..watch_of(prefix) }
}

#[test]
fn watchers_that_resume_have_the_room_of_all_members_and_then_wait() {
    rig::run(async {
        let rules = Rules::new("- {name: few, each: address, max-watches: 2}");
        let options = Options::default().with(&[&rules.flag()]);
        let cluster = Cluster::start(Program::Quorate, 3, options).await;
        let endpoint = tonic::transport::Endpoint::from_shared(cluster.client_url(0)).unwrap();
        let mut api = Api::new(endpoint.connect_lazy());
        api.put("/w/k", "").await;
        let mut served = Vec::new();
        for _ in 0..6 {
            let mut watching = api.watching();
            assert!(!watching.created(resuming("/w/")).await.canceled);
            assert_eq!(watching.next().await.events.len(), 1);
            served.push(watching);
        }
        assert!(api.watching().created(watch_of("/w/")).await.cancel_reason.contains("limit few"));

        let mut waiting = api.watching();
        assert!(!waiting.created(resuming("/w/")).await.canceled);
        assert!(stays_pending(waiting.next()).await);
        served.pop();
        assert_eq!(waiting.next().await.events.len(), 1);

        let mut leak = api.watching();
        for count in 0..=1000 {
            assert_eq!(leak.created(resuming("/w/")).await.canceled, count == 1000, "{count}");
        }
    });
}

#[tokio::test]
async fn a_block_of_a_prefix_hides_no_deletion() {
    let member = Member::start(Kind::Redb).await;
    let (ctl, mut api) = (Ctl::at(member.client_port), member.api());
    let lease = api.grant(LONG_TTL, 0).await.unwrap().id;
    api.put_leased("/svc/leader", "", lease).await;
    let mut observer = api.watching();
    observer.created(watch_of("/svc/")).await;
    ctl.ok("limit add --prefix /svc/ --block --force --for 1h").await;
    api.lease.lease_revoke(pb::LeaseRevokeRequest { id: lease }).await.unwrap();
    assert_eq!(observer.next().await.events[0].r#type(), EventType::Delete);
    let mut resumed = api.watching();
    resumed.created(resuming("/svc/")).await;
    assert_eq!(resumed.next().await.events.len(), 2);
}

/// The simulator shows that a refusal takes no time of its stream, in its module `limits`.
#[tokio::test]
async fn behind_the_proxy_a_paused_watcher_keeps_no_progress_from_others() {
    let member = Member::start(Kind::Redb).await;
    let endpoints = format!("--endpoints={}", member.endpoint());
    let proxy = Front::start(&["grpc-proxy", "start", &endpoints]).await;
    member.api().put("/bad/k", "").await;
    let (mut paused, mut other) = (proxy.api().watching(), proxy.api().watching());
    paused.created(watch_of("/bad/")).await;
    let block = "limit add --name stop --address 127.0.0.1 --prefix /bad/ --block --force --for 1h";
    Ctl::at(member.client_port).ok(block).await;
    let deleted = member.api().delete("/bad/k").await.header.unwrap().revision;

    other.created(watch_of("/good/")).await;
    paused.progress().await;
    other.progress().await;
    let progress = other.next().await;
    assert_eq!((progress.watch_id, progress.header.unwrap().revision), (-1, deleted));
    assert!(stays_pending(paused.next()).await, "it has missed an event");
    Ctl::at(member.client_port).ok("limit remove stop").await;
    assert_eq!(paused.next().await.events.len(), 1);
}
