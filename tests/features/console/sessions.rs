//! Tests that a session shows nothing once it has ended, or its user's rights have.

use serde_json::{Value, json};

use super::users::prepare;
use super::{Browser, all_ways};
use crate::kit::browser::{Socket, b64, texts};
use crate::kit::login::{Session, password};
use crate::kit::server::{Member, subjects};

/// Opens a watch, and checks that it works.
async fn watching(page: &Browser, root: &Session) -> Socket {
    let mut socket = page.socket().await.unwrap();
    assert_eq!(socket.watch(1, "/a/", 0).await["type"], "watching");
    root.put("/a/before", "v").await.unwrap();
    assert_eq!(texts(&socket.next().await["events"], "key"), ["/a/before"]);
    socket
}

async fn end_of(socket: &mut Socket) -> Value {
    let mut message = socket.next().await;
    assert_eq!(message["type"], "ended", "{message}");
    message["error"]["code"].take()
}

fn command(member: &Member, flags: &[String]) -> Browser {
    Browser::on_command(&[&[format!("--endpoints={}", member.client_url())], flags].concat())
}

#[tokio::test]
async fn a_logout_ends_the_calls_and_watches_of_its_token_and_of_no_other() {
    for (member, page) in all_ways(&[]).await {
        prepare(&member).await;
        let root = Session::of(member.api(), "root").await;
        let (alice, elsewhere) = (page.logged_in("alice").await, page.logged_in("alice").await);
        let mut socket = watching(&alice, &root).await;

        alice.ok("logout", json!({})).await;
        root.put("/a/after", "v").await.unwrap();
        assert_eq!(end_of(&mut socket).await, "login");
        let mut bare = alice.clone();
        bare.token = alice.token.as_ref().unwrap().split(':').nth(1).map(str::to_owned);
        let mut wrapped = bare.clone();
        wrapped.token = bare.token.as_ref().map(|token| format!("Bearer {token}"));
        for ended in [&alice, &bare, &wrapped] {
            let put = json!({ "key": b64("/a/new"), "value": "", "modRevision": 0 });
            assert_eq!(ended.refused("put", put).await, "401 login");
            let watch = ended.socket().await.unwrap().watch(1, "/a/", 0).await;
            assert_eq!(watch["error"]["code"], "login");
        }
        assert_eq!(elsewhere.entry("/a/after").await["value"], b64("v"));
    }
}

#[tokio::test]
async fn the_command_shows_no_event_after_the_rights_of_a_watch_have_ended() {
    for kind in subjects() {
        for way in ["enable", "password", "role", "user"] {
            let member = Member::start(kind).await;
            let page = command(&member, &[]);
            let mut socket = match way {
                "enable" => watching(&page, &Session::nobody(member.api())).await,
                _ => page.socket().await.unwrap(),
            };
            prepare(&member).await;
            let root = Session::of(member.api(), "root").await;
            if way != "enable" {
                socket = watching(&page.logged_in("alice").await, &root).await;
            }
            match way {
                "password" => root.change_password("alice", "new").await.unwrap(),
                "role" => root.revoke_role("alice", "alice").await.unwrap(),
                "user" => root.delete_user("alice").await.unwrap(),
                _ => {}
            }
            root.put("/a/secret", "v").await.unwrap();
            // Quorate only holds the event back, so it takes a check to end the watch.
            if !kind.is_etcd() {
                socket.send(json!({ "type": "check", "id": 1 })).await;
            }
            let mut message = socket.next().await;
            // `prepare` writes this key before it turns authentication on.
            if way == "enable" && message["type"] == "events" {
                assert_eq!(texts(&message["events"], "key"), ["/a/1"]);
                message = socket.next().await;
            }
            assert_eq!(message["type"], "ended", "{kind:?}, {way}: {message}");
        }
    }
}

#[tokio::test]
async fn a_check_tells_how_far_a_quiet_watch_has_come_until_its_rights_end() {
    for (member, page) in all_ways(&[]).await {
        prepare(&member).await;
        let root = Session::of(member.api(), "root").await;
        let alice = page.logged_in("alice").await;
        let mut socket = watching(&alice, &root).await;
        root.put("/elsewhere", "v").await.unwrap();
        let now = alice.ok("get", json!({ "key": b64("/r") })).await["revision"].take();
        socket.send(json!({ "type": "check", "id": 1 })).await;
        for revision in [Value::Null, now] {
            let current = json!({ "type": "current", "id": 1, "revision": revision });
            assert_eq!(socket.next().await, current);
        }
        root.revoke_role("alice", "alice").await.unwrap();
        socket.send(json!({ "type": "check", "id": 1 })).await;
        assert_eq!(end_of(&mut socket).await, "denied");
    }
}

#[tokio::test]
async fn a_login_works_after_the_password_of_the_command_has_changed() {
    let dir = tempfile::tempdir().unwrap();
    let key = dir.path().join("key");
    std::fs::write(&key, "k".repeat(32)).unwrap();
    let signed = format!("--auth-token=jwt,sign-method=HS256,priv-key={}", key.display());
    for kind in subjects() {
        for tokens in ["--auth-token=simple", &signed] {
            let member = Member::with_flags(kind, &[tokens]).await;
            prepare(&member).await;
            let mut page = command(&member, &[format!("--user=alice:{}", password("alice"))]);
            page.entry("/r").await;
            Session::of(member.api(), "root").await.change_password("alice", "new").await.unwrap();

            let (status, error) = page.call("get", json!({ "key": b64("/r") })).await;
            assert!(status == 401 && error.to_string().contains("command again"), "{error}");
            let session = page.ok("session", json!({})).await;
            assert_eq!(session["needsLogin"], true, "{kind:?}, {tokens}");
            let login = page.ok("login", json!({ "user": "alice", "password": "new" })).await;
            page.token = login["token"].as_str().map(str::to_owned);
            assert_eq!(page.entry("/r").await["value"], b64("value"));
        }
    }
}
