//! Tests calls that last longer than their token: waiters for locks and elections, observers, and
//! the streams of Quorate's own client.

use quorate_client::{Client, Credentials, Dialer, Options, ServerError, methods};
use quorate_proto::authpb::permission::Type;
use quorate_proto::etcdserverpb as pb;
use quorate_proto::etcdserverpb::watch_request::RequestUnion;
use quorate_proto::v3electionpb::election_client::ElectionClient;
use quorate_proto::v3electionpb::{CampaignRequest, LeaderRequest};
use quorate_proto::v3lockpb::LockRequest;
use quorate_proto::v3lockpb::lock_client::LockClient;
use tokio::task::JoinHandle;
use tonic::Code;

use crate::features::auth::access::denied;
use crate::features::auth::tokens::invalid;
use crate::features::limits::wait_metric;
use crate::kit::deadlines::{LONG_TTL, TIMEOUT};
use crate::kit::login::{Session, User, password, secured_with};
use crate::kit::rig::wait_for;
use crate::kit::server::{GrpcError, Kind, Member, kv, said, span};

const USER: User = ("user", &[(Type::Readwrite, "q/", "q0")]);

const KEY: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/fixtures/tokens/hmac");

#[derive(Clone, Copy, Debug)]
enum Service {
    Lock,
    Election,
}

const SERVICES: [Service; 2] = [Service::Lock, Service::Election];

/// A member whose queue `q` is held by root, with lease 1.
struct Held {
    member: Member,
    root: Session,
    user: Session,
    service: Service,
}

impl Held {
    async fn new(service: Service) -> Held {
        Held::with_flags(service, &[]).await
    }

    async fn with_signed_tokens(service: Service) -> Held {
        let option = format!("--auth-token=jwt,sign-method=HS256,ttl=1h,priv-key={KEY}");
        Held::with_flags(service, &[&option]).await
    }

    async fn with_flags(service: Service, flags: &[&str]) -> Held {
        let (member, root) = secured_with(Kind::Redb, flags, &[USER]).await;
        for id in 1..=3 {
            let request = root.ask(pb::LeaseGrantRequest { id, ttl: LONG_TTL });
            root.api.lease.clone().lease_grant(request).await.unwrap();
        }
        let user = Session::of(member.api(), "user").await;
        let held = Held { member, root, user, service };
        held.join(&held.root, 1).await.unwrap().unwrap();
        held
    }

    fn join(&self, who: &Session, lease: i64) -> JoinHandle<Result<(), GrpcError>> {
        let (channel, who, service) = (self.member.channel(), who.clone(), self.service);
        tokio::spawn(async move {
            let name = "q".into();
            let joined = match service {
                Service::Lock => {
                    let request = who.ask(LockRequest { name, lease });
                    LockClient::new(channel).lock(request).await.map(drop)
                }
                Service::Election => {
                    let request = who.ask(CampaignRequest { name, lease, value: "v".into() });
                    ElectionClient::new(channel).campaign(request).await.map(drop)
                }
            };
            joined.map_err(said)
        })
    }

    async fn wait_for_keys(&self, count: usize) {
        wait_for(&format!("{count} keys of {:?}", self.service), || async {
            let reply = self.root.api.kv.clone().range(self.root.ask(span("q/", "q0"))).await;
            let found = reply.unwrap().into_inner().kvs.len();
            (found == count).then_some(()).ok_or(format!("{found}"))
        })
        .await;
    }

    async fn revoke(&self, id: i64) {
        let request = self.root.ask(pb::LeaseRevokeRequest { id });
        self.root.api.lease.clone().lease_revoke(request).await.unwrap();
    }

    /// Begins a call with a token of the user, and waits until that has expired. On a busy machine
    /// it may expire too early, and `begin` then returns `None`.
    async fn outlive_token<T>(&self, begin: impl AsyncFn(&Session) -> Option<T>) -> (Session, T) {
        let revision = self.root.auth_revision().await;
        let key = jsonwebtoken::EncodingKey::from_secret(&std::fs::read(KEY).unwrap()).unwrap();
        let (user, begun) = wait_for("a call with a valid token", || async {
            let exp = jsonwebtoken::get_current_timestamp() + 2;
            let claims = serde_json::json!({"username": "user", "revision": revision, "exp": exp});
            let token = jsonwebtoken::encode(&Default::default(), &claims, &key).unwrap();
            let user = Session::with_token(self.member.api(), &token);
            begin(&user).await.map(|begun| (user, begun)).ok_or("it was refused".to_owned())
        })
        .await;
        wait_for("the token to expire", || async {
            (user.get("q/1").await == Err(invalid())).then_some(()).ok_or(String::new())
        })
        .await;
        (user, begun)
    }

    async fn end_tokens(&self) {
        self.root.change_password("user", &password("user")).await.unwrap();
        assert_eq!(self.user.get("q/1").await, Err(invalid()));
    }
}

#[tokio::test]
async fn a_waiter_outlives_its_token_but_needs_one_to_begin() {
    needs::require!(Slow);
    for service in SERVICES {
        let held = Held::with_signed_tokens(service).await;
        let ahead = held.join(&held.root, 2);
        held.wait_for_keys(2).await;
        let (user, waiter) = held
            .outlive_token(async |user| {
                let waiter = held.join(user, 3);
                wait_for("a third key, or a refusal", || async {
                    let is_in = held.root.get("q/3").await.unwrap().is_some();
                    (is_in || waiter.is_finished()).then_some(()).ok_or(String::new())
                })
                .await;
                (!waiter.is_finished()).then_some(waiter)
            })
            .await;
        // The waiter has to read the queue again, and to watch another key.
        held.revoke(2).await;
        held.revoke(1).await;
        assert_eq!(waiter.await.unwrap(), Ok(()), "{service:?}");
        ahead.await.unwrap().unwrap_err();
        assert_eq!(held.join(&user, 3).await.unwrap(), Err(invalid()), "{service:?}");
    }
}

#[tokio::test]
async fn a_waiter_with_an_old_password_does_not_win_and_blocks_nobody() {
    for service in SERVICES {
        let held = Held::new(service).await;
        let waiter = held.join(&held.user, 2);
        held.wait_for_keys(2).await;
        let behind = held.join(&held.root, 3);
        held.wait_for_keys(3).await;
        held.end_tokens().await;
        held.revoke(1).await;
        assert_eq!(waiter.await.unwrap(), Err(invalid()), "{service:?}");
        assert_eq!(behind.await.unwrap(), Ok(()), "{service:?}");
    }
}

#[tokio::test]
async fn the_key_of_a_waiter_that_leaves_goes_without_token_or_user() {
    // With lease 0, the member grants one.
    for (service, lease) in [(Service::Lock, 2), (Service::Election, 0)] {
        for deletes_user in [false, true] {
            let held = Held::new(service).await;
            let waiter = held.join(&held.user, lease);
            held.wait_for_keys(2).await;
            held.end_tokens().await;
            if deletes_user {
                held.root.delete_user("user").await.unwrap();
            }
            waiter.abort();
            held.wait_for_keys(1).await;
            assert!(held.root.get("q/1").await.unwrap().is_some(), "the holder's key stays");
        }
    }
}

#[tokio::test]
async fn a_waiter_that_may_no_longer_write_does_not_win_and_blocks_nobody() {
    for service in SERVICES {
        let held = Held::new(service).await;
        let waiter = held.join(&held.user, 2);
        held.wait_for_keys(2).await;
        let behind = held.join(&held.root, 3);
        held.wait_for_keys(3).await;
        held.root.add_role("reader").await.unwrap();
        held.root.grant("reader", (Type::Read, "q/", "q0")).await.unwrap();
        held.root.grant_role("user", "reader").await.unwrap();
        held.root.revoke_role("user", "user").await.unwrap();
        held.revoke(1).await;
        assert_eq!(waiter.await.unwrap(), Err((Code::Unknown, denied().1)), "{service:?}");
        assert_eq!(behind.await.unwrap(), Ok(()), "{service:?}");
    }
}

/// A watcher of a client would be paused now, and end only after its grace period.
#[tokio::test]
async fn a_waiter_that_may_no_longer_read_fails_in_its_turn() {
    let held = Held::new(Service::Lock).await;
    let waiter = held.join(&held.user, 2);
    held.wait_for_keys(2).await;
    let watchers = "etcd_debugging_mvcc_watcher_total";
    wait_metric(held.member.client_port, watchers, "", |count| count > 0.0).await;
    held.root.revoke_role("user", "user").await.unwrap();
    held.revoke(1).await;
    waiter.await.unwrap().unwrap_err();
    assert_eq!(held.join(&held.root, 3).await.unwrap(), Ok(()));
    let log = std::fs::read_to_string(held.member.scratch().join("log")).unwrap();
    assert!(!log.contains("a watcher has lost its right"), "{log}");
}

#[tokio::test]
async fn an_observer_outlives_its_token() {
    needs::require!(Slow);
    let held = Held::with_signed_tokens(Service::Election).await;
    let observe = async |user: &Session| {
        let request = user.ask(LeaderRequest { name: "q".into() });
        ElectionClient::new(held.member.channel()).observe(request).await.unwrap().into_inner()
    };
    let begin = async |user: &Session| {
        let mut leaders = observe(user).await;
        leaders.message().await.ok().flatten().map(|_| leaders)
    };
    let (user, mut leaders) = held.outlive_token(begin).await;
    held.revoke(1).await;
    held.join(&held.root, 2).await.unwrap().unwrap();
    assert_eq!(kv(&leaders.message().await.unwrap().unwrap().kv.unwrap()).lease, 2);
    let late = observe(&user).await.message().await.map_err(said);
    assert_eq!(late, Err(invalid()), "a new observer needs a token");
}

/// `ctl lock` and `ctl elect` wait and renew their leases with these streams.
#[tokio::test]
async fn the_own_client_logs_in_again_for_a_stream() {
    let held = Held::new(Service::Lock).await;
    let credentials = Some(Credentials::new("user", password("user")));
    let options = Options { credentials, dial_timeout: TIMEOUT, ..Options::default() };
    let endpoints = vec![held.member.endpoint().parse().unwrap()];
    let client = Client::new(Dialer::new(options).unwrap(), endpoints);
    client.call(methods::RANGE, &span("q/", "q0")).await.unwrap();

    held.end_tokens().await;
    let renewal = pb::LeaseKeepAliveRequest { id: 2 };
    let (_, renewed) = client.open(methods::LEASE_KEEP_ALIVE, &renewal, |_| false).await.unwrap();
    assert_eq!(renewed.ttl, LONG_TTL);

    held.end_tokens().await;
    let create = pb::WatchCreateRequest { key: "q/1".into(), ..Default::default() };
    let watch = pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
    let rejects_token = |response: &pb::WatchResponse| {
        ServerError::of(&response.cancel_reason).is_some_and(ServerError::is_of_token)
    };
    let (_, created) = client.open(methods::WATCH, &watch, rejects_token).await.unwrap();
    assert!(created.created && !created.canceled, "{created:?}");
}
