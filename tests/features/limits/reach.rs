//! Tests what `limit add` says about the clients that it hits, and the list of a client's leases.

use quorate_proto::authpb::permission::Type;
use quorate_proto::etcdserverpb as pb;

use super::{Ctl, watch_of};
use crate::kit::deadlines::LONG_TTL;
use crate::kit::login::{Session, User, secured};
use crate::kit::server::{Kind, Member};

const USERS: &[User] =
    &[("ann", &[(Type::Readwrite, "/", "0")]), ("bob", &[(Type::Readwrite, "/", "0")])];

async fn said_by(ctl: &Ctl, target: &str) -> String {
    let (code, _, errors) = ctl.run(&format!("limit add --name it {target} --for 1h")).await;
    assert_eq!(code, 0, "{target}: {errors}");
    ctl.ok("limit remove it").await;
    errors
}

#[tokio::test]
async fn a_rule_shows_whom_it_hits_and_only_a_shared_target_needs_force() {
    let (member, _root) = secured(Kind::Redb, USERS).await;
    let ctl = Ctl::at(member.client_port).with("--user=root:root-secret");
    let (ann, bob) =
        (Session::of(member.api(), "ann").await, Session::of(member.api(), "bob").await);
    let mut watching = ann.api.watching_with(ann.ask(()).metadata().clone());
    for _ in 0..3 {
        watching.created(watch_of("/w/")).await;
    }
    for _ in 0..50 {
        bob.put("/runaway", &"v".repeat(100_000)).await.unwrap();
    }
    let quiet = said_by(&ctl, "--client ann --block").await;
    assert!(quiet.contains("user \"ann\" at 127.0.0.1: 1 connection, 3 watchers"), "{quiet}");
    let runaway = said_by(&ctl, "--client bob --block").await;
    assert!(!runaway.contains("ann") && !runaway.contains("warning"), "{runaway}");
    ctl.fails("limit add --address 127.0.0.1 --block --for 1h", "add --force").await;
}

#[tokio::test]
async fn a_rule_warns_if_it_hits_nobody_or_kubernetes() {
    let member = Member::start(Kind::Redb).await;
    let (ctl, mut api) = (Ctl::at(member.client_port), member.api());
    api.put("/app/k", "").await;
    api.put("/tenant-a/namespaces/kube-system", "").await;
    for (target, warning) in [
        ("--client app --block", "nobody now. A client has a name only by its login"),
        ("--address 10.9.9.9 --block", "nobody now. Clients behind a proxy"),
        ("--prefix app/ --max-keys 1", "nobody now. No key has this prefix"),
        ("--prefix /tenant-a/secrets/ --block --force", "hits kube-apiserver"),
        ("--prefix /tenant-a/ --writes-per-second 5", "HTTP 500"),
    ] {
        let said = said_by(&ctl, target).await;
        assert!(said.contains(warning), "{target}: {said}");
    }
    for target in ["--prefix /app/ --block", "--prefix /tenant-a/namespaces/ --max-keys 0"] {
        let said = said_by(&ctl, target).await;
        assert!(!said.contains("warning"), "{target}: {said}");
    }
}

#[tokio::test]
async fn the_leases_of_a_blocked_client_can_be_listed_and_revoked() {
    let (member, _root) = secured(Kind::Redb, USERS).await;
    let ctl = Ctl::at(member.client_port).with("--user=root:root-secret");
    let (ann, bob) =
        (Session::of(member.api(), "ann").await, Session::of(member.api(), "bob").await);
    for (user, id) in [(&ann, 0xa1), (&ann, 0xb2), (&bob, 0xb1)] {
        let grant = user.ask(pb::LeaseGrantRequest { ttl: LONG_TTL, id });
        user.api.lease.clone().lease_grant(grant).await.unwrap();
    }
    ctl.ok("limit add --client bob --block --for 1h").await;
    // A lease belongs to the client that has renewed it last.
    let renewal = bob.ask(futures_util::stream::iter([pb::LeaseKeepAliveRequest { id: 0xb2 }]));
    let renewed = bob.api.lease.clone().lease_keep_alive(renewal).await.unwrap();
    renewed.into_inner().message().await.unwrap().unwrap();

    let listed = ctl.ok("lease list --client bob").await;
    assert_eq!(listed, "found 2 leases\n00000000000000b1\n00000000000000b2\n");
    ctl.ok("lease revoke b1 b2").await;
    assert_eq!(ctl.ok("lease list --client bob").await, "found 0 leases\n");
    let left = ctl.ok("lease list --address 127.0.0.0/8").await;
    assert_eq!(left, "found 1 leases\n00000000000000a1\n");
    let stranger = Ctl::at(member.client_port).with("--user=ann:ann-secret");
    stranger.fails("lease list --client bob", "role root").await;
}
