//! Tests that a watch delivers events only while its user has permission. The end of the grace
//! period is covered by the watch hub's tests, which can advance the clock.

use http::Method;
use http_body_util::Full;
use quorate_proto::authpb::permission::Type;

use super::{Ctl, watch_of};
use crate::compatibility::gateway::http::{Open, request, send};
use crate::kit::login::{Session, User, password, secure, secured_with};
use crate::kit::rig::wait_for;
use crate::kit::server::{Kind, Member, Watching, kv};

const USERS: &[User] = &[("app", &[(Type::Read, "/a/", "/a0"), (Type::Read, "/b/", "/b0")])];

async fn watch_as(member: &Member, user: &str) -> Watching {
    let session = Session::of(member.api(), user).await;
    let mut watching = session.api.watching_with(session.ask(()).metadata().clone());
    for prefix in ["/a/", "/b/"] {
        assert!(!watching.created(watch_of(prefix)).await.canceled);
    }
    watching
}

async fn assert_events(watching: &mut Watching, wanted: &[&str]) {
    let mut keys = Vec::new();
    while keys.len() < wanted.len() {
        let response = watching.next().await;
        assert!(!response.events.is_empty(), "{response:?}");
        keys.extend(response.events.iter().map(|event| kv(event.kv.as_ref().unwrap()).key));
    }
    assert_eq!(keys, wanted);
}

#[tokio::test]
async fn a_watch_gets_nothing_without_its_right_and_all_once_that_is_back() {
    let (member, root) = secured_with(Kind::Redb, &[], USERS).await;
    let mut watching = watch_as(&member, "app").await;
    root.revoke("app", "/a/", "/a0").await.unwrap();
    for key in ["/a/1", "/a/2", "/b/1"] {
        root.put(key, "").await.unwrap();
    }
    assert_events(&mut watching, &["/b/1"]).await;
    root.grant("app", (Type::Read, "/a/", "/a0")).await.unwrap();
    assert_events(&mut watching, &["/a/1", "/a/2"]).await;

    root.delete_user("app").await.unwrap();
    root.put("/b/2", "").await.unwrap();
    // The answer to this request is queued behind all that the put has caused.
    watching.cancel(0).await;
    assert!(watching.next().await.canceled);
    root.add_user("app", &password("app")).await.unwrap();
    root.grant_role("app", "app").await.unwrap();
    assert_events(&mut watching, &["/b/2"]).await;
}

#[tokio::test]
async fn auth_enable_a_new_password_and_an_expired_token_end_no_watch() {
    needs::require!(Slow);
    let member = Member::with_flags(Kind::Redb, &["--auth-token-ttl=2"]).await;
    let mut early = member.api().watching();
    early.created(watch_of("/a/")).await;
    secure(member.api(), USERS).await;
    // On a busy machine, a token may expire before its first use.
    let expired = |text: String| {
        assert!(text.contains("invalid auth token"), "{text}");
        text
    };
    let root = async || Session::of(member.api(), "root").await;
    let mut watching = wait_for("a watch with a valid token", || async {
        let session = Session::of(member.api(), "app").await;
        let mut watching = session.api.watching_with(session.ask(()).metadata().clone());
        let created = watching.created(watch_of("/a/")).await;
        if created.canceled { Err(expired(created.cancel_reason)) } else { Ok(watching) }
    })
    .await;
    // A use of the token would prolong it, so nothing can be polled.
    tokio::time::sleep(std::time::Duration::from_secs(3)).await;
    assert!(watching.created(watch_of("/a/")).await.cancel_reason.contains("invalid auth token"));
    wait_for("a new password", || async {
        root().await.change_password("app", "new").await.map_err(|(_, text)| expired(text))
    })
    .await;
    wait_for("a put", || async {
        root().await.put("/a/1", "").await.map_err(|(_, text)| expired(text))
    })
    .await;
    assert_events(&mut watching, &["/a/1"]).await;
    assert_events(&mut early, &["/a/1"]).await;
}

#[tokio::test]
async fn a_setting_lets_the_watch_of_a_deleted_user_go_on_as_in_etcd() {
    let (member, root) = secured_with(Kind::Redb, &["--recheck-watches=false"], USERS).await;
    let mut watching = watch_as(&member, "app").await;
    root.delete_user("app").await.unwrap();
    root.put("/a/1", "").await.unwrap();
    assert_events(&mut watching, &["/a/1"]).await;
}

#[tokio::test]
async fn a_v2_watch_waits_for_its_right_too() {
    let member = Member::with_flags(Kind::Redb, &["--enable-v2"]).await;
    let as_root = async |method, path: &str, body: &'static str| {
        // The user `root` with the password `r`.
        let asked = request(&member, method, path).header("authorization", "Basic cm9vdDpy");
        let answer = send(&member, asked.body(Full::from(body)).unwrap()).await;
        assert!(answer.status < 300, "{answer:?}");
    };
    as_root(Method::PUT, "/v2/auth/users/root", r#"{"user":"root","password":"r"}"#).await;
    as_root(Method::PUT, "/v2/auth/enable", "").await;
    let wait = request(&member, Method::GET, "/v2/keys/k?wait=true");
    let mut guest = Open::send(&member, wait.body(Full::<bytes::Bytes>::default()).unwrap()).await;
    let revoke = r#"{"role":"guest","revoke":{"kv":{"read":["/*"]}}}"#;
    as_root(Method::PUT, "/v2/auth/roles/guest", revoke).await;
    as_root(Method::PUT, "/v2/keys/k?value=secret", "").await;
    let ctl = Ctl::at(member.client_port);
    tokio::select! {
        biased;
        event = guest.next() => panic!("a guest without the right has got {event}"),
        _ = ctl.ok("endpoint status") => {}
    }
    let grant = r#"{"role":"guest","grant":{"kv":{"read":["/*"]}}}"#;
    as_root(Method::PUT, "/v2/auth/roles/guest", grant).await;
    assert_eq!(guest.next().await["node"]["value"], "secret");
}
