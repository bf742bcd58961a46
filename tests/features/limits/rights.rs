//! Tests that a watch delivers events only while its user has permission. The end of the grace
//! period is covered by the watch hub's tests, which can advance the clock.

use http::Method;
use http_body_util::{BodyExt, Full};
use hyper_util::rt::TokioIo;
use quorate_proto::authpb::permission::Type;
use tokio::net::TcpStream;

use super::{Ctl, watch_of};
use crate::compatibility::gateway::http::{Open, request, send};
use crate::kit::login::{Session, User, login, secure, secured_with};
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
}

/// `tests/features/auth/streams` shows that it ends without that login.
#[tokio::test]
async fn a_watch_goes_on_without_a_gap_once_its_connection_shows_a_new_login() {
    let (member, root) = secured_with(Kind::Redb, &[], USERS).await;
    let app = Session::of(member.api(), "app").await;
    let mut watching = app.api.watching_with(app.ask(()).metadata().clone());
    watching.created(watch_of("/a/")).await;
    let mut rounds = Vec::new();
    for is_deleted in [false, true] {
        rounds.push((watching.created(watch_of("/b/")).await.watch_id, is_deleted));
    }
    for (spare, is_deleted) in rounds {
        let (secret, key) = (format!("new-{spare}"), format!("/a/{spare}"));
        if is_deleted {
            root.delete_user("app").await.unwrap();
            root.add_user("app", &secret).await.unwrap();
            root.grant_role("app", "app").await.unwrap();
        } else {
            root.change_password("app", &secret).await.unwrap();
        }
        // Neither a login elsewhere counts, nor that of another user on this connection.
        let token = login(&member.api(), "app", &secret).await.unwrap();
        Session::of(app.api.clone(), "root").await.put(&key, "").await.unwrap();
        // The answer to this request is queued behind all that the put has caused.
        watching.cancel(spare).await;
        assert!(watching.next().await.canceled);
        Session::with_token(app.api.clone(), &token).get(&key).await.unwrap();
        assert_events(&mut watching, &[&key]).await;
    }
}

#[tokio::test]
async fn an_expired_token_ends_no_watch() {
    needs::require!(Slow);
    let member = Member::with_flags(Kind::Redb, &["--auth-token-ttl=2"]).await;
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
    wait_for("a change of users, at which all watches are checked", || async {
        root().await.add_role("other").await.map_err(|(_, text)| expired(text))
    })
    .await;
    wait_for("a put", || async {
        root().await.put("/a/1", "").await.map_err(|(_, text)| expired(text))
    })
    .await;
    assert_events(&mut watching, &["/a/1"]).await;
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

#[tokio::test]
async fn a_v2_watch_ends_at_auth_enable_and_with_its_password() {
    let member = Member::with_flags(Kind::Redb, &["--enable-v2"]).await;
    // The user `root` with the password `r`, and then `s`.
    let (old, new) = ("Basic cm9vdDpy", "Basic cm9vdDpz");
    let put = async |login: &str, path: &str, body: &'static str| {
        let asked = request(&member, Method::PUT, path).header("authorization", login);
        let answer = send(&member, asked.body(Full::from(body)).unwrap()).await;
        assert!(answer.status < 300, "{answer:?}");
    };
    let watch = async |login: &str| {
        let asked = request(&member, Method::GET, "/v2/keys/k?wait=true");
        let asked = asked.header("authorization", login).body(Full::<bytes::Bytes>::default());
        let io = TokioIo::new(TcpStream::connect(member.endpoint()).await.unwrap());
        let (mut sender, driver) = hyper::client::conn::http1::handshake(io).await.unwrap();
        tokio::spawn(driver);
        let response = sender.send_request(asked.unwrap()).await.unwrap();
        assert_eq!(response.status(), 200);
        response.into_body()
    };
    put(old, "/v2/auth/users/root", r#"{"user":"root","password":"r"}"#).await;
    put(old, "/v2/auth/roles/guest", r#"{"role":"guest"}"#).await;
    let anonymous = watch("").await;
    put(old, "/v2/auth/enable", "").await;
    let with_old_password = watch(old).await;
    put(old, "/v2/auth/users/root", r#"{"user":"root","password":"s"}"#).await;
    let rightful = watch(new).await;
    put(new, "/v2/keys/k?value=secret", "").await;
    for ended in [anonymous, with_old_password] {
        assert_eq!(ended.collect().await.unwrap().to_bytes(), "");
    }
    let event = rightful.collect().await.unwrap().to_bytes();
    assert!(String::from_utf8_lossy(&event).contains("secret"));
}
