use std::net::TcpListener;
use std::sync::atomic::Ordering;
use std::time::Duration;

use actix::Arbiter;
use axum::middleware;
use futures_util::future::LocalBoxFuture;
use http_body_util::Full;
use launcher::TIMEOUT;
use prost::Message as _;
use quorate_config::Url;
use quorate_core::apply::StateMachine;
use quorate_core::cluster::membership::{MemberRecord, Membership, Version};
use quorate_core::lease::LessorOptions;
use quorate_core::types::{ClusterId, Term};
use tokio::sync::watch;
use tokio::time::Instant;

use super::super::client::{self, Dialer};
use super::super::leader_client::LeaderClient;
use super::*;
use crate::access::tests::test_access;
use crate::actors::lease::{LeaseManager, Promoted};
use crate::actors::raft::RaftActor;
use crate::actors::request::ReadWaiter;
use crate::actors::transport::tests::FakeRaft;
use crate::api::listener::{self, BoundSocket, ListenerServices, Workers, accept};
use crate::member::tests::{Silent, silent_beside};
use crate::member::{Leader as _, Member, NoAnswer};
use crate::runtime::spawn::Mailbox;
use crate::socket::Security;
use crate::state::shared::Shared;
use crate::status;

const LEASE: LeaseId = LeaseId(7);

fn port() -> (TcpListener, String) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    listener.set_nonblocking(true).unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    (listener, url)
}

/// Returns a client for the leader recorded in `shared`.
fn asking(shared: &Arc<Shared>) -> LeaderClient {
    LeaderClient::new(shared.clone(), Dialer::clear(TIMEOUT))
}

/// Returns member `id` of a cluster whose members have these `urls` and IDs counting from 1. It has
/// lease 7, with a TTL of 60 s and one key.
fn member(id: u64, urls: &[&str], timeout: Duration) -> Silent {
    let mut members = Membership::new(ClusterId(1), MemberId(id), 1);
    let records = urls.iter().zip(1..).map(|(url, id)| MemberRecord {
        id,
        peer_urls: vec![url.to_string()],
        ..MemberRecord::default()
    });
    members.restore(records.collect::<Vec<_>>(), []);
    let mut machine = StateMachine::new(members, 2, Version::parse("3.7.1").unwrap());
    machine.leases.grant(LEASE, 60).unwrap();
    machine.leases.attach(b"key", LEASE).unwrap();
    silent_beside(&machine, timeout, |shared| Box::new(asking(shared)))
}

/// Makes `silent` the leader, starts its lease manager, and serves its routes on `listener`.
fn lead(silent: Silent, listener: TcpListener) -> Serving {
    lead_with(silent, listener, |router| router)
}

/// Like `lead`, but `change` can modify the router.
fn lead_with(
    silent: Silent,
    listener: TcpListener,
    change: impl FnOnce(Router) -> Router,
) -> Serving {
    let Silent { member, raft, requests, leases, .. } = silent;
    let (shared, to_raft) = (member.shared().clone(), raft.addr());
    shared.set_leader(shared.member_id);
    shared.raft.term.store(1, Ordering::Release);
    shared.confirm_for_ever();
    // A sole voter takes its read index without raft, which does not run here.
    shared.raft.decides_alone.store(true, Ordering::Release);
    let manager = leases.addr();
    leases.start_in(&Arbiter::current(), move || {
        let options = LessorOptions::default();
        LeaseManager::new(shared, to_raft, options, Duration::from_millis(10), false)
    });
    manager.do_send(Promoted(Term(1)));
    let options = listener::Options {
        max_concurrent_streams: 1,
        keepalive_min_time: Duration::ZERO,
        keepalive_interval: Duration::ZERO,
        keepalive_timeout: Duration::ZERO,
        receive_max: 0,
        reuse_port: false,
        reuse_address: false,
        write_timeout: None,
        first_bytes_timeout: None,
        head_timeout: None,
        connection_age: None,
        connection_age_grace: None,
    };
    let workers = Workers::new(vec![Arbiter::current()], 16);
    let stop = watch::Sender::new(false);
    let served = ListenerServices { grpc: None, http: Some(change(router(test_access(member)))) };
    let bound = BoundSocket::Tcp(listener);
    let accepting =
        accept(bound, served, Security::Clear, workers.clone(), options, stop.subscribe());
    actix::spawn(async move { accepting.await.expect("a listener on the loopback accepts") });
    Serving { workers, requests, _stop: stop, _raft: raft }
}

/// A leader that serves.
struct Serving {
    workers: Workers,
    requests: FakeRaft,
    _stop: watch::Sender<bool>,
    _raft: Mailbox<RaftActor>,
}

fn asks(id: i64, keys: bool) -> pb::LeaseTimeToLiveRequest {
    pb::LeaseTimeToLiveRequest { id, keys }
}

#[test]
fn a_follower_asks_the_leader_over_one_connection() {
    actix::System::new().block_on(async {
        let (listener, url) = port();
        let urls = [url.as_str(), "http://127.0.0.1:1"];
        let leader = lead(member(1, &urls, TIMEOUT), listener);
        let follower = member(2, &urls, TIMEOUT).member;
        follower.shared().set_leader(MemberId(1));
        let began = Instant::now();
        for _ in 0..20 {
            assert_eq!(follower.keep_alive(LEASE).await.unwrap(), 60);
        }
        assert_eq!(follower.keep_alive(LeaseId(8)).await.unwrap(), 0);
        let left = follower.time_to_live(asks(7, true)).await.unwrap().unwrap();
        assert_eq!((left.id, left.granted_ttl, left.keys), (7, 60, vec!["key".into()]));
        let least = 59 - began.elapsed().as_secs() as i64;
        assert!((least..=60).contains(&left.ttl), "{}", left.ttl);
        let left = follower.time_to_live(asks(7, false)).await.unwrap().unwrap();
        assert_eq!(left.keys, [""; 0]);
        assert_eq!(follower.time_to_live(asks(8, false)).await.unwrap(), None);
        assert_eq!(leader.workers.connections(), 1);
    });
}

/// Returns the next request for a read index.
async fn asked_read(requests: &FakeRaft) -> ReadWaiter {
    let asked = async {
        loop {
            match requests.take_read().await {
                Some(read) => break read,
                None => tokio::time::sleep(Duration::from_millis(1)).await,
            }
        }
    };
    tokio::time::timeout(TIMEOUT, asked).await.expect("a read index is asked for")
}

/// Whether `member` calls lease 8 gone, in each of the calls that can say so.
fn ways_to_ask(member: &Arc<Member>) -> [LocalBoxFuture<'static, bool>; 3] {
    let [first, second, third] = [(); 3].map(|()| member.clone());
    [
        Box::pin(async move { first.keep_alive(LeaseId(8)).await.unwrap() == 0 }),
        Box::pin(async move { second.time_to_live(asks(8, false)).await.unwrap().is_none() }),
        Box::pin(async move { !third.leases().await.unwrap().contains(&LeaseId(8)) }),
    ]
}

/// Checks that `call` says that the lease is gone, but only after a read index from `requests`.
async fn says_gone_after_a_read(call: LocalBoxFuture<'static, bool>, requests: &FakeRaft) {
    let mut call = actix::spawn(call);
    let read = tokio::select! {
        answer = &mut call => panic!("{answer:?} without a read index"),
        read = asked_read(requests) => read,
    };
    assert!(!call.is_finished(), "answered before the read index");
    read.send(()).unwrap();
    assert!(call.await.unwrap());
}

/// The leader's confirmation is recent enough for renewals, which need no round.
#[test]
fn a_leader_calls_a_lease_gone_only_after_a_read_index() {
    actix::System::new().block_on(async {
        let (listener, url) = port();
        let urls = [url.as_str(), "http://127.0.0.1:1"];
        let silent = member(1, &urls, TIMEOUT);
        let local = silent.member.clone();
        let leader = lead(silent, listener);
        local.shared().raft.decides_alone.store(false, Ordering::Release);
        let follower = member(2, &urls, TIMEOUT).member;
        follower.shared().set_leader(MemberId(1));
        for member in [&local, &follower] {
            assert_eq!(member.keep_alive(LEASE).await.unwrap(), 60);
            assert!(member.time_to_live(asks(7, false)).await.unwrap().is_some());
        }
        assert!(leader.requests.take_read().await.is_none());
        let forwarded = ways_to_ask(&follower).into_iter().take(2);
        for call in ways_to_ask(&local).into_iter().chain(forwarded) {
            says_gone_after_a_read(call, &leader.requests).await;
        }
    });
}

/// The leader stands in for a replaced etcd: it lacks lease 8, which its successor has granted.
#[test]
fn a_follower_does_not_take_the_word_of_etcd_that_a_lease_is_gone() {
    actix::System::new().block_on(async {
        let (listener, url) = port();
        let urls = [url.as_str(), "http://127.0.0.1:1"];
        let _leader = lead(member(1, &urls, TIMEOUT), listener);
        let Silent { member: follower, requests, .. } = member(2, &urls, TIMEOUT);
        let shared = follower.shared();
        shared.set_leader(MemberId(1));
        shared.reachable.heard_server(MemberId(1), Version::parse("3.7.5"));
        for call in ways_to_ask(&follower).into_iter().take(2) {
            says_gone_after_a_read(call, &requests).await;
        }
        let mut state = (*follower.now()).clone();
        state.leases.grant(LeaseId(8), 60).unwrap();
        shared.published.store(Arc::new(state));
        let [renewal, ..] = ways_to_ask(&follower);
        let mut call = actix::spawn(renewal);
        for _ in 0..2 {
            tokio::select! {
                said = &mut call => panic!("{said:?} about a lease that exists"),
                read = asked_read(&requests) => read.send(()).unwrap(),
            }
        }
    });
}

/// The paths of the requests that a leader has received.
type Paths = Arc<parking_lot::Mutex<Vec<String>>>;

/// Returns a leader that records its request paths, and a follower. Unless `has_path` is set, the
/// leader lacks the batch keep-alive endpoint, as etcd does.
fn noting(has_path: bool) -> (Serving, Paths, Arc<Member>) {
    let ((listener, url), paths) = (port(), Paths::default());
    let urls = [url.as_str(), "http://127.0.0.1:1"];
    let noted = paths.clone();
    let note = middleware::from_fn(move |request: Request<Body>, next: middleware::Next| {
        noted.lock().push(request.uri().path().to_owned());
        async move {
            match has_path || request.uri().path() != renewals::PATH {
                true => next.run(request).await,
                false => StatusCode::NOT_FOUND.into_response(),
            }
        }
    });
    let leader = lead_with(member(1, &urls, TIMEOUT), listener, |router| router.layer(note));
    let follower = member(2, &urls, TIMEOUT).member;
    follower.shared().set_leader(MemberId(1));
    (leader, paths, follower)
}

/// Renews these leases in the same event loop iteration, and returns their TTLs.
async fn renewed(follower: &Arc<Member>, ids: &[i64]) -> Vec<i64> {
    let all = ids.iter().map(|id| follower.keep_alive(LeaseId(*id)));
    futures_util::future::try_join_all(all).await.unwrap()
}

#[test]
fn keep_alives_of_a_turn_reach_the_leader_together() {
    actix::System::new().block_on(async {
        let (_leader, paths, follower) = noting(true);
        let asked = || std::mem::take(&mut *paths.lock());
        assert_eq!(renewed(&follower, &[7]).await, [60]);
        assert_eq!(asked(), ["/leases"]);
        assert_eq!(renewed(&follower, &[7, 8, 7]).await, [60, 0, 60]);
        assert_eq!(asked(), [renewals::PATH, "/leases"], "the unknown lease goes alone");
        let many = vec![7; renewals::LEASES_MAX + 2];
        assert_eq!(renewed(&follower, &many).await, vec![60; many.len()]);
        assert!(asked().iter().filter(|path| *path == renewals::PATH).count() >= 2);
    });
}

#[test]
fn a_leader_that_lacks_the_path_for_several_keep_alives_gets_each_alone() {
    actix::System::new().block_on(async {
        let (_leader, paths, follower) = noting(false);
        for _ in 0..2 {
            assert_eq!(renewed(&follower, &[7, 7]).await, [60, 60]);
        }
        assert_eq!(*paths.lock(), [renewals::PATH, "/leases", "/leases", "/leases", "/leases"]);
    });
}

#[test]
fn a_leader_that_hangs_is_left_for_the_next_one() {
    // Test both a single keep-alive and a batch of two.
    for ids in [&[7][..], &[7, 7]] {
        actix::System::new().block_on(async {
            // This socket accepts, and never answers.
            let (hanging, hung) = port();
            let hanging = tokio::net::TcpListener::from_std(hanging).unwrap();
            let (listener, url) = port();
            let urls = [hung.as_str(), url.as_str(), "http://127.0.0.1:1"];
            let _leader = lead(member(2, &urls, TIMEOUT), listener);
            // The follower would wait for the first leader for longer than the test does.
            let follower = member(3, &urls, 4 * TIMEOUT).member;
            follower.shared().set_leader(MemberId(1));
            let renewing = actix::spawn({
                let follower = follower.clone();
                async move { renewed(&follower, ids).await }
            });
            let asked = tokio::time::timeout(TIMEOUT, hanging.accept()).await;
            let _open = asked.expect("the first leader is asked").unwrap();
            follower.shared().set_leader(MemberId(0));
            follower.shared().set_leader(MemberId(2));
            let renewed = tokio::time::timeout(TIMEOUT, renewing).await;
            assert_eq!(renewed.expect("the new leader is asked").unwrap(), vec![60; ids.len()]);
        });
    }
}

#[test]
fn without_an_answer_the_client_is_told_why() {
    actix::System::new().block_on(async {
        let timeout = Duration::from_millis(200);
        let (_hung, hung) = port();
        let urls = [hung.as_str(), "http://127.0.0.1:1"];
        let follower = member(2, &urls, timeout).member;
        let message = |status: tonic::Status| status.message().to_string();
        let id = MemberId(9);
        let none = follower.keep_alive(LEASE).await.map_err(message);
        assert_eq!(none.unwrap_err(), status::no_leader().message());
        let none = follower.time_to_live(asks(7, false)).await.map_err(message);
        assert_eq!(none.unwrap_err(), status::no_leader().message());
        let promote = async || {
            let deadline = Instant::now() + timeout;
            asking(follower.shared()).promote(id, None, deadline).await.map(|_| ())
        };
        assert_eq!(promote().await, Err(NoAnswer::NoLeader));
        follower.shared().set_leader(MemberId(1));
        let none = follower.keep_alive(LEASE).await.map_err(message);
        assert_eq!(none.unwrap_err(), status::timeout().message());
        assert_eq!(promote().await, Err(NoAnswer::TimedOut));
    });
}

async fn status_and_body(url: &str, method: Method, path: &str, body: Vec<u8>) -> (u16, String) {
    let request = Request::builder().method(method).uri(path);
    let request = request.body(Full::from(body)).unwrap();
    let dialer = Dialer::clear(TIMEOUT);
    let url = Url::parse(url).unwrap();
    let answer = client::call(&dialer, &url, request, TIMEOUT).await.unwrap();
    let text = String::from_utf8_lossy(answer.body()).into_owned();
    (answer.status().as_u16(), text)
}

#[test]
fn refusals_are_those_of_the_protocol() {
    actix::System::new().block_on(async {
        let (listener, url) = port();
        let silent = member(1, &[&url], TIMEOUT);
        let shared = silent.member.shared().clone();
        let _leader = lead(silent, listener);
        let renew = |id| pb::LeaseKeepAliveRequest { id }.encode_to_vec();
        let internal = |request| {
            leasepb::LeaseInternalRequest { lease_time_to_live_request: request }.encode_to_vec()
        };
        let post = Method::POST;
        let about = internal(Some(asks(8, false)));
        for (method, path, body, code, text) in [
            (Method::GET, "/leases", vec![], 405, "Method Not Allowed"),
            (Method::PUT, "/leases/internal", vec![], 405, "Method Not Allowed"),
            (Method::GET, "/members/promote/1", vec![], 405, "Method Not Allowed"),
            (post.clone(), "/leases", vec![0xff], 400, "error unmarshalling request"),
            (post.clone(), renewals::PATH, vec![0; 9], 400, "error unmarshalling request"),
            (post.clone(), "/leases/internal", vec![], 400, "error unmarshalling request"),
            (post.clone(), "/leases", vec![0; 65537], 413, "request body is too large"),
            (post.clone(), "/leases", renew(8), 404, LEASE_NOT_FOUND),
            (post.clone(), "/leases/internal", about.clone(), 404, LEASE_NOT_FOUND),
            (post.clone(), "/members/promote/x", vec![], 404, "member x not found in cluster"),
        ] {
            let answer = status_and_body(&url, method.clone(), path, body).await;
            assert_eq!(answer, (code, format!("{text}\n")), "{method} {path}");
        }
        // A leader that lags, and a member that no longer leads.
        shared.raft.committed.store(1, Ordering::Release);
        let (code, _) =
            status_and_body(&url, post.clone(), "/leases/internal", about.clone()).await;
        assert_eq!(code, 408);
        let (code, text) = status_and_body(&url, post.clone(), "/leases", renew(7)).await;
        assert_eq!(code, 200, "a known lease does not wait: {text}");
        shared.set_leader(MemberId(2));
        let not_primary = format!("{NOT_PRIMARY}\n");
        let answer = status_and_body(&url, post.clone(), "/leases", renew(7)).await;
        assert_eq!(answer, (400, not_primary.clone()));
        let answer =
            status_and_body(&url, post.clone(), renewals::PATH, 7i64.to_le_bytes().into()).await;
        assert_eq!(answer, (200, "\0".repeat(8)), "it renews nothing");
        let answer = status_and_body(&url, post.clone(), "/leases/internal", about).await;
        assert_eq!(answer, (500, not_primary));
    });
}
