//! Tests that a console user sees only what their roles allow, whether logged in by password or by
//! certificate.

use std::sync::Arc;

use pki::Leaf;
use quorate_proto::authpb::permission::Type;
use serde_json::{Value, json};

use super::{Browser, all_ways};
use crate::kit::browser::{b64, column, texts};
use crate::kit::deck::{Deck, client_config, flag, shows};
use crate::kit::login::{Session, User, password, secure};
use crate::kit::process::wait_for;
use crate::kit::server::{Kind, Member, subjects};

const USERS: &[User] = &[("alice", &[(Type::Readwrite, "/a/", "/a0"), (Type::Read, "/r", "")])];

/// Writes keys inside and outside of what alice may read, and turns authentication on.
pub(super) async fn prepare(member: &Member) {
    let anyone = Session::nobody(member.api());
    for key in ["/a/1", "/r", "/secret/1"] {
        anyone.put(key, "value").await.unwrap();
    }
    secure(member.api(), USERS).await;
}

async fn is_a_stranger(page: &Browser) {
    let session = page.ok("session", json!({})).await;
    assert_eq!(
        [&session["authEnabled"], &session["needsLogin"], &session["root"]],
        [true, true, false]
    );
    let key = b64("/a/1");
    let past = json!({ "revision": 1 });
    for (route, body) in [
        ("cluster", json!({})),
        ("top", json!({})),
        ("users", json!({})),
        ("leases", json!({})),
        ("lease", json!({ "id": "1" })),
        ("ls", json!({ "prefix": "" })),
        ("du", json!({ "prefix": "" })),
        ("search", json!({ "prefix": "", "text": key })),
        ("get", json!({ "key": key })),
        ("put", json!({ "key": key, "value": "", "modRevision": 2 })),
        ("delete", json!({ "key": key, "modRevision": 2 })),
        ("history", json!({ "key": key })),
        ("diff", json!({ "key": key, "from": past })),
        ("revert/plan", json!({ "key": key, "to": past })),
        ("undo/plan", json!({ "revision": 2 })),
    ] {
        assert_eq!(page.refused(route, body).await, "401 login", "{route}");
    }
    assert_eq!(page.socket().await.unwrap().watch(1, "/a/", 0).await["type"], "ended");
}

async fn is_alice(page: &Browser) {
    let session = page.ok("session", json!({})).await;
    assert_eq!((&session["user"], &session["root"]), (&json!("alice"), &json!(false)), "{session}");
    assert_eq!(texts(&session["permissions"], "key"), ["/a/", "/r"]);
    assert_eq!(column(&session["permissions"], "kind"), ["prefix", "key"]);
    assert_eq!(page.entry("/r").await["value"], b64("value"));

    let tree = page.ok("ls", json!({ "prefix": b64("/") })).await;
    assert_eq!(
        (texts(&tree["children"], "key"), &tree["restricted"]),
        (vec!["/a/".into(), "/r".into()], &json!(true))
    );
    let search = json!({ "prefix": "", "text": b64("value"), "values": true });
    assert_eq!(texts(&page.ok("search", search).await["matches"], "key"), ["/a/1", "/r"]);
    assert_eq!(page.ok("du", json!({ "prefix": "" })).await["keys"], 2);
    for (prefix, restricted) in [("/", true), ("/a/", false)] {
        let diff = json!({ "key": b64(prefix), "prefix": true, "from": { "revision": 4 } });
        assert_eq!(page.ok("diff", diff).await["restricted"], restricted);
    }
    let secret = b64("/secret/1");
    for (route, body) in [
        ("get", json!({ "key": secret })),
        ("ls", json!({ "prefix": b64("/secret/") })),
        ("history", json!({ "key": secret })),
        ("revert/plan", json!({ "key": secret, "to": { "revision": 1 } })),
        // Not "changed", which would tell that the key exists.
        ("put", json!({ "key": secret, "value": "", "modRevision": 0 })),
        ("put", json!({ "key": b64("/r"), "value": "", "modRevision": 3 })),
        ("delete", json!({ "key": b64("/r"), "modRevision": 3 })),
        ("users", json!({})),
    ] {
        assert_eq!(page.refused(route, body).await, "403 denied", "{route}");
    }
    assert_ne!(page.call("top", json!({})).await.0, 200);
    page.until("cluster", |cluster| cluster["members"][0]["metrics"].is_object()).await;

    let mut socket = page.socket().await.unwrap();
    assert_eq!(socket.watch(1, "/secret/", 0).await["error"]["code"], "denied");
    assert_eq!(socket.watch(2, "/a/", 0).await["type"], "watching");
    let revision = page.create("/a/2", "").await;
    assert_eq!(texts(&socket.next().await["events"], "key"), ["/a/2"]);
    page.ok("delete", json!({ "key": b64("/a/2"), "modRevision": revision })).await;
}

#[tokio::test]
async fn a_login_gives_the_roles_of_its_user_and_no_more() {
    needs::require!(Slow);
    for (member, page) in all_ways(&[]).await {
        let open = page.ok("session", json!({})).await;
        assert_eq!(
            [&open["authEnabled"], &open["needsLogin"], &open["root"]],
            [false, false, true]
        );
        prepare(&member).await;
        is_a_stranger(&page).await;
        let wrong = json!({ "user": "alice", "password": "wrong" });
        assert_eq!(page.refused("login", wrong).await, "401 login");

        let (alice, root) = (page.logged_in("alice").await, page.logged_in("root").await);
        let users = root.ok("users", json!({})).await;
        assert_eq!(column(&users["users"], "roles"), [json!(["alice"]), json!(["root"])]);
        assert_eq!(column(&users["roles"][0]["permissions"], "access"), ["readwrite", "read"]);
        assert_eq!(root.ok("session", json!({})).await["root"], true);
        is_alice(&alice).await;
        // The logins of others have left nothing behind.
        is_a_stranger(&page).await;

        let parts = |page: &Browser| {
            page.token.as_ref().unwrap().split(':').map(str::to_owned).collect::<Vec<_>>()
        };
        let mut forger = page.clone();
        forger.token = Some(format!("{}:{}", parts(&root)[0], parts(&alice)[1]));
        assert_eq!(forger.refused("session", json!({})).await, "403 denied");
        assert_eq!(forger.refused("get", json!({ "key": b64("/secret/1") })).await, "403 denied");
        let plan = root.ok("undo/plan", json!({ "revision": 4 })).await["plan"].take();
        let values = json!({ "plan": plan, "key": b64("/secret/1") });
        for (other, refusal) in
            [(&page, "404 not_found"), (&alice, "404 not_found"), (&forger, "403 denied")]
        {
            assert_eq!(other.refused("plan/values", values.clone()).await, refusal);
            let steps = json!({ "plan": plan, "offset": 0 });
            assert_eq!(other.refused("plan/steps", steps).await, refusal);
            for route in ["plan/apply", "plan/unmark", "plan/drop"] {
                assert_eq!(other.refused(route, json!({ "plan": plan })).await, refusal);
            }
        }
        // A plan outlives the token that made it.
        let root = page.logged_in("root").await;
        assert_eq!(root.ok("plan/values", values).await["current"]["value"], b64("value"));
        forger.token = Some(format!("{}:invented.1", parts(&root)[0]));
        assert_eq!(forger.refused("get", json!({ "key": b64("/a/1") })).await, "401 login");

        if page.is_on_member() {
            let names = |top: &Value, list| texts(&top["members"][0][list], "name");
            let top = root.until("top", |top| names(top, "users").contains(&"alice".into())).await;
            assert_eq!(names(&top, "addresses"), ["127.0.0.1"]);
        }
    }
}

#[tokio::test]
async fn the_audit_log_names_the_visitor() {
    let dir = tempfile::tempdir().unwrap();
    let log = dir.path().join("audit.log");
    let member = Member::with_flags(Kind::Memory, &[&flag("audit-log", &log)]).await;
    prepare(&member).await;
    let page = Browser::on_member(member.client_port).logged_in("alice").await;
    page.refused("get", json!({ "key": b64("/secret/1") })).await;
    page.with("origin", "http://other.test").refused("session", json!({})).await;
    let revision = page.create("/a/2", "").await;

    let lines = wait_for("the write's line", || {
        let text = std::fs::read_to_string(&log).unwrap();
        let lines: Vec<Value> = text.lines().filter_map(|line| line.parse().ok()).collect();
        let is_there =
            lines.iter().any(|line| line["op"] == "KV.Txn" && line["revision"] == revision);
        if is_there { Ok(lines) } else { Err(text) }
    });
    let visit = &lines[lines.len() - 4..];
    let told: Vec<_> =
        visit.iter().map(|line| json!([line["op"], line["result"], line["user"]])).collect();
    let wanted = json!([
        ["Auth.Authenticate", "ok", "alice"],
        ["KV.Range", "denied", "alice"],
        ["http.POST", "denied", null],
        ["KV.Txn", "ok", "alice"],
    ]);
    assert_eq!(json!(told), wanted);
    assert!(visit.iter().all(|line| line["address"].as_str().unwrap().starts_with("127.0.0.1:")));
}

/// A member that demands certificates. Its own names root, so any use of it would show.
async fn with_certificates(kind: Kind, deck: &mut Deck, more: &[&str]) -> Member {
    deck.member = deck.write(&deck.signer.issue(&Leaf::named("root")), "member");
    let (flags, connector) = (deck.client_args(), deck.connector());
    let dial = Arc::new(move |to: tonic::transport::Endpoint| {
        to.connect_with_connector_lazy(connector.clone())
    });
    let flags = Vec::from_iter(flags.iter().map(String::as_str).chain(more.iter().copied()));
    let member = Member::with_tls(kind, &flags, dial).await;
    prepare(&member).await;
    member
}

#[tokio::test]
async fn a_certificate_names_no_visitor_by_default() {
    let mut deck = Deck::new();
    let member = with_certificates(Kind::Memory, &mut deck, &[]).await;
    let config = client_config(&deck.root.pem, Some(&deck.signer.issue(&Leaf::client("root"))));
    // This is what a reverse proxy sends if it adds no header.
    let proxied = Browser::on_member(member.client_port).over_tls(config);
    is_a_stranger(&proxied).await;
    is_alice(&proxied.logged_in("alice").await).await;
}

#[tokio::test]
async fn on_request_a_member_goes_by_the_visitors_certificate_and_never_by_its_own() {
    needs::require!(Slow);
    let mut deck = Deck::new();
    let allowed = ["--console-allow-cert-common-name"];
    let member = with_certificates(Kind::Memory, &mut deck, &allowed).await;
    let showing = |leaf: Leaf| {
        let config = client_config(&deck.root.pem, Some(&deck.signer.issue(&leaf)));
        Browser::on_member(member.client_port).over_tls(config)
    };
    let alice = showing(Leaf::client("alice"));
    is_alice(&alice).await;
    // Over TLS, the browser has checked the name.
    assert_eq!(alice.under("db.test").ok("session", json!({})).await["user"], "alice");
    let in_clear = alice.with("origin", &format!("http://127.0.0.1:{}", alice.port));
    assert_eq!(in_clear.socket().await.err(), Some(403));

    let root = showing(Leaf::client("root"));
    assert_eq!(root.entry("/secret/1").await["value"], b64("value"));
    is_alice(&root.logged_in("alice").await).await;
    is_a_stranger(&root.with("x-forwarded-for", "192.0.2.1")).await;

    for leaf in [Leaf::nameless(), Leaf::client("nobody")] {
        let page = showing(leaf);
        assert_eq!(page.ok("session", json!({})).await["needsLogin"], true);
        assert_ne!(page.call("get", json!({ "key": b64("/a/1") })).await.0, 200);
        is_alice(&page.logged_in("alice").await).await;
    }
}

#[tokio::test]
async fn the_command_acts_with_the_credentials_of_its_flags() {
    for kind in subjects() {
        let mut deck = Deck::new();
        let member = with_certificates(kind, &mut deck, &[]).await;
        let flags = |leaf: Leaf, name| {
            let mut flags = vec![format!("--endpoints={}", member.client_url())];
            flags.extend(shows(&deck.ca, &deck.write(&deck.signer.issue(&leaf), name)));
            flags
        };
        let by_certificate = flags(Leaf::client("alice"), "alice");
        let page = Browser::on_command(&by_certificate);
        is_alice(&page).await;
        let copied = |flags: &[String]| {
            Value::from_iter(["quorate", "ctl"].into_iter().chain(flags.iter().map(String::as_str)))
        };
        assert_eq!(page.ok("session", json!({})).await["command"], copied(&by_certificate));
        let cluster = page.until("cluster", |it| it["members"][0]["metrics"].is_object()).await;
        let expires =
            cluster["members"][0]["metrics"]["certificates"][0]["expires"].as_f64().unwrap();
        let until = Leaf::default().until.duration_since(std::time::UNIX_EPOCH).unwrap();
        assert!((until.as_secs_f64() - expires).abs() < 3600.0, "{expires}");

        let mut by_password = flags(Leaf::nameless(), "nameless");
        by_password.push("--user=alice".to_owned());
        let secret = format!("--password={}", password("alice"));
        let page = Browser::on_command(&[&by_password[..], &[secret]].concat());
        is_alice(&page).await;
        assert_eq!(page.ok("session", json!({})).await["command"], copied(&by_password));

        by_password.push("--password=wrong".to_owned());
        let (lines, errors, code) =
            crate::kit::ctl::Running::start(crate::kit::browser::command(&by_password)).end();
        assert!(
            lines.is_empty() && code == Some(2) && errors.contains("authentication failed"),
            "{errors}"
        );
    }
}
