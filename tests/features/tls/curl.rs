//! Tests the HTTP endpoints of the client and metrics ports with curl over TLS, on HTTP/1.1 and
//! HTTP/2.

use std::process::Command;

use pki::Leaf;

use crate::kit::deadlines::TIMEOUT;
use crate::kit::deck::Deck;
use crate::kit::ports::free_port;
use crate::kit::rig::cluster::{Cluster, Options};
use crate::kit::rig::program::Program;
use crate::kit::rig::secure::Secure;
use crate::kit::rig::{run, wait_for};

/// Exit code, protocol and status, and the page.
fn curl(deck: &Deck, port: u16, path: &str, args: &[&str]) -> (i32, String, String) {
    let output = Command::new("curl")
        .args(["--silent", "--show-error"])
        .args(["--max-time", &TIMEOUT.as_secs().to_string()])
        .args(["--write-out", "\n%{http_version} %{http_code}"])
        .arg("--cacert")
        .arg(&deck.ca)
        .args(args)
        .arg(format!("https://127.0.0.1:{port}{path}"))
        .output()
        .unwrap();
    let out = String::from_utf8(output.stdout).unwrap();
    let (page, status) = out.rsplit_once('\n').unwrap_or_default();
    let error = String::from_utf8_lossy(&output.stderr).into_owned();
    let page = if output.status.success() { page.to_string() } else { error };
    (output.status.code().unwrap(), status.to_string(), page)
}

#[test]
fn pages_are_served_over_either_version_of_http() {
    needs::require!(Slow, Curl);
    let deck = Deck::new();
    let user = deck.write(&deck.user, "user");
    let (cert, key) = (user.cert.to_str().unwrap(), user.key.to_str().unwrap());
    let metrics_port = free_port();
    run(async {
        let metrics = format!("--listen-metrics-urls=https://127.0.0.1:{metrics_port}");
        let options: Options = deck.options().with(&[&metrics]);
        let cluster = Cluster::start(Program::Quorate, 1, options).await;
        let client_port = cluster.members[0].client_port;
        let pages = [
            (client_port, "/version", r#""etcdserver":""#),
            (client_port, "/health", r#"{"health":"true","reason":""}"#),
            (client_port, "/metrics", "etcd_server_has_leader 1"),
            (metrics_port, "/health", r#"{"health":"true","reason":""}"#),
            (metrics_port, "/metrics", "etcd_server_has_leader 1"),
        ];
        for (port, path, text) in pages {
            for (protocol, version) in [
                ("--http1.1", "1.1"),
                ("--http2", "2"),
                // Without ALPN, curl offers no protocol.
                ("--no-alpn", "1.1"),
            ] {
                let args = [protocol, "--cert", cert, "--key", key];
                let (code, status, page) = curl(&deck, port, path, &args);
                let what = format!("{path} {protocol}: {page}");
                assert_eq!((code, status.as_str()), (0, &*format!("{version} 200")), "{what}");
                assert!(page.contains(text), "{what}");
            }
            for args in [
                // Without a certificate.
                &[][..],
                // By an old version of TLS.
                &["--tls-max", "1.1", "--cert", cert, "--key", key],
            ] {
                // The error depends on whether the request leaves before the refusal arrives.
                let (code, status, _) = curl(&deck, port, path, args);
                assert!(code != 0 && status.ends_with(" 000"), "{args:?}: {code} {status}");
            }
        }
        // The peer port has only HTTP/1.1, even for clients that prefer HTTP/2.
        let peer = cluster.members[0].peer_port;
        let member = (deck.member.cert.to_str().unwrap(), deck.member.key.to_str().unwrap());
        for protocol in ["--http1.1", "--http2", "--no-alpn"] {
            let args = [protocol, "--cert", member.0, "--key", member.1];
            let (code, status, page) = curl(&deck, peer, "/version", &args);
            assert_eq!((code, status.as_str()), (0, "1.1 200"), "{page}");
            assert!(page.contains(r#""etcdserver":""#), "{page}");
        }
    });
}

/// Scrapers are held to where they come from, clients are not.
#[test]
fn who_scrapes_from_elsewhere_is_refused() {
    needs::require!(Curl);
    let deck = Deck::new();
    let elsewhere = Leaf::client("user").with_names(&[], &["10.1.2.3"]);
    let files = deck.write(&deck.signer.issue(&elsewhere), "elsewhere");
    let args = ["--cert", files.cert.to_str().unwrap(), "--key", files.key.to_str().unwrap()];
    let metrics_port = free_port();
    run(async {
        let metrics = format!("--listen-metrics-urls=https://127.0.0.1:{metrics_port}");
        let cluster = Cluster::start(Program::Quorate, 1, deck.options().with(&[&metrics])).await;
        let (code, status, page) = curl(&deck, cluster.members[0].client_port, "/health", &args);
        assert_eq!((code, status.as_str()), (0, "2 200"), "{page}");
        let (code, status, _) = curl(&deck, metrics_port, "/health", &args);
        assert!(code != 0 && status.ends_with(" 000"), "{code} {status}");
        let text = "x509: certificate is valid for 10.1.2.3, not 127.0.0.1";
        wait_for("the refusal to be logged", || async {
            let log = cluster.members[0].log_text();
            let mut lines = log.lines();
            let line = lines.find(|line| line.contains("rejected connection on metrics endpoint"));
            let line = line.ok_or("it is not")?;
            let line: serde_json::Value = serde_json::from_str(line).unwrap();
            assert_eq!(
                (&line["error"], &line["ip-addresses"][0]),
                (&text.into(), &"10.1.2.3".into())
            );
            Ok(())
        })
        .await;
    });
}

#[test]
fn a_certificate_that_a_member_has_made_is_kept() {
    needs::require!(Curl);
    let deck = Deck::new();
    run(async {
        // Clients cannot check this certificate, so they do not verify it.
        let secure = Some(Secure { client: Some(deck.connector()), peers: false });
        let options = Options { secure, ..Options::default() }.with(&["--auto-tls"]);
        let mut cluster = Cluster::prepare(Program::Quorate, 1, options);
        let port = cluster.members[0].client_port;
        let file = cluster.members[0].data.join("fixtures/client/cert.pem");
        let mut made = None;
        for _ in 0..2 {
            cluster.run(0);
            wait_for("the member to serve", || async {
                let (code, status, page) = curl(&deck, port, "/health", &["--insecure"]);
                match (code, &*status) {
                    (0, "2 200") => Ok(()),
                    _ => Err(page),
                }
            })
            .await;
            let (code, _, error) = curl(&deck, port, "/health", &[]);
            assert_eq!(code, 60, "the authority is unknown: {error}");
            let now = std::fs::read(&file).unwrap();
            assert_eq!(made.get_or_insert_with(|| now.clone()), &now);
            cluster.terminate(0).await;
        }
    });
}

#[test]
fn a_slow_reader_gets_long_replies_of_the_v2_api_whole() {
    needs::require!(Slow, Curl);
    let deck = Deck::new();
    let user = deck.write(&deck.user, "user");
    let (cert, key) = (user.cert.to_str().unwrap(), user.key.to_str().unwrap());
    let (value, file) = ("x".repeat(1_000_000), tempfile::NamedTempFile::new().unwrap());
    std::fs::write(&file, format!("value={value}")).unwrap();
    run(async {
        let options = deck.options().with(&["--enable-v2"]);
        let cluster = Cluster::start(Program::Quorate, 1, options).await;
        let port = cluster.members[0].client_port;
        let plain = ["--http1.1", "--cert", cert, "--key", key];
        let form = format!("@{}", file.path().display());
        for name in 0..12 {
            let args = [&plain[..], &["-XPUT", "--data", &form]].concat();
            assert_eq!(curl(&deck, port, &format!("/v2/keys/d/{name}"), &args).1, "1.1 201");
        }
        // The listing is larger than the buffers of both sockets. The file follows on the same
        // connection.
        let told = "\n%{http_code} after %{num_connects} connects";
        let listing = format!("https://127.0.0.1:{port}/v2/keys/d");
        let args = [&plain[..], &["--limit-rate", "8M", "--write-out", told, &listing]].concat();
        let (code, status, pages) = curl(&deck, port, "/v2/keys/d/0", &args);
        assert_eq!((code, &*status), (0, "200 after 0 connects"));
        let json = |page| serde_json::from_str::<serde_json::Value>(page).unwrap();
        let (listing, file) = pages.split_once("\n200 after 1 connects").unwrap();
        let (listing, file) = (json(listing), json(file));
        let nodes = listing["node"]["nodes"].as_array().unwrap();
        assert_eq!(nodes.len(), 12);
        assert!(nodes.iter().chain([&file["node"]]).all(|node| node["value"] == *value));
    });
}

#[test]
fn a_certificate_names_a_user_of_the_v2_api() {
    needs::require!(Slow, Curl);
    let deck = Deck::new();
    let [user, stranger] =
        ["user", "stranger"].map(|name| deck.write(&deck.signer.issue(&Leaf::client(name)), name));
    run(async {
        let options = deck.options().with(&["--enable-v2"]);
        let cluster = Cluster::start(Program::Quorate, 1, options).await;
        let role = r#"{"role":"r","permissions":{"kv":{"read":[],"write":["/own"]}}}"#;
        for (who, path, args, status) in [
            (&user, "auth/roles/r", ["-d", role], 201),
            (&user, "auth/roles/guest", ["-d", r#"{"role":"guest"}"#], 201),
            (&user, "auth/users/root", ["-d", r#"{"user":"root","password":"p"}"#], 201),
            (
                &user,
                "auth/users/user",
                ["-d", r#"{"user":"user","password":"p","roles":["r"]}"#],
                200,
            ),
            (&user, "auth/enable", ["-d", ""], 200),
            (&user, "keys/own", ["-d", "value=1"], 201),
            (&user, "keys/other", ["-d", "value=1"], 401),
            (&stranger, "keys/own", ["-d", "value=1"], 401),
            // A password goes before the certificate.
            (&user, "keys/own", ["--user", "user:wrong"], 401),
            (&stranger, "keys/other", ["--user", "root:p"], 201),
        ] {
            let (cert, key) = (who.cert.to_str().unwrap(), who.key.to_str().unwrap());
            let args = [&["--http1.1", "-XPUT", "--cert", cert, "--key", key], &args[..]].concat();
            let told = curl(&deck, cluster.members[0].client_port, &format!("/v2/{path}"), &args);
            assert_eq!(told.1, format!("1.1 {status}"), "{path} {args:?}: {told:?}");
        }
    });
}
