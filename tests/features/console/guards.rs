//! Tests the console's access checks: the secret, host names, cross-site requests, and when a
//! member serves the console at all.

use serde_json::{Value, json};

use super::{Browser, all_ways};
use crate::kit::browser::b64;
use crate::kit::server::{Kind, Member};

async fn both_hosts() -> (Member, [Browser; 2]) {
    let member = Member::start(Kind::Memory).await;
    let command = Browser::on_command(&[format!("--endpoints={}", member.client_url())]);
    let browsers = [Browser::on_member(member.client_port), command];
    (member, browsers)
}

fn put() -> Value {
    json!({ "key": b64("intruder"), "value": "", "modRevision": 0 })
}

#[tokio::test]
async fn the_command_answers_only_to_its_secret() {
    let (member, [_, page]) = both_hosts().await;
    let secret = page.base.trim_matches('/');
    assert!(secret.len() == 32 && secret.bytes().all(|digit| digit.is_ascii_hexdigit()));
    let other = Browser::on_command(&[format!("--endpoints={}", member.client_url())]);
    let (shorter, longer) = (format!("/{}/", &secret[..31]), format!("/{secret}0/"));
    for base in ["/", "//", "/console/", &other.base, &shorter, &longer] {
        let mut stranger = page.clone();
        stranger.base = base.to_owned();
        for file in ["", "app.js"] {
            let reply = stranger.file(file).await;
            assert_eq!(reply.status, 404, "{base}{file}");
            assert!(!format!("{reply:?}").contains(secret));
        }
        assert_eq!(
            stranger.send("POST", &format!("{base}api/put"), put().to_string()).await.status,
            404
        );
        assert_eq!(stranger.socket().await.err(), Some(404));
    }
    assert_eq!(page.entry("intruder").await, Value::Null);
}

#[tokio::test]
async fn other_sites_cannot_call_the_api() {
    for (_member, page) in all_ways(&["--cors=*"]).await {
        let near = format!("http://127.0.0.1:{}", page.port + 1);
        for origin in ["http://other.test", "null", "http://127.0.0.1", &near] {
            let site = page.with("origin", origin).with("sec-fetch-site", "");
            assert_eq!(site.refused("put", put()).await, "403 forbidden", "{origin}");
            assert_eq!(site.socket().await.err(), Some(403), "{origin}");
            let preflight = site.send("OPTIONS", &format!("{}api/put", page.base), "").await;
            assert_eq!(preflight.status, 403);
            assert!(!preflight.headers.contains_key("access-control-allow-origin"));
        }
        for site in ["cross-site", "same-site"] {
            let site = page.with("origin", "").with("sec-fetch-site", site);
            assert_eq!(site.refused("put", put()).await, "403 forbidden");
        }
        // What a form or a link could cause in a browser that names no origin.
        let old = page.with("origin", "").with("sec-fetch-site", "");
        for form in ["text/plain", "application/x-www-form-urlencoded", ""] {
            assert_eq!(old.with("content-type", form).refused("put", put()).await, "415 invalid");
        }
        assert_eq!(old.file("api/cluster").await.status, 405);
        assert_eq!(old.entry("intruder").await, Value::Null);
    }
}

#[tokio::test]
async fn the_page_cannot_be_framed_and_loads_nothing_from_elsewhere() {
    let (_member, browsers) = both_hosts().await;
    for page in browsers {
        for (file, status, content_type) in [
            ("", 200, "text/html"),
            ("app.js", 200, "text/javascript"),
            ("app.css", 200, "text/css"),
            ("icon.svg", 200, "image/svg+xml"),
            ("licenses.txt", 200, "text/plain"),
            ("../Cargo.toml", 404, "text/plain"),
        ] {
            let reply = page.file(file).await;
            let header = |name: &str| reply.headers[name].to_str().unwrap();
            assert_eq!(reply.status, status, "{file}");
            assert!(header("content-type").starts_with(content_type) && !reply.body.is_empty());
            let policy = header("content-security-policy");
            assert!(policy.starts_with("default-src 'none'; script-src 'self';"), "{policy}");
            assert!(policy.contains("frame-ancestors 'none'") && !policy.contains("unsafe"));
            assert_eq!(
                [header("x-frame-options"), header("x-content-type-options")],
                ["DENY", "nosniff"]
            );
            assert_eq!(
                [header("referrer-policy"), header("cross-origin-resource-policy")],
                ["same-origin"; 2]
            );
            assert!(!reply.headers.contains_key("access-control-allow-origin"));
        }
        let bare = page.send("GET", page.base.trim_end_matches('/'), "").await;
        assert_eq!(
            (bare.status, bare.headers["location"].to_str().unwrap()),
            (302, &page.base[1..])
        );
    }
}

#[tokio::test]
async fn a_foreign_name_that_points_here_gets_nothing() {
    needs::require!(Slow);
    let answers = async |page: &Browser, name| {
        let page = page.under(name);
        let api = page.call("session", json!({})).await.0;
        let statuses = [page.file("").await.status, api, page.socket().await.err().unwrap_or(200)];
        assert!(statuses == [200; 3] || statuses == [403; 3], "{name}: {statuses:?}");
        api == 200
    };
    let (_member, [on_member, command]) = both_hosts().await;
    for name in ["rebound.test", "localhost.rebound.test", "127.0.0.1.rebound.test"] {
        assert!(!answers(&on_member, name).await && !answers(&command, name).await, "{name}");
    }
    assert!(answers(&command, "127.0.0.1").await && answers(&command, "localhost").await);
    let refusal = command.under("rebound.test").file("").await;
    assert!(refusal.body.starts_with(b"Error: the console does not answer under"), "{refusal:?}");
    assert_eq!(command.with("host", "localhost:1").file("").await.status, 403);
    assert_eq!(command.with("host", "127.0.0.1:1").file("").await.status, 403);
    for name in ["127.0.0.1", "LocalHost", "[::1]"] {
        assert!(answers(&on_member, name).await, "{name}");
    }

    for (flag, takes_addresses) in [
        ("--advertise-client-urls=http://db.test:2379", true),
        ("--host-whitelist=*,db.test", true),
        ("--host-whitelist=db.test", false),
    ] {
        let member = Member::with_flags(Kind::Memory, &[flag]).await;
        let page = Browser::on_member(member.client_port);
        assert!(answers(&page, "db.test").await && !answers(&page, "rebound.test").await, "{flag}");
        assert_eq!(answers(&page, "127.0.0.1").await, takes_addresses, "{flag}");
    }
}

#[tokio::test]
async fn etcds_routes_stay_as_they_are() {
    for (flags, is_on) in [(&[][..], true), (&["--enable-console=false"], false)] {
        let member = Member::with_flags(Kind::Memory, flags).await;
        let page = Browser::on_member(member.client_port);
        let root = page.with("accept", "text/html,*/*;q=0.8").send("GET", "/", "").await;
        let location = root.headers.get("location").map(|it| it.to_str().unwrap());
        assert_eq!(
            (root.status, location),
            if is_on { (302, Some("/console/")) } else { (404, None) }
        );
        assert_eq!(page.with("accept", "*/*").send("GET", "/", "").await.status, 404);
        let api = page.send("POST", "/console/api/session", "{}").await;
        assert_eq!([page.file("").await.status, api.status], [if is_on { 200 } else { 404 }; 2]);

        let program = page.under("other.test").with("origin", "");
        for (method, path) in [("GET", "/version"), ("POST", "/v3beta/maintenance/status")] {
            assert_eq!(program.send(method, path, "{}").await.status, 200);
        }
    }
}

#[test]
fn a_member_has_a_console_by_default_only_on_loopback() {
    let is_on = |flags: &[&str]| {
        let mut flags: Vec<_> = flags.iter().map(ToString::to_string).collect();
        flags.push("--advertise-client-urls=http://192.0.2.1:2379".to_owned());
        let default_host = &|| Err(String::new());
        let surroundings = quorate_config::Surroundings { env: Default::default(), default_host };
        match quorate_config::load(&flags, &surroundings, &mut Vec::new()).unwrap() {
            quorate_config::Asked::Serve(config) => config.console(),
            _ => panic!("no member"),
        }
    };
    assert!(is_on(&[]) && !is_on(&["--enable-console=false"]));
    assert!(is_on(&["--listen-client-urls=http://127.0.0.2:1,http://[::1]:1,unix://socket:1"]));
    for flag in [
        "--listen-client-urls=http://0.0.0.0:2379",
        "--listen-client-urls=http://127.0.0.1:2379,http://192.0.2.1:2379",
        "--listen-client-http-urls=http://[::]:2381",
        "--listen-peer-urls=http://192.0.2.1:2380",
        "--listen-metrics-urls=http://0.0.0.0:2381",
    ] {
        assert!(!is_on(&[flag]) && is_on(&[flag, "--enable-console"]), "{flag}");
    }
}
