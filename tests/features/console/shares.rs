//! Tests that one user, or a visitor without a login, leaves the console usable for root.

use serde_json::json;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use super::Browser;
use super::users::prepare;
use crate::features::limits::Ctl;
use crate::kit::browser::b64;
use crate::kit::login::{CHEAP, password};
use crate::kit::server::{Kind, Member};

/// Returns a member, and its console for a stranger, for alice and for root.
async fn secured() -> (Member, [Browser; 3]) {
    let member = Member::with_flags(Kind::Memory, &CHEAP).await;
    prepare(&member).await;
    let page = Browser::on_member(member.client_port);
    let (alice, root) = (page.logged_in("alice").await, page.logged_in("root").await);
    (member, [page, alice, root])
}

/// Returns `page` with the name that `other` has in its token.
fn under_the_name_of(page: &Browser, other: &Browser) -> Browser {
    let part =
        |page: &Browser, at| page.token.as_ref().unwrap().split(':').nth(at).unwrap().to_owned();
    let mut forged = page.clone();
    forged.token = Some(format!("{}:{}", part(other, 0), part(page, 1)));
    forged
}

#[tokio::test]
async fn a_user_leaves_room_for_the_plans_of_root_also_under_its_name() {
    let (_member, [_, alice, root]) = secured().await;
    let undo = json!({ "revision": 2 });
    for (page, share) in [(&alice, 128), (&under_the_name_of(&alice, &root), 64)] {
        for _ in 0..share {
            page.ok("undo/plan", undo.clone()).await;
        }
        assert_eq!(page.refused("undo/plan", undo.clone()).await, "503 unavailable");
    }
    root.ok("undo/plan", undo).await;
}

#[tokio::test]
async fn slow_requests_without_a_login_keep_nobody_from_logging_in() {
    let (member, [stranger, ..]) = secured().await;
    let port = member.client_port;
    let head = format!(
        "POST /console/api/get HTTP/1.1\r\nhost: 127.0.0.1:{port}\r\ncontent-type: application/json\r\n\
         origin: http://127.0.0.1:{port}\r\ncontent-length: 100\r\nexpect: 100-continue\r\n\r\n"
    );
    let mut slow = Vec::new();
    for _ in 0..8 {
        let mut stream = TcpStream::connect(("127.0.0.1", port)).await.unwrap();
        stream.write_all(head.as_bytes()).await.unwrap();
        // The member asks for the body once the request has its place.
        let mut answer = [0; 25];
        stream.read_exact(&mut answer).await.unwrap();
        assert_eq!(String::from_utf8_lossy(&answer), "HTTP/1.1 100 Continue\r\n\r\n");
        slow.push(stream);
    }
    stranger.logged_in("root").await.ok("users", json!({})).await;
    for stream in &slow {
        assert!(stream.try_read(&mut [0]).is_err(), "the login has waited for its timeout");
    }
}

#[tokio::test]
async fn a_blocked_user_is_refused_by_the_name_of_the_rule() {
    let (member, [_, alice, _]) = secured().await;
    let ctl = Ctl::at(member.client_port).with(&format!("--user=root:{}", password("root")));
    ctl.ok("limit add --name stop --client alice --block --force --for 1h").await;
    for (route, request) in [
        ("undo/plan", json!({ "revision": 2 })),
        ("history", json!({ "key": b64("/a/"), "prefix": true })),
    ] {
        let (_, error) = alice.call(route, request).await;
        assert!(error.to_string().contains("refused by limit stop"), "{route}: {error}");
    }
}

#[tokio::test]
async fn sockets_have_shares_and_those_without_a_login_are_closed() {
    needs::require!(Slow);
    let (_member, [stranger, alice, root]) = secured().await;
    let (mut silent, mut owned) = (Vec::new(), Vec::new());
    for _ in 0..100 {
        silent.push(stranger.socket().await.unwrap());
    }
    for page in std::iter::repeat_n(&alice, 32).chain([&root]) {
        let mut socket = page.socket().await.unwrap();
        assert_eq!(socket.watch(1, "/a/", 0).await["type"], "watching");
        owned.push(socket);
    }
    let refused = alice.socket().await.unwrap().watch(1, "/a/", 0).await;
    assert_eq!(refused["error"]["code"], "unavailable", "{refused}");
    for socket in &mut silent {
        assert_eq!(socket.next().await, json!({ "closed": 1008 }));
    }
    root.create("/a/2", "v").await;
    for socket in &mut owned {
        assert_eq!(socket.next().await["type"], "events");
    }
}
